"""Ranks whose clocks differ, as those of hosts do, find out what that of rank 0 shows."""

import itertools
import threading
from types import SimpleNamespace

import pytest

from hpc_dl.comm import Communicator
from hpc_dl.testing import run_threads
from hpc_dl.world import timeline
from hpc_dl.world.timeline import ClockOffset, measure_offset, to_first_clock


@pytest.mark.timeout(120)
def test_the_offset_from_rank_0_is_found_within_its_error(monkeypatch: pytest.MonkeyPatch) -> None:
    ahead, own, ticks = (5000, 7000, 1000), threading.local(), itertools.count()
    # Time passes only when a rank reads its clock, however long the threads wait for a core.
    time = SimpleNamespace(perf_counter=lambda: own.ahead + next(ticks))
    monkeypatch.setattr(timeline, "time", time)

    def measure(comm: Communicator) -> ClockOffset:
        own.ahead = ahead[comm.rank]
        return measure_offset(comm)

    first, *others = run_threads(len(ahead), measure)
    assert (first.seconds, first.error) == (0, 0)
    for found, true in zip(others, (2000, -4000), strict=True):
        assert abs(found.seconds - true) <= found.error < 10
        assert 5000 < to_first_clock(found.time, found, found) < 5000 + next(ticks) + found.error


def test_a_clock_that_runs_faster_is_followed_between_two_measurements() -> None:
    def own(first: float) -> float:
        return 300 + 1.01 * first

    start, end = (ClockOffset(own(first) - first, 0.0, own(first)) for first in (10, 110))
    times = [5, 10, 35, 110]  # A step may have begun before the time line.
    assert [to_first_clock(own(first), start, end) for first in times] == pytest.approx(times)
