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


@pytest.mark.slow
@pytest.mark.parametrize("shard", [None, pytest.param("optimizer", marks=pytest.mark.slow)])
def test_a_step_of_resnet_50_takes_few_page_faults(launch: Launch, shard: str | None) -> None:
    done = launch(STEPS.format(shard=shard))
    assert done.code == 0, done.err


FIT = """
import resource, statistics, keras, numpy as np, hpc_dl.keras as hvd
hvd.init()
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.layers.Dense(1024) for _ in range(24)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(1e-4)), "mse")
faults = []
count = lambda batch, logs: faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
counter = keras.callbacks.LambdaCallback(on_train_batch_end=count)
x = np.ones((40, 1024), "float32")
model.fit(x, x, batch_size=2, verbose=0, callbacks=[counter])
assert statistics.median(np.diff(faults)) < {most}, np.diff(faults)
"""


@pytest.mark.slow
# The gradients have 24,600 pages. TensorFlow allocates them on threads, which keep only one heap.
@pytest.mark.parametrize(("backend", "most"), [("torch", 500), ("tensorflow", 12_000)])
def test_so_does_a_step_of_keras(launch: Launch, monkeypatch, backend: str, most: int) -> None:
    monkeypatch.setenv("KERAS_BACKEND", backend)
    done = launch(FIT.format(most=most))
    assert done.code == 0, done.err
