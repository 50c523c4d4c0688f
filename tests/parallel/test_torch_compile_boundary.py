"""No frame of hpc_dl is ever compiled, and a compiled training step gives the eager result."""

import copy

import pytest
import torch
from compiling import TORCH_WARNINGS, watching_dynamo
from torch_training import batch, furthest, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import UnsupportedError
from hpc_dl.world import reports

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.filterwarnings(*TORCH_WARNINGS),
]


class Halves:
    """A compressor in Horovod's style. It is called by hpc_dl, so it must not be compiled."""

    @staticmethod
    def compress(tensor):
        assert not torch.compiler.is_compiling()
        return tensor / 2, None

    @staticmethod
    def decompress(tensor, _):
        return tensor * 2


OPTIONS = {
    "plain": {},
    "accumulation": {"backward_passes_per_step": 2},
    "bf16": {"compression": "bf16"},
    "fp8": {"compression": "fp8"},
    "powersgd": {"compression": "powersgd"},
    "own compressor": {"compression": Halves},
    "zero-1": {"shard": "optimizer"},
    "zero-2": {"shard": "gradients"},
    "local_sgd": {"strategy": "local_sgd:every=2"},
    "diloco": {"strategy": "diloco:every=2"},
    "weighted": {"strategy": "allreduce:weighted=true"},
}


ALL = [*OPTIONS, "gather"]  # the last is gather_during_forward


def slow_except(features, *quick):
    return [pytest.param(x, marks=() if x in quick else pytest.mark.slow) for x in features]


@pytest.fixture(autouse=True)
def _world(device):
    hvd.init()


@pytest.fixture
def folder(tmp_path):
    return hvd.broadcast_object(tmp_path)


def compiled(function):
    return torch.compile(function, backend="eager")


def eager(function):
    return function


def own_batch(step, device):
    return [x[hvd.rank() :: hvd.size()] for x in batch(step, 6 * hvd.size(), torch.float32, device)]


def wrapped(device, **options):
    net = model(torch.float32, width=8, device=device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.5)
    return net, hvd.DistributedOptimizer(optimizer, net.named_parameters(), **options)


def train(device, prepare, options, gathers=False):
    net, optimizer = wrapped(device, **options)
    if gathers:
        optimizer.gather_during_forward(net)

    @prepare
    def step(x, y):
        optimizer.zero_grad()
        for _ in range(options.get("backward_passes_per_step", 1)):
            loss_of(net, x, y).backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        optimizer.step()

    for number in range(3):
        step(*own_batch(number, device))
    optimizer.finish()
    if gathers:
        optimizer.wait()
    return net


@pytest.mark.slow
@pytest.mark.parametrize("feature", slow_except(ALL, "fp8", "zero-2", "diloco", "gather"))
def test_a_whole_compiled_step(device, feature):
    how = OPTIONS.get(feature, OPTIONS["zero-1"]), feature not in OPTIONS
    with watching_dynamo() as seen:
        net = train(device, compiled, *how)
    assert seen.frames
    assert seen.own_frames == []
    assert furthest(net, train(device, eager, *how)) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["plain", "fp8", "zero-1", "zero-2", "local_sgd"])
def test_a_compiled_update_has_few_more_graph_breaks_and_stays_compiled(device, feature):
    def run(optimizer, net):
        graphs = []
        with watching_dynamo() as seen:
            step = torch.compile(
                lambda: optimizer.step(), backend=lambda graph, _: graphs.append(graph) or graph
            )
            for number in range(4):
                optimizer.zero_grad()
                loss_of(net, *own_batch(number, device)).backward()
                step()
        assert seen.own_frames == []
        return seen.breaks, len(graphs)

    net = model(torch.float32, width=8, device=device)
    other = copy.deepcopy(net)
    plain_breaks, plain_graphs = run(torch.optim.Adam(other.parameters()), other)
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(net.parameters()), **OPTIONS[feature])
    breaks, graphs = run(optimizer, net)
    optimizer.finish()
    assert breaks <= plain_breaks + 2
    assert graphs == plain_graphs > 0


@pytest.mark.parametrize("feature", slow_except(OPTIONS, "plain"))
def test_gradients_are_averaged_when_a_compiled_backward_returns(device, feature):
    options = OPTIONS[feature]
    with watching_dynamo() as seen, torch._dynamo.config.patch(compiled_autograd=True):
        net = train(device, compiled, options)
    assert seen.own_frames == []
    assert furthest(net, train(device, eager, options)) < 1e-6


def test_a_closure_stays_compiled(device):
    net, optimizer = wrapped(device)
    was_compiled = torch.zeros(1)

    def closure():
        was_compiled.fill_(torch.compiler.is_compiling())
        loss = loss_of(net, *data)
        loss.backward()
        return loss

    data = own_batch(0, device)
    with watching_dynamo() as seen:
        compiled(optimizer.step)(closure)
    assert was_compiled.item() == 1
    assert seen.own_frames == []


@pytest.mark.slow
def test_the_checkpointer_reports_and_the_sampler(device, folder, monkeypatch):
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(folder))
    monkeypatch.setattr("hpc_dl.world.reports._reporters", {})
    net, optimizer = wrapped(device)
    x, y = batch(0, 12 * hvd.size(), torch.float32, device)
    sampler = ShardedSampler(len(x), hvd.rank(), hvd.size(), batch_size=3, remainder="drop")
    loader = torch.utils.data.DataLoader(range(len(x)), batch_size=3, sampler=sampler)
    checkpointer = Checkpointer(folder / "checkpoints", every_steps=2)

    @compiled
    def step(number, rows):
        optimizer.zero_grad()
        loss = loss_of(net, x[rows], y[rows]) * sampler.weight
        loss.backward()
        optimizer.step()
        hvd.report(loss=loss, step=number)
        checkpointer.step(number, loss=loss)

    @compiled
    def epoch():
        for number, rows in enumerate(sampler.count(loader), 1):
            step(number, rows)

    with watching_dynamo() as seen, checkpointer.track(model=net, optimizer=optimizer):
        checkpointer.restore()
        epoch()
    reports.close(complete=True)
    assert seen.frames
    assert seen.own_frames == []
    other, fresh = wrapped(device)
    with Checkpointer(folder / "checkpoints").track(model=other, optimizer=fresh) as restoring:
        assert restoring.restore() == 4
    assert furthest(net, other) == 0


def test_asynchronous_and_object_collectives_are_graph_breaks(device):
    @compiled
    def function(x):
        handle = hvd.allreduce_async(x * 2, op=hvd.Sum)
        hvd.barrier()
        return hvd.synchronize(handle) + sum(hvd.allgather_object(1))

    with watching_dynamo() as seen:
        assert function(torch.ones(1, device=device)).item() == 3 * hvd.size()
    assert seen.own_frames == []


def test_fullgraph_names_what_cannot_be_compiled(device):
    _, optimizer = wrapped(device)
    x = torch.ones(1, device=device)
    cases = {
        "allreduce_async": lambda: hvd.allreduce_async(x),
        "report": lambda: hvd.report(loss=x),
        "DistributedOptimizer": optimizer.step,
    }
    for name, function in cases.items():
        with watching_dynamo(), pytest.raises(UnsupportedError, match=rf"{name}.*fullgraph=True"):
            torch.compile(function, backend="eager", fullgraph=True)()
