"""The released bucket planner still takes the same arguments and returns the same buckets."""

import pytest
import torch

from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.torch.zero.former_buckets import plan_buckets

pytestmark = pytest.mark.system


def test_a_large_parameter_is_split_and_a_small_one_fills_its_last_bucket():
    large, scalar = torch.zeros(8, 2), torch.zeros(())
    rows = {large: [RowShard(0, 0, 4), RowShard(1, 4, 8)], scalar: [RowShard(0, 0, 1)]}
    first, second = plan_buckets([*rows], rows, dict.fromkeys(rows, torch.float32), 2, 40)
    assert [segment.rows for segment in second.segments] == [(0, 2, 4), (0, 0, 1), (1, 6, 8)]
    assert (first.bounds, second.bounds, second.nbytes) == ((0, 4, 8), (0, 5, 9), 36)
    assert (len(first.last), len(second.last)) == (0, 2)
