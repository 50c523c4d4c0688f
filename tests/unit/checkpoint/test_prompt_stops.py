"""A stop ends with a save soon after the next step, whatever the step has to wait for."""

import math
import os
import signal
import subprocess
import sys
from itertools import pairwise
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpc_dl.checkpoint import Store
from hpc_dl.checkpoint.scheduling.save_scheduler import Interval, SaveScheduler
from hpc_dl.checkpoint.scheduling.stop import Reason, exit_after_save
from hpc_dl.errors import Interrupted
from hpc_dl.launch.rank import outcome
from hpc_dl.launch.rank.outcome import SHELL_MARKS, AttachedRecord
from hpc_dl.runs.run_files import RECORD
from hpc_dl.stopping import stop_requests

pytestmark = pytest.mark.system


def exchanges(step_seconds, epoch, validation, steps, is_local=False):
    """Train by a simulated clock, and return the steps after which the ranks exchange."""
    now = 0.0
    scheduler = SaveScheduler(Interval(every_steps=10**9), nodes=1, now=lambda: now)
    found = []
    for step in range(steps):
        now += step_seconds + validation * (step > 0 and step % epoch == 0)
        if scheduler.end_step(step + 1, writing=False):
            scheduler.schedule(scheduler.status(0, False, 0, 0)._replace(is_local=is_local), 0.0)
            found.append(step)
        scheduler.begin_step()
    return found


@settings(max_examples=40)
@given(st.floats(1e-3, 0.3), st.integers(1, 300), st.floats(2, 3600))
def test_a_stop_waits_for_at_most_one_validation(step_seconds, epoch, validation):
    for first, second in pairwise(exchanges(step_seconds, epoch, validation, 8 * epoch)):
        assert second // epoch - first // epoch <= 1


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("validation", [0.05, 0.5, 600])
def test_validations_do_not_add_up(validation, is_local):
    found = exchanges(1e-3, 5, validation, 2000, is_local)
    assert max(b // 5 - a // 5 for a, b in pairwise(found)) <= math.ceil(2.5 / validation)


def test_a_validation_costs_few_exchanges():
    without = exchanges(1e-3, 5000, 0, 20_000)
    assert len(exchanges(1e-3, 5000, 600, 20_000)) <= len(without) + 3 * 11


COMPILING = """
import os, signal, subprocess, sys
from unittest import mock

from hpc_dl.checkpoint import Checkpointer
from torch._inductor import cpp_builder

os.setpgid(0, 0)
signal.signal(signal.SIGINT, signal.default_int_handler)
# A compiler during which the whole process group gets the signal.
command = f"{sys.executable} -c 'import os; os.killpg({os.getpid()}, {sys.argv[1]})'"
builder = mock.Mock(_output_dir=".", _name="kernel", _use_relative_path=False)
builder.get_command_line.return_value = command
with Checkpointer("run").track(state={}) as checkpoint:
    cpp_builder.CppBuilder.build(builder)
    checkpoint.step()
"""


@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.slow)]
)
def test_a_stop_during_compilation_saves(tmp_path, number):
    command = [sys.executable, "-c", COMPILING, str(int(number))]
    done = subprocess.run(command, cwd=tmp_path, timeout=200, capture_output=True, text=True)
    assert done.returncode == os.EX_TEMPFAIL, done.stderr
    assert [entry.step for entry in Store(tmp_path / "run").entries()] == [1]


WORKERS = """
import os, signal, time

from hpc_dl.checkpoint import Checkpointer
from torch._inductor.compile_worker.subproc_pool import SubprocPool

os.setpgid(0, 0)
with Checkpointer("run").track(state={}) as checkpoint:
    pool = SubprocPool(2)
    try:
        pool.submit(abs, 0).result(150)
        kernel = pool.submit(time.sleep, 1)
        os.killpg(os.getpid(), signal.SIGTERM)
        kernel.result(30)
    finally:
        pool.shutdown()
    checkpoint.step()
"""


@pytest.mark.slow
def test_compile_workers_outlive_a_stop_signal(tmp_path):
    command = [sys.executable, "-c", WORKERS]
    done = subprocess.run(command, cwd=tmp_path, timeout=300, capture_output=True, text=True)
    assert done.returncode == os.EX_TEMPFAIL, done.stderr


@pytest.mark.parametrize("reason", [Reason.TIME, Reason.SIGINT])
def test_no_stage_begins_after_a_stop_by_the_clock(tmp_path, monkeypatch, reason):
    """The control is a program that someone has stopped, and that its shell script starts again."""
    (tmp_path / RECORD).mkdir()
    environment = {}
    record = AttachedRecord(tmp_path / "outcome", environment, mock.Mock(rank=1))
    monkeypatch.setenv(SHELL_MARKS, environment[SHELL_MARKS])
    monkeypatch.setattr(Interrupted, "raised", False)
    monkeypatch.setattr(stop_requests, "_has_saved_and_stopped", False)
    monkeypatch.setattr(outcome, "defer_signal", mock.Mock(side_effect=StopIteration))
    with pytest.raises(Interrupted):
        exit_after_save(7, reason, rank=1)
    with pytest.raises(Interrupted if reason is Reason.TIME else StopIteration):
        record.begin_training()
