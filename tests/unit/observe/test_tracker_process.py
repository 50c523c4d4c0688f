"""No tracker holds up training or the exit. tests/external has the real clients."""

import queue
import shutil
import signal
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from hpc_dl.errors import Interrupted
from hpc_dl.observe import tracker_process, trackers
from hpc_dl.observe.tracker_process import EndStatus, TrackerEntry, deliver
from hpc_dl.observe.trackers import Trackers

pytestmark = pytest.mark.system


TRACKERS = """
import os, signal, time

class Writes:
    def __init__(self, folder):
        self.folder, self.file = folder, open(folder / "steps", "w")
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
            os.kill(os.getpid(), number)
    def write(self, entries):
        self.file.writelines(f"{entry.step} " for entry in entries)
    def close(self, status):
        (self.folder / "status").write_text(status)
        self.file.close()

def hang(folder):
    time.sleep(1000)

def crash(folder):
    os._exit(3)
"""


def start(kind: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Trackers:
    (folder / "stand_in_trackers.py").write_text(TRACKERS)
    monkeypatch.syspath_prepend(folder)
    make = getattr(__import__("stand_in_trackers"), kind)
    monkeypatch.setitem(trackers._PROGRAMS, "test", trackers._Program(make, "json", ""))
    return Trackers(folder, "test")


def test_all_records_arrive_despite_signals_and_a_full_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("HPC_DL_SHUTDOWN_TIMEOUT", "200")
    found = start("Writes", tmp_path, monkeypatch)
    found.write({"step": 0})
    child = found._processes["test"]._process
    child.send_signal(signal.SIGSTOP)
    for step in range(1, 3000):
        found.write({"step": step, 200 * "x": 1.0})
    child.send_signal(signal.SIGCONT)
    found.close()
    assert (tmp_path / "steps").read_text().split() == [*map(str, range(3000))]
    assert not caplog.text
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])


@pytest.mark.parametrize(
    ("end", "status"),
    [("complete", "FINISHED"), ("error", "FAILED"), ("stop", "KILLED"), ("kill", "KILLED")],
)
def test_a_tracker_learns_how_the_run_has_ended(
    end: str, status: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Interrupted, "raised", end == "stop")
    found = start("Writes", tmp_path, monkeypatch)
    found.write({"step": 1})
    if end == "kill":
        found._processes["test"]._socket.close()
        found._processes["test"]._process.wait(200)
    else:
        found.close(complete=end == "complete")
    assert (tmp_path / "status").read_text() == status


def test_a_tracker_that_hangs_is_killed_at_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("HPC_DL_SHUTDOWN_TIMEOUT", "0")
    found = start("hang", tmp_path, monkeypatch)
    found.write({"step": 1})
    child = found._processes["test"]._process
    found.close()
    assert child.wait(200) < 0
    assert "the tracker test did not finish in time" in caplog.text


def test_a_tracker_that_hangs_does_not_outlive_a_killed_rank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HPC_DL_SHUTDOWN_TIMEOUT", "0")
    found = start("hang", tmp_path, monkeypatch)
    found.write({"step": 1})
    found._processes["test"]._socket.close()
    assert found._processes["test"]._process.wait(200) == -signal.SIGALRM


def test_a_tracker_that_crashes_is_disabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    found = start("crash", tmp_path, monkeypatch)
    found.write({"step": 1})
    found._processes["test"]._process.wait(200)
    for step in (2, 3):
        found.write({"step": step})
    found.close()
    assert caplog.text.count("failed and is disabled") == 1
    assert "exit code 3" in caplog.text


def test_records_are_kept_while_a_tracker_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(tracker_process, "FIRST_PAUSE", 1e-6)
    arrived: queue.SimpleQueue[TrackerEntry] = queue.SimpleQueue()
    has_ended, written, failures = threading.Event(), [], [2, 3, 4]

    class Flaky:
        def write(self, entries: Sequence[TrackerEntry]) -> None:
            if failures:
                arrived.put(TrackerEntry(failures.pop(0), 0.0, {}))
                raise ConnectionError("no answer")
            written.extend(entry.step for entry in entries)
            has_ended.set()

        def close(self, status: EndStatus) -> None:
            written.append(-1)

    arrived.put(TrackerEntry(1, 0.0, {}))
    deliver("test", Flaky, arrived, has_ended, lambda: EndStatus.FINISHED)
    assert written == [1, 2, 3, 4, -1]
    assert capsys.readouterr().err.count("failed (no answer)") == 1


def test_a_restart_or_a_rename_keeps_the_run_id_and_a_copy_does_not(tmp_path: Path) -> None:
    def run_id(folder: str, new: str) -> str:
        return trackers._run_id(tmp_path / folder / "wandb.run", lambda: new)

    (tmp_path / "a").mkdir()
    for damaged in (b"", b"\0" * 8, b"\xff\xfe\n\0"):
        (tmp_path / "a" / "wandb.run").write_bytes(damaged)
        assert (run_id("a", "first"), run_id("a", "second")) == ("first", "first")
    (tmp_path / "a" / "wandb.run").write_text("released")
    assert run_id("a", "new") == "released"
    shutil.copytree(tmp_path / "a", tmp_path / "copy")
    assert run_id("copy", "new") == "new"
    (tmp_path / "a").rename(tmp_path / "b")
    assert run_id("b", "new") == "released"
