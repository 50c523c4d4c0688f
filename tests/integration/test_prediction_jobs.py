"""Real jobs that call ``hvd.predict``, and that stop, are killed, or call it on one rank."""

import os
import re
import subprocess
import sys
import time

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """\
import contextlib, os, signal, time
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.prediction import journal

journal.FLUSH_SECONDS = 0.05
event = os.environ["EVENT"]
calls = []

def square(x):
    calls.append(x)
    time.sleep(0.02)
    if hvd.rank() == 1 and len(calls) == 10 and event in ("SIGUSR1", "SIGKILL"):
        os.kill(os.getpid(), getattr(signal, event))
    return x * x

hvd.init()
with Checkpointer("checkpoints") if event == "earlier signal" else contextlib.nullcontext():
    if event == "earlier signal":
        os.kill(os.getpid(), signal.SIGUSR1)
    if event != "alone" or hvd.rank() == 0:
        workers = {"num_workers": 1, "multiprocessing_context": "fork"}
        hvd.predict(square, range(401), 4, to="squares", **workers)
"""


def launch(folder, ranks, event="", **variables):
    (folder / "square.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(ranks), "square.py"],
        cwd=folder,
        env={**os.environ, "EVENT": event, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=240,
        check=False,
    )
    return done.returncode, done.stdout


@pytest.mark.parametrize(
    "event",
    [
        "SIGUSR1",
        pytest.param("SIGKILL", marks=pytest.mark.slow),
        pytest.param("deadline", marks=pytest.mark.slow),
        pytest.param("earlier signal", marks=pytest.mark.slow),
    ],
)
@pytest.mark.promise("Predictions resume.")
def test_a_job_continues_on_another_world_size(tmp_path, event):
    import pyarrow.parquet as pq

    deadline = {"HPC_DL_DEADLINE": str(time.time() + 5)} if event == "deadline" else {}
    code, log = launch(tmp_path, 2, event, **deadline)
    assert code not in (0, 75) if event == "SIGKILL" else code == 75, log
    assert not (tmp_path / "squares").exists()
    stored = re.findall(r"stored (\d+) of the 101 batches", log)

    code, log = launch(tmp_path, 1)
    assert code == 0, log
    (continued,) = re.findall(r"continuing \S+ after (\d+) of 101 batches", log)
    assert int(continued) > 2 if event == "SIGKILL" else set(stored) == {continued}
    assert pq.read_table(tmp_path / "squares")["output"].to_pylist() == [i * i for i in range(401)]


@pytest.mark.slow
def test_a_lone_call_ends_the_job(tmp_path):
    code, log = launch(tmp_path, 2, "alone")
    assert code != 0
    assert "predict 'samples=401" in log, log
