"""Time lines in the documented form of the Trace Event format, also with Horovod's own events."""

import json
from pathlib import Path

import pytest

from hpc_dl.core.step_clock import TRAINING, EventLog
from hpc_dl.observe import trace_file

pytestmark = pytest.mark.system


def test_each_rank_is_a_process_with_threads(tmp_path: Path) -> None:
    log = EventLog(most=4, mark_steps=True)
    log.add("allreduce", 1.2, 1.4, "hpc_dl.mpi")
    log.add_step(1.0, 1.3, 1.5)
    log.add("left out", 2.0)
    horovod = tmp_path / "horovod.json"
    horovod.write_text(
        '[\n{"name": "process_name", "ph": "M", "pid": 0, "args": '
        '{"start_time_since_epoch_in_micros":7000000}},\n'
        '{"ph": "B", "name": "ALLREDUCE", "ts": 5, "pid": 1},\n{"ph": "E", "ts": 9, "pi'
    )
    parts = [
        trace_file.encode(trace_file.rank_events(log, rank, f"n{rank}", lambda t: (t - 1) * 1e6))
        for rank in range(2)
    ]
    theirs = trace_file.encode(trace_file.horovod_events(horovod, 6.0))
    path = tmp_path / "ranks.json"
    trace_file.write(path, [trace_file.encode([trace_file.started(6.0)]), theirs, b"", *parts])
    events = json.loads(path.read_text())
    # What the format requires of each kind of event.
    needed = {"M": {"args"}, "X": {"ts", "dur"}, "i": {"ts", "s"}, "B": {"ts"}}
    assert all({"name", "pid", "tid", *needed[e["ph"]]} <= e.keys() for e in events)
    names = {(e["pid"], e["args"]["name"]) for e in events if e["name"] == "process_name"}
    assert names >= {(0, "rank 0 on n0"), (1, "rank 1 on n1")}
    threads = {e["tid"]: e["args"]["name"] for e in events if e["name"] == "thread_name"}
    slices = [
        (threads[e["tid"]], e["name"], e["ts"], e["dur"])
        for e in events
        if e["ph"] == "X" and e["pid"] == 1
    ]
    assert slices == [
        ("hpc_dl.mpi", "allreduce", 200000.0, 200000.0),
        (TRAINING, "reduction", 300000.0, 200000.0),
        (TRAINING, "step 1", 0.0, 500000.0),
    ]
    assert log.left_out == 1
    (begun,) = [e for e in events if e["ph"] == "B"]
    assert (begun["ts"], begun["pid"]) == (1_000_005, trace_file.HOROVOD_PROCESS + 1)


def test_bars_that_end_together_do_so_in_whole_microseconds() -> None:
    """Chrome's viewer rounds to those, and would draw a reduction beside its step now and then."""
    log = EventLog()
    log.add_step(1.9351520, 2.0241306, 2.0278785)
    bars = [e for e in trace_file.rank_events(log, 0, "n0", lambda t: t * 1e6) if e["ph"] == "X"]
    assert all(bar["ts"] % 1 == bar["dur"] % 1 == 0 for bar in bars)
    assert len(bars) == 2
    assert len({bar["ts"] + bar["dur"] for bar in bars}) == 1
