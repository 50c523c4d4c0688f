"""The steps with which a launcher ends a job, on a clock that the tests advance."""

import pytest

from hpc_dl.launch.driver.stop_timer import Step, StopTimer
from hpc_dl.launch.protocol import ExitReport


def steps(timer: StopTimer) -> list[tuple[int, Step]]:
    return [(now, step) for now in range(100) for step in timer.due_steps(now)]


def test_the_time_limit_escalates() -> None:
    timer = StopTimer(2, 30, 1, 2, print)
    timer.schedule(Step.TIME_LIMIT, 10)
    assert steps(timer) == [(10, Step.TIME_LIMIT), (11, Step.TERMINATE), (13, Step.KILL)]
    assert timer.is_time_limit_first


def test_the_time_limit_does_not_postpone_a_kill() -> None:
    timer = StopTimer(2, 30, 1, 2, print)
    timer.schedule(Step.TIME_LIMIT, 10)
    timer.schedule(Step.TERMINATE, 9)
    assert steps(timer) == [(9, Step.TERMINATE), (10, Step.TIME_LIMIT), (11, Step.KILL)]
    assert not timer.is_time_limit_first


def test_a_failed_rank_shuts_down_before_its_peers() -> None:
    said: list[str] = []
    timer = StopTimer(2, 30, 1, 2, said.append)
    timer.observe_exits(0, {1: ExitReport(3)}, {})
    assert steps(timer) == [(5, Step.NOTICE), (31, Step.TERMINATE_PEERS), (61, Step.KILL_PEERS)]
    assert len(said) == 2


@pytest.mark.parametrize(
    ("status", "seconds", "is_cause"), [(1, 1, True), (1, 5, False), (-9, 5, True)]
)
def test_a_peer_that_gives_up_on_a_failed_rank_is_not_the_cause(status, seconds, is_cause) -> None:
    """Over torch, the peers exit by themselves if the failed rank shuts down slowly."""
    timer = StopTimer(2, 30, 1, 2, print)
    timer.observe_exits(0, {1: ExitReport(1)}, {})
    for now in (seconds, 10):
        timer.observe_exits(now, {1: ExitReport(1)}, {0: status})
    assert timer.crash == ((0, status) if is_cause else None)


def test_an_abort_at_exit_does_not_disturb_ranks_that_still_train() -> None:
    timer = StopTimer(2, 30, 1, 2, print)
    timer.observe_exits(0, {1: ExitReport(0)}, {1: -6})
    assert steps(timer) == []
    timer.observe_exits(100, {1: ExitReport(0), 0: ExitReport(0)}, {1: -6, 0: 0})
    assert list(timer.due_steps(100)) == [Step.TERMINATE_PEERS, Step.KILL_PEERS]
    assert timer.crash == (1, -6)


def test_a_rank_that_abandons_an_epoch_ends_those_that_wait_for_it() -> None:
    timer = StopTimer(2, 30, 1, 2, print)
    timer.observe_exits(0, {1: ExitReport(0, resumable=True)}, {1: 75})
    assert Step.TERMINATE_PEERS in timer.due_steps(0)
    assert timer.crash == (1, 75)
