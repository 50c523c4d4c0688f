"""A model that is sharded inside nodes trains like one that each rank has whole.

Two ranks count as a node where their number is even, else one. An integration test starts four.
"""

import copy
import gc

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

import hpc_dl.torch as hvd
from hpc_dl.compress import only
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.errors import HpcDlError, MismatchError, OptionError, UnsupportedError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(4, suite="slow"),
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]

STEPS = 4


@pytest.fixture(scope="module", autouse=True)
def _process_group(tmp_path_factory):
    hvd.shutdown()
    hvd.init("mpi:node_size=2")
    path = hvd.broadcast_object(str(tmp_path_factory.mktemp("store") / "store"))
    store = dist.FileStore(path, hvd.size())
    dist.init_process_group("hpc_dl", store=store, rank=hvd.rank(), world_size=hvd.size())
    gc.freeze()  # A hook searches what the process has made since.
    yield
    gc.unfreeze()
    dist.destroy_process_group()
    hvd.shutdown()


@pytest.fixture(scope="module")
def mesh():
    return hvd.node_mesh(node_size=hvd.size() % 2)  # 0: as hvd sees them


class Block(nn.Module):
    """A part of a transformer, with a matrix that some steps do not use."""

    def __init__(self, width):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.up, self.down = nn.Linear(width, 3 * width), nn.Linear(3 * width, width)
        self.spare = nn.Linear(width, width, bias=False)

    def forward(self, x, spare):
        x = x + self.down(torch.relu(self.up(self.norm(x))))
        return x + self.spare(x) if spare else x


class Net(nn.Module):
    """A small model with rows that the ranks of a node cannot share evenly."""

    def __init__(self, width=33):
        super().__init__()
        self.first, self.last = nn.Linear(5, width), nn.Linear(width, 3)
        self.blocks = nn.ModuleList(Block(width) for _ in range(2))

    def forward(self, x, spare=True):
        x = self.first(x)
        for block in self.blocks:
            x = block(x, spare)
        return self.last(x)


def batch(step, rank):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return torch.randn(8, 5, generator=generator), torch.randn(8, 3, generator=generator)


def loss(model, step, rank, spare=True):
    x, y = batch(step, rank)
    return nn.functional.mse_loss(model(x, spare).float(), y)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def reference(net, clip=None, without=(), copies=1):
    """Train a whole copy of the model with the batches of all ranks.

    Args:
        copies: how many ranks have the same batches.
    """
    net = copy.deepcopy(net)
    optimizer, ranks = sgd(net), range(hvd.size() // copies)
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in ranks:
            (loss(net, step, rank, step not in without) / len(ranks)).backward()
        for p in net.parameters():
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad
        if clip:
            nn.utils.clip_grad_norm_(net.parameters(), clip)
        optimizer.step()
    return net


def train(model, clip=None, without=(), rank=None):
    optimizer = sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss(model, step, hvd.rank() if rank is None else rank, step not in without).backward()
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()


def whole(model):
    return {name: p.full_tensor().detach() for name, p in model.named_parameters()}


def assert_same(model, expected, **tolerance):
    for name, p in whole(model).items():
        torch.testing.assert_close(p, expected.get_parameter(name).detach(), **tolerance)


def distance(model, other):
    """Return how far a model is from another."""
    found = whole(model)
    return sum((found[n] - p.detach()).square().sum() for n, p in other.named_parameters()).sqrt()


def seeded(width=33):
    torch.manual_seed(0)
    return Net(width)


@pytest.mark.ranks(3)
def test_the_nodes_begin_and_train_alike(mesh):
    torch.manual_seed(hvd.rank())  # each rank has a model of its own
    (model := Net()).register_buffer("table", torch.randn(3, 2).T)
    net = hvd.broadcast_object(copy.deepcopy(model))
    state = hvd.shard_in_node(model, mesh=mesh)
    assert torch.equal(model.table, net.table)
    assert_same(model, net)
    train(model, clip=0.5)
    assert_same(model, reference(net, clip=0.5))
    assert state.traffic().steps == STEPS
    assert (state.traffic().bytes_sent > 0) == (mesh["replicate"].size() > 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "compression", ["fp16", "powersgd:rank=4", "topk:ratio=0.15", ChunkedTopK(density=0.3)]
)
def test_compression_between_nodes(mesh, compression):
    net = seeded()
    model = copy.deepcopy(net)
    state = hvd.shard_in_node(model, only("*", compression, min_bytes=1024), mesh=mesh)
    train(model)
    expected, traffic = reference(net), state.traffic()
    assert distance(model, expected) < 0.3 * distance(model, net)
    assert (traffic.bytes_sent < 0.8 * traffic.bytes_dense) == (mesh["replicate"].size() > 1)


@pytest.mark.slow
@pytest.mark.parametrize("reduced", ["last", "inside the node"])
def test_accumulated_gradients(mesh, reduced):
    net = seeded()
    model = copy.deepcopy(net)
    state = hvd.shard_in_node(model, mesh=mesh)
    for step in range(3):
        last = step == 2
        model.set_is_last_backward(last)
        if reduced == "last":
            model.set_requires_gradient_sync(last)
        else:
            model.set_requires_all_reduce(last)
        loss(model, step, hvd.rank()).backward()
        for rank in range(hvd.size()):
            (loss(net, step, rank) / hvd.size()).backward()
    for name, p in model.named_parameters():
        torch.testing.assert_close(p.grad.full_tensor(), net.get_parameter(name).grad)
    assert state.traffic().steps == 1


@pytest.mark.slow
def test_mixed_precision(mesh):
    net = seeded()
    model = copy.deepcopy(net)
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    hvd.shard_in_node(model, "topk:ratio=0.5", mesh=mesh, mp_policy=policy)
    train(model)
    assert distance(model, reference(net)) < 0.1 * distance(model, net)


@pytest.mark.slow
def test_unused_parameters(mesh):
    net = seeded()
    hvd.shard_in_node(model := copy.deepcopy(net), mesh=mesh)
    with pytest.raises(UnsupportedError, match=r": 'blocks.1.spare.weight'\. .*unused_params"):
        loss(model, 0, hvd.rank(), spare=False).backward()
    hvd.shard_in_node(model := copy.deepcopy(net), mesh=mesh)
    model.set_reduce_scatter_unused_params(True)
    train(model, without=(0, 2))
    assert_same(model, reference(net, without=(0, 2)))


PLAN = {"blocks.*.up": ColwiseParallel(), "blocks.*.down": RowwiseParallel()}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["several", "one"])
def test_tensor_parallel_layers(mesh, nodes):
    inside = mesh["shard"].size()
    if nodes == "one" and hvd.size() < 4:
        pytest.skip("four ranks divide a layer by two, and shard each half")
    if nodes == "one":
        grid = hvd.node_mesh(tp=2, node_size=4)
    else:
        grid = hvd.node_mesh(tp=inside, node_size=inside)
    net = seeded(32)
    torch.manual_seed(hvd.rank())
    model = parallelize_module(Net(32), grid["tp"], PLAN)
    hvd.shard_in_node(model, only("*", "topk:ratio=1", min_bytes=0), mesh=grid)
    train(model, rank=hvd.rank() // grid["tp"].size())
    assert_same(model, reference(net, copies=grid["tp"].size()))


# --- what is refused ------------------------------------------------------------------


def test_a_model_that_torch_shards_over_several_nodes(mesh):
    copies = mesh["replicate"].size()
    model = seeded()
    fully_shard(model)
    if copies > 1:
        with pytest.raises(UnsupportedError, match=r"reduces all gradients.*node_mesh"):
            hvd.shard_in_node(model, mesh=mesh)
        with pytest.raises(UnsupportedError, match=r"sharded over ranks \[0, .*node_mesh"):
            hvd.comm_hook()[0].register_fsdp(model, dist.group.WORLD)
    fully_shard(hybrid := seeded(), mesh=mesh)
    with pytest.raises(UnsupportedError, match=r"reduces all gradients.*node_mesh"):
        hvd.shard_in_node(hybrid, mesh=mesh)


def test_a_model_with_some_parameters_that_nothing_reduces(mesh):
    model = seeded()
    fully_shard(model.blocks[0], mesh=mesh["shard"])
    with pytest.raises(UnsupportedError, match=r"unsharded parameters? \(first: 'first.weight'"):
        hvd.shard_in_node(model, mesh=mesh)
    ignored = {p for name, p in model.named_parameters() if not name.startswith("blocks.0.")}
    hvd.shard_in_node(model, mesh=mesh, ignored_params=ignored)
    with pytest.raises(OptionError, match="sharded already"):
        hvd.shard_in_node(model, mesh=mesh, reshard_after_forward=False)


@pytest.mark.ranks(3)
def test_nodes_with_different_models(mesh):
    model = Net(32 + hvd.rank() // mesh["shard"].size())
    if mesh["replicate"].size() > 1:
        with pytest.raises(MismatchError, match=r"weight'.*on rank 0 and"):
            hvd.shard_in_node(model, mesh=mesh)
    if mesh["shard"].size() > 1:
        with pytest.raises(MismatchError, match=r"'first.weight' .* on rank \d and"):
            hvd.shard_in_node(Net(32 + hvd.rank()), mesh=mesh)


def test_optimizers_that_would_train_nothing_or_reduce_twice(mesh):
    early = sgd(model := seeded())
    hvd.shard_in_node(model, mesh=mesh)
    with pytest.raises(HpcDlError, match=r"created before shard_in_node.*'first.weight'"):
        early.step()
    early.param_groups[0]["params"] = list(model.parameters())  # as Accelerate does
    early.step()
    if hvd.size() > 1:
        with pytest.raises(UnsupportedError, match=r"shard_in_node.* without wrapping it"):
            hvd.DistributedOptimizer(sgd(model))


@pytest.mark.ranks(3)
def test_options():
    for options, message in [
        ({"node_size": hvd.size() + 1}, "give a number that divides it"),
        ({"node_size": 1, "tp": 2}, "each node has 1 rank;"),
    ]:
        with pytest.raises(OptionError, match=message):
            hvd.node_mesh(**options)
    if hvd.size() == 3:
        with pytest.raises(OptionError, match=r"rank 0 has 2 rank.*rank 2 has 1; .*node_size="):
            hvd.node_mesh()
    with pytest.raises(OptionError, match="name a scheme"):
        hvd.shard_in_node(seeded(), "auto")
