"""A rank has a CUDA context on its own GPU only, whatever it does first."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mock_gpus")]

SLOW = pytest.mark.slow
SCRIPT = """
import os
from concurrent.futures import ThreadPoolExecutor
import torch
import hpc_dl.torch as hvd
own = int(os.environ["LOCAL_RANK"])
{}
contexts = [i for i in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(i)]
assert contexts == [own], contexts
assert hvd.device().index == own
assert hvd.allreduce(torch.ones(2, device="cuda"), op=hvd.Sum).tolist() == [2, 2]
assert "pin_memory" not in vars(torch.Tensor)
with ThreadPoolExecutor(1) as thread:
    thread.submit(lambda: hvd.allreduce_async(torch.ones(1)).wait()).result()
    thread.submit(hvd.shutdown).result()
"""
FIRST_USES = (
    "hvd.init(); torch.zeros(1, device='cuda')",
    "hvd.init(); torch.zeros(1).pin_memory()",
    "hvd.init(); hvd.device(); torch.zeros(1, pin_memory=True)",
    "hvd.init(); torch.cuda.Stream()",
    "hvd.init(); torch.cuda.set_device(own := 1 - own)",
    "hvd.init(); torch.accelerator.set_device_index(own := 3 - own)",
    "torch.cuda.get_device_name(); hvd.init(); torch.zeros(1).cuda()",
    "own += 2; torch.zeros(1, device=own); hvd.init()",
    # torch would bind these process groups to other GPUs.
    "hvd.init(); torch.cuda.set_device(own := 1 - own); hvd.init(process_group=True); "
    "torch.distributed.all_reduce(torch.ones(1, device=own))",
    "torch.cuda.set_device(own := 1 - own); torch.distributed.init_process_group('hpc_dl'); "
    "hvd.init(); torch.distributed.all_reduce(torch.ones(1, device=own))",
)
#: Runs each script on two forked ranks, because importing torch takes most of a launch.
FORKING = """
import multiprocessing, os, sys
import hpc_dl.torch
from hpc_dl.launch.ports import free_port
multiprocessing.set_start_method("fork")
os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
for number, script in enumerate(sys.argv[1:]):
    os.environ["MASTER_PORT"] = str(free_port())
    ranks = [multiprocessing.Process(target=exec, args=(script, {})) for _ in "01"]
    for rank, process in enumerate(ranks):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
        process.start()
    for process in reversed(ranks):
        process.join(0 if ranks[1].exitcode else 60)
        process.kill()
        process.join()
    if any(process.exitcode for process in ranks):
        print(number)
"""


def test_the_first_use_of_the_gpu():
    command = [sys.executable, "-c", FORKING, *map(SCRIPT.format, FIRST_USES)]
    failed = subprocess.check_output(command, text=True, timeout=280).split()
    assert [FIRST_USES[int(number)] for number in failed] == []


@pytest.mark.slow
def test_a_mask_that_is_set_after_init(launch):
    mask = "os.environ['CUDA_VISIBLE_DEVICES'] = str(own); own = 0"
    launch(SCRIPT.format(f"hvd.init(); {mask}; torch.zeros(1, device='cuda:0')"))


@SLOW
def test_the_first_keras_variable(launch):
    start = "import keras, hpc_dl.keras; hpc_dl.keras.init(); keras.Variable(0.0)"
    launch(SCRIPT.format(start), KERAS_BACKEND="torch")


@SLOW
def test_a_checkpointer_in_a_script_that_never_sets_its_device(launch):
    launch("""
import os, torch, torch.distributed as dist, hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
device = f"cuda:{os.environ['LOCAL_RANK']}"
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).to(device))
optimizer = torch.optim.Adam(model.parameters())
hvd.init()
for start in (0, 4):
    with Checkpointer("checkpoints", every_steps=2) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer)
        assert (checkpoint.restore() or 0) == start
        for step in range(start, start + 4):
            model(torch.ones(8, device=device)).backward()
            optimizer.step()
            checkpoint.step(step + 1)
dist.destroy_process_group()
""")
