"""How often to save, and how often ranks exchange their status; the test sets the clock."""

import math
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.checkpoint.scheduling.save_scheduler import (
    EXCHANGE_OVERHEAD,
    EXCHANGE_SECONDS,
    FIRST_SAVE_SECONDS,
    Interval,
    MeasuredTimes,
    SaveScheduler,
    Timings,
    optimal_interval,
    steps_to_next_exchange,
)
from hpc_dl.errors import OptionError

pytestmark = pytest.mark.system

seconds = st.floats(1e-3, 1e3)
steps = st.integers(0, 10**9)
measurements = st.builds(
    lambda step, slower, stall, write: MeasuredTimes(step, step * slower, stall, write),
    seconds,
    st.floats(1.0, 10.0),
    seconds,
    seconds,
)


def time_needed(interval: float, cost: float, between_failures: float) -> float:
    """Return how long a second of work takes when failures are exponentially distributed.

    Daly's model without the restart: a segment is repeated until it passes without a failure.
    """
    return between_failures * math.expm1(interval / between_failures) / (interval - cost)


@given(cost=st.floats(0.1, 1e3), ratio=st.floats(10, 1e5))
def test_no_other_interval_is_much_better(cost: float, ratio: float) -> None:
    between = cost * ratio
    chosen = time_needed(optimal_interval(cost, between), cost, between)
    others = (cost + between * 1.05**-k for k in range(300))
    assert chosen <= 1.002 * min(time_needed(other, cost, between) for other in others)


@given(every=st.integers(1, 10**6), begin=steps, ahead=st.integers(1, 10**4), measured=measurements)
def test_a_multiple_is_never_passed_unsaved(
    every: int, begin: int, ahead: int, measured: MeasuredTimes
) -> None:
    interval = Interval(every_steps=every)
    passed = (begin + ahead) // every > begin // every
    assert interval.is_due(begin + ahead, begin, 0.0, measured, 1) == passed
    following = interval.next_multiple(begin)
    assert following is not None
    assert following % every == 0
    assert begin < following <= begin + every


@given(every=seconds, since=seconds, measured=measurements)
def test_seconds_count_from_the_last_save(
    every: float, since: float, measured: MeasuredTimes
) -> None:
    interval = Interval(every_seconds=every)
    assert interval.next_multiple(7) is None
    assert interval.is_due(8, 7, since, measured, 1) == (since >= every)


@given(
    overhead=st.floats(0.001, 0.5),
    nodes=st.integers(1, 10**5),
    measured=measurements,
    steps=st.integers(1, 10**6),
)
def test_saves_never_cost_more_than_allowed(
    overhead: float, nodes: int, measured: MeasuredTimes, steps: int
) -> None:
    interval = Interval(overhead=overhead).seconds(measured, nodes)
    assert measured.cost <= overhead * interval * 1.000001
    assert interval >= measured.save
    assert Interval(overhead=overhead).seconds(measured, 2 * nodes) <= interval


def test_an_unreliable_job_saves_more_often_than_the_longest_interval() -> None:
    measured = MeasuredTimes(0.1, 0.1, stall=0.5, write=5.0)
    assert Interval().seconds(measured, 1) == 1800
    many = Interval().seconds(measured, 10_000)
    assert many == pytest.approx(math.sqrt(2 * 0.5 * 150 * 86400 / 10_000), rel=0.05)


def test_the_first_save_comes_soon() -> None:
    unknown = Timings().with_step(0.5, writing=False).summary()
    assert not Interval().is_due(10, 9, 0.9 * FIRST_SAVE_SECONDS, unknown, 1)
    assert Interval().is_due(10, 9, FIRST_SAVE_SECONDS, unknown, 1)


@given(step=seconds, slower=st.floats(1.0, 10.0), stall=seconds, count=st.integers(1, 1000))
def test_the_cost_is_the_time_that_training_loses(
    step: float, slower: float, stall: float, count: int
) -> None:
    """Steps during a save are slower; their number times the difference is lost."""
    write = count * step * slower
    lost = stall + count * step * (slower - 1)
    measured = MeasuredTimes(step, step * slower, stall, write)
    assert measured.cost == pytest.approx(lost, rel=1e-6, abs=1e-9 * write)


@given(usual=st.lists(seconds, min_size=3, max_size=60), odd=st.floats(0, 1e9), data=st.data())
def test_one_outlier_changes_little(usual: list[float], odd: float, data: st.DataObject) -> None:
    place = data.draw(st.integers(0, len(usual)))
    timings = Timings()
    for took in [*usual[:place], odd, *usual[place:]]:
        timings = timings.with_step(took, writing=False)
    assert min(usual) <= timings.summary().step <= max(usual)


def test_steps_during_a_save_are_measured_separately() -> None:
    timings = Timings().with_save(0.5, 4.0)
    for _ in range(5):
        timings = timings.with_step(1.0, writing=False).with_step(2.0, writing=True)
    assert timings.summary() == MeasuredTimes(1.0, 2.0, 0.5, 4.0)
    assert timings.summary().cost == 0.5 + 4.0 / 2


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"every_steps": 0}, "every_steps=0"),
        ({"every_seconds": 0.0}, "every_seconds=0"),
        ({"every_seconds": math.nan}, "every_seconds=nan"),
        ({"every_steps": 5, "every_seconds": 5.0}, "only one"),
        ({"overhead": 0.0}, "overhead=0"),
        ({"overhead": 3.5}, "such as 0.035"),
        ({"node_failure_seconds": -1.0}, "node_failure_seconds=-1"),
    ],
)
def test_invalid_intervals_are_refused(options: dict[str, Any], said: str) -> None:
    with pytest.raises(OptionError, match=said):
        Interval(**options)


@given(step=st.floats(1e-4, 100), exchange=st.floats(1e-6, 0.1))
def test_exchanges_are_cheap_and_frequent(step: float, exchange: float) -> None:
    count = 0
    for _ in range(40):  # as long as it may grow
        count, last = steps_to_next_exchange(step, exchange, count), count
        assert 1 <= count <= max(1, 2 * last)
    assert exchange <= EXCHANGE_OVERHEAD * count * step * 1.000001
    # Within a second or one step, unless that would cost too much.
    assert (
        count * step <= max(EXCHANGE_SECONDS, step, exchange / EXCHANGE_OVERHEAD + step) * 1.000001
    )


def test_without_a_step_time_ranks_exchange_after_each_step() -> None:
    assert steps_to_next_exchange(0.0, 0.01, 64) == 1


class Clock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def run(interval: Interval, step_seconds: float, steps: int) -> tuple[list[float], list[float]]:
    """Train on one rank; return the times of exchanges and of saves."""
    clock = Clock()
    scheduler = SaveScheduler(interval, nodes=1, now=clock)
    exchanges, saves = [], []
    for step in range(1, steps + 1):
        clock.now += step_seconds
        if scheduler.end_step(step, writing=False):
            exchanges.append(clock.now)
            if scheduler.schedule(
                scheduler.status(0, failed=False, stall=0.1, write=1.0), exchange_seconds=1e-4
            ):
                scheduler.save_begins()
                saves.append(clock.now)
        scheduler.begin_step()
    return exchanges, saves


@given(st.floats(0.001, 30), st.floats(5, 1000))
def test_saves_are_as_far_apart_as_asked_for(step_seconds: float, every: float) -> None:
    steps = min(5000, int(6 * every / step_seconds) + 3)
    _, saves = run(Interval(every_seconds=every), step_seconds, steps)
    apart = [later - earlier for earlier, later in pairwise([step_seconds, *saves])]
    assert saves or steps * step_seconds < every + 2 + step_seconds
    # Ranks exchange their status once a second, or after each longer step.
    assert all(every - 1e-6 <= gap <= every + 2.1 + step_seconds for gap in apart)


@given(st.floats(1e-5, 30))
def test_exchanges_are_rare_and_a_stop_is_noticed_soon(step_seconds: float) -> None:
    exchanges, _ = run(Interval(), step_seconds, 3000)
    late = [later - earlier for earlier, later in pairwise(exchanges)]
    assert all(gap <= 1.01 + step_seconds for gap in late)
    if step_seconds < 0.01:
        assert len(exchanges) < 3000 * step_seconds + 15


@given(st.integers(1, 50), st.floats(1e-4, 5))
def test_every_steps_is_exact(every: int, step_seconds: float) -> None:
    _, saves = run(Interval(every_steps=every), step_seconds, 200)
    assert len(saves) == 200 // every
    assert all(abs(at - (i + 1) * every * step_seconds) < 1e-6 for i, at in enumerate(saves))


def test_a_lower_step_restarts_the_count() -> None:
    scheduler = SaveScheduler(Interval(every_steps=10), nodes=1, now=Clock())
    scheduler.start(100)
    assert scheduler.end_step(51, writing=False)
    assert not scheduler.schedule(scheduler.status(0, failed=False, stall=0, write=0), 0.0)
    due = []
    for step in range(52, 81):
        if scheduler.end_step(step, writing=False) and scheduler.schedule(
            scheduler.status(0, False, 0, 0), 0.0
        ):
            due.append(step)
    assert due == [60, 70, 80]
