"""Equalities that theory gives, on ranks that are threads."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from hpc_dl.comm import run_threads
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import only
from hpc_dl.testing.strategies import LeastSquares, begin, train

pytestmark = pytest.mark.system

SIZE, STEPS = 3, 12


def _together(momentum: float, delayed: int = 0) -> Array:
    """Train one model with the average gradient of all ranks, applied so many steps later."""
    model, pending = LeastSquares(momentum=momentum, decay=0.8), list[Array]()
    for step in range(STEPS):
        gradients = []
        for rank in range(SIZE):
            model.compute_gradient(step, rank)
            gradients.append(model.gradient())
        pending.append(np.mean(gradients, axis=0))
        if step >= delayed:
            model.apply(pending.pop(0))
    for gradient in pending:
        model.apply(gradient)
    return model.flat


@pytest.mark.slow
@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize(
    "spec",
    [
        "allreduce",
        "local_sgd:every=1",
        "post_local:start=100",
        "diloco:every=1,lr=1,momentum=0",
        "fedavg:every=1",
        "gossip:topology=complete",
        "gossip:topology=complete,kind=sgp",
        "parameter_server",
        "parameter_server:servers=3",
        "parameter_server:mode=ssp,staleness=0",
    ],
)
def test_is_an_allreduce(spec: str, momentum: float) -> None:
    models = train(spec, SIZE, lambda rank: STEPS, momentum=momentum, decay=0.8)
    np.testing.assert_allclose(models[0].flat, _together(momentum), rtol=0, atol=1e-12)


def test_a_delayed_allreduce_takes_the_gradient_of_the_step_before() -> None:
    models = train("allreduce:delayed=1", SIZE, lambda rank: STEPS, momentum=0.5, decay=0.8)
    np.testing.assert_allclose(models[0].flat, _together(0.5, delayed=1), rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "int8", "topk:ratio=0.1"])
@pytest.mark.parametrize("topology", ["ring", "exponential", "torus", "random", "complete"])
@pytest.mark.parametrize("kind", ["dpsgd", "sgp", "adpsgd"])
def test_gossip_keeps_the_mean(kind: str, topology: str, compression: str) -> None:
    check_mean(f"gossip:kind={kind},topology={topology}", compression)


@pytest.mark.parametrize("compression", ["none", "int8", "topk:ratio=0.1"])
def test_round_robin_keeps_the_mean(compression: str) -> None:
    check_mean("round_robin", compression)


def on_two_nodes(comm) -> None:
    """Let ranks that are threads share memory with half of them only."""
    node = comm.split(comm.rank * 2 // comm.size)
    comm.local_rank, comm.local_size, comm.shared = node.rank, node.size, node.shared


@pytest.mark.parametrize("compression", ["none", "int8", "topk:ratio=0.1"])
def test_hogwild_keeps_the_mean_of_all_nodes(compression: str) -> None:
    check_mean("hogwild:every=2", compression, on_two_nodes)


def assert_mean_change(on_rank: Callable[[Any], tuple[Array, Array]]) -> None:
    """Four ranks, each with one gradient, end with weights that all of these have changed once."""
    results = run_threads(4, on_rank)
    expected = LeastSquares().flat - 0.1 * np.mean([change for _, change in results], axis=0)
    np.testing.assert_allclose(results[0][0], expected, rtol=0, atol=1e-5)


def check_mean(spec: str, compression: str, prepare: Callable[[Any], None] = id) -> None:
    """With no gradients, the average at the end is that of what the ranks began with."""

    def on_rank(comm) -> tuple[Array, Array]:
        prepare(comm)
        model = LeastSquares()
        runner = begin(spec, comm, model, [only("*", compression, 0, 1)])
        change = np.random.default_rng(comm.rank).standard_normal(model.flat.shape)
        for step in range(6):
            model.set_gradient(change if step == 0 else np.zeros_like(change))
            runner.step(1.0)
        runner.finish()
        return model.flat, change

    assert_mean_change(on_rank)


@pytest.mark.slow
@pytest.mark.parametrize(("periods", "steps"), [(1, (80, 1, 1, 1)), (40, (1, 1, 1, 1))])
def test_residuals_of_compression_count_as_much_later(periods: int, steps: Any) -> None:
    """Also if most ranks have left since, or no rank has a new gradient."""

    def on_rank(comm) -> tuple[Array, Array]:
        model = LeastSquares()
        runner = begin("local_sgd:every=1", comm, model, [only("*", "topk:ratio=0.1", 0, 1)])
        change = np.random.default_rng(comm.rank).standard_normal(model.flat.shape)
        for period in range(periods):
            for step in range(steps[comm.rank]):
                model.set_gradient(change * (period == step == 0))
                runner.step(1.0)
            runner.finish()
        return model.flat, change

    assert_mean_change(on_rank)


def test_averages_are_weighted_by_samples() -> None:
    def on_rank(comm) -> Array:
        model = LeastSquares()
        runner = begin("fedavg:every=1", comm, model, "none")
        model.set_gradient(np.full_like(model.flat, comm.rank))
        runner.step(samples=1 + comm.rank)
        runner.finish()
        return model.flat

    weights = np.arange(1, SIZE + 1)
    expected = np.average(np.arange(SIZE), weights=weights)
    change = LeastSquares().flat - run_threads(SIZE, on_rank)[0]
    np.testing.assert_allclose(change, 0.1 * expected)


class RecordingModel(LeastSquares):
    """Records the learning rate of each step."""

    def __init__(self) -> None:
        super().__init__(decay=0.5)
        self.used_rates: list[float] = []

    def apply(self, gradient: Array | None = None, rates: Array | None = None) -> None:
        self.used_rates.append(float((self.rates() if rates is None else rates)[0]))
        super().apply(gradient, rates)


@pytest.mark.parametrize("spec", ["gossip:kind=adpsgd", "hogwild"])
def test_the_schedule_is_that_of_the_rank_with_the_most_steps(spec: str) -> None:
    def on_rank(comm) -> list[float]:
        model = RecordingModel()
        runner = begin(spec, comm, model, "none")
        for rank, steps in ((0, 5), (1, 1), (0, 1), (1, 2)):  # one after the other
            for _ in range(steps if comm.rank == rank else 0):
                runner.step(1.0)
            comm.barrier()
        runner.finish()
        return model.used_rates

    fast, slow = run_threads(2, on_rank)
    assert fast == [0.1 * 0.5**step for step in range(6)]
    assert slow[-1] in fast[4:]


def test_a_rejected_gradient_is_dropped() -> None:
    def on_rank(comm) -> list[bool]:
        model, accepted = LeastSquares(), []
        runner = begin("async_lock:p=0.3", comm, model, "none")
        for step in range(60):
            model.compute_gradient(step, comm.rank)
            accepted.append(runner.step(1.0).accepted)
        runner.finish()
        return accepted

    for accepted in run_threads(2, on_rank):
        assert 5 <= sum(accepted) <= 35  # 18 on average; the draws are those of a seed.


def test_downpour_pushes_the_last_gradients_at_the_end() -> None:
    models = train("downpour:push=50,pull=50", 2, lambda rank: 10, periods=2)
    assert models[0].distance() < 0.95 * LeastSquares().distance()
