"""Signals to the launcher reach the ranks, and those that end the job leave no process."""

import os
import signal
from pathlib import Path

import pytest
from launches import (
    ENDLESS_GRACE,
    LIMIT,
    LIMIT_WHEN_READY,
    TIMEOUT,
    WAIT_FOR_EVER,
    Launch,
    Start,
    alive,
    gone,
    pids_of,
)
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.core
def test_a_signal_to_the_launcher_ends_every_rank(start: Start, number: signal.Signals) -> None:
    job = start(f"print(os.getpid(), flush=True); {WAIT_FOR_EVER}")
    pids = pids_of(job)
    job.send_signal(number)
    _, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 128 + number
    assert number.name in err
    assert "Traceback" not in err
    assert gone(pids)


@pytest.mark.core
def test_ranks_may_finish_on_sigterm(start: Start) -> None:
    job = start(
        "import signal\n"
        "stop = []\n"
        "signal.signal(signal.SIGTERM, lambda *_: stop.append(1))\n"
        "print(os.getpid(), flush=True)\n"
        "while not stop: time.sleep(0.05)\n"
        "time.sleep(0.5); print('saved', flush=True)",
    )
    pids_of(job)
    job.send_signal(signal.SIGTERM)
    out, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == os.EX_TEMPFAIL, err  # It was stopped, and has not finished.
    assert out.count("saved") == 2


def test_other_signals_are_forwarded(start: Start) -> None:
    job = start(
        "import signal\n"
        "seen = []\n"
        "signal.signal(signal.SIGUSR1, lambda *_: seen.append(1))\n"
        "print(os.getpid(), flush=True)\n"
        "while not seen: time.sleep(0.05)",
    )
    pids_of(job)
    job.send_signal(signal.SIGUSR1)
    job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0


def test_a_checkpointer_does_not_prolong_a_failed_job(
    launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It handles SIGTERM and SIGURG, but cannot save without the failed rank."""
    monkeypatch.setenv("HPC_DL_SHUTDOWN_TIMEOUT", "100000")
    done = launch(
        "import signal\n"
        "for number in (signal.SIGTERM, signal.SIGURG): signal.signal(number, lambda *_: None)\n"
        "ready()\n"
        "while not os.path.exists(os.path.dirname(__file__) + '/ready.0'): time.sleep(0.05)\n"
        "if RANK == 1: os.kill(os.getpid(), signal.SIGKILL)\n"
        f"{WAIT_FOR_EVER}"
    )
    assert done.code == 128 + signal.SIGKILL, done.err


@pytest.mark.slow
def test_a_failure_on_sigterm_is_shown(start: Start) -> None:
    job = start(
        "import signal\n"
        "def save(*_): raise OSError('disk full while saving')\n"
        "if RANK == 1: signal.signal(signal.SIGTERM, save)\n"
        f"print(os.getpid(), flush=True); {WAIT_FOR_EVER}"
    )
    pids_of(job)
    job.send_signal(signal.SIGTERM)
    _, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 128 + signal.SIGTERM
    assert "[1] OSError: disk full while saving" in err
    assert "interrupted by SIGTERM" in err


def test_a_second_signal_kills(start: Start) -> None:
    job = start(
        "import signal\n"
        # Not by print: the handler may run within the print below, which is not reentrant.
        "signal.signal(signal.SIGTERM, lambda *_: os.write(1, b'received\\n'))\n"
        "print(os.getpid(), flush=True)\n"
        "while True: time.sleep(1)",
        change=ENDLESS_GRACE,
    )
    pids = pids_of(job)
    assert job.stdout is not None
    job.send_signal(signal.SIGTERM)
    assert [job.stdout.readline()[4:] for _ in range(2)] == ["received\n"] * 2
    # With the first one alone they would continue.
    job.send_signal(signal.SIGTERM)
    job.communicate(timeout=TIMEOUT)
    assert job.returncode == 128 + signal.SIGTERM
    assert gone(pids)


@pytest.mark.slow
def test_a_signal_before_all_ranks_have_connected(
    start: Start, tmp_path: Path, temporary: Path
) -> None:
    """One of the two processes that this mpirun starts is no rank."""
    pid = tmp_path / "pid"
    starter = tmp_path / "mpirun"
    starter.write_text(
        "#!/bin/sh\n"
        '[ "$1" = --version ] && { echo "HYDRA build details:"; exit; }\n'
        "shift 4\n"
        "sleep 1000 &\n"
        f'echo $! > "{pid}"\n'
        'export PMI_RANK=0 PMI_SIZE=2 OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=2; exec "$@"\n'
    )
    starter.chmod(0o755)
    job = start(f"print(os.getpid(), flush=True); {WAIT_FOR_EVER}", options=("--mpirun", starter))
    pids = [*pids_of(job, 1), int(pid.read_text())]
    assert all(map(alive, pids))
    job.send_signal(signal.SIGTERM)
    job.communicate(timeout=TIMEOUT)
    assert job.returncode == 128 + signal.SIGTERM
    assert gone(pids)
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
def test_an_ignored_signal_stays_ignored(start: Start) -> None:
    job = start(f"print(os.getpid(), flush=True); {WAIT_FOR_EVER}", before=("nohup",))
    pids = pids_of(job)
    job.send_signal(signal.SIGHUP)
    assert not wait_until(lambda: job.poll() is not None, 2.0)
    assert all(map(alive, pids))


@pytest.mark.slow
def test_sigquit_shows_where_each_rank_stands(start: Start) -> None:
    job = start(f"def stuck(): print(os.getpid(), flush=True); {WAIT_FOR_EVER}\nstuck()")
    pids = pids_of(job)
    job.send_signal(signal.SIGQUIT)
    assert job.stderr is not None
    lines = []
    while sum("in stuck" in line for line in lines) < 2:
        lines.append(job.stderr.readline())
        assert lines[-1], lines
    assert all(map(alive, pids))


@pytest.mark.slow
def test_a_signal_after_the_time_limit_gives_no_more_time(start: Start) -> None:
    # The clock stands still from the time limit to the signal, which would else come too late.
    stands = """
begun, stopped, handle = clock(), [], job._JobRun._handle_signal
job._JobRun._handle_signal = lambda *given: (handle(*given), stopped.append(clock()))
def standing():
    return begun + 1e6 * all(map(Path.exists, ready)) + (clock() - stopped[0] if stopped else 0)
job.time.monotonic = standing
"""
    job = start(
        "import signal\n"
        "for number in (signal.SIGINT, signal.SIGTERM): signal.signal(number, signal.SIG_IGN)\n"
        f"ready(); {WAIT_FOR_EVER}",
        options=LIMIT,
        change=LIMIT_WHEN_READY + ENDLESS_GRACE + stands,
    )
    assert job.stderr is not None
    while "in <module>" not in (line := job.stderr.readline()):
        assert line, "the ranks did not show where they stood"
    job.send_signal(signal.SIGINT)
    job.communicate(timeout=TIMEOUT)
    assert job.returncode == 124


@pytest.mark.slow
def test_a_rank_receives_signals_after_the_end_of_its_script(start: Start) -> None:
    job = start(
        "import signal, threading\n"
        "gone = threading.Event()\n"
        "signal.signal(signal.SIGUSR1, lambda *_: gone.set())\n"
        "def last():\n"
        "    while not gone.wait(0.05): pass\n"
        "    print('received', flush=True)\n"
        "threading.Thread(target=last).start()\n"
        "threading.Timer(1.0, lambda: print(os.getpid(), flush=True)).start()"
    )
    pids_of(job)
    job.send_signal(signal.SIGUSR1)
    out, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0, err
    assert out.count("received") == 2


@pytest.mark.slow
def test_a_rank_that_hangs_after_its_script_shows_where(launch: Launch) -> None:
    done = launch(
        f"import threading\ndef stuck(): ready(); {WAIT_FOR_EVER}\n"
        "threading.Thread(target=stuck).start()",
        options=LIMIT,
        change=f"{LIMIT_WHEN_READY}job.TRACEBACK_TIMEOUT = 10",
    )
    assert done.code == 124
    assert done.err.count("in stuck") == 2
