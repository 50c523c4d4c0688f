"""``hpc-dl compare``, and ``checkpoint prune`` of several runs."""

import csv
import json
import os
import random
import statistics
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.store import Store
from hpc_dl.cli import main, run_selection
from hpc_dl.cli.run_status import JobStatus, record_launcher
from hpc_dl.errors import NoAnswerError
from hpc_dl.launch.restarts.ending import Ending, write_ending
from hpc_dl.launch.slurm.record import OWN_SCRIPT, Record

pytestmark = pytest.mark.system

BEST = ("--metric", "f1", "--highest")


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")  # no Slurm


def make_run(folder, arguments=(), values=(0.5,), finished=True, **metrics):
    run = Path(folder)
    run.mkdir(parents=True, exist_ok=True)
    if arguments is not None:
        start = {"time": time.time(), "ranks": 1, "host": "h", "command": ["t.py", *arguments]}
        (run / "starts.jsonl").write_text(json.dumps(start) + "\n")
    records = [{"step": 10 * n, "f1": x, "seconds": n, **metrics} for n, x in enumerate(values, 1)]
    (run / "metrics.jsonl").write_text("".join(json.dumps(x) + "\n" for x in records))
    if finished:
        (run / "summary.json").write_text(json.dumps(records[-1]))
    return run


def call(*words):
    return CliRunner().invoke(main, list(map(str, words)), catch_exceptions=False)


def table(*words):
    done = call("compare", *words, "--csv", "table.csv")
    assert done.exit_code == 0, done.output
    with open("table.csv", encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def cells(rows, *names):
    return [tuple(row[name] for name in names) for row in rows]


def test_runs_are_ranked_by_their_best_value_and_only_on_request():
    make_run("runs/a", ["--lr", "1", "--epochs=3"], [0.5, 0.7, 0.6])
    make_run("runs/b", ["--epochs", "3", "--lr=2", "--amp"], [0.8, 0.3])
    make_run("runs/c", ["--lr", "3", "--epochs=3"], [0.9], finished=False)
    rows = table("runs")
    assert cells(rows, "lr", "amp", "f1") == [
        ("1", "", "0.6"),
        ("2", "yes", "0.3"),
        ("3", "", "0.9"),
    ]
    assert "epochs" not in rows[0]
    assert cells(table("runs", *BEST), "run", "state", "f1", "best_step", "last_step") == [
        ("runs/b", "finished", "0.8", "10", "20"),
        ("runs/a", "finished", "0.7", "20", "30"),
        ("runs/c", "stopped", "0.9", "10", "10"),
    ]
    for words, remedy in ((["--metric", "f1"], "--highest"), (["--lowest"], "--metric")):
        refused = call("compare", "runs", *words)
        assert refused.exit_code == 2
        assert remedy in refused.stderr


@pytest.mark.parametrize("seed", range(3))
def test_groups_have_the_statistics_of_their_finished_runs(seed):
    generator = random.Random(seed)
    best = {}
    for number in range(30):
        lr = generator.choice("123")
        values = [generator.random() for _ in range(generator.randint(1, 5))]
        finished = generator.random() < 0.8
        is_known = generator.random() < 0.8
        arguments = ["--lr", lr, f"seed={number}", "--out", f"{Path.cwd()}/runs/{number}/out"]
        make_run(f"runs/{number}", arguments if is_known else None, values, finished)
        if finished and is_known:
            best.setdefault(lr, []).append(max(values))
    rows = table("runs", *BEST, "--over", "seed")
    assert [x["lr"] for x in rows] == sorted(best, key=lambda lr: -statistics.mean(best[lr]))
    for row in rows:
        assert int(row["count"]) == len(best[row["lr"]])
        assert float(row["f1_mean"]) == pytest.approx(statistics.mean(best[row["lr"]]))
        assert float(row["f1_std"]) == pytest.approx(statistics.stdev(best[row["lr"]]))


def test_only_the_owner_reads_the_files_that_show_arguments():
    make_run("runs/a", ["--auth", "hush"])
    Path("old.csv").touch(0o644)
    for option, name in (("--csv", "old.csv"), ("--csv", "new.csv"), ("--plot", "new.svg")):
        assert call("compare", "runs", option, name).exit_code == 0
        assert Path(name).stat().st_size
        assert Path(name).stat().st_mode & 0o777 == 0o600


def test_an_evaluation_keeps_the_arguments_of_the_training():
    for seed, lr in enumerate("112"):
        run = make_run(f"runs/{seed}", ["--lr", lr, "--seed", str(seed), "--batch", "8"])
        command = ["evaluate.py", "--seed", str(seed), "--batch", f"{lr}00"]
        with open(run / "starts.jsonl", "a") as file:
            print(json.dumps({"time": 0.0, "ranks": 1, "host": "h", "command": command}), file=file)
    rows = table("runs", "--over", "seed")
    assert cells(rows, "lr", "evaluate.py:batch", "count") == [("1", "100", "2"), ("2", "200", "1")]


def test_paths_within_the_own_run_do_not_separate_groups():
    for seed in "123":
        own = ["--out", f"runs/{seed}/out", f"--log=./runs/{seed}"]
        make_run(f"runs/{seed}", ["--seed", seed, *own, "--init", f"{Path.cwd()}/runs/10/best"])
    assert cells(table("runs", "--over", "seed"), "count") == [("3",)]


def test_equal_arguments_are_not_averaged():
    for name in "ab":
        make_run(f"runs/{name}", ["--seed", "1"])
    assert "runs/a and runs/b have the same" in call("compare", "runs", "--over=--seed").stderr
    assert "did you mean 'seed'" in call("compare", "runs", "--over", "sed").stderr


@pytest.mark.parametrize("by_argument", [False, True])
def test_the_tasks_of_an_array_are_found_by_its_id(by_argument):
    for task in range(3):
        arguments = ["--seed", str(task)] if by_argument else []
        run = make_run(f"runs/seeds-{8 - task}", arguments, [task])
        Record((f"6_{task}",), ("srun", "python", "t.py"), "", OWN_SCRIPT, {}).write(run)
    name = "seed" if by_argument else "task"
    assert cells(table("6"), name) == [("0",), ("1",), ("2",)]
    assert cells(table("6", "--over", name), "count", "f1_mean", "f1_std") == [("3", "1.0", "1.0")]


def test_a_sweep_has_its_queued_tasks_and_asks_slurm_once(monkeypatch):
    asked = []

    def job_statuses(run):
        asked.append(run)
        running = JobStatus(run / "1", "7_1", "running", "", 1, "", None)
        return [running, JobStatus(run, "7_2-3", "pending", "", 0, "", None)]

    monkeypatch.setattr(run_selection, "job_statuses", job_statuses)
    write_ending(str(make_run("runs/s/0", ["--lr=0"])), Ending("finished", 0))
    make_run("runs/s/1", ["--lr=1"], finished=False)
    grid = tuple({"lr": str(n)} for n in range(4))
    Record(("7",), ("t.py",), "", "array", {}, grid).write(Path("runs/s"))
    states = ["finished", "running", "pending", "pending"]
    assert cells(table("runs", "7", "runs/s/0"), "lr", "state") == [
        *zip("0123", states, strict=True)
    ]
    assert len(asked) == 1
    assert cells(table("7_1"), "run") == [("runs/s/1",)]


def test_a_silent_controller_is_asked_once(monkeypatch):
    asked = []

    def job_statuses(run):
        asked.append(run)
        raise NoAnswerError("no answer")

    monkeypatch.setattr(run_selection, "job_statuses", job_statuses)
    for job in "123":
        run = make_run(f"runs/{job}", finished=False)
        Record((job,), ("t.py",), "", "job", {}).write(run)
        write_ending(str(run), Ending("failed", 1))
    assert cells(table("runs"), "state") == [("failed",)] * 3
    assert len(asked) == 1


def test_secrets_are_hidden_but_still_separate_groups():
    for number in range(4):
        secret = f"s3cr3t{number // 2}"
        arguments = ["--token", f"-x{secret}", f"--api-key={secret}", f"--db=x://u:{secret}@h"]
        run = make_run(f"runs/{number}", [*arguments, "--seed", str(number)])
        Record(("1",), ("t.py",), "", "job", {"environment": {"HF_TOKEN": secret}}).write(run)
    for options in ([], ["--over", "seed"], ["--over", "unknown"]):
        done = call("compare", "runs", *options, "--csv", "table.csv", "--plot", "curves.svg")
        assert "s3cr3t" not in done.output + Path("table.csv").read_text()
        assert "s3cr3t" not in Path("curves.svg").read_text()
    assert cells(table("runs", "--over", "seed"), "count") == [("2",), ("2",)]


def test_the_text_of_users_stays_text():
    tags = ["=1+1", "@SUM(A1)", "$a_b_c$", "_x", "-1e-3", '\x1b[2Jé,\n"ж"']
    for number, tag in enumerate(tags):
        make_run(f"runs/{number}", [f"--tag={tag}", f"--f1={number}"], **{"=$r_a_b$": 1})
    rows = table("runs")
    assert [row["tag"] for row in rows] == ["'=1+1", "'@SUM(A1)", *tags[2:]]
    assert cells(rows[:1], "f1", "f1_", "'=$r_a_b$") == [("0", "0.5", "1.0")]
    done = call("compare", "runs", "--plot", "curves.png")
    assert "\x1b" not in done.output
    assert Path("curves.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("summary.json", "[1"),
        ("submit.json", "{"),
        ("metrics.jsonl", '{"epoch": "x", "f1": 1}\n'),
        ("starts.jsonl", '{"time": 1, "ranks": 1, "host": "h", "command": 3}\n'),
    ],
)
def test_an_unreadable_run_is_listed_beside_the_others(name, content):
    make_run("runs/good")
    (make_run("runs/damaged") / name).write_text(content)
    Path("runs/plots").mkdir()
    Path("runs/notes.txt").touch()
    rows = table(*Path("runs").iterdir(), *BEST)
    assert cells(rows, "state") == [("finished",), ("unreadable",), ("unreadable",)]
    assert "runs/damaged" in call("compare", "runs").stderr


def test_disk_use_counts_a_linked_file_once():
    for name in "ab":
        make_run(f"runs/{name}")
    Path("runs/a/weights").write_bytes(os.urandom(1 << 20))
    os.link("runs/a/weights", "runs/b/weights")
    os.symlink("../a", "runs/b/first")
    assert [int(row["disk"]) >> 20 for row in table("runs")] == [1, 0]


def make_checkpoints(run):
    with Checkpointer(f"{run}/checkpoints", every_steps=1, async_save=False) as checkpoint:
        checkpoint.track(state={"a": 1}).restore()
        for step in range(3):
            checkpoint.step()
            if not step:
                checkpoint.save(name="best")
    return Store(Path(run, "checkpoints"))


def test_prune_takes_many_runs_and_leaves_running_ones_and_those_of_others(monkeypatch):
    names = ("sweep/0", "sweep/1", "single", "running", "damaged")
    stores = {name: make_checkpoints(f"runs/{name}") for name in names}
    Record(("7",), ("t.py",), "", "array", {}, ({}, {}, {})).write(Path("runs/sweep"))
    record_launcher(Path("runs/running"))
    next(stores["damaged"].entries()[0].folder.glob("shard*")).write_bytes(b"")
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda uid=os.getuid(): uid + 1)  # noqa: B008
        assert call("checkpoint", "prune", "--keep", 1, "runs").exit_code == 1
    assert {len(store.entries()) for store in stores.values()} == {3}
    done = call("checkpoint", "prune", "--keep", 1, "runs")
    assert done.exit_code == 1
    assert "skipped runs/running: its job is running" in done.stderr
    assert [len(store.entries()) for store in stores.values()] == [1, 1, 1, 3, 3]
    assert all(store.names() == ["best"] for store in stores.values())
    assert call("checkpoint", "prune", "--keep", 1, "7", "runs/running").exit_code == 0


def test_prune_fails_where_there_are_no_checkpoints_and_leaves_no_lock():
    run = make_run("runs/a")
    before = sorted(Path().rglob("*"))
    for folder in (run, "runs", "."):
        assert call("checkpoint", "prune", "--keep", 1, folder).exit_code == 1
    assert sorted(Path().rglob("*")) == before
