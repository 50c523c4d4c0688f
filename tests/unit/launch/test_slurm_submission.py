"""The commands for Slurm, with programs that only note what they are called with."""

import csv
import json
import re
import time
from datetime import datetime
from pathlib import Path
from shutil import copytree

import pytest
from click.testing import CliRunner, Result

from hpc_dl.cli import main
from hpc_dl.cli import run_status as watch
from hpc_dl.launch.slurm import jobs, record
from hpc_dl.launch.slurm.submission import submit_environment
from hpc_dl.observe.heartbeat import RunPosition
from hpc_dl.observe.reporter import Reporter
from hpc_dl.observe.stragglers import SlowRank
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.sync.step_monitor import report_slow_rank

pytestmark = pytest.mark.system

#: Answers with the next number; scontrol knows each job by the state in a file of its name.
SBATCH = """#!/bin/sh
echo "$*" >>calls
number=$(/usr/bin/wc -l <calls)
echo $((number + 100))
"""
SCONTROL = """#!/bin/sh
echo "scontrol $*" >>asked
for number; do :; done
[ -e "$number" ] || { echo 'Invalid job id specified' >&2; exit 1; }
read -r state <"$number"
echo "JobId=$number JobName=x JobState=$state Reason=None ExitCode=0:0 NodeList=n1"
"""
SCANCEL = """#!/bin/sh
echo "scancel $*" >>asked
"""


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in {"sbatch": SBATCH, "scontrol": SCONTROL, "scancel": SCANCEL}.items():
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    return tmp_path


@pytest.fixture
def no_package_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record, "describe_environment", lambda folder: "")  # It is slow.


def hpc_dl(*arguments: str) -> Result:
    return CliRunner().invoke(main, arguments)


def calls(here: Path) -> list[str]:
    return (here / "calls").read_text().splitlines()


def write_history(run: Path, outcome: str, *words: str) -> None:
    """Write what the batch shell and the ranks would."""
    (run / "slurm").mkdir(exist_ok=True)
    (run / "slurm" / "outcome").write_text(outcome)
    lines = [f"10 101 {start} {text}\n" for start, text in enumerate(words)]
    (run / "slurm" / "history").write_text("".join(lines))


def test_a_submission_is_recorded_in_the_run_directory(here: Path) -> None:
    done = hpc_dl("submit", "train.py", "--nodes", "3", "--run-dir", "run", "--", "--lr", "1")
    assert done.exit_code == 0, done.output
    assert "submitted job 101; its run directory is run" in done.output
    assert calls(here) == [f"--parsable {here}/run/job.sbatch"]
    kept = record.read(here / "run")
    assert (kept.jobs, kept.command) == (("101",), ("train.py", "--lr", "1"))
    assert kept.settings["nodes"] == 3
    assert "#SBATCH --nodes=3\n" in (here / "run" / "job.sbatch").read_text()
    assert "numpy==" in (here / "run" / "environment.txt").read_text()


def test_scaling_submits_each_size_once(here: Path) -> None:
    for number in range(101, 105):
        (here / str(number)).write_text("RUNNING\n")
    scaling = ("scaling", "train.py", "--nodes", "1,2", "--format", "json")
    for _ in range(2):
        done = hpc_dl(*scaling)
        assert done.exit_code == 0, done.output
        assert [row["ranks"] for row in json.loads(done.stdout)] == [1, 2]
    assert [Path(call.split()[-1]).parent.name for call in calls(here)] == ["train-1", "train-2"]
    other = hpc_dl(*scaling, "--set", "environment.A=1")
    assert other.exit_code == 0, other.output
    assert len(calls(here)) == 4, "with other settings it is another job"
    refused = hpc_dl("scaling", "train.py", "-n", "1", "--dry-run")
    assert "--dry-run requires --nodes" in refused.output


def test_scaling_divides_a_global_batch_among_the_ranks_of_all_nodes(here: Path) -> None:
    for number in (101, 102):
        (here / str(number)).write_text("RUNNING\n")
    scaling = ("scaling", "train.py", "--nodes", "1,2", "--tasks-per-node", "4", "--run-dir", "all")
    refused = hpc_dl(*scaling, "--global-batch", "12")
    assert refused.exit_code != 0
    assert "--global-batch 12 is not divisible by 8 ranks" in refused.output
    assert not (here / "calls").exists(), "nor is the size submitted that it fits"
    assert not (here / "all").exists()
    done = hpc_dl(*scaling, "--global-batch", "24")
    assert done.exit_code == 0, done.output
    for nodes, batch in ((1, "6"), (2, "3")):
        script = (here / "all" / f"train-{nodes}" / "job.sbatch").read_text()
        assert set(re.findall(r"--batch-size=(\d+)", script)) == {batch}
    other = hpc_dl(*scaling, "--global-batch", "48")
    assert "holds the runs of another command" in other.output


def test_each_run_has_a_directory_of_its_own(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where two are submitted in one second."""
    now = datetime(2026, 12, 18, 15)
    clock = type("Clock", (datetime,), {"now": staticmethod(lambda: now)})
    monkeypatch.setattr("hpc_dl.runs.directory.datetime", clock)
    for arguments in (("--lr", "1"), ("--lr", "2")):
        assert hpc_dl("submit", "train.py", "--", *arguments).exit_code == 0
    runs = sorted((here / "runs").iterdir())
    assert [run.name for run in runs] == ["train-20261218-150000", "train-20261218-150000-2"]
    assert [record.read(run).command[-1] for run in runs] == ["1", "2"]
    for run in runs:
        assert f"run={run} " in (run / "job.sbatch").read_text()


def test_a_folder_may_have_any_name(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm puts the job's id for %j in the name of a log, and sbatch reads quotes."""
    folder = here / "it's 50%j"
    folder.mkdir()
    monkeypatch.chdir(folder)
    (folder / "train.py").touch()
    assert hpc_dl("submit", "train.py", "--run-dir", "run").exit_code == 0
    script = (folder / "run" / "job.sbatch").read_text()
    assert f'#SBATCH --chdir="{folder}"\n' in script
    assert f'#SBATCH --output="{here}/it\'s 50%%j/run/job.log"\n' in script
    shown = hpc_dl("submit", "train.py", "--dry-run").output
    assert f'#SBATCH --output="{here}/it\'s 50%%j/%x-%j.log"\n' in shown
    refused = hpc_dl("submit", "train.py", "--run-dir", "back\\slash")
    assert "name contains a backslash; pass a --run-dir without one" in refused.output


def test_a_job_that_cannot_be_made_leaves_no_directory(here: Path) -> None:
    assert hpc_dl("submit", "train.py", "--set", "links=2").exit_code == 2
    assert hpc_dl("submit", "train.py", "--dry-run").exit_code == 0
    assert not (here / "runs").exists()


def test_a_job_is_looked_for_on_its_own_cluster(here: Path) -> None:
    """Another one may have a job of the same id."""
    (here / "bin" / "sbatch").write_text(SBATCH.replace("+ 100))", "+ 100))';alpha'"))
    done = hpc_dl("submit", "train.py", "--template", "chain", "--sbatch-arg=--clusters=alpha,beta")
    assert "submitted job 101, 102, 103; its" in done.output
    # The links of a chain wait for each other, and so are all on one cluster.
    assert [call.split()[1] for call in calls(here)[1:]] == ["--clusters=alpha"] * 2
    for number in (101, 102, 103):
        (here / str(number)).write_text("PENDING\n")
    assert "pending" in hpc_dl("status", "102").output
    after = hpc_dl("submit", "train.py", "--after", "103", "--run-dir", "second")
    assert after.exit_code == 0, after.output
    script = (here / "second" / "job.sbatch").read_text()
    assert "#SBATCH --clusters=alpha\n" in script
    assert "#SBATCH --dependency=afterok:103\n" in script
    assert "cancelled job 101, 102, 103" in hpc_dl("cancel", "102").output
    asked = (here / "asked").read_text().splitlines()
    assert asked[-1] == "scancel --clusters=alpha 101 102 103"
    assert all("--clusters=alpha" in call for call in asked)


def test_an_id_of_two_clusters_is_refused(here: Path) -> None:
    for cluster in ("alpha", "beta"):
        (here / "bin" / "sbatch").write_text(f"#!/bin/sh\necho '7;{cluster}'\n")
        hpc_dl("submit", "train.py", "--run-dir", f"runs/{cluster}")
    (here / "7").write_text("RUNNING\n")
    for command in ("cancel", "status"):
        assert "exists on several clusters" in hpc_dl(command, "7").output
    assert hpc_dl("cancel", "7;beta").exit_code == 0
    assert (here / "asked").read_text().splitlines()[-1] == "scancel --clusters=beta 7"


def test_one_task_of_an_array_is_cancelled_on_its_cluster(here: Path) -> None:
    (here / "bin" / "sbatch").write_text("#!/bin/sh\necho '7;alpha'\n")
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2")
    (here / "7_1").write_text("RUNNING\n")
    assert "cancelled job 7_1" in hpc_dl("cancel", "7_1").output
    assert (here / "asked").read_text().splitlines()[-1] == "scancel --clusters=alpha 7_1"


def test_only_a_timeout_suggests_to_check_the_queue(here: Path) -> None:
    message = "Batch job submission failed: Unexpected thing"
    (here / "bin" / "sbatch").write_text(
        f"#!/bin/sh\necho 'sbatch: error: {message}' >&2; exit 1\n"
    )
    refused = hpc_dl("submit", "train.py")
    assert message in refused.output
    assert "queued anyway" not in refused.output
    message = "Socket timed out on send/recv operation"
    (here / "bin" / "sbatch").write_text(
        f"#!/bin/sh\necho 'sbatch: error: {message}' >&2; exit 1\n"
    )
    assert "queued anyway" in hpc_dl("submit", "train.py").output


def test_a_missing_mpi_plugin_is_reported_at_once(here: Path) -> None:
    program = here / "bin" / "srun"
    program.write_text("#!/bin/sh\nprintf 'MPI plugin types are...\\n\\tnone\\n\\tpmi2\\n'\n")
    program.chmod(0o755)
    told = hpc_dl("submit", "train.py")
    assert told.exit_code == 0  # the nodes may have it
    assert "no MPI plugin 'pmix' on this machine, only 'none', 'pmi2'. " in told.output
    for works in ("mpi=pmi2", "launcher=mpirun"):
        assert "no MPI plugin" not in hpc_dl("submit", "train.py", "--set", works).output
    program.write_text(
        program.read_text() + "echo 'specific pmix plugin versions available: pmix_v3,pmix_v4'\n"
    )
    assert "no MPI plugin" not in hpc_dl("submit", "train.py", "--set", "mpi=pmix_v4").output


def test_a_short_time_limit_is_reported(here: Path) -> None:
    short = hpc_dl("submit", "train.py", "--time", "3")
    assert "--time 3 is short: the job may be signaled to save 30 s after it starts" in short.output
    assert "is short" not in hpc_dl("submit", "train.py", "--time", "10").output


def test_a_smaller_warn_seconds_is_advised_only_if_it_helps(here: Path) -> None:
    assert "warn_seconds" in hpc_dl("submit", "train.py", "--time", "4").output
    assert "is short" not in hpc_dl("submit", "train.py", "--time=4", "--set=warn_seconds=1").output
    assert "warn_seconds" not in hpc_dl("submit", "train.py", "--time", "3").output


@pytest.mark.parametrize("option", ["--time=3", "--sbatch-arg=--time=3"])
def test_a_short_time_limit_of_a_resumed_run_is_reported(here: Path, option: str) -> None:
    hpc_dl("submit", "train.py", "--time", "10", "--run-dir", "run")
    (here / "101").write_text("CANCELLED\n")
    assert "--time 3 is short" in hpc_dl("resume", "run", option).output


def test_suggested_commands_can_be_pasted(here: Path) -> None:
    done = hpc_dl("submit", "train.py", "--run-dir", "my run")
    assert "hpc-dl status 'my run'\n  hpc-dl logs -f 'my run'" in done.output


def test_a_job_waits_for_others(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "first")
    (here / "101").write_text("RUNNING\n")
    waits = ("--after", "first", "--dependency", "after:7")
    assert hpc_dl("submit", "train.py", *waits, "--run-dir", "second").exit_code == 0
    script = (here / "second" / "job.sbatch").read_text()
    assert "#SBATCH --dependency=after:7,afterok:101\n" in script


def test_a_job_waits_for_every_run_that_it_names(here: Path) -> None:
    for number in ("101", "102"):
        (here / number).write_text("RUNNING\n")
    script = hpc_dl("submit", "train.py", "--after=101", "--after=102", "--dry-run").output
    assert "#SBATCH --dependency=afterok:101,afterok:102\n" in script


@pytest.mark.usefixtures("no_package_list")
def test_a_resumed_job_does_not_wait_for_one_that_has_not_succeeded(here: Path) -> None:
    """Slurm would hold it forever, or start it at once after forgetting the other job."""
    (here / "7").write_text("RUNNING\n")
    hpc_dl("submit", "train.py", "--after=7", "--run-dir", "run")
    assert hpc_dl("resume", "run").exit_code == 0
    (here / "7").write_text("FAILED\n")
    assert "--set dependency=" in hpc_dl("resume", "run").output
    (here / "7").unlink()
    assert "--set dependency=" in hpc_dl("resume", "run").output
    assert len(calls(here)) == 2
    (here / "8").write_text("RUNNING\n")
    assert hpc_dl("resume", "run", "--set", "dependency=afterok:8").exit_code == 0
    (here / "8").unlink()
    write_history(here / "run", "", "started on n1")  # So job 8 has succeeded.
    assert hpc_dl("resume", "run").exit_code == 0


def test_options_of_sbatch_add_up_however_they_are_given(here: Path) -> None:
    both = ("--set", "sbatch_args=--exclusive", "--sbatch-arg=--nice=10")
    message = hpc_dl("submit", "train.py", "--dry-run", *both).output
    assert "#SBATCH --exclusive\n#SBATCH --nice=10\n" in message


def test_a_job_does_not_wait_for_one_that_has_ended(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "first")
    for known in (True, False):  # Slurm forgets jobs after some minutes
        if known:
            (here / "101").write_text("FAILED\n")
        failed = hpc_dl("submit", "train.py", "--after", "first", "--run-dir", "second")
        (here / "101").unlink(missing_ok=True)
        assert failed.exit_code == 2
        assert "job 101 has ended, and Slurm has no record" in failed.output
    write_history(here / "first", "finished", "finished")
    assert hpc_dl("submit", "train.py", "--after", "first", "--run-dir", "second").exit_code == 0
    assert "dependency" not in (here / "second" / "job.sbatch").read_text()


def test_the_jobs_of_a_chain_are_submitted_one_by_one(here: Path) -> None:
    done = hpc_dl("submit", "train.py", "--template", "chain", "--set", "links=4")
    assert done.exit_code == 0, done.output
    assert len(calls(here)) == 4
    (run,) = (here / "runs").iterdir()
    write_history(run, "saved", "saved; no job of the chain is left")
    assert hpc_dl("resume", str(run)).exit_code == 0
    assert len(calls(here)) == 8
    for number in (104, 107):
        (here / str(number)).write_text("PENDING\n")
    assert "cancelled job 104, 107" in hpc_dl("cancel", "107").output


def test_chains_of_one_name_do_not_wait_for_each_other(here: Path) -> None:
    """Nor do they cancel each other."""
    names = set()
    for run in ("a/seed0", "b/seed0"):
        hpc_dl("submit", "train.py", "--template", "chain", "--run-dir", run)
        names |= set(re.findall("--job-name=(.*)", (here / run / "job.sbatch").read_text()))
    assert len(names) == 2


def test_a_chain_that_is_queued_in_part_is_reported(here: Path) -> None:
    (here / "bin" / "sbatch").write_text(SBATCH + "[ $number -lt 3 ] || exit 1\n")
    done = hpc_dl("submit", "train.py", "--template", "chain", "--run-dir", "run")
    assert "only 2 of the 3 jobs of the chain were queued" in done.output
    assert record.read(here / "run").jobs == ("101", "102")


def test_an_elastic_job_to_which_no_nodes_will_be_added_is_reported(here: Path) -> None:
    (here / "bin" / "sbatch").write_text(SBATCH + "[ $number -lt 2 ] || exit 1\n")
    done = hpc_dl("submit", "train.py", "--grow", "2", "--run-dir", "run")
    assert "job 101 is queued, but the job that adds nodes to it is not" in done.output


def test_a_directory_in_use_is_refused(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    (here / "101").write_text("PENDING\n")
    again = hpc_dl("submit", "train.py", "--run-dir", "run")
    assert again.exit_code == 2
    assert "job 101 (pending) uses" in again.output
    (here / "101").write_text("FAILED\n")
    assert hpc_dl("submit", "train.py", "--run-dir", "run").exit_code == 0
    write_history(here / "run", "finished", "finished")
    assert (
        "has finished; pass a different" in hpc_dl("submit", "train.py", "--run-dir", "run").output
    )


def test_the_id_is_found_among_what_a_wrapper_prints(here: Path) -> None:
    program = here / "bin" / "sbatch"
    program.write_text("#!/bin/sh\necho 'Welcome to cluster 9!'; echo '4711;here'; echo bye\n")
    assert "submitted job 4711;" in hpc_dl("submit", "train.py").output
    program.write_text("#!/bin/sh\necho 'Welcome to cluster 9!'\n")
    done = hpc_dl("submit", "train.py")
    assert "instead of a job ID" in done.output
    assert "squeue --me" in done.output


def test_a_job_does_not_inherit_the_one_that_submits_it() -> None:
    inside = {"SLURM_JOB_ID": "1", "SLURM_CPU_BIND": "x", "SLURM_CONF": "/c", "PMIX_RANK": "0"}
    users = {"SBATCH_PARTITION": "a", "SBATCH_TIMELIMIT": "9", "SBATCH_WAIT": "1", "HOME": "/me"}
    script = "#SBATCH --time=5\n"
    assert submit_environment(script, inside | users) == {
        "SLURM_CONF": "/c",
        "SBATCH_PARTITION": "a",
        "HOME": "/me",
    }
    short = '#SBATCH -A mine\n#SBATCH "-C a b"\n#SBATCH -Mhere\n'
    beaten = {"SBATCH_ACCOUNT": "a", "SBATCH_CONSTRAINT": "b", "SLURM_CLUSTERS": "c"}
    assert submit_environment(short, beaten) == {}
    assert submit_environment(script, {"SLURM_TIME_FORMAT": "%s"}) == {"SLURM_TIME_FORMAT": "%s"}


def test_as_horovod_reaches_the_ranks(here: Path) -> None:
    script = hpc_dl("submit", "train.py", "--dry-run", "--as-horovod").output
    assert 'export HPC_DL_AS_HOROVOD="1"' in script


def test_a_slow_node_is_left_out_by_the_next_start(
    here: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    variables = ("--set", "environment.A=1", "--exclude-slow", "1.5")
    script = hpc_dl("submit", "train.py", "--run-dir", "run", "--dry-run", *variables).output
    assert 'export HPC_DL_EXCLUDE_SLOW="1.5"' in script
    assert 'export A="1"' in script
    (here / "run" / "slurm").mkdir(parents=True)
    monkeypatch.setenv("HPC_DL_EXCLUDE_SLOW", "1.5")
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(here / "run"))
    report_slow_rank(SlowRank(1, "n1", "data", 1.4, since=0.0))
    report_slow_rank(SlowRank(2, "n2", "network", 1.6, since=0.0, whole_host=True))
    write_queue.flush()
    assert record.excluded_nodes(here / "run") == ["n2"]
    # An elastic job goes on at once without those.
    assert not (here / "run" / "slurm" / "excluded").exists()
    assert "the next start of the job leaves this node out" in caplog.messages[-1]


def test_a_run_is_resumed_without_the_nodes_that_failed(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run", "--set", "exclude=n9")
    write_history(here / "run", "saved", "saved; Slurm ends the job")
    (here / "run" / "slurm" / "excluded").write_text("n2\nn1\nn2\n")
    done = hpc_dl("resume", "run")
    assert done.exit_code == 0, done.output
    assert calls(here)[1].split()[:2] == ["--parsable", "--exclude=n9,n1,n2"]
    assert record.read(here / "run").jobs == ("101", "102")
    (here / "run" / "slurm" / "outcome").write_text("finished")
    assert "has finished" in hpc_dl("resume", "run").output


def test_a_run_that_has_excluded_hostnames_is_resumed(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    write_history(here / "run", "saved", "saved; Slurm ends the job")
    (here / "run" / "slurm" / "excluded").write_text("host1\nretired\n")
    (here / "bin" / "sinfo").write_text("#!/bin/sh\necho 'n1|host1'")
    (here / "bin" / "sinfo").chmod(0o755)
    assert hpc_dl("resume", "run").exit_code == 0
    assert "--exclude=n1" in calls(here)[1].split()


def test_a_run_of_the_first_release_is_resumed(here: Path) -> None:
    released = Path(__file__).parents[2] / "golden" / "released" / "run"
    copytree(released, here / "run")
    done = hpc_dl("resume", "run")
    assert done.exit_code == 0, done.output
    assert calls(here) == ["--parsable run/job.sbatch"]
    assert (here / "run" / "job.sbatch").read_text() == (released / "job.sbatch").read_text()


def test_the_state_of_a_job_that_slurm_has_forgotten(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "runs/a")
    write_history(here / "runs" / "a", "finished", "started on n1", "saved", "finished")
    (status,) = json.loads(hpc_dl("status", "--json").output)
    assert (status["state"], status["starts"], status["code"]) == ("finished", 3, 0)
    assert "finished" in hpc_dl("status", "101").output


def test_a_job_that_has_finished_and_still_clears_up_has_not_failed(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "runs/a")
    (here / "101").write_text("RUNNING\n")
    write_history(here / "runs" / "a", "finished", "started on n1", "finished")
    (here / "runs" / "a" / "slurm" / "nodes").write_text("n1\n")
    (status,) = json.loads(hpc_dl("status", "--json").output)
    assert (status["state"], status["code"]) == ("running", None)


def test_the_error_of_a_failed_job_is_shown(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "runs/a")
    write_history(here / "runs" / "a", "", "failed with exit code 1")
    (here / "runs" / "a" / "job.log").write_text("Traceback\nValueError: no such layer\nbye\n")
    (here / "101").write_text("FAILED\n")
    (status,) = watch.job_statuses(here / "runs" / "a")
    assert (status.state, status.code) == ("failed", 1)
    assert status.message == "failed with exit code 1; ValueError: no such layer"
    assert watch.wait_for(here / "runs" / "a") == 1
    message = "srun: error: Invalid MPI type 'pmix', --mpi=list for acceptable types"
    (here / "runs" / "a" / "job.log").write_text(f"{message}\nhpc-dl: failed with exit code 1\n")
    assert (
        watch.job_statuses(here / "runs" / "a")[0].message == f"failed with exit code 1; {message}"
    )


@pytest.mark.usefixtures("no_package_list")
def test_waiting_shows_the_log_of_the_failed_start(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2", "--run-dir", "study")
    for task, (outcome, words) in enumerate((("finished",) * 2, ("", "failed with exit code 2"))):
        (here / "study" / str(task)).mkdir()
        write_history(here / "study" / str(task), outcome, words)
    starts = ("ValueError: fixed since", "train.py: error: unrecognized arguments: --lr=2")
    (here / "study" / "1.log").write_text("".join(f"hpc-dl: started on n1\n{x}\n" for x in starts))
    assert watch.wait_for(here / "study") == 1
    shown = capsys.readouterr().err
    assert "101_1 failed: failed with exit code 2" in shown
    assert starts[1] in shown
    assert starts[0] not in shown


@pytest.mark.usefixtures("no_package_list")
def test_the_queued_tasks_of_a_resumed_sweep(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2,3", "--run-dir", "runs/study")
    study = here / "runs" / "study"
    for task, outcome in enumerate(("finished", "")):
        (study / str(task)).mkdir()
        write_history(study / str(task), outcome, "started on n1")
        (study / f"{task}.log").write_text(f"output of {task}\n")
    monkeypatch.setattr(jobs, "find", lambda job: [jobs.SlurmJob("101_1-2%1", "PENDING")])
    assert [status.state for status in watch.job_statuses(study)] == ["finished", "pending"]
    for name in ("101_1", "runs/study/1"):
        assert hpc_dl("logs", name).output == "output of 1\n"
    # `logs -f` gives up only if the job that this message describes has ended.
    assert "pending" in hpc_dl("logs", "runs/study", "--task=2").output


def test_a_job_that_slurm_cuts_off_can_be_resumed(here: Path) -> None:
    """Without a grace time its shell learns of nothing."""
    hpc_dl("submit", "train.py", "--run-dir", "run")
    write_history(here / "run", "", "started on n1")
    (here / "101").write_text("PREEMPTED\n")
    (status,) = watch.job_statuses(here / "run")
    assert status.message.startswith("it was preempted")
    assert status.message.endswith(f"`hpc-dl resume {here}/run` continues it")


def test_a_resumed_job_is_not_described_by_the_error_of_the_one_before(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    write_history(here / "run", "", "failed with exit code 1")
    (here / "101").write_text("FAILED\n")
    assert hpc_dl("resume", "run").exit_code == 0
    (here / "102").write_text("RUNNING\n")
    (status,) = watch.job_statuses(here / "run")
    assert (status.job, status.state, status.message) == ("102", "running", "")


def test_a_sweep_is_one_array(here: Path) -> None:
    grid = ("--grid", "lr=1,2", "--grid", "seed=1,2,3", "--max-parallel", "4")
    done = hpc_dl("sweep", "train.py", *grid, "--run-dir", "study")
    assert done.exit_code == 0, done.output
    assert len(calls(here)) == 1
    script = (here / "study" / "job.sbatch").read_text()
    assert "#SBATCH --array=0-5%4\n" in script
    assert "5) settings=(--lr=2 --seed=3) ;;" in script
    ranked = hpc_dl("sweep", "report", "study", "--metric", "loss", "--lowest")
    assert "no run has recorded metrics yet" in ranked.output


def test_tasks_that_slurm_has_forgotten_still_count(here: Path) -> None:
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2", "--run-dir", "study")
    for task, (outcome, words) in enumerate((("", "failed with exit code 1"), ("finished",) * 2)):
        (here / "study" / str(task)).mkdir()
        write_history(here / "study" / str(task), outcome, words)
    assert [
        (status.job, status.state, status.code) for status in watch.job_statuses(here / "study")
    ] == [
        ("101_0", "failed", 1),
        ("101_1", "finished", 0),
    ]
    assert watch.wait_for(here / "study") == 1


def test_the_time_that_is_left_is_shown_while_a_job_runs(here: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    position = RunPosition(step=50, steps=100, rate=0.5, time=time.time())
    (here / "run" / "position.json").write_text(json.dumps(position._asdict()))
    for state, message in (("RUNNING", r"50 %, 1 min.* left"), ("PENDING", "50 %")):
        (here / "101").write_text(f"{state}\n")
        (status,) = watch.job_statuses(here / "run")
        assert re.fullmatch(message, status.progress)


def test_a_damaged_run_does_not_hide_the_others(here: Path) -> None:
    for run in ("runs/a", "runs/b"):
        hpc_dl("submit", "train.py", "--run-dir", run)
    (here / "runs" / "a" / "submit.json").write_text("{")
    found = json.loads(hpc_dl("status", "--json").output)
    assert {Path(status["run"]).name for status in found} == {"a", "b"}
    assert hpc_dl("status", "runs/a").exit_code != 0


def test_a_sweep_is_reported_best_first(here: Path) -> None:
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2,3", "--run-dir", "study")
    for task, reached in enumerate((0.5, 0.9, 0.7)):
        run = here / "study" / str(task)
        run.mkdir()
        epochs = [{"epoch": 1, "seconds": 2.0, "test_accuracy": reached}]
        (run / "metrics.jsonl").write_text("".join(json.dumps(e) + "\n" for e in epochs))
    for direction, order in (("--highest", ["2", "3", "1"]), ("--lowest", ["1", "3", "2"])):
        done = hpc_dl("sweep", "report", "study", "--metric", "test_accuracy", direction)
        assert done.exit_code == 0, done.output
        with (here / "study" / "sweep.csv").open() as file:
            assert [row["lr"] for row in csv.DictReader(file)] == order


def test_a_sweep_is_compared_by_what_its_script_reports(here: Path) -> None:
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2,3", "--run-dir", "study")
    for task, losses in enumerate(((0.1, 0.5), (0.9, 0.25), (0.75,))):
        reporter = Reporter(here / "study" / str(task), 0, 1)
        for step, loss in enumerate(losses, 1):
            reporter.report({"loss": loss}, 10 * step, 20)
        reporter.close(complete=len(losses) == 2)
    (here / "101").write_text("RUNNING\n")
    done = hpc_dl("sweep", "report", "study", "--metric", "loss", "--lowest")
    assert done.exit_code == 0, done.output
    with (here / "study" / "sweep.csv").open() as file:
        rows = [(x["lr"], x["loss"], x["best_step"], x["state"]) for x in csv.DictReader(file)]
    assert rows == [
        ("1", "0.1", "10", "finished"),
        ("2", "0.25", "20", "finished"),
        ("3", "0.75", "10", "not finished"),
    ]


def test_options_of_the_script_stand_after_dashes(here: Path) -> None:
    done = hpc_dl("submit", "train.py", "--epochs", "3")
    assert done.exit_code == 2
    assert "No such option" in done.output
    assert "options after `--`" in done.output
