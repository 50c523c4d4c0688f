"""Strategies through the torch adapter, on ranks that are threads."""

import gc
import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import numpy as np
import pytest
import torch
from saved_state import saved
from torch_training import batch, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.strategies import Setting, make, names
from hpc_dl.strategies.local_sgd import LocalSgd
from hpc_dl.strategies.session import StrategySession

pytestmark = pytest.mark.system


SIZE, HALF = 3, 5
REPEATABLE = [name for name in names() if make(name).repeatable and name != "allreduce"]


def wrapped(net: torch.nn.Module, strategy: Any, **options: Any) -> Any:
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9)
    return hvd.DistributedOptimizer(optimizer, net.named_parameters(), strategy=strategy, **options)


def steps(
    net: torch.nn.Module, optimizer: Any, numbers: range, dtype: torch.dtype = torch.float64
) -> None:
    for number in numbers:
        optimizer.zero_grad()
        x, y = batch(number, 24, dtype)
        loss_of(net, x[hvd.rank() :: hvd.size()], y[hvd.rank() :: hvd.size()]).backward()
        optimizer.step()


def resume(
    strategy: str, comm: Communicator, loads: bool = True, before: str | None = None
) -> tuple[bytes, bytes]:
    """Return the weights of a straight run, and of one that was saved and loaded half way.

    Args:
        loads: this rank takes what it has saved for itself.
        before: the strategy of the straight run; by default the same.
    """
    hvd.init(comm)
    try:
        straight, resumed = model(), model(seed=8)
        first, second = wrapped(straight, before or strategy), wrapped(resumed, strategy)
        steps(straight, first, range(HALF))
        one, other = (
            part_of("", {"model": net, "optimizer": optimizer})
            for net, optimizer in ((straight, first), (resumed, second))
        )
        common, own = saved(one.state()), saved(one.rank_state())
        other.load(common)
        if loads:
            other.load_rank_states([own], 0, 1)
        for net, optimizer in ((straight, first), (resumed, second)):
            steps(net, optimizer, range(HALF, 2 * HALF))
            optimizer.finish()
        ended, again = (
            b"".join(p.detach().numpy().tobytes() for p in net.parameters())
            for net in (straight, resumed)
        )
        return ended, again
    finally:
        hvd.shutdown()


def ends(
    train: Callable[[torch.nn.Module, int], None], dtype: torch.dtype = torch.float64
) -> list[bytes]:
    """Return the weights of each rank after training a network there, and ``shutdown``."""

    def on_rank(comm: Communicator) -> bytes:
        net = model(dtype)
        hvd.init(comm)
        try:
            train(net, comm.rank)
        finally:
            hvd.shutdown()
        return b"".join(p.detach().numpy().tobytes() for p in net.parameters())

    return run_threads(SIZE, on_rank)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local_sgd:every=4", "gossip", "parameter_server"])
def test_shutdown_finishes_strategies(strategy: str) -> None:
    """Also where the script has dropped its optimizer."""

    def train(net: torch.nn.Module, rank: int) -> None:
        steps(net, wrapped(net, strategy), range(3 + 2 * rank))
        gc.collect()

    assert len(set(ends(train))) == 1


@pytest.mark.timeout(60)
@pytest.mark.parametrize("finishes", [True, False])
@pytest.mark.parametrize("strategy", ["local_sgd:every=2", "round_robin", "parameter_server"])
def test_a_rank_without_batches_serves_the_others(strategy: str, finishes: bool) -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, strategy)
        steps(net, optimizer, range(3 * rank))
        if finishes:
            optimizer.finish()

    assert len(set(ends(train))) == 1


@pytest.mark.parametrize(
    "strategy", ["allreduce:delayed=1", "local_sgd", "round_robin", "gossip", "parameter_server"]
)
def test_no_thread_is_started_at_the_end(strategy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.12 starts no thread while the program ends, and some strategies finish then."""

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    trained = threading.Barrier(
        SIZE, lambda: monkeypatch.setattr(threading.Thread, "start", refuse), timeout=60
    )

    def train(net: torch.nn.Module, rank: int) -> None:
        steps(net, wrapped(net, strategy), range(3))
        trained.wait()

    assert len(set(ends(train))) == 1


@dataclass(frozen=True)
class Unwanted(LocalSgd):
    """A strategy that must not start."""

    def begin(self, setting: Setting) -> NoReturn:
        raise AssertionError("no rank has taken a step")


def test_an_optimizer_that_no_rank_uses_has_nothing_to_end() -> None:
    """A program that only tests a model may be past the point where threads can start."""
    assert len(set(ends(lambda net, rank: wrapped(net, Unwanted())))) == 1


def test_another_collective_before_finish_is_an_error_that_names_it() -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, "local_sgd:every=1")
        steps(net, optimizer, range(2))
        if rank == 0:
            hvd.allreduce(torch.ones(2), name="metric")
        steps(net, optimizer, range(2, 4))

    with pytest.raises(MismatchError, match=r"allreduce 'metric'.*average 'torch.local_sgd"):
        ends(train)


def test_schedules_of_finished_ranks_have_no_effect() -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, "allreduce:delayed=1")
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        for number in range(2 + 3 * rank):
            steps(net, optimizer, range(number, number + 1))
            schedule.step()

    assert len(set(ends(train))) == 1


@pytest.mark.parametrize("strategy", ["allreduce", "allreduce:weighted=true"])
def test_gradients_are_weighted_by_samples(strategy: str) -> None:
    """Batches of different sizes are then one large batch."""
    sizes = np.array([4, 8, 12])

    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, strategy)
        for number in range(4):
            own = np.roll(sizes, number) // (1 + number % 2)  # also another number in all
            optimizer.count_samples(own[rank])
            optimizer.zero_grad()
            x, y = batch(number, own.sum(), torch.float64)
            mine = slice(own[:rank].sum(), own[: rank + 1].sum())
            loss_of(net, x[mine], y[mine]).backward()
            optimizer.step()

    alone = model(torch.float64)
    optimizer = torch.optim.SGD(alone.parameters(), 0.05, 0.9)
    for number in range(4):
        optimizer.zero_grad()
        loss_of(alone, *batch(number, sizes.sum() // (1 + number % 2), torch.float64)).backward()
        optimizer.step()
    expected = torch.cat([p.detach().flatten() for p in alone.parameters()]).numpy()
    for weights in ends(train):
        np.testing.assert_allclose(np.frombuffer(weights), expected, rtol=0, atol=1e-12)


def test_samples_that_are_counted_after_the_reduction_are_an_error() -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, "allreduce")
        optimizer.count_samples(3)
        loss_of(net, *batch(0, 3, torch.float64)).backward()
        optimizer.count_samples(3)
        with pytest.raises(OptionError, match=r"call it before backward\(\)"):
            optimizer.count_samples(4)
        optimizer.step()
        optimizer.count_samples(4)

    ends(train)


def test_two_optimizers_count_samples_in_one_backward() -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        both = net, model(torch.float64, seed=8)
        optimizers = [wrapped(one, "allreduce") for one in both]
        for number in range(6):
            for optimizer in optimizers:
                optimizer.zero_grad()
                optimizer.count_samples(1 + rank)
            x, y = batch(number, 1 + rank, torch.float64)
            torch.stack([loss_of(one, x, y) for one in both]).sum().backward()
            for optimizer in optimizers:
                optimizer.step()

    assert len(set(ends(train))) == 1


def test_only_averages_have_weights() -> None:
    with pytest.raises(OptionError, match="with op=sum: only an average has weights"):
        ends(lambda net, rank: wrapped(net, "allreduce", op=hvd.Sum).count_samples(3))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [*REPEATABLE, "allreduce:delayed=1"])
def test_a_resumed_run_ends_like_a_straight_one(strategy: str) -> None:
    for one, other in run_threads(SIZE, lambda comm: resume(strategy, comm)):
        assert one == other


@pytest.mark.parametrize("before", ["allreduce", "gossip", "local_sgd:every=2"])
def test_another_strategy_restarts_with_equal_weights(
    before: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        ends = run_threads(SIZE, lambda comm: resume("local_sgd:every=4", comm, before=before))
    assert len({again for _, again in ends}) == 1
    assert caplog.text.count("The strategy restarts from the ") == 1


def test_an_allreduce_may_follow_a_finished_strategy() -> None:
    """The momentum that the ranks have loaded differs, and must be made equal."""

    def train(net: torch.nn.Module, rank: int) -> None:
        first = wrapped(net, "local_sgd:every=2")
        steps(net, first, range(3 + rank))
        first.finish()
        state, own = saved(first.state_dict()), saved(first.rank_state())
        second = wrapped(net, "allreduce", guard=False)
        second.load_state_dict(state)
        second.load_rank_states([own], 0, 1)
        steps(net, second, range(4))

    assert len(set(ends(train))) == 1


def test_an_allreduce_cannot_continue_an_unfinished_strategy() -> None:
    with pytest.raises(OptionError, match=r"saved with LocalSgd\(every=8\) on 3 rank\(s\)"):
        run_threads(SIZE, lambda comm: resume("allreduce", comm, before="local_sgd"))


@pytest.mark.parametrize("first", [1, 1_000_000])
def test_many_samples_are_no_large_numbers_in_16_bits(first: int) -> None:
    """Weights must not raise what is sent above the largest float16, 65504."""

    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, "local_sgd:every=2", compression="fp16")
        optimizer.count_samples(first)
        steps(net, optimizer, range(2), torch.float32)
        optimizer.count_samples(1_000_000 * (1 + rank))
        steps(net, optimizer, range(4), torch.float32)

    for weights in ends(train, torch.float32):
        assert np.abs(np.frombuffer(weights, np.float32)).max() < 10


def test_a_state_that_some_ranks_have_not_loaded_is_an_error() -> None:
    with pytest.raises(MismatchError, match=r"loaded on ranks 0, 1, and not on rank 2"):
        run_threads(SIZE, lambda comm: resume("local_sgd", comm, loads=comm.rank < 2))


@pytest.mark.parametrize("strategy", ["local_sgd:every=1", "allreduce:weighted=true"])
def test_layers_may_be_thawed_or_frozen_later(strategy: str) -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        first, *_, last = net.parameters()
        first.requires_grad_(False)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.05, weight_decay=0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters(), strategy=strategy)
        steps(net, optimizer, range(3))
        frozen = first.requires_grad_(True).clone(), last.requires_grad_(False).clone()
        steps(net, optimizer, range(3, 6))
        assert not torch.equal(frozen[0], first)
        assert torch.equal(frozen[1], last)
        assert optimizer.traffic().steps == 6

    assert len(set(ends(train))) == 1


def test_weights_that_are_converted_later_keep_their_precision() -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, "local_sgd:every=1")
        steps(net, optimizer, range(1), torch.float32)
        net.double()
        steps(net, optimizer, range(2))
        assert any(not torch.equal(p, p.float().double()) for p in net.parameters())

    assert len(set(ends(train, torch.float32))) == 1


def test_thawing_layers_is_an_error_with_servers() -> None:
    def train(net: torch.nn.Module, rank: int) -> None:
        optimizer = wrapped(net, "parameter_server")
        steps(net, optimizer, range(1))
        next(net.parameters()).requires_grad_(False)
        optimizer.finish()
        steps(net, optimizer, range(1))

    with pytest.raises(OptionError, match="frozen, unfrozen or converted since the first step"):
        ends(train)


@pytest.mark.parametrize(
    "strategy", ["allreduce:weighted=true", "allreduce:delayed=1", "parameter_server"]
)
def test_layers_that_no_rank_uses_do_not_change(strategy: str) -> None:
    """Their gradient is None, as on one process: zeros would let weight decay move them."""

    def train(net: torch.nn.Module, rank: int) -> None:
        one, some, none = (torch.nn.Parameter(torch.ones(1)) for _ in range(3))
        optimizer: Any = torch.optim.SGD([one, some, none], lr=0.1, weight_decay=0.5)
        optimizer = hvd.DistributedOptimizer(optimizer, strategy=strategy)
        for _ in range(3):
            optimizer.zero_grad()
            (one * 2 + (some if rank == 1 else 0)).sum().backward()
            optimizer.step()
        optimizer.finish()
        assert one < 1
        assert some < 1
        assert none == 1

    ends(train)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["diloco:every=2", "parameter_server"])
def test_large_jobs_load_one_strategy_state_after_a_resize(strategy, tmp_path, monkeypatch):
    """The other ranks' arrays are skipped, which must not change the training run."""
    loaded = []

    def main(comm: Communicator) -> torch.Tensor:
        hvd.init(comm)
        try:
            net = model()
            optimizer = wrapped(net, strategy)
            with Checkpointer(tmp_path).track(model=net, optimizer=optimizer) as checkpoint:
                done = checkpoint.restore() or 0
                steps(net, optimizer, range(done, done + HALF))
                if not done:
                    checkpoint.save(HALF)
                optimizer.finish()
            return torch.nn.utils.parameters_to_vector(net.parameters()).detach()
        finally:
            hvd.shutdown()

    def record(session, states, rank, size, load=StrategySession.load_rank_states):
        loaded.append(states)
        load(session, states, rank, size)

    run_threads(SIZE, main)
    expected = run_threads(2, main)[0]
    monkeypatch.setattr("hpc_dl.checkpoint.restoring.restore.FEW_RANKS", 1)
    monkeypatch.setattr(StrategySession, "load_rank_states", record)
    assert torch.equal(run_threads(2, main)[0], expected)
    if strategy.startswith("diloco"):
        assert len({id(state["replica"]) for state in loaded[-1]}) == 1
