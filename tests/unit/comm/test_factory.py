"""The choice of a communicator with its reason, and errors for those that cannot be created."""

import importlib.util
import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

import pytest
from launcher_variables import LAUNCHER_VARIABLES

from hpc_dl.comm import Choice, SerialCommunicator, choice, choose, factory, make
from hpc_dl.comm.choice import HorovodBuild, has_gpu, installed_horovod
from hpc_dl.comm.mpi import cuda
from hpc_dl.core import import_hooks
from hpc_dl.errors import LaunchError, MissingComponentError, OptionError

TORCH_ONLY = HorovodBuild(frozenset({"torch"}), nccl=False)
WITH_NCCL = HorovodBuild(frozenset({"torch", "tensorflow"}), nccl=True)

MPIRUN = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2"}
HOROVODRUN = {"HOROVOD_RANK": "0", "HOROVOD_SIZE": "2"}
TORCHRUN = {"RANK": "1", "WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "0"}
SRUN = {"SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2"}  # with --mpi=none
ELASTIC = {"HPC_DL_ROSTER": "127.0.0.1:1", "HPC_DL_ELASTIC": "1:2"}
ONE_RANK = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"}


class Machine(NamedTuple):
    """How a process was started, and what is installed."""

    environment: dict[str, str]
    horovod: HorovodBuild | None = None
    mpi4py: bool = True
    gpu: bool = False
    torch: bool = True
    backend: str = ""
    """For GPUs, if torch holds one."""


Setup = Callable[[Machine], None]


@pytest.fixture
def setup(monkeypatch: pytest.MonkeyPatch) -> Setup:
    """Return a function that simulates a machine."""
    for name in LAUNCHER_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.delenv("HPC_DL_COMM", raising=False)
    really = importlib.util.find_spec

    def apply(machine: Machine) -> None:
        for name, value in machine.environment.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(choice, "installed_horovod", lambda: machine.horovod)
        monkeypatch.setattr(choice, "horovod_problem", lambda framework: "")
        monkeypatch.setattr(choice, "gpu_backend", lambda: machine.backend)
        monkeypatch.setattr(choice, "has_gpu", lambda framework: machine.gpu)
        hidden = {name for name in ("mpi4py", "torch") if not getattr(machine, name)}
        monkeypatch.setattr(
            importlib.util, "find_spec", lambda name: None if name in hidden else really(name)
        )

    return apply


@pytest.mark.parametrize(
    ("machine", "spec", "reason"),
    [
        (Machine({}, TORCH_ONLY), "serial", "without a launcher"),
        (Machine(MPIRUN, TORCH_ONLY), "mpi", "faster than Horovod on CPUs"),
        (Machine(MPIRUN), "mpi", "mpi4py is installed"),
        (Machine(MPIRUN, TORCH_ONLY, mpi4py=False), "horovod", "mpi4py is not installed"),
        (
            Machine(MPIRUN, WITH_NCCL, gpu=True, backend="nccl"),
            "horovod",
            "Horovod is built with NCCL; HPC_DL_COMM=torch may be faster",
        ),
        (
            Machine(MPIRUN, TORCH_ONLY, gpu=True, backend="nccl"),
            "torch",
            "torch is built with NCCL",
        ),
        (Machine(MPIRUN, TORCH_ONLY, gpu=True), "mpi", "mpirun"),
        (Machine(MPIRUN, WITH_NCCL), "mpi", "mpirun"),
        (Machine(HOROVODRUN, TORCH_ONLY), "horovod", "horovodrun"),
        (Machine(MPIRUN, mpi4py=False), "torch", "mpi4py is not installed"),
        (Machine(ONE_RANK, mpi4py=False), "serial", "one rank"),
        (Machine(TORCHRUN, WITH_NCCL, gpu=True), "torch", "torchrun, without MPI"),
        (Machine(TORCHRUN | {"RANK": "0", "WORLD_SIZE": "1"}), "serial", "one rank"),
        (Machine(SRUN, torch=False), "mpi", "srun"),
        (Machine(MPIRUN | {"HPC_DL_COMM": "horovod"}), "horovod", "set by HPC_DL_COMM"),
        (Machine(MPIRUN | {"HPC_DL_COMM": "auto"}), "mpi", "mpirun"),
        (Machine(ELASTIC), "tcp", "survives the loss"),
        (Machine(ELASTIC, gpu=True, backend="nccl"), "torch", "NCCL survives the loss"),
    ],
)
def test_choice_and_its_reason(setup: Setup, machine: Machine, spec: str, reason: str) -> None:
    if spec == "torch":
        pytest.importorskip("torch")
    setup(machine)
    choice = choose("torch")
    assert choice.spec == spec
    assert re.search(reason, choice.reason)


def test_an_elastic_job_refuses_what_cannot_go_on(setup: Setup) -> None:
    setup(Machine(ELASTIC))
    with pytest.raises(OptionError, match=r"'mpi' cannot continue after a rank failure.*'tcp' or"):
        make("mpi")


def test_horovod_for_another_framework_is_not_chosen(setup: Setup) -> None:
    setup(Machine(MPIRUN, TORCH_ONLY, mpi4py=False, torch=False))
    assert choose("torch").spec == "horovod"
    assert choose(None).spec == "horovod"
    with pytest.raises(MissingComponentError, match=r"for tensorflow.*hpc_dl\[mpi\].*horovod buil"):
        choose("tensorflow")


@pytest.mark.parametrize("environment", [MPIRUN, HOROVODRUN])
def test_several_ranks_without_mpi_and_horovod(setup: Setup, environment: dict[str, str]) -> None:
    setup(Machine(environment, mpi4py=False, torch=False))
    with pytest.raises(MissingComponentError, match=r"several ranks were started by .*pip install"):
        choose("tensorflow")


def test_ranks_that_only_torch_can_connect(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    setup(Machine(TORCHRUN, torch=False))
    with pytest.raises(MissingComponentError, match=r"torchrun started 2 ranks.*pip install torch"):
        choose("tensorflow")
    monkeypatch.delenv("TORCHELASTIC_RESTART_COUNT")
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    with pytest.raises(LaunchError, match=r"WORLD_SIZE=2 are set.*`unset RANK WORLD_SIZE`"):
        choose("torch")
    monkeypatch.delenv("RANK")
    monkeypatch.setenv("LOCAL_RANK", "1")
    monkeypatch.setenv("NODE_RANK", "0")
    with pytest.raises(LaunchError, match=r"Lightning started 2 ranks.*Call it in setup\(\)"):
        choose("torch")


@pytest.mark.parametrize(("rank", "size"), [("2", "2"), ("x", "2"), ("0", "two")])
def test_numbers_that_cannot_be_a_rank(setup: Setup, rank: str, size: str) -> None:
    setup(Machine({"RANK": rank, "WORLD_SIZE": size}))
    with pytest.raises(OptionError, match=f"RANK='{rank}' WORLD_SIZE='{size}': RANK must be"):
        choose("torch")


def test_a_process_group_of_the_script_is_used(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = SimpleNamespace(
        is_available=lambda: True, is_initialized=lambda: True, get_world_size=lambda: 2
    )
    monkeypatch.setitem(sys.modules, "torch.distributed", group)
    setup(Machine({}))
    assert choose("torch").spec == "torch"
    setup(Machine(MPIRUN))
    assert choose("torch").spec == "mpi"


def test_only_loaded_frameworks_are_asked_for_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "tensorflow", raising=False)
    fake = SimpleNamespace(cuda=SimpleNamespace(is_available=lambda: True))
    monkeypatch.setitem(sys.modules, "torch", fake)
    assert has_gpu("torch")
    assert has_gpu(None)
    assert not has_gpu("tensorflow")
    monkeypatch.delitem(sys.modules, "torch")
    assert not has_gpu("torch")


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, HorovodBuild(frozenset(), False)),
        ({"torch/mpi_lib_v2.x.so": b"MPI_Allreduce"}, TORCH_ONLY),
        (
            {"torch/mpi_lib_v2.so": b"..ncclAllReduce..", "tensorflow/mpi_lib.so": b""},
            WITH_NCCL,
        ),
    ],
)
def test_installed_horovod_is_read_from_its_files(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, files: dict[str, bytes], expected: HorovodBuild
) -> None:
    for name, content in {"horovod/__init__.py": b""}.items() | {
        (f"horovod/{name}", content) for name, content in files.items()
    }:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    monkeypatch.syspath_prepend(tmp_path)
    for name in [name for name in sys.modules if name.partition(".")[0] == "horovod"]:
        monkeypatch.delitem(sys.modules, name)
    assert installed_horovod() == expected


@pytest.mark.parametrize(
    ("hip", "answers", "aware"),
    [
        (None, {}, False),
        (None, {"MPIX_Query_cuda_support": 0}, False),
        (None, {"MPIX_Query_cuda_support": 1}, True),
        ("6.4", {"MPIX_Query_cuda_support": 1, "MPIX_Query_rocm_support": 0}, False),
        ("6.4", {"MPIX_Query_rocm_support": 1}, True),  # Open MPI
        ("6.4", {"MPIX_Query_hip_support": 1}, True),  # MPICH
    ],
)
def test_mpi_is_asked_for_the_gpus_that_torch_uses(
    monkeypatch: pytest.MonkeyPatch, hip: str | None, answers: dict[str, int], aware: bool
) -> None:
    torch = SimpleNamespace(version=SimpleNamespace(hip=hip))
    monkeypatch.setitem(sys.modules, "torch", torch)
    library = SimpleNamespace(**{name: lambda yes=yes: yes for name, yes in answers.items()})
    monkeypatch.setattr(cuda, "mpi_library", lambda: library)
    assert cuda.choose_cuda_mode("auto") is (cuda.CudaMode.AWARE if aware else cuda.CudaMode.ERROR)


# --- make -----------------------------------------------------------------------------------


def test_make_creates_the_chosen_communicator(setup: Setup) -> None:
    setup(Machine({}))
    comm, choice = make()
    assert isinstance(comm, SerialCommunicator)
    assert choice == Choice("serial", "started without a launcher")
    comm, choice = make("serial")
    assert (comm.size, choice.reason) == (1, "as requested")


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("nccl", "unknown communicator 'nccl'; valid: auto, horovod, mpi, serial"),
        (
            "mpi:nodes=2",
            "unknown option 'nodes' for communicator 'mpi'; .*: allreduce, cuda, node_size",
        ),
        ("serial:x=1", "valid options: none"),
        ("threads", "run_threads"),
        ("mpi:", "bad spec 'mpi:'"),
    ],
)
def test_bad_specs(spec: str, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        make(spec)


def test_mpi_without_mpi4py(setup: Setup) -> None:
    setup(Machine({}, mpi4py=False))
    with pytest.raises(MissingComponentError, match=r"needs mpi4py.*pip install 'hpc_dl\[mpi\]'"):
        make("mpi")


@pytest.mark.parametrize("ranks", [1, 2])
def test_mpi4py_without_its_library(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ranks: int
) -> None:
    setup(Machine(ONE_RANK if ranks == 1 else MPIRUN))
    (tmp_path / "mpi4py").mkdir()
    (tmp_path / "mpi4py" / "__init__.py").touch()
    (tmp_path / "mpi4py" / "MPI.py").write_text("raise RuntimeError('libmpi.so: not found')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "hpc_dl.comm.mpi.library", raising=False)
    monkeypatch.setattr(import_hooks._finder, "hooks", {})  # One would supply the real library.
    monkeypatch.setitem(sys.modules, "mpi4py", None)  # Undoing this removes the stand-in.
    for name in [name for name in sys.modules if name.partition(".")[0] == "mpi4py"]:
        monkeypatch.delitem(sys.modules, name)
    message = r"finds no MPI library \(libmpi.so: not found\); load the MPI module"
    if ranks == 1:
        comm, choice = make()
        assert isinstance(comm, SerialCommunicator)
        assert re.search(message, choice.reason)
    else:
        with pytest.raises(MissingComponentError, match=message):
            make()
    with pytest.raises(MissingComponentError, match=message):
        make("mpi")


def test_horovod_refuses_jax_without_suggesting_a_build() -> None:
    with pytest.raises(OptionError, match="HPC_DL_COMM=mpi"):
        make("horovod", "jax")


@pytest.mark.parametrize(
    ("found", "framework", "message"),
    [
        (None, None, "not built here; build it with `hpc-dl horovod build`"),
        (HorovodBuild(frozenset(), False), "torch", "not built here"),
        (TORCH_ONLY, "tensorflow", "built for torch, not for tensorflow; .* --framework tensorf"),
    ],
)
def test_horovod_that_is_not_built(
    monkeypatch: pytest.MonkeyPatch, found: HorovodBuild | None, framework: str | None, message: str
) -> None:
    monkeypatch.setattr(factory, "installed_horovod", lambda: found)
    with pytest.raises(MissingComponentError, match=message):
        make("horovod", framework)


def test_ranks_that_do_not_find_each_other(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    """As when the launcher belongs to another MPI."""
    setup(Machine(MPIRUN))
    alone = SimpleNamespace(name="mpi", size=1)
    monkeypatch.setitem(factory._MAKERS, "mpi", lambda framework: alone)
    with pytest.raises(LaunchError, match=r"mpirun started 2 ranks, but 'mpi' sees 1"):
        make("mpi")
    setup(Machine(ONE_RANK))
    assert make("mpi")[0] is alone


@pytest.mark.parametrize(
    ("environment", "comm", "message"),
    [
        (TORCHRUN, "mpi", r"torchrun started 2 ranks, but 'mpi' sees 1: .*hvd.init\('torch'\)"),
        (TORCHRUN, "torch", r"torchrun started 2 ranks, but 'torch' sees 1: .*process group"),
        ({"PMIX_RANK": "2"}, "mpi", r"PMIx launcher started at least 3 ranks, but 'mpi' sees 1"),
        (
            TORCHRUN | SRUN | {"GROUP_WORLD_SIZE": "1", "MASTER_ADDR": "localhost"},
            "torch",
            r"srun started 2 launchers, and each .* of 2 ranks\. .*--nnodes=2 .*"
            r"`env -u SLURM_STEP_NUM_TASKS torchrun",
        ),
    ],
)
def test_a_world_of_another_size_than_was_started(
    setup: Setup,
    monkeypatch: pytest.MonkeyPatch,
    environment: dict[str, str],
    comm: str,
    message: str,
) -> None:
    setup(Machine(environment))
    alone = SimpleNamespace(name=comm, size=1)
    monkeypatch.setitem(factory._MAKERS, comm, lambda framework: alone)
    # The script is blamed only if it has made a process group itself.
    monkeypatch.setattr(factory, "process_group_size", lambda: int(comm == "torch"))
    with pytest.raises(LaunchError, match=message):
        make(comm)


def test_a_script_may_put_this_package_in_horovods_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "horovod", ModuleType("horovod"))  # without a spec
    monkeypatch.setitem(sys.modules, "horovod.torch", ModuleType("hpc_dl.torch"))
    assert installed_horovod() is None
    with pytest.raises(MissingComponentError, match="in its place"):
        make("horovod")
