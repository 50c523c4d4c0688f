"""What Slurm says of jobs is understood, and its silence is explained."""

import subprocess
from pathlib import Path

import pytest

from hpc_dl.errors import LaunchError, MissingComponentError, OptionError
from hpc_dl.launch.slurm import programs, record
from hpc_dl.launch.slurm.jobs import explain_reason, find, parse
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.record import Record
from hpc_dl.launch.slurm.scontrol import try_call

LINE = (
    "JobId=17 ArrayJobId=12 ArrayTaskId=3 JobName=a b UserId=me(1) JobState=FAILED "
    "Reason=NonZeroExitCode Dependency=(null) Requeue=1 Restarts=2 ExitCode=0:9 RunTime=1-00:00:05 "
    "TimeLimit=2-00:00:00 NodeList=n[1-2] Command=/x y/JobState=RUNNING JobState=RUNNING"
)


def program(folder: Path, name: str, text: str) -> None:
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the folder of the only programs that there are."""
    monkeypatch.setenv("PATH", str(tmp_path))
    return tmp_path


def test_a_line_of_scontrol_is_read() -> None:
    job = parse(LINE)
    assert (job.number, job.state, job.restarts, job.nodes) == ("12_3", "FAILED", 2, "n[1-2]")
    assert (job.ran, job.limit, job.code, job.ended) == (86405.0, 172800.0, 137, True)


def test_a_forgotten_job_is_looked_up_in_the_accounts(slurm: Path) -> None:
    program(slurm, "scontrol", "echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1")
    program(slurm, "sacct", "echo '12|CANCELLED by 0|0:15|60|n1'")
    (job,) = find("12")
    assert (job.state, job.code, job.ran) == ("CANCELLED", 143, 60.0)
    program(slurm, "sacct", "echo 'Slurm accounting storage is disabled' >&2; exit 1")
    assert find("12") == []


def test_slurm_that_is_not_there(slurm: Path) -> None:
    with pytest.raises(MissingComponentError, match=r"sbatch was not found.*--dry-run"):
        call("sbatch")


def test_slurm_that_does_not_answer(slurm: Path) -> None:
    program(slurm, "sbatch", "exec /bin/sleep 1000")
    with pytest.raises(LaunchError, match=r"did not answer within 0.2 s.*scontrol ping"):
        call("sbatch", timeout=0.2)


@pytest.mark.parametrize(("words", "kind", "remedy"), programs._EXPLANATIONS)
def test_a_refusal_is_explained(slurm: Path, words: str, kind: type, remedy: str) -> None:
    program(slurm, "sbatch", f"echo 'sbatch: error: {words}' >&2; exit 1")
    with pytest.raises(kind) as caught:
        call("sbatch")
    assert words in str(caught.value)
    assert remedy in str(caught.value)


def test_reasons_are_words() -> None:
    assert explain_reason("(Resources)") == "waiting for free nodes"
    assert explain_reason("None") == ""
    for reason in (
        *("JobHoldMaxRequeue", "QOSNotAllowed", "AccountNotAllowed", "JobLaunchFailure"),
        *("ReservationDeleted", "QOSMinGRES", "MaxGRESPerAccount", "QOSUsageThreshold"),
    ):
        assert explain_reason(reason) != reason
    assert explain_reason("QOSMaxJobsPerUserLimit").startswith("a limit of your account")
    assert "down, drained" in explain_reason("ReqNodeNotAvail,_UnavailableNodes:n7")
    assert "n7" in explain_reason("ReqNodeNotAvail,_UnavailableNodes:n7")
    assert "hpc-dl cancel" in explain_reason("launch_failure_limit_exceeded_requeued_held")
    assert explain_reason("SomethingNew") == "SomethingNew"


def test_a_record_is_read_as_it_was_written(tmp_path: Path) -> None:
    kept = Record(("1", "2"), ("a.py", "x"), "here", "array", {"nodes": 2}, ({"lr": "1"},))
    kept.write(tmp_path)
    found = record.read(tmp_path)
    assert found.submitted
    assert (found.jobs, found.command, found.tasks) == (kept.jobs, kept.command, kept.tasks)
    with pytest.raises(OptionError, match=r"holds no submit.json"):
        record.read(tmp_path / "none")
    with pytest.raises(OptionError, match=f"sweep or array in {tmp_path};"):
        record.read(tmp_path / "1")


def test_a_torn_history_is_read_as_far_as_it_goes(tmp_path: Path) -> None:
    (tmp_path / "slurm").mkdir()
    (tmp_path / "slurm" / "history").write_text("10 7 0 started on n1\n\nx y\n20 7 1 sav")
    assert [event.words for event in record.history(tmp_path)] == ["started on n1", "sav"]


def test_a_variable_sets_the_timeout_of_slurm_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(command, *arguments, **options):
        timeouts.append(options.get("timeout") or arguments[0])
        raise subprocess.TimeoutExpired(command, 0)

    timeouts: list[float] = []
    monkeypatch.setattr(subprocess, "run", run)
    for value in ("", "300"):
        monkeypatch.setenv("HPC_DL_SLURM_TIMEOUT", value)
        with pytest.raises(LaunchError, match="raise HPC_DL_SLURM_TIMEOUT"):
            call("squeue")
        assert try_call("squeue") is None
    monkeypatch.setenv("HPC_DL_SLURM_TIMEOUT", "soon")
    with pytest.raises(OptionError, match="from 1 to 86400"):
        call("squeue")
    try_call("squeue")
    assert timeouts == [60, 60, 300, 300, 60]
