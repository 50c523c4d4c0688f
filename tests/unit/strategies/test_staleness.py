"""The learning rate of a gradient on a server, by the steps that it has missed."""

import numpy as np
import pytest

from hpc_dl.strategies import make
from hpc_dl.strategies.server.protocol import Rules
from hpc_dl.strategies.server.shard import GradientPush, ParameterStore

pytestmark = pytest.mark.system


class RecordingOptimizer:
    """Records the factors on its learning rate."""

    def __init__(self) -> None:
        self.scales: list[float] = []

    def step(
        self, gradient: np.ndarray, rates: np.ndarray, scale: float, touched: np.ndarray | None
    ) -> None:
        self.scales.append(scale)


def push(version: int) -> GradientPush:
    return GradientPush(0, version, 1.0, 0, 0, np.ones(1), np.ones(3))


@pytest.mark.parametrize("workers", [1, 4])
def test_a_round_of_fresh_gradients_has_the_rate_of_one_synchronous_step(workers: int) -> None:
    optimizer = RecordingOptimizer()
    store = ParameterStore(optimizer, range(workers), Rules())
    for step in range(3 * workers):
        store.push(step % workers, push(version=step))
    assert sum(optimizer.scales) == pytest.approx(3)


@pytest.mark.parametrize(("spec", "penalty"), [("parameter_server:mode=async", 4), ("downpour", 1)])
def test_staler_gradients_have_a_lower_rate(spec: str, penalty: int) -> None:
    optimizer = RecordingOptimizer()
    store = ParameterStore(optimizer, range(2), make(spec).rules())
    for step in range(8):
        store.push(step % 2, push(version=0))
    np.testing.assert_allclose(optimizer.scales, [1 / max(2, penalty * step) for step in range(8)])


class Nesterov:
    """Minimizes x^2 / 2 with a momentum of 0.9, at a rate that is stable without staleness."""

    def __init__(self) -> None:
        self.x = 1.0
        self._velocity = 0.0

    def step(
        self, gradient: np.ndarray, rates: np.ndarray, scale: float, touched: np.ndarray | None
    ) -> None:
        self._velocity = 0.9 * self._velocity + gradient[0]
        self.x -= 0.4 * scale * (gradient[0] + 0.9 * self._velocity)


@pytest.mark.parametrize("workers", [2, 4, 16])
def test_workers_that_take_turns_converge_with_momentum(workers: int) -> None:
    optimizer = Nesterov()
    store = ParameterStore(optimizer, range(workers), make("parameter_server:mode=async").rules())
    pulled = [push(0)._replace(gradient=np.ones(1))] * workers
    for step in range(300 * workers):
        worker = step % workers
        store.push(worker, pulled[worker])
        pulled[worker] = push(store.version)._replace(gradient=np.array([optimizer.x]))
    assert abs(optimizer.x) < 0.01


@pytest.mark.parametrize("synchronous", [False, True])
def test_a_repeated_gradient_does_not_count(synchronous: bool) -> None:
    """After the loss of a server workers repeat unacknowledged requests."""
    store = ParameterStore(
        RecordingOptimizer(), range(2), Rules(max_lead=0 if synchronous else None)
    )
    assert store.is_new(0, 0)
    store.push(0, push(version=0))
    assert not store.is_new(0, 0)
    assert store.is_new(0, 1)
    assert store.is_new(1, 0)


def test_a_step_does_not_wait_for_a_worker_that_is_ahead_or_has_left() -> None:
    """The weights may change while such a worker receives them, so it must get a copy."""
    store = ParameterStore(RecordingOptimizer(), range(3), Rules(max_lead=0))
    store.push(0, push(0))
    store.leave(1)
    assert [store.waits_for(worker) for worker in range(3)] == [False, False, True]
    store.push(2, push(0))
    assert [store.waits_for(worker) for worker in range(3)] == [True, False, True]
