"""Differential test of the backend ``hpc_dl``: it gives Gloo's result, or an error where Gloo does.

The reference is Gloo on contiguous tensors, because Gloo silently computes wrong results for most
other strides.
"""

import contextlib
import functools
import itertools
import math
import random
import tempfile
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import ReduceOp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import hpc_dl.torch as hvd
from hpc_dl.errors import MismatchError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.filterwarnings("ignore:.*deprecated:FutureWarning"),
]

TIMEOUT = timedelta(seconds=60)
TRANSPORTS = {
    "shared memory": {},
    "MPI": {"node_size": 1},
    "Gloo": {"node_size": 2, "mpi": False},
}
#: In torch 2.6 most options do not say whether a call is synchronous, and Gloo's reduce-scatter
#: takes no lists and ignores the op.
OLD_TORCH = not hasattr(dist.ReduceOptions(), "asyncOp")
ERRORS = (RuntimeError, ValueError, TypeError)


@pytest.fixture(scope="module")
def gloo():
    hvd.init()
    if hvd.size() == 1:
        pytest.skip("needs several ranks")
    name = hvd.broadcast_object(tempfile.mktemp())
    store = dist.FileStore(name, hvd.size())
    dist.init_process_group(
        "gloo", store=store, rank=hvd.rank(), world_size=hvd.size(), timeout=TIMEOUT
    )
    yield dist.group.WORLD
    hvd.barrier()
    dist.destroy_process_group()


@contextlib.contextmanager
def new_group(transport):
    options = dict(TRANSPORTS[transport])
    if options.get("node_size", 0) >= hvd.size():
        options["node_size"] = 1
    group = dist.new_group(backend="hpc_dl", timeout=TIMEOUT, pg_options=options)
    yield group
    hvd.barrier()
    dist.destroy_process_group(group)


@pytest.fixture(scope="module", params=TRANSPORTS)
def own(gloo, request):
    with new_group(request.param) as group:
        yield group


one_node = pytest.mark.parametrize("own", ["shared memory"], indirect=True)

# --- results --------------------------------------------------------------------------
# Each collective takes `new(shape)`, which makes a tensor, and returns its handle and outputs.


def whole(shape):
    return (hvd.size() * shape[0], *shape[1:])


def per_rank(new, shape):
    return [new(shape) for _ in range(hvd.size())]


def all_reduce(op, new, shape, **options):
    x = new(shape)
    return dist.all_reduce(x, op, **options), [x]


def all_reduce_coalesced(op, new, shape, **options):
    xs = [new(shape), new(whole(shape))]
    return dist.all_reduce_coalesced(xs, op, **options), xs


def reduce(op, new, shape, **options):
    x = new(shape)
    return dist.reduce(x, 1, op, **options), [x] if hvd.rank() == 1 else []


def reduce_scatter(op, new, shape, **options):
    x, parts = new(shape), per_rank(new, shape)
    return dist.reduce_scatter(x, parts, op, **options), [x]


def reduce_scatter_tensor(op, new, shape, **options):
    x, source = new(shape), new(whole(shape))
    return dist.reduce_scatter_tensor(x, source, op, **options), [x, source]


def broadcast(new, shape, **options):
    x = new(shape)
    return dist.broadcast(x, 1, **options), [x]


def all_gather(new, shape, **options):
    xs = per_rank(new, shape)
    return dist.all_gather(xs, new(shape), **options), xs


def all_gather_into_tensor(new, shape, **options):
    x = new(whole(shape))
    return dist.all_gather_into_tensor(x, new(shape), **options), [x]


def all_gather_coalesced(new, shape, **options):
    xs = per_rank(new, shape)
    return dist.all_gather_coalesced([[x] for x in xs], [new(shape)], **options), xs


def gather(new, shape, **options):
    x, xs = new(shape), per_rank(new, shape) if hvd.rank() == 1 else []
    return dist.gather(x, xs or None, 1, **options), xs


def scatter(new, shape, **options):
    x, parts = new(shape), per_rank(new, shape) if hvd.rank() == 1 else None
    return dist.scatter(x, parts, 1, **options), [x]


def all_to_all_single(new, shape, **options):
    x = new(whole(shape))
    return dist.all_to_all_single(x, new(whole(shape)), **options), [x]


def all_to_all(new, shape, **options):
    xs = per_rank(new, shape)
    return dist.all_to_all(xs, per_rank(new, shape), **options), xs


REDUCTIONS = all_reduce, all_reduce_coalesced, reduce, reduce_scatter, reduce_scatter_tensor
MOVES = (
    *(broadcast, all_gather, all_gather_into_tensor, all_gather_coalesced),
    *(gather, scatter, all_to_all_single, all_to_all),
)
COLLECTIVES = {
    **{
        f"{call.__name__} {op}": functools.partial(call, getattr(ReduceOp, op))
        for call in REDUCTIONS
        for op in ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "BXOR")
    },
    **{call.__name__: call for call in MOVES},
}
DTYPES = (
    *(torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.bool),
    *(torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64),
)
#: A shape, and a function that returns a tensor with the same values and other strides.
LAYOUTS = {
    "contiguous": ((3, 4), torch.clone),
    "beyond the inline sum": ((20, 3), torch.clone),
    "empty": ((0, 2), torch.clone),
    "transposed": ((3, 4), lambda x: x.t().contiguous().t()),
    "column": ((5,), lambda x: torch.stack([x, x], 1)[:, 1]),
    "one element of a column": ((1,), lambda x: torch.stack([x, x, x], 1)[:, 2]),
    "offset": ((5,), lambda x: torch.cat([x, x])[len(x) :]),
}
MODES = "sync", "wait", "future"
GRAD_MODES = {
    "plain": contextlib.nullcontext,
    "requires_grad": contextlib.nullcontext,
    "no_grad": torch.no_grad,
    "inference": torch.inference_mode,
}


def run(group, name, dtype, layout, mode="sync", grad="plain", contiguous=False):
    """Return the outputs of a collective, or its error."""
    (shape, arrange), seeds = LAYOUTS[layout], itertools.count(3 * hvd.rank())

    def new(shape):
        values = (torch.arange(math.prod(shape)) * 7 + next(seeds)) % 5
        x = values.reshape(shape).to(dtype)
        x = x if contiguous else arrange(x)
        differentiable = dtype.is_floating_point or dtype.is_complex
        return x.requires_grad_(differentiable and grad in ("requires_grad", "no_grad"))

    with GRAD_MODES[grad]():
        try:
            work, outputs = COLLECTIVES[name](new, shape, group=group, async_op=mode != "sync")
            if mode == "future" and hasattr(work, "get_future"):
                work = work.get_future()
            if mode != "sync":
                work.wait()
        except ERRORS as error:
            return error
    return [x.detach() for x in outputs]


def is_extension(name, dtype):
    """Return whether the backend may support a case that Gloo does not."""
    moves_bytes = name in ("broadcast", "all_gather", "all_gather_into_tensor")
    return moves_bytes or name.endswith("AVG") or dtype is torch.int16


def compare(own, gloo, cases):
    failures, reference = [], functools.cache(functools.partial(run, gloo, contiguous=True))
    for case in cases:
        name, dtype, layout = case[:3]
        expected, got = reference(name, dtype, layout), run(own, *case)
        if (
            isinstance(expected, Exception)
            and not isinstance(got, Exception)
            and is_extension(name, dtype)
        ):
            expected = emulate(reference, name, dtype, layout)
        if isinstance(expected, Exception) or isinstance(got, Exception):
            same = isinstance(expected, Exception) and isinstance(got, Exception)
        else:
            same = all(map(is_close, got, expected))
        if not same:
            failures.append(f"{case}: expected {expected}, got {got}")
    assert not failures, f"{len(failures)} of {len(cases)}:\n" + "\n".join(failures[:10])


def emulate(reference, name, dtype, layout):
    """Compute with Gloo in float64 what it does not support directly."""
    simpler = name.replace("AVG", "SUM")
    outputs = reference(simpler, torch.int64 if "BXOR" in name else torch.float64, layout)
    if isinstance(outputs, Exception):
        return outputs
    if simpler != name:
        written = 2 if "coalesced" in name else 1
        outputs = [x / hvd.size() for x in outputs[:written]] + outputs[written:]
    return [x.to(dtype) for x in outputs]


def is_close(got, expected):
    if got.dtype.is_floating_point:  # Division by three ranks may round differently.
        return torch.allclose(got, expected, rtol=torch.finfo(got.dtype).eps, atol=0)
    return torch.equal(got, expected)


def all_cases():
    """Combine every collective, dtype and layout: float32 in all modes, the others in one each."""
    modes, choose = list(itertools.product(MODES, GRAD_MODES)), random.Random(0).choice
    return [
        (name, dtype, layout, *mode)
        for name, dtype, layout in itertools.product(COLLECTIVES, DTYPES, LAYOUTS)
        if not (OLD_TORCH and "reduce_scatter" in name and name != "reduce_scatter_tensor SUM")
        for mode in (modes if dtype is torch.float32 else [choose(modes)])
    ]


@pytest.mark.slow
def test_a_sample_of_all_cases(own, gloo):
    compare(own, gloo, random.Random(own.describe()).sample(all_cases(), 100))


@pytest.mark.slow
@one_node
@pytest.mark.parametrize("name", COLLECTIVES)
def test_all_cases(own, gloo, name):
    compare(own, gloo, [case for case in all_cases() if case[0] == name])


def values(*shape, dtype=torch.float32):
    return (torch.arange(math.prod(shape)) + hvd.rank()).reshape(shape).to(dtype)


def test_rarer_calls(own, gloo):
    def results(group):
        rank, size = hvd.rank(), hvd.size()
        scalar, short, named, pair = values(), values(3), values(3), [values(2), values(2)]
        dist.all_reduce(scalar, group=group)
        group.allreduce(short, op=ReduceOp.MAX).wait()
        group.broadcast(named, root=1).wait()
        group.allreduce(pair).wait()
        sparse = torch.eye(size)[rank].to_sparse()
        dist.all_reduce(sparse, group=group)
        constant = torch.ones(1).expand(4) if rank == 0 and group is own else torch.ones(4)
        dist.broadcast(constant, 0, group=group)
        uneven = torch.empty(size * (rank + 1))
        sent = [*range(1, size + 1)]
        dist.all_to_all_single(uneven, values(sum(sent)), [rank + 1] * size, sent, group=group)
        future = dist.all_gather(per_rank(torch.empty, 2), values(2), group, True).get_future()
        return scalar, short, named, pair, sparse.to_dense(), constant, uneven, future.wait()

    torch.testing.assert_close(results(own), results(gloo), rtol=0, atol=0)


def test_a_tensor_saved_for_backward_stays_valid(own):
    x = values(3).requires_grad_()
    loss = x.square().sum()
    dist.all_reduce(x, ReduceOp.AVG, own)
    loss.backward()
    assert torch.equal(x.grad, 2 * x)


def test_a_broadcast_leaves_its_tensor_resizable(own, gloo):
    """DDP broadcasts the buffers of quantization observers, which then grow."""
    for group in gloo, own:
        x = values(1)
        dist.broadcast(x, 0, group)
        assert x.resize_(1000)[0] == 0


def test_queued_calls_see_the_results_of_earlier_ones(own):
    column = torch.ones(100, 2)[:, 0]
    works = [dist.all_reduce(column, group=own, async_op=True) for _ in range(3)]
    last = dist.all_reduce if OLD_TORCH else functools.partial(dist.reduce, dst=0)
    last(column, group=own)
    assert all(work.is_completed() for work in works)
    assert hvd.rank() > 0 or column.tolist() == [hvd.size() ** 4] * 100


# --- invalid and mismatched arguments -------------------------------------------------


def invalid_calls(size):
    x, double = values(2, 3), torch.float64
    return {
        "negative root": lambda g: g.broadcast(x, -1).wait(),
        "root out of range": lambda g: g.broadcast(x, size).wait(),
        "short list": lambda g: dist.all_gather([x.clone()] * (size - 1), x, g),
        "long list": lambda g: dist.all_gather([x.clone()] * (size + 1), x, g),
        "list of another shape": lambda g: dist.all_gather([values(3, 2)] * size, x, g),
        "list of another size": lambda g: dist.all_gather([values(2, 4)] * size, x, g),
        "output of another dtype": lambda g: dist.all_gather_into_tensor(
            values(2 * size, 3, dtype=torch.int32), x, g
        ),
        "output of another shape": lambda g: dist.all_gather_into_tensor(values(3 * size, 2), x, g),
        "output of another size": lambda g: dist.all_gather_into_tensor(values(2 * size, 4), x, g),
        "coalesced dtypes": lambda g: g.allreduce_coalesced([x, values(2, dtype=double)]).wait(),
        "no tensors": lambda g: g.allreduce([]).wait(),
        "wrong split sizes": lambda g: dist.all_to_all_single(x, x, [5] * size, [5] * size, g),
    }


def test_invalid_arguments_raise_as_with_gloo(own, gloo):
    size, accepted = hvd.size(), []
    cases = [(name, call, g) for name, call in invalid_calls(size).items() for g in (gloo, own)]
    # Some versions of Gloo abort the process on these.
    for source in values(2 * size, dtype=torch.float64), values(2 * size + 1), values(2 * size, 1):
        cases.append(
            (source, lambda g, x=source: dist.reduce_scatter_tensor(values(2), x, group=g), own)
        )
    cases.append(
        (
            "long list",
            lambda g: dist.reduce_scatter(values(2), [values(2)] * (size + 1), group=g),
            own,
        )
    )
    for name, call, group in cases:
        with contextlib.suppress(*ERRORS):
            call(group)
            accepted.append((name, group.name()))
    assert not accepted
    x = torch.ones(1)
    dist.all_reduce(x, group=own)
    assert x == size


def call_of(name, count=4, dtype=torch.float32, mode="sync"):
    def call(group):
        new = functools.partial(torch.ones, dtype=dtype)
        work, _ = COLLECTIVES[name](new, (count,), group=group, async_op=mode != "sync")
        if work is not None:
            work.wait()

    return call


SUM = "all_reduce SUM"
#: The call of the last rank, and that of the others. Gloo aborts, hangs or mixes up their data.
MISMATCHES = {
    "size": (call_of(SUM, 1), call_of(SUM, 20, mode="wait")),
    "size and algorithm": (call_of(SUM, 1), call_of(SUM, 100_000)),
    "barrier": (dist.barrier, call_of(SUM)),
    "delegated": (call_of("gather"), call_of(SUM)),
    "asynchronous gather": (call_of("gather", 9, mode="wait"), call_of("gather", mode="wait")),
    "large sizes": (call_of(SUM, 100_001), call_of(SUM, 100_000)),
    "empty": (call_of(SUM, 0), call_of(SUM)),
    "dtype": (call_of(SUM, dtype=torch.int32), call_of(SUM)),
    "op": (call_of("all_reduce AVG"), call_of(SUM)),
    "collective": (call_of("broadcast"), call_of("all_gather")),
    "root": (lambda g: dist.broadcast(values(2), 1, g), lambda g: dist.broadcast(values(2), 0, g)),
    **{
        f"size in {name}": (call_of(name, 2), call_of(name, 3))
        for name in (
            *("broadcast", "all_gather", "all_gather_into_tensor", "reduce_scatter SUM"),
            *("reduce_scatter_tensor SUM", "all_reduce_coalesced SUM"),
        )
    },
    **{
        f"asynchronous {name}": (call_of(name, 9, mode="wait"), call_of(name, mode="wait"))
        for name in ("scatter", "reduce SUM")
    },
    "asynchronous all_to_all": (
        call_of("all_to_all_single", dtype=torch.float64, mode="wait"),
        call_of("all_to_all_single", mode="wait"),
    ),
}


@pytest.mark.parametrize(
    ("transport", "name"),
    [
        pytest.param(transport, name, marks=[pytest.mark.slow] if number > 4 else [])
        for transport in TRANSPORTS
        for number, name in enumerate(MISMATCHES)
    ],
)
def test_mismatched_calls_raise_on_all_ranks(gloo, transport, name):
    last, others = MISMATCHES[name]
    message = rf"rank 0 called \w+\(.*\), but rank {hvd.size() - 1} called \w+\("
    with new_group(transport) as group:
        with pytest.raises(MismatchError, match=message):
            (last if hvd.rank() == hvd.size() - 1 else others)(group)
        with pytest.raises(MismatchError, match=message):
            dist.barrier(group)


@pytest.mark.parametrize("mode", ["sync", "wait"])
@pytest.mark.parametrize("name", ["all_to_all_single", "all_to_all"])
def test_all_to_all_of_different_sizes_raises_on_all_ranks(own, name, mode):
    with pytest.raises(MismatchError, match="sizes that do not match"):
        call_of(name, 2 + hvd.rank(), mode=mode)(own)
    call_of("all_to_all_single", mode=mode)(own)


def test_a_first_asynchronous_gather_waits_for_no_rank(gloo):
    with new_group("shared memory") as group:
        if hvd.rank() > 0:
            dist.recv(values(1), 0, group)
        work, gathered = gather(values, 2, group=group, async_op=True)
        for peer in range(1, hvd.size()) if hvd.rank() == 0 else ():
            dist.send(values(1), peer, group)
        dist.monitored_barrier(group)  # It calls Gloo directly, while the gather is queued.
        work.wait()
    assert [x[0] for x in gathered] == list(range(len(gathered)))


# --- waiting --------------------------------------------------------------------------


def test_wait_times_out_and_a_barrier_follows_earlier_calls(own):
    """The other ranks make their calls only after rank 0 has timed out."""
    x, short = torch.ones(100), timedelta(milliseconds=5)
    if hvd.rank() > 0:
        hvd.barrier()
    work = dist.all_reduce(x, group=own, async_op=True)
    options = dist.BarrierOptions()
    options.timeout = short if hvd.rank() == 0 else TIMEOUT
    barrier = own.barrier(options)
    if hvd.rank() == 0:
        for wait in (functools.partial(work.wait, short), barrier.wait):
            with pytest.raises(RuntimeError, match="timed out"):
                wait()
        hvd.barrier()
    barrier.wait(TIMEOUT)
    assert work.is_completed()
    assert x[-1] == hvd.size()


def test_monitored_barrier_names_the_missing_rank(gloo):
    with new_group("shared memory") as group:
        dist.monitored_barrier(group)
        if hvd.rank() == 0:
            with pytest.raises(RuntimeError, match="Rank 1 failed to pass monitoredBarrier"):
                dist.monitored_barrier(group, timedelta(milliseconds=50))


@one_node
def test_the_profiler_shows_collectives(own):
    with torch.autograd.profiler.profile() as profile:
        dist.all_reduce(values(3), group=own)
        dist.all_reduce(values(3), group=own, async_op=True).wait()
        dist.broadcast(values(3), 0, own)
    names = [event.name for event in profile.function_events if event.name.startswith("hpc_dl")]
    assert names == ["hpc_dl:all_reduce", "hpc_dl:all_reduce", "hpc_dl:broadcast"]


# --- DDP ------------------------------------------------------------------------------


def builtin_hook(kind):
    return lambda model: model._register_builtin_comm_hook(kind)


def power_sgd(model):
    state = powerSGD_hook.PowerSGDState(model.process_group, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def train(group, prepare, steps=3, **join):
    """Return the gradients of the last step; the last rank has one batch more."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 2))
    model = DistributedDataParallel(module, process_group=group)
    compiled = prepare(model)
    forward = model if compiled is None else compiled
    extra = hvd.rank() == hvd.size() - 1 and bool(join)
    with model.join(**join) if join else contextlib.nullcontext():
        for step in range(steps + extra):
            model.zero_grad()
            forward(values(4, 16).add(step).sin()).square().mean().backward()
    return [p.grad for p in model.parameters()]


@one_node
@pytest.mark.parametrize(
    ("prepare", "join"),
    [
        (builtin_hook(dist.BuiltinCommHookType.FP16_COMPRESS), {"enable": True}),
        (builtin_hook(dist.BuiltinCommHookType.ALLREDUCE), {"enable": True}),
        (lambda m: m.register_comm_hook(m.process_group, default_hooks.fp16_compress_hook), {}),
        (power_sgd, {}),
        (lambda m: None, {"divide_by_initial_world_size": False}),
    ],
    ids=["built-in fp16", "built-in all-reduce", "fp16", "PowerSGD", "join"],
)
def test_ddp_with_hooks_and_uneven_inputs(own, gloo, prepare, join):
    got, expected = train(own, prepare, **join), train(gloo, prepare, **join)
    torch.testing.assert_close(got, expected, rtol=1e-2, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "fp16", "topk:ratio=1"])
@pytest.mark.parametrize("initial", [False, True])
def test_our_hook_divides_as_ddp_does_in_join(gloo, compression, initial):
    def prepare(model):
        model.register_comm_hook(*hvd.comm_hook(compression))

    got = train(gloo, prepare, divide_by_initial_world_size=initial)
    expected = train(gloo, lambda model: None, divide_by_initial_world_size=initial)
    torch.testing.assert_close(got, expected, rtol=1e-2, atol=1e-3)


@pytest.mark.slow
@one_node
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
@pytest.mark.parametrize("backend", ["eager", pytest.param("inductor", marks=pytest.mark.slow)])
def test_compiled_ddp(own, gloo, backend):
    if hvd.size() > 2:
        pytest.skip("compiling is slow, and does not depend on the number of ranks")
    got = train(own, functools.partial(torch.compile, backend=backend))
    torch.testing.assert_close(got, train(gloo, lambda model: None))


@one_node
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
@pytest.mark.parametrize("async_op", [False, True])
def test_collectives_in_a_compiled_function(own, async_op):
    @torch.compile(backend="eager")
    def doubled_sum(x):
        x = x * 2
        work = dist.all_reduce(x, group=own, async_op=async_op)
        if async_op:
            work.wait()
        dist.barrier(own)
        return x + 1

    assert doubled_sum(torch.ones(2)).tolist() == [2 * hvd.size() + 1] * 2
