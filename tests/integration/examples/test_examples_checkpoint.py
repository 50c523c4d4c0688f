"""The examples of checkpoints run as their docstrings say."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

EXAMPLES = Path(__file__).parents[3] / "examples" / "checkpoint"
TIMEOUT = 240


@pytest.mark.parametrize("backend", ["tensorflow", "torch"])
def test_torch_to_keras(backend: str) -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / "torch_to_keras.py")],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        env={**os.environ, "KERAS_BACKEND": backend, "TF_CPP_MIN_LOG_LEVEL": "3"},
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    to_keras, and_back = (float(number) for number in re.findall(r"by (\S+)", done.stdout))
    assert to_keras < 1e-5
    assert and_back == 0
