"""The watchdog for stalls reports late ranks by number, and only then."""

import gc
import logging
import threading
import weakref
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from waiting import wait_until

from hpc_dl.comm import Communicator, ThreadsCommunicator, stall
from hpc_dl.comm.stall import ArrivalCounters, StallWatchdog
from hpc_dl.errors import MismatchError
from hpc_dl.testing import run_threads
from hpc_dl.world import CallSignature, Group


class Clock:
    """A clock that only the test moves; it counts how often each watchdog reads it.

    Watchdogs that existed before it, of worlds that other tests have left, are not counted.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.looks: Counter[threading.Thread] = Counter()
        self._others = set(threading.enumerate())

    def monotonic(self) -> float:
        thread = threading.current_thread()
        if thread not in self._others:
            self.looks[thread] += 1
        return self.now

    def seen(self, watches: int, before: Counter[threading.Thread], times: int = 2) -> bool:
        """Tell whether so many watches have looked so many times since then."""
        looks = list(self.looks.items())
        return len(looks) == watches and all(n >= before[each] + times for each, n in looks)

    def move(self, seconds: float, watches: int) -> None:
        """Let time pass, and all watches see it."""
        self.now += seconds
        before = Counter(self.looks)
        assert wait_until(lambda: self.seen(watches, before), 60)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(stall, "time", clock)
    monkeypatch.setattr(StallWatchdog, "_interval", lambda _: 0.01)
    return clock


def _stall(clock: Clock, size: int, passing: Sequence[float], warn: float = 0.4) -> None:
    """Let rank 1 come late to an all-reduce of 5 float32, after such pieces of time."""
    there = threading.Semaphore(0)

    def rank_main(comm: ThreadsCommunicator) -> None:
        comm.watchdog.warn_seconds = warn
        comm.barrier()
        if comm.rank == 1:
            for _ in range(size - 1):
                assert there.acquire(timeout=60)
            for seconds in (0.0, *passing):
                clock.move(seconds, size)
        else:
            begin = comm.watchdog.begin

            def noted(what: str, x: Any) -> None:
                begin(what, x)
                there.release()

            comm.watchdog.begin = noted  # type: ignore[method-assign]
        comm.allreduce(np.ones(5, np.float32))

    run_threads(size, rank_main)


def test_watchdogs_of_other_worlds_do_not_count() -> None:
    made = threading.Event()
    thread = threading.Thread(target=lambda: made.wait(60) and clock.monotonic())
    thread.start()
    clock = Clock()
    made.set()
    thread.join()
    assert not clock.looks


def test_late_rank_is_named(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    _stall(clock, 3, [0.5])
    messages = [record.getMessage() for record in caplog.records]
    assert sorted(message[:6] for message in messages) == ["rank 0", "rank 2"]
    for message in messages:
        assert "in allreduce(5,) float32 over 'threads': rank 1 has not called it" in message
        assert "Usual causes: a collective inside `if rank() == 0`" in message


def test_each_doubling_is_reported_once(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    """After 0.5, 1.1 and 2.3 s."""
    _stall(clock, 2, [0.3, 0.2, 0.4, 0.2, 0.6, 0.4, 0.2])
    assert len(caplog.records) == 3


@pytest.mark.parametrize("warn", [0.0, 30.0], ids=["never", "later"])
def test_no_report(clock: Clock, caplog: pytest.LogCaptureFixture, warn: float) -> None:
    _stall(clock, 2, [10.0, 10.0], warn)
    assert not caplog.records


def test_collectives_that_go_on_are_not_a_stall(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    """Each is short; only together do they take longer than the limit."""

    def rank_main(comm: ThreadsCommunicator) -> None:
        comm.watchdog.warn_seconds = 0.4

        def more() -> bool:
            return clock.now < 4 or not clock.seen(2, Counter(), 20)

        while comm.allreduce(np.array([float(more())]))[0] == 2:
            if comm.rank == 0:
                clock.now += 0.1

    run_threads(2, rank_main)
    assert not caplog.records


def test_a_rank_that_leaves_ends_the_wait_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StallWatchdog, "_interval", lambda _: 0.01)

    def rank_main(comm: ThreadsCommunicator) -> None:
        group = Group(comm)
        for _ in range(3 if comm.rank == 1 else 4):
            group.run(CallSignature("reduce", "w"), comm.barrier)

    message = (
        r"^rank 1 ended the program or called shutdown\(\), while rank (0|2) waits "
        r"in reduce 'w'\. Give all ranks equally many batches .*ShardedSampler.*steps_per_epoch"
    )
    with pytest.raises(MismatchError, match=message):
        run_threads(3, rank_main)


def test_report_without_arrivals_of_the_others(
    clock: Clock, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = threading.Event()
    monkeypatch.setattr(stall, "end_job", lambda code: ended.set())
    watchdog = StallWatchdog("horovod", rank=2, size=4)
    watchdog.warn_seconds, watchdog.abort_seconds = 1.0, 3.0
    watchdog.begin("barrier", np.empty(0))
    for seconds in (0.0, 1.5, 2.0):
        assert not ended.is_set()
        clock.move(seconds, 1)
    assert ended.is_set()
    watchdog.end()
    watchdog.close()
    warning, error = caplog.records[0], caplog.records[-1]
    assert "rank 2 of 4 has waited" in warning.getMessage()
    assert "other ranks have not called it" in warning.getMessage()
    assert error.levelno == logging.ERROR
    assert "ending the job after" in error.getMessage()


def test_the_wait_for_rank_zeros_block_has_no_limit(
    clock: Clock, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = threading.Event()
    monkeypatch.setattr(stall, "end_job", lambda code: ended.set())
    watchdog = StallWatchdog("mpi", rank=2, size=4)
    watchdog.warn_seconds, watchdog.abort_seconds = 1.0, 3.0
    watchdog.agreeing_on = CallSignature(stall.UNLIMITED_CALL, "begin")
    watchdog.begin("allgather", np.empty(0))
    for seconds in (0.0, 1.5, 1e6):
        clock.move(seconds, 1)
    watchdog.close()
    assert not ended.is_set()
    assert not caplog.records


def test_a_closed_watchdog_leaves_no_thread() -> None:
    before = set(threading.enumerate())
    watchdog = StallWatchdog("serial", 0, 1)
    watchdog.begin("barrier", None)
    assert len(set(threading.enumerate()) - before) == 1
    watchdog.end()
    watchdog.close()
    assert not set(threading.enumerate()) - before


def _arrivals(counts: list[int], own: int) -> ArrivalCounters:
    counters = [memoryview(bytearray(8)).cast("q") for _ in counts]
    for counter, count in zip(counters, counts, strict=True):
        counter[0] = count
    return ArrivalCounters(counters, [10 + n for n in range(len(counts))], own)


def test_arrivals() -> None:
    arrivals = _arrivals([3, 2, 2, 4], own=1)
    assert arrivals.late() == []
    arrivals.increment()
    assert arrivals.late() == [12]


@pytest.mark.parametrize(
    ("counts", "elsewhere", "expected"),
    [
        ([1, 0, 0], False, "ranks 11, 12"),
        ([1, 0, 1], True, "rank 11 of this node (and perhaps others)"),
        ([1, 1, 1], True, "all ranks of this node are there, but some on other nodes"),
        ([1, 1, 1], False, "other ranks"),
    ],
)
def test_names_of_late_ranks(counts: list[int], elsewhere: bool, expected: str) -> None:
    watchdog = StallWatchdog("mpi", 0, 6)
    watchdog.arrivals, watchdog.has_remote_ranks = _arrivals(counts, own=0), elsewhere
    assert watchdog._late_ranks() == expected


def test_an_unclosed_communicator_leaves_no_thread() -> None:
    """A process may create many, and each of their threads would wake up again and again."""

    def main(comm: Communicator) -> None:
        part = comm.split(0)
        assert part is not None
        part.barrier()

    before = set(threading.enumerate())
    run_threads(3, main)
    assert wait_until(lambda: gc.collect() >= 0 and set(threading.enumerate()) <= before, 60)


def test_the_watchdog_does_not_keep_the_tensor_of_a_finished_collective() -> None:
    watchdog, last, x = StallWatchdog("test", 0, 2), stall._Observation(), np.zeros(1)
    reference = weakref.ref(x)
    watchdog.begin("allgather", x)
    watchdog.close()  # This test takes the place of its thread.
    watchdog._check(last)
    watchdog.end()
    del x
    assert reference() is None
