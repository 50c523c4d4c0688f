"""Slow and missing readers: no output is lost, and the launcher still controls the job."""

import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from launches import LIMIT, LIMIT_WHEN_READY, TIMEOUT, WAIT_FOR_GO, Start, command, gone, pids_of
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


def test_a_closed_reader_ends_the_job(start: Start, temporary: Path) -> None:
    job = start("for i in range(10**9): print('line', i)")
    assert job.stdout is not None
    job.stdout.readline()
    job.stdout.close()
    assert job.stderr is not None
    err = job.stderr.read()
    assert job.wait(timeout=TIMEOUT) != 0
    assert "Traceback" not in err
    assert list(temporary.iterdir()) == []


def test_a_slow_reader_gets_every_line(start: Start) -> None:
    count, ranks = 400, 2
    # A single write, which fills all buffers between a rank and the launcher.
    job = start(f"os.write(1, b''.join(b'%d %s\\n' % (i, b'x' * 1000) for i in range({count})))")
    assert job.stdout is not None
    output = b""
    # Reading the last output takes seconds longer than the ranks run.
    while data := os.read(job.stdout.fileno(), 1 << 13):
        output += data
        time.sleep(0.05)
    assert job.wait(timeout=TIMEOUT) == 0
    lines = output.decode().splitlines()
    for rank in range(ranks):
        mine = [int(line.split()[1]) for line in lines if line.startswith(f"[{rank}] ")]
        assert mine == list(range(count))


@pytest.mark.slow
def test_a_time_limit_does_not_wait_for_the_reader(start: Start) -> None:
    job = start(
        # While they have time to print their stacks, ranks fill the buffers between the launcher
        # and this test. ready() comes first, as a rank that is blocked could not call it.
        "print(os.getpid(), flush=True); ready()\nwhile True: print('x' * 1000)",
        options=LIMIT,
        change=f"{LIMIT_WHEN_READY}job.TRACEBACK_TIMEOUT = 5",
    )
    assert wait_until(lambda: job.poll() is not None, TIMEOUT)  # no line was read
    out, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 124
    assert "still running after 100000 s" in err
    assert "nobody read the last" in err
    assert gone(int(line.split()[-1]) for line in out.splitlines()[:1])


@pytest.mark.slow
def test_a_signal_does_not_wait_for_the_reader(start: Start, tmp_path: Path) -> None:
    job = start(f"print(os.getpid(), flush=True)\n{WAIT_FOR_GO}\nwhile True: print('x' * 1000)")
    pids = pids_of(job)
    (tmp_path / "my jobs" / "go").touch()
    time.sleep(3)  # all buffers are full
    job.send_signal(signal.SIGTERM)
    assert gone(pids)
    assert wait_until(lambda: job.poll() is not None, TIMEOUT)
    assert job.returncode == 128 + signal.SIGTERM


@pytest.mark.slow
def test_a_failing_rank_ends_the_job_without_a_reader(start: Start, tmp_path: Path) -> None:
    job = start(
        f"print(os.getpid(), flush=True)\n{WAIT_FOR_GO}\n"
        "end = time.monotonic() + 3\n"
        "while RANK == 0 or time.monotonic() < end:\n"
        "    if RANK == 0: print('x' * 1000)\n"
        "    else: time.sleep(0.1)\n"
        "raise ValueError('boom')"
    )
    pids = pids_of(job)
    (tmp_path / "my jobs" / "go").touch()
    assert gone(pids)
    _, err = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 1
    assert "[1] ValueError: boom" in err


@pytest.mark.slow
def test_dev_stdout_can_be_opened(write: Callable[[str], Path]) -> None:
    script = write(
        "import subprocess\n"
        "with open('/dev/stdout', 'w') as out: print('opened', file=out)\n"
        "with open('/dev/stderr', 'w') as err: print('opened too', file=err)\n"
        "subprocess.run('echo shell > /dev/stderr', shell=True, check=True)"
    )
    done = subprocess.run(
        command("-n", 2, script),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == ["[0] opened", "[1] opened"]
    assert sorted(done.stderr.splitlines()) == [
        *("[0] opened too", "[0] shell", "[1] opened too", "[1] shell")
    ]
