"""``hpc-dl scaling`` runs a script on several numbers of ranks, and later those that failed."""

import csv
import io
import subprocess
import sys
from pathlib import Path

import pytest

#: Reports a speed; on two ranks it crashes until there is a file.
SCRIPT = """
import os, signal
from pathlib import Path
from hpc_dl.launcher_env import find_place
from hpc_dl.observe.heartbeat import RunPositionWriter

place = find_place()
if place.size == 2 and not Path("ready").exists():
    os.kill(os.getpid(), signal.SIGSEGV)
if place.rank == 0:
    seconds = 0.0
    position = RunPositionWriter(Path(os.environ["HPC_DL_RUN_DIR"]), 1, 20, lambda: seconds)
    for step in range(1, 21):
        seconds += 0.01 * place.size
        position.step(0, step, 32 * place.size)
"""


def test_a_size_that_has_failed_runs_again(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "hpc_dl.cli", "scaling", "train.py", "-n", "1,2"]

    def scaling() -> tuple[int, list[dict[str, str]], str]:
        done = subprocess.run(
            [*command, "--format", "csv"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        return done.returncode, [*csv.DictReader(io.StringIO(done.stdout))], done.stderr

    code, rows, _ = scaling()
    assert code == 1
    assert [row["state"] == "done" for row in rows] == [True, False]
    assert "SIGSEGV" in rows[1]["state"]
    (tmp_path / "ready").touch()
    code, again, said = scaling()
    assert code == 0
    assert "1 rank(s)" not in said
    assert again[0] == rows[0]
    # Steps take twice as long on two ranks.
    assert float(again[1]["efficiency"]) == pytest.approx(0.5)
    assert [*tmp_path.glob("runs/*/scaling.png")]
