"""What users made with the first release works unchanged: templates, queued scripts, runs."""

from pathlib import Path
from shutil import copytree

import pytest
from fake_slurm import Job, ranks

from hpc_dl.launch.slurm import record

RELEASED = Path(__file__).parents[2] / "golden" / "released"


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path)


def test_a_template_of_ones_own_calls_the_functions_by_their_old_names(job: Job) -> None:
    template = str(RELEASED / "own.sbatch.j2")
    assert job.start(ranks("finished"), template)[:2] == (0, "finished")
    history = [event.words for event in record.history(job.run)]
    assert history == ["started on n[1-3]", "prepares on n[1-3]", "finished"]
    (job.run / "slurm" / "outcome").unlink()
    assert job.start("exit 1", template)[:2] == (75, "not prepared; requeued")


def test_a_queued_script_runs_goes_on_and_finishes(job: Job) -> None:
    """It was written into the run directory, and holds all that it needs."""
    copytree(RELEASED / "run", job.run)
    script = (job.run / "job.sbatch").read_text().replace("FOLDER", str(job.folder))
    saved = job.start_script(script, ranks("saved"))
    assert saved[:2] == (75, "saved; back into the queue")
    assert "scontrol requeue 7" in saved.calls
    assert job.start_script(script, ranks("finished"))[:2] == (0, "finished")
    assert record.outcome(job.run) == "finished"
