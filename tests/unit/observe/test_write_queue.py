"""Reports are written in the background, and none is lost."""

import errno
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import numpy as np
import pytest
from stalled_files import StalledFiles

from hpc_dl.checkpoint import Checkpointer, Store
from hpc_dl.errors import Interrupted
from hpc_dl.observe import read_metrics
from hpc_dl.observe import write_queue as module
from hpc_dl.observe.metrics import read_intact
from hpc_dl.observe.reporter import Reporter
from hpc_dl.observe.write_queue import WriteQueue, write_queue
from hpc_dl.world import basics

TIMEOUT = 60.0


def hold(queue: WriteQueue) -> threading.Event:
    """Keep the queue busy until the result is set."""
    has_begun, may_end = threading.Event(), threading.Event()
    queue.submit(lambda: (has_begun.set(), may_end.wait(TIMEOUT)))
    assert has_begun.wait(TIMEOUT)
    return may_end


def release_when_awaited(
    queue: WriteQueue, gate: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Open a gate as soon as any thread waits for the queue."""
    wait = queue._wait
    monkeypatch.setattr(queue, "_wait", lambda *given: (gate.set(), wait(*given))[1])


def steps_in(folder: Path) -> list[int]:
    """Return the steps that are in the file now. Unlike `read_metrics`, it does not wait."""
    return [record["step"] for record in read_intact(folder / "metrics.jsonl")[0]]


def test_writes_keep_their_order_and_supersede_those_of_the_same_key() -> None:
    queue, written = WriteQueue(), list[object]()
    gate = hold(queue)
    for number in range(3):
        queue.submit(partial(written.append, number))
        queue.submit(partial(written.append, f"beat {number}"), key="heartbeat")
    gate.set()
    queue.flush()
    assert written == [0, "beat 2", 1, 2]


def test_a_full_queue_waits_and_drops_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_PENDING", 3)
    queue, written = WriteQueue(), list[int]()
    gate = hold(queue)
    release_when_awaited(queue, gate, monkeypatch)
    for number in range(20):
        queue.submit(partial(written.append, number))
        assert gate.is_set() == (number >= 3)
        assert len(queue._pending) <= 3
    queue.flush()
    assert written == [*range(20)]


def test_a_flush_does_not_wait_for_later_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, a save would never commit while training reports faster than the disk writes."""
    queue, later, written = WriteQueue(), threading.Event(), list[bool]()
    gate, wait = hold(queue), queue._wait

    def submit_and_wait(done: threading.Lock) -> None:
        queue.submit(lambda: written.append(later.wait(TIMEOUT)), key="later")
        gate.set()
        wait(done)

    monkeypatch.setattr(queue, "_wait", submit_and_wait)
    queue.flush()
    assert not written
    later.set()


def test_an_error_is_logged_and_later_writes_are_made(caplog: pytest.LogCaptureFixture) -> None:
    queue, written = WriteQueue(), list[int]()
    queue.submit(lambda: 1 / 0)
    queue.submit(partial(written.append, 1))
    queue.flush()
    assert written == [1]
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_a_thread_that_does_not_start_loses_no_write(error: type[BaseException]) -> None:
    queue, written = WriteQueue(), list[int]()
    with mock.patch("threading.Thread.start", side_effect=error):
        try:
            queue.submit(partial(written.append, 1))
        except KeyboardInterrupt:
            assert not written
    queue.flush()
    assert written == [1]


def test_a_signal_handler_may_wait_for_a_save_at_any_line_of_the_queue() -> None:
    """The save's thread flushes, so the interrupted thread must hold nothing that it needs."""
    queue, lines, stuck = WriteQueue(), list[int](), list[int]()

    def handle(frame: FrameType, event: str, _: object) -> Any:
        if frame.f_code.co_filename != module.__file__ or stuck:
            return None
        lines.append(frame.f_lineno)
        save = threading.Thread(target=lambda: (queue.submit(int), queue.flush()), daemon=True)
        save.start()
        save.join(TIMEOUT)
        if save.is_alive():
            stuck.append(frame.f_lineno)
        return handle

    previous = sys.gettrace()
    sys.settrace(handle)
    try:
        queue.submit(int)
        queue.flush()
    finally:
        sys.settrace(previous)
    assert lines
    assert not stuck


@pytest.fixture
def reporter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reporter]:
    monkeypatch.setattr("hpc_dl.observe.step_times.run_folder", None)
    reporter = Reporter(tmp_path, 0, 1)
    reporter.report({"loss": 1.0}, 1, show=False)
    assert steps_in(tmp_path) == [1]
    yield reporter
    reporter.close(complete=False)


def test_a_script_reads_what_it_has_reported(
    reporter: Reporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release_when_awaited(write_queue, hold(write_queue), monkeypatch)
    reporter.report({"loss": 1.0}, 2, show=False)
    assert len(read_metrics(tmp_path / "metrics.jsonl")) == 2


def test_the_file_is_complete_after_the_last_step(
    reporter: Reporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script may now plot or copy it."""
    gate = hold(write_queue)
    release_when_awaited(write_queue, gate, monkeypatch)
    reporter.report({"loss": 1.0}, 2, of=3, show=False)
    assert not gate.is_set()
    reporter.report({"loss": 1.0}, 3, show=False)
    assert steps_in(tmp_path) == [1, 2, 3]


def test_the_file_is_complete_after_shutdown(
    reporter: Reporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release_when_awaited(write_queue, hold(write_queue), monkeypatch)
    reporter.report({"loss": 1.0}, 2, show=False)
    basics.shutdown()
    assert steps_in(tmp_path) == [1, 2]


def test_a_full_disk_is_reported(reporter: Reporter, caplog: pytest.LogCaptureFixture) -> None:
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with mock.patch("hpc_dl.observe.metrics._append", side_effect=full):
        reporter.report({"loss": 1.0}, 2, show=False)
        write_queue.flush()
    (record,) = (x for x in caplog.records if x.levelno == logging.WARNING)
    assert "metrics.jsonl: cannot be written" in record.getMessage()


@pytest.mark.parametrize("later", [[], [4], [3, 4]], ids=["exit", "next report", "rollback"])
def test_a_disk_that_was_full_gets_all_records(
    reporter: Reporter, tmp_path: Path, later: list[int]
) -> None:
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with mock.patch("hpc_dl.observe.metrics._append", side_effect=full):
        for step in (2, 3, 4) if len(later) > 1 else (2, 3):
            reporter.report({"loss": 1.0}, step, show=False)
        write_queue.flush()
    assert steps_in(tmp_path) == [1]
    for step in later:
        reporter.report({"loss": 1.0}, step, show=False)
    reporter.close(complete=False)
    assert steps_in(tmp_path) == ([1, 2, 3, 4] if later else [1, 2, 3])


@pytest.mark.parametrize("is_local", [False, True])
def test_reports_precede_the_commit_of_a_checkpoint(
    reporter: Reporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    at_commit, commit = [], Store.commit
    monkeypatch.setattr(
        Store, "commit", lambda *given: (at_commit.append(steps_in(tmp_path)), commit(*given))[1]
    )
    node_local = tmp_path / "node" if is_local else None
    with Checkpointer(tmp_path / "saves", node_local=node_local).track(x=np.zeros(3)) as checkpoint:
        release_when_awaited(write_queue, hold(write_queue), monkeypatch)
        reporter.report({"loss": 1.0}, 2, show=False)
        checkpoint.save(2)
    assert at_commit == [[1, 2]] * (1 + is_local)


def test_reports_precede_a_stop_whose_step_is_saved_already(
    reporter: Reporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Interrupted, "raised", False)
    monkeypatch.setattr("hpc_dl.stopping.stop_requests._has_saved_and_stopped", False)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    checkpoint = Checkpointer(tmp_path / "saves").track(x=np.zeros(3))
    checkpoint.save(2)
    checkpoint.wait()
    release_when_awaited(write_queue, hold(write_queue), monkeypatch)
    reporter.report({"loss": 1.0}, 2, show=False)
    checkpoint._session.watcher.deadline = 0.0
    with pytest.raises(Interrupted), checkpoint:
        checkpoint.step(2, synchronised=True)
    assert steps_in(tmp_path) == [1, 2]


def test_a_tracker_starts_at_the_first_report_even_without_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keras reports its first metrics only after an epoch."""
    monkeypatch.setattr("hpc_dl.observe.trackers.check_trackers", lambda _: ("tensorboard",))
    monkeypatch.setattr("hpc_dl.observe.step_times.run_folder", None)
    files = StalledFiles(tmp_path)
    with files.mounted(), mock.patch("hpc_dl.observe.trackers.TrackerProcess") as process:
        reporter = Reporter(tmp_path, 0, 1)
        reporter.report(None, 1, show=False)
        assert process.call_count == 1
        with files.stalled():
            reporter.report({"loss": 1.0}, 2, show=False)
        reporter.close(complete=False)
    assert not files.waited_for
    assert (process.call_count, process.return_value.send.call_count) == (1, 1)


SCRIPT = """
import multiprocessing, os, sys, threading
import hpc_dl.world as hvd
from hpc_dl.observe.write_queue import write_queue

def train():
    hvd.report(loss=1.0)
    write_queue.submit(threading.main_thread().join)  # The disk answers only when the script ends.
    hvd.report(loss=1.0)
    if not (child := os.fork()):
        write_queue.flush()
        os._exit(0)
    os.waitpid(child, 0)
    hvd.report(loss=1.0)

if sys.argv[1] == "child":
    process = multiprocessing.get_context("fork").Process(target=train)
    process.start()
    process.join()
else:
    train()
    sys.exit(int(sys.argv[1]))
"""


@pytest.mark.system
@pytest.mark.parametrize("ending", ["0", "1", "child"])
def test_each_report_is_written_once_before_the_exit(tmp_path: Path, ending: str) -> None:
    environ = os.environ | {"HPC_DL_RUN_DIR": str(tmp_path)}
    command = [sys.executable, "-c", SCRIPT, ending]
    done = subprocess.run(command, env=environ, capture_output=True, timeout=TIMEOUT, check=False)
    assert done.returncode == (ending == "1"), done.stderr
    assert steps_in(tmp_path) == [1, 2, 3]
