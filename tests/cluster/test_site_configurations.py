"""Jobs work with the node names, MPI plugins and limits that sites configure."""

import json
import re
import sys
from pathlib import Path

import pytest
from disturbances import TRAINING, log_of, wait_for_the_end
from harness.components import missing
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

from hpc_dl.launch.slurm import jobs, record

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

PLAIN = ("--set=preflight=false", "--run-dir=run")
#: Saves when it is asked to stop. Once the file `code` exists, it exits with that code.
PREEMPTED = """\
import os, signal, sys, time
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(75))
is_last = os.path.exists("code")
print("training", flush=True)
if is_last:
    sys.exit(int(open("code").read()))
time.sleep(1000)
"""
#: Stands in for the health check: h1 fails it at once, and h2 only after h1 has exited.
CHECK = """\
import os, sys, time
if "hpc_dl.health.devices" in sys.orig_argv:
    node = os.environ["SLURMD_NODENAME"]
    time.sleep(10 if node == "h2" else 0)
    if node in ("h1", "h2"):
        print(f"{node}: its GPU has failed", flush=True)
        os._exit(69)
    os._exit(0)
"""


def run_to_end(cluster: Cluster, folder: Path, source: str, *options: str) -> str:
    """Submit a script that must succeed, and return its log."""
    (folder / "train.py").write_text(source)
    done = cluster.hpc_dl(folder, "submit", "train.py", *options, "--wait")
    assert done.returncode == 0, done.stderr + log_of(folder / "run")
    return log_of(folder / "run")


def show(cluster: Cluster, job: str) -> jobs.SlurmJob:
    return jobs.parse(cluster.slurm("scontrol", "--oneliner", "show", "job", job))


def preempt(cluster: Cluster, run: Path, times: int) -> None:
    """Preempt each of a job's first starts, once it is training."""
    for start in range(times):
        assert wait_until(lambda n=start: log_of(run).count("training") > n, TIMEOUT), log_of(run)
        if start == times - 1 and (code := run.parent / "last code").exists():
            code.rename(run.parent / "code")
        cluster.slurm("srun", "--partition=high", "--nodes=4", "--exclusive", "true")


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 3])
def test_more_preemptions_than_max_batch_requeue(
    cluster: Cluster, tmp_path: Path, code: int
) -> None:
    (tmp_path / "train.py").write_text(PREEMPTED)
    (tmp_path / "last code").write_text(str(code))
    cluster.submit(tmp_path, "train.py", *PLAIN)
    run = tmp_path / "run"
    (job,) = record.read(run).jobs
    preempt(cluster, run, 4)
    assert wait_until(lambda: show(cluster, job).ended, TIMEOUT), show(cluster, job)
    ended = show(cluster, job)
    assert (ended.state, ended.code) == ("FAILED" if code else "COMPLETED", code)
    assert ended.restarts == (5 if cluster.version >= (24, 5) else 4)
    assert log_of(run).count("training") == 5, log_of(run)


@pytest.mark.slow
def test_the_hold_of_a_plain_job_at_that_limit_is_explained(
    cluster: Cluster, tmp_path: Path
) -> None:
    if cluster.version < (24, 5):
        missing("put Slurm 24.05 or newer first on PATH")
    options = ("--parsable", "--requeue", "--open-mode=append", f"--output={tmp_path}/job.log")
    script = "--wrap=echo training; exec sleep 1000"
    job = cluster.slurm("sbatch", *options, "--signal=B:USR1@1", script).strip()
    preempt(cluster, tmp_path, 3)
    assert "`hpc-dl cancel`, then" in jobs.explain_reason(show(cluster, job).reason)


@pytest.mark.parametrize("mpi", ["pmi2", "pmix"])
def test_ranks_know_their_node_by_its_name_in_slurm(cluster: Cluster, mpi: str) -> None:
    source = (
        "import socket; from hpc_dl.cluster.launcher_env import find_place\n"
        "print(find_place().rank, find_place().node, socket.gethostname())"
    )
    srun = ("srun", "--partition=renamed", "--nodes=3", f"--mpi={mpi}")
    lines = cluster.slurm(*srun, sys.executable, "-c", source).splitlines()
    ranks, names = zip(*(line.split(" ", 1) for line in lines), strict=True)
    assert sorted(ranks) == ["0", "1", "2"]
    assert sorted(names) == [f"{node} host-{node}" for node in cluster.renamed]


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["mpi=pmi2", "mpi=pmix", "launcher=mpirun"])
def test_a_faulty_node_is_excluded_by_its_name_in_slurm(
    cluster: Cluster, tmp_path: Path, setting: str
) -> None:
    first, broken, third = cluster.renamed
    (tmp_path / "needed.py").write_text(
        f"import socket\nif socket.gethostname() == 'host-{broken}': raise ImportError('broken')"
    )
    options = ("--partition=renamed", "--nodes=2", f"--set={setting}", "--run-dir=run")
    options += ("--set=imports=needed", f"--set=environment.PYTHONPATH={tmp_path}:$PYTHONPATH")
    if setting == "mpi=pmi2":  # Open MPI 5 speaks only PMIx.
        options += ("--set=preflight_comm=torch",)
    source = "import socket; print('trained on', socket.gethostname())"
    log = run_to_end(cluster, tmp_path, source, *options)
    assert record.excluded_nodes(tmp_path / "run") == [broken]
    assert sorted(re.findall(r"trained on host-(h\d+)", log)) == [first, third]
    assert log.count("hpc-dl: started on") == 2


@pytest.mark.slow
def test_the_health_check_outlasts_the_first_faulty_node(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(CHECK)
    (tmp_path / "train.py").write_text("raise RuntimeError('CUDA error: unknown error')")
    options = ("--nodes=4", "--gpus-per-node=1", "--set=restarts=0", "--wait")
    path = f"--set=environment.PYTHONPATH={tmp_path}:$PYTHONPATH"
    cluster.hpc_dl(tmp_path, "submit", "train.py", *PLAIN, *options, path)
    assert record.excluded_nodes(tmp_path / "run") == ["h1", "h2"], log_of(tmp_path / "run")


@pytest.mark.slow
def test_rank_0_outlives_the_wait_time(cluster: Cluster, tmp_path: Path) -> None:
    """SLURM_WAIT sets the same default of srun as WaitTime does."""
    source = "import os, time\nif os.environ['RANK'] == '0': time.sleep(10); print('exported')"
    options = ("--nodes=2", "--set=environment.SLURM_WAIT=1")
    assert "exported" in run_to_end(cluster, tmp_path, source, *PLAIN, *options)


@pytest.mark.slow
def test_an_extended_time_limit_is_used(cluster: Cluster, tmp_path: Path) -> None:
    options = ("--nodes=2", "--time=2", "--set=warn_seconds=1")
    cluster.submit(tmp_path, TRAINING, *PLAIN, *options, "--", 120, 1)
    run = tmp_path / "run"
    assert wait_until(lambda: "begins at step" in log_of(run), TIMEOUT), log_of(run)
    cluster.slurm("scontrol", "update", f"JobId={record.read(run).jobs[0]}", "TimeLimit=30")
    wait_for_the_end(run)
    assert log_of(run).count("hpc-dl: started on") == 1, log_of(run)


@pytest.mark.slow
@pytest.mark.parametrize("template", ["train", "elastic"])
def test_all_addresses_are_those_of_the_interface(
    cluster: Cluster, tmp_path: Path, template: str
) -> None:
    first = 0
    if template == "elastic":  # Rank 0 then does not run beside the job script.
        first = 1
        (tmp_path / "run" / "slurm").mkdir(parents=True)
        (tmp_path / "run" / "slurm" / "excluded").write_text("h1\n")
    source = "import os; print(f\"at {os.environ['MASTER_ADDR']} {os.environ['TF_CONFIG']}\")"
    options = ("--nodes=2", "--tasks-per-node=2", f"--template={template}", "--set=interface=eth0")
    log = run_to_end(cluster, tmp_path, source, *PLAIN, *options)
    found = re.findall(r"at (\S+) (\{.*?\}\})", log)
    expected = [cluster.hosts.address(first + rank // 2) for rank in range(4)]
    assert len(found) == 4, log
    for master, config in found:
        workers = [name.split(":")[0] for name in json.loads(config)["cluster"]["worker"]]
        assert (master, workers) == (expected[0], expected)
    assert "srun:" not in log
