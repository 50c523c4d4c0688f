"""``torch.compile(optimizer.step)`` with ``shard=``: the update is compiled, and only once."""

import pytest
import torch
from compiling import TORCH_WARNINGS, watching_dynamo
from torch import nn

import hpc_dl.torch as hvd

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.skipif("hvd.init() or hvd.size() == 1", reason="one rank shards nothing"),
    pytest.mark.filterwarnings(*TORCH_WARNINGS),
]


class Doubled(torch.optim.SGD):
    """Is not known to be elementwise, so that it gets whole parameters."""

    def step(self, closure=None):
        super().step()
        super().step()


def train(device, kind, shard, backend=None):
    """Return the weights, and how many graphs have been compiled and run after each step.

    The first matrix is sharded by rows, and is large enough for ``CachedChunks``.
    """
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(1024, 1024), nn.Linear(1024, 2, bias=False)).to(device)
    x = torch.full((2, 1024), 0.1 + hvd.rank(), device=device)
    optimizer = hvd.DistributedOptimizer(kind(net.parameters(), 1e-3), shard=shard)
    graphs, runs, counts = [], [], []

    def counting(graph, inputs):
        graphs.append(compiled := torch._dynamo.lookup_backend(backend)(graph, inputs))
        return lambda *tensors: runs.append(1) or compiled(*tensors)

    step = torch.compile(optimizer.step, backend=counting) if backend else optimizer.step
    for _ in range(4):
        optimizer.zero_grad()
        net(x).square().mean().backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.1)
        step()
        counts.append((len(graphs), len(runs)))
    return net.state_dict(), counts


@pytest.mark.parametrize(
    ("kind", "shard", "backend"),
    [
        (torch.optim.AdamW, "optimizer", "aot_eager"),
        (Doubled, "gradients", "aot_eager"),
        pytest.param(torch.optim.AdamW, "gradients", "inductor", marks=pytest.mark.slow),
    ],
)
def test_a_compiled_step_gives_the_eager_result(kind, shard, backend, device):
    if backend == "inductor" and device != torch.device("cpu"):
        pytest.skip("simulated and mock GPUs have no Inductor")
    with watching_dynamo() as unsharded:
        train(device, kind, None, "eager")
    with watching_dynamo() as sharded:
        weights, counts = train(device, kind, shard, backend)
    torch.testing.assert_close(weights, train(device, kind, shard)[0])
    (graphs, runs), (last_graphs, last_runs) = counts[-2:]
    assert last_graphs == graphs > 0
    assert last_runs > runs
    assert not sharded.own_frames
    assert len(sharded.frames) <= len(unsharded.frames)
    assert sharded.breaks <= unsharded.breaks
