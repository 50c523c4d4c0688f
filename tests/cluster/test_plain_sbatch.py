"""The plain scripts in slurm/, passed to sbatch as they are. A test's jobs run side by side."""

import json
import re
from pathlib import Path

import failing_training
import pytest
from sbatch_jobs import KERAS, NUMPY, TORCH, Job, preempt_all, submit
from slurm_cluster import ROOT, TIMEOUT, Cluster
from waiting import wait_until

from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.slurm.record import history

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

OWN_HANDLER = """\
signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
say("ready", start)
time.sleep(0 if start else 600)
"""


def edited(path: Path, old: str, new: str) -> Path:
    """Write a copy of srun.sbatch with one change."""
    text = (ROOT / "slurm/srun.sbatch").read_text()
    assert old in text
    path.write_text(text.replace(old, new))
    return path


@pytest.mark.promise("Slurm jobs resume", "exec hpc-dl supervise srun python train.py")
def test_a_time_limit_a_preemption_and_a_dead_node_do_not_change_the_weights(
    cluster: Cluster, tmp_path: Path
) -> None:
    job = Job(cluster, tmp_path / "job", "srun", TORCH, slow_starts=3)
    control = Job(cluster, tmp_path / "control", "minimal", TORCH)
    job.wait_for_checkpoint()
    job.set_time_limit(5)  # Slurm's warning is now due, however slow the start-up was.
    job.wait_for("saved; requeued")
    job.set_time_limit(60)
    control.ends_as("COMPLETED", 0)

    job.wait_for("resuming after step")
    preempt_all(cluster)
    job.wait_for("resuming after step", times=2)
    lost = job.nodes()[1]
    cluster.power_off(lost)
    try:
        job.ends_as("COMPLETED", 3)
    finally:
        cluster.power_on(lost)

    at_time_limit, at_preemption = job.saved_steps()
    resumed = [int(step) for step in re.findall(r"resuming after step (\d+)", job.log)]
    assert resumed[:2] == [at_time_limit, at_preemption], job.log
    assert len(resumed) == 3, job.log
    assert (job.run / "slurm/excluded").read_text().split() == [lost]
    assert job.weights() == control.weights()


@pytest.mark.slow
def test_a_job_is_requeued_only_if_it_has_stopped_on_the_warning(
    cluster: Cluster, tmp_path: Path
) -> None:
    early = "start or wait_for_warning()\n" + NUMPY
    training = Job(cluster, tmp_path / "training", "mpirun", NUMPY, slow_starts=1)
    starting = Job(cluster, tmp_path / "start up", "srun", early, slow_starts=1)
    finishing = Job(cluster, tmp_path / "finishing", "horovod", "wait_for_warning()")
    failing = Job(cluster, tmp_path / "failing", "srun", "wait_for_warning(); 1 / 0")
    cancelled = Job(cluster, tmp_path / "cancelled", "mpirun", NUMPY, slow_starts=1)
    for job in (starting, training, finishing, failing):
        job.warn()
    cancelled.wait_for("ready")
    cancelled.hpc_dl("cancel")
    control = Job(cluster, tmp_path / "control", "minimal", NUMPY)

    finishing.ends_as("COMPLETED", 0)
    assert finishing.status()["state"] == "finished"
    assert "before completion" not in finishing.hpc_dl("report")
    failing.ends_as("FAILED", 0)
    assert "ZeroDivisionError" in failing.status()["said"]
    cancelled.ends_as("CANCELLED", 0)
    assert len(cancelled.saved_steps()) == 1, cancelled.log
    control.ends_as("COMPLETED", 0)
    for job in (training, starting):
        job.ends_as("COMPLETED", 1)
        assert len(job.saved_steps()) == 1, job.log
        assert job.weights() == control.weights()
    assert training.hpc_dl("logs", "--lines=999") == training.log
    assert training.log.startswith("hpc-dl: running `mpirun")  # There is nothing to warn of.


@pytest.mark.slow
@pytest.mark.parametrize("script", ["srun", "mpirun"])
def test_other_endings(cluster: Cluster, tmp_path: Path, script: str) -> None:
    wide = ("--ntasks-per-node=2", "--cpus-per-task=2")
    kills = NUMPY.replace("begin =", "world.rank() and os.kill(os.getpid(), 9); begin =")
    own = Job(cluster, tmp_path / "own", script, OWN_HANDLER)
    sized = Job(cluster, tmp_path / "sized", script, NUMPY, *wide)
    killed = Job(cluster, tmp_path / "killed", script, kills)
    cancelled = Job(cluster, tmp_path / "cancelled", script, NUMPY, slow_starts=1)
    own.warn()
    cancelled.wait_for("ready")
    cluster.slurm("scancel", cancelled.id)

    own.ends_as("COMPLETED", 1)
    sized.ends_as("COMPLETED", 0)
    assert "on 4 ranks over mpi" in sized.log
    killed.ends_as("FAILED", 0)
    # mpirun may hear first of the abort of rank 0.
    assert re.search("^rank 1 on |only lost its connection", killed.status()["said"]), killed.log
    cancelled.ends_as("CANCELLED", 0)
    if script == "srun":
        assert re.search(r"saved at step \d+ on SIG", cancelled.log), cancelled.log


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train.py", "-m train", "srun sh -c 'python3 train.py $0'"])
def test_other_forms_of_the_command(cluster: Cluster, tmp_path: Path, command: str) -> None:
    shipped = 'srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --gpu-bind=none python3 train.py'
    script = edited(tmp_path / "a", shipped, command)
    job = Job(cluster, tmp_path / "job", script, NUMPY, slow_starts=1)
    job.warn()
    job.ends_as("COMPLETED", 1)
    assert f"resuming after step {job.saved_steps()[0]}," in job.log
    assert "on 2 ranks" in job.log
    assert "go unnoticed" not in job.log


@pytest.mark.slow
def test_a_job_that_may_not_be_requeued_saves_and_can_be_continued(
    cluster: Cluster, tmp_path: Path
) -> None:
    job = Job(cluster, tmp_path, "srun", NUMPY, "--no-requeue", slow_starts=1)
    job.warn()
    job.ends_as("FAILED", 0)
    assert job.log.startswith("hpc-dl: Slurm does not allow this job to be requeued")
    assert "saved; not requeued" in job.log
    status = job.status()
    assert (status["state"], status["code"]) == ("stopped", 75)
    assert f"`hpc-dl resume runs/train-{job.id}`" in status["said"]
    for _ in range(2):  # A new job also runs if the run has finished, for example to train longer.
        variables = {"HPC_DL_RUN_DIR": str(job.run), "HPC_DL_MAY_CHANGE": "positional"}
        again = Job(cluster, tmp_path, "srun", NUMPY, **variables)
        again.ends_as("COMPLETED", 0)
        assert "resuming after step" in again.hpc_dl("logs")


@pytest.mark.slow
def test_a_missing_or_early_warning_causes_no_loop(cluster: Cluster, tmp_path: Path) -> None:
    without = edited(tmp_path / "a", "#SBATCH --signal=B:USR1@300\n", "")
    with_sigterm = edited(tmp_path / "b", "B:USR1", "B:TERM")
    hidden = ("--time=3", "--signal=B:USR1@170")
    early = Job(cluster, tmp_path / "early", "srun", NUMPY, "--time=3", slow_starts=1)
    missing = Job(cluster, tmp_path / "missing", without, NUMPY, "--time=1", slow_starts=1)
    direct = Job(cluster, tmp_path / "direct", with_sigterm, NUMPY, "--time=6", slow_starts=1)
    unseen = Job(cluster, tmp_path / "unseen", without, NUMPY, *hidden, slow_starts=3)
    missing.ends_as("COMPLETED", 1)
    assert missing.log.startswith("hpc-dl: the batch script has no --signal")
    early.ends_as("COMPLETED", 1)
    assert "little or no time to train" in early.log.splitlines()[0]
    assert read_restarts(early.run)[0].time - history(early.run)[0].time > 70
    direct.ends_as("FAILED", 0)
    assert "not requeued, because --signal leaves no time" in direct.log
    unseen.wait_for("the first two starts were stopped almost at once")


@pytest.mark.slow
def test_a_preempted_job_continues(cluster: Cluster, tmp_path: Path) -> None:
    """Its warning would come too early, but that of a preemption must not be postponed."""
    script = edited(tmp_path / "a", "@300", "@14300")
    job = Job(cluster, tmp_path / "job", script, NUMPY, "--signal=B:USR1@300", slow_starts=1)
    job.wait_for("ready 0")
    preempt_all(cluster)
    job.wait_for("weights")
    assert f"resuming after step {job.saved_steps()[0]}," in job.log


@pytest.mark.slow
def test_a_node_with_ecc_errors_joins_the_excluded_ones(cluster: Cluster, tmp_path: Path) -> None:
    failing_training.add_nvidia_smi(tmp_path, "h2")
    source = "sys.argv[1] = 'ecc'\n" + Path(failing_training.__file__).read_text()
    job = Job(cluster, tmp_path, "srun", source, "--exclude=h3")
    job.ends_as("COMPLETED", 1)
    assert "h4 begins at step 30" in job.log
    assert failing_training.expected_result() in job.log


@pytest.mark.slow
def test_a_gpu_job_survives_a_dead_node_that_slurm_notices_late(
    cluster: Cluster, tmp_path: Path
) -> None:
    """With Slurm's default timeout of five minutes, the supervisor always notices first."""
    configuration = cluster.folder / "slurm.conf"
    usual = configuration.read_text()
    configuration.write_text(usual.replace("SlurmdTimeout=10", "SlurmdTimeout=45"))
    try:
        cluster.slurm("scontrol", "reconfigure")
        job = Job(cluster, tmp_path, "mpirun", NUMPY, slow_starts=1)
        job.wait_for("ready 0")
        cluster.power_off("h2")
        try:
            job.ends_as("COMPLETED", 1)
        finally:
            cluster.power_on("h2")
    finally:
        configuration.write_text(usual)
        cluster.slurm("scontrol", "reconfigure")
    assert "lost h2" in job.log


@pytest.mark.slow
def test_a_script_that_ignores_the_warning_is_named(cluster: Cluster, tmp_path: Path) -> None:
    job = Job(cluster, tmp_path, "srun", "wait_for_warning(); time.sleep(600)")
    job.warn()
    job.wait_for("rank 0 had no Checkpointer or handler")


@pytest.mark.slow
def test_misplaced_commands_are_explained(cluster: Cluster, tmp_path: Path) -> None:
    def start(name: str, new: str) -> Job:
        script = edited(tmp_path / f"{name}.sbatch", "exec hpc-dl", new)
        return Job(cluster, tmp_path / name, script, "")

    inside = start("inside", "srun hpc-dl")
    twice = start("twice", "hpc-dl supervise train.py\nexec hpc-dl")
    inside.ends_as("FAILED", 0)
    assert "must run once for the whole job" in inside.log
    twice.ends_as("FAILED", 0)
    assert twice.log.count("write `exec hpc-dl supervise") == 1
    assert "its own --run-dir" in twice.log


@pytest.mark.slow
def test_an_array_requeues_only_the_task_that_has_stopped(cluster: Cluster, tmp_path: Path) -> None:
    """The job ID of the last task is also that of the whole array."""
    job = Job(cluster, tmp_path / "job", "srun", OWN_HANDLER, "--array=0-1")
    job.wait_for("ready 0")
    cluster.slurm("scancel", "--batch", "--signal=USR1", f"{job.id}_1")
    job.wait_for("ready 1")
    assert job.log.startswith("hpc-dl: running")
    assert "Restarts=0" in cluster.slurm("scontrol", "show", "job", f"{job.id}_0")
    assert job.status(task="_1")["starts"] == 2
    job.hpc_dl("cancel", task="_0")
    assert "exited on the stop signal; cancelled" in job.hpc_dl("logs", task="_0")


@pytest.mark.slow
def test_a_cancelled_task_saves_while_others_are_pending(cluster: Cluster, tmp_path: Path) -> None:
    source = OWN_HANDLER.replace("sys.exit()", "sys.exit(time.sleep(5))")
    job = Job(cluster, tmp_path / "job", "srun", source, "--array=0-2%1", "--nodes=1")
    assert wait_until(lambda: any("ready" in x.read_text() for x in job.folder.glob("*.log")), 60)
    done = cluster.hpc_dl(job.folder, "cancel", f"{job.id}_0")
    cluster.slurm("scancel", job.id)
    assert "not waiting" not in done.stderr
    assert "exited on the stop signal; cancelled" in job.hpc_dl("logs", task="_0")


@pytest.mark.slow
def test_the_id_of_an_array_stands_for_all_its_tasks(cluster: Cluster, tmp_path: Path) -> None:
    job = Job(cluster, tmp_path / "job", "srun", OWN_HANDLER, "--array=0-2%2", "--nodes=1")

    def count_ready() -> int:
        return sum("ready 0" in log.read_text() for log in job.folder.glob("*.log"))

    assert wait_until(lambda: count_ready() == 2, TIMEOUT)
    rows = json.loads(job.hpc_dl("status", "--json"))
    assert [row["job"] for row in rows] == [f"{job.id}_0", f"{job.id}_1"]
    assert f"such as {job.id}_0" in cluster.hpc_dl(job.folder, "logs", job.id).stderr
    job.hpc_dl("cancel")
    for task in ("_0", "_1"):
        assert "exited on the stop signal; cancelled" in job.hpc_dl("logs", task=task)
    job.wait_for_end()
    assert len(list(job.folder.glob("runs/*"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("may_change", "state"), [("", "failed"), ("SLURM_ARRAY_TASK_ID", "finished")]
)
def test_a_task_continues_the_checkpoints_of_another_only_if_that_is_accepted(
    cluster: Cluster, tmp_path: Path, may_change: str, state: str
) -> None:
    source = NUMPY.replace("finish(state", "    checkpoint.save(500)\nfinish(state")
    in_turn = ("--array=1-2%1", "--nodes=1")
    job = Job(cluster, tmp_path, "srun", source, *in_turn, HPC_DL_MAY_CHANGE=may_change)
    job.wait_for_end()
    assert job.status(task="_1")["state"] == "finished"
    assert job.status(task="_2")["state"] == state
    assert "differs in SLURM_ARRAY_TASK_ID" in job.log


@pytest.mark.slow
@pytest.mark.parametrize("source", [TORCH, KERAS], ids=["torch", "keras"])
@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param(("srun", "mpirun", "horovod"), marks=pytest.mark.needs("horovod"), id="host"),
        pytest.param(("container",), marks=pytest.mark.needs("apptainer"), id="container"),
    ],
)
def test_a_time_limit_a_dead_node_and_a_hang_do_not_change_the_weights(
    cluster: Cluster,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    scripts: tuple[str, ...],
    source: str,
) -> None:
    image = request.getfixturevalue("image") if "container" in scripts else None
    control = Job(cluster, tmp_path / "control", "minimal", source)
    control.ends_as("COMPLETED", 0)
    # TensorFlow can idle for more than 20 s while `fit` returns.
    options = {"slow_starts": 2, "image": image, "HPC_DL_HANG_TIMEOUT": "90"}
    jobs = [Job(cluster, tmp_path / name, name, source, **options) for name in scripts]

    for job in jobs:
        (job.folder / "hang").touch()
        job.wait_for_checkpoint()
        job.set_time_limit(5)  # Slurm's warning is now due, however slow the start-up was.
    for job in jobs:
        job.wait_for("saved; requeued")
        job.set_time_limit(60)
    for job in jobs:
        job.wait_for("resuming after step")
    lost = set()
    for job in jobs:
        nodes = job.nodes()
        if lost.isdisjoint(nodes):
            lost.add(nodes[1])
    for node in lost:
        cluster.power_off(node)
    try:
        for job, name in zip(jobs, scripts, strict=True):
            job.wait_for_end(timeout=900)
            job.ends_as("COMPLETED", 2)
            assert job.log.count("resuming after step") == 3, job.log
            assert read_restarts(job.run)[-1].cause == "hang"
            assert job.weights("horovod" if name == "horovod" else "mpi") == control.weights()
    finally:
        for node in lost:
            cluster.power_on(node)


@pytest.mark.slow
def test_two_commands_of_one_job_cannot_share_a_run(cluster: Cluster, tmp_path: Path) -> None:
    def lines(first: str, second: str) -> str:
        step = "srun --overlap python train.py"
        return f"@ {first} {step} a &\n@ {second} {step} b &\nwait"

    source = "say('trained', sys.argv[1])"
    shared = submit(cluster, tmp_path / "shared", lines("", ""), source)
    apart = submit(cluster, tmp_path / "apart", lines("--run-dir a", "--run-dir b"), source)
    shared.wait_for_end()
    assert "give each its own --run-dir" in shared.log
    assert shared.log.count("trained") <= 1  # The job ends as soon as the refusal is noticed.
    apart.ends_as("COMPLETED", 0)
    assert sorted(re.findall(r"trained (\w)", apart.log)) == ["a", "b"]


@pytest.mark.slow
def test_a_job_says_that_it_has_inherited_its_run(cluster: Cluster, tmp_path: Path) -> None:
    source = """
if sys.argv[1] == "0" and os.environ["RANK"] == "0":
    sbatch = "sbatch --dependency=afterok:$SLURM_JOB_ID --gpus-per-node=1 --mem=4G"
    os.system(f"unset $HPC_DL_LAUNCH_VARIABLES; {sbatch} -o inherits.txt job.sbatch 1")
    os.system(f"unset $HPC_DL_LAUNCH_VARIABLES HPC_DL_RUN_DIR; {sbatch} -o own.txt job.sbatch 1")
"""
    job = submit(cluster, tmp_path, "@ srun python train.py $1", source)
    job.ends_as("COMPLETED", 0)
    logs = [tmp_path / "inherits.txt", tmp_path / "own.txt"]
    for log in logs:
        assert wait_until(lambda x=log: x.exists() and "hpc-dl: finished" in x.read_text(), TIMEOUT)
    inherits, own = (log.read_text() for log in logs)
    assert f"continues the run of job {job.id}" in inherits
    assert "continues the run" not in own + job.log
    assert str(job.run) not in own
