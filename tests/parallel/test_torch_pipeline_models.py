"""Differential tests: a pipeline of each style of model against the same model in one process."""

import copy
import gc
import itertools
import logging
import weakref
from collections import UserDict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.nn.functional import cross_entropy, kl_div, mse_loss, nll_loss, pad
from torch.utils.checkpoint import checkpoint

import hpc_dl.torch as hvd
from hpc_dl.errors import CheckpointError, MismatchError, OptionError, UnsupportedError

WIDTH, LENGTH = 6, 3
# Torch causes this warning when it mixes real and fake tensors, and hides it unless it is an error.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf"),
]


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    if torch.distributed.is_initialized():  # Other tests make groups of their own.
        torch.distributed.destroy_process_group()


def depth():
    """Return a number of layers that is enough for two stages per rank."""
    return 2 * hvd.size()


def linear():
    return nn.Linear(WIDTH, WIDTH)


def linears():
    return nn.Sequential(*(linear() for _ in range(depth())))


def split(per_rank=1):
    """Choose evenly among the last layers; measuring them would cost more than the test."""
    return lambda names: names[-depth() :][:: 2 // per_rank][1:]


def batch(step, device="cpu", length=LENGTH):
    """Return inputs and labels; the first micro-batch has no label, and the others differ."""
    generator, rows = torch.Generator().manual_seed(step), 4 * hvd.size()
    x = torch.randn(rows, length, WIDTH, generator=generator)
    labels = torch.randint(0, WIDTH, (rows, length), generator=generator)
    labels[:2] = labels[2, 1:] = -100
    return x.to(device), labels.to(device)


def squares(output, _):
    return output.square().mean()


def tokens_loss(logits, labels, **options):
    return cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


# --- ways to build a model ------------------------------------------------------------------


def encoder():
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 8, 0.0, batch_first=True)
    return nn.TransformerEncoder(layer, depth(), enable_nested_tensor=False)


def copied_and_reset():
    model = nn.Sequential(*map(copy.deepcopy, [linear()] * depth()))
    for layer in model[1:]:
        nn.init.xavier_uniform_(layer.weight)
    return model


def copied_through_data():
    model = linears()
    model[-1].weight.data.copy_(model[0].weight.data.T)
    model[0].bias.data = model[-1].bias.data * 2
    return model


def partly_overwritten():
    model = linears()
    model[0].weight.data[0].zero_()
    model[-1].load_state_dict(model[0].state_dict())
    return model


def from_numpy():
    model = linears()
    for layer in model:
        layer.bias = nn.Parameter(torch.from_numpy(np.random.rand(WIDTH).astype("float32")))
    return model


def views_of_one_tensor():
    model = linears()
    for layer, bias in zip(model, torch.randn(depth(), WIDTH), strict=True):
        layer.bias = nn.Parameter(bias)
    return model


def reading_values():
    model = linears()
    model[-1].bias.data.fill_(model[0].weight.max().item())
    return model


BUILDERS = [copied_and_reset, copied_through_data, partly_overwritten, reading_values]
MORE_BUILDERS = [encoder, from_numpy, views_of_one_tensor]


@pytest.mark.parametrize(
    "make", [*BUILDERS, *(pytest.param(make, marks=pytest.mark.slow) for make in MORE_BUILDERS)]
)
def test_a_function_gives_the_initial_weights_of_one_process(make, caplog):
    def seeded(build):
        torch.manual_seed(0)
        np.random.seed(0)
        return build(), torch.rand(1)

    whole, next_number = seeded(make)
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        stage, number = seeded(lambda: hvd.pipeline(make, split(), 4, example_inputs=batch(0)[0]))
    assert ("builds all of it" in caplog.text) == (make is reading_values)
    assert number == next_number
    if (state := stage.full_state_dict()) is not None:
        torch.testing.assert_close(state, dict(whole.state_dict()), rtol=0, atol=0)
    assert (state is not None) == (hvd.rank() == 0)


def test_a_function_does_not_free_tensors_of_its_caller():
    biases = [torch.ones(WIDTH) for _ in range(depth())]

    def make():
        model = linears()
        for layer, bias in zip(model, biases, strict=True):
            layer.bias = nn.Parameter(bias)
        return model

    hvd.pipeline(make, split(), 4, example_inputs=batch(0)[0])
    assert all(bias.untyped_storage().nbytes() == 4 * WIDTH for bias in biases)


class Gained(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, WIDTH)
        self.gain = nn.Parameter(torch.ones(1))  # unknown to reset_parameters()


def test_models_on_the_meta_device_get_distinct_and_initialized_weights():
    with torch.device("meta"):
        model, incomplete = linears(), linears()
        incomplete[-1] = Gained()
    options = {"split": split(), "microbatches": 4, "example_inputs": batch(0)[0]}
    torch.manual_seed(0)
    stage = hvd.pipeline(model, **options)
    assert len(set(hvd.allgather_object(next(stage.parameters()).sum().item()))) == hvd.size()
    with pytest.raises(OptionError, match=r"gain' .* does not initialize it"):
        hvd.pipeline(incomplete, **options)
    with pytest.raises(OptionError, match="lazy module"):
        hvd.pipeline(nn.Sequential(nn.LazyLinear(2)), **options)


# --- styles of forward passes and losses ----------------------------------------------------


class Stack(nn.Module):
    layer = staticmethod(linear)

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(self.layer() for _ in range(depth()))

    def forward(self, x):
        for layer in self.layers:
            x = layer(x)
        return x


@dataclass(frozen=True)
class Output:
    loss: torch.Tensor
    logits: torch.Tensor


class OwnLoss(Stack):
    """Shifts its labels, as causal language models do."""

    def forward(self, x, labels, num_items_in_batch=None):
        logits, shifted = super().forward(x), pad(labels, (0, 1), value=-100)[..., 1:].contiguous()
        if num_items_in_batch is None:
            return Output(tokens_loss(logits, shifted), logits)
        return Output(tokens_loss(logits, shifted, reduction="sum") / num_items_in_batch, logits)


class Head(nn.Linear):
    def forward(self, x, labels):
        return tokens_loss(super().forward(x), labels)


class LossInLayer(Stack):
    def __init__(self):
        super().__init__()
        self.head = Head(WIDTH, WIDTH)

    def forward(self, x, labels):
        return Output(self.head(super().forward(x), labels), x)


class WithPenalty(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        return y, y.square().mean()


class AuxiliaryLoss(Stack):
    layer = staticmethod(lambda: WithPenalty(WIDTH, WIDTH))

    def forward(self, x):
        total, hidden = x.new_zeros(()), []
        for layer in self.layers:
            x, penalty = layer(x)
            total += penalty
            hidden.append(x)
        return {"logits": x, "penalty": total, "hidden": hidden}


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.router, self.experts = nn.Linear(WIDTH, 2), nn.ModuleList([linear(), linear()])

    def forward(self, x):
        rows = x.flatten(0, 1)
        weight, choice = self.router(rows).softmax(-1).max(-1)
        y = torch.zeros_like(rows)
        for number, expert in enumerate(self.experts):
            (own,) = torch.where(choice == number)
            y = y.index_add(0, own, expert(rows[own]) * weight[own, None])
        return y.view_as(x)


class Routed(Stack):
    layer = Experts


class Caching(nn.Linear):
    table = None

    def forward(self, x):
        if self.table is None or self.table.shape != x.shape[1:]:
            self.table = torch.ones_like(x[0]).cumsum(0)
        return super().forward(x) / self.table


class Cached(Stack):
    layer = staticmethod(lambda: Caching(WIDTH, WIDTH))


class TrainingOnly(Stack):
    def __init__(self):
        super().__init__()
        self.first = linear()

    def forward(self, x):
        return super().forward(self.first(x) if self.training else x)


def masked_mean(y, labels):
    mask = labels >= 0
    return (y.square().sum(-1) * mask).sum() / mask.sum().clamp(min=1)


def relabelled(y, labels):
    shifted = torch.full_like(labels, 1)
    shifted[:, :-1] = labels[:, 1:]
    shifted[shifted < 0] = 1
    return nll_loss(y.log_softmax(-1).transpose(1, 2), shifted, ignore_index=1)


def class_weights(y, labels):
    weight = torch.arange(1.0, WIDTH + 1, device=y.device)
    return tokens_loss(y, labels, weight=weight, label_smoothing=0.1)


def per_sample(y, labels):
    labels = labels.clamp(min=0)
    labels[:, 1:][labels[:, 1:] > 2] = -100
    return sum(map(cross_entropy, y, labels)) / len(y)


def as_keywords(x, labels):
    return {"x": x, "labels": labels}, None


def own_loss(output, _):
    return output.loss


class Style(NamedTuple):
    make: Callable[[], nn.Module] = Stack
    loss: Callable[[Any, Any], torch.Tensor] = squares
    arrange: Callable[..., tuple[Any, Any]] = lambda x, labels: (x, labels)
    lengths: tuple[int, ...] = (LENGTH, LENGTH)


STYLES = {
    "copied layers": Style(encoder, lengths=(LENGTH,)),
    "ignored labels": Style(loss=tokens_loss),
    "two terms": Style(loss=lambda y, t: 0.5 * tokens_loss(y, t) + squares(y, t)),
    "class weights": Style(loss=class_weights),
    "relabelled": Style(loss=relabelled),
    "selected rows": Style(loss=lambda y, t: cross_entropy(y[t >= 0], t[t >= 0])),
    "recomputed loss": Style(loss=lambda y, t: checkpoint(tokens_loss, y, t, use_reentrant=False)),
    "masked mean": Style(loss=masked_mean),
    "mean of a selection": Style(loss=lambda y, t: y[t >= 0].square().sum(-1).mean()),
    "loss of a selection": Style(loss=lambda y, t: mse_loss(y[t >= 0][:, 0], t[t >= 0].float())),
    "per-sample means": Style(loss=per_sample),
    "own loss": Style(OwnLoss, own_loss, as_keywords),
    "loss in a layer": Style(LossInLayer, own_loss, as_keywords),
    "given label count": Style(
        OwnLoss,
        own_loss,
        lambda x, t: ({"x": x, "labels": t, "num_items_in_batch": (t >= 0).sum()}, None),
    ),
    "mappings": Style(
        loss=lambda y, t: tokens_loss(y, t.data["labels"]),
        arrange=lambda x, labels: (UserDict(x=x), UserDict(labels=labels)),
    ),
    "auxiliary loss": Style(
        AuxiliaryLoss,
        lambda y, t: tokens_loss(y["logits"], t) + y["penalty"] + y["hidden"][0].mean(),
    ),
    "ignored outputs": Style(AuxiliaryLoss, lambda y, t: tokens_loss(y["logits"], t)),
    "routed experts": Style(Routed),
    "lengths and caches": Style(Cached, lengths=(LENGTH, 5, LENGTH)),
    "training-only layer": Style(TrainingOnly),
}
SCHEDULES = {"1f1b": 1, "gpipe": 1, "interleaved": 2, "zero-bubble": 1, "zbv": 2}
QUICK = {
    (style, "1f1b") for style in ("masked mean", "own loss", "auxiliary loss", "routed experts")
}
CASES = [
    pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow)
    for case in itertools.product(STYLES, SCHEDULES)
]


def call(model, x):
    return model(x) if isinstance(x, torch.Tensor) else model(**x)


def both(make, example, device="cpu", schedule="1f1b"):
    """Return a model in one process, and a pipeline of it with two samples per micro-batch."""
    torch.manual_seed(0)
    alone = make().to(device)
    torch.manual_seed(0)
    starts, microbatches = split(SCHEDULES[schedule]), 2 * hvd.size()
    return alone, hvd.pipeline(make, starts, microbatches, schedule, example_inputs=example)


def assert_same_gradients(stage, alone):
    own = {name: p.grad for name, p in stage.named_parameters()}
    torch.testing.assert_close(own, {name: alone.get_parameter(name).grad for name in own})


@pytest.mark.system
@pytest.mark.parametrize(("name", "schedule"), CASES)
def test_losses_gradients_and_evaluation_equal_those_of_one_process(name, schedule, device, caplog):
    make, loss_fn, arrange, lengths = STYLES[name]
    alone, stage = both(make, arrange(*batch(0, device))[0], device, schedule)
    for step, length in enumerate(lengths):
        x, target = arrange(*batch(step, device, length))
        expected = loss_fn(call(alone, x), target)
        expected.backward()
        torch.testing.assert_close(stage.step(x, target, loss_fn), expected.detach())
        assert_same_gradients(stage, alone)
    expected = loss_fn(call(alone.eval(), x), target).detach()
    torch.testing.assert_close(stage.eval().evaluate(x, target, loss_fn), expected)
    assert "depends on the split" not in caplog.text
    is_unchecked = name == "auxiliary loss" and stage.has_result  # Its layers return scalars.
    assert ("could not be compared" in caplog.text) == is_unchecked, caplog.text


def per_class(y, labels):
    """Skip the classes that a micro-batch lacks, so that each computes other means."""
    masks = [labels == c for c in range(WIDTH)]
    return sum((y[mask].square().mean() for mask in masks if mask.any()), 0 * y.sum())


def errors(y, labels):
    return y.square().sum(-1) * (labels >= 0)


def soft(y, labels):
    return y.detach().flip(-1).softmax(-1)[labels >= 0]


MASKED_LOSSES = {
    "per class": per_class,
    "two counts": lambda y, t: errors(y, t).sum() / ((t > 2).sum() + (t == 0).sum() + 1e-3),
    "clamped in place": lambda y, t: errors(y, t).sum() / (t >= 0).sum().clamp_(min=1),
    "accumulated": lambda y, t: errors(y, t).sum() / torch.ones(()).add_((t >= 0).sum()),
    "count of elements": lambda y, t: errors(y, t).sum() / ((t >= 0).sum() * WIDTH + 1e-3),
    "unreduced": lambda y, t: cross_entropy(y[t >= 0], t[t >= 0], reduction="none").mean(),
    "soft labels": lambda y, t: cross_entropy(y[t >= 0], soft(y, t)),
    "distillation": lambda y, t: kl_div(y[t >= 0], soft(y, t), reduction="batchmean"),
    "mask and column": lambda y, t: y[t >= 0, :2].square().mean(),
    "flattened": lambda y, t: y[t >= 0].flatten().square().mean(),
}


def test_masked_losses_equal_those_of_one_process(caplog):
    x, labels = batch(0)
    alone, stage = both(Stack, x)
    wrong, one_class = [], labels.clone()
    one_class[0] = WIDTH - 1
    for (name, loss_fn), target in itertools.product(MASKED_LOSSES.items(), (labels, one_class)):
        expected = loss_fn(alone(x), target)
        expected.backward()
        if not torch.allclose(stage.step(x, target, loss_fn), expected, atol=1e-6):
            wrong.append(name)
    assert not wrong
    assert "pipeline:" not in caplog.text
    assert_same_gradients(stage, alone)


TABLE = torch.arange(1.0, WIDTH + 1)
UNWEIGHTED_LOSSES = {
    "len": lambda y, t: y[t >= 0].sum() / len(y[t >= 0]),
    "cat": lambda y, t: torch.cat([y[t == 0], y[t > 0]]).mean(),
    "unique": lambda y, t: sum(y[t == t.unique()[i]].mean() for i in (0, 1)),
    "table": lambda y, t: errors(y, t).sum() / TABLE[t.clamp(min=0)].sum(),
    "confident": lambda y, t: (y * (y > 0)).sum() / (y > 0).sum(),
    "halves": lambda y, t: cross_entropy(y.chunk(2)[0].transpose(1, 2), t.chunk(2)[0]),
    "sum and Dice": lambda y, t: errors(y, t).sum() / 1e3 + y.square().sum() / y.sigmoid().sum(),
}


@pytest.mark.system
def test_masked_losses_that_cannot_be_weighted_are_refused():
    x, labels = batch(0)
    labels[:, 0] = 0
    labels[:, 1] = 1
    _, stage = both(Stack, x)
    accepted = []
    for name, loss_fn in UNWEIGHTED_LOSSES.items():
        with suppress(UnsupportedError):
            stage.step(x, labels, loss_fn)
            accepted.append(name)
    assert not accepted


@pytest.mark.system
def test_exact_losses_that_resemble_refused_ones_are_accepted():
    x, labels = batch(0)
    labels[:, 0] = 0
    alone, stage = both(Stack, x)
    count = (labels >= 0).sum().item()

    def sum_and_mean(y, t, parts=stage.microbatches):
        return tokens_loss(y, t, reduction="sum") / (count / parts) + squares(y, t)

    def weighted_and_mean(y, t, parts=stage.microbatches):
        return tokens_loss(y, t) * (t >= 0).sum() / (count / parts) + squares(y, t)

    def equal_selections(y, t, parts=None):
        first = y[:, 0][t[:, 0] == 0]
        return first.sum() / len(first)

    def own_count(y, t, parts=None):  # the remedy for a mask that the model computes
        return ((y * (y > 0)).sum((1, 2)) / (y > 0).sum((1, 2)).clamp(min=1)).mean()

    for loss_fn in (sum_and_mean, equal_selections, own_count, weighted_and_mean):
        expected = loss_fn(alone(x), labels, parts=1)
        expected.backward()
        torch.testing.assert_close(stage.step(x, labels, loss_fn), expected.detach())
    assert_same_gradients(stage, alone)


class SumAndMean(Stack):
    def forward(self, x, labels, average_count):
        y = super().forward(x)
        return Output(tokens_loss(y, labels, reduction="sum") / average_count + y.mean(), y)


def test_a_model_may_add_a_mean_to_a_sum_that_it_divides_itself():
    x, labels = batch(0)
    count = (labels >= 0).sum().item()
    inputs = {"x": x, "labels": labels, "average_count": count / (2 * hvd.size())}
    alone, stage = both(SumAndMean, inputs)
    expected = alone(x, labels, count).loss
    expected.backward()
    torch.testing.assert_close(stage.step(inputs), expected.detach())
    assert_same_gradients(stage, alone)


def counted_in_python(y, labels):
    return errors(y, labels).sum() / max(int((labels >= 0).sum().numpy()), 1)


class MaskedByHand(Stack):
    def forward(self, x, labels):
        y = super().forward(x)
        return Output(counted_in_python(y, labels), y)


def compiled(y, labels):
    return torch.compile(masked_mean, backend="aot_eager", fullgraph=True)(y, labels)


SPLIT_DEPENDENT = {
    "counted in Python": Style(loss=counted_in_python),
    "in the model": Style(MaskedByHand, own_loss, as_keywords),
    "sum": Style(loss=lambda y, t: y.square().sum()),
    "across samples": Style(loss=lambda y, t: y.var(0).mean()),
    "Dice": Style(loss=lambda y, t: (y.sigmoid() * (t > 0)[..., None]).sum() / y.sigmoid().sum()),
    "compiled": Style(loss=compiled),
}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] if number > 1 else [])
        for number, name in enumerate(SPLIT_DEPENDENT)
    ],
)
def test_a_loss_that_depends_on_the_split_is_refused(name, caplog):
    make, loss_fn, arrange, _ = SPLIT_DEPENDENT[name]
    x, target = arrange(*batch(0))
    alone, stage = both(make, x)
    calls, total = [], torch.zeros(())

    def counting(output, target):
        calls.append(1)
        total.add_(1)
        return loss_fn(output, target)

    if name == "sum":  # The script may have divided it by a count, so nothing is proven.
        assert not torch.allclose(stage.step(x, target, counting), loss_fn(call(alone, x), target))
        assert ("depends on the split" in caplog.text) == stage.has_result
    else:
        with pytest.raises(UnsupportedError, match="depends on the split"):
            stage.step(x, target, counting)
    assert len(calls) == total == stage.microbatches * stage.has_result


def test_a_loss_may_compare_the_samples_within_groups():
    def loss_fn(y, _):
        return torch.stack([pair.var(0).mean() for pair in y.split(2)]).mean()

    x, _ = batch(0)
    alone, stage = both(Stack, x)
    torch.testing.assert_close(stage.step(x, None, loss_fn), loss_fn(alone(x), None).detach())


def test_checking_the_loss_leaves_its_state_unchanged(caplog):
    x, _ = batch(0)
    _, stage = both(Stack, x)
    generator, queue, center = torch.Generator().manual_seed(0), torch.zeros(2**17), torch.zeros(2)
    expected = torch.Generator().manual_seed(0)

    def loss_fn(y, _):
        queue.add_(1)
        center.data.add_(1)
        return y.square().mean() * torch.rand((), generator=generator)

    stage.step(x, None, loss_fn)
    calls = stage.microbatches * stage.has_result
    for _ in range(calls):
        torch.rand((), generator=expected)
    assert queue[0] == center[0] == calls
    assert torch.equal(generator.get_state(), expected.get_state())
    assert ("it draws random numbers" in caplog.text) == stage.has_result
    assert "depends on the split" not in caplog.text


class Widening(Stack):
    def forward(self, x):
        return super().forward(x).repeat(1, 1, 100)


def test_outputs_that_are_too_large_to_check_are_not_kept(caplog, monkeypatch):
    x, _ = batch(0)
    for name in ("_KEPT_BYTES", "_HOST_BYTES"):
        monkeypatch.setattr(f"hpc_dl.torch.pipelining.loss_check.{name}", 10 * x.nbytes)
    alone, stage = both(Widening, x)
    torch.testing.assert_close(stage.step(x, None, squares), squares(alone(x), None).detach())
    assert ("the outputs of two micro-batches take" in caplog.text) == stage.has_result


@pytest.mark.parametrize("number", [lambda count: count, torch.Tensor.item], ids=["tensor", "int"])
def test_a_loss_that_weights_its_microbatches_is_not_weighted_twice(number):
    x, labels = batch(0)
    labels[:, 0] = 0
    mean_count = (labels >= 0).sum().item() / (2 * hvd.size())
    alone, stage = both(Stack, x)
    loss = stage.step(
        x, labels, lambda y, t: tokens_loss(y, t) * number((t >= 0).sum()) / mean_count
    )
    torch.testing.assert_close(loss, tokens_loss(alone(x), labels).detach())


def test_layers_can_be_frozen_and_unfrozen():
    x, _ = batch(0)

    def make():
        model = linears().requires_grad_(False)
        model[-1].requires_grad_(True)
        return model

    alone, stage = both(make, x)
    for trainable in (False, True, False):
        for model in (alone, stage.module):
            model[0].requires_grad_(trainable)
            model.zero_grad()
        squares(alone(x), None).backward()
        stage.step(x, None, squares)
        assert_same_gradients(stage, alone)


@pytest.mark.parametrize(
    ("fused", "in_loss"),
    [(False, False), (False, True), pytest.param(True, False, marks=pytest.mark.slow)],
)
def test_all_stages_skip_a_step_in_which_one_overflows(fused, in_loss):
    x, _ = batch(0)
    alone, stage = both(linears, x)
    scales = []
    for model in (alone, stage):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, fused=fused)
        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        for step in range(4):
            optimizer.zero_grad()
            if model is stage and in_loss:
                stage.step(x, x, lambda y, t, scaler=scaler: scaler.scale(mse_loss(y, t)))
            elif model is stage:
                stage.step(x, x, mse_loss, scaler=scaler)
            else:
                scaler.scale(mse_loss(alone(x), x)).backward()
            if step == 1 and (first := dict(model.named_parameters()).get("0.bias")) is not None:
                first.grad[0] = torch.inf
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
    assert scales == [65536, 32768, 32768, 65536] * 2
    own = dict(stage.named_parameters())
    torch.testing.assert_close(own, {name: alone.get_parameter(name) for name in own})


def test_a_compiled_loss_is_averaged_over_the_microbatches():
    x, labels = batch(0)
    labels = labels.clamp(min=0)
    alone, stage = both(Stack, x)
    loss = stage.step(x, labels, torch.compile(tokens_loss, backend="eager", fullgraph=True))
    torch.testing.assert_close(loss, tokens_loss(alone(x), labels).detach())


# --- random numbers -------------------------------------------------------------------------


class Dropping(nn.Linear):
    def forward(self, x):
        return super().forward(x) * nn.functional.dropout(torch.ones_like(x), 0.5)


class Denoiser(Stack):
    """Draws noise that the first stage adds and the last one needs, and recomputes its layers."""

    layer = staticmethod(lambda: Dropping(WIDTH, WIDTH))
    recomputes = False

    def forward(self, x):
        noise = torch.randn_like(x)
        x = x + noise
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=False) if self.recomputes else layer(x)
        return x, noise


def test_dropout_masks_are_independent_and_follow_the_global_seed(device):
    x, _ = batch(0, device, length=8)
    _, stage = both(Denoiser, x, device)
    masks, noises, gradients = [], [], []

    def loss_fn(output, _):
        noises.append(output[1].tolist())
        return mse_loss(*output)

    def step():
        stage.module.zero_grad()
        stage.step(x * 0, None, loss_fn)
        gradients.append([p.grad for p in stage.parameters()])

    layers = stage.module.layers
    hooks = [m.register_forward_hook(lambda _, __, y: masks.append(y == 0)) for m in layers]
    if hvd.rank() == 0:
        hooks.append(layers[0].register_forward_pre_hook(lambda _, x: added.append(x[0].tolist())))
    added = []
    torch.manual_seed(1)
    step()
    step()
    for hook in hooks:
        hook.remove()
    assert not any(isinstance(mask, FakeTensor) for mask in masks)
    everywhere = hvd.allgather_object({str(mask.tolist()) for mask in masks})
    assert len(set().union(*everywhere)) == 2 * depth() * stage.microbatches
    assert hvd.broadcast_object(added, 0) == hvd.broadcast_object(noises, hvd.size() - 1)
    assert len(set(hvd.allgather_object(torch.rand(1).item()))) == 1  # for the next batch
    torch.manual_seed(1)
    stage.module.recomputes = True
    step()
    torch.testing.assert_close(gradients[2], gradients[0])


def test_a_deterministic_model_leaves_the_global_generator_alone():
    x, _ = batch(0)
    _, stage = both(Stack, x)
    before = torch.get_rng_state()
    stage.step(x, None, squares)
    assert torch.equal(torch.get_rng_state(), before)


def test_hooks_for_logging_see_only_real_tensors(caplog):
    x, _ = batch(0)
    _, stage = both(
        lambda: nn.Sequential(*(m for layer in linears() for m in (layer, nn.Tanh()))), x
    )
    seen = []
    for module in stage.module:
        module.register_forward_hook(lambda _, args, output: seen.append((*args, output)))
    stage.step(batch(0, length=5)[0], None, squares)
    assert len(seen) == 4 * stage.microbatches
    assert {type(x) for tensors in seen for x in tensors} == {torch.Tensor}
    assert ("detach the tensor" in caplog.text) == (hvd.rank() > 0)


def test_hooks_from_before_the_split_see_only_real_tensors():
    x, _ = batch(0)
    torch.manual_seed(0)
    model, kinds, norms, outputs = linears(), set(), [], []
    alone = copy.deepcopy(model)
    seen = weakref.WeakSet()  # A snapshot does not roll this back.

    def observe(module, args, output):
        seen.add(type(output))
        kinds.add(type(args[0]))
        norms.append(output.norm().item())
        outputs.append(output.detach())

    for layer in model:
        layer.register_forward_hook(observe)
    for whole in (model, alone):
        whole[0].register_forward_hook(lambda _, __, y: 2 * y)
    stage = hvd.pipeline(model, microbatches=4, example_inputs=x)
    assert not kinds | {*norms, *outputs}
    torch.testing.assert_close(stage.step(x, None, squares), squares(alone(x), None).detach())
    assert sum(hvd.allgather_object(len(norms))) == 4 * depth()
    assert kinds | set(seen) == {torch.Tensor}


def test_a_hook_that_alters_values_sees_no_fake_tensors_in_a_step():
    x, _ = batch(0)
    torch.manual_seed(0)
    model, kinds = Stack(), set()
    alone = copy.deepcopy(model)

    def scale(module, args, output=None):
        kinds.update(map(type, (*args, args[0] if output is None else output)))
        return 0.9 * (args[0] if output is None else output)

    for layer in (*model.layers, *alone.layers):
        layer.register_forward_pre_hook(scale)
        layer.register_forward_hook(scale)
    stage = hvd.pipeline(model, split(), 4, example_inputs=x)
    kinds.clear()
    expected = squares(alone(x), None)
    expected.backward()
    torch.testing.assert_close(stage.step(x, None, squares), expected.detach())
    assert_same_gradients(stage, alone)
    assert kinds == {torch.Tensor}


def test_a_sequential_model_runs_without_fake_tensors(monkeypatch):
    alone, stage = both(linears, batch(0)[0])
    monkeypatch.setattr(FakeTensorMode, "dispatch", lambda *_: pytest.fail("a fake tensor"))
    x, _ = batch(0, length=5)
    torch.testing.assert_close(stage.step(x, None, squares), squares(alone(x), None).detach())


class Keeping(Stack):
    def forward(self, x):
        self.first = self.layers[0](x)
        x = self.first
        for layer in self.layers[1:]:
            x = layer(x)
        return x


def test_a_stored_tensor_of_another_stage_refuses_to_be_read():
    x, _ = batch(0)
    alone, stage = both(Keeping, x)
    stage.step(x, None, squares)
    kept = stage.module.first.detach()
    if hvd.rank() == 0:
        torch.testing.assert_close(kept, alone.layers[0](x[-2:]))
        return
    for read in (kept.mean, kept.tolist, lambda: x[:2] + kept, lambda: float(kept[0, 0, 0])):
        with pytest.raises(OptionError, match="on another rank"):
            read()


RECORDED = []


class Recording(Stack):
    def __init__(self):
        super().__init__()
        self.history = {"outputs": deque()}

    def forward(self, x):
        y = super().forward(x)
        RECORDED.append(y)
        self.history["outputs"].append(y)
        return y


def test_tracing_leaves_no_fake_tensors_behind():
    RECORDED.clear()
    _, stage = both(Recording, batch(0)[0])
    assert not RECORDED
    stage.step(batch(0, length=5)[0], None, squares)
    for kept in (RECORDED, stage.module.history["outputs"]):
        assert list(map(type, kept)) == [torch.Tensor] * stage.microbatches * stage.has_result


# --- memory ---------------------------------------------------------------------------------


def test_no_received_tensor_outlives_its_step():
    _, stage = both(linears, batch(0)[0])
    seen = []
    for layer in stage.module:
        layer.register_forward_pre_hook(
            lambda _, x: seen.append(weakref.ref(x[0].untyped_storage()))
        )
    gc.disable()
    try:
        for length in range(1, 5):
            stage.step(batch(0, length=length)[0], None, squares)
    finally:
        gc.enable()
    assert seen
    assert not any(ref() is not None for ref in seen)


# --- refusals, which all ranks raise --------------------------------------------------------


class Storing(nn.Linear):
    penalty = 0.0

    def forward(self, x):
        y = super().forward(x)
        self.penalty = y.square().mean()
        return y


class StoredPenalty(Stack):
    layer = staticmethod(lambda: Storing(WIDTH, WIDTH))

    def forward(self, x):
        x = super().forward(x)
        return x, sum(layer.penalty for layer in self.layers), self.layers[-1].weight.sum()


class Sharing(nn.Linear):
    def forward(self, x, shared):
        return super().forward(x) + shared.__dict__.setdefault("first", x * self.bias)


class SharedState(Stack):
    layer = staticmethod(lambda: Sharing(WIDTH, WIDTH))

    def forward(self, x):
        shared = type("Shared", (), {})()
        for layer in self.layers:
            x = layer(x, shared)
        return x


class Accumulating(Stack):
    def forward(self, x):
        total = torch.zeros_like(x)
        for layer in self.layers:
            total += layer(total + x)
        return total


@pytest.fixture
def _stages():
    if hvd.size() == 1:
        pytest.skip("a single stage can compute everything")


@pytest.mark.usefixtures("_stages")
def test_a_loss_that_needs_what_the_last_stage_lacks_is_refused():
    x, _ = batch(0)
    alone, stage = both(StoredPenalty, x)
    first = stage.module.layers[0]
    for loss_fn, reason in [
        (lambda y, _: y[0].mean() + y[1], "'layers.0' passes on through a hook, an attribute"),
        (lambda y, _: y[0].mean() + first.penalty, "attribute of a layer that is on another rank"),
        (lambda y, _: y[0].mean() + first.bias.sum(), "a parameter or an attribute"),
    ]:
        with pytest.raises((OptionError, UnsupportedError), match=reason):
            stage.step(x, None, loss_fn)
    with pytest.raises(OptionError, match="uses a parameter"):
        stage.evaluate(x, None, lambda y, _: y[0].mean() + first.bias.sum())
    loss = stage.step(x, None, lambda y, _: y[0].mean() + y[2])
    torch.testing.assert_close(loss, (alone(x)[0].mean() + alone(x)[2]).detach())


@pytest.mark.usefixtures("_stages")
def test_a_loss_that_needs_what_a_hook_collects_in_another_stage_is_refused():
    x, _ = batch(0)
    model, collected = linears(), {"terms": []}
    model[0].register_forward_hook(lambda _, __, y: collected["terms"].append(y.square().mean()))
    stage = hvd.pipeline(model, split(), 4, example_inputs=x)
    assert collected == {"terms": []}
    collected["terms"] = []
    with pytest.raises(UnsupportedError, match="a forward hook stores it"):
        stage.step(x, None, lambda y, _: y.mean() + sum(collected["terms"]))


@pytest.mark.usefixtures("_stages")
@pytest.mark.parametrize("make", [linears, Stack])
def test_a_loss_that_needs_what_a_later_hook_collects_is_refused(make):
    x, _ = batch(0)
    _, stage = both(make, x)
    terms = []
    for layer in getattr(stage.module, "layers", stage.module):
        layer.register_forward_hook(lambda _, __, y: terms.append(y.square().mean()))

    def loss_fn(y, _):
        loss = y.mean() + sum(terms)
        terms.clear()
        return loss

    with pytest.raises(UnsupportedError, match="a forward hook stores it"):
        stage.step(x, None, loss_fn)


class StoredLoss(StoredPenalty):
    def forward(self, x):
        y, penalty, _ = super().forward(x)
        return {"loss": y.mean() + penalty, "logits": y}


class Selecting(nn.Linear):
    def forward(self, x):
        y = super().forward(x).reshape(-1, WIDTH)
        return y[y[:, 0] > 0]


class Selective(Stack):
    layer = staticmethod(lambda: Selecting(WIDTH, WIDTH))


class SkippedInEvaluation(Stack):
    def forward(self, x):
        return super().forward(x) if self.training else self.layers[0](x)


@pytest.mark.usefixtures("_stages")
def test_a_model_that_cannot_be_evaluated_is_reported_before_training(caplog):
    _, stage = both(SkippedInEvaluation, batch(0)[0])
    assert ("after eval(), a batch like example_inputs" in caplog.text) == (hvd.rank() == 0)
    assert all(module.training for module in stage.module.modules())


@pytest.mark.usefixtures("_stages")
@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (SharedState, "'layers.0' passes on through"),
        (Accumulating, "no stage can begin with"),
        (StoredLoss, "the model's loss cannot be computed"),
        (Selective, "depends on its input's values"),
    ],
)
def test_data_that_bypasses_the_arguments_of_layers_is_refused(make, reason):
    with pytest.raises(OptionError, match=reason):
        both(make, batch(0)[0])


@pytest.mark.usefixtures("_stages")
def test_stages_with_different_batches_are_refused():
    _, stage = both(Stack, batch(0)[0])
    x, _ = batch(0, length=LENGTH + hvd.rank())
    with pytest.raises(MismatchError, match=r"rank 1: \d+ of \[\(2, 4, 6\)\]"):
        stage.step(x, None, squares)


class Saving(Stack):
    def save_pretrained(self, folder, state_dict=None):
        torch.save(state_dict or self.state_dict(), folder / "model.pt")


@pytest.mark.usefixtures("_stages")
def test_save_pretrained_saves_all_stages_or_nothing(tmp_path):
    alone, stage = both(Saving, batch(0)[0])
    with pytest.raises(UnsupportedError, match="of the pipeline itself"):
        stage.module.save_pretrained(tmp_path)
    with pytest.raises(CheckpointError, match="missing"):
        stage.save_pretrained(tmp_path / "missing")
    stage.save_pretrained(tmp_path)
    if hvd.rank() == 0:
        torch.testing.assert_close(torch.load(tmp_path / "model.pt"), dict(alone.state_dict()))


# --- Transformers ---------------------------------------------------------------------------


def language_model(kind, **options):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    sizes |= {"num_key_value_heads": 2, "num_hidden_layers": depth(), "vocab_size": 16}
    config = transformers.AutoConfig.for_model(kind, tie_word_embeddings=False, **sizes, **options)
    return transformers.AutoModelForCausalLM.from_config(config)


def text_batch():
    ids = torch.randint(0, 16, (4 * hvd.size(), 5), generator=torch.Generator().manual_seed(0))
    labels, mask = ids.clone(), torch.ones_like(ids)
    labels[:2] = labels[2, 3:] = -100
    mask[2, 3:] = 0
    encoding = pytest.importorskip("transformers").BatchEncoding
    return encoding({"input_ids": ids, "attention_mask": mask, "labels": labels})


@pytest.mark.parametrize("kind", ["llama", "mixtral", "gpt2", "pretrained", "bfloat16"])
def test_language_models_train_and_are_saved_like_one_process(kind, tmp_path, caplog):
    auto = pytest.importorskip("transformers").AutoModelForCausalLM
    folder = hvd.broadcast_object(str(tmp_path))
    makers = {
        "gpt2": lambda: language_model(kind, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0),
        "pretrained": lambda: auto.from_pretrained(folder),
        "bfloat16": lambda: language_model("llama").to(torch.bfloat16),
    }
    if hvd.rank() == 0:
        language_model("llama").save_pretrained(folder)
    hvd.barrier()
    x = text_batch()
    x["output_hidden_states"] = True
    alone, stage = both(makers.get(kind, lambda: language_model(kind)), x)

    def loss_fn(output, _):
        return output.loss + output.hidden_states[1].float().square().mean()

    expected = loss_fn(alone(**x), None)
    expected.backward()
    tolerance = {"rtol": 0.02, "atol": 0.02} if kind == "bfloat16" else {}
    torch.testing.assert_close(stage.step(x, None, loss_fn), expected.detach(), **tolerance)
    if not tolerance:
        assert_same_gradients(stage, alone)
    torch.testing.assert_close(stage.evaluate(x, None, loss_fn), expected.detach(), **tolerance)
    assert "pipeline: the loss" not in caplog.text, caplog.text
    stage.save_pretrained(f"{folder}/saved")
    saved = auto.from_pretrained(f"{folder}/saved").to(alone.dtype)
    torch.testing.assert_close(saved.state_dict(), alone.state_dict())


@pytest.mark.usefixtures("_stages")
def test_attention_maps_of_other_stages_are_not_silently_missing():
    x = {**text_batch(), "output_attentions": True}
    alone, stage = both(lambda: language_model("llama", attn_implementation="eager"), x)
    with pytest.raises(UnsupportedError, match="output_attentions"):
        stage.step(x, None, lambda output, _: output.attentions[0].mean())
    torch.testing.assert_close(stage.evaluate(x, None, own_loss), alone(**x).loss.detach())
