"""How the time of steps is divided into parts."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from hpc_dl.core import step_clock as module
from hpc_dl.tracing import StepClock, StepTimes, timed

TICK = 0.02


class Time:
    """Passes only in ``sleep``."""

    now = 0.0

    def perf_counter(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


time = Time()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> StepClock:
    own = StepClock()
    monkeypatch.setattr(module, "clock", own)
    monkeypatch.setattr(module, "time", time)
    return own


def batches(count: int = 3) -> Iterator[int]:
    for number in range(count):
        time.sleep(TICK)
        yield number


def test_the_parts_of_a_step_add_up_to_its_time(clock: StepClock) -> None:
    clock.end_step(time.perf_counter())  # the first has no begin
    start = time.perf_counter()
    for _ in timed(timed(batches())):  # nested loaders count once
        time.sleep(2 * TICK)  # compute
        clock.met_others(time.perf_counter() - TICK)  # during backward: nobody waits for that
        began = time.perf_counter()
        time.sleep(3 * TICK)
        clock.met_others(began)
        time.sleep(TICK)
        clock.end_step(began)
        with clock.saving(), clock.saving():
            time.sleep(TICK)
    clock.end_step(time.perf_counter())
    passed = time.perf_counter() - start
    found = clock.times()
    assert found.steps == 4
    assert found.total == pytest.approx(passed)
    expected = StepTimes(4, *(TICK * 3 * n for n in (1, 2, 1, 3, 1)))
    assert found[1:] == pytest.approx(expected[1:])
    assert found.since(found) == StepTimes()


def test_measuring_the_links_is_no_part_of_a_step(clock: StepClock) -> None:
    clock.end_step(time.perf_counter())
    with clock.measuring_links():
        time.sleep(8)
    for _ in range(2):
        time.sleep(3)
        clock.end_step(time.perf_counter() - 2)
    assert clock.times() == pytest.approx(StepTimes(2, compute=2, reduction=4))


def test_a_step_waits_for_a_batch_that_another_thread_loads(clock: StepClock) -> None:
    clock.end_step(time.perf_counter())
    with ThreadPoolExecutor(1) as thread:
        loader = timed(batches(2))
        for _ in range(2):
            thread.submit(next, loader).result()
            time.sleep(TICK)
            clock.end_step(time.perf_counter())
        assert clock.times().data == pytest.approx(2 * TICK)
        thread.submit(lambda: [*loader]).result()
