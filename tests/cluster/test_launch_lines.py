"""Other people's batch scripts, with nothing but `hpc-dl supervise` before their launch line."""

import json
import os
import re
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from apptainer_image import build_image
from sbatch_jobs import C10D, DDP, KERAS, NODES, TORCH, Job, submit
from slurm_cluster import Cluster
from steered_jobs import SteeredJob, dead
from users import Users
from users_cluster import UsersCluster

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

BY_SLURM = (
    '--nnodes="$SLURM_JOB_NUM_NODES" --nproc_per_node="$SLURM_GPUS_PER_NODE" '
    '--rdzv_id="$SLURM_JOB_ID" --rdzv_backend=c10d --rdzv_endpoint="$MASTER_ADDR:29500"'
)
RESUBMIT = '#SBATCH --signal=B:SIGUSR1@20\nagain() {\n  sbatch "$0"\n}\ntrap again SIGUSR1\n'
STRICT = "set -euo pipefail\n@ srun --kill-on-bad-exit=1 python train.py"
#: The shapes of whole batch scripts, named after the centres that publish such scripts.
CENTRES = {
    "csc": f"@ srun python3 -m torch.distributed.run {BY_SLURM} train.py",
    "sherlock": f"{RESUBMIT}@ srun python train.py &\nwait",
    "ibex": (
        "rank=0\nfor node in $(scontrol show hostnames); do\n"
        f"@ srun -N1 -n1 -w $node python -m torch.distributed.launch --use_env {STATIC} "
        "--node_rank=$rank train.py &\nrank=$((rank + 1))\ndone\nwait"
    ),
    "trixie": (
        f"cat >task.sh <<END\npython -m torch.distributed.launch --use_env {STATIC} "
        "--node_rank=\\$SLURM_NODEID train.py &\nwait\nEND\n"
        "@ srun --output=%x-%j.%t.out bash task.sh &\nwait"
    ),
    "sigma2": f'set -euo pipefail\ncd "$SLURM_SUBMIT_DIR"\n@ srun torchrun {BY_SLURM} train.py',
    "kempner": f"#SBATCH --signal=B:SIGTERM@20 --requeue\n{STRICT}",
    # JSC wraps torchrun in a module of its own.
    "juelich": (
        "echo 'from torch.distributed.run import main; main()' >site_torchrun.py\n"
        f"@ srun env -u CUDA_VISIBLE_DEVICES python -u -m site_torchrun {BY_SLURM} train.py"
    ),
    "lumi": (
        "export WORLD_SIZE=$SLURM_NPROCS LOCAL_WORLD_SIZE=$SLURM_GPUS_PER_NODE\n"
        '@ srun --cpu-bind=v apptainer run train.sif bash -c "export RANK=\\$SLURM_PROCID && '
        'export LOCAL_RANK=\\$SLURM_LOCALID && python3 train.py"'
    ),
    "sherlock-run-dir": f"{RESUBMIT}@ --run-dir runs/fixed srun python train.py &\nwait",
}
#: For each script that is refused, words of the error, and the script that follows its remedy.
REFUSED = {
    "sherlock": ("Remove the trap", "@ srun python train.py &\nwait"),
    "kempner": ("remove it", STRICT),
    "ibex": ("put them into a script", LINES["loop"]),
}
#: The number of jobs that run at a time, each on two nodes of its own, with a third to move to.
AT_ONCE = int(os.environ.get("HPC_DL_TEST_JOBS_AT_ONCE", "8"))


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


@pytest.mark.slow
@pytest.mark.parametrize("names", ["plain mpirun bash", "torchrun no-srun loop"])
def test_a_script_without_a_handler_is_told_to_add_the_flag_and_then_finishes(
    cluster: Cluster, tmp_path: Path, names: str
) -> None:
    source = DDP.replace("signal.signal(signal.SIGUSR1, lambda *_: stops.append(1))\n", "")

    def hang(name: str, line: str, **more: str) -> Job:
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / name / "hang").touch()
        return submit(cluster, tmp_path / name, line, source, HPC_DL_HANG_TIMEOUT="25", **more)

    control = submit(cluster, tmp_path / "control", "srun python train.py 0", source)
    undeclared = {name: hang(name, LINES[name]) for name in names.split()}
    declared = []
    for name, job in undeclared.items():
        job.wait_for_end()
        assert job.log.count("declare that with --resumes") == 1, job.log
        assert "write `hpc-dl supervise --resumes`" in job.log, job.log
        assert job.log.count("ready 0") == 1, job.log
        line = LINES[name].replace("@ ", "@ --resumes ")
        declared.append(hang(name, line, HPC_DL_RUN_DIR=str(job.run)))
    control.ends_as("COMPLETED", 0)
    for job in declared:
        # The second hang requeues the job if it is on the node of the first.
        job.wait_for_end()
        assert "hpc-dl: finished" in job.log, job.log
        assert re.findall(r"resuming after step (\d+)", job.log) == ["20", "40"], job.log
        assert job.weights("") == control.weights(""), job.log


def live(site: UsersCluster, name: str, image: Path | None) -> str:
    """Take one script through all disturbances as an ordinary user, and return its weights."""
    lines = (LINES | CENTRES)[name]

    def start(folder: str) -> SteeredJob:
        text = lines.replace("@ ", "@ --hang-timeout 25 ")
        options = ("--partition=rough", "--time=2")
        here = site.users.project / folder
        return SteeredJob(site, here, text, *options, users=site.users, image=image)

    if name in REFUSED:
        refused = start(f"{name}-refused")
        words, lines = REFUSED[name]
        assert refused.wait_for_end() != "TIMEOUT", refused.log
        assert words in refused.log
        assert refused.shown("Restarts") == "0", refused.log
        assert not refused.events("stepped"), refused.log
    job = start(name)
    try:
        return disturb(job, has_retry="--max-restarts=1" in lines, victim=0 if name == "csc" else 1)
    finally:
        site.run(["scancel", f"--name={name}"])


def disturb(job: SteeredJob, has_retry: bool, victim: int) -> str:
    """Cause a time limit, a hang, a device error, the death of a node and a bug, in this order."""
    site = job.cluster
    (first,) = job.ids()
    job.wait_for_start(1)
    job.wait(lambda: job.shown("Restarts") != "0" or job.shown("JobId") != first, "its time limit")
    site.slurm("scontrol", "update", f"JobId={job.shown('JobId')}", "TimeLimit=60")
    job.wait_for_start(2)
    steps = [event["step"] for event in job.events("stepped")]
    assert steps == list(range(len(steps))), f"the time limit has cost steps: {job.log}"

    for number, order in enumerate(("hang", "crash"), 3):
        job.order(order)
        job.wait_for_start(number)
    nodes = site.slurm("scontrol", "show", "hostnames", job.shown("NodeList")).split()
    with dead(site, nodes[victim]):
        job.wait_for_start(5)

    job.order("bug")
    if has_retry:
        job.wait(lambda: len(job.events("saved")) > 5 or not job.ids(), "torchrun's restart")
        job.order("bug")
    job.wait_for_end()
    (job.folder / "bug").unlink(missing_ok=True)
    assert len(job.events("saved")) <= 5 + has_retry, job.log
    (run,) = (job.folder / "runs").iterdir()
    (status,) = json.loads(site.hpc_dl(job.folder, "status", "--json", run).stdout)
    assert status["state"] == "failed", job.log
    job.order("hurry")
    job.submit("--time=60", HPC_DL_RUN_DIR=str(run))
    return job.finish()


@pytest.fixture(scope="module")
def lives(request: pytest.FixtureRequest) -> Iterator[dict[str, "Future[str]"]]:
    """Start an uninterrupted job and the scripts of all selected tests, several at a time."""
    tests = [item for item in request.session.items if "lives" in item.fixturenames]
    names = [item.callspec.params["name"] for item in tests]
    with (
        # The path of munge's socket must be short.
        tempfile.TemporaryDirectory(prefix="hpc-dl-lines-") as folder,
        UsersCluster(Users(Path(folder)), rough=3 * AT_ONCE) as site,
        ThreadPoolExecutor(AT_ONCE) as pool,
    ):
        image = None
        if {"container", "lumi"}.intersection(names):
            image = build_image(site.users.project, is_unpacked=True)
        here = site.users.project / "control"
        control = SteeredJob(site, here, "srun python train.py", users=site.users)
        found = {"control": pool.submit(control.finish)}
        for name in names:
            has_image = "train.sif" in (LINES | CENTRES)[name]
            found[name] = pool.submit(live, site, name, image if has_image else None)
        yield found
        pool.shutdown(cancel_futures=True)


@pytest.mark.slow
@pytest.mark.needs("users", "accelerate", "apptainer", "uv")
@pytest.mark.parametrize("name", [*CENTRES, *LINES])
def test_a_users_script_ends_with_the_weights_of_an_uninterrupted_run(
    lives: dict[str, "Future[str]"], name: str
) -> None:
    assert lives[name].result() == lives["control"].result()
