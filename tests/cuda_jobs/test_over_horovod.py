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

def train(directory, dies, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(8))).to(hvd.device())
    optimizer = torch.optim.Adam(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, **options)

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
    print("weights", hashlib.sha1(model[0].weight.detach().cpu().numpy()).hexdigest(), flush=True)

train("killed", dies=True, **OPTIONS)
train("control", dies=False, **OPTIONS)
"""


@pytest.mark.parametrize(
    ("ranks", "options"), [(3, {"compression": "fp8", "shard": "optimizer"}), (4, {})], ids=str
)
def test_a_killed_job_resumes_with_the_weights_of_an_uninterrupted_one(launch, ranks, options):
    script = f"OPTIONS = {options}{TRAINING}"
    output = launch(script, "--max-restarts=1", ranks=ranks, HOROVOD_FUSION_THRESHOLD="400000")
    assert f"using Horovod on {ranks} ranks" in output
    assert "killed starts at 4" in output
    assert "through the host" not in output
    assert "HOROVOD_GPU_OPERATIONS" not in output
    digests = re.findall(r"weights (\w{40})", output)
    assert digests == digests[:1] * 2 * ranks


def test_ranks_share_a_gpu_except_in_a_slurm_job(launch):
    script = "import torch, hpc_dl.torch as hvd; hvd.init(); hvd.allreduce(torch.ones(2).cuda())"
    one_gpu = {"MOCK_GPU_COUNT": "1", "MOCK_GPU_EXCLUSIVE": "0"}
    assert "using Horovod on 2 ranks" in launch(script, **one_gpu)
    output = launch(script, "--max-restarts=0", fails=True, SLURM_JOB_ID="7", **one_gpu)
    assert "ranks 0 and 1 use the same GPU" in output


RUNS_AHEAD = """
import ctypes
import torch
import hpc_dl.torch as hvd
from hpc_dl.world import current

hvd.init()
mock = ctypes.CDLL(None)
comms = current().comm, current().comm.split(0)  # They share a process set, so Horovod could fuse.
buckets = [torch.empty(1000, dtype=torch.bfloat16, device=hvd.device()) for _ in range(20)]
for comm in comms:
    comm.allreduce(buckets[0])
gate = ctypes.create_string_buffer(64)
mock.sem_init(gate, 0, 0)
mock.cudaLaunchHostFunc(None, mock.sem_wait, gate)
works = [comms[i % 2].allreduce_async(bucket) for i, bucket in enumerate(buckets)]
for work in works:
    work.wait()
for index, bucket in enumerate(buckets):
    comms[0].run(comms[0].persistent_bucket(index, bucket, hvd.Average, 1.0))
comms[0].wait_for_buckets()
assert not any(work.done() for work in works)
# Each communicator has also tested Horovod's kernels, with one float.
assert mock.mockCount(b"ncclAllReduce") == 42 + 2
assert mock.mockCount(b"ncclAllReduce bytes") == 42 * 2000 + 2 * 4
mock.sem_post(gate)
print("all enqueued")
"""


def test_buckets_reach_nccl_unfused_and_unwidened_while_the_gpu_is_busy(launch):
    output = launch(
        RUNS_AHEAD,
        "--max-restarts=0",
        MOCK_GPU_COMPUTE="0",
        HOROVOD_CYCLE_TIME="200",
        HPC_DL_STALL_ABORT_SECONDS="30",
    )
    assert output.count("all enqueued") == 2


COST_PER_BUCKET = """
import ctypes, sys
import torch
import hpc_dl.torch as hvd
from hpc_dl.torch.sync import buckets
from hpc_dl.world import current

hvd.init()
buckets.DEVICE_BUCKET_BYTES = 1 << 18
count = ctypes.CDLL(None).mockCount
comm = current().comm

def counts_of_a_step(layers):
    weights = [torch.ones(1 << 16, device=hvd.device(), requires_grad=True) for _ in range(layers)]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, 0.1), guard=False)
    for _ in range(3):
        calls = []
        profile = lambda frame, event, _: calls.append(event)
        comm.submit(lambda: sys.setprofile(profile)).wait()
        events, allreduces = count(b"events"), count(b"ncclAllReduce")
        optimizer.zero_grad()
        sum(weight.sum() for weight in weights).backward()
        optimizer.step()
        comm.submit(lambda: sys.setprofile(None)).wait()
    return count(b"ncclAllReduce") - allreduces, count(b"events") - events, calls.count("call")

few, many = counts_of_a_step(8), counts_of_a_step(48)
allreduces, events, calls = ((b - a) / 40 for a, b in zip(few, many))
print(f"{allreduces:.0f} all-reduce, {events:.0f} events and {calls:.0f} Python calls")
"""


def test_the_cost_of_a_bucket_to_the_communication_thread(launch):
    """Horovod itself records three of the events."""
    output = launch(COST_PER_BUCKET, "--max-restarts=0", MOCK_GPU_COMPUTE="0")
    calls = re.findall(r"1 all-reduce, 4 events and (\d+) Python calls", output)
    assert len(calls) == 2
    assert max(map(int, calls)) <= 100


CUT_LINK = """
import ctypes
import torch
import hpc_dl.torch as hvd

hvd.init()
weight = torch.nn.Parameter(torch.zeros(4, device=hvd.device()))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0))
for step in range(6):
    if (hvd.rank(), step) == (1, 3):
        ctypes.CDLL(None).mockCutLinks()
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    weight.tolist()
"""


@pytest.mark.parametrize(
    ("options", "variables", "report"),
    [
        ([], {"MOCK_NCCL_REMOTE_ERRORS": "1"}, "NCCL async error"),
        ([], {"HPC_DL_STALL_ABORT_SECONDS": "15"}, r"allreduce.*the GPU has not completed it"),
        (["--hang-timeout=20"], {}, r"allreduce #\d+"),
    ],
    ids=["error", "stall", "hang"],
)
def test_a_link_that_fails_in_flight_ends_the_job(launch, options, variables, report):
    output = launch(CUT_LINK, "--max-restarts=0", *options, fails=True, **variables)
    assert re.search(report, output)


CUT_DURING = """
import ctypes
import torch
import hpc_dl.torch as hvd

hvd.init()
x = torch.ones(4, device=hvd.device())
for step in range(3):  # The first call connects the links.
    if (hvd.rank(), step) == (1, 1):
        ctypes.CDLL(None).mockCutLinks()
    hvd.{call}.tolist()
    hvd.barrier()
"""


@pytest.mark.parametrize(
    ("call", "variables"),
    [
        ("allgather(x)", {}),
        ("alltoall(x)", {}),
        ("broadcast(x, 0)", {}),
        ("reducescatter(x)", {}),
        ("allreduce(x)", {"HOROVOD_TIMELINE": "timeline.json"}),
    ],
    ids=["allgather", "alltoall", "broadcast", "reducescatter", "timeline"],
)
def test_every_collective_notices_a_failed_link(launch, call, variables):
    script = CUT_DURING.format(call=call)
    options = "--max-restarts=0", "--timeout=120"
    output = launch(script, *options, fails=True, MOCK_NCCL_REMOTE_ERRORS="1", **variables)
    assert "NCCL async error" in output


#: Fails each launch of a kernel of Horovod, as if it were compiled for another GPU.
NO_KERNEL_IMAGE = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
typedef struct { unsigned x, y, z; } dim3;
int __cudaLaunchKernel(void* kernel, dim3 grid, dim3 block, void** values, size_t shared, void* s) {
    Dl_info owner;
    if (dladdr(kernel, &owner) && strstr(owner.dli_fname, "mpi_lib")) return 209;
    typeof(__cudaLaunchKernel)* next = dlsym(RTLD_NEXT, "__cudaLaunchKernel");
    return next(kernel, grid, block, values, shared, s);
}
"""


@pytest.mark.parametrize("is_patched", [True, False])
def test_an_average_is_never_silently_a_sum(launch, tmp_path, request, is_patched):
    if not is_patched:
        request.getfixturevalue("unpatched")
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", tmp_path / "refuse.so"]
    subprocess.run(command, input=NO_KERNEL_IMAGE, text=True, check=True, timeout=60)
    script = "import torch, hpc_dl.torch as hvd; hvd.init(); hvd.allreduce(torch.ones(2).cuda())"
    output = launch(
        script, fails=True, LD_PRELOAD=f"{tmp_path}/refuse.so:{os.environ['LD_PRELOAD']}"
    )
    assert "gave 2 instead of 1" in output
    assert "restarting" not in output


@pytest.fixture
def unpatched(tmp_path, monkeypatch):
    """Put a Horovod without stream-ordered calls on the path, and return its library."""
    site = shutil.copytree(MOCK_HOROVOD, tmp_path / "site")
    library = next(site.glob("horovod/torch/mpi_lib_v2*.so"))
    code = library.read_bytes()
    library.write_bytes(code.replace(b"horovod_stream_ordered", b"horovod_stream_removed"))
    monkeypatch.setenv("PYTHONPATH", str(site))
    libraries = f"{os.environ['LD_LIBRARY_PATH']}:{MOCK_HOROVOD.parents[1]}"
    monkeypatch.setenv("LD_LIBRARY_PATH", libraries)
    return library


HOROVOD_SCRIPT = """
import torch
import hpc_dl.torch as hvd

pair = hvd.ProcessSet([0, 2])
hvd.init(process_sets=[pair])
assert hvd.mpi_threads_supported() and hvd.mpi_enabled() and hvd.cuda_built()
assert not hvd.gloo_enabled()
x = torch.full((2,), 1 + hvd.rank(), dtype=torch.bfloat16, device=hvd.device())
if pair.included():
    assert hvd.allreduce(x, op=hvd.Sum, process_set=pair).tolist() == [4, 4]
    assert hvd.reducescatter(x, op=hvd.Sum, process_set=pair).tolist() == [4]
    assert hvd.allgather(x, process_set=pair).tolist() == [1, 1, 3, 3]
    assert hvd.alltoall(x, process_set=pair).tolist() == [1, 3]
    assert hvd.broadcast(x, 2, process_set=pair).tolist() == [3, 3]
weight = torch.nn.Parameter(torch.zeros(4, device=hvd.device()))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0), strategy="hogwild")
weight.sum().backward()
optimizer.step()
optimizer.finish()
assert weight.max() < 0
"""


def test_process_sets(launch):
    output = launch(HOROVOD_SCRIPT, "--max-restarts=0", ranks=3)
    assert "four bytes" not in output
    assert "slows training" not in output


@pytest.mark.usefixtures("unpatched")
def test_a_script_runs_unchanged_with_an_unpatched_horovod(launch):
    output = launch(HOROVOD_SCRIPT, "--max-restarts=0", ranks=3)
    assert "in four bytes" in output
    assert output.count("slows training") == 1


DISJOINT_SETS = """
import torch
import hpc_dl.torch as hvd

sets = [hvd.ProcessSet([0, 1]), hvd.ProcessSet([2, 3])]
hvd.init(process_sets=sets)
hvd.allreduce(torch.ones(2, device=hvd.device()), process_set=sets[hvd.rank() // 2])
hvd.barrier()  # Horovod shuts down when any rank exits.
"""


@pytest.mark.usefixtures("unpatched")
def test_an_unpatched_horovod_is_reported_once_for_all_process_sets(launch):
    output = launch(DISJOINT_SETS, "--max-restarts=0", ranks=4)
    assert output.count("slows training") == 1
    assert "unless the script calls Horovod" in output


OUTLIVES_A_RANK = """
import time
import torch
import hpc_dl.torch as hvd

pair = hvd.ProcessSet([0, 1])
hvd.init(process_sets=[pair])
x = torch.ones(2, device=hvd.device())
if pair.included():
    hvd.allreduce(x, process_set=pair).tolist()
hvd.barrier()
while pair.included():
    time.sleep(2)
    hvd.allreduce(x, process_set=pair).tolist()
"""


@pytest.mark.parametrize("build", ["patched", "unpatched"])
def test_a_process_set_that_outlives_a_rank_is_explained(launch, request, build):
    if build == "unpatched":
        request.getfixturevalue(build)
    output = launch(OUTLIVES_A_RANK, "--max-restarts=0", ranks=3, fails=True)
    assert "Call hvd.barrier() before any rank exits" in output


CALLS_HOROVOD = """
import os
import torch
import hpc_dl.torch as hvd

if os.environ["RANK"] == os.environ["IMPORTS_EARLY"]:
    import horovod.torch
hvd.init()
import horovod.torch

total = horovod.torch.allreduce(torch.ones(1, device=hvd.device()), op=horovod.torch.Sum)
print("total", total.item())
"""


@pytest.mark.parametrize("imports_early", ["none", "0"])
def test_init_starts_horovod_wherever_the_script_imports_it(launch, imports_early):
    output = launch(CALLS_HOROVOD, "--max-restarts=0", IMPORTS_EARLY=imports_early)
    assert output.count("total 2.0") == 2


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


def test_a_build_with_only_some_gpu_operations(launch, unpatched):
    remove_gpu_reduce_scatter(unpatched)
    output = launch(REDUCE_SCATTER, "--max-restarts=0")
    assert "HOROVOD_GPU_OPERATIONS=NCCL" in output
