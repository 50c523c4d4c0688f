"""The choice of working nodes, and the commands that ``--spare-nodes`` accepts."""

import shlex
from pathlib import Path

import pytest

from hpc_dl.cluster.framework_variables import expand_hosts
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import spare_command, spares
from hpc_dl.launch.slurm.spares import NODE_FILE, Spares, narrow_variables

#: Three nodes with four tasks each.
JOB = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NODELIST": "n[1-3]",
    "SLURM_JOB_NUM_NODES": "3",
    "SLURM_NTASKS": "12",
    "SLURM_TASKS_PER_NODE": "4(x3)",
}


@pytest.fixture(autouse=True)
def slurm(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return what Slurm's commands print, by their first word."""
    answers = {"script": "#!/bin/bash\n#SBATCH -N 3 --no-kill\n"}
    monkeypatch.setattr(spare_command, "call", lambda *_: answers["script"])
    monkeypatch.setattr(spares, "try_call", lambda name, *_: answers.get(name))
    monkeypatch.setattr(spares, "expand_nodes", expand_hosts)
    return answers


def hold_back(command: str, count: int = 1, **variables: str) -> list[str]:
    return spare_command.hold_back(shlex.split(command), count, Path("/run"), JOB | variables)


@pytest.mark.parametrize(
    "command",
    [
        "srun python train.py -n 12 -w 3 --nodes 3",
        "srun python train_graph_network.py --num-nodes 2708",
        "timeout 9h /usr/bin/srun -l -N2 -n 8 --cpu-bind none ./run.sh -N 3",
        "srun --ntasks=2 --ntasks-per-node=1 torchrun --nnodes 2 train.py",
        "srun --label torchrun --nnodes=1:3 train.py -x",
        "srun bash -c 'torchrun --nnodes $SLURM_NNODES train.py'",
        "srun -n 16 --ntasks-per-node 8 apptainer exec -w train.sif python train.py",
    ],
)
def test_srun_gets_the_working_nodes(command: str) -> None:
    expected = command.replace("srun", f"srun --nodelist=/run/{NODE_FILE}")
    assert hold_back(command) == shlex.split(expected)


@pytest.mark.parametrize(
    ("command", "variables", "remedy"),
    [
        ("mpirun python train.py", {}, "--spare-nodes 1 srun"),
        ("bash run.sh", {}, "--spare-nodes 1 srun"),
        ("srun -lN3 python train.py", {}, "--nodes=3"),
        ("srun --mpi pmix --nodes 3 python train.py", {}, "--nodes=3"),
        ("srun -n 12 python train.py", {}, "--ntasks-per-node"),
        ("srun --ntasks=3 torchrun train.py", {}, "--ntasks-per-node"),
        ("srun -w n[1-2] python train.py", {}, "--nodelist"),
        ("srun --exclude=n3 python train.py", {}, "--exclude"),
        ("srun torchrun --nnodes 3 train.py", {}, r"SLURM_JOB_NUM_NODES - 1"),
        ("srun torchrun --nnode=3 train.py", {}, r"SLURM_JOB_NUM_NODES - 1"),
        ("srun sh -c 'accelerate launch --num_machines=3 a.py'", {}, "SLURM_JOB_NUM_NODES - 1"),
        ("srun python train.py", {"WORLD_SIZE": "12"}, "WORLD_SIZE=8"),
        ("srun python train.py", {"SLURM_TASKS_PER_NODE": "5,4,3"}, "--ntasks-per-node"),
        ("srun python train.py", {"SLURM_JOB_NODELIST": "n1"}, "#SBATCH --nodes"),
        ("srun python train.py", {"SLURM_HET_SIZE": "2"}, "heterogeneous"),
        ("srun python train.py", {"SBATCH_NO_KILL": "off"}, "#SBATCH --no-kill"),
    ],
)
def test_a_job_that_would_use_its_spares_is_refused(
    command: str, variables: dict[str, str], remedy: str
) -> None:
    with pytest.raises(OptionError, match=remedy):
        hold_back(command, **variables)


def test_a_world_size_that_is_right_or_replaced_is_accepted() -> None:
    hold_back("srun python train.py", WORLD_SIZE="8")
    hold_back("srun torchrun --nnodes 2 train.py", WORLD_SIZE="12")
    hold_back("srun sh -c 'WORLD_SIZE=$SLURM_NTASKS python train.py'", WORLD_SIZE="12")


@pytest.mark.parametrize(
    "script", ["", "##SBATCH --no-kill", "#SBATCH --no-kill=off", "date\n#SBATCH --no-kill"]
)
def test_no_kill_is_required(slurm: dict[str, str], script: str) -> None:
    slurm["script"] = script
    with pytest.raises(OptionError, match="#SBATCH --no-kill"):
        hold_back("srun python train.py")
    hold_back("srun python train.py", SBATCH_NO_KILL="1")


def test_the_variables_describe_only_the_working_nodes() -> None:
    environ = JOB | {"SLURM_GPUS": "a100:12", "SLURM_JOB_CPUS_PER_NODE": "32(x2),64"}
    assert narrow_variables(environ, ["n1", "n2", "n3"], ["n1", "n3"]) == {
        "SLURM_JOB_NODELIST": "n1,n3",
        "SLURM_JOB_NUM_NODES": "2",
        "SLURM_NTASKS": "8",
        "SLURM_GPUS": "a100:8",
        "SLURM_TASKS_PER_NODE": "4(x2)",
        "SLURM_JOB_CPUS_PER_NODE": "32,64",
    }


def test_spares_are_used_until_none_is_left(slurm: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "slurm").mkdir()
    # n2 has failed in an earlier allocation, so it is the last resort. The first node must work.
    nodes = Spares("7", 3, ["n1", "n2"], str(tmp_path), {"SLURM_JOB_NODELIST": "n[1-6]"})
    assert (tmp_path / NODE_FILE).read_text() == "n1\nn3\nn4\n"
    assert not nodes.replace(["n1"])
    assert not nodes.replace(["n6"])
    slurm["squeue"] = "n[1-2,4,6]\n"  # A working node and a spare are down.
    assert nodes.find_lost() == ["n3"]
    assert nodes.replace(["n3"])
    assert nodes.working == ["n1", "n4", "n6"]
    assert not nodes.replace(["n4", "n6"])
    assert nodes.replace(["n4"])
    assert (tmp_path / NODE_FILE).read_text() == "n1\nn2\nn6\n"
    assert not nodes.replace(["n2"])
