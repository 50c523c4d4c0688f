"""What counts as progress while a rank's counters stand still."""

import _thread
import itertools
import os
import subprocess
import sys
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from waiting import wait_until

from hpc_dl.core import processes
from hpc_dl.core.processes import Usage
from hpc_dl.health import instrumentation
from hpc_dl.health.activity import Activity, MainThread, UsageSample, take_sample
from hpc_dl.health.probe import GpuWait

pytestmark = pytest.mark.system


BUSY, ALLOCATES, WRITES = Usage(cpu=1.0), Usage(cpu=1.0, faults=999), Usage(written=1 << 20)


def works(main=Usage(), threads=Usage(), children=Usage(), ticks=6, **probe) -> bool:  # noqa: B008
    """Return whether a rank that uses this much in each tick counts as working."""
    activity, answers, found = Activity(), probe.pop("answers", True), []
    sleeps, is_runnable = probe.pop("sleeps", 0), probe.pop("is_runnable", False)
    for tick in range(ticks):
        own, others, below = (Usage(*(tick * x for x in one)) for one in (main, threads, children))
        seen = MainThread(own.cpu, **probe) if answers else None
        sample = UsageSample(own, own.plus(others), below, seen, is_runnable, tick * sleeps)
        found.append(activity.is_working(sample))
    return found[-1]


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({"main": BUSY}, id="a long call on the CPU"),
        pytest.param({"main": BUSY, "answers": False}, id="a long call that holds the GIL"),
        pytest.param({"threads": BUSY, "answers": False}, id="such a call on a thread"),
        pytest.param({"main": BUSY, "threads_spin": True}, id="a long call beside Horovod"),
        pytest.param({"main": BUSY, "in_flight": True, "moved": True}, id="a pending receive"),
        pytest.param({"main": ALLOCATES, "in_flight": True}, id="a native compiler"),
        pytest.param({"main": ALLOCATES, "waiting": True}, id="receiving a large object"),
        pytest.param({"main": Usage(cpu=0.002), "sleeps": 5}, id="small batches between sleeps"),
        pytest.param({"main": Usage(cpu=0.5), "sleeps": 9000}, id="many short operations"),
        pytest.param({"is_runnable": True}, id="an overloaded node"),
        pytest.param({"main": Usage(written=40)}, id="a progress bar"),
        pytest.param({"main": WRITES, "answers": False}, id="pickling to a file"),
        pytest.param({"threads": WRITES, "waiting": True}, id="an asynchronous save"),
        pytest.param({"threads": BUSY}, id="a thread pool"),
        pytest.param({"children": BUSY}, id="a compiler process"),
        pytest.param({"children": BUSY, "in_flight": True}, id="a loader that computes in place"),
        pytest.param({"waiting": True, "called_again": True}, id="uncounted collectives"),
    ],
)
def test_work(case: dict) -> None:
    assert works(**case)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({}, id="blocked"),
        pytest.param({"threads": Usage(cpu=0.04), "answers": False}, id="waiting for the GIL"),
        pytest.param({"threads": BUSY, "threads_spin": True}, id="Horovod's idle cycles"),
        pytest.param(
            {"main": Usage(read=1 << 17), "waiting": True, "threads_spin": True},
            id="receiving their messages while waiting in MPI",
        ),
        pytest.param({"main": Usage(cpu=0.0004), "sleeps": 1}, id="polling once a second"),
        pytest.param({"main": Usage(cpu=0.045), "sleeps": 850}, id="polling every millisecond"),
        pytest.param({"is_runnable": True, "sleeps": 50}, id="polling on an overloaded node"),
        pytest.param({"main": BUSY, "threads": BUSY, "in_flight": True}, id="waiting for NCCL"),
        pytest.param({"main": BUSY, "waits_for_gpu": True}, id="waiting for a hung kernel"),
        pytest.param({"threads": BUSY, "waits_for_gpu": True}, id="doing so in backward"),
        pytest.param({"main": BUSY, "waiting": True, "moved": True}, id="polling a barrier"),
        pytest.param({"children": Usage(cpu=0.01, read=2000, written=500)}, id="a logger"),
        pytest.param({"children": ALLOCATES, "ticks": 3}, id="a burst in a logger"),
    ],
)
def test_no_work(case: dict) -> None:
    assert not works(**case)


@pytest.mark.parametrize(("timeout", "first"), [(0, None), (10, 3), (1800, 180)])
@pytest.mark.parametrize("is_hung", [False, True])
def test_the_gpu_is_asked_only_after_a_tenth_of_the_timeout(timeout, first, is_hung) -> None:
    cuda = Mock()
    cuda.current_stream.return_value.record_event.return_value.query.return_value = not is_hung
    gpu = GpuWait(timeout)
    for _ in range((first or 500) - 1):
        assert not gpu.is_waiting(cuda, [1])
    assert not cuda.mock_calls
    if first:
        assert [gpu.is_waiting(cuda, [1]) for _ in range(3)] == [False, is_hung, is_hung]
        cuda.current_stream.assert_called_with(1)
        gpu.reset()
        assert not gpu.is_waiting(cuda, [1])


def verdicts(bursts: list[float]) -> list[bool]:
    """Return the verdicts on a main thread that wakes up for this many seconds in each tick."""
    totals = list(itertools.accumulate([0.0, *bursts]))
    activity = Activity()
    samples = (UsageSample(Usage(), Usage(), Usage(), MainThread(cpu)) for cpu in totals)
    return [activity.is_working(sample) for sample in samples][1:]


def test_rare_bursts_are_work_but_an_outlier_among_polls_is_not() -> None:
    assert verdicts([0, 0, 0, 0, 0.003] * 3)[-1]
    assert not any(verdicts([0.0001, 0.0001, 0.0001, 0.0001, 0.003] * 3))


def test_sleeps_are_counted() -> None:
    before = processes.sleeps(os.getpid())
    for _ in range(5):
        time.sleep(0.01)
    assert processes.sleeps(os.getpid()) > before


def test_descendants_include_grandchildren() -> None:
    code = "import os, sys\nif not os.fork(): print(os.getpid(), flush=True)\nsys.stdin.read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-S", "-c", code], **pipes) as child:
        grandchild = int(child.stdout.readline())
        assert {child.pid, grandchild} <= set(processes.descendants(os.getpid()))


def test_the_traffic_of_horovods_threads_is_no_work() -> None:
    is_done = threading.Event()
    has_ended = threading.Event()

    def negotiate() -> None:
        with open(os.devnull, "wb", 0) as link:
            while not is_done.wait(0.001):
                link.write(bytes(1 << 20))
        has_ended.set()

    class HorovodBasics:
        def init(self) -> None:
            # Like a native thread, and unlike a `threading.Thread`, it keeps the inherited name.
            _thread.start_new_thread(negotiate, ())

    name = processes.read_proc("thread-self/comm")
    instrumentation._name_horovod_threads.apply(SimpleNamespace(HorovodBasics=HorovodBasics))
    HorovodBasics().init()
    try:
        assert processes.read_proc("thread-self/comm") == name
        (task,) = processes.threads_named(os.getpid(), instrumentation.HOROVOD_THREAD)
        before = take_sample(os.getpid(), None).process.written
        first = processes.usage(task)[0].written
        assert wait_until(lambda: processes.usage(task)[0].written > first + (200 << 20), 60)
        assert take_sample(os.getpid(), None).process.written < before + (100 << 20)
    finally:
        is_done.set()
        assert has_ended.wait(60)


def test_serving_the_polls_of_waiting_ranks_is_no_work() -> None:
    """Each NCCL rank polls rank 0's store once a second, which adds up in a large job."""
    from torch.distributed import TCPStore

    store = TCPStore("127.0.0.1", 0, is_master=True)
    activity, found = Activity(), []
    for _ in range(5):
        store.check(["exception_dump"] * 8192)
        sample = take_sample(os.getpid(), None)
        # Leave out this test's own work, and the processes of other tests.
        others = sample.process.plus(sample.main, -1)
        found.append(activity.is_working(UsageSample(Usage(), others, Usage(), None)))
    assert not any(found)
