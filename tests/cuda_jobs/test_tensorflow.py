"""Whole jobs with the GPU wheel of TensorFlow, over MPI, torch's NCCL and Horovod's NCCL."""

import os
import subprocess
import sys

import pytest
from harness.components import MOCK_GPUS, MOCK_TENSORFLOW_HOROVOD, ROOT, require
from mock_gpus import take_stray_contexts

from .test_scripts import slurm

pytestmark = [pytest.mark.slow, pytest.mark.needs("mock_tensorflow")]

TRAINING = ROOT / "tests/support/keras_on_gpus.py"


@pytest.fixture(autouse=True)
def _backend(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "tensorflow")


@pytest.fixture(params=["MPI", "NCCL", "Horovod"])
def carrier(request, monkeypatch):
    """Set up one of the three installations, and return the name that ``init`` logs for it."""
    if request.param == "MPI":
        monkeypatch.setenv("HPC_DL_COMM", "mpi")
    elif request.param == "Horovod":
        require("mock_tensorflow_horovod")
        monkeypatch.setenv("PYTHONPATH", str(MOCK_TENSORFLOW_HOROVOD), prepend=os.pathsep)
    return request.param


def python(*arguments, **variables):
    """Run one process, and return its output."""
    command = [sys.executable, *arguments]
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_keras_trains_on_two_gpus(hpc_dl):
    output = hpc_dl("launch", "-n", 2, "--max-restarts=0", TRAINING)
    assert "using NCCL on 2 GPUs" in output
    assert "trained like one process" in output
    assert "through the host" not in output
    assert "sees no GPU" not in output
    # Only the mock makes this pair work.
    assert output.count("TensorFlow is built for CUDA 12 and torch for CUDA 13") == 1


def test_the_control_without_hpc_dl():
    assert python(MOCK_GPUS / "tensorflow_gpu/check.py").count("as on the CPU") == 2


def test_a_killed_job_resumes(hpc_dl, carrier):
    output = hpc_dl("launch", "-n", 2, "--max-restarts=1", TRAINING, "saved")
    assert output.count(f"using {carrier} on 2") == 2
    assert "resuming after" in output
    assert f"trained like one process on 1 node(s); uses_torch={carrier == 'NCCL'}" in output
    assert ("through the host" in output) == (carrier == "MPI")


@pytest.mark.timeout(600, method="signal")  # so that the cluster is taken down
@pytest.mark.needs("slurm")
def test_two_slurm_nodes(tmp_path, monkeypatch, carrier):
    with slurm(monkeypatch) as cluster:
        srun = ["srun", "--mpi=pmix", "--nodes=2", "--ntasks-per-node=1", "--gpus-per-node=1"]
        command = [*srun, sys.executable, "-m", "hpc_dl.launch.worker", TRAINING]
        comm = os.environ.get("HPC_DL_COMM", "")
        # A node's only rank keeps all GPUs that it sees, and this cluster hides none.
        done = cluster.run(command, folder=tmp_path, HPC_DL_COMM=comm, MOCK_GPU_COUNT="1")
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert f"using {carrier} on 2" in output
    assert "trained like one process on 2 node(s)" in output


PLACED_BY_SCRIPT = """
import os
if os.environ["CARRIER"] == "NCCL":
    import torch  # The mock computes nothing for a torch that is loaded after the GPUs.
import tensorflow as tf
import hpc_dl.tensorflow as hvd

tf.config.list_logical_devices("GPU")
hvd.init()
assert hvd.device() == f"/GPU:{hvd.local_rank()}"
with tf.device(hvd.device()):
    w = tf.Variable(tf.ones([2]))
    for step in range(2 - hvd.rank()):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(w) * (1 + hvd.rank())
        (gradient,) = hvd.DistributedGradientTape(tape, guard=False).gradient(loss, [w])
        assert gradient.numpy().tolist() == [1.5 - step] * 2
    hvd.join()
    assert hvd.allgather(w * hvd.rank()).numpy().tolist() == [0, 0, 1, 1]
"""


def test_a_script_that_initializes_tensorflow_early_can_place_its_model(launch, carrier):
    output = launch(PLACED_BY_SCRIPT, "--max-restarts=0", MOCK_GPU_EXCLUSIVE="0", CARRIER=carrier)
    assert "tf.device(hvd.device())" in output
    take_stray_contexts()  # TensorFlow has opened every GPU.


@pytest.mark.parametrize(("mask", "warnings"), [("0,1", 1), ("", 0)])
def test_a_tensorflow_without_its_cuda_libraries_is_explained(launch, mask, warnings):
    script = "import hpc_dl.tensorflow as hvd; hvd.init(); assert hvd.device() == '/CPU:0'"
    output = launch(
        script, "--max-restarts=0", MOCK_TF_MISSING_LIBRARY="libcusolver", CUDA_VISIBLE_DEVICES=mask
    )
    cause = "sees no GPU, although this node has 4. It probably cannot load a library of CUDA 12"
    assert output.count(cause) == warnings


@pytest.mark.parametrize("mask", ["7", "1"])
def test_a_torch_that_sees_no_gpu_is_explained(mask):
    output = python("-c", "import hpc_dl.torch as hvd; hvd.init()", CUDA_VISIBLE_DEVICES=mask)
    assert ("torch sees no GPU" in output) == (f"DEVICES={mask}" in output) == (mask == "7")


#: Prints the libraries to which the loader has bound torch's NCCL functions.
PROVIDERS = """
import ctypes, subprocess, sys
from pathlib import Path
from hpc_dl.comm import cuda_builds

cuda_builds.cuda_major = lambda framework: 12  # as with the extra tensorflow-cuda
cuda_builds.may_have_cuda = lambda: True
__import__(sys.argv[1])
import hpc_dl.tensorflow, torch

cuda_builds.warn_of_clashing_libraries()
library = Path(torch.__file__).parent / "lib/libtorch_cuda.so"
regions = [
    (*(int(x, 16) for x in line.split()[0].split("-")), Path(line.split()[-1]).name)
    for line in Path("/proc/self/maps").read_text().splitlines()
]
base = min(start for start, _, name in regions if name == library.name)
providers = set()
for line in subprocess.check_output(["readelf", "-rW", library], text=True).splitlines():
    if " nccl" in line and "JUMP_SLO" in line:
        target = ctypes.c_size_t.from_address(base + int(line.split()[0], 16)).value
        providers.update(name for start, end, name in regions if start <= target < end)
print("NCCL from", sorted(providers))
"""


@pytest.mark.parametrize("first", ["tensorflow", "hpc_dl.tensorflow", "hpc_dl.keras"])
def test_torch_gets_its_own_nccl_or_a_warning(first):
    """This runs with the real libraries, because the mock would shadow both."""
    launched = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2"}
    output = python("-c", PROVIDERS, first, LD_PRELOAD="", LD_LIBRARY_PATH="", **launched)
    assert ("NCCL from ['libnccl.so.2']" in output) == (first != "tensorflow"), output
    assert ("TensorFlow was imported before torch" in output) == (first == "tensorflow")
