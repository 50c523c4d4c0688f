"""Servers as members of a job, over real sockets: lost, joining and leaving during training."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
from elastic_ranks import end_view
from thread_members import MemberKilled, run_members
from waiting import wait_until

from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.compress import only
from hpc_dl.strategies.server.client import ServersLostError
from hpc_dl.strategies.server.process import serve
from hpc_dl.testing.strategies import LeastSquares, begin, train

pytestmark = pytest.mark.system

STEPS = 30


class FaultSchedule:
    """Kills, joins and leaves, by the step of worker 0 before which they happen."""

    def __init__(self) -> None:
        self.events: dict[int, Callable[[], object]] = {}
        self.members: dict[int, Member] = {}

    def before_step(self, step: int) -> None:
        if event := self.events.pop(step, None):
            event()

    def kill(self, number: int) -> None:
        """Break all connections of a member, whose threads then end."""
        assert wait_until(lambda: number in self.members, 10)
        member = self.members[number]
        member.disconnect()
        end_view(member)
        with member._change:
            member._change.notify_all()


def train_with_faults(
    faults: FaultSchedule,
    workers: int,
    servers: int,
    strategy: str,
    compression: Any = "none",
    periods: int = 1,
) -> list[LeastSquares | None]:
    def work(comm: TcpCommunicator, member: Member) -> LeastSquares:
        faults.members[member.number] = member
        model = LeastSquares(momentum=0.5)
        runner = begin(strategy, comm, model, compression)
        for period in range(periods):
            for step in range(STEPS):
                if member.number == 0:
                    faults.before_step(period * STEPS + step)
                model.compute_gradient(1000 * period + step, member.number)
                try:
                    runner.step(1.0)
                except ServersLostError:  # This worker was killed.
                    raise MemberKilled from None
            runner.finish()
        return model

    def run_server(member: Member) -> None:
        faults.members[member.number] = member
        serve(member)

    return run_members(workers, work, servers, run_server)


def assert_equal(models: list[LeastSquares | None], expected: LeastSquares) -> None:
    for model in models:
        assert model is not None
        np.testing.assert_array_equal(model.flat, expected.flat)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "int8"])
@pytest.mark.parametrize("periods", [1, 2])
def test_server_processes_and_threads_train_alike(compression: str, periods: int) -> None:
    policy = [only("*", compression, min_bytes=0, min_ndim=1)]
    expected = train_without_faults(3, policy, periods)
    assert_equal(
        train_with_faults(FaultSchedule(), 3, 2, "parameter_server", policy, periods), expected
    )


def train_without_faults(workers: int, compression: Any = "none", periods: int = 1) -> LeastSquares:
    models = train(
        "parameter_server",
        workers,
        lambda rank: STEPS,
        compression=compression,
        periods=periods,
        momentum=0.5,
    )
    return models[0]


@pytest.mark.slow
@pytest.mark.parametrize("lost", [3, 4, 5])
@pytest.mark.parametrize("step", [0, 1, 17, 29])
def test_no_update_is_lost_with_a_server_or_counts_twice(lost: int, step: int) -> None:
    """The weights are those of a run in which nothing happens, to the last bit."""
    faults = FaultSchedule()
    faults.events[step] = partial(faults.kill, lost)
    models = train_with_faults(faults, 3, 3, "parameter_server:replicas=1")
    assert_equal(models, train_without_faults(3))


def test_servers_may_be_lost_one_after_the_other() -> None:
    faults = FaultSchedule()
    for step, server in ((5, 4), (15, 3), (25, 2)):
        faults.events[step] = partial(faults.kill, server)
    assert_equal(
        train_with_faults(faults, 2, 4, "parameter_server:replicas=1"), train_without_faults(2)
    )


def test_a_view_that_was_on_its_way_does_not_revive_a_killed_member() -> None:
    def work(comm: TcpCommunicator, member: Member) -> tuple[int, ...]:
        faults = FaultSchedule()
        faults.members[0] = member
        faults.kill(0)
        member._apply("state", [member.first_view, {}, {}, {}])
        return member.view.workers

    assert run_members(1, work) == [()]


def test_two_servers_may_be_lost_at_once_with_two_replicas() -> None:
    faults = FaultSchedule()

    def both() -> None:
        faults.kill(2)
        faults.kill(4)

    faults.events[10] = both
    assert_equal(
        train_with_faults(faults, 2, 4, "parameter_server:replicas=2"), train_without_faults(2)
    )


def test_without_replicas_shards_continue_from_snapshots_of_workers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    faults = FaultSchedule()
    faults.events[10] = partial(faults.kill, 3)
    one, other = train_with_faults(faults, 2, 2, "parameter_server")
    assert one is not None
    assert one.distance() < 0.5 * LeastSquares().distance()
    assert_equal([other], one)
    assert "no server is left that has shard" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", ["parameter_server", "parameter_server:mode=async", "downpour", "async_lock"]
)
def test_workers_continue_without_a_lost_one(strategy: str) -> None:
    faults = FaultSchedule()
    faults.events[10] = partial(faults.kill, 1)
    one, lost, other = train_with_faults(faults, 3, 2, strategy, periods=2)
    assert lost is None
    assert one is not None
    assert one.distance() < 0.5 * LeastSquares().distance()
    assert_equal([other], one)


def test_a_server_joins_and_another_leaves() -> None:
    """Shards are handed over while the workers train."""
    faults, late = FaultSchedule(), []

    def join() -> None:
        known = faults.members[0]
        member = Member(known.address, known.secret, None, on_evicted=lambda why: None)
        member.register_as_server()
        late.append(threading.Thread(target=serve, args=(member,)))
        late[0].start()

    faults.events[10] = join
    faults.events[20] = lambda: faults.members[0].drain(2)
    assert_equal(
        train_with_faults(faults, 2, 2, "parameter_server:replicas=1"), train_without_faults(2)
    )
    late[0].join(10)
    assert not late[0].is_alive()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["parameter_server", "parameter_server:mode=ssp", "downpour"])
@pytest.mark.parametrize(
    "step",
    [
        STEPS,
        *(pytest.param(n, marks=pytest.mark.slow) for n in (STEPS - 1, STEPS + 11, 2 * STEPS - 1)),
    ],
)
def test_servers_without_replicas_may_be_lost_in_any_period(strategy: str, step: int) -> None:
    faults = FaultSchedule()
    faults.events[step] = partial(faults.kill, 3)
    one, *others = train_with_faults(faults, 3, 3, strategy, periods=3)
    assert one is not None
    assert one.distance() < 0.5 * LeastSquares().distance()
    assert_equal(others, one)


@pytest.mark.slow
def test_one_server_after_the_other_joins_and_is_lost() -> None:
    """An outdated copy of a former owner is never used, whether it was dropped or not."""
    faults = FaultSchedule()

    def join() -> None:
        known = faults.members[0]
        member = Member(known.address, known.secret, None, on_evicted=lambda why: None)
        member.register_as_server()
        faults.members[member.number] = member
        threading.Thread(target=serve, args=(member,)).start()

    for step in (3, 13, 23):
        faults.events[step] = join
    for step, server in ((8, 5), (18, 6), (28, 7)):
        faults.events[step] = partial(faults.kill, server)
    assert_equal(
        train_with_faults(faults, 3, 2, "parameter_server:replicas=1"), train_without_faults(3)
    )


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "int8"])
def test_a_resumed_run_survives_a_lost_server(compression: str) -> None:
    policy, half = [only("*", compression, min_bytes=0, min_ndim=1)], 7

    def work(comm: TcpCommunicator, member: Member) -> bytes:
        models = [LeastSquares(momentum=0.5), LeastSquares(seed=1, momentum=0.5)]
        first = begin("parameter_server:replicas=1", comm, models[0], policy)
        for step in range(half):
            models[0].compute_gradient(step, comm.rank)
            first.step(1.0)
        saved, weights = first.state_dict(), models[0].weights()
        second = begin("parameter_server:replicas=1", comm, models[1], policy, "resumed")
        models[1].assign(weights)
        second.load_state_dict(saved)
        for step in range(half, 3 * half):
            if step == 2 * half and comm.rank == 0:
                faults.kill(3)
            for model, runner in ((models[0], first), (models[1], second)):
                model.compute_gradient(step, comm.rank)
                runner.step(1.0)
        first.finish()
        second.finish()
        assert (models[0].flat == models[1].flat).all() or compression != "none"
        return models[1].flat.tobytes()

    faults = FaultSchedule()

    def run_server(member: Member) -> None:
        faults.members[member.number] = member
        serve(member)

    results = run_members(2, work, 3, run_server)
    assert results[0] == results[1]
