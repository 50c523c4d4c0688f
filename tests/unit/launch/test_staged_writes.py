"""A script that writes into the staged copy of its data is told that the file will be deleted."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.launch.staging.disk import SCRATCH, Disk

SCRIPT = """
import os, pathlib
data = pathlib.Path(os.environ["HPC_DL_DATA"])
(data / "samples").read_text()
for name in ("model.pt", "second.pt"):
    (data / name).write_text("weights")
"""


@pytest.mark.parametrize("has_copy", [True, False])
def test_the_first_write_into_a_copy_is_named(tmp_path: Path, has_copy: bool) -> None:
    data = (Disk("7", {SCRATCH: str(tmp_path)}).folder if has_copy else tmp_path) / "data"
    data.mkdir(parents=True)
    (data / "samples").touch()
    (tmp_path / "train.py").write_text(SCRIPT)
    variables = {"HPC_DL_STAGING": "1", "HPC_DL_DATA": str(data), "HPC_DL_RUN_DIR": "run"}
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.launch.worker", "train.py"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert done.stderr.count("staged copy") == done.stderr.count("model.pt") == has_copy
