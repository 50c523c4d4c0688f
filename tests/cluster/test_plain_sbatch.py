"""The plain scripts in slurm/, passed to sbatch as they are. A test's jobs run side by side."""

import os
import re
import sys
import sysconfig
import time
from pathlib import Path

import pytest
from slurm_cluster import ROOT, TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

COMMON = """\
import hashlib, os, signal, subprocess, sys, time
from pathlib import Path

start = int(os.environ.get("SLURM_RESTART_COUNT", 0))

def say(*words):
    if os.environ["RANK"] == "0":
        print(*words)

def wait_for_warning():
    say("ready", start)
    while not signal.getsignal(signal.SIGUSR1).received:
        time.sleep(0.1)
"""
#: The trainings are slow in as many starts as their argument says, and finish in the next one.
TRAINING = """\
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

pause = 0.5 if start < int(sys.argv[1]) else 0

def finish(weights):
    digest = hashlib.sha256(b"".join(one.tobytes() for one in weights)).hexdigest()
    say("weights", digest, "on", world.size(), "ranks over", world.current().comm.name)
"""
NUMPY = f"""{TRAINING}
child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)  # SIGUSR1 would kill it.
world.init_framework()
state = dict(weights=np.linspace(0, 1, 8))
with Checkpointer("checkpoints").track(state=state) as checkpoint:
    begin = checkpoint.restore() or 0
    say("ready", start)
    for step in range(begin, 500):
        state["weights"] += np.sin(state["weights"] + step)
        time.sleep(pause)
        assert child.poll() != -signal.SIGUSR1
        checkpoint.step(step + 1)
finish(state.values())
"""
TORCH = f"""{TRAINING}
import torch
import hpc_dl.torch as hvd
from hpc_dl.data import ShardedSampler

hvd.init()
torch.manual_seed(0)
data, model = torch.randn(2400, 8), torch.nn.Linear(8, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters()), model.named_parameters())
sampler = ShardedSampler(len(data), hvd.rank(), hvd.size(), batch_size=4, remainder="drop")
loader = torch.utils.data.DataLoader(data, batch_sampler=sampler.batches, num_workers=1)
with Checkpointer("checkpoints") as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer, sampler=sampler)
    step = checkpoint.restore() or 0
    while sampler.epoch < 2:
        for x in sampler.count(loader):
            optimizer.zero_grad()
            (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            time.sleep(pause)
            step += 1
            checkpoint.step(step)
finish(weight.detach().numpy() for weight in model.parameters())
"""
KERAS = f"""{TRAINING}
import keras
import hpc_dl.keras as hvd

hvd.init()
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.layers.Input((8,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam()), "mse")
x = np.random.default_rng(hvd.rank()).normal(size=(1200, 8))
callbacks = [
    keras.callbacks.LambdaCallback(on_train_batch_begin=lambda batch, logs: time.sleep(pause)),
    hvd.callbacks.CheckpointCallback("checkpoints"),
]
model.fit(x, x.sum(axis=1), batch_size=4, epochs=2, shuffle=False, verbose=0, callbacks=callbacks)
finish(model.get_weights())
"""
OWN_HANDLER = """\
signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
say("ready", start)
time.sleep(0 if start else 600)
"""
NEVER_LOADS = """\
import torch
torch.optim.SGD([torch.zeros(1)]).step()
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(torch.save({}, "last.pt")))
say("ready", start)
time.sleep(600)
"""


class Job:
    """A job of two ranks on two nodes, which runs ``source`` in ``folder``."""

    def __init__(
        self,
        cluster: Cluster,
        folder: Path,
        script: str | Path,
        source: str,
        *options: str,
        slow_starts: int = 0,
        image: Path | None = None,
    ) -> None:
        self.cluster, self.folder = cluster, folder
        folder.mkdir(exist_ok=True)
        (folder / "train.py").write_text(COMMON + source)
        variables = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KERAS_BACKEND": "tensorflow",
            "OMPI_MCA_mpi_yield_when_idle": "1",
        }
        if image is not None:
            (folder / "train.sif").symlink_to(image)
            # The frameworks are mounted, because copying them into the image would take minutes.
            packages = sysconfig.get_path("purelib")
            variables |= {"APPTAINER_BIND": packages, "APPTAINERENV_PYTHONPATH": packages}
            variables |= {"APPTAINER_NO_MOUNT": "home,tmp", "APPTAINER_NO_PRIVS": "1"}
        path = script if isinstance(script, Path) else ROOT / "slurm" / f"{script}.sbatch"
        size = ("--ntasks-per-node=1", "--cpus-per-task=1", "--gpus-per-node=1", "--mem=4G")
        command = ["sbatch", "--parsable", *size, *options, str(path), str(slow_starts)]
        self.id = cluster.run(command, True, folder, **variables).stdout.strip()

    @property
    def log(self) -> str:
        return "".join(path.read_text() for path in self.folder.glob(f"train-{self.id}.log"))

    def wait_for(self, text: str) -> None:
        assert wait_until(lambda: text in self.log, TIMEOUT), self.log

    def warn(self, start: int = 0) -> None:
        """Send what Slurm sends before the time limit, once this start is ready for it."""
        self.wait_for(f"ready {start}")
        self.cluster.slurm("scancel", "--batch", "--signal=USR1", self.id)

    def wait_for_end(self, timeout: float = TIMEOUT) -> None:
        deadline = time.monotonic() + timeout
        while self.id in self.cluster.slurm("squeue", "-h", "-o", "%A").split():
            assert time.monotonic() < deadline, self.log
            time.sleep(0.5)

    def ends_as(self, state: str, requeues: int) -> None:
        self.wait_for_end()
        shown = self.cluster.slurm("scontrol", "show", "job", self.id)
        found = re.findall(r"\b(?:JobState|Restarts)=(\w+)", shown)
        assert found == [state, str(requeues)], f"{self.folder.name}: {self.log}"

    def weights(self, comm: str = "mpi") -> str:
        (digest,) = re.findall(rf"weights (\w+) on 2 ranks over {comm}", self.log)
        return digest

    def saved_steps(self) -> list[int]:
        return [int(step) for step in re.findall(r"saved at step (\d+) on SIGUSR1", self.log)]


def test_the_scripts_differ_only_in_their_settings_and_their_launcher() -> None:
    """So the endings that are tested with one script hold for the others."""
    scripts = [path.read_text() for path in ROOT.glob("slurm/*.sbatch")]
    shared = r"(?s)(#SBATCH.*?\n\n).*(\nrequeues=.*?\n\n).*(python3 -m .*)"
    assert len(scripts) == 4
    assert len({re.findall(shared, script)[0] for script in scripts}) == 1


def test_a_job_is_requeued_only_if_it_has_stopped_on_the_warning(
    cluster: Cluster, tmp_path: Path
) -> None:
    early = "start or wait_for_warning()\n" + NUMPY
    training = Job(cluster, tmp_path / "training", "mpirun", NUMPY, slow_starts=1)
    starting = Job(cluster, tmp_path / "start up", "srun", early, slow_starts=1)
    finishing = Job(cluster, tmp_path / "finishing", "horovod", "wait_for_warning()")
    failing = Job(cluster, tmp_path / "failing", "mpirun", "wait_for_warning(); 1 / 0")
    cancelled = Job(cluster, tmp_path / "cancelled", "srun", NUMPY, slow_starts=1)
    for job in (starting, training, finishing, failing):
        job.warn()
    cancelled.wait_for("ready")
    cluster.slurm("scancel", cancelled.id)
    control = Job(cluster, tmp_path / "control", "srun", NUMPY)

    finishing.ends_as("COMPLETED", 0)
    failing.ends_as("FAILED", 0)
    assert "ZeroDivisionError" in failing.log
    cancelled.ends_as("CANCELLED", 0)
    assert re.search(r"saved at step \d+ on SIGTERM", cancelled.log), cancelled.log
    control.ends_as("COMPLETED", 0)
    for job in (training, starting):
        job.ends_as("COMPLETED", 1)
        assert len(job.saved_steps()) == 1, job.log
        assert job.weights() == control.weights()
    assert not list(control.folder.glob("runs/*/.start-*"))


@pytest.mark.slow
@pytest.mark.parametrize("script", ["srun", "mpirun"])
def test_other_endings(cluster: Cluster, tmp_path: Path, script: str) -> None:
    edited = tmp_path / "edited.sbatch"
    text = (ROOT / "slurm" / f"{script}.sbatch").read_text()
    text = text.replace("max_requeues=20", "max_requeues=1")
    edited.write_text(text.replace("\n}\n", '\necho "ready $requeues"; sleep 5\n}\n'))
    limit = ("--time=1", "--signal=B:USR1@10")
    wide = ("--ntasks-per-node=2", "--cpus-per-task=2")

    unsaved = Job(cluster, tmp_path / "unsaved", script, "time.sleep(600)", *limit)
    in_setup = Job(cluster, tmp_path / "setup", edited, NUMPY, slow_starts=2)
    in_setup.warn()
    own = Job(cluster, tmp_path / "own", script, OWN_HANDLER)
    sized = Job(cluster, tmp_path / "sized", script, NUMPY, *wide)
    killed = Job(cluster, tmp_path / "killed", script, "os.kill(os.getpid(), 9)")
    cancelled = Job(cluster, tmp_path / "cancelled", script, NUMPY, slow_starts=1)
    own.warn()
    in_setup.warn(1)
    cancelled.warn()
    cluster.slurm("scancel", cancelled.id)

    own.ends_as("COMPLETED", 1)
    sized.ends_as("COMPLETED", 0)
    assert "on 4 ranks over mpi" in sized.log
    killed.ends_as("FAILED", 0)
    cancelled.ends_as("CANCELLED", 0)
    in_setup.ends_as("FAILED", 1)
    assert len(in_setup.saved_steps()) == 2
    assert "max_requeues=1" in in_setup.log
    again = Job(cluster, in_setup.folder, script, NUMPY, slow_starts=2)
    again.wait_for(f"resuming after step {in_setup.saved_steps()[1]},")
    unsaved.ends_as("TIMEOUT", 0)


@pytest.mark.slow
def test_a_script_that_does_not_resume_cannot_overwrite_its_checkpoint(
    cluster: Cluster, tmp_path: Path
) -> None:
    job = Job(cluster, tmp_path / "job", "srun", NEVER_LOADS, "--nodes=1")
    job.warn()
    job.warn(1)
    job.ends_as("FAILED", 1)
    assert "stopped before it could overwrite" in job.log
    assert "hpc-dl resume" not in job.log  # It continues only the runs of `hpc-dl submit`.


@pytest.mark.slow
def test_a_script_that_starts_over_is_not_requeued_again(cluster: Cluster, tmp_path: Path) -> None:
    # Hydra can give each start a new working directory.
    source = "os.mkdir(str(start)); os.chdir(str(start))\n" + NUMPY
    job = Job(cluster, tmp_path / "job", "srun", source, "--nodes=1", slow_starts=2)
    job.warn()
    job.warn(1)
    job.ends_as("FAILED", 1)
    assert "not requeued: the script has started from scratch" in job.log


@pytest.mark.slow
def test_strict_mode_a_failed_setup_and_a_busy_controller(cluster: Cluster, tmp_path: Path) -> None:
    text = (ROOT / "slurm/srun.sbatch").read_text()
    fails_once = 'NAME() { ! mkdir NAME 2>/dev/null && command NAME "$@"; }\n'
    busy = "".join(fails_once.replace("NAME", name) for name in ("squeue", "scontrol"))
    (tmp_path / "a").write_text(text.replace("script=(", f"set -euo pipefail\n{busy}script=("))
    (tmp_path / "b").write_text(text.replace("setup() {", "setup() { source missing/activate"))
    strict = Job(cluster, tmp_path / "strict", tmp_path / "a", OWN_HANDLER)
    broken = Job(cluster, tmp_path / "broken", tmp_path / "b", "")
    strict.warn()
    strict.ends_as("COMPLETED", 1)
    assert "not requeued" not in strict.log
    broken.ends_as("FAILED", 0)


def test_a_launcher_that_hangs_after_an_error_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    """Open MPI 5's mpirun sometimes does, if ranks on several nodes fail at once."""
    text = (ROOT / "slurm/mpirun.sbatch").read_text().replace("> 120", "> 1")
    hangs = 'set -u; mpirun() { command mpirun "$@"; exec sleep 900; }\n'
    (tmp_path / "a").write_text(text.replace("script=(", f"{hangs}script=("))
    job = Job(cluster, tmp_path / "job", tmp_path / "a", "1 / 0")
    job.ends_as("FAILED", 0)
    assert "Killed" in job.log


@pytest.mark.slow
def test_an_array_requeues_only_the_task_that_has_stopped(cluster: Cluster, tmp_path: Path) -> None:
    """The job ID of the last task is also that of the whole array."""
    source = 'if os.environ["SLURM_ARRAY_TASK_ID"] == "0": sys.exit()\n' + OWN_HANDLER
    job = Job(cluster, tmp_path / "job", "srun", source, "--array=0-1")
    job.wait_for("ready 0")
    cluster.slurm("scancel", "--batch", "--signal=USR1", f"{job.id}_1")
    job.wait_for("ready 1")
    assert "Restarts=0" in cluster.slurm("scontrol", "show", "job", f"{job.id}_0")


@pytest.mark.slow
@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param(("srun", "mpirun", "horovod"), marks=pytest.mark.needs("horovod"), id="host"),
        pytest.param(("container",), marks=pytest.mark.needs("apptainer"), id="container"),
    ],
)
def test_two_time_limits_do_not_change_the_weights(
    cluster: Cluster, tmp_path: Path, request: pytest.FixtureRequest, scripts: tuple[str, ...]
) -> None:
    image = request.getfixturevalue("image") if "container" in scripts else None
    jobs, controls = {}, {}
    for name, source in {"torch": TORCH, "keras": KERAS}.items():
        controls[name] = Job(cluster, tmp_path / name, "srun", source)
        for script in scripts:  # Slurm sends the scripts' own warning after 90 to 120 s.
            folder = tmp_path / f"{name}-{script}"
            jobs[name, script] = Job(
                cluster, folder, script, source, "--time=7", slow_starts=2, image=image
            )
    for (name, script), job in jobs.items():
        job.wait_for_end(timeout=900)
        steps = job.saved_steps()
        job.ends_as("COMPLETED", len(steps))
        assert len(steps) >= 2  # On a busy machine, the third start may reach its limit too.
        assert job.log.count("resuming after step") == len(steps), job.log
        controls[name].ends_as("COMPLETED", 0)
        assert job.weights("horovod" if script == "horovod" else "mpi") == controls[name].weights()
