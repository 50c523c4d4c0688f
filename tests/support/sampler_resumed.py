"""A training that stops on two ranks and resumes on three, to test every kind of loader."""

from collections.abc import Callable

from hpc_dl.data import ShardedSampler, permutation

Batches = list[list[int]]

SAMPLES = 42
STOP = 2
"""Steps, of 2 ranks with 3 samples each."""


def check_resumed(train: Callable[[ShardedSampler, int | None], Batches]) -> None:
    """Check that two epochs have each sample once, in their order.

    Args:
        train: trains one rank until ``sampler.epoch`` is 2, or for so many steps; returns the
            batches that the model was given.
    """
    before = [ShardedSampler(SAMPLES, rank, 2, batch_size=3) for rank in range(2)]
    first = _in_order([train(sampler, STOP) for sampler in before])
    states = [sampler.state_dict() for sampler in before]
    assert states[0] == states[1]
    after = [ShardedSampler(SAMPLES, rank, 3, batch_size=3) for rank in range(3)]
    for sampler in after:
        sampler.load_state_dict(states[0])
    rest = _in_order([train(sampler, None) for sampler in after])
    assert first + rest == [*permutation(SAMPLES, 0, 0), *permutation(SAMPLES, 0, 1)]


def _in_order(ranks: list[Batches]) -> list[int]:
    """Restore the global order of each step."""
    return [sample for step in zip(*ranks, strict=True) for batch in step for sample in batch]
