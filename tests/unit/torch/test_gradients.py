"""Which gradients a script finds after ``backward()``, and which an optimizer steps with."""

import copy
import pickle
import threading
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils import clip_grad_norm_
from torch.utils.checkpoint import checkpoint

import hpc_dl.torch as hvd
from hpc_dl.comm import run_threads
from hpc_dl.comm.base import warn_once
from hpc_dl.compress import only
from hpc_dl.errors import HpcDlError, MismatchError, UnsupportedError
from hpc_dl.sync.rank_state import CHOICE_KEY
from hpc_dl.torch.parameters import MICROBATCHES


class Own(hvd.Compressor):
    """A class of the user's own: gradients are reduced one by one."""


#: The ways in which gradients are reduced.
WAYS: dict[str, dict[str, Any]] = {
    "buckets": {},
    "fp16": {"compression": "fp16"},
    "one by one": {"compression": Own},
}
#: The same, and one that changes gradients.
LOSSY = {"compression": [only("*", "onebit:unchecked=true", min_bytes=0, min_ndim=0)]}


def on_ranks(main: Callable[[int], Any], size: int = 2) -> list[Any]:
    """Call ``main(rank)`` on ranks that are threads, and return their results."""

    def rank_main(comm):
        hvd.init(comm)
        try:
            return main(comm.rank)
        finally:
            hvd.shutdown()

    return run_threads(size, rank_main)


@pytest.fixture(params=WAYS)
def way(request) -> dict[str, Any]:
    return WAYS[request.param]


@pytest.fixture(params=[False, True], ids=["at the end", "overlapped"])
def overlap(request, monkeypatch) -> None:
    """Use several buckets, sent during backward, for small models, too."""
    if request.param:
        monkeypatch.setattr("hpc_dl.torch.sync.buckets.BUCKET_BYTES", 4)
        monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)


def ones(*shape: int) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.ones(shape or (1,)))


def sgd(parameters, lr=1.0, wrapped: dict[str, Any] | None = None, **options):
    optimizer = torch.optim.SGD(parameters, lr=lr, **options)
    return hvd.DistributedOptimizer(optimizer, **(wrapped or {}))


def test_gradients_may_be_clipped_after_backward(way, overlap):
    """As in a script for DDP: the mean is clipped, not the gradient of each rank."""

    def main(rank):
        w, v = ones(), ones()
        optimizer = sgd([w, v], wrapped=way)
        for _ in range(3):
            optimizer.zero_grad()
            ((w + v) * (10 if rank else -1)).sum().backward()
            norm = clip_grad_norm_([w, v], 1.0)
            optimizer.step()
        return float(norm), w.item()

    for norm, w in on_ranks(main):
        assert norm == pytest.approx(4.5 * 2**0.5, rel=1e-3)
        assert w == pytest.approx(1 - 3 * 0.5**0.5, rel=1e-3)


def test_small_gradients_move_together_and_full_buckets_leave_during_backward(monkeypatch):
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.BUCKET_BYTES", 20)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)

    def main(rank):
        weights = [ones() for _ in range(10)]
        optimizer = sgd(weights)
        reduction, moves = optimizer._synchronizer.buckets, []
        complete = reduction.complete

        def spy(parameters):
            complete(parameters)
            moves.append((len(parameters), reduction._reducers[0]._next))

        for step in range(2):
            if step:
                monkeypatch.setattr(reduction, "complete", spy)
            optimizer.zero_grad()
            torch.stack(weights).prod().backward()
            optimizer.step()
        return moves

    # The number of gradients, and that of buckets on their way.
    assert on_ranks(main) == [[(1, 0), (4, 1), (5, 2)]] * 2


def test_hooks_of_the_script_change_gradients_before_they_are_reduced(way, overlap):
    """Also those that it adds after the optimizer is wrapped."""

    def double(p):
        p.grad = 2 * p.grad

    def main(rank):
        weights = [ones() for _ in range(4)]
        optimizer = sgd(weights, wrapped=way)
        for w in weights:
            w.register_post_accumulate_grad_hook(double)
        for _ in range(3):
            optimizer.zero_grad()
            (torch.cat(weights) * (1 + 2 * rank)).sum().backward()
            optimizer.step()
        return [w.item() for w in weights]

    assert on_ranks(main) == [[1 - 3 * 4] * 4] * 2


def test_a_scaler_skips_a_step_on_all_ranks():
    """The script clears the gradients of the model, not those of the optimizer."""

    def main(rank):
        net = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.ones_(net.weight)
        frozen = ones()
        optimizer = sgd([frozen, *net.parameters()])
        frozen.requires_grad_(False)
        scaler = torch.amp.GradScaler("cpu", init_scale=1.0)
        for step in range(3):
            net.zero_grad()
            factor = float("inf") if (step, rank) == (1, 1) else 1.0
            scaler.scale(net(torch.ones(1, 1)).sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update(1.0)
        return net.weight.item()

    assert on_ranks(main) == [-1, -1]


def test_a_step_may_be_dropped():
    def main(rank):
        w = ones()
        optimizer = sgd([w])
        for step in range(4):
            (w * (rank + step)).sum().backward()
            if step % 2:
                optimizer.step()
            optimizer.zero_grad()
        return w.item()

    assert on_ranks(main) == [1 - 1.5 - 3.5] * 2


@pytest.mark.parametrize("way", [*WAYS.values(), LOSSY], ids=[*WAYS, "onebit"])
@pytest.mark.parametrize("decay", [{"weight_decay": 0.1}, {"momentum": 0.9}])
def test_a_layer_that_no_rank_uses_stays(way, overlap, decay):
    def main(rank):
        a, b, c = ones(), ones(), ones()
        optimizer = sgd([a, b, c], 0.1, way, **decay)
        (a + b + c).sum().backward()
        optimizer.step()
        before = a.item()
        for _ in range(3):
            optimizer.zero_grad()
            (b if rank else c).sum().backward()
            optimizer.step()
            assert a.grad is None
            assert b.grad.item() == pytest.approx(0.5, rel=0.01) or way is LOSSY
        assert a.item() == before
        return b.item(), c.item()

    first, second = on_ranks(main)
    assert first == second
    assert first[0] < 1


def test_shared_momentum_of_a_layer_that_no_rank_uses_stays():
    """After the freeze gradients are momentum, which compression keeps, too."""

    def train(rank, wrap):
        a, b = ones(), ones()
        optimizer = wrap(hvd.OneBitAdam([a, b], lr=0.1, freeze_step=2, compression="none"))
        for step in range(7):
            optimizer.zero_grad()
            (b if step in (3, 4) else a + b).square().sum().backward()
            optimizer.step()
        return [a.item(), b.item()]

    alone = train(0, lambda optimizer: optimizer)
    for together in on_ranks(lambda rank: train(rank, hvd.DistributedOptimizer)):
        assert together == pytest.approx(alone, abs=1e-6)


@pytest.mark.parametrize("op", [hvd.Min, hvd.Max, hvd.Product, hvd.Sum])
def test_parameters_that_no_rank_uses_have_no_gradient_with_any_op(op):
    def main(rank):
        a, b = ones(), ones()
        optimizer = sgd([a, b], wrapped={"op": op})
        for _ in range(2):
            optimizer.zero_grad()
            (b * (rank + 1)).sum().backward()
            optimizer.step()
        return a.grad, b.grad.item()

    expected = {hvd.Min: 1, hvd.Max: 2, hvd.Product: 2, hvd.Sum: 3}[op]
    assert on_ranks(main) == [(None, expected)] * 2


@pytest.mark.parametrize("as_dense", [False, True])
def test_embeddings_may_be_thawed_or_unused_like_all_layers(as_dense):
    def main(rank):
        table, other = torch.nn.Embedding(4, 1, sparse=True), ones()
        torch.nn.init.ones_(table.weight)
        table.weight.requires_grad_(False)
        options = {"sparse_as_dense": as_dense, "gradient_predivide_factor": 2.0}
        optimizer = sgd([table.weight, other], wrapped=options, momentum=0.5)
        found = []
        for step in range(6):
            if step == 2:
                table.weight.requires_grad_(True)
            optimizer.zero_grad()
            loss = table(torch.tensor([rank])).sum() if step != 4 else 0
            (loss + other).sum().backward()
            optimizer.step()
            found.append(table.weight.flatten().tolist()[:3])
        return found

    # Momentum 0.5 of gradients of 0.5: steps of 0.5, 0.75, none, and 0.875.
    expected = [1, 1, 0.5, -0.25, -0.25, -1.125]
    assert on_ranks(main) == [[[x, x, 1] for x in expected]] * 2


@pytest.mark.parametrize("size", [1, 2])
def test_any_optimizer_takes_sparse_gradients_as_dense_ones(way, size):
    def main(rank):
        found = []
        for kind in (torch.optim.Adam, torch.optim.SparseAdam):
            table = torch.nn.Embedding(3, 1, sparse=True)
            torch.nn.init.ones_(table.weight)
            own = kind(table.parameters(), lr=0.5)
            optimizer = hvd.DistributedOptimizer(own, sparse_as_dense=True, **way)
            for _ in range(2):  # the first one plans the buckets
                optimizer.zero_grad()
                table(torch.tensor([rank])).sum().backward()
                optimizer.step()
                assert table.weight.grad.is_sparse is (kind is torch.optim.SparseAdam)
            found.append(table.weight.flatten().tolist())
        return found

    expected = [pytest.approx([0] * size + [1] * (3 - size), abs=1e-6)] * 2
    assert on_ranks(main, size) == [expected] * size


def test_a_layer_that_is_frozen_stays(way):
    def main(rank):
        a, b = ones(), ones()
        adam = torch.optim.AdamW([a, b], lr=0.1, weight_decay=0.1)
        optimizer = hvd.DistributedOptimizer(adam, **way)
        a.requires_grad_(False)
        for _ in range(2):
            optimizer.zero_grad()
            b.sum().backward()
            optimizer.step()
        return a.item()

    assert on_ranks(main) == [1, 1]


def test_a_thawed_layer_learns_the_same_on_all_ranks(way, overlap):
    """The first of its gradients, too, are final after backward."""

    def main(rank):
        a, b, c = ones(2), ones(2), ones(3)
        a.requires_grad_(False)
        c.requires_grad_(False)
        optimizer = sgd([a, b, c], 0.1, way)
        for step in range(4):
            if step == 2:
                a.requires_grad_(True)
                c.requires_grad_(True)
            optimizer.zero_grad()
            ((a + b + c.sum()) * (1 + 2 * rank)).sum().backward()
            assert step < 2 or a.grad.tolist() == [pytest.approx(2, rel=0.01)] * 2
            optimizer.step()
        return a[0].item()

    assert on_ranks(main) == [pytest.approx(1 - 2 * 0.2, rel=0.01)] * 2


def test_layers_are_frozen_and_thawed_with_adasum():
    """Gradients and momentum are those of each rank."""

    def main(rank):
        a, b = ones(), ones()
        a.requires_grad_(False)
        optimizer = sgd([a, b], 0.1, {"op": hvd.Adasum}, momentum=0.9)
        found = []
        for step in range(6):
            a.requires_grad_(step in (2, 3))
            optimizer.zero_grad(set_to_none=False)
            ((a + b) * (1 + 2 * rank)).sum().backward()
            optimizer.step()
            found.append(a.item())
        return found

    first, second = on_ranks(main)
    assert first == second
    assert first[1] == 1 > first[2] > first[3]


def test_another_collective_instead_of_a_step_with_adasum():
    def main(rank):
        w = ones(4)
        optimizer = sgd([w], wrapped={"op": hvd.Adasum})
        w.sum().backward()
        if rank == 0:
            optimizer.step()
        else:
            hvd.allreduce(torch.ones(4), name="loss")

    with pytest.raises(MismatchError, match=r"rank 0: adasum .* 1 parameters.*allreduce 'loss'"):
        on_ranks(main)


CONVERSIONS: dict[str, Callable[[torch.nn.Module], Any]] = {
    "double and back": lambda net: net.double().float(),
    "double": lambda net: net.double(),
    "share_memory": lambda net: net.share_memory(),
    "channels_last": lambda net: net.to(memory_format=torch.channels_last),
    "data": lambda net: [setattr(p.grad, "data", p.grad.clone()) for p in net.parameters()],
}


@pytest.mark.parametrize("convert", CONVERSIONS.values(), ids=CONVERSIONS)
@pytest.mark.parametrize("set_to_none", [True, False])
def test_weights_may_be_converted_between_steps(convert, set_to_none):
    def main(rank):
        net = torch.nn.Conv2d(2, 3, 2)
        optimizer = sgd(net.parameters(), 0.1)
        hvd.broadcast_parameters(net.state_dict())
        for step in range(5):
            optimizer.zero_grad(set_to_none=set_to_none)
            x = torch.full((1, 2, 2, 2), 1.0 + 2 * rank, dtype=net.weight.dtype)
            net(x).sum().backward()
            assert torch.equal(net.weight.grad, torch.full_like(net.weight, 2))
            optimizer.step()
            if step == 1:
                convert(net)
        return net.weight.tolist()

    first, second = on_ranks(main)
    assert first == second


def test_gradients_of_doubles_are_sent_as_doubles_after_a_conversion():
    def main(rank):
        net = torch.nn.Linear(1, 1)
        hvd.broadcast_parameters(net.state_dict())
        optimizer = sgd(net.parameters())
        for step in range(3):
            optimizer.zero_grad()
            x = torch.full((1, 1), 1 / 3, dtype=net.weight.dtype)
            net(x).sum().backward()
            optimizer.step()
            if step == 0:
                net.double()
        return net.weight.grad.item()

    assert on_ranks(main) == [1 / 3, 1 / 3]


@pytest.mark.parametrize("used", ["all", "one"])
def test_gradients_have_the_strides_of_their_parameters(way, used):
    """Fused optimizers process both in memory order."""

    def main(rank):
        net = torch.nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
        hvd.broadcast_parameters(net.state_dict())
        other = ones()
        optimizer = sgd([*net.parameters(), other], wrapped=way)
        for _ in range(3):
            optimizer.zero_grad()
            loss = net(torch.randn(2, 3, 5, 5)).square().mean() if used == "all" or rank else 0
            (loss + other).sum().backward()
            assert net.weight.grad.stride() == net.weight.stride()
            optimizer.step()

    on_ranks(main)


def test_plain_tensors_are_parameters_too(way):
    def main(rank):
        z = torch.zeros(3, requires_grad=True)
        optimizer = sgd([z], wrapped=way)
        (z * (1 + 2 * rank)).sum().backward()
        optimizer.step()
        return z.tolist()

    assert on_ranks(main) == [[pytest.approx(-2)] * 3] * 2


def test_other_collectives_may_run_between_backward_and_step(overlap):
    """Also where a rank lacks the gradients of a layer."""

    def main(rank):
        a, b = ones(), ones()
        optimizer = sgd([a, b])
        for step in range(3):
            optimizer.zero_grad()
            loss = (b if step == 2 and rank else a + b).sum()
            loss.backward()
            hvd.allreduce(loss.detach(), name="loss")
            optimizer.step()
        return a.item(), b.item()

    assert on_ranks(main) == [(1 - 2.5, 1 - 3)] * 2


# --- several calls of backward() in one step ---------------------------------------------


@pytest.mark.parametrize("op", [hvd.Average, hvd.Sum])
@pytest.mark.parametrize("compression", ["none", Own])
def test_parts_of_the_model_may_have_separate_losses(op, compression, overlap):
    """Rank 1 has no batch for the second loss, and needs the first part in both."""

    def main(rank):
        a, b, c = ones(), ones(), ones()
        optimizer = sgd([a, b, c], wrapped={"op": op, "compression": compression})
        gradients = []
        for _ in range(3):
            optimizer.zero_grad()
            (a if rank == 0 else b).sum().backward()
            if rank == 0:
                (b + 3 * c).sum().backward()
            optimizer.step()
            gradients.append([p.grad.item() for p in (a, b, c)])
        return gradients

    whole = 1.0 if op is hvd.Average else 2.0
    assert on_ranks(main) == [[[whole / 2, whole, whole * 1.5]] * 3] * 2


@pytest.mark.parametrize("as_dense", [False, True])
def test_an_embedding_may_have_a_loss_of_its_own_on_some_ranks(as_dense):
    def main(rank):
        table, other = torch.nn.Embedding(2, 2, sparse=True), ones()
        torch.nn.init.ones_(table.weight)
        optimizer = sgd([table.weight, other], wrapped={"sparse_as_dense": as_dense})
        for _ in range(3):
            optimizer.zero_grad(set_to_none=False)
            losses = table(torch.tensor([rank])).sum(), other.sum()
            for loss in reversed(losses) if rank else [sum(losses)]:
                loss.backward()
            optimizer.step()
        return table.weight.flatten().tolist()

    assert on_ranks(main) == [[1 - 3 * 0.5] * 4] * 2


@pytest.mark.parametrize("first", [0, 1])
def test_gradients_that_were_changed_before_their_reduction_are_an_error(first):
    def main(rank):
        a, b = ones(), ones()
        optimizer = sgd([a, b])
        for step in range(first + 1):
            optimizer.zero_grad()
            a.sum().backward()
            b.sum().backward()
            if step < first:
                optimizer.step()
        for p in (a, b):
            p.grad.clamp_(max=0.1)
        with pytest.raises(HpcDlError, match=r"several calls of backward\(\).*synchron"):
            optimizer.step()

    on_ranks(main)


def test_a_backward_pass_that_has_failed_is_not_mixed_with_the_next(way):
    def main(rank):
        weights, seen = [ones() for _ in range(8)], []
        optimizer = sgd(weights, wrapped=way)
        torch.cat(weights).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

        def fail(grad):
            seen.append(grad)
            if len(seen) == 3:
                raise FloatingPointError

        hooks = [w.register_hook(fail) for w in weights]
        with pytest.raises(FloatingPointError):
            torch.cat(weights).sum().backward()
        for hook in hooks:
            hook.remove()
        used = [w for w in weights if w.grad is not None]
        for w in used:
            w.grad = None
        (10 * torch.cat(used)).sum().backward()
        optimizer.step()

    with pytest.raises(HpcDlError, match="was computed 2 times"):
        on_ranks(main)


def test_several_losses_are_clipped_after_synchronize():
    def main(rank):
        a, b = ones(), ones()
        optimizer = sgd([a, b])
        for _ in range(3):
            optimizer.zero_grad()
            (a * (1 + 2 * rank)).sum().backward()
            (b * (1 + 2 * rank)).sum().backward()
            optimizer.synchronize()
            clip_grad_norm_([a, b], 2**0.5)
            with optimizer.skip_synchronize():
                optimizer.step()
        return a.item(), b.item()

    assert on_ranks(main) == [(pytest.approx(-2), pytest.approx(-2))] * 2


def test_checkpoints_that_call_backward_within_backward():
    def main(rank):
        layers = [torch.nn.Linear(2, 2) for _ in range(3)]
        parameters = [p for layer in layers for p in layer.parameters()]
        hvd.broadcast_parameters(parameters)
        optimizer = sgd(parameters, 0.1)
        for _ in range(3):
            optimizer.zero_grad()
            x = torch.full((1, 2), 1.0 + rank, requires_grad=True)
            for layer in layers:
                x = checkpoint(layer, x, use_reentrant=True)
            x.sum().backward()
            norm = clip_grad_norm_(parameters, 1e-3)
            optimizer.step()
        return norm.item()

    first, second = on_ranks(main)
    assert first == second


def test_passes_in_which_not_all_is_used():
    def main(rank):
        a, b = ones(), ones()
        optimizer = sgd([a, b], wrapped={"backward_passes_per_step": 2})
        for _ in range(3):
            optimizer.zero_grad()
            (a * (1 + rank)).sum().backward()
            (a + b).sum().backward()
            optimizer.step()
        return a.grad.item(), b.grad.item()

    assert on_ranks(main) == [(2.5, 1.0)] * 2


def test_learning_rates_set_between_several_losses_and_the_step(monkeypatch):
    """Rank 1 begins with the losses when rank 0 has set the rate of the step already."""
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.BUCKET_BYTES", 4)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)
    was_set = threading.Event()

    def main(rank):
        a, b, c = ones(), ones(), ones()
        optimizer = sgd([a, b, c])
        for step in range(2):
            optimizer.zero_grad()
            if step and rank:
                assert was_set.wait(10)
            (a + b).sum().backward()
            c.sum().backward()
            optimizer.param_groups[0]["lr"] = 1 / (step + 1)
            if step:
                was_set.set()
            optimizer.step()
        return a.item(), c.item()

    assert on_ranks(main) == [(-0.5, -0.5)] * 2


# --- what scripts do with an optimizer ----------------------------------------------------


@pytest.mark.parametrize("strategy", [None, "local_sgd"])
def test_no_false_warnings(strategy):
    def main(rank):
        w = ones()
        plain = torch.optim.SGD([w], lr=1.0)
        schedule = torch.optim.lr_scheduler.StepLR(plain, 1)
        optimizer = hvd.DistributedOptimizer(plain, strategy=strategy)
        for _ in range(2):
            w.sum().backward()
            optimizer.synchronize()
            optimizer.zero_grad()
            w.sum().backward()
            optimizer.step()
            schedule.step()

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        on_ranks(main)


def test_loading_a_state_updates_the_optimizer_that_was_wrapped():
    def main(rank):
        w = ones()
        plain = torch.optim.SGD([w], lr=1.0, momentum=0.5)
        optimizer = hvd.DistributedOptimizer(plain)
        for _ in range(2):
            w.sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        w.sum().backward()
        optimizer.step()
        return plain.state_dict()["state"][0]["momentum_buffer"].item()

    assert on_ranks(main) == [1.75] * 2


def test_a_copy_is_independent():
    def main(rank):
        w = ones()
        optimizer = sgd([w], momentum=0.5)
        (w * (1 + 2 * rank)).sum().backward()
        optimizer.step()
        copied, v = copy.deepcopy((optimizer, w))
        for o, p in ((optimizer, w), (copied, v)):
            o.zero_grad()
            (p * (1 + 2 * rank)).sum().backward()
            o.step()
        return w.item(), v.item()

    assert on_ranks(main) == [(-4, -4)] * 2


def test_a_wrapped_optimizer_is_saved_by_its_state():
    with pytest.raises(UnsupportedError, match=r"state_dict\(\)"):
        on_ranks(lambda rank: pickle.dumps(sgd([ones()])), size=1)


@pytest.mark.parametrize("guard", [True, False])
def test_learning_rates_that_ranks_choose_by_themselves(guard) -> None:
    def main(rank: int) -> None:
        w = ones(3)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([w], 0.1), [("w", w)], guard=guard)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        for loss in (2.0, 1.0 + rank):  # each rank has validated on other data
            w.sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            plateau.step(loss)
        w.sum().backward()
        optimizer.step()

    if guard:
        with pytest.raises(MismatchError, match=r"learning rates: \[.*\] on rank 0, \[.*average"):
            on_ranks(main)
    else:
        on_ranks(main)


def test_an_embedding_that_renormalizes_its_rows_is_named():
    def main(rank):
        table = torch.nn.Embedding.from_pretrained(torch.ones(2, 4), freeze=False, max_norm=1.0)
        optimizer = sgd(table.parameters())
        table(torch.tensor([rank])).sum().backward()
        optimizer.step()

    with pytest.raises(HpcDlError, match="max_norm"):
        on_ranks(main)


def test_a_layer_that_initializes_itself_from_its_first_batch_is_named():
    def main(rank):
        shift, batch = ones(), torch.tensor(float(rank))
        optimizer = sgd([shift])
        shift.data.fill_(-batch)
        (batch + shift).sum().backward()
        optimizer.step()

    with pytest.raises(HpcDlError, match="forward pass before the broadcast"):
        on_ranks(main)


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
@pytest.mark.parametrize("passes", [1, 2], ids=["in backward", "in synchronize"])
@pytest.mark.parametrize("by_input", [False, True])
def test_a_reduced_gradient_refuses_to_be_differentiated(way, passes, by_input):
    """Without its graph, the penalty would silently drop out of the loss."""

    def main(rank):
        w, x = ones(), ones()
        optimizer = sgd([w], wrapped={**way, "backward_passes_per_step": passes})
        (w * x).square().sum().backward(create_graph=True)
        if passes == 2:
            optimizer.synchronize()
        with pytest.raises(UnsupportedError, match=r"torch\.autograd\.grad"):
            torch.autograd.grad((w * x + w.grad.square()).sum(), x if by_input else w)

    on_ranks(main)


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
@pytest.mark.parametrize("set_to_none", [False, True])
@pytest.mark.parametrize("penalty", ["none", "detached", "input", "autograd.grad"])
def test_a_graph_that_needs_no_reduced_gradient_trains(way, overlap, set_to_none, penalty, caplog):
    def train(ranks, wrap):
        w, v = ones(), ones()
        optimizer = wrap(torch.optim.SGD([w, v], lr=0.1, momentum=0.9))
        for _ in range(3):
            optimizer.zero_grad(set_to_none)
            x = torch.tensor([1.0 + rank for rank in ranks], requires_grad=True)
            loss = (w * v * x).square().mean()
            if penalty == "autograd.grad":
                (slope,) = torch.autograd.grad(loss, x, create_graph=True)
                loss = loss + (slope * len(x)).square().mean()
            loss.backward(create_graph=True)
            if penalty == "input":
                (x.grad * len(x)).square().mean().backward()
            elif penalty == "detached":
                (w * v * w.grad.detach().clone()).sum().backward()
            clip_grad_norm_([w, v], 2.0)
            optimizer.step()
        return [w.item(), v.item()]

    expected = train([0, 1], lambda optimizer: optimizer)
    wrap = partial(hvd.DistributedOptimizer, **way)
    for found in on_ranks(lambda rank: train([rank], wrap)):
        assert found == pytest.approx(expected, abs=2e-3)
    assert "create_graph" not in caplog.text


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
@pytest.mark.parametrize("create_graph", [False, True])
def test_sharding_gradients_that_have_a_graph_warns_once(create_graph, caplog):
    def main(rank):
        w = ones(4)
        optimizer = sgd([w], wrapped={"shard": "gradients"})
        for _ in range(2):
            (gradient,) = torch.autograd.grad(w.square().sum(), w, create_graph=True)
            gradient.square().sum().backward(create_graph=create_graph)
            optimizer.step()
            optimizer.zero_grad()

    warn_once.cache_clear()
    on_ranks(main)
    assert caplog.text.count("backward(create_graph=True)") == int(create_graph)


def test_a_one_bit_optimizer_refuses_a_pass_that_was_not_announced():
    def main(rank):
        w = ones()
        _optimizer = hvd.DistributedOptimizer(hvd.OneBitAdam([w], freeze_step=2))
        for _ in range(2):
            w.sum().backward()

    with pytest.raises(UnsupportedError, match="1-bit optimizer"):
        on_ranks(main)


def test_a_pipeline_refuses_a_pass_that_was_not_announced():
    def main(rank):
        w = ones()
        setattr(w, MICROBATCHES, 2)
        _optimizer = sgd([w])
        for _ in range(3):
            w.sum().backward()

    with pytest.raises(UnsupportedError, match=r"a pipeline.*which is 1"):
        on_ranks(main)


def test_a_pipeline_stage_resumes_with_only_its_own_residuals():
    states = [{name: {"residual": np.full(4, x, np.float32)}} for name in "ab" for x in (1, 3)]

    def main(rank):
        weight = torch.nn.Parameter(torch.zeros(4))
        sgd = torch.optim.SGD([weight], lr=0.1)
        optimizer = hvd.DistributedOptimizer(sgd, [("b", weight)], **LOSSY)
        assert optimizer.select_rank_state(states[0]) is states[0]  # Loading will reject it.
        setattr(weight, MICROBATCHES, 1)
        assert optimizer.select_rank_state(states[0]) == {}
        optimizer.load_rank_states(states, rank, 2)
        return {name: x["residual"].tolist() for name, x in optimizer.rank_state().items()}

    assert on_ranks(main) == [{"b": [2] * 4}] * 2


def test_the_choice_of_auto_is_loaded_after_an_unfinished_first_step():
    def main(rank):
        weight = torch.nn.Parameter(torch.zeros(4))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=0.1), compression="auto")
        optimizer._synchronizer.reduction.complete([weight])  # An error ends backward here.
        optimizer.load_state_dict(optimizer.state_dict())
        optimizer.load_compression_state({CHOICE_KEY: {"chosen": np.array("none")}})
        (weight * rank).sum().backward()
        return weight.grad.tolist()

    assert on_ranks(main) == [[0.5] * 4] * 2


def step_with_grad_dtype(dtype: torch.dtype | None, **options: Any) -> None:
    if not hasattr(torch.Tensor, "grad_dtype"):
        pytest.skip("this version of torch has no grad_dtype")

    def main(rank):
        p = torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
        p.grad_dtype = dtype
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([p], 1), [("w", p)], **options)
        (p * rank).sum().backward()
        optimizer.step()
        return p.tolist()

    assert on_ranks(main) == [[0.5, 0.5]] * 2


@pytest.mark.parametrize("shard", [None, "optimizer", "gradients"])
def test_another_grad_dtype_is_explained(shard):
    step_with_grad_dtype(None, shard=shard)
    with pytest.raises(UnsupportedError, match=r"'w' has grad_dtype=torch\.float32.*autocast"):
        step_with_grad_dtype(torch.float32, shard=shard)


@pytest.mark.parametrize("compression", ["fp16", Own])
def test_another_grad_dtype_works_if_the_result_is_copied(compression):
    step_with_grad_dtype(torch.float32, compression=compression)
