"""Run the jobs as a user does."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from job_runs import ROOT, TIMEOUT, Finished, RunJob


@pytest.fixture(scope="session")
def run_job(tmp_path_factory: pytest.TempPathFactory) -> RunJob:
    """Run a job on some ranks (0: as plain ``python``) in an empty folder with a space.

    ``by`` is a script that runs it, with the script's own arguments.
    """

    def run_job(
        job: str,
        *options: object,
        ranks: int = 2,
        folder: Path | None = None,
        by: Sequence[object] = (),
        timeout: int = TIMEOUT,
    ) -> Finished:
        here = tmp_path_factory.mktemp("a run")
        command: list[object] = [sys.executable]
        if ranks:
            command += ["-m", "hpc_dl.cli", "launch", "-n", ranks, "--timeout", timeout]
        folder = here / "results" if folder is None else folder
        command += [*by, ROOT / "jobs" / f"{job}.py", *options, "--run-dir", folder]
        done = subprocess.run(
            [str(part) for part in command],
            cwd=here,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout + 30,
            check=False,
        )
        return Finished(done.returncode, done.stdout, done.stderr, folder)

    return run_job
