"""Nodes join an elastic job, are lost and replaced, and are given back."""

import re
from pathlib import Path

import pytest
from disturbances import TRAINING, first_steps, log_of, nodes_of_short_jobs
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

from hpc_dl.checkpoint import Store


def test_nodes_join_are_lost_and_leave_while_the_ranks_go_on(cluster: Cluster, tmp_path: Path):
    run = tmp_path / "run"

    def says(pattern: str) -> bool:
        return bool(re.search(pattern, (run / "job.log").read_text()))

    def has_saved_with_three_ranks() -> bool:
        saved = Store(run / "checkpoints").contents().complete
        return any(entry.manifest.size == 3 for entry in saved)

    options = ("--partition", "rough", "--sbatch-arg=--exclusive", "--set", "preflight=false")
    options += ("--set", f"exclude={nodes_of_short_jobs(cluster)}")
    sizes = ("--nodes", 2, "--set", "spare_nodes=0", "--set", "least_nodes=1", "--grow", 1)
    cluster.submit(tmp_path, TRAINING, *options, *sizes, "--run-dir", run, "--", 100_000, 0.05)
    assert wait_until((run / "job.log").exists, TIMEOUT)
    assert wait_until(lambda: says("has joined"), TIMEOUT), (run / "job.log").read_text()
    # A rank that has joined ends if another is lost before that has sent it its part of the state.
    assert wait_until(has_saved_with_three_ranks, TIMEOUT), (run / "job.log").read_text()
    nodes = (run / "slurm" / "nodes").read_text().strip()
    nodes = cluster.slurm("scontrol", "show", "hostnames", nodes)
    lost = nodes.split()[1]
    cluster.power_off(lost)
    loss = rf"\({lost}\) (was|is lost)"  # as srun or another rank tells it first
    assert wait_until(lambda: says(loss), TIMEOUT), (run / "job.log").read_text()
    added = (run / "slurm" / "grow").read_text()
    # As before the end of its time, or where another job needs the node.
    cluster.slurm("scancel", "--batch", "--signal=USR1", added)
    assert wait_until(lambda: says("has left"), TIMEOUT), (run / "job.log").read_text()
    assert wait_until(lambda: added not in cluster.slurm("squeue", "--format=%A"), TIMEOUT)
    assert cluster.hpc_dl(tmp_path, "cancel", run).returncode == 0
    assert wait_until(lambda: says("hpc-dl: saved"), TIMEOUT), (run / "job.log").read_text()
    assert (run / "job.log").read_text().count("begins at step") == 1


@pytest.mark.slow
def test_a_rank_on_a_spare_node_takes_the_place_of_a_lost_one(cluster: Cluster, tmp_path: Path):
    run = tmp_path / "run"
    options = ("--nodes", 2, "--elastic", "--set", "spare_nodes=1", "--set", "preflight=false")
    options += ("--set", "exclude=h4", "--run-dir", run)
    cluster.submit(tmp_path, TRAINING, *options, "--", 100_000, 0.05)
    saved = run / "checkpoints"
    assert wait_until(lambda: any(saved.glob("*/manifest.json")), TIMEOUT), log_of(run)
    assert "has joined" not in log_of(run)
    cluster.power_off("h2")
    try:
        assert wait_until(lambda: "(h3) has joined" in log_of(run), TIMEOUT), log_of(run)
        assert cluster.hpc_dl(tmp_path, "cancel", run).returncode == 0
        assert wait_until(lambda: "hpc-dl: saved" in log_of(run), TIMEOUT), log_of(run)
    finally:
        cluster.power_on("h2")
    assert first_steps(run) == [0]
    assert Store(saved).contents().complete[0].manifest.size == 2
