"""The layout of ZeRO's buffers on accelerators, and a pipeline's transfers, at any world size."""

import pytest
import torch

from hpc_dl.sync.zero.partition import divide
from hpc_dl.torch.pipelining.schedules import SCHEDULES, Action, forward_order
from hpc_dl.torch.zero.device_layout import ChunkLayout, copy_all, divide_evenly

pytestmark = pytest.mark.system


@pytest.mark.parametrize("ranks", [2, 3, 7, 200])
@pytest.mark.parametrize("division", [divide_evenly, divide])
def test_each_chunk_holds_the_shards_of_its_rank(division, ranks):
    convolution = torch.randn(130, 64, 3, 3).to(memory_format=torch.channels_last)
    tensors = [torch.randn(1030, 1024), convolution, torch.randn(5000), torch.randn(())]
    rows = dict(zip(tensors, division([tuple(x.shape) for x in tensors], ranks), strict=True))
    layout = ChunkLayout(rows, ranks, torch.float32)
    flat = torch.zeros(layout.numel)
    places = [block.within(flat, layout.chunk) for block in layout.blocks]
    copy_all(places, [block.of(block.parameter) for block in layout.blocks])
    for rank, chunk in enumerate(flat.view(ranks, -1)):
        own = {block.parameter: block for block in layout.blocks_of(rank)}
        for x, shards in rows.items():
            for _, first, stop in (shard for shard in shards if shard.rank == rank):
                found = own.pop(x)._replace(ranks=range(1)).within(chunk, 0)
                assert torch.equal(found, x[first:stop] if x.ndim else x)
        assert not own


@pytest.mark.parametrize("ranks", [8, 100, 8192])
def test_a_parameter_takes_two_copies_at_most(ranks):
    shapes = [(4096, 1024), (1024, 4096), (50257, 1024), (1024,)]
    tensors = [torch.empty(shape, device="meta") for shape in shapes]
    rows = dict(zip(tensors, divide_evenly(shapes, ranks), strict=True))
    layout = ChunkLayout(rows, ranks, torch.float32)
    assert len(layout.blocks) <= 2 * len(shapes)
    assert not layout.is_wasteful


def test_a_whole_matrix_is_not_padded_for_every_rank():
    matrix = torch.empty(1024, 1024, device="meta")
    (rows,) = divide_evenly([(1024, 1024)], 8, whole=[0])
    assert ChunkLayout({matrix: rows}, 8, torch.float32).is_wasteful


@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.parametrize(("schedule", "per_rank"), [("1f1b", 1), ("interleaved", 3), ("zbv", 2)])
def test_evaluation_ends_even_if_every_transfer_blocks(schedule, per_rank, ranks):
    owners = [SCHEDULES[schedule].rank_of(stage, ranks) for stage in range(per_rank * ranks)]
    queues = [forward_order(owners, 5, rank) for rank in range(ranks)]
    available = {(rank, -1, number) for rank in range(ranks) for number in range(5)}
    for _ in range(sum(map(len, queues))):
        for rank, queue in enumerate(queues):
            action, stage, number = queue[0] if queue else (None, 0, 0)
            if action is Action.COMPUTE:
                assert (rank, stage - 1, number) in available
                available.add((rank, stage, number))
                del queue[0]
            elif action is Action.SEND:
                peer = owners[stage + 1]
                if queues[peer][0] == (Action.RECEIVE, stage, number):
                    available.remove((rank, stage, number))
                    available.add((peer, stage, number))
                    del queue[0], queues[peer][0]
    assert not any(queues)
    assert all((owners[-1], len(owners) - 1, number) in available for number in range(5))
