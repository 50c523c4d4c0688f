"""Each rank gets its own GPU, and no context on another; fresh processes are needed to see it."""

import os
import subprocess
import sys

import pytest
import simulator

from hpc_dl.launch.driver.devices import count_gpus

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.accelerator]

TRAIN = """
import os, sys

{before_import}
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import LaunchError

gpus = torch.get_device_module(torch.accelerator.current_accelerator().type)


def train(device, folder):
    model = torch.nn.Linear(4, 2).to(device)
    hvd.broadcast_parameters(model.state_dict())
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
    with Checkpointer(folder, every_steps=1) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer)
        for step in (1, 2):
            optimizer.zero_grad()
            model(torch.rand(3, 4, device=device)).sum().backward()
            optimizer.step()
            hvd.allreduce_async(torch.ones(1)).wait()  # on the communication thread
            checkpoint.step(step)
    return model.weight.device


{body}
hvd.shutdown()
"""


@pytest.fixture
def two_gpus(on_accelerator):
    if on_accelerator[simulator.DEVICE] == "gpu" and count_gpus() < 2:
        pytest.skip("this machine has a single GPU")


def launch(tmp_path, environment, ranks, body, before_import=""):
    """Run a script; return its output, and on the simulator the contexts of each rank."""
    (tmp_path / "script.py").write_text(TRAIN.format(body=body, before_import=before_import))
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(ranks), "script.py"],
        cwd=tmp_path,
        env=os.environ | environment | {simulator.REPORTS: str(tmp_path / "reports")},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    reports = simulator.read_reports(tmp_path / "reports")
    return done.stdout, [sorted(report.contexts) for report in reports]


@pytest.mark.slow
def test_no_context_until_the_script_uses_the_gpu_and_then_only_on_its_own(
    tmp_path, on_accelerator
):
    body = """
hvd.init()
train("cpu", "on-cpu")
assert not gpus.is_initialized()
assert "simulator" not in sys.modules or not sys.modules["simulator"].contexts()
device = train(torch.accelerator.current_accelerator().type, "on-gpu")  # as model.cuda() does
assert device == hvd.device() and device.index == hvd.local_rank() % gpus.device_count()
"""
    _, contexts = launch(tmp_path, on_accelerator, 2, body)
    assert contexts == [[0], [1]] or on_accelerator[simulator.DEVICE] == "gpu"


@pytest.mark.slow
def test_a_loader_thread_is_the_first_to_use_the_gpu(tmp_path, on_accelerator):
    body = """
from concurrent.futures import ThreadPoolExecutor
hvd.init()
own = hvd.local_rank() % gpus.device_count()
for _ in range(2):
    with ThreadPoolExecutor(1) as loader:
        batch = loader.submit(lambda: torch.ones(2).to(hvd.device())).result()
    assert batch.device == hvd.device() and batch.device.index == own
assert gpus.current_device() == own
"""
    launch(tmp_path, on_accelerator, 2, body)


@pytest.mark.slow
def test_the_communication_thread_of_mpi_opens_no_context_on_gpu_0(tmp_path, on_accelerator):
    body = """
hvd.init("mpi:cuda=stage")
model = torch.nn.Linear(1024, 1024).to(hvd.device())
hvd.broadcast_parameters(model.state_dict())
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), compression="int8")
for _ in range(3):
    optimizer.zero_grad()
    model(torch.rand(2, 1024, device=hvd.device())).sum().backward()
    optimizer.step()
with torch.inference_mode():
    assert hvd.allreduce_async(torch.ones(2, device=hvd.device())).wait().tolist() == [1, 1]
"""
    _, contexts = launch(tmp_path, on_accelerator, 2, body)
    assert contexts == [[0], [1]] or on_accelerator[simulator.DEVICE] == "gpu"


@pytest.mark.slow
def test_one_visible_gpu_for_each_rank(tmp_path, on_accelerator, two_gpus):
    mask = "os.environ['CUDA_VISIBLE_DEVICES'] = os.environ['LOCAL_RANK']"
    body = "hvd.init()\nassert train(hvd.device(), 'run').index == 0\nassert hvd.size() == 2"
    launch(tmp_path, on_accelerator, 2, body, mask)


@pytest.mark.slow
def test_the_scripts_own_choice_is_kept(tmp_path, on_accelerator, two_gpus):
    body = """
gpus.set_device(1 - int(os.environ["LOCAL_RANK"]))
hvd.init()
assert train(hvd.device(), "run").index == 1 - hvd.local_rank()
"""
    _, contexts = launch(tmp_path, on_accelerator, 2, body)
    assert contexts == [[1], [0]] or on_accelerator[simulator.DEVICE] == "gpu"


@pytest.mark.slow
def test_leaving_other_gpus_idle_is_an_error_whose_remedy_works(tmp_path, on_accelerator, two_gpus):
    body = """
hvd.init()
try:
    train(hvd.device(), "refused")
except LaunchError as error:
    print(error)
hvd.shutdown()
hvd.init("torch:backend=gloo")
train(hvd.device(), "shared")
"""
    shared = on_accelerator | {"MOCK_GPU_EXCLUSIVE": "0"}
    output, _ = launch(tmp_path, shared, 2, body, "os.environ['CUDA_VISIBLE_DEVICES']='0'")
    assert output.count("ranks 0 and 1 use the same GPU") == 2
    assert "Start no more ranks on a node than it has GPUs" in output
    assert "torch:backend=gloo" in output
