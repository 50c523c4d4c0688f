"""A study of settings: one job, many runs, one table and one picture."""

import csv
from pathlib import Path

import pytest
from slurm_cluster import ROOT, Cluster

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

#: Asks once to be started again, and ends well the second time.
TWICE = """\
import os, pathlib, sys
mark = pathlib.Path(os.environ["HPC_DL_RUN_DIR"], "mark")
if not mark.exists():
    mark.touch()
    sys.exit(75)
"""


@pytest.mark.slow
def test_each_task_goes_back_into_the_queue_for_itself(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "twice.py").write_text(TWICE)
    done = cluster.hpc_dl(
        *(tmp_path, "submit", "twice.py", "--array", "0-2", "--run-dir", "run", "--wait"),
        *("--set", "preflight=false"),
    )
    assert done.returncode == 0, done.stderr
    for task in range(3):
        history = (tmp_path / "run" / str(task) / "slurm" / "history").read_text()
        assert history.count("started on") == 2, history


@pytest.mark.slow
def test_a_sweep_trains_with_every_setting_and_compares_them(
    cluster: Cluster, tmp_path: Path
) -> None:
    grid = ("--grid", "lr=0.02,0.04", "--grid", "compression=none,topk:ratio=0.1")
    done = cluster.hpc_dl(
        *(tmp_path, "sweep", ROOT / "jobs" / "digits.py", *grid, "--max-parallel", 2),
        *("--set", "preflight=false", "--run-dir", "study", "--wait", "--", "--epochs", 1),
    )
    assert done.returncode == 0, done.stderr
    report = cluster.hpc_dl(
        tmp_path, "sweep", "report", "study", "--metric", "test_accuracy", "--highest"
    )
    assert report.returncode == 0, report.stderr
    with (tmp_path / "study" / "sweep.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert {(row["lr"], row["compression"]) for row in rows} == {
        (lr, compression) for lr in ("0.02", "0.04") for compression in ("none", "topk:ratio=0.1")
    }
    reached = [float(row["test_accuracy"]) for row in rows]
    assert reached == sorted(reached, reverse=True)
    assert (tmp_path / "study" / "sweep.png").read_bytes().startswith(b"\x89PNG")
    assert all(row["compression"] in report.stdout for row in rows)


#: Every task names the same directory, and is restarted once after its first save.
SAME_DIRECTORY = """\
import os, pathlib, sys
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

class Settings:
    text = sys.argv[1]
    def state_dict(self):
        return {"text": self.text}
    def load_state_dict(self, state):
        self.text = state["text"]

world.init_framework()
settings = Settings()
with Checkpointer("checkpoints").track(settings=settings) as checkpoint:
    if checkpoint.restore() is None:
        checkpoint.save(1)
        checkpoint.close()
        sys.exit(75)
pathlib.Path(os.environ["HPC_DL_RUN_DIR"], f"used-{world.rank()}").write_text(settings.text)
"""


def test_tasks_that_name_one_directory_resume_their_own_checkpoints(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SAME_DIRECTORY)
    done = cluster.hpc_dl(
        *(tmp_path, "sweep", "train.py", "model.lr=1,2", "--tasks-per-node", 2),
        *("--set", "preflight=false", "--run-dir", "study", "--wait"),
    )
    assert done.returncode == 0, [log.read_text() for log in tmp_path.glob("study/*.log")]
    for task in range(2):
        used = [path.read_text() for path in tmp_path.glob(f"study/{task}/used-*")]
        assert used == [f"model.lr={task + 1}"] * 2
