"""The examples in the docstrings of the package print what they show."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]


def test_doctests() -> None:
    """They need a process of their own, because importing some modules initializes MPI."""
    command = [sys.executable, "-m", "pytest", "-q", "--doctest-modules", "hpc_dl"]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
