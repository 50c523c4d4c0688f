"""Jobs on mock GPUs, for what only the CUDA build of torch can show.

tests/conftest.py fails a test in which a process has used two GPUs, and the exclusive mode one in
which two processes have used the same.
"""

import os
import subprocess
import sys

import pytest


@pytest.fixture(autouse=True)
def _exclusive_gpus(monkeypatch):
    if os.environ.get("MOCK_GPU_COUNT") != "1":  # as in `make test-gpu` on a single mock GPU
        monkeypatch.setenv("MOCK_GPU_EXCLUSIVE", "1")


@pytest.fixture
def hpc_dl(tmp_path):
    """Run ``hpc-dl`` with more environment variables, and return its output."""

    def hpc_dl(*arguments, fails=False, **variables):
        done = subprocess.run(
            [sys.executable, "-m", "hpc_dl.cli", *map(str, arguments)],
            cwd=tmp_path,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=280,
            check=False,
        )
        print(done.stdout)
        assert bool(done.returncode) == fails
        return done.stdout

    return hpc_dl


@pytest.fixture
def launch(tmp_path, hpc_dl):
    """Launch a script's text, and return the output."""

    def launch(text, *options, ranks=2, **keywords):
        (tmp_path / "train.py").write_text(text)
        return hpc_dl("launch", "-n", ranks, *options, "train.py", **keywords)

    return launch
