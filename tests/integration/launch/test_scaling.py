"""``hpc-dl scaling`` runs a script on several numbers of ranks, and later those that failed."""

import csv
import io
import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: Reports a speed; on two ranks it crashes until there is a file.
SCRIPT = """
import os, signal
from pathlib import Path
from hpc_dl.cluster.launcher_env import find_place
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

#: Notes its arguments. A step takes 10 ms on any number of ranks; its samples are not reported.
STRONG = """
import os, sys
from pathlib import Path
from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.observe.heartbeat import RunPositionWriter

place = find_place()
Path(f"given to {place.rank} of {place.size}").write_text(" ".join(sys.argv[1:]))
if place.rank == 0:
    position = RunPositionWriter(Path(os.environ["HPC_DL_RUN_DIR"]), 1, 20, lambda: 0.01 * step)
    for step in range(1, 21):
        position.step(0, step)
"""


def test_each_rank_gets_its_part_of_a_global_batch(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(STRONG)
    command = [sys.executable, "-m", "hpc_dl.cli", "scaling", "train.py", "-n", "1,2"]
    batch = ("--global-batch", "12", "--batch-option", "--per-rank")
    done = subprocess.run(
        [*command, *batch, "--format", "json", "--", "--lr", "1"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert {path.name: path.read_text() for path in tmp_path.glob("given to *")} == {
        "given to 0 of 1": "--lr 1 --per-rank=12",
        "given to 0 of 2": "--lr 1 --per-rank=6",
        "given to 1 of 2": "--lr 1 --per-rank=6",
    }
    # The second rank has gained nothing; with a batch for each it would have doubled the work.
    rows = json.loads(done.stdout)
    assert [row["batches_per_second"] for row in rows] == pytest.approx([100, 100])
    assert [row["efficiency"] for row in rows] == pytest.approx([1, 0.5])


@pytest.mark.slow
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
    assert "1 rank, for up to" not in said
    assert again[0] == rows[0]
    # Steps take twice as long on two ranks.
    assert float(again[1]["efficiency"]) == pytest.approx(0.5)
    assert [*tmp_path.glob("runs/*/scaling.png")]
