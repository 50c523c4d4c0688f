"""Slurm's answers do not depend on the user's variables, and its silence is no refusal."""

import os
import subprocess

import pytest

from hpc_dl.cluster import launcher_env
from hpc_dl.launch.slurm import programs, scontrol


@pytest.fixture
def install(tmp_path, monkeypatch):
    def write(name, text):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(scontrol.time, "sleep", lambda _: None)
    return write


@pytest.mark.parametrize(
    "ask", [programs.call, scontrol.call, lambda _: launcher_env._query_time_left("1", 60)]
)
def test_queries_see_hidden_partitions_and_ignore_preferences(ask, install, monkeypatch):
    install("squeue", 'echo "$SQUEUE_ALL$SQUEUE_PARTITION$SLURM_TIME_FORMAT"')
    monkeypatch.setenv("SQUEUE_PARTITION", "debug")
    monkeypatch.setenv("SLURM_TIME_FORMAT", "%a %T")
    assert ask("squeue") == "1\n"


def test_a_submitted_job_keeps_the_preferences(install):
    install("sbatch", 'echo "$SQUEUE_ALL$SLURM_TIME_FORMAT"')
    assert programs.call("sbatch", environment={"SLURM_TIME_FORMAT": "relative"}) == "relative\n"


def test_a_partition_is_listed_without_the_option_that_conflicts_with_it(install):
    install("sinfo", 'case "$*" in *--all*) exit 1 ;; esac; echo "n1|a|(null)|$SINFO_ALL|1"')
    assert scontrol._describe_nodes("gpu", "")["n1"].cpus == 1


@pytest.mark.parametrize(
    ("error", "is_refusal"),
    [
        (None, False),
        ("Socket timed out on send/recv operation for job 7", False),
        ("Slurm backup controller in standby mode", False),
        ("Requested operation is presently disabled for job 7", True),
    ],
)
def test_only_an_answer_is_a_refusal(error, is_refusal, install, monkeypatch):
    """The controller answers every ping, and the sixth request."""
    requests = []

    def run(command, timeout, stdin):
        requests.extend(word for word in command if word == "requeue")
        if "ping" in command or len(requests) > 5:
            return subprocess.CompletedProcess(command, 0, "", "")
        if error is None:
            raise subprocess.TimeoutExpired(command, timeout)
        return subprocess.CompletedProcess(command, 1, "", error)

    monkeypatch.setattr(scontrol, "run_slurm", run)
    assert (scontrol.call("scontrol", "requeue", "7") is None) == is_refusal
    assert len(requests) == (3 if is_refusal else 6)


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        ("JobId=7 JobName=a Restarts=0", ("7", 0)),
        ("JobId=7 JobName=a Restarts=2", ("7", 2)),
        ("JobId=8 ArrayJobId=7 Restarts=2\nJobId=7 ArrayJobId=7 Restarts=0", ("5_3", 0)),
        ("", ("5_3", 2)),
    ],
)
def test_the_record_decides_over_inherited_variables(shown, expected, install):
    install("scontrol", f"echo '{shown}'")
    array = {"SLURM_ARRAY_JOB_ID": "5", "SLURM_ARRAY_TASK_ID": "3"}
    environ = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "2", **array}
    assert scontrol.identify_job(environ) == expected
    assert launcher_env.scheduled_job(environ) == ("7", expected[1])
    assert environ.items() >= array.items()  # The script may take its seed from its submitter.


@pytest.mark.parametrize(
    ("version", "given", "expected"),
    [
        ("slurm 24.05.2", {}, "allow-task-sharing"),
        ("slurm-wlm 22.05.8", {}, None),
        ("", {}, None),
        ("slurm 25.11.0", {"SLURM_GRES_FLAGS": "enforce-binding"}, "enforce-binding"),
    ],
)
def test_tasks_may_reach_the_gpus_of_their_peers(version, given, expected, install):
    install("scontrol", f"echo {version}")
    environ = {"SLURM_GPUS_ON_NODE": "4", **given}
    scontrol.allow_gpu_sharing(environ)
    assert environ.get("SLURM_GRES_FLAGS") == expected
