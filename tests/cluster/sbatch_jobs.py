"""Jobs that are passed to sbatch itself, and the trainings that they run."""

import json
import os
import re
import sys
import sysconfig
import time
from pathlib import Path

from slurm_cluster import ROOT, TIMEOUT, Cluster
from waiting import wait_until

COMMON = """\
import hashlib, os, signal, subprocess, sys, time
from pathlib import Path

start = int(os.environ.get("SLURM_RESTART_COUNT", 0))

def say(*words):
    if os.environ.get("RANK", os.environ["SLURM_PROCID"]) == "0":
        print(*words, flush=True)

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

def delay():
    time.sleep(pause)
    if world.rank() == 1 and not pause and Path("hang").exists():
        delay.calls = getattr(delay, "calls", 0) + 1
        if delay.calls == 30:
            Path("hang").unlink()
            time.sleep(1000)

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
workers = {{"num_workers": 1, "multiprocessing_context": "fork"}}
loader = torch.utils.data.DataLoader(data, batch_sampler=sampler.batches, **workers)
with Checkpointer("checkpoints", every_steps=20) as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer, sampler=sampler)
    step = checkpoint.restore() or 0
    while sampler.epoch < 2:
        for x in sampler.count(loader):
            optimizer.zero_grad()
            (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            delay()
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
    keras.callbacks.LambdaCallback(on_train_batch_begin=lambda batch, logs: delay()),
    hvd.callbacks.CheckpointCallback("checkpoints", every_steps=20),
]
model.fit(x, x.sum(axis=1), batch_size=4, epochs=2, shuffle=False, verbose=0, callbacks=callbacks)
finish(model.get_weights())
"""
#: A script that knows nothing of hpc_dl, with its own handler and checkpoint.
DDP = f"""{TRAINING.replace("from hpc_dl", "# ").replace("world.rank()", "dist.get_rank()")}
stops = []
signal.signal(signal.SIGUSR1, lambda *_: stops.append(1))
import torch, torch.distributed as dist
if "RANK" not in os.environ:
    os.environ.update(RANK=os.environ["SLURM_PROCID"], WORLD_SIZE=os.environ["SLURM_NTASKS"])
dist.init_process_group("gloo")
torch.manual_seed(0)
data, model = torch.randn(600, 2, 4, 8), torch.nn.Linear(8, 1)
optimizer, begin = torch.optim.Adam(model.parameters()), 0
if os.path.exists("last.pt"):
    begin, weights, moments = torch.load("last.pt")
    model.load_state_dict(weights); optimizer.load_state_dict(moments)
    say(f"resuming after step {{begin}},")
ddp = torch.nn.parallel.DistributedDataParallel(model)
def leave():
    dist.barrier()
    time.sleep(1)  # Gloo's thread aborts the process if it frees a tensor during Python's shutdown.
    dist.destroy_process_group(); sys.exit()
say("ready", start)
for step in range(begin + 1, 601):
    x = data[step - 1, dist.get_rank()]
    optimizer.zero_grad()
    (ddp(x) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    delay()
    dist.all_reduce(stop := torch.tensor(len(stops)))
    if (stop or step % 20 == 0) and dist.get_rank() == 0:
        torch.save([step, model.state_dict(), optimizer.state_dict()], "last.tmp")
        os.replace("last.tmp", "last.pt")
    if stop:
        say(f"saved at step {{step}} on SIGUSR1, {{len(stops)}} time")
        leave()
digest = hashlib.sha256(repr(model.weight.tolist()).encode()).hexdigest()
say("weights", digest, "on 2 ranks over gloo")
leave()
"""
HEADER = """\
#!/bin/bash
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --time=01:00:00
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_PORT=$((20000 + 10 * SLURM_JOB_ID + ${SLURM_RESTART_COUNT:-0}))
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0
"""
NODES = "--nnodes 2 --nproc_per_node 1"
C10D = f"{NODES} --rdzv_id 101 --rdzv_backend c10d --rdzv_endpoint $MASTER_ADDR:$MASTER_PORT"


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
        **more: str,
    ) -> None:
        self.cluster, self.folder = cluster, folder
        folder.mkdir(exist_ok=True)
        (folder / "train.py").write_text(COMMON + source)
        variables = {
            "PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KERAS_BACKEND": "tensorflow",
            "OMPI_MCA_mpi_yield_when_idle": "1",
            "SLURM_MPI_TYPE": "pmix",  # as a site's MPI module sets it
            **more,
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
        return "".join(path.read_text() for path in self.folder.glob(f"*-{self.id}.*"))

    @property
    def run(self) -> Path:
        return self.folder / "runs" / f"train-{self.id}"

    def hpc_dl(self, command: str, *options: str, task: str = "") -> str:
        done = self.cluster.hpc_dl(self.folder, command, self.id + task, *options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def status(self, task: str = "") -> dict:
        (found,) = json.loads(self.hpc_dl("status", "--json", task=task))
        return found

    def wait_for(self, text: str, times: int = 1) -> None:
        assert wait_until(lambda: self.log.count(text) >= times, TIMEOUT), self.log

    def wait_for_checkpoint(self) -> None:
        saved = self.folder / "checkpoints"
        assert wait_until(lambda: any(saved.glob("*/manifest.json")), TIMEOUT), self.log

    def set_time_limit(self, minutes: int) -> None:
        self.cluster.slurm("scontrol", "update", f"JobId={self.id}", f"TimeLimit={minutes}")

    def nodes(self) -> list[str]:
        listed = (self.run / "slurm/nodes").read_text().strip()
        return self.cluster.slurm("scontrol", "show", "hostnames", listed).split()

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
        assert found == [state, str(requeues)], f"{self.folder.name}: {found}: {self.log}"

    def weights(self, comm: str = "mpi") -> str:
        (digest,) = re.findall(rf"weights (\w+) on 2 ranks over {comm}", self.log)
        return digest

    def saved_steps(self) -> list[int]:
        return [int(step) for step in re.findall(r"saved at step (\d+) on SIGUSR1", self.log)]


def preempt_all(cluster: Cluster) -> None:
    """Submit a short job of a higher priority that needs every node of the partition."""
    urgent = ("--partition=high", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=true")
    cluster.slurm("sbatch", *urgent)


def submit(cluster: Cluster, folder: Path, line: str, source: str, *options: str, **more) -> Job:
    """Submit a script without --signal or `exec`, in which `@` stands for the prefix."""
    folder.mkdir(exist_ok=True)
    (folder / "job.sbatch").write_text(HEADER + line.replace("@ ", "hpc-dl supervise ") + "\n")
    return Job(cluster, folder, folder / "job.sbatch", source, *options, **more)
