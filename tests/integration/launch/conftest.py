"""Fixtures that start real launches."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from launches import TIMEOUT, Launch, Outcome, Start, command

#: The beginning of every script.
PREAMBLE = """\
import os, sys, time
RANK = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["HPC_DL_RANK"])
def ready(): open(os.path.join(os.path.dirname(__file__), f"ready.{RANK}"), "w").close()
"""


@pytest.fixture
def write(tmp_path: Path) -> Callable[[str], Path]:
    """Write a script into a folder whose name has a space."""

    def write(text: str, name: str = "a script.py") -> Path:
        path = tmp_path / "my jobs" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(PREAMBLE + text)
        return path

    return write


@pytest.fixture
def launch(write: Callable[[str], Path]) -> Launch:
    """Run a script's text on some ranks and wait for its end."""

    def launch(
        text: str,
        *arguments: object,
        ranks: int = 2,
        options: tuple[object, ...] = (),
        change: str = "",
    ) -> Outcome:
        script = write(text)
        change = change.format(folder=str(script.parent))
        done = subprocess.run(
            command("-n", ranks, *options, script, *arguments, change=change),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        return Outcome(done.returncode, done.stdout, done.stderr)

    return launch


@pytest.fixture
def start(write: Callable[[str], Path]) -> Iterator[Start]:
    """Start a launch on two ranks and do not wait for it."""
    jobs: list[subprocess.Popen[str]] = []

    def start(
        text: str,
        *,
        options: tuple[object, ...] = (),
        before: tuple[str, ...] = (),
        change: str = "",
    ) -> "subprocess.Popen[str]":
        script = write(text)
        change = change.format(folder=str(script.parent))
        jobs.append(
            subprocess.Popen(
                [*before, *command("-n", 2, *options, script, change=change)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
        return jobs[-1]

    yield start
    for job in jobs:
        with job:  # closes its pipes and collects it
            job.kill()


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder that holds only temporary files of the launches in this test."""
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    # Open MPI keeps its session elsewhere, and may be killed before it removes it.
    monkeypatch.setenv("PRTE_MCA_prte_tmpdir_base", str(tmp_path))
    monkeypatch.setenv("OMPI_MCA_orte_tmpdir_base", str(tmp_path))
    return folder
