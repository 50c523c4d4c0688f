"""The rule by which file operations are repeated, and the locks of shared files."""

import errno
import fcntl
import math
import os
from pathlib import Path

import pytest
from failing_files import Clock

from hpc_dl.core import retries
from hpc_dl.core.file_locks import lock_file
from hpc_dl.health import probe


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    settings = {"time": clock, "RETRY_SECONDS": 120.0, "_gave_up_at": -math.inf, "time_left": None}
    for name, value in settings.items():
        monkeypatch.setattr(retries, name, value)
    return clock


def attempts_until_it_gives_up(number: int = errno.EIO) -> int:
    attempts = []

    def fail() -> None:
        attempts.append(None)
        raise OSError(number, os.strerror(number))

    with pytest.raises(OSError, match=os.strerror(number)):
        retries.retry(fail, "file")
    return len(attempts)


def test_a_lasting_fault_is_waited_for_once(clock: Clock, caplog) -> None:
    assert 15 <= attempts_until_it_gives_up() <= 32
    assert caplog.messages == ["file: Input/output error; retrying for up to 120 s"]
    assert attempts_until_it_gives_up() == 2
    assert clock.now == pytest.approx(120)
    clock.sleep(600)  # The next save waits again.
    assert attempts_until_it_gives_up() > 2


@pytest.mark.parametrize("number", [errno.EACCES, errno.ENOENT, errno.EROFS])
def test_an_error_that_cannot_pass_is_raised_at_once(number: int) -> None:
    assert attempts_until_it_gives_up(number) == 1


@pytest.mark.parametrize("number", [errno.ECOMM, errno.EREMOTEIO])
def test_an_unreachable_beegfs_server_is_waited_for(number: int) -> None:
    assert attempts_until_it_gives_up(number) > 2


def test_work_that_can_be_left_does_not_wait(clock: Clock) -> None:
    with retries.without_waiting():
        assert attempts_until_it_gives_up() == 2
    assert clock.now == 0


def test_the_wait_ends_with_the_time_of_the_job(clock: Clock, monkeypatch) -> None:
    monkeypatch.setattr(retries, "time_left", lambda: 7 - clock.now)
    attempts_until_it_gives_up()
    assert clock.now == pytest.approx(7)


def test_the_hang_monitor_sees_progress_in_every_second(clock: Clock, monkeypatch) -> None:
    times = [0.0]
    monkeypatch.setattr(probe, "progress", lambda: times.append(clock.now))
    attempts_until_it_gives_up()
    assert max(b - a for a, b in zip(times, [*times[1:], clock.now], strict=True)) <= 1.001


def test_a_lock_does_not_depend_on_flock(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)  # As between the nodes of GPFS.
    with open(tmp_path / "lock", "a") as second:
        with open(tmp_path / "lock", "a") as first:
            lock_file(first.fileno(), wait=False)
            with pytest.raises(BlockingIOError):
                lock_file(second.fileno(), wait=False)
        lock_file(second.fileno(), wait=False)
