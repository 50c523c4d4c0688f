"""A run keeps to its own checkpoints, can be renamed or copied, and resumes as it was submitted."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from click.testing import CliRunner, Result

from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.store import Store
from hpc_dl.cli import main
from hpc_dl.health.instrumentation import observed
from hpc_dl.launch.rank import lightning_checkpoints
from hpc_dl.launch.restarts.ending import FINISHED, Ending, write_ending
from hpc_dl.launch.slurm import arrays, record
from hpc_dl.observe import edits
from hpc_dl.observe.sources import source_checksums

#: Keeps the script and the variables of the last job. scontrol knows the jobs that have a file.
SBATCH = """#!/bin/sh
for script; do :; done
/bin/cp "$script" queued; /usr/bin/env >variables; echo >>calls
echo $(($(/usr/bin/wc -l <calls) + 100))
"""
SCONTROL = """#!/bin/sh
for number; do :; done
[ -e "$number" ] || { echo 'Invalid job id specified' >&2; exit 1; }
echo "JobId=$number JobName=x JobState=RUNNING Reason=None ExitCode=0:0 NodeList=n1"
"""
#: Makes this process a rank of a submitted run.
Enter = Callable[[str], None]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bin").mkdir()
    for name, text in {"sbatch": SBATCH, "scontrol": SCONTROL}.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(record, "describe_environment", lambda folder: "")  # It is slow.
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("evaluate.py").touch()


@pytest.fixture
def enter(monkeypatch: pytest.MonkeyPatch) -> Iterator[Enter]:
    def start(run: str) -> None:
        saved = record.read(Path(run))
        monkeypatch.setattr(sys, "argv", list(saved.command))
        monkeypatch.setenv("HPC_DL_RUN_DIR", os.path.abspath(run))
        monkeypatch.setenv("HPC_DL_SUPERVISOR", "1")
        accepted = saved.settings["environment"].get("HPC_DL_CONTINUE_FROM", "")
        monkeypatch.setenv("HPC_DL_CONTINUE_FROM", accepted)
        lightning_checkpoints.this_run.cache_clear()
        script = os.path.abspath(saved.command[0])
        monkeypatch.setattr(sys.modules["__main__"], "__file__", script, raising=False)
        monkeypatch.setattr(observed, "has_uncounted_steps", False)
        edits.continuation = edits.Continuation()
        source_checksums.cache_clear()

    yield start
    source_checksums.cache_clear()
    lightning_checkpoints.this_run.cache_clear()


def hpc_dl(*arguments: str, code: int = 0) -> Result:
    done = CliRunner().invoke(main, arguments)
    assert (done.exit_code != 0) == (code != 0), (done.output, done.exception)
    return done


def submit(run: str, *arguments: str, script: str = "train.py") -> None:
    hpc_dl("submit", script, "--no-snapshot", "--run-dir", run, *arguments)


def train(directory: str = "checkpoints") -> int:
    """Train for one more step, and return the step that was resumed."""
    with Checkpointer(directory).track(state={"weights": np.ones(1)}) as checkpoint:
        done = checkpoint.restore() or 0
        checkpoint.save(done + 1)
    return done


def job_variables() -> dict[str, str]:
    lines = Path("variables").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line)


# --- whose checkpoints a run continues ------------------------------------------------------


@pytest.mark.parametrize("other", [["--", "0.001"], ["--set=environment.LR=1", "--", "0.1"]])
def test_another_command_is_refused_until_it_accepts_the_run(
    enter: Enter, other: list[str]
) -> None:
    submit("first", "--", "0.1")
    submit("second", *other)
    enter("first")
    train()
    enter("second")
    with pytest.raises(CheckpointError, match=r"first \(`train.py 0.1`\).*second") as refusal:
        Checkpointer("checkpoints")
    option = str(refusal.value).partition("pass `")[2].partition("`")[0]
    hpc_dl("resume", "second", *option.split())
    enter("second")
    assert train() == 1
    enter("first")
    with pytest.raises(CheckpointError, match=r"saved by the run .*second"):
        train()


def test_the_released_ways_of_continuing_work(
    enter: Enter, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("first", "--", "0.1")
    enter("first")
    monkeypatch.setattr(sys, "argv", ["train.py", "/staged/by/one/job"])
    assert train() == 0
    submit("again", "--nodes=2", "--", "0.1", script="./train.py")
    enter("again")
    assert train() == 1
    hpc_dl("resume", "again", "--", "--epochs=9")
    enter("again")
    assert train() == 2
    submit("again", "--", "0.5")
    enter("again")
    assert train() == 3
    submit("named", "--", "--resume=checkpoints")
    enter("named")
    assert train() == 4


@pytest.mark.parametrize("is_submitted", [True, False])
def test_another_script_or_a_job_without_a_run_may_load_but_not_save(
    enter: Enter, is_submitted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("first")
    submit("test", script="evaluate.py")
    enter("first")
    train()
    enter("test")
    if not is_submitted:
        monkeypatch.delenv("HPC_DL_RUN_DIR")
        monkeypatch.setattr(sys, "argv", ["train.py", "--evaluate"])
    with Checkpointer("checkpoints").track(state={"weights": np.ones(1)}) as checkpoint:
        assert checkpoint.restore() == 1
        for write in (checkpoint.step, checkpoint.save):
            with pytest.raises(CheckpointError, match="HPC_DL_CONTINUE_FROM"):
                write(2)


def test_a_renamed_run_keeps_its_checkpoints_and_a_copy_does_not_get_them(enter: Enter) -> None:
    submit("first", "--", "0.1")
    enter("first")
    assert (train(), train("first/own")) == (0, 0)
    Path("first").rename("renamed")
    submit("first", "--", "0.2")  # The name is free, but the checkpoints are not.
    enter("first")
    with pytest.raises(CheckpointError):
        train()
    hpc_dl("resume", "renamed", "--", "--epochs=9")
    enter("renamed")
    assert (train(), train("renamed/own")) == (1, 1)
    shutil.copytree("renamed", "copy", symlinks=True)
    hpc_dl("resume", "copy")
    enter("copy")
    assert train("copy/own") == 2
    with pytest.raises(CheckpointError, match=r"renamed .*copy is a copy of it"):
        train()


def test_each_lightning_run_finds_and_retires_only_its_own(enter: Enter) -> None:
    here, saved = Path.cwd(), {}
    for run in ("a", "b", "c"):
        submit(run, "--", run)
    for run in ("a", "b"):  # Both reserve a name before either has saved.
        enter(run)
        saved[run] = lightning_checkpoints.reserve(here)
    for path in saved.values():
        path.touch()
    submit("again", "--", "a")
    for run, expected in {**saved, "c": None, "again": saved["a"]}.items():
        enter(run)
        assert lightning_checkpoints.newest(here) == expected
    enter("b")
    lightning_checkpoints.retire(here, with_unmarked=True)
    assert list(here.glob("*hpc_ckpt_*")) == [saved["a"]]


def test_what_lightning_has_found_by_itself_is_checked(
    enter: Enter, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("a", "--", "a")
    submit("b", "--", "b")
    enter("a")
    marked = {lightning_checkpoints.KEY: lightning_checkpoints.this_run()._asdict()}
    lightning_checkpoints.check("last.ckpt", marked, False, True)
    enter("b")
    monkeypatch.setenv("HPC_DL_STARTED_BEFORE", "1")
    for path, checkpoint in (("last.ckpt", marked), ("hpc_ckpt_1.ckpt", {})):
        lightning_checkpoints.check(path, checkpoint, True, True)
        with pytest.raises(CheckpointError, match="HPC_DL_CONTINUE_FROM"):
            lightning_checkpoints.check(path, checkpoint, False, True)
    as_released("b")
    enter("b")
    lightning_checkpoints.check("hpc_ckpt_1.ckpt", {}, False, True)


# --- renamed and copied directories ---------------------------------------------------------


def as_released(run: str) -> None:
    """Remove what earlier releases did not record."""
    values = json.loads(Path(run, "submit.json").read_text())
    del values["run"], values["run_id"]
    Path(run, "submit.json").write_text(json.dumps(values))
    Path(run, "slurm", "variables.json").unlink()


@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
@pytest.mark.parametrize("kind", ["train", "array", "released"])
def test_a_moved_run_never_mentions_its_former_place(
    move: Callable[[str, str], object], kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = "it's 100% former"
    monkeypatch.setenv("OUT", f"{old}/out")
    options = ["--array=0-1"] * (kind == "array") + [f"--set=environment.TO={Path.cwd()}/{old}"]
    submit(old, *options, "--", f"--out={old}/a", "0.1")
    monkeypatch.delenv("OUT")
    if kind == "released":
        as_released(old)
    move(old, "new")
    assert "so the job gets --out=new/a instead" in hpc_dl("resume", "new").output
    assert "former" not in Path("queued").read_text()
    assert record.read(Path("new")).command == ("train.py", "--out=new/a", "0.1")
    assert "former directory" not in hpc_dl("resume", "new").output
    assert job_variables().get("OUT") == (None if kind == "released" else "new/out")


def test_a_copy_leaves_the_running_job_of_its_original_alone() -> None:
    submit("run")
    Path("101").touch()
    Path("run/slurm/owner").symlink_to("101")
    shutil.copytree("run", "copy", symlinks=True)
    assert "is a copy of" in hpc_dl("cancel", "copy", code=1).output
    hpc_dl("resume", "copy")
    assert record.read(Path("copy")).jobs == ("102",)
    assert not os.path.lexists("copy/slurm/owner")
    Path("run").rename("renamed")
    assert "job 101 (running) uses" in hpc_dl("resume", "renamed", code=1).output


def test_an_edited_script_is_moved_by_its_editor() -> None:
    submit("run")
    Path("run").rename("new")
    script = Path("new/job.sbatch")
    script.write_text(script.read_text() + "# mine\n")
    assert "replace that path" in hpc_dl("resume", "new", code=1).output
    script.write_text(script.read_text().replace(f"{Path.cwd()}/run", f"{Path.cwd()}/new"))
    hpc_dl("resume", "new")
    assert Path("queued").read_text().endswith("# mine\n")


# --- what resume repeats --------------------------------------------------------------------


def test_variables_are_repeated_and_credentials_are_not_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plain = {"SEED": "7", "LR": "0.1", "MAX_TOKENS": "9", "SSH_AUTH_SOCK": "old"}
    secret = {"HF_TOKEN": "hush1", "WANDB_API_KEY": "hush2", "STORE": "sql://me:hush3@host"}
    with monkeypatch.context() as shell:
        for name, value in (plain | secret).items():
            shell.setenv(name, value)
        submit("run")
    files = [path for path in Path("run").rglob("*") if path.is_file()]
    assert not [path for path in files if b"hush" in path.read_bytes()]
    assert Path("run/slurm/variables.json").stat().st_mode & 0o777 == 0o600
    now = {"LR": "5", "HF_TOKEN": "renewed", "SSH_AUTH_SOCK": "new", "DEBUG_IT": "1"}
    for name, value in now.items():
        monkeypatch.setenv(name, value)
    said = hpc_dl("resume", "run").output
    assert (plain | now | {"LR": "0.1"}).items() <= job_variables().items()
    for text in ("value of LR;", "also gets DEBUG_IT from", "lacks STORE, WANDB_API_KEY,"):
        assert text in said
    Path("run/slurm/variables.json").write_text("[]")
    assert "remove it to resume" in hpc_dl("resume", "run", code=1).output


def test_an_array_resumes_only_its_unfinished_tasks() -> None:
    def finish(*tasks: int) -> None:
        for task in tasks:
            Path(f"run/{task}/slurm").mkdir(parents=True)
            Path(f"run/{task}/slurm/history").touch()
            write_ending(f"run/{task}", Ending(FINISHED, 0))

    submit("run", "--array=0-5%2")
    finish(0, 4)
    hpc_dl("resume", "run")
    assert "#SBATCH --array=1-3,5%2\n" in Path("queued").read_text()
    assert "SLURM_ARRAY_TASK_COUNT=6 SLURM_ARRAY_TASK_MIN=0" in Path("queued").read_text()
    finish(1, 2, 3, 5)
    assert "has finished" in hpc_dl("resume", "run", code=1).output
    hpc_dl("resume", "run", "--", "--epochs=9")
    assert arrays.tasks(Path("queued").read_text()) == list(range(6))


# --- edited experiments ---------------------------------------------------------------------


def run_script(steps: int, saves_last: bool = True) -> None:
    with Checkpointer("checkpoints").track(state={"weights": np.ones(1)}) as checkpoint:
        for step in range(checkpoint.restore() or 0, steps):
            checkpoint.step(step + 1)
        if saves_last:
            checkpoint.save(steps)
    edits.check_result()


def backdate(run: str) -> None:
    """Make a run look as if it had waited in the queue since before all checkpoints."""
    path = Path(run, "submit.json")
    values = json.loads(path.read_text())
    path.write_text(json.dumps(values | {"submitted": "2020-01-01T00:00:00+00:00"}))


def finish_and_edit(enter: Enter, file: str = "config.toml", was_queued: bool = True) -> None:
    """Finish the run `first`, edit a file, and enter the run `second` of the same command."""
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    for run in ("first", "second"):
        Path(file).write_text(f"# {run}")
        submit(run, "--", "--settings=other/named.json")
        enter(run)
        if run == "first":
            run_script(2)
    if was_queued:
        backdate("second")


@pytest.mark.parametrize(
    "file", ["train.py", "net/model.py", "config.toml", "conf/model/a.yaml", "other/named.json"]
)
def test_an_edited_run_trains_on_and_names_the_file(
    enter: Enter, file: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.observe.sources._MAX_FILES", 10_000)  # Tests are modules too.
    monkeypatch.setitem(sys.modules, "net", SimpleNamespace(__file__="net/model.py"))
    finish_and_edit(enter, file)
    run_script(3)
    for text in (caplog.text, hpc_dl("status", "second").output):
        assert f"another version of {file}\n" in text
        assert "nothing was trained" not in text


@pytest.mark.parametrize("file", ["evaluate.py", "results.json", "outputs/config.yaml"])
def test_other_files_are_no_edit(enter: Enter, file: str, caplog: pytest.LogCaptureFixture) -> None:
    finish_and_edit(enter, file)
    run_script(2)
    assert "another version" not in caplog.text


@pytest.mark.parametrize("saves_last", [True, False])
def test_an_edited_run_fails_with_the_result_of_another(enter: Enter, saves_last: bool) -> None:
    finish_and_edit(enter)
    for _ in range(2):  # The first attempt must not make the checkpoint its own.
        enter("second")
        with pytest.raises(CheckpointError, match=r"trained nothing.*first.*config.toml") as error:
            run_script(2, saves_last)
    option = str(error.value).partition("pass `")[2].partition("`")[0]
    hpc_dl("resume", "second", *option.split())
    backdate("second")
    enter("second")
    run_script(2, saves_last)


@pytest.mark.parametrize("is_submitted", [True, False])
def test_a_repaired_export_succeeds_and_its_save_is_kept(
    enter: Enter,
    is_submitted: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    finish_and_edit(enter, "train.py", was_queued=not is_submitted)
    if not is_submitted:  # as under srun.sbatch or `hpc-dl launch`
        monkeypatch.delenv("HPC_DL_SUPERVISOR")
    state = {"weights": np.ones(1)}
    with Checkpointer("checkpoints").track(state=state) as checkpoint:
        step = checkpoint.restore()
        state["weights"] += 1
        checkpoint.save(step)
    edits.check_result()
    assert "nothing was trained" in caplog.text
    with Checkpointer("checkpoints").track(state=state) as checkpoint:
        checkpoint.restore()
    assert state["weights"] == 2


def test_saving_again_does_not_credit_the_weights_to_an_edit(enter: Enter, caplog) -> None:
    finish_and_edit(enter, "train.py", was_queued=False)
    # This run waits in the queue during the repair, but was submitted after training.
    submit("third", "--", "--settings=other/named.json")
    time.sleep(1.1)  # Both times have whole seconds.
    run_script(2)
    for steps, warns in ((2, True), (3, False), (3, False)):
        enter("third")
        caplog.clear()
        run_script(steps)
        assert ("nothing was trained" in caplog.text) == warns


def newest_facts() -> dict[str, object]:
    return Store(Path("checkpoints")).entries()[0].manifest.facts


@pytest.fixture
def enter_task(enter: Enter, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Make this process a task of the user's own job array 7, or a plain job for ``""``."""
    submit("unused")

    def start(index: str) -> None:
        enter("unused")
        monkeypatch.delenv("HPC_DL_RUN_DIR")
        monkeypatch.setenv("SLURM_ARRAY_JOB_ID", index and "7")
        monkeypatch.setenv("SLURM_ARRAY_TASK_ID", index)
        Path(f"7_{index}").touch()

    return start


def test_an_array_may_evaluate_a_finished_run(enter_task) -> None:
    for index in ("", "1", "2"):
        enter_task(index)
        run_script(2)
    assert "array_task" not in newest_facts()


def test_every_task_that_only_loads_the_result_of_another_fails(enter_task) -> None:
    enter_task("1")
    run_script(2)
    for index in ("2", "2", "3"):  # The first attempt must not make the checkpoint its own.
        enter_task(index)
        with pytest.raises(CheckpointError, match=r"trained nothing.*task 7_1,"):
            run_script(2)


@pytest.mark.parametrize("async_save", [True, False])
@pytest.mark.parametrize(
    ("action", "author"),
    [
        ("saves", "first"),
        ("saves an older step", "first"),
        ("has trained another stage", "first"),
        ("reopens", "first"),
        ("stops", "first"),
        ("steps", "second"),
        ("saves a later step", "second"),
        ("updates without counting", "second"),
    ],
)
def test_only_training_makes_a_run_the_author(
    enter: Enter, action: str, author: str, async_save: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("first")
    submit("second", "--set=environment.HPC_DL_CONTINUE_FROM=first", "--", "--test")
    enter("first")
    train()
    train()
    enter("second")
    if action == "has trained another stage":
        train("other")
    checkpoint = Checkpointer("checkpoints", async_save=async_save)
    with checkpoint.track(state={"weights": np.ones(1)}):
        step = checkpoint.restore(1 if action == "saves an older step" else None)
        if action == "reopens":  # as when the ranks of an elastic job change
            checkpoint._session.reopen()
        elif action == "steps":
            checkpoint.save(step)
            checkpoint.step(step)
        elif action == "updates without counting":
            monkeypatch.setattr(observed, "steps", observed.steps + 1)
        if action == "stops":
            checkpoint._session.save_now(step, tidy=False)
        else:
            checkpoint.save(step + (action == "saves a later step"))
    facts = newest_facts()
    assert facts["run"] == os.path.abspath(author)
    assert facts["command"] == {"first": "train.py", "second": "train.py --test"}[author]
    assert (edits.TRAINED_KEY in facts) == (author == "first")


def test_only_a_queued_lightning_run_fails_with_the_result_of_another(enter: Enter) -> None:
    submit("first")
    enter("first")
    saved = {lightning_checkpoints.KEY: lightning_checkpoints.owner_facts(True)}
    Path("last.ckpt").touch()
    Path("train.py").write_text("# edited")
    submit("second")
    enter("second")
    lightning_checkpoints.check("last.ckpt", saved, False, True)
    edits.check_result()
    backdate("second")
    lightning_checkpoints.check("last.ckpt", saved, False, True)
    with pytest.raises(CheckpointError, match="trained nothing"):
        edits.check_result()


@pytest.mark.parametrize("change", ["file", "argument", "nothing"])
def test_a_job_without_a_run_is_told_that_it_has_not_trained(
    enter: Enter, change: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("unused")
    for rate in ("1", "2"):
        enter("unused")
        monkeypatch.delenv("HPC_DL_RUN_DIR")
        Path("config.toml").write_text(rate if change == "file" else "")
        sys.argv.append(rate if change == "argument" else "")
        run_script(2)
    assert ("nothing was trained" in caplog.text) == (change != "nothing")


def test_an_edited_run_may_save_before_it_trains(enter: Enter) -> None:
    finish_and_edit(enter)
    with Checkpointer("checkpoints").track(state={"weights": np.ones(1)}) as checkpoint:
        checkpoint.save(checkpoint.restore())
        checkpoint.save(3)
    edits.check_result()
    assert train() == 3


def test_an_edited_run_may_close_a_finished_stage_and_train_the_next(enter: Enter) -> None:
    finish_and_edit(enter)
    with Checkpointer("checkpoints").track(state={"weights": np.ones(1)}) as checkpoint:
        checkpoint.save(checkpoint.restore())
    assert train("fine-tuning") == 0
    edits.check_result()


TWO_FITS = """
import keras, numpy as np
import hpc_dl.keras as hvd
hvd.init()
x, model = np.ones((4, 1)), keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
model.fit(x, x, epochs=2, callbacks=[hvd.callbacks.CheckpointCallback("checkpoints")])
model.fit(x, x, epochs={epochs})  # {run}
"""


@pytest.mark.slow
def test_an_edited_run_may_train_in_a_fit_without_our_callback() -> None:
    for run, epochs, warns in (("first", 0, False), ("idle", 0, True), ("tuned", 1, False)):
        Path("train.py").write_text(TWO_FITS.format(run=run, epochs=epochs))
        done = subprocess.run(
            [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "1", "--run-dir", run, "train.py"],
            env=os.environ | {"PATH": os.defpath, "KERAS_BACKEND": "tensorflow"},
            capture_output=True,
            text=True,
            timeout=180,
            check=False,
        )
        assert (done.returncode, "nothing was trained" in done.stderr) == (0, warns), done.stderr


FINISHED_FIT = """
import keras, numpy as np
import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer
hvd.init()
x, model = np.ones((4, 1)), keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
with Checkpointer("checkpoints").track(model=model) as checkpoint:
    done = checkpoint.restore() or 0
    saves = hvd.callbacks.CheckpointCallback(checkpoint, done)
    model.fit(x, x, epochs=2, initial_epoch=done, callbacks=[saves])
"""


@pytest.mark.slow
def test_a_finished_fit_saves_again_and_keeps_the_author() -> None:
    Path("train.py").write_text(FINISHED_FIT)
    for argument in ("--train", "--evaluate"):
        subprocess.run(
            [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "1", "train.py", argument],
            env=os.environ | {"PATH": os.defpath, "KERAS_BACKEND": "tensorflow"},
            timeout=180,
            check=True,
        )
    assert edits.TRAINED_KEY in newest_facts()
    assert newest_facts()["command"] == "train.py --train"
