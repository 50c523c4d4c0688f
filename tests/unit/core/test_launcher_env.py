"""The launcher and the rank are read from the environment, and decide on the communicator.

The environments are those of real ranks, without the variables that say nothing of these.
"""

from typing import NamedTuple

import pytest
from launcher_variables import LAUNCHER_VARIABLES

from hpc_dl.cluster.launcher_env import (
    find_launcher,
    find_outer_launchers,
    find_place,
    rank_label,
    scheduled_job,
    was_started_before,
)
from hpc_dl.comm import choice
from hpc_dl.comm.choice import HorovodBuild, choose


class Rank(NamedTuple):
    """A started process, what it is, and the communicator that fits."""

    environment: str
    launcher: str
    rank: int
    size: int | None
    local_rank: int | None
    communicator: str


TORCHRUN = (
    "GROUP_RANK=1 GROUP_WORLD_SIZE=2 LOCAL_RANK=0 LOCAL_WORLD_SIZE=2 MASTER_ADDR=n1 "
    "MASTER_PORT=40913 RANK=2 TORCHELASTIC_RESTART_COUNT=0 TORCHELASTIC_RUN_ID=7 WORLD_SIZE=4"
)
#: A step of 4 tasks on 2 nodes, and its rank 3.
STEP = "SLURM_NTASKS=4 SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=4 SLURM_PROCID=3 SLURM_LOCALID=0"
#: A step with a task on each node, which starts ranks there.
AGENTS = "SLURM_NTASKS=2 SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=2 SLURM_PROCID=1 SLURM_LOCALID=0"
BATCH_SHELL = "SLURM_JOB_ID=5 SLURM_LOCALID=0 SLURM_NTASKS=4 SLURM_PROCID=0"
MPIRUN = (
    "OMPI_COMM_WORLD_LOCAL_RANK=2 OMPI_COMM_WORLD_LOCAL_SIZE=3 OMPI_COMM_WORLD_RANK=2 "
    "OMPI_COMM_WORLD_SIZE=3 PMIX_NAMESPACE=prterun-n1-177@1 PMIX_RANK=2"
)
HYDRA = "MPI_LOCALNRANKS=2 MPI_LOCALRANKID=1 PMI_FD=6 PMI_RANK=1 PMI_SIZE=3"

RANKS = {
    "by hand": Rank("", "", 0, 1, 0, "serial"),
    "torchrun": Rank(TORCHRUN, "torchrun", 2, 4, 0, "torch"),
    "accelerate launch": Rank(
        f"ACCELERATE_MIXED_PRECISION=no {TORCHRUN}", "torchrun", 2, 4, 0, "torch"
    ),
    "deepspeed": Rank(
        "CROSS_RANK=0 CROSS_SIZE=1 LOCAL_RANK=1 LOCAL_SIZE=2 MASTER_ADDR=127.0.0.1 "
        "MASTER_PORT=29500 RANK=1 WORLD_SIZE=2",
        *("deepspeed", 1, 2, 1, "torch"),
    ),
    "a container of PyTorchJob": Rank(
        "MASTER_ADDR=job-master-0 MASTER_PORT=23456 RANK=1 WORLD_SIZE=3",
        *("a launcher for PyTorch", 1, 3, None, "torch"),
    ),
    "horovodrun": Rank(
        "HOROVOD_LOCAL_RANK=1 HOROVOD_LOCAL_SIZE=2 HOROVOD_RANK=1 HOROVOD_SIZE=2",
        *("horovodrun", 1, 2, 1, "horovod"),
    ),
    "srun --mpi=pmix": Rank(
        f"PMIX_NAMESPACE=slurm.pmix.3.0 PMIX_RANK=3 {STEP}", "srun", 3, 4, 0, "mpi"
    ),
    "srun --mpi=pmi2": Rank(
        f"PMI_FD=11 PMI_JOBID=2.0 PMI_RANK=3 PMI_SIZE=4 {STEP}",
        *("mpiexec or srun (PMI)", 3, 4, 0, "mpi"),
    ),
    "srun --mpi=cray_shasta": Rank(
        f"PALS_APID=4.0 PALS_NODEID=1 PALS_RANKID=3 {STEP}", "srun", 3, 4, 0, "mpi"
    ),
    "srun --mpi=none": Rank(STEP, "srun", 3, 4, 0, "torch"),
    "srun, Intel MPI": Rank(
        f"I_MPI_PMI_LIBRARY=/usr/lib64/libpmi.so {STEP}", "srun", 3, 4, 0, "mpi"
    ),
    "Open MPI": Rank(MPIRUN, "Open MPI's mpirun", 2, 3, 2, "mpi"),
    "Hydra": Rank(HYDRA, "mpiexec or srun (PMI)", 1, 3, 1, "mpi"),
    "a Cray with PBS": Rank(
        "PMI_LOCAL_RANK=3 PMI_LOCAL_SIZE=4 PMI_RANK=7 PMI_SIZE=8",
        *("mpiexec or srun (PMI)", 7, 8, 3, "mpi"),
    ),
    "Flux": Rank(
        "FLUX_JOB_SIZE=8 FLUX_TASK_LOCAL_ID=3 FLUX_TASK_RANK=7 PMI_FD=8 PMI_RANK=7 PMI_SIZE=8",
        *("flux run", 7, 8, 3, "torch"),  # Open MPI 5 cannot connect these ranks.
    ),
    "Flux with PMIx": Rank(
        "FLUX_JOB_SIZE=8 FLUX_TASK_LOCAL_ID=3 FLUX_TASK_RANK=7 PMIX_RANK=7",
        *("flux run", 7, 8, 3, "mpi"),
    ),
    "Flux without PMI": Rank(
        "FLUX_JOB_SIZE=8 FLUX_TASK_LOCAL_ID=3 FLUX_TASK_RANK=7", "flux run", 7, 8, 3, "torch"
    ),
    "Hydra in a Flux job": Rank(
        f"FLUX_JOB_SIZE=1 FLUX_TASK_LOCAL_ID=0 FLUX_TASK_RANK=0 {HYDRA}",
        *("mpiexec or srun (PMI)", 1, 3, 1, "mpi"),
    ),
    "jsrun": Rank(
        "JSM_NAMESPACE_LOCAL_RANK=1 JSM_NAMESPACE_LOCAL_SIZE=6 JSM_NAMESPACE_RANK=7 "
        "JSM_NAMESPACE_SIZE=12 PMIX_RANK=7",
        *("jsrun", 7, 12, 1, "mpi"),
    ),
    "MVAPICH": Rank(
        "MV2_COMM_WORLD_LOCAL_RANK=1 MV2_COMM_WORLD_LOCAL_SIZE=2 MV2_COMM_WORLD_RANK=3 "
        "MV2_COMM_WORLD_SIZE=4",
        *("MVAPICH's mpirun_rsh", 3, 4, 1, "mpi"),
    ),
    "PALS, mpiexec": Rank(
        "PALS_LOCAL_RANKID=1 PALS_LOCAL_SIZE=6 PALS_NODEID=1 PALS_RANKID=7 PMIX_RANK=7",
        *("PALS's mpiexec", 7, None, 1, "mpi"),
    ),
    "MPT": Rank("MPT_MPI_RANK=3", "MPT's mpiexec", 3, None, None, "mpi"),
    "prun": Rank("PMIX_RANK=2", "a PMIx launcher", 2, None, None, "mpi"),
    # One started by the other.
    "Open MPI in a batch script": Rank(
        f"{BATCH_SHELL} {MPIRUN}", "Open MPI's mpirun", 2, 3, 2, "mpi"
    ),
    "Hydra, which starts ranks by srun": Rank(
        f"{HYDRA} {AGENTS}", "mpiexec or srun (PMI)", 1, 3, 1, "mpi"
    ),
    "torchrun on each node, by srun --mpi=pmix": Rank(
        f"PMIX_RANK=1 {AGENTS} {TORCHRUN}", "torchrun", 2, 4, 0, "torch"
    ),
    "torchrun by hpc-dl launch": Rank(
        f"HPC_DL_EXPECTED_SIZE=2 {TORCHRUN}", "torchrun", 2, 4, 0, "torch"
    ),
    "mpirun, after `export RANK=0 WORLD_SIZE=8`": Rank(
        f"RANK=0 WORLD_SIZE=8 {MPIRUN}", "Open MPI's mpirun", 2, 3, 2, "mpi"
    ),
    "a batch script without srun": Rank(BATCH_SHELL, "", 0, 1, 0, "serial"),
    "a shell of salloc": Rank("SLURM_JOB_ID=6 SLURM_NTASKS=4", "", 0, 1, 0, "serial"),
    "a shell of salloc on a node": Rank(
        "SLURM_LOCALID=0 SLURM_NTASKS=4 SLURM_PROCID=0 SLURM_STEP_ID=4294967290 "
        "SLURM_STEP_NUM_TASKS=1",
        *("srun", 0, 1, 0, "serial"),
    ),
    "Jupyter in a job step": Rank(
        "SLURM_LOCALID=0 SLURM_NTASKS=1 SLURM_PROCID=0 SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=1",
        *("srun", 0, 1, 0, "serial"),
    ),
}


@pytest.fixture(autouse=True)
def _by_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (*LAUNCHER_VARIABLES, "MASTER_ADDR", "HPC_DL_COMM", "I_MPI_PMI_LIBRARY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(choice, "_mpi_library", lambda: "Open MPI v5.0.11, package: Open MPI")


def variables(text: str) -> dict[str, str]:
    return dict(word.split("=") for word in text.split())


@pytest.mark.parametrize("rank", RANKS.values(), ids=RANKS)
def test_ranks_of_each_launcher(monkeypatch: pytest.MonkeyPatch, rank: Rank) -> None:
    for name, value in variables(rank.environment).items():
        monkeypatch.setenv(name, value)
    place = find_place()
    assert (place.launcher, place.rank, place.size, place.local_rank) == rank[1:5]
    assert rank_label() == f"rank {rank.rank}"
    monkeypatch.setattr(
        choice, "installed_horovod", lambda: HorovodBuild(frozenset({"torch"}), nccl=False)
    )
    if rank.communicator == "torch":
        pytest.importorskip("torch")
    assert choose("torch").spec == rank.communicator


def test_hpc_dl_launch_takes_precedence_over_its_mpirun() -> None:
    environment = variables("OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=1 HPC_DL_EXPECTED_SIZE=2")
    launcher = find_launcher(environment)
    assert launcher is not None
    assert launcher[:3] == ("hpc-dl launch", 2, True)
    assert find_place(environment).launcher == "Open MPI's mpirun"


def test_torchrun_may_start_ranks_again(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SLURM_RESTART_COUNT", "HPC_DL_STARTED_BEFORE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")
    assert not was_started_before()
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    assert was_started_before()


def test_only_srun_names_the_node() -> None:
    """Other launchers may hand the environment of the first node to all ranks."""
    node = "SLURMD_NODENAME=n7"
    assert find_place(variables(f"{STEP} {node}")).node == "n7"
    assert find_place(variables(f"{STEP} {node} {HYDRA}")).node != "n7"
    assert find_place(variables(f"{STEP} {node} PMI_RANK=3 PMI_SIZE=4")).node == "n7"
    assert find_place(variables(f"{AGENTS} {node} PMI_RANK=3 PMI_SIZE=4")).node != "n7"


@pytest.mark.parametrize("name", ["SLURM_RESTART_COUNT", "SLURM_JOB_RESTART_COUNT"])
def test_requeues_are_counted_under_slurm_and_parastation(name: str) -> None:
    assert scheduled_job({"SLURM_JOB_ID": "7", name: "2"}) == ("7", 2)


ALONE = TORCHRUN.replace("GROUP_WORLD_SIZE=2", "GROUP_WORLD_SIZE=1").replace("=n1", "=localhost")


@pytest.mark.parametrize(
    ("environment", "outer"),
    [
        (f"{AGENTS} {ALONE}", ["srun"]),
        (f"{MPIRUN} {ALONE}", ["Open MPI's mpirun"]),
        (f"PMI_RANK=1 PMI_SIZE=2 {AGENTS} {ALONE}", ["mpiexec or srun (PMI)", "srun"]),
        (f"{AGENTS} {TORCHRUN}", []),  # they know of each other
        (f"{BATCH_SHELL} {ALONE}", []),
        (f"{AGENTS} SLURM_PTY_PORT=40000 {ALONE}", []),  # in a shell
        (f"{AGENTS} OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=1 {ALONE}", []),
        (ALONE, []),
        (AGENTS, []),
        ("", []),
    ],
)
def test_several_torchruns_that_know_nothing_of_each_other(
    environment: str, outer: list[str]
) -> None:
    assert [launcher.name for launcher in find_outer_launchers(variables(environment))] == outer
