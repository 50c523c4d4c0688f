"""A job that must stop saves on all ranks after the same step, and can be run again."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from launches import TIMEOUT, WAIT_FOR_EVER, Launch, Start, alive, pids_of

from hpc_dl.launch.driver.mpirun import find_mpirun, start_environment, start_options

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


#: Ranks that agree after each step whether to stop, and save if so.
TRAIN = """
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint.scheduling.stop import Reason, StopWatcher, exit_after_save
from hpc_dl.cluster.launcher_env import find_deadline

def train(signalled=None):
    world.init_framework("mpi")
    comm, step = world.current().comm, 0
    with StopWatcher(find_deadline(time.time())) as watcher:
        print(os.getpid(), flush=True)
        while True:
            step += 1
            time.sleep(0.01)
            if signalled == (RANK, step): os.kill(os.getpid(), 10)
            reason = int(comm.allreduce(np.array([watcher.reason_to_stop(0.1) or 0]), "max")[0])
            if reason:
                print("saved", flush=True)
                exit_after_save(step, Reason(reason), RANK)
"""


@pytest.mark.parametrize(
    "number",
    [
        pytest.param(signal.SIGINT, marks=pytest.mark.slow),
        signal.SIGTERM,
        pytest.param(signal.SIGHUP, marks=pytest.mark.slow),
        signal.SIGUSR1,
        pytest.param(signal.SIGUSR2, marks=pytest.mark.slow),
    ],
)
@pytest.mark.core
def test_a_signal_to_the_launcher_saves_everywhere(start: Start, number: signal.Signals) -> None:
    job = start(f"{TRAIN}\ntrain()")
    pids = pids_of(job)
    job.send_signal(number)
    out, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 75, err
    assert out.count("saved") == 2
    assert err.count("run the same command again") == 1
    assert f"on {number.name}; run the same command again to resume\n" in err
    assert "Traceback" not in err
    assert "mpirun" not in err
    assert not any(map(alive, pids))


def test_a_deadline_saves_in_time(launch: Launch) -> None:
    # Less is left than a job needs to end: the first step is the last.
    done = launch(f"{TRAIN}\ntrain()", options=("--deadline", "5s"))
    assert done.code == 75, done.err
    assert "saved at step 1 as the job's time is nearly over" in done.err


@pytest.mark.parametrize(
    "how",
    [(), pytest.param(("-m", "hpc_dl.launch.worker"), marks=pytest.mark.slow)],
    ids=["python", "worker"],
)
def test_without_the_launcher_mpirun_returns_75(write: Callable[[str], Path], how: tuple[str, ...]):
    script = write(f"{TRAIN}\ntrain(signalled=(1, 3))")
    mpirun = find_mpirun()
    done = subprocess.run(
        [mpirun.path, *start_options(mpirun, 2, ()), sys.executable, *how, script],
        env=start_environment(mpirun, os.environ),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 75, done.stderr
    assert done.stdout.count("saved") == 2
    assert done.stderr.count("saved at step 3 on SIGUSR1; run the same command again") == 1
    assert "Traceback" not in done.stderr


def test_a_single_rank_that_exits_with_75_has_failed(launch: Launch) -> None:
    done = launch(f"if RANK == 1: sys.exit(75)\n{WAIT_FOR_EVER}")
    assert done.code == 75
    assert "rank 1 failed with exit code 75" in done.err


def test_a_save_that_fails_on_one_rank_ends_all(start: Start) -> None:
    """The other ranks, which wait for it, are not given all the time for a save."""
    job = start(
        "import signal\n"
        "stop = []\n"
        "signal.signal(signal.SIGTERM, lambda *_: stop.append(1))\n"
        "print(os.getpid(), flush=True)\n"
        "while not stop: time.sleep(0.05)\n"
        "if RANK == 1: raise OSError('disk full')\n"
        f"{WAIT_FOR_EVER}",
        change="import os; os.environ['HPC_DL_SHUTDOWN_TIMEOUT'] = '1'",
    )
    pids_of(job)
    job.send_signal(signal.SIGTERM)
    _, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 128 + signal.SIGTERM
    assert "rank 1 failed during shutdown: OSError: disk full" in err


@pytest.mark.slow
def test_ranks_that_never_finish_saving_are_ended(start: Start) -> None:
    job = start(
        "import signal\n"
        "signal.signal(signal.SIGTERM, lambda *_: None)\n"
        f"print(os.getpid(), flush=True)\n{WAIT_FOR_EVER}",
        options=("--grace", 1),
    )
    pids = pids_of(job)
    job.send_signal(signal.SIGTERM)
    _, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 128 + signal.SIGTERM
    assert "SIGTERM: ranks may save for 1 s; a second signal kills them" in err
    assert not any(map(alive, pids))
