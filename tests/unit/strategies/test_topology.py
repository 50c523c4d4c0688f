"""The properties of topologies that gossip needs, for any number of ranks and any step."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.errors import OptionError
from hpc_dl.strategies.topology import TOPOLOGIES, neighbours, sources, targets, topology

pytestmark = pytest.mark.system


EACH = pytest.mark.parametrize("name", sorted(TOPOLOGIES))
SIZES, STEPS = st.integers(2, 33), st.integers(0, 1000)


@EACH
@given(size=SIZES, step=STEPS)
def test_targets_and_sources_are_the_same_edges(name: str, size: int, step: int) -> None:
    permutations = topology(name)(size, step, 0)
    for permutation in permutations:
        assert sorted(permutation) == list(range(size))
    sent = {(rank, to) for rank in range(size) for to in targets(permutations, rank)}
    received = {(of, rank) for rank in range(size) for of in sources(permutations, rank)}
    assert sent == received
    assert all(rank != to for rank, to in sent)


@EACH
@given(size=SIZES, step=STEPS)
def test_averaging_keeps_the_mean(name: str, size: int, step: int) -> None:
    permutations = topology(name)(size, step, 0)
    matrix = np.zeros((size, size))
    for rank in range(size):
        peers = neighbours(permutations, rank)
        matrix[rank, [rank, *peers]] = 1 / (1 + len(peers))
    np.testing.assert_allclose(matrix.sum(axis=0), 1)
    np.testing.assert_allclose(matrix, matrix.T)


@EACH
def test_information_of_one_rank_reaches_all(name: str) -> None:
    for size in range(2, 20):
        reached = {0}
        for step in range(100):
            permutations = topology(name)(size, step, 0)
            reached |= {to for rank in reached for to in targets(permutations, rank)}
        assert reached == set(range(size))


def test_an_unknown_topology_is_an_error() -> None:
    with pytest.raises(OptionError, match=r"'star'.*valid: complete, exponential, random"):
        topology("star")
