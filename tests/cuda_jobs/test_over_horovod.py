"""Whole jobs over Horovod's NCCL build."""

import os
import re
import shutil
import struct
import subprocess

import pytest
from harness.components import MOCK_HOROVOD

pytestmark = [pytest.mark.slow, pytest.mark.needs("mock_horovod")]

TRAINING = """
import hashlib, os, signal
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

hvd.init()

def train(directory, dies):
    torch.manual_seed(0)
    model = torch.nn.Linear(200, 200).to(hvd.device())
    optimizer = torch.optim.Adam(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, compression="int8", shard="optimizer")

    def steps(first):
        print(directory, "starts at", first, flush=True)
        for step in range(first + 1, 9):
            optimizer.zero_grad()
            x = torch.full((2, 200), 0.1 * step + hvd.rank(), device=hvd.device())
            model(x).square().mean().backward()
            optimizer.step()
            if step == 4:
                checkpoint.save(step)
                checkpoint.wait()
            if dies and step == 6 and not first and hvd.rank() == 1:
                os.kill(os.getpid(), signal.SIGKILL)

    with Checkpointer(directory) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer).run(steps)
    print("weights", hashlib.sha1(model.weight.detach().cpu().numpy()).hexdigest(), flush=True)

train("killed", dies=True)
train("control", dies=False)
"""


def test_a_killed_job_resumes_with_the_weights_of_an_uninterrupted_one(launch):
    output = launch(TRAINING, "--max-restarts=1")
    assert "using Horovod on 2 ranks" in output
    assert "killed starts at 4" in output
    assert "through the host" not in output
    assert "HOROVOD_GPU_OPERATIONS" not in output
    digests = re.findall(r"weights (\w{40})", output)
    assert digests == digests[:1] * 4


def test_ranks_that_share_a_gpu_are_refused(launch):
    script = "import torch, hpc_dl.torch as hvd; hvd.init(); hvd.allreduce(torch.ones(2).cuda())"
    output = launch(
        script, "--max-restarts=0", fails=True, MOCK_GPU_COUNT="1", MOCK_GPU_EXCLUSIVE="0"
    )
    assert "ranks 0 and 1 use the same GPU" in output


REDUCE_SCATTER = """
import torch
import hpc_dl.torch as hvd
from hpc_dl.world import current

hvd.init()
assert current().comm.name == "horovod"
large = torch.zeros((2, 10**7), device=hvd.device())
for step in range(1, 4):
    x = torch.full((2000,), float(step), device=hvd.device())
    out = x.new_empty(1000)
    for _ in range(50):  # The stream lags behind the host, as in a backward pass.
        large[0].copy_(large[1])
    current().comm.reduce_scatter_into(out, x)
    assert out.tolist() == [2 * step] * 1000, f"step {step}: {out[0].item()}"
"""


def remove_gpu_reduce_scatter(library):
    """Edit Horovod's library into one that was built without HOROVOD_GPU_REDUCESCATTER."""
    table = subprocess.check_output(["nm", "-DS", library], text=True)

    def symbol(name):
        address, size = re.search(rf"(\w+) (\w+) T _ZN7horovod5torch\d+{name}E", table).groups()
        return struct.pack("<QQ", int(address, 16), int(size, 16))

    code = library.read_bytes()
    code = code.replace(symbol("DoReducescatter"), symbol("DoReducescatterCudaOnCPU"))
    name = b"\0St15_Sp_counted_ptrIPN7horovod6common17NCCLReducescatterE"
    library.write_bytes(code.replace(name, name.replace(b"NCCL", b"Gone")))


def test_a_build_with_only_some_gpu_operations(launch, tmp_path):
    site = shutil.copytree(MOCK_HOROVOD, tmp_path / "site")
    remove_gpu_reduce_scatter(next(site.glob("horovod/torch/mpi_lib_v2*.so")))
    libraries = f"{os.environ['LD_LIBRARY_PATH']}:{MOCK_HOROVOD.parents[1]}"
    output = launch(
        REDUCE_SCATTER, "--max-restarts=0", PYTHONPATH=str(site), LD_LIBRARY_PATH=libraries
    )
    assert "HOROVOD_GPU_OPERATIONS=NCCL" in output
