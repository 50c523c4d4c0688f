"""`auto` passes over a site's Horovod that cannot work, and says why."""

import json
import os
import subprocess
import sys

import pytest

CHOOSE = """
from hpc_dl.comm import choice
choice.has_gpu = lambda framework: True
choice.gpu_backend = lambda: "nccl"
print(*choice.choose("torch"))
"""
WORKS = "def mpi_built(): return True"


@pytest.mark.parametrize(
    ("version", "compiled_for", "source", "expected"),
    [
        ("0.28.1", "2.5.0", WORKS, "horovod Horovod is built with NCCL"),
        ("0.28.1", "2.3.0", "raise SystemExit", "torch Horovod was compiled for torch 2.3.0"),
        ("0.28.1", "2.5.1", "raise OSError('no libnccl')", "torch Horovod does not load"),
        ("0.28.1", "2.5.1", "def mpi_built(): return False", "torch Horovod runs on Gloo"),
        ("0.25.0", "2.5.1", WORKS, "torch Horovod 0.25.0 is not supported"),
    ],
)
def test_the_choice_on_gpus(version, compiled_for, source, expected, tmp_path):
    files = {
        "torch.py": "__version__ = '2.5.1'",
        "horovod/__init__.py": f"__version__ = {version!r}",
        "horovod/metadata.json": json.dumps({"pytorch": compiled_for}),
        "horovod/torch/__init__.py": source,
        "horovod/torch/mpi_lib_v2.so": "ncclAllReduce",
    }
    (tmp_path / "horovod/torch").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    rank = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2", "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", CHOOSE]
    output = subprocess.check_output(command, env=os.environ | rank, text=True, timeout=60)
    assert output.startswith(expected)
