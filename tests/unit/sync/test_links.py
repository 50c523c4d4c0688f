"""Measuring link speeds, with thread ranks on simulated nodes."""

import pytest

from hpc_dl.sync.auto import links
from hpc_dl.testing import run_threads

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    "nodes", [(0, 0, 1, 1, 2, 2, 3, 3), (0, 0, 1, 1, 1)], ids=["full", "uneven"]
)
def test_one_subgroup_measures_the_links_within_nodes(nodes, monkeypatch):
    monkeypatch.setattr(links, "_seconds_per_byte", lambda comm, device: comm.size * 1e-9)
    monkeypatch.setattr(links, "_seconds_of_small_collective", lambda comm, device: 1e-6)

    def main(comm):
        own = nodes[comm.rank]
        comm.local_rank, comm.local_size = comm.rank - nodes.index(own), nodes.count(own)
        column = sorted({node for node in nodes if nodes.count(node) > comm.local_rank})
        comm.cross_rank, comm.cross_size = column.index(own), len(column)
        return links.measure_links(comm), len(comm._group.children)

    ((found, subgroups),) = set(run_threads(len(nodes), main))
    assert subgroups == 1
    assert found.node_bandwidth == pytest.approx(5e8)
