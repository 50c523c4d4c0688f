"""Goodput: ledgers stay small, their categories add up, and the commands show them."""

import json
import random
import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.cli.run_health import read_goodput
from hpc_dl.cluster.launcher_env import LAUNCHED, RUN_DIR, RankPlacement
from hpc_dl.core.peak_flops import PEAK_TFLOPS, peak_flops, peak_of
from hpc_dl.core.step_clock import REDUCTION, REPORT, StepClock, set_flops
from hpc_dl.errors import OptionError
from hpc_dl.health import accounting, instrumentation
from hpc_dl.health.goodput import CATEGORIES, AllocatedPeriod, Goodput, divide
from hpc_dl.health.ledger import (
    MAX_INTERVALS,
    Ledger,
    LedgerInterval,
    append_interval,
    encode,
    read_ledgers,
)
from hpc_dl.health.memory import MEMORY, NodeMemoryUsage

pytestmark = pytest.mark.system


#: The Unix time at which the runs of these tests begin.
T = 1_700_000_000.0
ODD = "<script>[/red]"


def ledger(rank: int, began: float, first: float, end: float, **fields: Any) -> Ledger:
    """Return the ledger of a rank that takes one step per second, with times relative to `T`."""
    phases = {name: fields.pop(name) for name in LedgerInterval._fields if name in fields}
    for name, default in (("sizes", [(first, 2)]), ("saves", []), ("restores", [])):
        fields[name] = [(T + at, value) for at, value in fields.get(name, default)]
    fields = {"ranks_per_node": 2, "last_step": T + end, "host": "n1", **fields}
    intervals = [LedgerInterval(T + end, steps=end - first, **phases)]
    return Ledger(
        rank, began=T + began, time=T + end, first_step=T + first, intervals=intervals, **fields
    )


def seconds(goodput: Goodput | None) -> dict[str, float]:
    """Return the node-seconds of the categories that have any."""
    assert goodput is not None
    assert tuple(goodput.categories) == CATEGORIES
    assert sum(goodput.categories.values()) == pytest.approx(goodput.node_hours)
    found = {name: round(3600 * hours, 1) for name, hours in goodput.categories.items()}
    return {name: value for name, value in found.items() if value}


def whole(end: float, nodes: int = 1, reserved: bool = True) -> list[AllocatedPeriod]:
    return [AllocatedPeriod(T, T + end, nodes, reserved)]


def write(run: Path, *ledgers: Ledger) -> Path:
    (run / "goodput").mkdir(parents=True, exist_ok=True)
    for one in ledgers:
        (run / "goodput" / f"{one.began}-{one.rank}.json").write_bytes(encode(one))
    return run


def append(path: Path, **values: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(json.dumps(values) + "\n")


def hang(run: Path, state: str, began: float, at: float) -> None:
    culprits = {"kind": "rank", "ranks": [1], "members": [1], "hosts": ["n1"], "faulty_hosts": []}
    message = f"rank 1 on n1 has been at {ODD}.py:41"
    times = {"began": began, "time": at, "state": state, "stacks": "health/stacks-1.txt", "job": ""}
    append(run / "health" / "hangs.jsonl", message=message, **culprits, **times)


def hpc_dl(*arguments: object) -> str:
    done = CliRunner().invoke(
        main, list(map(str, arguments)), env={"COLUMNS": "400"}, catch_exceptions=False
    )
    assert done.exit_code == 0, done.output
    return done.output


# --- dividing ---


def test_the_others_lose_the_time_in_which_one_rank_saves_or_loads() -> None:
    ranks = [ledger(0, 0, 10, 110, checkpoint=20, data=2), ledger(1, 0, 10, 110, data=12)]
    assert seconds(divide(whole(110), ranks)) == {
        "training": 68,
        "start-up": 10,
        "data loading": 7,
        "waiting": 5,
        "checkpoints": 20,
    }


def test_only_the_reduction_beyond_the_shortest_is_waiting() -> None:
    ranks = [ledger(r, 0, 0.5, 100.5, reduction=10 + 40 * r, waits="measured") for r in range(2)]
    assert seconds(divide(whole(100.5), ranks)) == {"training": 80, "start-up": 0.5, "waiting": 20}


@pytest.mark.parametrize(
    ("resume", "repeated"),
    [
        ({"restores": [(125, 60)]}, 40),
        ({"restores": [(125, 105)]}, 0),  # The first start was killed before it recorded this save.
        ({"loaded": T + 70}, 40),
        ({"loaded": T - 5000}, 100),  # pretrained weights
        ({}, 100),
    ],
)
def test_a_restart_repeats_the_steps_after_its_checkpoint(
    resume: dict[str, Any], repeated: float
) -> None:
    ranks = [ledger(0, 0, 10, 110, saves=[(40, 30), (70, 60)]), ledger(0, 120, 130, 200, **resume)]
    goodput = divide(whole(200), ranks)
    found = seconds(goodput)
    assert (found.get("repeated steps", 0), found["training"]) == (repeated, 170 - repeated)
    assert found["start-up"] == 30
    assert any("Start 2 loaded no checkpoint" in x for x in goodput.notes) == (repeated == 100)


def test_a_rollback_loses_steps_but_loading_the_best_checkpoint_at_the_end_does_not() -> None:
    saves, restores = [(20, 10), (60, 30)], [(45, 10), (99, 30)]
    rank = ledger(0, 0, 10, 100, saves=saves, restores=restores, last_step=T + 98)
    found = seconds(divide(whole(100), [rank]))
    assert found == {"training": 65, "start-up": 10, "repeated steps": 25}


@pytest.mark.parametrize(("reserved", "idle"), [(True, {"waiting": 100}), (False, {})])
def test_an_elastic_job_that_replaces_a_rank_grows_and_loses_a_node(
    reserved: bool, idle: dict[str, float]
) -> None:
    sizes = [(10, 4), (100, 3), (140, 4), (200, 6), (300, 2)]
    survivor = ledger(1, 0, 10, 400, elastic=True, sizes=sizes)
    new = ledger(4, 101, 140, 400, elastic=True, sizes=[(140, 4), (200.5, 6), (300.5, 2)])
    found = seconds(divide(whole(400, 2, reserved), [survivor, new], [(T + 80, T + 100)]))
    training = 70 * 2 + 40 * 1.5 + 60 * 2 + 100 * 3 + 100 * 1
    assert found == {"training": training, "start-up": 20 + 20, "hangs": 40, **idle}


def test_a_replacement_that_is_still_starting_counts_as_start_up() -> None:
    survivor = ledger(0, 0, 10, 100, elastic=True, sizes=[(10, 2), (60, 1)])
    new = Ledger(2, "n1", T + 62, T + 100, elastic=True)
    found = seconds(divide(whole(100), [survivor, new]))
    assert found == {"training": 50 + 20, "start-up": 10 + 19, "waiting": 1}


def test_the_categories_of_any_ledgers_add_up_to_the_allocation() -> None:
    draw = random.Random(0).uniform
    for _ in range(100):
        ranks = []
        for rank in (0, 1, 0, 1):
            first, phases = (
                draw(1, 500),
                {name: draw(0, 200) for name in LedgerInterval._fields[1:5]},
            )
            ranks.append(ledger(rank, first - 1, first, first + draw(1, 500), **phases))
        goodput = divide(whole(1000, 3), ranks, [(T + draw(0, 500), T + draw(500, 600))])
        assert goodput.node_hours == pytest.approx(3000 / 3600)
        assert min(goodput.categories.values()) >= 0


def test_throughput_and_mfu_exclude_start_up_and_say_what_is_missing() -> None:
    known = ledger(0, 0, 50, 150, samples=800, flops=40e12, peak_flops=1e12)
    goodput = divide(whole(150), [known])
    assert goodput[2:5] == pytest.approx((1.0, 16.0, 0.4))
    unknown = divide(whole(150), [known._replace(peak_flops=None)])
    assert unknown.mfu is None
    for missing in ("HPC_DL_PEAK_TFLOPS", "Data loading was not", "No checkpoint", "other waiting"):
        assert missing in " ".join(unknown.notes)
    no_steps = divide(whole(150), [Ledger(0, "n1", T, T + 150)])
    assert no_steps.categories == {}
    assert "No optimizer steps" in no_steps.notes[0]


# --- recording ---


def test_a_long_run_keeps_a_small_ledger_that_still_places_a_long_wait() -> None:
    intervals: list[LedgerInterval] = []
    for second in range(1, 1001):  # A wait from 400 s to 500 s is counted only when it ends.
        steps, waiting = 10 * (not 400 < second <= 500), 100.0 * (second == 500)
        append_interval(intervals, T, LedgerInterval(T + second, steps / 100, 0, waiting, 0, steps))
    long = Ledger(0, "n1", T, T + 1000, first_step=T, intervals=intervals)
    assert len(intervals) == MAX_INTERVALS
    assert len(encode(long)) < 10_000
    assert long.between(T + 400, T + 500).waiting == pytest.approx(100)
    assert long.between(T + 500, T + 1000)[1:6] == pytest.approx((50, 0, 0, 0, 5000))


@pytest.mark.parametrize("size", [1, 2, 8, 9, 64, 1000, 8192])
def test_at_most_eight_ranks_write_a_ledger(size: int) -> None:
    ranks = [rank for rank in range(size) if accounting.is_sampled(rank, size)]
    assert ranks[0] == 0
    assert min(size, 3) <= len(ranks) <= accounting.SAMPLED_RANKS
    assert size < 64 or len({rank % 8 for rank in ranks}) == 8


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> StepClock:
    fresh = StepClock()
    monkeypatch.setattr(accounting, "clock", fresh)
    monkeypatch.setattr(instrumentation, "observed", instrumentation.Observations())
    return fresh


def accountant(run: Path) -> accounting.Accountant:
    environ = {RUN_DIR: str(run), LAUNCHED: f"{T} 2"}
    return accounting.Accountant(RankPlacement("", 0, 5, 0, 1, "n1"), environ)


def test_a_step_counts_once_and_a_validation_adds_no_samples(
    tmp_path: Path, clock: StepClock
) -> None:
    rank = accountant(tmp_path)
    for step in range(11):
        clock.samples += 4000 if step == 5 else 32
        clock.data += 0.001
        for source in (REDUCTION, 1, 2) if step else (REDUCTION,):  # two optimizers
            rank.count(source, 1)
        rank.count(REPORT, 1000)  # The script reports tokens as its step.
    found = rank.read(time.time() + 1)
    assert found.intervals[0][1:7] == pytest.approx((0.01, 0, 0, 0, 10, 320))
    assert (found.launched, found.nodes, found.ranks_per_node) == (T, 2, 2.5)


def test_the_ranks_of_srun_occupy_all_nodes_of_their_step(tmp_path: Path, clock: StepClock) -> None:
    """srun exports no local size, and nodes without ranks would count as waiting."""
    environ = {RUN_DIR: str(tmp_path), "SLURM_STEP_NUM_NODES": "4"}
    rank = accounting.Accountant(RankPlacement("srun", 0, 8, 0, None, "n1"), environ)
    found = rank.read(time.time() + 1)
    assert (found.nodes, found.ranks_per_node) == (4, 2)


def test_an_unwritable_directory_and_a_bad_setting_only_warn(
    tmp_path: Path,
    clock: StepClock,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "full").touch()
    for run, warning in (("full", "goodput is not recorded"), ("run", "='many': expected a pos")):
        rank = accountant(tmp_path / run)
        rank.count(1, 1)
        rank._closed = True
        rank.run()
        assert warning in capsys.readouterr().err
        monkeypatch.setenv(accounting.FLOPS_PER_STEP, "many")
    assert len(read_ledgers(tmp_path / "run")) == 1


def test_peaks_and_flops(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, tflops in {
        "NVIDIA H100 80GB HBM3": 989.5,
        "NVIDIA H100 PCIe": 756,
        "NVIDIA H200 NVL": 835.5,
        "NVIDIA GH200 120GB": 989.5,
        "AMD Instinct MI250X": 191.5,
    }.items():
        assert peak_of(name) == tflops * 1e12
    assert peak_of("NVIDIA A100-SXM4-40GB MIG 1g.5gb") is peak_of("NVIDIA RTX A4000") is None
    monkeypatch.setenv(PEAK_TFLOPS, "2.5")
    assert peak_flops() == 2.5e12
    for bad in (0, float("nan"), "1e9"):
        with pytest.raises(OptionError, match="expected a positive number"):
            set_flops(bad)  # type: ignore[arg-type]


# --- run directories ---


def test_slurm_starts_count_without_the_time_in_the_queue(tmp_path: Path) -> None:
    run = write(
        tmp_path,
        ledger(0, 1002, 1010, 1100, sizes=[(1010, 8)]),  # killed at its time limit, while hung
        ledger(0, 9002, 9010, 9100, sizes=[(9010, 4)], loaded=T + 1050),
    )
    hang(run, "stalled", T + 1070, T + 1080)
    append(run / "starts.jsonl", time=T + 20, ranks=8, host="n1")  # by an earlier release
    events = [
        (0, 0, "started on n[1-4]"),
        (500, 0, "saved; requeued"),
        (1000, 1, "started on n[1-4]"),
        (5000, 2, "started on n[1-2]"),
        (5010, 2, "a node failed the preflight check; requeued"),
        (9000, 3, "started on n1,n3"),
        (9101, 3, "finished"),
    ]
    (run / "slurm").mkdir()
    lines = [f"{T + at:.0f} 7 {start} {words}\n" for at, start, words in events]
    (run / "slurm" / "history").write_text("".join(lines))
    goodput = read_goodput(run)
    assert seconds(goodput) == {
        "training": 40 * 4 + 90 * 2,
        "start-up": 10.5 * 4 + 10.5 * 2 + 11.5 * 2,
        "repeated steps": 20 * 4,
        "hangs": 30 * 4,
    }
    assert goodput is not None
    assert "1 of 4 starts recorded no times" in goodput.notes[-1]


def test_a_launch_holds_its_nodes_between_restarts_but_not_between_launches(tmp_path: Path) -> None:
    run = write(
        tmp_path,
        ledger(0, 1, 10, 50, launched=T),
        ledger(0, 61, 70, 100, launched=T, loaded=T + 50),
        ledger(0, 5001, 5010, 5100, launched=T + 5000, loaded=T + 100),
    )
    assert seconds(read_goodput(run)) == {"training": 160, "start-up": 40}


@pytest.mark.parametrize(
    "damage", ["", "[]", '{"rank": 0}', {"time": "x"}, {"intervals": [[None]]}, {"nodes": 0}]
)
def test_a_corrupt_ledger_is_skipped(tmp_path: Path, damage: str | dict[str, Any]) -> None:
    good = ledger(0, 0, 10, 100, launched=T)
    text = damage if isinstance(damage, str) else json.dumps(good._asdict() | damage)
    (write(tmp_path, good) / "goodput" / "bad.json").write_text(text)
    assert "90.0 % training" in hpc_dl("status", tmp_path)


def test_status_shows_the_hang_from_which_a_run_has_recovered(tmp_path: Path) -> None:
    run = write(tmp_path, ledger(0, 1, 10, 50, launched=T), ledger(0, 61, 70, 100, launched=T))
    cause = {"cause": "hang", "action": "restart", "message": "the job hung; restarting (1 of 3)"}
    unknown = {"node": "", "rank": None, "since": None, "excluded": {}}
    append(run / "restarts.jsonl", time=T + 55, **cause, **unknown)
    (run / "end.json").write_text('{"code": 0, "message": ""}')
    (found,) = json.loads(hpc_dl("status", run, "--json"))
    assert (found["state"], found["said"]) == ("finished", cause["message"])


def test_status_keeps_the_hang_and_the_steps_of_a_script_that_was_terminated(
    tmp_path: Path,
) -> None:
    run = write(tmp_path / "run", ledger(0, 0, 10, 30), ledger(0, 40, 50, 1250, launched=T))
    hang(run, "stalled", T + 1250, T + 1260)
    (run / "end.json").write_text('{"code": 143, "message": "ended by SIGTERM"}')
    (found,) = json.loads(hpc_dl("status", run, "--json"))
    assert found["said"].startswith("ended by SIGTERM; rank 1 on n1 has been at")
    assert found["progress"] == "1,201 steps in start 2"


def test_the_commands_show_a_hung_script_that_reports_nothing(tmp_path: Path) -> None:
    now = time.time() - T + 1000  # A slow machine must not make the ledger stale.
    rank = ledger(0, now - 100, now - 90, now, launched=T + now - 100, host=ODD, flops=3e13)
    run = write(tmp_path / "run", rank._replace(peak_flops=1e12))
    hang(run, "stalled", T + now - 30, T + now - 20)
    node = NodeMemoryUsage(ODD, 7 * 10**9, 8 * 10**9, 7 * 10**9, "cgroup", device_total=80 * 10**9)
    (run / MEMORY).write_text(json.dumps([node._replace(warning=f"{ODD} is growing")._asdict()]))
    status, top, report = hpc_dl("status", run), hpc_dl("top", run, "--once"), hpc_dl("report", run)
    page = (run / "report.html").read_text()
    assert "<script>" not in page
    page = page.replace("&lt;", "<").replace("&gt;", ">")
    for text in (status, top, report, page):
        assert f"rank 1 on n1 has been at {ODD}.py:41" in text
        assert "stacks-1.txt" in text
    began = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(T + now - 30))
    assert f"hung since {began}" in status
    assert f"hung since {began}" in top
    for text in (status, report):
        assert "60.0 % training, 10.0 % start-up" in text
        assert "30.0 % hangs" in text
        assert "1 steps/s" in text
        assert "MFU 33.3 %" in text
    for text in (top, page):
        assert "8 GB (cgroup)" in text
        assert "80 GB" in text
        assert f"{ODD} is growing" in text
    (found,) = json.loads(hpc_dl("status", run, "--json"))
    assert (found["state"], found["starts"]) == ("running", 1)
    assert tuple(found["goodput"]["categories"]) == CATEGORIES

    cause = {"cause": "out of memory", "action": "end", "message": f"out of memory: {ODD}"}
    unknown = {"node": "", "rank": None, "since": None, "excluded": {}}
    hang(run, "resumed", T + now - 30, T + now - 10)
    append(run / "restarts.jsonl", time=T + now + 1, **cause, **unknown)
    (found,) = json.loads(hpc_dl("status", run, "--json"))
    assert (found["state"], found["said"]) == ("stopped", f"out of memory: {ODD}")
    assert hpc_dl("report", run).startswith(f"failed: out of memory: {ODD}")
    assert "hang of 20 s, resolved" in (run / "report.html").read_text()
