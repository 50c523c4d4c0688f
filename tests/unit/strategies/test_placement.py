"""Which server holds which piece of a model: a pure function of the servers that there are."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.compress import Segment, Unit
from hpc_dl.errors import OptionError
from hpc_dl.strategies.server.placement import assign_pieces, hash_ring, split_parameters

pytestmark = pytest.mark.system


SERVERS = st.sets(st.integers(0, 50), min_size=1, max_size=8)
KEYS = [f"layer{i}.weight/{start}" for i in range(40) for start in range(0, 1000, 100)]


@given(SERVERS, st.randoms(use_true_random=False))
def test_owners_depend_on_the_set_of_servers_alone(servers: set[int], random) -> None:
    shuffled = sorted(servers)
    random.shuffle(shuffled)
    one, other = hash_ring(sorted(servers)), hash_ring(shuffled)
    for key in KEYS[::37]:
        assert one.owners(key) == other.owners(key)
        assert one.owners(key)[0] in servers


@pytest.mark.slow
@given(SERVERS, st.integers(51, 60))
def test_pieces_move_only_to_the_server_that_joins(servers: set[int], new: int) -> None:
    before, after = hash_ring(servers), hash_ring({*servers, new})
    for key in KEYS[::7]:
        assert after.owners(key)[0] in (before.owners(key)[0], new)


def test_a_fifth_server_takes_about_a_fifth() -> None:
    before, after = hash_ring(range(4)), hash_ring(range(5))
    moved = np.mean([before.owners(key) != after.owners(key) for key in KEYS])
    assert 0.1 < moved < 0.3


@given(SERVERS)
def test_replicas_are_on_other_servers(servers: set[int]) -> None:
    owners = hash_ring(servers).owners("key", count=len(servers))
    assert sorted(owners) == sorted(servers)


def test_the_first_replica_takes_over() -> None:
    whole = hash_ring(range(5))
    for key in KEYS[::11]:
        first, second = whole.owners(key, 2)
        assert hash_ring(set(range(5)) - {first}).owners(key)[0] == second


def test_no_server_is_an_error() -> None:
    with pytest.raises(OptionError, match="no server left"):
        hash_ring([])


def _unit(*shapes: tuple[int, ...]) -> Unit:
    segments, end = [], 0
    for i, shape in enumerate(shapes):
        segments.append(Segment(f"p{i}", shape, end))
        end = segments[-1].stop
    return Unit(tuple(segments), end)


@given(
    st.lists(st.lists(st.integers(0, 9), max_size=3).map(tuple), max_size=5),
    st.booleans(),
    st.integers(1, 40),
    SERVERS,
)
def test_each_element_is_on_one_server(
    shapes: list[tuple[int, ...]], whole: bool, largest: int, servers: set[int]
) -> None:
    unit = _unit(*shapes)
    pieces = split_parameters(unit, whole, largest)
    held = np.zeros(unit.size, int)
    for assigned in assign_pieces(pieces, servers).values():
        for piece in assigned:
            held[piece.start : piece.stop] += 1
            assert int(np.prod(piece.shape)) == piece.stop - piece.start
    assert (held == 1).all()
    if whole:
        assert [piece.shape for piece in pieces if piece.stop > piece.start] == [
            shape for shape in shapes if 0 not in shape
        ]
