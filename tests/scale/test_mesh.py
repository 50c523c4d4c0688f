"""``hvd.mesh`` in a large job: a constant number of collectives, and work linear in its size."""

import pytest

from hpc_dl.comm import Choice
from hpc_dl.world import World, process_mesh
from scale.harness import MirrorCommunicator, measured, node_of

pytestmark = pytest.mark.system


def test_a_mesh_takes_three_splits_and_linear_work(monkeypatch):
    def make(size):
        comm = MirrorCommunicator(size - 1, size)
        world = World(comm, Choice("mirror", ""), None)
        nodes = list(map(node_of, range(size)))
        monkeypatch.setattr("hpc_dl.world.state._process_world", world)
        monkeypatch.setattr(process_mesh, "allgather_object", lambda _: nodes)
        try:
            with measured(lines=True) as used:
                mesh = process_mesh.mesh(pipeline=2, tensor=8, shard=2)
        finally:
            comm.close()
        assert mesh.layout == (2, 8, 2, size // 32)
        assert (mesh.data_rank, mesh.pipeline_rank, mesh.tensor_rank) == (size // 16 - 1, 1, 7)
        assert comm.calls["split"] == 3
        return used.lines / size

    assert make(8192) <= make(512)
