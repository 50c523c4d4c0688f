"""``hpc-dl supervise --spare-nodes`` replaces a failed node within the allocation."""

from pathlib import Path

import pytest
from slurm_cluster import Cluster
from steered_jobs import SteeredJob, dead

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

SPARE = "@ --spare-nodes 1"
WITH_SPARE = ("--nodes=3", "--no-kill", "--open-mode=append")
RENDEZVOUS = "--rdzv_backend c10d --rdzv_endpoint $MASTER_ADDR:$MASTER_PORT train.py"


@pytest.fixture(scope="module")
def weights(_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the weights of an uninterrupted job without spares."""
    folder = tmp_path_factory.mktemp("spares") / "control"
    return SteeredJob(_cluster, folder, "srun python train.py").finish()


@pytest.mark.slow
def test_a_spare_replaces_a_node_that_slurm_has_marked_down(
    cluster: Cluster, tmp_path: Path, weights: str
) -> None:
    job = SteeredJob(cluster, tmp_path / "down", f"{SPARE} srun python train.py", *WITH_SPARE)
    first, second = job.wait_for_start(1)
    update = ("scontrol", "update", f"NodeName={second}")
    cluster.slurm(*update, "State=DOWN", "Reason=test")
    try:
        kept, spare = job.wait_for_start(2)
    finally:
        cluster.run([*update, "State=RESUME"])  # It fails if the node has returned by itself.
    assert kept == first
    assert spare != second
    assert f"training on h[{first[1:]}-{second[1:]}]; spare nodes: {spare}" in job.log
    assert job.finish() == weights
    assert job.shown("Restarts") == "0"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "train.py",
        f"srun torchrun --nnodes $((SLURM_JOB_NUM_NODES - 1)) {RENDEZVOUS}",
        f"srun bash -c 'torchrun --nnodes $SLURM_JOB_NUM_NODES {RENDEZVOUS}'",
        pytest.param(
            "srun apptainer exec train.sif python3 train.py", marks=pytest.mark.needs("apptainer")
        ),
    ],
    ids=["script", "torchrun", "shell", "container"],
)
def test_a_spare_replaces_a_dead_node_and_the_next_death_requeues(
    cluster: Cluster, tmp_path: Path, weights: str, request: pytest.FixtureRequest, command: str
) -> None:
    image = request.getfixturevalue("image") if "apptainer" in command else None
    folder = tmp_path / request.node.callspec.id
    job = SteeredJob(cluster, folder, f"{SPARE} {command}", *WITH_SPARE, image=image)
    with dead(cluster, job.wait_for_start(1)[1]):
        spare = job.wait_for_start(2)[1]
        assert job.shown("Restarts") == "0"
    with dead(cluster, spare, is_silent=False):
        job.wait(lambda: job.shown("Restarts") == "1", "its requeue")
    job.wait_for_start(3)  # The partition has too few nodes to do without both.
    assert job.finish() == weights


@pytest.mark.slow
def test_the_death_of_the_batch_node_requeues(
    cluster: Cluster, tmp_path: Path, weights: str
) -> None:
    job = SteeredJob(cluster, tmp_path / "batch", f"{SPARE} srun python train.py", *WITH_SPARE)
    with dead(cluster, job.wait_for_start(1)[0]):
        job.wait_for_start(2)
        assert job.shown("Restarts") == "1"
        assert job.finish() == weights


@pytest.mark.slow
def test_a_spare_replaces_a_blamed_node(cluster: Cluster, tmp_path: Path, weights: str) -> None:
    line = f"{SPARE} --hang-timeout 10 srun python train.py"
    job = SteeredJob(cluster, tmp_path / "blamed", line, *WITH_SPARE)
    nodes = job.wait_for_start(1)
    job.order("hang")
    assert job.wait_for_start(2) == nodes
    job.order("hang")
    assert nodes[1] not in job.wait_for_start(3)
    assert job.finish() == weights
    assert job.shown("Restarts") == "0"
