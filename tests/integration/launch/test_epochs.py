"""Real jobs with `Checkpointer.epochs` are stopped within an epoch, and resume exactly."""

import os
import subprocess
import sys
import textwrap

import pytest

from hpc_dl.checkpoint import Store

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.timeout(900)]

WITHOUT_FRAMEWORK = """
import os, signal, sys, threading
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.scheduling import epoch_watchdog

world.init_framework(None)
way = os.environ["WAY"]
epoch_watchdog.GRACE_SECONDS = 600 if way == "short" else 0.1
state = {"sum": np.zeros(1)}
checkpoint = Checkpointer("checkpoints").track(state=state)
for epoch in checkpoint.epochs(3):
    state["sum"] += 1
    if way == "no time" or (way == "late" and epoch == 1):
        checkpoint._session.watcher.deadline = 0.0
    elif way and epoch == 1 and (way != "one rank" or world.rank() == 1):
        signal.raise_signal(signal.SIGTERM)
    if way == "blocked" and epoch == 1 and world.rank() == 1:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])  # As if it were in native code.
    if way == "no time" or (way not in ("", "short") and epoch == 1):
        threading.Event().wait()
assert state["sum"] == 3, state
"""

WITH_TORCH = """
import os, signal, sys, threading
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.scheduling import epoch_watchdog

epoch_watchdog.GRACE_SECONDS = 0.1
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
samples = torch.randn(24, 4)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(samples, batch_size=6, shuffle=True)
way = os.environ["WAY"]
if "ddp" in sys.argv:
    hvd.init()
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    sampler = torch.utils.data.DistributedSampler(samples)
    loader = torch.utils.data.DataLoader(samples, 6 // hvd.size(), sampler=sampler)
    mean = lambda x: x
else:
    model, optimizer, loader = hvd.prepare(model, optimizer, loader)
    mean = hvd.batch_mean
checkpoint = Checkpointer(os.environ["FOLDER"]).track(model=model, optimizer=optimizer)
for epoch in checkpoint.epochs(3):
    if "ddp" in sys.argv:
        sampler.set_epoch(epoch)
    for number, x in enumerate(loader):
        if way and (epoch, number) == (1, 2):
            signal.raise_signal(signal.SIGTERM)
            if hvd.rank() == 0:  # The others wait for it in their collective.
                threading.Event().wait()
        optimizer.zero_grad()
        mean((model(x) - x[:, :1]).square().mean()).backward()
        optimizer.step()
if hvd.rank() == 0:
    print("weights", *torch.nn.utils.parameters_to_vector(model.parameters()).tolist())
"""


def run(folder, script, ranks, way="", arguments=(), name="checkpoints", command="launch"):
    (folder / "train.py").write_text(textwrap.dedent(script))
    starter = ["-m", "hpc_dl.cli", command, "-n", str(ranks), "--timeout=240"] if ranks else []
    return subprocess.run(
        [sys.executable, *starter, "train.py", *arguments],
        cwd=folder,
        env={**os.environ, "WAY": way, "FOLDER": name},
        capture_output=True,
        text=True,
        timeout=800,
    )


def steps_of(folder):
    return [entry.step for entry in Store(folder / "checkpoints").entries()]


def weights_of(done):
    assert done.returncode == 0, done.stderr
    return [float(x) for x in done.stdout.partition("weights")[2].splitlines()[0].split()]


@pytest.mark.parametrize(
    ("ranks", "way", "saved"),
    [
        (0, "short", 2),
        (0, "long", 1),
        pytest.param(0, "late", 1, marks=pytest.mark.slow),
        pytest.param(2, "blocked", 1, marks=pytest.mark.slow),
        pytest.param(2, "long", 1, marks=pytest.mark.slow),
        pytest.param(2, "short", 2, marks=pytest.mark.slow),
        pytest.param(2, "one rank", 1, marks=pytest.mark.slow),
    ],
)
def test_a_stop_abandons_only_an_epoch_that_does_not_end(tmp_path, ranks, way, saved):
    done = run(tmp_path, WITHOUT_FRAMEWORK, ranks, way)
    assert (done.returncode, steps_of(tmp_path)[0]) == (75, saved), done.stderr
    assert "Traceback" not in done.stderr
    assert Store(tmp_path / "checkpoints").names() == []
    done = run(tmp_path, WITHOUT_FRAMEWORK, 0)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_start_that_finishes_no_epoch_in_its_time_fails(tmp_path, ranks):
    done = run(tmp_path, WITHOUT_FRAMEWORK, ranks, "no time")
    assert (done.returncode, steps_of(tmp_path)) == (1, []), done.stderr
    assert "Raise the time limit" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["prepare", "ddp"])
def test_an_abandoned_run_resumes_on_another_world_size(tmp_path, kind):
    control = weights_of(run(tmp_path, WITH_TORCH, 1, arguments=[kind], name="control"))
    done = run(tmp_path, WITH_TORCH, 2, "stop", [kind])
    assert (done.returncode, steps_of(tmp_path)) == (75, [1]), done.stderr
    assert "Traceback" not in done.stderr
    resumed = weights_of(run(tmp_path, WITH_TORCH, 3, arguments=[kind]))
    assert resumed == pytest.approx(control, abs=1e-9)


@pytest.mark.slow
def test_a_rehearsal_resumes_between_epochs(tmp_path):
    done = run(tmp_path, WITH_TORCH, 2, command="rehearse")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "FAILED" not in done.stdout
