"""A job is killed while its nodes save, and one of them is lost."""

import os
import shutil
import signal
from pathlib import Path

import pytest
from checkpoints import fork
from disk import Fault, FaultyDisk
from thread_cluster import Cluster, check

pytestmark = pytest.mark.system


@pytest.mark.slow
@pytest.mark.parametrize("at", range(30, 130, 7))
def test_all_nodes_are_killed_during_a_save_and_one_is_lost(tmp_path: Path, at: int) -> None:
    """All nodes are killed during the second save; one disk and the shared folder are lost."""
    cluster = Cluster(tmp_path / "cluster", "partner")
    cluster.run(range(2), 1)
    child = fork()
    if child == 0:
        try:
            (tmp_path / "stash").mkdir()
            disk = FaultyDisk(Fault("killed after", at), tmp_path / "stash")
            with disk.mounted():
                cluster.run(range(2), 2)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    cluster.lose_shared_checkpoints()
    shutil.rmtree(cluster.disk(at % 2))
    found = cluster.run(range(2), 3)
    assert found[0][0] in (1, 2)
    check(found, found[0][0], 3)
