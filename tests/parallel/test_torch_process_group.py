"""The backend ``hpc_dl`` of torch.distributed gives what gloo gives, and DDP trains on it."""

import tempfile
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import hpc_dl.torch as hvd
from hpc_dl.comm.torch.json_gather import allgather_json

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    # The names before torch 2.13, which scripts have.
    pytest.mark.filterwarnings("ignore:.*is deprecated:FutureWarning"),
]

#: One machine counts as several nodes: with a rank on each, or two.
WAYS = {
    "shared memory": {},
    "MPI between nodes": {"node_size": 1},
    "gloo between nodes": {"node_size": 1, "mpi": False},
    "gloo between uneven nodes": {"node_size": 2, "mpi": False},
}


@pytest.fixture(scope="module", params=WAYS)
def groups(request):
    """Make the group of this backend, and one of gloo to compare with."""
    hvd.init()
    name = tempfile.mktemp() if hvd.rank() == 0 else None
    store = dist.FileStore(hvd.broadcast_object(name), hvd.size())
    options = WAYS[request.param]
    dist.init_process_group(
        "hpc_dl",
        store=store,
        rank=hvd.rank(),
        world_size=hvd.size(),
        timeout=timedelta(seconds=60),
        pg_options=options,
    )
    gloo = dist.new_group(backend="gloo")
    hvd.barrier()  # Gloo fails on a rank that still connects when another destroys the group.
    yield dist.group.WORLD, gloo
    dist.destroy_process_group()


def mine(shape, dtype, rank=None):
    rank = dist.get_rank() if rank is None else rank
    count = int(torch.tensor(shape).prod())
    return ((torch.arange(count) * 7 + 3 * rank) % 5 + 1).reshape(shape).to(dtype)


def reduced(op):
    def call(group, shape, dtype):
        tensor = mine(shape, dtype)
        dist.all_reduce(tensor, op, group=group)
        return tensor

    return call


def broadcast(group, shape, dtype):
    tensor = mine(shape, dtype)
    dist.broadcast(tensor, dist.get_world_size() - 1, group=group)
    return tensor


def all_gather(group, shape, dtype):
    results = [torch.zeros(shape, dtype=dtype) for _ in range(dist.get_world_size())]
    dist.all_gather(results, mine(shape, dtype), group=group)
    return torch.stack(results)


def stacked(shape):
    rows, *rest = shape or (1,)
    return (rows * dist.get_world_size(), *rest)


def all_gather_into_one(group, shape, dtype):
    result = torch.zeros(stacked(shape), dtype=dtype)
    dist.all_gather_into_tensor(result, mine(shape or (1,), dtype), group=group)
    return result


def reduce_scatter(group, shape, dtype):
    result, other = torch.zeros((2, *(shape or (1,))), dtype=dtype)
    whole = mine(stacked(shape), dtype)
    dist.reduce_scatter_tensor(result, whole, group=group)
    dist.reduce_scatter(other, list(whole.chunk(dist.get_world_size())), group=group)
    assert torch.equal(result, other)
    return result


def reduce_to_one(group, shape, dtype):
    tensor = mine(shape, dtype)
    dist.reduce(tensor, 0, group=group)
    return tensor if dist.get_rank() == 0 else None


def alltoall(group, shape, dtype):
    whole = mine(stacked(shape), dtype)
    result = torch.zeros_like(whole)
    dist.all_to_all_single(result, whole, group=group)
    return result


def gather_and_scatter(group, shape, dtype):
    tensor, size = mine(shape, dtype), dist.get_world_size()
    first = dist.get_rank() == 0
    rows = [torch.zeros_like(tensor) for _ in range(size)] if first else None
    dist.gather(tensor, rows, 0, group=group)
    result = torch.zeros_like(tensor)
    dist.scatter(result, rows[::-1] if first else None, 0, group=group)
    return result


CALLS = {
    "sum": reduced(dist.ReduceOp.SUM),
    "max": reduced(dist.ReduceOp.MAX),
    "product": reduced(dist.ReduceOp.PRODUCT),
    **{
        call.__name__: call
        for call in (
            *(broadcast, all_gather, all_gather_into_one, reduce_scatter),
            *(reduce_to_one, alltoall, gather_and_scatter),
        )
    },
}

TENSORS = [
    ((3, 4), torch.float32),
    ((), torch.int64),
    ((0, 2), torch.bfloat16),
    ((150_001,), torch.bfloat16),
    ((150_001,), torch.float32),
]


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_gives_what_gloo_gives(groups, name):
    own, gloo = groups
    for shape, dtype in TENSORS:
        expected = CALLS[name](gloo, shape, dtype)
        got = CALLS[name](own, shape, dtype)
        assert got is expected or torch.equal(got, expected), (shape, dtype)


def test_tensors_that_are_not_contiguous(groups):
    columns = mine((4, 6), torch.float32).t()
    before = columns.clone()
    dist.all_reduce(columns)
    expected = before.contiguous()
    dist.all_reduce(expected, group=groups[1])
    assert torch.equal(columns, expected)
    wide = torch.zeros(dist.get_world_size(), 8)[:, ::2]
    dist.broadcast(wide, 0)
    dist.all_gather_into_tensor(wide, mine((4,), torch.float32))
    assert torch.equal(wide[-1], mine((4,), torch.float32, dist.get_world_size() - 1))


def test_bits_are_reduced_too(groups):
    flags = torch.tensor([dist.get_rank() == 0, True, False])
    dist.all_reduce(flags, dist.ReduceOp.MAX)
    assert flags.tolist() == [True, True, False]
    bits = torch.tensor([1 << dist.get_rank()])
    dist.all_reduce(bits, dist.ReduceOp.BOR)
    assert bits.item() == (1 << dist.get_world_size()) - 1


def test_averages_also_of_integers(groups):
    for kind in (torch.float32, torch.int64):
        numbers = torch.tensor([1 + dist.get_rank()], dtype=kind)
        dist.all_reduce(numbers, dist.ReduceOp.AVG)
        expected = (dist.get_world_size() + 1) / 2
        assert numbers.item() == (expected if kind.is_floating_point else int(expected))


def test_plain_data_is_gathered_without_pickle(groups):
    expected = [{"é": "x" * rank} for rank in range(dist.get_world_size())]
    for group in (None, *groups):
        assert allgather_json(expected[dist.get_rank()], group) == expected


def test_objects_messages_and_barriers(groups):
    rank, size = dist.get_rank(), dist.get_world_size()
    objects = [None] * size
    dist.all_gather_object(objects, {"rank": rank})
    assert objects == [{"rank": other} for other in range(size)]
    if size > 1:
        received = torch.zeros(3)
        sending = dist.isend(torch.full((3,), float(rank)), (rank + 1) % size)
        dist.recv(received, (rank - 1) % size)
        sending.wait()
        assert received[0] == (rank - 1) % size
    dist.barrier()
    assert dist.get_backend() == "hpc_dl"


def test_calls_that_are_not_waited_for_keep_their_order(groups):
    x = torch.ones(100_000)
    works = [dist.all_reduce(x, async_op=True) for _ in range(3)]
    dist.all_reduce(x)
    assert x[-1] == dist.get_world_size() ** 4
    assert all(work.is_completed() and work.is_success() for work in works)
    assert works[0].get_future().wait()[0] is x


def test_a_group_of_some_ranks(groups):
    """Only they call what makes it."""
    members = [rank for rank in range(dist.get_world_size()) if rank != 1]
    group = dist.new_group(members)
    if dist.get_rank() in members:
        x = torch.full((50_000,), float(dist.get_rank() + 1))
        dist.all_reduce(x, group=group)
        assert x[0] == sum(member + 1 for member in members)
        dist.destroy_process_group(group)


def _train(group, **options):
    torch.manual_seed(dist.get_rank())  # DDP gives all ranks the weights of rank 0
    model = nn.Sequential(nn.Linear(20, 300), nn.ReLU(), nn.Linear(300, 2))
    model = DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.01, **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(3):
        optimizer.zero_grad()
        model(mine((6, 20), torch.float32) + step).square().mean().backward()
        optimizer.step()
    return [parameter.detach() for parameter in model.parameters()]


@pytest.mark.parametrize(
    ("groups", "views"),
    [*((way, True) for way in WAYS), ("shared memory", False)],
    indirect=["groups"],
)
def test_ddp_trains_to_the_weights_that_it_has_over_gloo(groups, views):
    over_gloo = _train(groups[1], gradient_as_bucket_view=views)
    for own, expected in zip(_train(None, gradient_as_bucket_view=views), over_gloo, strict=True):
        torch.testing.assert_close(own, expected)


@pytest.mark.parametrize("groups", ["shared memory"], indirect=True)
def test_fully_sharded_data_parallel(groups):
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 30), nn.ReLU(), nn.Linear(30, 2))
    fully_shard(model[0])
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    losses = []
    for _ in range(3):
        optimizer.zero_grad()
        loss = model(mine((6, 20), torch.float32)).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < losses[0]
