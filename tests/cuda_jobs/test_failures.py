"""Timeouts, hangs and wrong setups, as the real ProcessGroupNCCL and allocator report them."""

import json
import os
import re
import sys

import mock_gpus
import pytest
from fake_slurm import Job

pytestmark = [pytest.mark.system, pytest.mark.needs("mock_gpus")]

SLOW = pytest.mark.slow
START = """
import os, time
from datetime import timedelta
import torch
import torch.distributed as dist
rank = int(os.environ["RANK"])
"""
CONNECT = """
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
x, y = torch.ones(4, device="cuda"), torch.ones(4, device="cuda")
dist.all_reduce(x)
def exchange():
    batch = [dist.P2POp(dist.isend, x, 1 - rank), dist.P2POp(dist.irecv, y, 1 - rank)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()
"""


@pytest.mark.slow
def test_the_watchdog_waits_for_days_and_old_sends_are_not_pending(launch):
    script = """
import json
import hpc_dl.torch as hvd
from hpc_dl.health import collectives
hvd.init()
hvd.allreduce(x)
dist.all_reduce(x, group=dist.new_group())
exchange(), exchange()
torch.cuda.synchronize()
entries = json.loads(torch._C._distributed_c10d._dump_fr_trace_json(backend="nccl2"))["entries"]
assert len({entry["pg_id"] for entry in entries}) == 3
assert min(entry["timeout_ms"] for entry in entries) > 7 * 86400e3
while collectives.is_in_flight(True):  # until the watchdog has seen them complete
    time.sleep(0.1)
if rank == 0:
    work = dist.all_reduce(x, async_op=True)
    assert collectives.is_in_flight(True)
    assert collectives.pending_call().name == "all_reduce #2"
    open("checked", "w").close()
else:
    while not os.path.exists("checked"):
        time.sleep(0.1)
    dist.all_reduce(x)
torch.cuda.synchronize()
hvd.shutdown()
dist.destroy_process_group()
"""
    launch(START + CONNECT + script, "--hang-timeout=200")


@SLOW
def test_the_scripts_own_timeout_is_not_a_device_error(launch):
    script = """
dist.set_timeout(timedelta(seconds=2))
time.sleep(200 * rank)
dist.barrier()
"""
    variables = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100", "TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}
    output = launch(START + CONNECT + script, "--max-restarts=0", fails=True, **variables)
    assert "a collective timed out in NCCL" in output
    assert "device error" not in output


@SLOW
@pytest.mark.parametrize(
    ("call", "diagnosis"),
    [
        ("dist.all_reduce(x)", "all_reduce #2 .*no rank differs"),
        ("exchange()", "send 0->1, recv 0<-1 #4 .*every send has its receive"),
        ("exchange() if rank else dist.all_reduce(x)", "all_reduce #2 .*does not match"),
    ],
)
def test_a_hang_after_batched_sends(launch, call, diagnosis):
    script = f"""
exchange()
torch.cuda.synchronize()
os.environ["MOCK_NCCL_DELAY_MS"] = "600000"  # The network stops here.
{call}
torch.cuda.synchronize()
"""
    output = launch(START + CONNECT + script, "--hang-timeout=10", "--max-restarts=0", fails=True)
    assert re.search(diagnosis, output)


@SLOW
def test_a_script_that_leaves_its_process_group_open_runs_once(launch):
    script = """
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).cuda())
model(x).backward()
hvd.allreduce(x)
print("trained")
"""
    output = launch(START + "import hpc_dl.torch as hvd; hvd.init()" + CONNECT + script)
    assert output.count("trained") == 2


@SLOW
def test_an_ecc_error_restarts_the_job(launch):
    script = """
import ctypes
if rank == 1 and "HPC_DL_STARTED_BEFORE" not in os.environ:
    ctypes.CDLL(None).mockBreakGpu(214)
dist.all_reduce(x + 1)
torch.cuda.synchronize()
dist.destroy_process_group()
"""
    assert "restarting (1 of" in launch(START + CONNECT + script)


HUNG_KERNEL = """
import ctypes
libraries = ctypes.CDLL(None)
weight = torch.ones(4, device="cuda", requires_grad=True)
for step in range(30):
    loss = (weight * x).sum().detach()
    torch.optim.SGD([weight]).step()
    if (rank, step) == (1, 25) and "HPC_DL_STARTED_BEFORE" not in os.environ:
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        libraries.cudaLaunchHostFunc(stream, libraries.sleep, ctypes.c_void_p(1000))
    dist.all_reduce(loss)
    loss.item()
dist.destroy_process_group()
"""


@SLOW
def test_a_hung_kernel_restarts_the_job(launch):
    """Since torch 2.16, the flight recorder does not show which GPU has reached a collective."""
    output = launch(START + CONNECT + HUNG_KERNEL, "--hang-timeout=15", "--resumes", ranks=3)
    assert re.search("the job hung: .*all_reduce #27 .*no rank differs", output)
    assert "TORCH_NCCL_ENABLE_TIMING" not in output
    assert "restarting (1 of" in output


BEFORE_THE_ALL_REDUCE = """
import ctypes
from concurrent.futures import ThreadPoolExecutor
libraries = ctypes.CDLL(None)
def occupy(stream, seconds):
    handle = ctypes.c_void_p(stream.cuda_stream)
    libraries.cudaLaunchHostFunc(handle, libraries.sleep, ctypes.c_void_p(seconds))
default = torch.cuda.current_stream()
torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()
if rank == 1:
    {}
dist.all_reduce(x)
x[0].item()
dist.destroy_process_group()
"""


@SLOW
@pytest.mark.parametrize(
    "wait",
    [
        "occupy(default, 1000); x[0].item()",
        "occupy(torch.cuda.Stream(), 1000); torch.cuda.synchronize()",
        # In backward, the thread that spins is autograd's.
        "occupy(default, 1000); ThreadPoolExecutor().submit(x.cpu).result()",
    ],
)
def test_a_rank_that_spins_for_a_hung_kernel_is_not_working(launch, wait):
    script = START + CONNECT + BEFORE_THE_ALL_REDUCE.format(wait)
    output = launch(script, "--hang-timeout=10", "--max-restarts=0", fails=True)
    assert re.search(r"the job hung: rank 1 on .* has been at train.py", output)


@SLOW
@pytest.mark.parametrize(
    "work",
    [
        "for _ in range(6): occupy(default, 4); x.cpu()",
        "import hashlib; begin = time.process_time(); "
        "hashlib.pbkdf2_hmac('sha256', b'', b'', 10**6); rate = time.process_time() - begin; "
        "hashlib.pbkdf2_hmac('sha256', b'', b'', int(20e6 / rate))",
    ],
    ids=["long kernels", "one long call on the CPU"],
)
def test_a_rank_whose_gpu_finishes_its_work_has_not_hung(launch, work):
    script = START + CONNECT + BEFORE_THE_ALL_REDUCE.format(work)
    launch(script, "--hang-timeout=10", "--max-restarts=0")


@SLOW
def test_a_rank_that_has_used_its_gpu_attaches_itself(tmp_path, hpc_dl):
    slurm = Job(tmp_path)
    slurm.answer("state", "JobId=7 JobState=RUNNING Requeue=1 BatchFlag=1 TimeLimit=04:00:00")
    used = 'torch.ones(2, device=f"cuda:{rank}").sum().item()'
    (tmp_path / "train.py").write_text(START + used + CONNECT + HUNG_KERNEL)
    (slurm.bin / "python3").unlink()
    slurm.add_program("srun", "")
    job = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "localhost", "BIN": str(slurm.bin)}
    slurm.answer("nodes", "")
    output = hpc_dl(
        *("supervise", "--resumes", "--hang-timeout=15"),
        *(sys.executable, "-m", "torch.distributed.run"),
        *("--standalone", "--nproc-per-node=2", "train.py"),
        PATH=f"{slurm.bin}:{os.environ['PATH']}",
        **job,
    )
    assert re.search("the job hung: .*all_reduce #27 .*; restarting", output)


BESIDE_THE_GROUP = CONNECT.replace("set_device(rank)", "set_device(0)")
ON_GPU_0 = BESIDE_THE_GROUP.replace('"nccl"', '"nccl", device_id=0')
LATE_MASK = "torch.cuda.is_available(); os.environ['CUDA_VISIBLE_DEVICES'] = str(rank)\n"
HOROVOD = "import hpc_dl.torch as hvd; hvd.init(); hvd.allreduce(torch.ones(2, device='cuda:0'))"
SHARED, ONE_GPU = {"MOCK_GPU_EXCLUSIVE": "0"}, {"MOCK_GPU_COUNT": "1"}
BAD_INPUT = {
    "old driver": (CONNECT, {"MOCK_GPU_DRIVER": "12020"}, "driver is too old.*install a build"),
    "too few GPUs": (CONNECT, ONE_GPU, "sees 1, and its node runs 2 .*% device_count.., or"),
    "too few exclusive GPUs": (HOROVOD, ONE_GPU, "runs 2 ranks.*sees 1 GPU.*one rank per GPU"),
    "same GPU": (ON_GPU_0, SHARED, "two ranks use the same GPU.*set_device"),
    "same exclusive GPU": (ON_GPU_0, {}, "another rank or process.*set_device"),
    "late mask": (LATE_MASK + ON_GPU_0, SHARED, "set after CUDA had started.*set it before"),
    "late mask, Horovod": (
        LATE_MASK + HOROVOD,
        SHARED,
        "set after CUDA had started.*set it before",
    ),
    "out of memory": ("torch.empty(2**34, device=rank)", {}, "8.00 GiB, and 64.*smaller batch"),
}


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[] if case == "same GPU" else SLOW) for case in BAD_INPUT]
)
def test_bad_input_gets_its_cause_and_remedy_in_one_line(launch, case):
    script, variables, line = BAD_INPUT[case]
    output = launch(START + script, fails=True, **variables)
    assert re.search(rf"rank \d failed.*{line}", output)
    assert "restarting" not in output


@SLOW
def test_a_tensor_on_another_gpu_than_its_process_group_is_explained(launch):
    output = launch(START + BESIDE_THE_GROUP, fails=True, **SHARED)
    assert re.search(r"rank 1 failed.*on cuda:0.*bound to cuda:1.*set_device", output)
    assert "restarting" not in output
    assert mock_gpus.take_stray_contexts()  # torch has connected on the GPU of the local rank.


@SLOW
@pytest.mark.parametrize("is_old", [False, True])
def test_doctor_checks_the_driver(hpc_dl, is_old):
    output = hpc_dl("doctor", "--json", fails=is_old, MOCK_GPU_DRIVER="12020" if is_old else "")
    found = {each["name"]: each["value"] for each in json.loads(output)["findings"]}
    assert ("driver is too old" if is_old else "4 with NCCL") in found["GPUs in PyTorch"]


ELASTIC_TRAINING = """
import ctypes
import torch
import hpc_dl.torch as hvd
from hpc_dl.comm.tcp.member import local_member
from hpc_dl.comm.torch import fault_tolerant
fault_tolerant._ROSTER_TIMEOUT, fault_tolerant.MAX_TIMEOUT = 1, -4
hvd.init()
member, cut_links = local_member().number, ctypes.CDLL(None).mockCutLinks
weight = torch.nn.Parameter(torch.zeros(4, device=hvd.device()))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0), [("weight", weight)])
if member > 2:
    raise ValueError("a replacement is not needed")
for step in range(6):
    optimizer.zero_grad()
    if (member, step) == (1, 3):
        cut_links()
    (weight * step).sum().backward()
    optimizer.step()
print("weights", weight.tolist(), "on", hvd.size(), "ranks")
"""


@pytest.mark.slow
def test_an_elastic_job_survives_a_network_error_that_kills_no_rank(launch):
    options = "--elastic=1:3", "--timeout=200"
    output = launch(ELASTIC_TRAINING, *options, ranks=3, MOCK_NCCL_REMOTE_ERRORS="1")
    assert output.count("reported a network error") == 1
    assert output.count(f"weights {[-15.0] * 4} on 2 ranks") == 2
    assert "Fatal Python error" not in output


@SLOW
def test_an_elastic_job_survives_a_stuck_link_that_reports_no_error(launch):
    short_timeout = """
from datetime import timedelta
from hpc_dl.comm.torch import communicator
communicator.collective_timeout = lambda environ: timedelta(seconds=10)
"""
    output = launch(short_timeout + ELASTIC_TRAINING, "--elastic=1:3", "--timeout=250", ranks=3)
    assert output.count("reported a network error") == 1
    assert output.count(f"weights {[-15.0] * 4} on 2 ranks") == 2


@SLOW
def test_a_network_error_that_lasts_ends_an_elastic_job(launch):
    every_group = """
synchronize = fault_tolerant.RecoverableCollectives.synchronize
def cut_and_synchronize(self):
    if self._size == 2 and self._busy_streams:
        cut_links()
        self.allreduce(weight.detach().clone(), Op.SUM, 1.0)
    synchronize(self)
from hpc_dl.comm.protocol import Op
fault_tolerant.RecoverableCollectives.synchronize = cut_and_synchronize
"""
    script = ELASTIC_TRAINING.replace("for step in", every_group + "for step in")
    options = "--elastic=1:3", "--timeout=200", "--max-restarts=0"
    output = launch(script, *options, ranks=3, fails=True, MOCK_NCCL_REMOTE_ERRORS="1")
    assert "before the ranks had completed a collective" in output
    assert "weights" not in output
