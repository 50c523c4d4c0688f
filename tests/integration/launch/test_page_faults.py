"""A step on CPUs reuses the memory of the last one, unless the user has configured malloc."""

import platform

import pytest
from launches import Launch

pytestmark = [
    pytest.mark.system,
    pytest.mark.needs("mpirun"),
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="this is about glibc's malloc"),
]

#: The median ignores the few steps in which the heap still grows.
STEPS = """
import resource, statistics, torch, hpc_dl.torch as hvd
from hpc_dl.jobs.models.resnet50_torch import resnet50
hvd.init()
torch.manual_seed(0)
model = resnet50(classes=10)
optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), shard={shard!r})
x = torch.randn(16, 3, 32, 32)
faults = []
for _ in range(9):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    optimizer.zero_grad()
    assert all(p.grad is None for p in model.parameters())
    model(x).square().mean().backward()
    optimizer.step()
    faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
assert statistics.median(faults[2:]) < 500, faults
"""


@pytest.mark.parametrize("shard", [None, pytest.param("optimizer", marks=pytest.mark.slow)])
def test_a_step_of_resnet_50_takes_few_page_faults(launch: Launch, shard: str | None) -> None:
    done = launch(STEPS.format(shard=shard))
    assert done.code == 0, done.err
