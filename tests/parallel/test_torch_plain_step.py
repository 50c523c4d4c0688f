"""A step that deviates after many plain ones ends exactly as if none had been plain."""

import copy
import gc
import sys
import weakref
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from waiting import is_freed

import hpc_dl.torch as hvd
from hpc_dl.compress import only
from hpc_dl.errors import HpcDlError
from hpc_dl.sync import Reducer
from hpc_dl.torch.sync import plain_step
from hpc_dl.torch.sync.plain_step import PlainStep

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(2, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

STEADY_STEPS = 100
#: The buckets are planned in the first step, and the third can be plain.
FEW_STEPS = 3
LAYERS = 6
WIDTH = 4


@pytest.fixture(autouse=True)
def _world(device, monkeypatch):
    """Put about two layers into each bucket, and send the buckets during backward."""
    hvd.init()
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.BUCKET_BYTES", 160)
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 160)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)


class Run:
    """A model whose layers can run in any order, and its optimizer."""

    def __init__(self, device, layers=LAYERS, **options):
        torch.manual_seed(0)
        self.device = device
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(layers)).to(device)
        self.parameters = list(self.layers.parameters())
        self._initial = copy.deepcopy(self.layers.state_dict())
        self.optimizer = self.wrap(self.parameters, **options)
        self.data = torch.Generator().manual_seed(hvd.rank())
        self.seen = []
        """What the script has observed, apart from the weights."""

    def restart(self):
        """Return to the first weights and batch, so that a control needs only a few steps."""
        self.layers.load_state_dict(self._initial)
        self.data.manual_seed(hvd.rank())

    def wrap(self, parameters, **options):
        sgd = torch.optim.SGD(parameters, lr=0.01, foreach=True)
        return hvd.DistributedOptimizer(sgd, **options)

    def loss(self, layers=None):
        x = torch.randn(2, WIDTH, generator=self.data).to(self.parameters[0])
        for layer in self.layers if layers is None else layers:
            x = layer(x)
        return (x - 1).square().mean()

    def step(self, layers=None, **options):
        self.optimizer.zero_grad()
        self.loss(layers).backward(**options)
        self.update()

    def update(self):
        """Record the gradients, which must be final when backward returns, and apply them."""
        self.seen.append([p.grad if p.grad is None else p.grad.tolist() for p in self.parameters])
        self.optimizer.step()

    def steady_steps(self, count):
        for _ in range(count):
            self.optimizer.zero_grad()
            self.loss().backward()
            self.optimizer.step()


def skip_a_layer(run):
    run.step([*run.layers[:2], *run.layers[3:]])


def skip_the_last_layer(run):
    run.step(run.layers[:-1])


def reach_one_gradient_within_a_bucket(run):
    run.step(inputs=[run.layers[2].bias])


def reverse_the_layers(run):
    run.step(run.layers[::-1])


def swap_two_layers(run):
    run.step([run.layers[i] for i in (0, 1, 3, 2, 4, 5)])


def use_a_layer_twice(run):
    run.step([*run.layers, run.layers[1]])


def skip_backward(run):
    run.optimizer.zero_grad()
    run.update()


def keep_zeroed_gradients(run):
    run.optimizer.zero_grad(set_to_none=False)
    run.loss().backward()
    run.update()


def keep_one_old_gradient(run):
    for p in run.parameters[:5] + run.parameters[6:]:
        p.grad = None
    run.loss().backward()
    run.update()


def assign_a_gradient_first(run):
    run.optimizer.zero_grad()
    run.parameters[4].grad = torch.ones_like(run.parameters[4])
    run.loss().backward()
    run.update()


def change_gradients_in_hooks(run):
    def double(p):
        p.grad = 2 * p.grad

    # The first gradient keeps its plain hook, so that the step begins as a plain one.
    hooks = [p.register_post_accumulate_grad_hook(double) for p in run.parameters[:-2]]
    hooks += [p.register_hook(lambda grad: grad + 1) for p in run.parameters]
    run.step()
    run.step()
    for hook in hooks:
        hook.remove()


def drop_a_gradient_in_a_hook(run):
    p = run.layers[2].bias
    with p.register_post_accumulate_grad_hook(lambda p: setattr(p, "grad", None)):
        run.step()


def make_a_gradient_sparse(run):
    p = run.layers[2].bias
    with p.register_post_accumulate_grad_hook(lambda p: setattr(p, "grad", p.grad.to_sparse())):
        run.optimizer.zero_grad()
        run.loss().backward()
    run.seen.append(p.grad.to_dense().tolist())
    p.grad = p.grad.to_dense()
    run.update()


def checkpointed(layer, is_reentrant):
    return lambda x: checkpoint(layer, x.requires_grad_(), use_reentrant=is_reentrant)


def recompute_activations(run):
    run.step([checkpointed(layer, False) for layer in run.layers])


def recompute_all_reentrantly(run):
    run.step([checkpointed(layer, True) for layer in run.layers])


def recompute_one_reentrantly(run):
    run.step([*run.layers[:2], checkpointed(run.layers[2], True), *run.layers[3:]])


def create_a_graph(run):
    run.step(create_graph=True)


def compile_the_model(run):
    run.step([torch.compile(nn.Sequential(*run.layers), backend="aot_eager")])


def compile_backward(run):
    run.optimizer.zero_grad()
    loss = run.loss()
    with torch._dynamo.compiled_autograd._enable(torch.compile(backend="eager")):
        loss.backward()
    run.update()


def change_strides(run):
    weight = run.layers[2].weight
    weight.data = weight.data.t().contiguous().t()
    run.step()


def convert_and_convert_back(run):
    run.layers.double().float()
    run.step()


def fail_in_backward(run):
    run.optimizer.zero_grad()
    with run.layers[1].weight.register_hook(lambda _: 1 / 0), suppress(ZeroDivisionError):
        run.loss().backward()
    run.optimizer.step()


def accumulate(run):
    run.optimizer.set_backward_passes_per_step(2)
    two_passes(run)
    run.optimizer.set_backward_passes_per_step(1)


def two_passes(run):
    run.optimizer.zero_grad()
    run.loss().backward()
    run.loss().backward()
    run.update()


def retain_the_graph(run):
    run.optimizer.zero_grad()
    loss = run.loss()
    loss.backward(retain_graph=True)
    loss.backward()
    run.update()


def second_pass_within_a_bucket(run):
    run.optimizer.zero_grad()
    run.loss().backward()
    run.loss().backward(inputs=[run.layers[2].bias])
    run.update()


def discard_a_pass(run):
    run.loss().backward()
    run.layers.zero_grad()
    run.loss().backward()
    run.update()


def add_to_a_sent_gradient(run):
    """A late layer also runs early, where a nested backward pass reaches it again."""
    with pytest.raises(HpcDlError, match="was computed 2 times"):
        run.step([run.layers[0], checkpointed(run.layers[4], True), *run.layers[1:]])
    run.optimizer.synchronize()
    run.optimizer.zero_grad()


def convert_the_model(run):
    run.layers.double()
    run.step()


def freeze_a_layer(run):
    run.layers[2].requires_grad_(False)
    run.step()
    run.step()
    run.layers[2].requires_grad_(True)


def add_a_layer(run):
    run.layers.append(nn.Linear(WIDTH, WIDTH).to(run.device))
    run.parameters = list(run.layers.parameters())
    run.optimizer.add_param_group({"params": run.parameters[-2:]})
    run.step()


def count_samples(run):
    run.optimizer.count_samples(1 + hvd.rank())
    run.step()


def share_with_another_optimizer(run):
    first = run.optimizer
    run.optimizer = run.wrap(run.parameters[:6])
    run.step()
    run.optimizer = first


def replace_the_optimizer(run):
    run.optimizer = run.wrap(run.parameters)
    gc.collect()
    run.step()


def shard_the_optimizer(run):
    run.optimizer = run.wrap(run.parameters, shard="optimizer")
    run.steady_steps(1)


def join(run):
    run.steady_steps(2 * hvd.rank())
    hvd.broadcast_parameters(run.layers.state_dict(), hvd.join())


#: The deviations that one rank may make alone.
LOCAL = [
    skip_a_layer,
    skip_the_last_layer,
    reach_one_gradient_within_a_bucket,
    reverse_the_layers,
    swap_two_layers,
    use_a_layer_twice,
    skip_backward,
    keep_zeroed_gradients,
    keep_one_old_gradient,
    assign_a_gradient_first,
    change_gradients_in_hooks,
    make_a_gradient_sparse,
    recompute_activations,
    recompute_all_reentrantly,
    recompute_one_reentrantly,
    create_a_graph,
    change_strides,
    convert_and_convert_back,
    fail_in_backward,
]
COMPILED = [compile_the_model, compile_backward]
COLLECTIVE = [
    accumulate,
    drop_a_gradient_in_a_hook,
    two_passes,
    retain_the_graph,
    second_pass_within_a_bucket,
    discard_a_pass,
    add_to_a_sent_gradient,
    convert_the_model,
    freeze_a_layer,
    add_a_layer,
    count_samples,
    share_with_another_optimizer,
    replace_the_optimizer,
    shard_the_optimizer,
    join,
]


def count_plain_copies(patch):
    """Return a list that gets an entry whenever the plain path copies a batch."""
    copies = []
    original = plain_step._Batch.copy
    patch.setattr(plain_step._Batch, "copy", lambda self: copies.append(None) or original(self))
    return copies


def outcome(device, deviate, steady_steps, is_plain, **options):
    """Return all that a script sees of a run in which ``deviate`` takes some steps."""
    with pytest.MonkeyPatch.context() as patch:
        copies = count_plain_copies(patch)
        if not is_plain:
            patch.setattr(PlainStep, "enter", lambda self: None)
        run = Run(device, **options)
        run.steady_steps(steady_steps)
        run.restart()
        copies.clear()
        run.step()
        assert bool(copies) == is_plain
        deviate(run)
        run.steady_steps(3)
    return run.seen, [p.tolist() for p in run.parameters]


def assert_same_on_both_paths(device, deviate, steady_steps, **options):
    plain = outcome(device, deviate, steady_steps, is_plain=True, **options)
    assert plain == outcome(device, deviate, FEW_STEPS, is_plain=False, **options)
    weights = plain[1]
    assert hvd.allgather_object(weights) == [weights] * hvd.size()


@pytest.fixture(params=[FEW_STEPS, pytest.param(STEADY_STEPS, marks=pytest.mark.slow)])
def steady_steps(request):
    return request.param


def on_all_ranks_and_then_on_one(deviation):
    def deviate(run):
        deviation(run)
        run.steady_steps(3)
        if hvd.rank() == 1:
            deviation(run)
        else:
            run.steady_steps(2 if deviation is change_gradients_in_hooks else 1)

    return deviate


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph=True")
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # Dynamo reads that of every input.
@pytest.mark.parametrize(
    "deviation", [*LOCAL, *(pytest.param(x, marks=pytest.mark.slow) for x in COMPILED)]
)
def test_a_deviation_of_all_ranks_or_of_one(deviation, steady_steps, device):
    assert_same_on_both_paths(device, on_all_ranks_and_then_on_one(deviation), steady_steps)


@pytest.mark.parametrize("deviation", COLLECTIVE)
def test_a_deviation_that_all_ranks_must_make(deviation, steady_steps, device):
    assert_same_on_both_paths(device, deviation, steady_steps)


def test_several_deviations_follow_each_other_after_many_steps(device):
    def deviate(run):
        on_all_ranks_and_then_on_one(skip_a_layer)(run)
        for deviation in (reverse_the_layers, join, two_passes):
            run.steady_steps(FEW_STEPS)
            deviation(run)

    assert_same_on_both_paths(device, deviate, STEADY_STEPS)


@pytest.mark.parametrize(
    "options",
    [
        {"compression": "bf16"},
        {"compression": [only("*", "int8:unchecked=true", min_bytes=0)]},
        {"gradient_predivide_factor": 4.0},
        {"op": hvd.Sum},
        {"groups": 1},
    ],
    ids=["bf16", "int8", "predivide", "sum", "one bucket"],
)
def test_options_have_plain_steps_too(options, device):
    deviate = on_all_ranks_and_then_on_one(skip_a_layer)
    assert_same_on_both_paths(device, deviate, FEW_STEPS, **options)


def test_plain_steps_equal_those_of_one_process(device):
    run = Run(device)
    run.steady_steps(10)
    alone = [Run(device) for _ in range(hvd.size())]
    layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)).to(device)
    layers.load_state_dict(alone[0].layers.state_dict())
    optimizer = torch.optim.SGD(layers.parameters(), lr=0.01)
    for rank, other in enumerate(alone):
        other.data.manual_seed(rank)
    for _ in range(10):
        optimizer.zero_grad()
        torch.stack([other.loss(layers) for other in alone]).mean().backward()
        optimizer.step()
    torch.testing.assert_close(run.layers.state_dict(), layers.state_dict())


@pytest.mark.parametrize("deviation", [Run.step, swap_two_layers, reverse_the_layers, skip_a_layer])
def test_both_paths_fill_each_bucket_at_the_same_gradient(deviation, device, monkeypatch):
    """Otherwise ranks on different paths could order other collectives of backward differently."""

    def events(is_plain):
        seen = []
        ready = Reducer.ready

        def spy(self, bucket, count):
            ready(self, bucket, count)
            if self._pending[bucket] == 0:
                seen.append(f"bucket {bucket}")

        def deviate(run):
            hooks = [p.register_hook(lambda _: seen.append("gradient")) for p in run.parameters]
            with monkeypatch.context() as patch:
                patch.setattr(Reducer, "ready", spy)
                deviation(run)
            for hook in hooks:
                hook.remove()

        outcome(device, deviate, FEW_STEPS, is_plain)
        return seen

    plain = events(is_plain=True)
    assert "bucket 1" in plain
    assert plain == events(is_plain=False)


def test_steps_become_plain_again_after_a_deviation(device, monkeypatch):
    run = Run(device)
    copies = count_plain_copies(monkeypatch)
    counts = []
    for step in (Run.step,) * 3 + (skip_the_last_layer, Run.step, Run.step):
        copies.clear()
        step(run)
        counts.append(len(copies))
    assert counts == [0, 0, 3, 0, 0, 3]


@pytest.mark.parametrize("compression", ["none", "bf16"])
def test_python_calls_do_not_depend_on_the_number_of_gradients(compression, device):
    package = str(Path(plain_step.__file__).parents[1])

    def calls(layers):
        """Count the calls of the torch adapter's functions, and the calls that they make."""
        run = Run(device, layers, groups=2, compression=compression)
        run.steady_steps(12)
        counted = Counter()

        def note(frame, event, _):
            files = frame.f_code.co_filename, frame.f_back.f_code.co_filename
            if event == "call" and any(file.startswith(package) for file in files):
                counted[frame.f_code.co_qualname] += 1

        with torch.autograd.set_multithreading_enabled(False):
            sys.setprofile(note)
            try:
                run.steady_steps(1)
            finally:
                sys.setprofile(None)
        return counted

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 1 << 20)
        # How many timed steps have completed depends on the pace of the device.
        patch.setattr("hpc_dl.torch.sync.device_clock.DeviceClock._report", lambda *_: None)
        few = calls(4)
        many = calls(40)
    assert many == few
    assert few["PlainStep._send"] == 2


def test_a_deleted_optimizer_leaves_neither_its_buckets_nor_a_growing_queue(device):
    run = Run(device)
    run.steady_steps(4)
    queue = run.optimizer._synchronizer._ready
    reduction = weakref.ref(run.optimizer._synchronizer.reduction)
    del run.optimizer
    assert is_freed(reduction)
    run.loss().backward(inputs=run.parameters[:4])
    assert not queue
