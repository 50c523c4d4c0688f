"""The verdict on a start as a table, and the record from which its events come."""

import json
import os
from pathlib import Path

import pytest

from hpc_dl.launch.restarts.ending import CANCEL, FINISHED, PREEMPTION, SIGNAL, TIME_LIMIT
from hpc_dl.launch.restarts.evidence import read_record
from hpc_dl.launch.restarts.policy import END, Restarts, decide
from hpc_dl.launch.restarts.verdict import EndedStart, classify
from hpc_dl.runs import start_record
from hpc_dl.runs.old_marks import read_marks
from hpc_dl.runs.start_events import Event

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
FATAL = "Fatal Python error: Segmentation fault"
ABORTED = "Fatal Python error: Aborted"
KILLED = "srun: error: n2: task 1: Killed"
SHUT_DOWN = f"srun: forcing job termination\n{KILLED}"
TERMINATED = "srun: error: n1: task 0: Terminated"
NOT_LAUNCHED = "srun: error: task 0 launch failed: Unspecified error"


def crash(by: str, error: str = "ValueError: x", why: str = "", code: int = 1) -> Event:
    return Event("crashed", by, why, error, rank=1, node="n2", code=code, error=error)


EVENTS = {
    "srun": Event("began", "worker", "srun"),
    "mpirun": Event("began", "worker"),
    "shell": Event("began", "shell"),
    "rank": Event("began", "rank", time=10.0),
    "relaunched": Event("began", "rank", "relaunched", time=30.0),
    "finished": Event("ended", "worker", "finished"),
    "unobserved": Event("ended", "worker", "unobserved"),
    "shell-finished": Event("ended", "shell", "finished"),
    "rank-finished": Event("ended", "rank", "finished"),
    "worker-saved": Event("ended", "worker", "saved"),
    "unfit": Event("ended", "script", "unfit"),
    "end": Event("ended", "script", "end", "cannot load the modules"),
    "requeue": Event("ended", "script", "requeue", "too few nodes are left"),
    "left-0": Event("left", "worker", rank=0, size=2),
    "left-1": Event("left", "worker", rank=1, size=2),
    "asked": Event("asked", "rank"),
    "saved": Event("saved", "rank"),
    "continued": Event("continued", "rank"),
    "stopped": Event("stopped", "rank"),
    "bug": crash("rank"),
    "server-bug": crash("rank", why="idle"),
    "signaled-bug": crash("rank", why="stopped"),
    "exit-3": crash("rank", "", code=3),
    "ecc": crash("rank", ECC),
    "ecc-path": crash("rank", "FileNotFoundError: [Errno 2] No such file: 'data/ECC/a.npy'"),
    "ecc-key": crash("rank", "KeyError: 'ECC'"),
    "peer": crash("rank", "RuntimeError: Connection closed by peer"),
    "hung": Event("hung", "monitor", text="rank 1 sleeps", time=20.0),
    "oom": Event("oom-killed", "monitor", text="out of memory on n2"),
    "refused": Event("refused", text="diverged"),
}
PREEMPTED = {"request": PREEMPTION, "is_ending": True}
WARNED = {"request": SIGNAL, "is_signaled": True}
LOST = {"lost_nodes": ["n2"]}

#: The events, the exit code and the other facts; what follows, and the cause.
TABLE = [
    # The worker runs the script.
    ("srun finished left-0 left-1", 0, {}, "finished", ""),
    ("srun finished left-0 left-1", 0, WARNED, "finished", ""),
    ("srun", 0, {}, "finished", ""),  # os._exit(0)
    ("mpirun", 0, {}, "failed", "error"),
    ("mpirun", 0, LOST, "requeue", "node failure"),
    ("srun finished srun", 3, LOST, "requeue", "node failure"),  # a second step
    ("mpirun finished mpirun", 0, {}, "failed", "error"),
    ("srun unobserved", 0, {}, "finished", ""),
    ("srun unobserved left-0 left-1", 0, PREEMPTED, "requeue", PREEMPTION),
    ("srun worker-saved stopped", 0, WARNED, "requeue", SIGNAL),
    ("srun finished stopped", 0, WARNED, "requeue", SIGNAL),
    ("srun finished stopped", 0, {}, "stopped", SIGNAL),  # a SIGTERM that Slurm did not send
    ("srun", 75, {}, "requeue", SIGNAL),
    ("srun", 143, {}, "requeue", SIGNAL),
    ("srun", 1, WARNED, "requeue", SIGNAL),
    ("srun", None, {"request": TIME_LIMIT}, "requeue", TIME_LIMIT),
    ("srun bug", 143, {}, "failed", "error"),
    ("srun bug", 143, WARNED, "failed", "error"),
    ("srun bug", 143, PREEMPTED, "requeue", PREEMPTION),
    ("srun bug stopped", 75, {}, "failed", "error"),
    ("srun peer", 1, WARNED, "requeue", SIGNAL),
    ("srun peer", 1, LOST, "requeue", "node failure"),
    ("srun ecc", 143, {}, "restart", "device error"),
    ("srun ecc", 143, WARNED, "requeue", SIGNAL),
    ("srun ecc-path", 1, {}, "failed", "error"),
    ("srun ecc-key", 1, {}, "failed", "error"),
    ("srun peer hung", 137, {}, "restart", "hang"),
    ("srun oom", 143, {}, "failed", "out of memory"),
    ("srun oom", 143, LOST, "requeue", "node failure"),
    ("srun", 134, {"log": ABORTED}, "failed", "error"),
    ("srun", 134, {"log": ABORTED, "has_saved": True}, "restart", "device error"),
    ("", 0, {"log": NOT_LAUNCHED}, "restart", "launch failure"),
    # A restart would destroy work, or get no further.
    ("srun finished left-0 hung", 137, {}, "failed", "hang"),
    ("srun finished left-0", 1, LOST, "requeue", "node failure"),
    ("srun finished left-0 left-0", 1, LOST, "requeue", "node failure"),
    ("srun finished left-0 left-1", 1, LOST, "failed", "node failure"),
    ("srun finished left-0 left-1", 143, PREEMPTED, "failed", PREEMPTION),
    ("srun refused", 143, {}, "failed", "error"),
    # A wrapper of the worker hides its exit code.
    ("srun", 0, {"log": FATAL}, "failed", "error"),
    ("srun finished left-0 bug", 0, {}, "failed", "error"),
    ("srun bug finished left-0 left-1", 0, {}, "finished", ""),  # It has repeated that rank.
    # The job script has the last word.
    ("unfit", 69, {}, "requeue", "node failure"),
    ("end", 1, {}, "failed", "error"),
    ("requeue", 1, {}, "requeue", SIGNAL),
    # Ranks attach themselves below a wrapper, which may hide their exit codes.
    ("shell rank rank-finished shell-finished", 0, {}, "finished", ""),
    ("shell rank shell-finished", 0, {}, "finished", ""),  # os._exit(0)
    ("shell rank shell-finished", 0, {"log": FATAL}, "failed", "error"),
    ("shell rank shell-finished", 0, {"log": KILLED}, "failed", "error"),
    ("shell rank rank-finished rank shell-finished", 0, {"log": SHUT_DOWN}, "finished", ""),
    ("shell rank shell-finished", 0, LOST, "requeue", "node failure"),
    ("shell rank shell-finished", 0, PREEMPTED, "requeue", PREEMPTION),
    ("shell rank rank rank-finished shell-finished", 0, PREEMPTED, "requeue", PREEMPTION),
    (
        "shell rank stopped rank-finished rank rank-finished shell-finished",
        *(0, PREEMPTED, "requeue", PREEMPTION),
    ),
    ("shell rank rank-finished shell-finished", 0, PREEMPTED, "finished", ""),
    ("shell rank rank-finished shell-finished", 0, {"log": KILLED, **LOST}, "finished", ""),
    ("shell rank rank-finished rank shell-finished", 0, {"log": FATAL}, "failed", "error"),
    ("shell rank oom shell-finished", 0, {}, "failed", "out of memory"),
    ("shell rank bug shell-finished", 0, {}, "failed", "error"),
    ("shell rank exit-3 shell-finished", 0, {}, "failed", "error"),
    ("shell rank rank-finished bug shell-finished", 0, {}, "failed", "error"),
    ("shell rank server-bug shell-finished", 0, {}, "failed", "error"),
    ("shell rank rank rank-finished server-bug shell-finished", 0, {}, "finished", ""),
    ("shell rank bug rank rank-finished shell-finished", 0, {}, "finished", ""),
    ("shell rank rank shell-finished", 0, {"log": FATAL}, "finished", ""),
    ("shell rank stopped signaled-bug shell-finished", 0, {}, "finished", ""),  # timeout(1)
    ("shell rank ecc shell-finished", 0, {}, "restart", "device error"),
    ("shell rank hung shell-finished", 0, {}, "restart", "hang"),
    ("shell rank relaunched rank-finished shell-finished hung", 0, {}, "finished", ""),
    ("shell rank relaunched bug hung", 1, {}, "restart", "hang"),
    ("shell rank refused shell-finished", 0, {}, "failed", "error"),
    ("shell rank saved shell-finished", 0, {}, "requeue", SIGNAL),
    ("shell rank saved rank continued rank-finished shell-finished", 0, {}, "finished", ""),
    ("shell rank asked shell-finished", 0, WARNED, "requeue", SIGNAL),
    ("shell rank asked rank-finished shell-finished", 0, WARNED, "finished", ""),
    ("shell rank stopped rank-finished", 1, {"request": CANCEL}, "requeue", CANCEL),
    ("srun rank hung finished left-0 left-1", 0, {}, "restart", "hang"),
    # No rank attaches.
    ("shell shell-finished", 0, {}, "finished", ""),
    ("shell shell-finished", 0, {"log": NOT_LAUNCHED}, "restart", "launch failure"),
    ("shell shell-finished", 0, PREEMPTED, "finished", ""),
    ("shell shell-finished", 0, {"log": TERMINATED}, "finished", ""),
    ("shell shell-finished", 0, {"log": TERMINATED, **PREEMPTED}, "requeue", PREEMPTION),
    ("shell", 3, {}, "failed", "error"),
    ("", 0, {}, "failed", "error"),
    ("", 0, {"may_lack_worker": True}, "finished", ""),
    ("", 0, {"may_lack_worker": True, **PREEMPTED}, "requeue", PREEMPTION),
    ("", 0, {"may_lack_worker": True, "log": NOT_LAUNCHED}, "restart", "launch failure"),
    ("mpirun", 0, {"may_lack_worker": True}, "failed", "error"),
]


def judge(start: EndedStart) -> tuple[str, str]:
    ending = classify(start).ending
    decision = decide(ending, Restarts())
    assert (decision.exit_code == 0) == (ending.state == FINISHED)
    return ending.state if decision.action == END else decision.action, ending.cause


@pytest.mark.parametrize(("names", "code", "facts", "result", "cause"), TABLE)
def test_the_verdict(names: str, code: int | None, facts: dict, result: str, cause: str) -> None:
    events = [EVENTS[name] for name in names.split()]
    assert judge(EndedStart(code, events, **facts)) == (result, cause)


@pytest.fixture
def record(tmp_path: Path) -> Path:
    folder = tmp_path / "slurm" / "ranks"
    folder.parent.mkdir()
    start_record.create(folder)
    return folder


def store(folder: Path, names: str) -> list[Event]:
    """Add the events that ranks report to a record, and return the others."""
    events = [EVENTS[name] for name in names.split()]
    from_logs = ("hung", "oom-killed", "refused")
    others = [x for x in events if x.kind in from_logs or x.by == "script"]
    for event in events:
        if event not in others:
            start_record.add(folder, event._replace(node="n2"))
    return [event._replace(time=float("inf")) for event in others]


@pytest.mark.parametrize("supervisor", ["current", "0.6.0"])
def test_stored_events_give_the_same_verdict(tmp_path: Path, supervisor: str) -> None:
    """The marks of 0.6.0 are written for its supervisor, and read from its run directories."""
    for number, (names, code, facts, *expected) in enumerate(TABLE):
        # A stored event has the real time. Marks tell of neither repetitions nor servers.
        words = names.split()
        is_lossy = "server-bug" in words or "may_lack_worker" in facts
        is_lossy |= any(words.count(word) > 1 for word in ("srun", "mpirun", "rank"))
        if "relaunched" in words or (is_lossy and supervisor == "0.6.0"):
            continue
        run = tmp_path / str(number)
        folder = run / "slurm" / "ranks"
        folder.parent.mkdir(parents=True)
        folder.mkdir() if supervisor == "0.6.0" else start_record.create(folder)
        others = store(folder, names)
        assert supervisor == "0.6.0" or not read_marks(folder)
        if supervisor == "0.6.0":
            for path in folder.glob("*.jsonl"):
                path.unlink()
        events = read_record(str(run), with_left=True) + others
        assert list(judge(EndedStart(code, events, **facts))) == expected, names


FOREIGN = [
    b"",
    b"\0" * 40,
    b"\xff\xfe\n[1]\n",
    b'{"kind": "ended", "by": "rank", "why": "fini',
    b'{"kind": "ended", "by": "worker", "why": "finished", "code": "0"}\n',
    b'{"kind": "ended", "by": "monitor", "why": "finished"}\n',
]


@pytest.mark.parametrize("damage", FOREIGN)
@pytest.mark.parametrize(
    "names",
    [
        "mpirun",
        "mpirun worker-saved",
        "shell rank bug shell-finished",
        "shell rank saved shell-finished",
        "srun finished stopped",
    ],
)
def test_a_damaged_line_never_finishes_a_start(record: Path, names: str, damage: bytes) -> None:
    store(record, names)
    (record / "notes.jsonl").write_text(json.dumps(EVENTS["finished"]._asdict()))
    for path in record.iterdir():
        whole = path.read_bytes()
        before = start_record.read(record)
        path.write_bytes(damage + b"\n" + whole)
        assert start_record.read(record) == before
        path.write_bytes(damage)
        assert judge(EndedStart(0, read_record(str(record.parents[1]))))[0] != FINISHED, path.name
        path.write_bytes(whole)


def test_the_files_grow_only_with_the_nodes(record: Path) -> None:
    """Release 0.6.0 left one file for each rank."""
    size = 8192
    store(record, "srun finished")
    for rank in range(size):
        for name in ("stopped", "bug"):
            start_record.add(record, EVENTS[name]._replace(rank=rank))
        start_record.add(record, Event("left", rank=rank, size=size, node=f"n{rank // 8}"))
    assert len(os.listdir(record)) == 6
    assert len(os.listdir(record / "left")) == size // 8
    assert len(start_record.read_left(record)) == size
    assert start_record.read(record, "crashed")[0].rank == 0
    assert all(path.stat().st_mode & 0o077 == 0 for path in record.rglob("*.jsonl"))
