"""What each rank counts is restored from a checkpoint, on any number of ranks."""

from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.checkpoint.parts import part_of
from hpc_dl.data import ShardedSampler
from hpc_dl.jobs.training.rank_state import RankSums, SamplerPositions, SentBytes

pytestmark = pytest.mark.system


def sampler(batches: int) -> ShardedSampler:
    made = ShardedSampler(24, batch_size=4, rank=0, size=1)
    made.load_state_dict({**made.state_dict(), "consumed": 4 * batches})
    return made


def test_another_number_of_ranks_continues_from_the_lowest_position() -> None:
    states = [SamplerPositions(sampler(batches)).rank_state() for batches in (3, 2)]
    one = sampler(0)
    SamplerPositions(one).load_rank_states(states, 0, 1)
    assert one.step == 2


def test_the_shared_position_of_earlier_checkpoints_is_loaded() -> None:
    one = sampler(0)
    part = part_of("", {"sampler": SamplerPositions(one)})
    part.load(part_of("", {"sampler": sampler(3)}).state())
    part.load_rank_states([{}], 0, 1)
    assert one.step == 3


def test_jobs_resume_after_an_epoch_that_had_ended() -> None:
    """The records of the run tell them what is still to follow it."""
    one = ShardedSampler(8, batch_size=4, rank=0, size=1)
    states = [SamplerPositions(one).rank_state() for _ in one.count(one.batches)]
    SamplerPositions(one).load_rank_states(states[1:], 0, 1)
    assert (one.epoch, one.step) == (1, 0)


@given(st.lists(st.integers(0, 9), min_size=1, max_size=6), st.integers(1, 6))
def test_the_total_over_the_ranks_is_preserved(saved: list[int], size: int) -> None:
    taken: list[float] = []
    for rank in range(size):
        sums = RankSums(lambda: np.zeros(1), lambda new: taken.extend(new))
        sums.load_rank_states([np.array([float(number)]) for number in saved], rank, size)
    assert len(taken) == size
    assert sum(taken) == sum(saved)


def test_bytes_are_those_of_the_whole_run() -> None:
    first = SentBytes(
        SimpleNamespace(traffic=lambda: SimpleNamespace(bytes_sent=3, bytes_dense=40))
    )
    again = SentBytes(
        SimpleNamespace(traffic=lambda: SimpleNamespace(bytes_sent=1, bytes_dense=20))
    )
    again.load_rank_states([first.rank_state()], 0, 1)
    assert (again.bytes_sent, again.bytes_dense) == (4, 60)
