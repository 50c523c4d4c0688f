"""Data and the environment are copied to the nodes, reused, and removed however the job ends."""

import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from disturbances import log_of, wait_for_the_end
from slurm_cluster import MAIN, TIMEOUT, Cluster
from staged import contents, make_data, make_environment, make_packed
from waiting import wait_until

from hpc_dl.launch.processes import process_environments

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

#: Writes what it sees. The file `plan` has a word for each start: what it does then.
SCRIPT = """\
import json, os, socket, subprocess, sys, time
from hashlib import sha256
from pathlib import Path

start, run = int(os.environ.get("SLURM_RESTART_COUNT", 0)), Path(os.environ["HPC_DL_RUN_DIR"])
data = Path(os.environ["HPC_DL_DATA"])
files = [path for path in sorted(data.rglob("*")) if path.is_file()]
seen = {
    "arguments": sys.argv[1:],
    "data": str(data),
    "share": os.environ.get("HPC_DL_DATA_SHARE"),
    "prefix": sys.prefix,
    "where": subprocess.getoutput("where"),
    "contents": {str(f.relative_to(data)): sha256(f.read_bytes()).hexdigest() for f in files},
}
(run / f"{socket.gethostname()}.part").write_text(json.dumps(seen))
(run / f"{socket.gethostname()}.part").rename(run / f"seen-{start}-{socket.gethostname()}.json")
while len(list(run.glob(f"seen-{start}-*"))) < int(os.environ.get("RANKS", 0)):
    time.sleep(0.05)
action = Path("plan").read_text().split()[start]
while action == "wait" and not Path("go").exists():
    time.sleep(0.05)
sys.exit({"requeue": 75, "fail": 3}.get(action, 0))
"""


def submit(
    cluster: Cluster, here: Path, plan: str, *options: object, nodes: int = 2, run: str = "run"
) -> str:
    """Submit `SCRIPT`, with the folder `data` staged; return the id of the job."""
    (here / "script.py").write_text(SCRIPT)
    (here / "plan").write_text(plan)
    variables = {"XDG_CACHE_HOME": here / "cache", "PATH": f"$PATH:{Path(sys.executable).parent}"}
    cluster.submit(
        *(here, "script.py", "--nodes", nodes, "--run-dir", run, "--stage-data", "data"),
        *(f"--set=environment.{name}={value}" for name, value in variables.items()),
        *("--set", f"scratch={cluster.local}", "--set=preflight=false", *options),
        *("--", "--data", "data", "--test=data/", "data2"),
    )
    return str(json.loads((here / run / "submit.json").read_text())["jobs"][0])


def with_environment(here: Path) -> tuple[str, ...]:
    return "--stage-env", f"--set=activate={make_environment(here / 'env')}"


def seen(run: Path, start: int = 0) -> dict[str, Any]:
    """Return by node what the ranks have seen."""
    files = run.glob(f"seen-{start}-*.json")
    return {path.stem.split("-")[2]: json.loads(path.read_text()) for path in files}


def left(cluster: Cluster) -> list[Path]:
    """Return what is on the disks of the nodes, once no job is left that could remove it."""

    def queued() -> str:
        return cluster.slurm("squeue", "--noheader", "--partition=main")

    assert wait_until(lambda: not queued(), TIMEOUT), queued()
    return [path for node in cluster.nodes[:MAIN] for path in cluster.disk(node).glob("hpc-dl-*")]


def cleanup_jobs(cluster: Cluster, job: str) -> list[str]:
    """Return the states of the jobs that were queued to remove copies after a job."""
    options = ("--noheader", "--states=all", "--name=hpc-dl-cleanup", "--format=%A %T")
    rows = [line.split() for line in cluster.slurm("squeue", *options).splitlines()]
    return sorted(state for number, state in rows if int(number) > int(job))


@contextmanager
def mounted(cluster: Cluster, node: str, options: str) -> Iterator[None]:
    """Give a node another disk."""
    inside, where = cluster.inside(node), str(cluster.local)
    cluster.slurm(*inside, "mount", "-t", "tmpfs", "-o", options, "tmpfs", where)
    try:
        yield
        assert not cluster.slurm(*inside, "ls", "-A", where)
    finally:
        cluster.slurm(*inside, "umount", "-l", where)


@pytest.mark.promise("data staging")
def test_copies_are_used_kept_for_a_requeue_and_removed(cluster: Cluster, tmp_path: Path) -> None:
    """And a node whose disk is too small reads the original."""
    data, run = make_data(tmp_path / "data", [5_000_000, 0, 10, 70_000]), tmp_path / "run"
    options = ("--sbatch-arg=--nodelist=h[1-3]", "--set=environment.RANKS=3")
    with mounted(cluster, "h3", "size=1m"):
        job = submit(
            cluster, tmp_path, "requeue end", *with_environment(tmp_path), *options, nodes=3
        )
        wait_for_the_end(run)
        assert not left(cluster)
    first, second = log_of(run).split("; requeued")
    assert "data: 5.07 MB copied to 2 nodes" in first
    assert "; 5.07 MB read from the shared file system" in first
    assert f"data: read from the shared file system on h3: {cluster.local} has space for" in first
    assert "environment: still on 3 nodes" in second
    assert "data: still on 2 nodes" in second
    assert " copied to " not in second
    folder = cluster.local / f"hpc-dl-0-{job}"
    assert seen(run, 0) == seen(run, 1)
    assert len(seen(run)) == 3
    for node, found in seen(run).items():
        named = "data" if node == "h3" else f"{folder}/data/data"
        assert found["arguments"] == ["--data", named, f"--test={named}/", "data2"]
        assert found["data"] == str(tmp_path / named)
        assert found["contents"] == contents(data)
        assert found["prefix"] == f"{folder}/environment"
        assert found["where"].startswith(f"{folder}/environment/lib/")
    assert cleanup_jobs(cluster, job) == ["CANCELLED"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        "--set=launcher=mpirun --set=preflight=true",
        "--set=preflight=true --stage-background",
        "--gpus-per-node=2 --mem=4G --cpus-per-task=2",
        "--template=chain --set=links=2",
        "--array=0-1",
        "--template=elastic",
        "--template=elastic --set=launcher=mpirun",
        "--elastic",
        "--template=server",
    ],
)
def test_each_template_and_launcher(cluster: Cluster, tmp_path: Path, options: str) -> None:
    data = make_data(tmp_path / "data", [100, 200])
    submit(cluster, tmp_path, "end", *with_environment(tmp_path), *options.split())
    assert not left(cluster)
    runs = sorted(path.parents[1] for path in tmp_path.glob("run/**/slurm/history"))
    logs = "".join(path.read_text() for path in tmp_path.glob("run/*.log"))
    assert logs.count("hpc-dl: finished") == len(runs) > 0, logs
    assert "from the shared file system on" not in logs
    for run in runs:
        assert len(seen(run)) >= 2, logs
        for found in seen(run).values():
            assert Path(found["arguments"][1]).is_relative_to(cluster.local), logs
            assert Path(found["prefix"]).is_relative_to(cluster.local), logs
            assert found["contents"] == contents(data)


@pytest.mark.slow
def test_a_resumed_run_stages_again(cluster: Cluster, tmp_path: Path) -> None:
    make_data(tmp_path / "data", [100])
    submit(cluster, tmp_path, "fail")
    assert not left(cluster)
    (tmp_path / "plan").write_text("end")
    assert cluster.hpc_dl(tmp_path, "resume", "run", "--wait").returncode == 0
    assert log_of(tmp_path / "run").count("copied to 2 nodes") == 2
    assert not left(cluster)


@pytest.mark.slow
def test_a_node_that_loses_its_power_is_cleaned_when_it_is_back(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The spare node of an elastic job has its copy already."""
    make_data(tmp_path / "data", [100])
    run = tmp_path / "run"
    submit(cluster, tmp_path, "wait", "--template=elastic", "--set=exclude=h4")
    assert wait_until(lambda: len(seen(run)) == 2, TIMEOUT), log_of(run)
    cluster.power_off("h2")
    try:
        assert wait_until(lambda: "h3" in seen(run), TIMEOUT), log_of(run)
        (tmp_path / "go").touch()
        wait_for_the_end(run)
        assert "data: still on 2 nodes" in log_of(run)
        assert wait_until(lambda: not any(cluster.disk("h1").iterdir()), TIMEOUT)
        assert any(cluster.disk("h2").iterdir())
    finally:
        cluster.power_on("h2")
    assert not left(cluster)


@pytest.mark.slow
def test_a_missing_disk_does_not_fail_the_preflight(cluster: Cluster, tmp_path: Path) -> None:
    make_data(tmp_path / "data", [100])
    options = ("--set=scratch=/no/disk", "--set=preflight=true", *with_environment(tmp_path))
    submit(cluster, tmp_path, "end", *options)
    wait_for_the_end(tmp_path / "run")
    for part in ("data", "environment"):
        line = f"{part}: read from the shared file system on h1, h2: there is no directory /no/disk"
        assert line in log_of(tmp_path / "run")
    assert {one["prefix"] for one in seen(tmp_path / "run").values()} == {str(tmp_path / "env")}
    assert not left(cluster)


@pytest.mark.slow
def test_all_ranks_know_that_a_node_has_only_its_share(cluster: Cluster, tmp_path: Path) -> None:
    make_packed(tmp_path / "data", 4, 100_000)
    with mounted(cluster, "h2", "size=1200k"):
        submit(cluster, tmp_path, "end", "--sbatch-arg=--nodelist=h[1-2]")
        wait_for_the_end(tmp_path / "run")
        assert not left(cluster)
    found = seen(tmp_path / "run")
    shards = {n: [int(f[6:12]) for f in found[n]["contents"] if ".tar" in f] for n in found}
    assert shards == {"h1": [0, 1, 2, 3], "h2": [2, 3]}
    assert [one["share"] for one in found.values()] == ["1", "1"]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["failure", "cancel", "kill"])
def test_nothing_is_left(cluster: Cluster, tmp_path: Path, end: str) -> None:
    """Only a job that is killed needs another one for it."""
    make_data(tmp_path / "data", [100])
    job = submit(cluster, tmp_path, "fail" if end == "failure" else "wait")
    if end != "failure":
        assert wait_until(lambda: len(seen(tmp_path / "run")) == 2, TIMEOUT)
        cluster.slurm("scancel", *(["--signal=KILL"] if end == "kill" else []), job)
    assert not left(cluster)
    assert "copied to 2 nodes" in log_of(tmp_path / "run")
    assert end == "kill" or cleanup_jobs(cluster, job) == ["CANCELLED"], log_of(tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize("changed", [False, True])
def test_a_requeue_onto_other_nodes(cluster: Cluster, tmp_path: Path, changed: bool) -> None:
    """The node that stays serves the new one, unless the source has changed."""
    data, run = make_data(tmp_path / "data", [1000]), tmp_path / "run"
    job = submit(cluster, tmp_path, "wait end", "--set=exclude=h[3-4]")
    assert wait_until(lambda: len(seen(run)) == 2, TIMEOUT)
    cluster.slurm("scontrol", "requeuehold", job)
    state = ("squeue", "--noheader", f"--jobs={job}", "--format=%T")
    assert wait_until(lambda: cluster.slurm(*state).strip() == "PENDING", TIMEOUT)
    if changed:
        make_data(data, [1000], seed=1)
    cluster.slurm("scontrol", "update", f"JobId={job}", "ExcNodeList=h1,h4")
    cluster.slurm("scontrol", "release", job)
    wait_for_the_end(run)
    assert {node: one["contents"] for node, one in seen(run, 1).items()} == {
        "h2": contents(data),
        "h3": contents(data),
    }
    second = log_of(run).split("started on")[2]
    assert f"; {'1 kB' if changed else '0 bytes'} read from the shared" in second
    assert not left(cluster)


def processes_of(job: str, word: str) -> list[int]:
    """Return the processes of a job of this cluster that have a word in their command."""
    found = []
    for process, variables in process_environments():
        with suppress(OSError):
            command = Path(f"/proc/{process}/cmdline").read_text()
            if variables.get("STAGING_TEST") == job and word in command:
                found.append(process)
    return sorted(found)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
def test_killed_at_a_random_moment(cluster: Cluster, tmp_path: Path, seed: int) -> None:
    """The job, or one process of its staging: ranks read no wrong byte, and nothing is left."""
    numbers, run = random.Random(seed), tmp_path / "run"
    data = make_data(tmp_path / "data", [9_000_000, *[20_000] * 150], seed)
    victim = ("KILL", "TERM", "requeue", "agent.pyz", "slurm.stage")[seed % 5]
    options = [*with_environment(tmp_path), f"--set=environment.STAGING_TEST={tmp_path}"]
    options += ["--stage-background"] * numbers.randrange(2)
    cluster.hosts.shape("100mbit")
    try:
        job = submit(cluster, tmp_path, "wait end", *options, nodes=3)
        assert wait_until((run / "slurm" / "staging" / "socket").exists, TIMEOUT), log_of(run)
        time.sleep(numbers.uniform(0, 3))  # the moment; any is valid
        if victim in ("KILL", "TERM"):
            cluster.slurm("scancel", *(["--signal=KILL"] if victim == "KILL" else []), job)
        elif victim == "requeue":
            cluster.slurm("scontrol", "requeue", job)
        else:
            for process in processes_of(str(tmp_path), victim)[-1:]:
                with suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
            (tmp_path / "go").touch()
        assert not left(cluster), log_of(run)
    finally:
        cluster.hosts.shape(None)
    if victim not in ("KILL", "TERM"):
        wait_for_the_end(run)
        assert len(seen(run, int(victim == "requeue"))) == 3
    for found in (*seen(run, 0).values(), *seen(run, 1).values()):
        assert found["contents"] == contents(data), log_of(run)
    assert wait_until(lambda: not processes_of(str(tmp_path), ""), TIMEOUT)
