"""``allreduce:weighted=true`` reduces during backward, and trains as it does in the step."""

import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.checkpoint import checkpoint
from torch_training import batch, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.strategies.allreduce import OverlappedAverage
from hpc_dl.sync import chunks, reducer
from hpc_dl.sync import reducer_cache as reducers

pytestmark = pytest.mark.system


SIZE, STEPS, ODD = 3, 7, 4
#: Computes gradients with a network, an optimizer and the number of a step; False drops them.
Script = Callable[[Any, Any, int], bool | None]


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 900)
    monkeypatch.setattr(reducers, "BUCKET_BYTES", 1000)
    monkeypatch.setattr(reducer, "OVERLAP_BYTES", 1)


def data(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    return batch(SIZE * step + hvd.rank(), 2 + (hvd.rank() + step) % 4, torch.float64)


def plain(net: Any, optimizer: Any, step: int) -> None:
    x, y = data(step)
    optimizer.count_samples(len(x))
    loss_of(net, x, y).backward()


def train(
    script: Script, steps: Callable[[int], int] = lambda rank: STEPS, **options: Any
) -> bytes:
    """Return the weights, which all ranks have in the end."""

    def on_rank(comm: Communicator) -> bytes:
        hvd.init(comm)
        try:
            net = model()
            sgd = torch.optim.SGD(net.parameters(), 0.05, momentum=0.9)
            optimizer = hvd.DistributedOptimizer(sgd, strategy="allreduce:weighted=true", **options)
            for step in range(steps(comm.rank)):
                optimizer.zero_grad()
                if script(net, optimizer, step) is not False:
                    optimizer.step()
            optimizer.finish()
        finally:
            hvd.shutdown()
        return b"".join(p.detach().numpy().tobytes() for p in net.parameters())

    (weights,) = set(run_threads(SIZE, on_rank))
    return weights


def assert_as_in_the_step(script: Script, **options: Any) -> int:
    """Compare with a training that has one chunk; return the chunks that backward has sent."""
    sent, begin = list[bool](), OverlappedAverage.begin

    def noted(*arguments: Any) -> Any:
        sent.append((early := begin(*arguments)) is not None)
        return early

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(OverlappedAverage, "begin", noted)
        found = train(script, **options)
        patch.setattr(chunks, "CHUNK_BYTES", 1 << 30)
        assert found == train(script, **options)
    return sum(sent)


def test_the_last_layer_is_reduced_before_backward_reaches_the_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reduced, combine = [threading.Event() for _ in range(SIZE)], reducer.Reducer._combine

    def noted(self: reducer.Reducer, bucket: int) -> None:
        combine(self, bucket)
        reduced[self._comm.rank].set()

    def script(net: Any, optimizer: Any, step: int) -> None:
        (x, y), own = data(step), reduced[hvd.rank()]
        own.clear()
        optimizer.count_samples(len(x))
        hidden = net[:2](x)
        # The first step begins the strategy, and the second is only watched.
        hidden.register_hook(lambda _: None if step < 2 or own.wait(30) else 1 / 0)
        loss_of(net[2:], hidden, y).backward()

    monkeypatch.setattr(reducer.Reducer, "_combine", noted)
    assert train(script) == train(plain)


def changes_data(net: Any, optimizer: Any, step: int) -> None:
    plain(net, optimizer, step)
    if (step, hvd.rank()) == (ODD, 1):
        net[4].weight.grad.data.mul_(0.5)  # which leaves its version


def adds_a_pass(net: Any, optimizer: Any, step: int) -> None:
    for _ in range(1 + ((step, hvd.rank()) == (ODD, 2))):
        plain(net, optimizer, step)


def drops_a_step(net: Any, optimizer: Any, step: int) -> bool:
    plain(net, optimizer, step)
    return (step, hvd.rank()) not in ((ODD, 0), (STEPS - 1, 1))


def counts_again(net: Any, optimizer: Any, step: int) -> None:
    plain(net, optimizer, step)
    if (step, hvd.rank()) == (ODD, 1):
        optimizer.count_samples(100)


def does_not_count(net: Any, optimizer: Any, step: int) -> None:
    if (step, hvd.rank()) == (ODD, 1):
        loss_of(net, *data(step)).backward()
    else:
        plain(net, optimizer, step)


def skips_a_layer(net: Any, optimizer: Any, step: int) -> None:
    """And only then makes another collective before the step."""
    x, y = data(step)
    optimizer.count_samples(len(x))
    loss = loss_of(net[4] if step >= ODD and hvd.rank() else net[2:], net[:2](x), y)
    loss.backward()
    if step >= ODD:
        hvd.allreduce(loss.detach())


def recomputes(net: Any, optimizer: Any, step: int) -> None:
    x, y = data(step)
    optimizer.count_samples(len(x))
    loss_of(lambda h: checkpoint(net[2:], h, use_reentrant=True), net[:2](x), y).backward()


def freezes_a_layer(net: Any, optimizer: Any, step: int) -> None:
    net[0].requires_grad_(step < ODD)
    plain(net, optimizer, step)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        *(plain, changes_data, adds_a_pass, drops_a_step, counts_again, does_not_count),
        *(skips_a_layer, recomputes, freezes_a_layer),
    ],
)
def test_whatever_a_script_does_in_one_step(script: Script) -> None:
    assert assert_as_in_the_step(script) > 0


def test_ranks_may_take_different_numbers_of_steps() -> None:
    assert assert_as_in_the_step(plain, steps=lambda rank: 4 * rank, compression="bf16") > 0


def test_nothing_is_sent_early_where_one_rank_always_clips() -> None:
    def clips(net: Any, optimizer: Any, step: int) -> None:
        plain(net, optimizer, step)
        if hvd.rank() == 1:
            torch.nn.utils.clip_grad_norm_(net.parameters(), np.inf)

    assert assert_as_in_the_step(clips) == 0


def test_nothing_is_sent_early_where_other_collectives_come_before_the_step() -> None:
    """A rank without a batch would make them first."""

    def averages(net: Any, optimizer: Any, step: int) -> None:
        if (step, hvd.rank()) != (ODD, 1):
            plain(net, optimizer, step)
        hvd.allreduce(torch.ones(1))

    assert assert_as_in_the_step(averages) == 0


def test_nor_with_compression_that_has_residuals() -> None:
    assert assert_as_in_the_step(changes_data, compression="topk:ratio=0.1") == 0
