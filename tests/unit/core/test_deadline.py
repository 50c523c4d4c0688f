"""The deadline of a job, from its launcher, Slurm's variables or squeue."""

import os
import time
from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.cli.options import parse_time
from hpc_dl.cluster.launcher_env import find_current_deadline, find_deadline, seconds_left
from hpc_dl.errors import OptionError


@pytest.fixture(autouse=True)
def _no_job(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HPC_DL_DEADLINE", "SLURM_JOB_ID", "SLURM_JOB_END_TIME"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def squeue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A program of that name, which prints the file it returns, in a job of Slurm."""
    program, answer = tmp_path / "squeue", tmp_path / "answer"
    program.write_text(f'#!/bin/sh\n[ "$*" = "--noheader --jobs 7 --format %L" ] && cat {answer}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    return answer


def test_without_a_limit_there_is_no_deadline() -> None:
    assert find_deadline(1000.0) is None


def test_the_earliest_deadline_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_END_TIME", "5000")
    assert find_deadline(1000.0) == 5000
    monkeypatch.setenv("HPC_DL_DEADLINE", "4000")
    assert find_deadline(1000.0) == 4000
    monkeypatch.setenv("HPC_DL_DEADLINE", "6000")
    assert find_deadline(1000.0) == 5000


def test_squeue_is_called_without_a_variable(squeue: Path) -> None:
    squeue.write_text("1:30:00\n")
    assert find_deadline(1000.0) == 1000 + 5400
    squeue.write_text("UNLIMITED\n")
    assert find_deadline(1000.0) is None


def test_an_extended_limit_is_found(squeue: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpc_dl.cluster.launcher_env._LAST_SQUEUE_TIMEOUT", 60.0)
    monkeypatch.setenv("SLURM_JOB_END_TIME", "1010")
    assert find_current_deadline(1000.0) is None  # squeue fails
    for answer, deadline in (("10:00", 1600), ("INVALID", None), ("UNLIMITED", float("inf"))):
        squeue.write_text(answer)
        assert find_current_deadline(1000.0) == deadline
    monkeypatch.setenv("HPC_DL_DEADLINE", "1200")
    assert find_current_deadline(1000.0) == 1200


def test_a_failure_of_squeue_is_logged(squeue: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert find_deadline(1000.0) is None
    assert "the end of the job's time is not known" in caplog.text


def test_a_bad_deadline_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPC_DL_DEADLINE", "tomorrow")
    with pytest.raises(OptionError, match=r"HPC_DL_DEADLINE='tomorrow'.*date \+%s"):
        find_deadline(1000.0)


@given(st.integers(0, 10**7))
def test_times_of_squeue_are_parsed(seconds: int) -> None:
    days, rest = divmod(seconds, 86400)
    hours, minutes, last = rest // 3600, rest // 60 % 60, rest % 60
    written = f"{minutes}:{last:02}"
    if days or hours:
        written = f"{hours}:{minutes:02}:{last:02}"
    if days:
        written = f"{days}-{hours:02}:{minutes:02}:{last:02}"
    assert seconds_left(f"{written}\n") == seconds


@given(st.lists(st.integers(0, 86399) | st.none(), min_size=1))
def test_the_shortest_of_several_times_counts(parts: list[int | None]) -> None:
    """`squeue` prints one for each part of a heterogeneous job, or task of an array."""
    lines = ["UNLIMITED" if s is None else f"{s // 60}:{s % 60:02}" for s in parts]
    known = [s for s in parts if s is not None]
    assert seconds_left("\n".join(lines) + "\n") == min(known, default=None)


@pytest.mark.parametrize("text", ["UNLIMITED", "", "NOT_SET", "INVALID"])
def test_unknown_output_of_squeue_is_logged(text: str, caplog: pytest.LogCaptureFixture) -> None:
    assert seconds_left(text) is None
    assert ("may not be known" in caplog.text) == (text != "UNLIMITED")


@pytest.mark.parametrize(
    ("text", "seconds"), [("90", 90), ("90s", 90), ("90min", 5400), ("1.5 h", 5400), ("2d", 172800)]
)
def test_a_time_from_now(text: str, seconds: float) -> None:
    before = time.time()
    assert before <= parse_time(text) - seconds <= time.time()


def test_a_time_of_day() -> None:
    written = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + 1e6))
    assert time.mktime(time.strptime(written, "%Y-%m-%dT%H:%M:%S")) == parse_time(written)


@pytest.mark.parametrize("text", ["", "soon", "-5", "8 weeks", "2001-02-03T04:05", "2026-13-01"])
def test_a_time_that_is_not_in_the_future_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter):
        parse_time(text)
