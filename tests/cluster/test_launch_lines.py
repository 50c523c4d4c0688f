"""Other people's batch scripts, with nothing but `hpc-dl supervise` before their launch line."""

import re
from pathlib import Path

import pytest
from sbatch_jobs import C10D, DDP, KERAS, NODES, TORCH, submit
from slurm_cluster import Cluster

from hpc_dl.health.restarts import read_restarts

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

STATIC = f"{NODES} --master_addr $MASTER_ADDR --master_port $MASTER_PORT"
ACCELERATE = (
    "accelerate launch --multi_gpu --num_processes 2 --num_machines 2 --mixed_precision no "
    "--dynamo_backend no --main_process_ip $MASTER_ADDR --main_process_port $MASTER_PORT"
)
VARIABLES = r"RANK=\$SLURM_PROCID LOCAL_RANK=\$SLURM_LOCALID WORLD_SIZE=\$SLURM_NTASKS"
IMAGE = "apptainer exec train.sif"
#: The shapes of the scripts in the manuals of centres and projects.
LINES = {
    "options": "@ srun -N2 -n2 -c1 --gpus-per-task=1 python3 -W ignore -u train.py $1",
    "exports": "export WORLD_SIZE=$SLURM_NTASKS\n@ srun python train.py $1",
    "setup": "srun -N 2 -n 2 bash <<END\ntrue\nEND\n@ srun python train.py $1",
    "copy": "srun --ntasks-per-node=1 bash -c 'cp train.py $TMPDIR'\n@ srun python train.py $1",
    "binding": "@ srun --cpu_bind=v --accel-bind=gn python -u train.py $1",
    "plain": "@ srun python3 train.py $1",
    "mpirun": "@ mpirun --bind-to none -np $SLURM_NTASKS python train.py $1",
    "bash": f'@ srun -u bash -c "\n  export {VARIABLES}\n  python train.py $1\n  "',
    "variables": f'@ srun -ul bash -c "{VARIABLES} python train.py $1"',
    "sh": f'set -x\n@ srun -l --output=step-%j.log sh -c "{VARIABLES} python -u train.py $1"',
    "torchrun": f"srun -N1 -n1 hostname\n@ srun torchrun {C10D} train.py $1\necho END",
    "accelerate": f"@ srun {ACCELERATE} --machine_rank 0 --rdzv_backend c10d train.py $1",
    "bash-accelerate": f'@ srun bash -c "{ACCELERATE} --machine_rank \\$SLURM_NODEID train.py $1"',
    "container": f'@ srun {IMAGE} bash -c "python3 -m torch.distributed.run {C10D} train.py $1"',
    "tee": (
        f'@ srun --wait=60 --kill-on-bad-exit=1 --jobid $SLURM_JOB_ID bash -c "torchrun {STATIC} '
        '--max_restarts 0 --tee 3 --node_rank \\$SLURM_PROCID train.py $1" 2>&1 | tee -a main.txt'
        "\necho END"
    ),
    "uv": f"@ srun uv run --no-project torchrun {C10D} train.py $1",
    "no-srun": "@ torchrun --standalone --nnodes=1 --nproc_per_node=2 train.py $1",
    "strict-sh": f'@ srun sh -xeuc "\n  torchrun {STATIC} --node-rank \\$SLURM_NODEID train.py $1"',
    "script": (
        f'cat >run.sh <<END\n#!/usr/bin/env bash\nset -euo pipefail\ncd "\\$(dirname "\\$0")"\n'
        f"exec torchrun {C10D} --max-restarts=1 train.py $1\nEND\nchmod +x run.sh\n"
        "@ srun -l --ntasks-per-node=1 ./run.sh"
    ),
    "loop": (
        "cat >run.sh <<END\nrank=0\nfor node in \\$(scontrol show hostnames); do\n"
        f"srun -N1 -n1 -w \\$node python -m torch.distributed.launch --use_env {STATIC} "
        "--node_rank=\\$rank train.py $1 &\nrank=\\$((rank + 1))\ndone\nwait\nEND\n@ bash run.sh"
    ),
    "module": f"NCCL_DEBUG=INFO @ srun -l python -m torch.distributed.run {C10D} train.py $1",
}
SOURCES = {"ddp": DDP, "hvd": TORCH}


def survive(cluster: Cluster, folder: Path, lines: dict[str, str], source: str, **more) -> None:
    """Take each job through its time limit, a dead node and a hang, and compare the weights."""
    control = submit(cluster, folder / "control", "srun python train.py 0", source)
    control.ends_as("COMPLETED", 0)
    more = {"slow_starts": 2, "HPC_DL_HANG_TIMEOUT": "25", **more}
    jobs = [
        submit(cluster, folder / name, line, source, "--time=2", **more)
        for name, line in lines.items()
    ]
    for job in jobs:
        (job.folder / "hang").touch()
    for job in jobs:
        job.wait_for("; requeued")
        job.set_time_limit(60)
    for job in jobs:
        job.wait_for("resuming after step")
    lost = set()
    for job in jobs:
        if lost.isdisjoint(nodes := job.nodes()):
            lost.add(nodes[1])
    for node in lost:
        cluster.power_off(node)
    try:
        for job in jobs:
            job.wait_for_end(timeout=600)
    finally:
        for node in lost:
            cluster.power_on(node)
    for job, line in zip(jobs, lines.values(), strict=True):
        job.ends_as("COMPLETED", 2)
        saved = re.search(r"saved at step (\d+) ", job.log)
        assert saved, job.log
        assert f"resuming after step {saved[1]}," in job.log, job.log
        hang = read_restarts(job.run)[-1]
        assert (hang.cause, hang.rank) == ("hang", 1), job.log
        assert job.weights("") == control.weights(""), job.log
        assert job.log.count("END\n") == line.count("echo END"), job.log


@pytest.mark.slow
@pytest.mark.parametrize("source", ["ddp", "hvd"])
@pytest.mark.parametrize(
    "names",
    [
        "options exports setup copy binding plain mpirun bash",
        "variables sh torchrun tee",
        "no-srun strict-sh script loop module",
        pytest.param(
            "accelerate bash-accelerate container uv",
            marks=pytest.mark.needs("accelerate", "apptainer", "uv"),
        ),
    ],
)
def test_a_time_limit_a_dead_node_and_a_hang_do_not_change_the_weights(
    cluster: Cluster, tmp_path: Path, request: pytest.FixtureRequest, names: str, source: str
) -> None:
    image = request.getfixturevalue("image") if "container" in names else None
    chosen = {name: LINES[name] for name in names.split()}
    survive(cluster, tmp_path, chosen, SOURCES[source], image=image)


@pytest.mark.slow
def test_keras_attaches_itself(cluster: Cluster, tmp_path: Path) -> None:
    # TensorFlow can idle for more than 20 s while `fit` returns.
    survive(cluster, tmp_path, {"bash": LINES["bash"]}, KERAS, HPC_DL_HANG_TIMEOUT="60")
