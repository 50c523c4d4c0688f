"""Host collectives of the ``torch`` communicator across nodes, on hundreds of real ranks."""

from collections import Counter

import numpy as np
import pytest

from hpc_dl.comm import Op
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.torch import communicator as torch_distributed
from hpc_dl.comm.torch.tree import parents_of
from hpc_dl.errors import MismatchError
from hpc_dl.testing.conformance import CommunicatorConformance
from hpc_dl.world import CallSignature, Group
from scale.harness import SIZES, MirrorCommunicator, node_of, threaded_world

pytestmark = pytest.mark.system

SIZE = 256


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("layout", ["block", "cyclic", "128 per node"])
def test_the_tree_is_shallow_and_crosses_each_node_boundary_once(size, layout):
    nodes = {
        "block": [rank // 8 for rank in range(size)],
        "cyclic": [rank % (size // 8) for rank in range(size)],
        "128 per node": [rank // 128 for rank in range(size)],
    }[layout]
    parents, depths = parents_of(nodes), [0]
    for parent in parents[1:]:
        depths.append(depths[parent] + 1)
    assert max(depths) <= 7
    assert max(Counter(parents).values()) <= 8
    crossing = sum(nodes[rank] != nodes[parents[rank]] for rank in range(1, size))
    assert crossing == len(set(nodes)) - 1


@pytest.mark.parametrize("size", SIZES)
def test_an_agreement_is_one_all_reduce_of_32_bytes(size):
    comm = MirrorCommunicator(0, size)
    assert Group(comm).agree(CallSignature("reduce", "bucket"))
    assert (comm.calls, comm.received) == ({"allreduce": 1}, 32)


class TestManyRanks:
    @pytest.fixture(scope="class")
    @classmethod
    def on_ranks(cls):
        with threaded_world(SIZE) as on_ranks:
            yield on_ranks

    def test_an_agreement_needs_few_messages_and_connections(self, on_ranks, monkeypatch):
        send, peers = PeerConnections.send, [[] for _ in range(SIZE)]

        def counting(self, dest, label, source, tag, x):
            peers[source].append(dest)
            send(self, dest, label, source, tag, x)

        monkeypatch.setattr(PeerConnections, "send", counting)
        assert all(on_ranks(lambda comm: Group(comm).agree(CallSignature("reduce", "bucket"))))
        assert sum(map(len, peers)) == 2 * (SIZE - 1)
        assert max(map(len, peers)) <= 9
        between = [d for s in range(SIZE) for d in peers[s] if node_of(s) != node_of(d)]
        assert len(between) == 2 * (SIZE // 8 - 1)
        assert not any(on_ranks(lambda comm: comm._gloo))

    @pytest.mark.slow
    def test_a_mismatch_names_the_rank(self, on_ranks):
        def call(comm):
            with pytest.raises(MismatchError, match=r"rank 0: reduce 'a'; rank 201: reduce 'b'"):
                Group(comm).agree(CallSignature("reduce", "b" if comm.rank == 201 else "a"))

        on_ranks(call)

    @pytest.mark.slow
    def test_ranks_that_have_joined_take_part(self, on_ranks):
        def call(comm):
            group, x = Group(comm), np.ones(1)
            if comm.rank in (5, 77):
                signature = CallSignature("allreduce", "x", (1,), "float64", "sum")
                group.run(signature, lambda: comm.allreduce(x))
                assert x == 2
            return group.join()

        assert on_ranks(call) == [77] * SIZE

    def test_collectives(self, on_ranks):
        def call(comm):
            rank, everyone = comm.rank, np.arange(SIZE)
            assert comm.allreduce(np.array([rank, 1.0]), Op.AVERAGE).tolist() == [127.5, 1]
            assert comm.broadcast(np.array([rank]), 203) == 203
            gathered = comm.allgather(np.full(rank % 3, rank))
            assert np.array_equal(np.concatenate(gathered), everyone.repeat(everyone % 3))
            assert len(gathered[5]) == 2

        on_ranks(call)


@pytest.mark.slow
def test_without_gloo_large_arrays_take_the_tree_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(torch_distributed, "MAX_GLOO_RANKS", 10)
    monkeypatch.setattr("hpc_dl.comm.torch.tree.CHUNK_BYTES", 100_001)

    def call(comm):
        assert (comm.allreduce(np.ones(50_000)) == 11).all()
        received = comm.alltoall([np.full(999 * dest, comm.rank) for dest in range(11)])
        assert np.array_equal(received, np.arange(11)[:, None].repeat(999 * comm.rank, 1))
        return comm._gloo

    with threaded_world(11, per_node=2) as on_ranks:
        assert not any(on_ranks(call))
    assert caplog.text.count("gloo supports at most 10 ranks, and there are 11") == 1


@pytest.mark.parametrize("length", [1, 100_000])
def test_a_rank_that_has_ended_is_an_error_on_the_others(length, monkeypatch):
    monkeypatch.setattr(torch_distributed, "_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(torch_distributed, "_LAST_MESSAGE_SECONDS", 0.01)

    def call(comm):
        if comm.rank != 5:
            with pytest.raises(PeerFailedError, match="another rank has ended during allreduce"):
                comm.allreduce(np.ones(length))
        comm.close()

    with threaded_world(7, per_node=3) as on_ranks:
        on_ranks(call)


@pytest.mark.slow
class TestThreeLevels(CommunicatorConformance):
    """The root, a node leader, and that leader's own children."""

    @pytest.fixture(scope="class")
    @classmethod
    def on_ranks(cls):
        with threaded_world(7, per_node=3) as on_ranks:
            yield on_ranks
