"""Ranks that srun starts, without the launcher of this package, find each other."""

import sys
from pathlib import Path

import pytest
from slurm_cluster import Cluster

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

SCRIPT = """
import numpy as np
from hpc_dl.comm import make

comm, choice = make()
total = comm.allreduce(np.full(3, comm.rank + 1.0))
print(f"{choice.spec}: {comm.rank} of {comm.size}, {comm.cross_size} nodes, {total.tolist()}")
comm.close()
"""


def test_srun_without_mpi(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "sum.py"
    script.write_text(SCRIPT)
    done = cluster.run(
        ["srun", "--nodes=2", "--ntasks=2", "--mpi=none", sys.executable, str(script)]
    )
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [
        f"torch: {rank} of 2, 2 nodes, [3.0, 3.0, 3.0]" for rank in range(2)
    ]


@pytest.mark.slow
def test_the_torch_communicator_needs_no_mpi_under_pmi2(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "sum.py"
    script.write_text(SCRIPT.replace("make()", "make('torch')"))
    done = cluster.run(
        ["srun", "--nodes=2", "--ntasks=2", "--mpi=pmi2", sys.executable, str(script)]
    )
    assert done.stdout.count("of 2, 2 nodes, [3.0, 3.0, 3.0]") == 2, done.stderr
