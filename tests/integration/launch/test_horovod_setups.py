"""Joins and mismatches work however Horovod was set up, also beside its own collectives."""

import re
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("horovod")]

SCRIPT = """
import os, sys
import torch
import horovod.torch as horovod
import hpc_dl.torch as hvd
from hpc_dl.errors import MismatchError, UnsupportedError

{setup}
hvd.init("horovod")
model = torch.nn.Linear(200, 200)
hvd.broadcast_parameters(model.state_dict())
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))

def step():
    optimizer.zero_grad()
    model(torch.ones(200)).sum().backward()
    optimizer.step()

for _ in range(3 + hvd.rank()):
    step()
assert hvd.join() == 1
assert horovod.allreduce(torch.ones(1), name="direct", op=horovod.Sum).item() == 2
try:
    other = torch.optim.SGD([torch.ones(2, requires_grad=True)], 0.1)
    other = hvd.DistributedOptimizer(other, strategy="gossip")
    other.step()
    other.finish()
except UnsupportedError as error:
    print("refused:", error)
try:
    step() if hvd.rank() else hvd.allreduce(torch.ones(1), name="loss")
except MismatchError:
    print("mismatch found")
horovod.shutdown()
"""
SLOW = pytest.mark.slow


def run(script, tmp_path):
    (tmp_path / "train.py").write_text(script)
    return subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", "--max-restarts=0", "train.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup",
    [
        pytest.param("", marks=SLOW, id="usual"),
        pytest.param("horovod.init()", id="initialized by the script"),
        pytest.param("sys.modules['mpi4py'] = None", marks=SLOW, id="no mpi4py"),
        pytest.param(
            "os.environ['HOROVOD_MPI_THREADS_DISABLE'] = '1'", marks=SLOW, id="no threads"
        ),
    ],
)
def test_a_setup(setup, tmp_path):
    done = run(SCRIPT.format(setup=setup), tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("mismatch found") == 2
    assert ("Use MPI" in done.stdout) == bool(setup)
    assert done.stderr.count("join() from one library") == 1


MIXED_LOOP = """
import time, torch, horovod.torch as horovod, hpc_dl.torch as hvd
{setup}
hvd.init("horovod")
for step in range(2 + hvd.rank()):
    if step == 2:
        time.sleep({pause})
    {reduces}.allreduce(torch.ones(2), name="loss")
{joins}.join()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "reduces", "joins"),
    [
        ("", "horovod", "hvd"),
        pytest.param("", "hvd", "horovod", marks=SLOW),
        pytest.param("horovod.init()", "hvd", "horovod", marks=SLOW),
    ],
)
def test_the_join_of_the_other_library_ends_the_job(setup, reduces, joins, tmp_path):
    done = run(MIXED_LOOP.format(setup=setup, reduces=reduces, joins=joins, pause=0), tmp_path)
    assert done.returncode != 0
    assert "--as-horovod" in done.stderr
    if not setup:  # Otherwise the error is Horovod's own, and follows the warning of hvd.init().
        assert re.search(r"in Horovod's \w+\(\).*--as-horovod", done.stderr), done.stderr


@SLOW
@pytest.mark.parametrize("library", ["hvd", "horovod"])
def test_a_rank_may_wait_long_in_the_join_of_the_same_library(library, tmp_path):
    done = run(MIXED_LOOP.format(setup="", reduces=library, joins=library, pause=15), tmp_path)
    assert done.returncode == 0, done.stderr
