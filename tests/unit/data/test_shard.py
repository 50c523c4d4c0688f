"""The samples of an epoch are divided correctly among any number of ranks."""

import hashlib
import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.data import permutation, shard_indices
from hpc_dl.data.sampling.order import Purpose, random_bits
from hpc_dl.errors import OptionError

N = st.integers(0, 200)
SIZE = st.integers(1, 9)
SEED = st.integers(0, 2**64 - 1)


def shards(n: int, size: int, **options: object) -> list[np.ndarray]:
    return [shard_indices(n, rank, size, **options) for rank in range(size)]  # type: ignore[arg-type]


@given(N, SIZE, SEED, st.booleans())
def test_uneven_has_each_sample_exactly_once(n: int, size: int, seed: int, shuffle: bool) -> None:
    parts = shards(n, size, seed=seed, shuffle=shuffle)
    assert sorted(np.concatenate(parts)) == list(range(n))
    lengths = [len(part) for part in parts]
    assert lengths == sorted(lengths, reverse=True)
    assert lengths[0] - lengths[-1] <= 1


@given(N, SIZE, SEED)
def test_drop_leaves_out_fewer_than_there_are_ranks(n: int, size: int, seed: int) -> None:
    parts = shards(n, size, seed=seed, remainder="drop")
    seen = np.concatenate(parts)
    assert {len(part) for part in parts} == {n // size}
    assert len(set(seen)) == len(seen) == n - n % size


@given(N, SIZE, SEED)
def test_pad_repeats_fewer_than_there_are_ranks(n: int, size: int, seed: int) -> None:
    parts = shards(n, size, seed=seed, remainder="pad")
    seen = np.concatenate(parts)
    assert {len(part) for part in parts} == {-(-n // size)}
    assert set(seen) == set(range(n))
    assert len(seen) - n < size


@given(st.integers(1, 200), SIZE, SEED, st.integers(0, 50))
def test_ranks_together_have_seen_a_prefix_of_one_order(
    n: int, size: int, seed: int, seen: int
) -> None:
    """So the images of a step do not depend on the number of ranks."""
    together = np.concatenate([part[:seen] for part in shards(n, size, seed=seed)])
    assert set(together) == set(permutation(n, seed)[: seen * size])


def test_epochs_and_seeds_have_orders_of_their_own() -> None:
    orders = {tuple(permutation(50, seed, epoch)) for seed in range(5) for epoch in range(5)}
    assert len(orders) == 25


def test_the_order_never_changes() -> None:
    """A resumed run must continue in the same order, with any version of NumPy."""
    order = permutation(1000, seed=7, epoch=3)
    digest = hashlib.sha256(order.astype("<i8").tobytes()).hexdigest()
    assert digest.startswith("5dd4a4a3c0ab66a3")


def test_orders_are_uniform() -> None:
    """Each sample comes first about equally often: chi-squared with 9 degrees of freedom."""
    firsts = np.bincount([permutation(10, 0, epoch)[0] for epoch in range(2000)], minlength=10)
    chi_squared = float(((firsts - 200) ** 2 / 200).sum())
    assert chi_squared < 27.9  # exceeded by chance in 1 of 1000 seeds, but the seeds are fixed


def test_the_global_generator_is_not_touched() -> None:
    np.random.seed(1)
    before = np.random.get_state()[1].copy()  # type: ignore[index]
    shard_indices(100, 0, 2, epoch=1, seed=3)
    np.testing.assert_array_equal(before, np.random.get_state()[1])  # type: ignore[index]


def test_streams_of_two_purposes_differ() -> None:
    words = {int(random_bits(purpose, 1, 2, 3).random_raw()) for purpose in Purpose}
    assert len(words) == len(Purpose)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ((-1, 0, 1), "expected n >= 0"),
        ((5, 2, 2), "0 <= rank < size"),
        ((5, 0, 0), "0 <= rank < size"),
        ((5, 0, 1, -1), "epoch=-1"),
        ((5, 0, 1, 0, 2**64), "seed="),
    ],
)
def test_numbers_out_of_range_are_refused(arguments: tuple[int, ...], said: str) -> None:
    with pytest.raises(OptionError, match=said):
        shard_indices(*arguments)


def test_an_unknown_remainder_lists_the_known_ones() -> None:
    with pytest.raises(OptionError, match="'keep'; valid: drop, pad, uneven"):
        shard_indices(5, 0, 2, remainder="keep")  # type: ignore[arg-type]


@pytest.mark.parametrize("n", [0, 1, 2, 255, 256, 257, 1 << 15, (1 << 15) + 1, np.int32(70_000)])
@pytest.mark.parametrize("mask", [2**64 - 1, 0xFFFF << 48 | 0xFF, 1 << 63 | 0xFFFFF, 3, 0], ids=hex)
def test_the_order_is_the_stable_argsort_of_the_keys(n: int, mask: int, monkeypatch) -> None:
    """This is the order of all releases. The masks cause ties, which real keys rarely have."""

    def masked_bits(*address: int) -> SimpleNamespace:
        bits = random_bits(*address)
        return SimpleNamespace(random_raw=lambda count: bits.random_raw(count) & np.uint64(mask))

    monkeypatch.setattr("hpc_dl.data.sampling.order.random_bits", masked_bits)
    expected = np.argsort(masked_bits(Purpose.ORDER, 5, 2).random_raw(n), kind="stable")
    np.testing.assert_array_equal(permutation(n, 5, 2), expected, strict=True)


def test_shuffling_needs_little_memory_beside_the_order() -> None:
    tracemalloc.start()
    try:
        order = permutation(2_000_000, 0)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1.25 * order.nbytes
