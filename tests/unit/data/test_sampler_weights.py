"""Weighted epochs: the same draws on all ranks, in proportion to the weights, each used once."""

import hashlib
import math
from itertools import zip_longest

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.data import ShardedSampler
from hpc_dl.data.sampling.order import (
    Order,
    Purpose,
    _exponential_times,
    _uniform_numbers,
    random_bits,
)

pytestmark = pytest.mark.system


WEIGHTS = st.lists(st.just(0.0) | st.floats(1e-300, 1e300), min_size=1, max_size=40).filter(any)


@given(WEIGHTS, st.integers(1, 4), st.integers(1, 5), st.booleans(), st.integers(0, 3))
def test_each_draw_comes_once_on_any_number_of_ranks(
    weights: list[float], size: int, batch_size: int, replacement: bool, epoch: int
) -> None:
    draws = 2 * len(weights) if replacement else int(np.count_nonzero(weights))
    drawn = Order(len(weights), draws, 9, True, np.array(weights), replacement)(epoch)
    ranks = [
        ShardedSampler(
            len(weights),
            *(rank, size, batch_size),
            seed=9,
            weights=weights,
            replacement=replacement,
            draws=draws,
            remainder="uneven",
        )
        for rank in range(size)
    ]
    steps = zip_longest(*(sampler.batches.of(epoch) for sampler in ranks), fillvalue=())
    assert [sample for step in steps for batch in step for sample in batch] == drawn.tolist()
    assert all(weights[sample] > 0 for sample in drawn)
    assert replacement or len(set(drawn)) == draws


@given(WEIGHTS, st.integers(0, 30), st.booleans())
def test_a_longer_epoch_begins_with_the_same_draws(
    weights: list[float], fewer: int, replacement: bool
) -> None:
    most = 30 if replacement else int(np.count_nonzero(weights))
    fewer = min(fewer, most)
    short, long = (
        Order(len(weights), length, 1, True, np.array(weights), replacement)(2)
        for length in (fewer, most)
    )
    assert short.tolist() == long[:fewer].tolist()


def test_samples_come_as_often_as_their_weights_say() -> None:
    """Chi-squared with 3 degrees of freedom; the seeds are fixed."""
    weights = np.array([1.0, 2, 3, 4, 0])
    for replacement in (True, False):
        order = Order(5, 1, 0, True, weights, replacement)
        firsts = np.bincount([order(epoch)[0] for epoch in range(2000)], minlength=5)
        expected = 200 * weights[:4]
        assert firsts[4] == 0
        assert ((firsts[:4] - expected) ** 2 / expected).sum() < 16.3


def test_without_replacement_the_second_is_drawn_from_the_others() -> None:
    order = Order(3, 2, 0, True, np.array([1.0, 2, 3]), replacement=False)
    pairs = [tuple(order(epoch)) for epoch in range(3000)]
    # First 2 (3/6), then 1 (2/3 of what is left): a third of all; 4 deviations are 103.
    assert abs(pairs.count((2, 1)) - 1000) < 103


def test_exponential_times_are_logarithms() -> None:
    bits = [random_bits(Purpose.DRAWS, 4) for _ in range(2)]
    times, uniform = _exponential_times(bits[0], 1000), _uniform_numbers(bits[1], 1000)
    np.testing.assert_allclose(times, [-math.log1p(-u) for u in uniform], rtol=1e-12, atol=1e-15)


def test_the_draws_never_change() -> None:
    digests = [
        hashlib.sha256(
            Order(500, 500, 7, True, np.arange(1.0, 501), replacement)(3).astype("<i8").tobytes()
        ).hexdigest()[:16]
        for replacement in (True, False)
    ]
    assert digests == ["098bde596a620561", "10db41efc47d7a31"]
