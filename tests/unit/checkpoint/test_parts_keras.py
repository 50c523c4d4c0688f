"""Runs of Keras resume exactly on both backends; each backend needs a process of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

# tests/parallel/test_checkpoint_keras.py resumes on both backends, too.
pytestmark = [pytest.mark.slow, pytest.mark.needs("keras", "tensorflow", "torch")]

SCRIPT = Path(__file__).parents[2] / "support" / "keras_resume.py"


@pytest.mark.parametrize("backend", ["tensorflow", "torch"])
def test_resumed_runs_end_as_undisturbed_ones(backend: str) -> None:
    done = subprocess.run(
        [sys.executable, str(SCRIPT)],
        env={**os.environ, "KERAS_BACKEND": backend, "TF_CPP_MIN_LOG_LEVEL": "3"},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
