"""Training loops with several backward passes before a step, against one process and DDP."""

import random
import re
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.utils.checkpoint import checkpoint

import hpc_dl.torch as hvd
from hpc_dl.compress import only
from hpc_dl.errors import HpcDlError, MismatchError, UnsupportedError

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(2, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch):
    """Send several buckets during backward."""
    hvd.init()
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.BUCKET_BYTES", 128)
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 128)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)


class Unfused(hvd.Compressor):
    """A compressor of Horovod's kind, whose gradients are reduced one at a time."""


def compressed(spec):
    return {"compression": [only("*", spec, min_bytes=0, min_ndim=0)]}


CLEARS = {
    "optimizer": lambda net, optimizer: optimizer.zero_grad(),
    "optimizer in place": lambda net, optimizer: optimizer.zero_grad(set_to_none=False),
    "model": lambda net, optimizer: net.zero_grad(),
    "model in place": lambda net, optimizer: net.zero_grad(set_to_none=False),
    "data": lambda net, _: [p.grad.data.zero_() for p in net.parameters() if p.grad is not None],
}
OPTIONS = {
    "plain": {},
    "two passes": {"backward_passes_per_step": 2},
    "predivided": {"gradient_predivide_factor": 4.0},
    "unfused": {"compression": Unfused},
    "weighted": {"is_weighted": True},
    "fp16": {"compression": "fp16"},
    "topk": compressed("topk:ratio=1.0"),
}
TOLERANCES = {"fp16": 2e-3, "topk": 1e-5}


class Run:
    """Two models, ``a`` and ``b``, that train on this rank's rows, or on all as the control."""

    def __init__(self, is_control, clear="optimizer", device="cpu", is_weighted=False, **options):
        torch.manual_seed(0)
        self.is_control, self.device, self._clear = is_control, device, CLEARS[clear]
        self.rows = [2 + rank * is_weighted for rank in range(hvd.size())]
        self._factor = 1 / hvd.size() if options.get("op") is hvd.Sum and not is_control else 1
        nets = [nn.Sequential(*(nn.Linear(3, 3) for _ in range(3))) for _ in range(2)]
        self.a, self.b = self.nets = nn.ModuleList(nets).to(device, torch.float64)
        self.optimizers = {net: torch.optim.SGD(net.parameters(), 0.1) for net in nets}
        for net in () if is_control else nets:
            self.optimizers[net] = hvd.DistributedOptimizer(self.optimizers[net], **options)
            if is_weighted:
                self.optimizers[net].count_samples(self.rows[hvd.rank()])

    def loss(self, *layers):
        x = torch.randn(sum(self.rows), 3, dtype=torch.float64)
        x = (x if self.is_control else x.split(self.rows)[hvd.rank()]).to(self.device)
        for layer in layers:
            x = layer(x).tanh()
        return (x - 1).square().mean() * self._factor

    def clear(self, net):
        self._clear(net, self.optimizers[net])

    def step(self, net, clips=False):
        if clips:
            clip_grad_norm_(net.parameters(), 0.5)
        self.optimizers[net].step()


def accumulation(run):
    run.clear(run.a)
    for _ in range(3):
        run.loss(run.a).backward()
    run.step(run.a, clips=True)


def gan(run):
    run.clear(run.b)
    run.loss(run.b).backward()
    run.loss(run.a, torch.detach, run.b).backward()
    run.step(run.b, clips=True)
    run.clear(run.a)
    run.loss(run.a, run.b).backward()
    run.step(run.a)


def twin_critics(run):
    """Each critic has its own loss, and the actor is updated twice through both."""
    run.clear(run.b)
    run.loss(run.b[:1]).backward()
    run.loss(run.b[1:]).backward()
    run.step(run.b)
    for _ in range(2):
        run.clear(run.a)
        run.loss(run.a, run.b).backward()
        run.step(run.a)


def heads(run):
    run.clear(run.a)
    for head in run.a[1:]:
        run.loss(run.a[0], head).backward()
    run.step(run.a, clips=True)


def branches(run):
    """The ranks use different heads in each pass."""

    def routed(number, x):
        parts = enumerate(x.split(run.rows)) if run.is_control else [(hvd.rank(), x)]
        return torch.cat([run.a[1 + rank * number % 2](part) for rank, part in parts])

    run.clear(run.a)
    for number in range(3):
        run.loss(run.a[0], partial(routed, number)).backward()
    run.step(run.a, clips=True)


def frozen_for_one_pass(run):
    run.clear(run.a)
    run.loss(run.a).backward()
    with_gradient = run.a[1].requires_grad_(False)
    run.loss(run.a).backward()
    with_gradient.requires_grad_(True)
    run.step(run.a)


def checkpointed(run):
    run.clear(run.a)
    for _ in range(3):
        last = partial(checkpoint, run.a[1:], use_reentrant=True)
        run.loss(run.a[0], last).backward()
    run.step(run.a, clips=True)


def assert_like_one_process(loop, *arguments, tolerance=1e-10, iterations=3, **options):
    states = []
    for is_control in (True, False):
        run = Run(is_control, *arguments, **options)
        for _ in range(iterations):
            loop(run)
        states.append(run.nets.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=tolerance)


@pytest.mark.parametrize(
    "option", ["plain", *(pytest.param(x, marks=pytest.mark.slow) for x in list(OPTIONS)[1:])]
)
@pytest.mark.parametrize(
    "loop",
    [
        accumulation,
        gan,
        twin_critics,
        pytest.param(heads, marks=pytest.mark.slow),
        pytest.param(branches, marks=pytest.mark.slow),
        pytest.param(frozen_for_one_pass, marks=pytest.mark.slow),
        checkpointed,
    ],
)
def test_common_loops_train_like_one_process(loop, option, device):
    for clear in CLEARS:
        tolerance = TOLERANCES.get(option, 1e-10)
        assert_like_one_process(loop, clear, device, tolerance=tolerance, **OPTIONS[option])


def random_loop(seed, run, steps=8):
    """Take steps of random passes through random layers, and discard some of the gradients."""
    draw, layers = random.Random(seed), [*run.a, *run.b]
    for _ in range(steps):
        net = draw.choice([run.a, run.b])
        CLEARS[draw.choice(list(CLEARS))](net, run.optimizers[net])
        for _ in range(draw.randint(1, 4)):
            run.loss(draw.choice(net), *draw.sample(layers, draw.choice([0, 0, 2, 6]))).backward()
        if draw.random() < 0.8:
            run.step(net)


@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 13), marks=pytest.mark.slow)])
def test_random_loops_train_like_one_process(seeds, option, device):
    options = {"tolerance": TOLERANCES.get(option, 1e-10), **OPTIONS[option]}
    for seed in seeds:
        print("seed", seed)
        assert_like_one_process(partial(random_loop, seed), device=device, iterations=1, **options)


@pytest.mark.slow
@pytest.mark.parametrize("passes", [1, 4])
@pytest.mark.parametrize(
    "options", [{"op": hvd.Sum}, {"shard": "optimizer"}, {"shard": "gradients"}]
)
def test_random_loops_are_right_or_refused_by_name(options, passes):
    refusals = []
    for seed in range(20):
        print("seed", seed)
        loop = partial(random_loop, seed, steps=2)
        try:
            assert_like_one_process(loop, iterations=1, backward_passes_per_step=passes, **options)
        except HpcDlError as error:
            refusals.append(str(error))
    assert [x for x in refusals if not re.search("op=Sum|shard=", x)] == []


def critics_alone(run):
    run.clear(run.b)
    for layer in run.b:
        run.loss(layer).backward()
    run.step(run.b)


@pytest.mark.parametrize(
    "clear", ["optimizer", pytest.param("model in place", marks=pytest.mark.slow)]
)
def test_a_delayed_actor_may_pass_through_twin_critics(clear):
    def loop(run):
        for _ in range(3):
            critics_alone(run)
        run.loss(run.b).backward()

    assert_like_one_process(loop, clear, iterations=5)


def one_loss(run):
    run.clear(run.b)
    run.loss(run.b).backward()
    run.step(run.b)


def discarded_batch(run):
    run.clear(run.b)
    run.loss(run.b[1:]).backward()
    critics_alone(run)


def penalty(run):
    """A further loss passes through all critics."""
    run.clear(run.b)
    for layers in (*run.b, run.b):
        run.loss(layers).backward()
    run.step(run.b)


@pytest.mark.parametrize("warm_up", [critics_alone, one_loss])
@pytest.mark.parametrize(
    "later",
    [
        twin_critics,
        pytest.param(discarded_batch, marks=pytest.mark.slow),
        penalty,
        pytest.param(partial(random_loop, 0), marks=pytest.mark.slow),
    ],
)
def test_a_loop_may_start_in_any_step(warm_up, later, device):
    def loop(start, run):
        for _ in range(start):
            warm_up(run)
        for _ in range(3):
            later(run)

    for start, clear in [(2, "optimizer"), (12, "optimizer"), (12, "model in place")]:
        assert_like_one_process(partial(loop, start), clear, device, iterations=1)


@pytest.mark.parametrize(
    "options",
    [{}, pytest.param({"op": hvd.Sum}, marks=pytest.mark.slow), {"backward_passes_per_step": 2}],
)
@pytest.mark.parametrize("synchronizes", [False, True])
def test_a_scaler_sees_the_overflow_of_a_gradient_that_backward_left_local(options, synchronizes):
    def loop(run):
        scaler, optimizer = torch.amp.GradScaler("cpu"), run.optimizers[run.a]
        for step in range(16):
            run.clear(run.a)
            for number, layer in enumerate(run.a):
                overflows = number and step % 7 == 0 and (run.is_control or hvd.rank() == 1)
                scaler.scale(run.loss(layer) * (torch.inf if overflows else 1)).backward()
            if step % 2:
                scaler.unscale_(optimizer)
                if synchronizes and not run.is_control:
                    optimizer.synchronize()
                clip_grad_norm_(run.a.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()

    assert_like_one_process(loop, "model", iterations=1, **options)


@pytest.mark.parametrize("sparse", [pytest.param(False, marks=pytest.mark.slow), True])
def test_each_pass_leaves_the_gradients_of_ddp(sparse, tmp_path):
    # With torch 2.5, the sparse case has hung on a busy machine, and the cause is not confirmed.
    # If it recurs, look for a rank that is freeing `ddp`: until pytorch/pytorch#154976, the group's
    # destructor joined Gloo's threads with the GIL held, which they need to free a tensor. That
    # would also defeat `prevent_ddp_deadlock`. The DDP half alone did not hang in 100 rounds on two
    # ranks that shared a busy core.
    def make():
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(9, 3, sparse=sparse), nn.Linear(3, 1))

    store = f"file://{hvd.broadcast_object(str(tmp_path))}/store"
    creates_group = not dist.is_initialized()
    if creates_group:
        dist.init_process_group("gloo", store, rank=hvd.rank(), world_size=hvd.size())
    ours, ddp = make(), nn.parallel.DistributedDataParallel(make())
    _optimizer = hvd.DistributedOptimizer(torch.optim.SGD(ours.parameters()))
    for number in range(6):
        for net in (ours, ddp):
            if number == 3:
                net.zero_grad(set_to_none=False)
            net(torch.tensor([number, hvd.rank()])).square().sum().backward()
        for p, expected in zip(ours.parameters(), ddp.parameters(), strict=True):
            torch.testing.assert_close(p.grad.to_dense(), expected.grad.to_dense())
    if creates_group:
        dist.barrier()  # torch 2.6 can deadlock if the group ends while Gloo frees a tensor.
        dist.destroy_process_group()


@pytest.mark.parametrize("clear", CLEARS)
def test_a_scaler_skips_a_step_if_one_pass_overflows_on_one_rank(clear):
    def loop(run):
        scaler = torch.amp.GradScaler("cpu")
        for step in range(4):
            run.clear(run.a)
            for number in (1, 2):
                overflows = number == step and (run.is_control or hvd.rank() == 1)
                scaler.scale(run.loss(run.a) * (torch.inf if overflows else 1)).backward()
            scaler.step(run.optimizers[run.a])
            scaler.update()

    assert_like_one_process(loop, clear, iterations=1)


@pytest.mark.parametrize(("passes", "reductions"), [(1, 3), (2, 2), (3, 1)])
def test_announcing_the_passes_saves_traffic(passes, reductions):
    run = Run(False, backward_passes_per_step=passes)
    accumulation(run)
    assert run.optimizers[run.a].traffic().steps == reductions


def test_error_feedback_loses_nothing_of_several_passes():
    runs = []
    for is_control in (True, False):
        runs.append(run := Run(is_control, **compressed("topk:ratio=0.3")))
        for _ in range(3):
            run.loss(run.a).backward()
    run.step(run.a)
    state = run.optimizers[run.a].compression_state()
    for number, (expected, p) in enumerate(zip(*(x.a.parameters() for x in runs), strict=True)):
        own = state[f"allreduce.noname.0.{number}"]
        # The rank that averages a part of the bucket compresses that average again.
        residual = hvd.allreduce(torch.tensor(own["residual"] + hvd.size() * own.get("server", 0)))
        torch.testing.assert_close(p.grad + residual.view_as(p), expected.grad, rtol=0, atol=1e-6)


@pytest.mark.skipif("hvd.init() or hvd.size() != 2", reason="Adasum needs a power of two")
def test_adasum_combines_the_updates_of_all_passes():
    states = []
    for is_summed in (True, False):
        run = Run(False, op=hvd.Adasum)
        losses = [run.loss(run.a) for _ in range(3)]
        for loss in [sum(losses)] if is_summed else losses:
            loss.backward()
        run.step(run.a)
        states.append(run.a.state_dict())
    torch.testing.assert_close(*states)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"op": hvd.Sum}, "op=Sum"),
        ({"op": hvd.Max}, "op=Max"),
        ({"shard": "optimizer"}, "shard="),
        ({"shard": "gradients"}, "shard="),
        ({"shard": "optimizer", **compressed("int8")}, "shard="),
        (compressed("dgc"), "compression='dgc'"),
        (compressed("demo"), "compression='demo'"),
        (compressed("signsgd:scale=0.01"), "compression='signsgd'"),
    ],
)
@pytest.mark.parametrize("loop", [accumulation, pytest.param(heads, marks=pytest.mark.slow)])
def test_an_option_that_cannot_reduce_twice_is_named(loop, options, name):
    with pytest.raises(UnsupportedError, match=f"{name}.*backward_passes_per_step"):
        loop(Run(False, **options))


def test_a_sum_is_not_repeated_if_only_some_gradients_were_cleared():
    run = Run(False, op=hvd.Sum)
    for _ in range(2):
        run.a.zero_grad()
        run.loss(run.a).backward()
    run.a[0].zero_grad()
    with pytest.raises(UnsupportedError, match="op=Sum"):
        run.loss(run.a).backward()


@pytest.mark.parametrize(
    "options", [{"op": hvd.Sum}, {"shard": "optimizer"}, {"shard": "gradients"}]
)
def test_these_options_accumulate_the_passes_that_were_announced(options):
    assert_like_one_process(accumulation, backward_passes_per_step=3, **options)


def test_a_second_pass_is_refused_once_a_rank_has_joined():
    run = Run(False)
    accumulation(run)
    if hvd.rank():
        with pytest.raises(UnsupportedError, match=r"join\(\).*backward_passes_per_step"):
            accumulation(run)
    hvd.join()


@pytest.mark.parametrize("option", ["plain", "unfused"])
def test_a_further_pass_is_not_paired_with_the_next_step_of_another_rank(option):
    run = Run(False, guard=False, **OPTIONS[option])
    run.loss(run.a).backward()
    if hvd.rank():
        run.step(run.a)
        run.clear(run.a)
    with pytest.raises(MismatchError, match=r"rank 0 has called backward\(\) again"):
        run.loss(run.a).backward()


@pytest.mark.parametrize("clear", CLEARS)
@pytest.mark.parametrize("synchronizes", [False, True])
@pytest.mark.parametrize(
    "spec",
    [
        "topk:ratio=0.3",
        pytest.param("int4", marks=pytest.mark.slow),
        "fp8",
        pytest.param("powersgd:rank=1", marks=pytest.mark.slow),
    ],
)
def test_discarded_gradients_leave_no_trace(spec, synchronizes, clear, device):
    results = []
    for discards in (False, True):
        run = Run(False, clear, device, **compressed(spec))
        optimizer = run.optimizers[run.a]
        for step in range(3):
            run.clear(run.a)
            torch.manual_seed(step)
            run.loss(run.a).backward()
            run.step(run.a)
            if discards:
                run.clear(run.a)
                (100 * run.loss(run.a)).backward()
                if synchronizes:
                    optimizer.synchronize()
            state = optimizer.compression_state()  # A checkpoint may be saved here.
        # The step number counts reductions.
        arrays = [x for own in state.values() for key, x in own.items() if key != "step"]
        results.append([*run.a.parameters(), *map(torch.tensor, arrays)])
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize("spec", ["fp8", "eden"])
def test_quantizing_earlier_passes_again_is_refused(spec):
    with pytest.raises(UnsupportedError, match=f"'{spec}'.*backward_passes_per_step.*unchecked"):
        accumulation(Run(False, **compressed(spec)))
    accumulation(Run(False, backward_passes_per_step=3, **compressed(spec)))
    accumulation(Run(False, **compressed(f"{spec}:unchecked=true")))


def test_the_remedy_for_a_quantized_gan_works():
    def train(clear):
        run = Run(False, clear, backward_passes_per_step=2, **compressed("fp8"))
        for _ in range(2):
            gan(run)

    # The generator's pass through the discriminator counts towards the discriminator's next step.
    with pytest.raises(UnsupportedError, match=r"is 2,.*optimizer\.zero_grad\(\)"):
        train("model")
    train("optimizer")
