"""Generators continue from their state, and new ranks get streams of their own."""

import itertools
import random
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from saved_state import saved

from hpc_dl.checkpoint.parts import generators, part_of
from hpc_dl.errors import CheckpointError

#: How to make a generator from a seed, and to draw from it.
KINDS: dict[str, tuple[Callable[[int], Any], Callable[[Any], Any]]] = {
    "python": (random.Random, lambda g: g.gauss(0, 1)),
    "numpy": (np.random.default_rng, lambda g: g.integers(2**30, dtype=np.uint32)),
    "numpy-mt": (lambda seed: np.random.Generator(np.random.MT19937(seed)), lambda g: g.normal()),
    "numpy-old": (np.random.RandomState, lambda g: g.normal()),
    "torch": (
        lambda seed: pytest.importorskip("torch").Generator().manual_seed(seed),
        lambda g: float(pytest.importorskip("torch").randn((), generator=g)),
    ),
}

every_kind = pytest.mark.parametrize(("make", "draw"), KINDS.values(), ids=KINDS)


def resumed(make: Any, states: list[Any], rank: int, size: int) -> Any:
    generator = make(99)
    part_of("generator", generator).load_rank_states(states, rank, size)
    return generator


@every_kind
def test_a_generator_continues_from_its_state(make: Any, draw: Any) -> None:
    generator = make(1)
    draw(generator)
    state = saved(part_of("generator", generator).rank_state())
    expected = [draw(generator) for _ in range(5)]
    again = resumed(make, [state], 0, 1)
    assert [draw(again) for _ in range(5)] == expected


@every_kind
@pytest.mark.parametrize("before", [1, 2, 3])
def test_new_ranks_get_streams_of_their_own(make: Any, draw: Any, before: int) -> None:
    old = [make(seed) for seed in range(before)]
    states = [saved(part_of("generator", generator).rank_state()) for generator in old]
    new = [resumed(make, states, rank, 7) for rank in range(7)]
    drawn = [[draw(generator) for _ in range(3)] for generator in new]
    assert drawn[:before] == [[draw(generator) for _ in range(3)] for generator in old]
    assert all(a != b for a, b in itertools.combinations(drawn, 2))
    again = resumed(make, states, 6, 7)
    assert [draw(again) for _ in range(3)] == drawn[6]


@every_kind
def test_a_stream_that_ranks_share_stays_shared(make: Any, draw: Any) -> None:
    states = [saved(part_of("generator", make(5)).rank_state()) for _ in range(2)]
    assert draw(resumed(make, states, 3, 4)) == draw(make(5))


def test_a_numpy_generator_continues_to_spawn_new_children() -> None:
    for seed in (1, [2, 3], np.random.SeedSequence(4).spawn(2)[1], None):
        generator = np.random.default_rng(seed)
        before = generator.spawn(2)
        state = saved(part_of("generator", generator).rank_state())
        expected = [child.random() for child in generator.spawn(2)]
        again = resumed(np.random.default_rng, [state], 0, 1)
        assert [child.random() for child in again.spawn(2)] == expected
        assert before[0].random() not in expected


def test_numpy_generators_load_states_without_seeds() -> None:
    """As checkpoints of version 0.1 have them."""
    generator = np.random.default_rng(1)
    again = resumed(np.random.default_rng, [generator.bit_generator.state], 0, 1)
    assert again.random() == generator.random()


def test_reading_the_generators_of_the_process_changes_nothing() -> None:
    random.seed(1), np.random.seed(1)
    expected = random.random(), np.random.normal(), np.random.normal()
    random.seed(1), np.random.seed(1)
    part = generators()
    part.rank_state()
    first = random.random(), np.random.normal()
    state = saved(part.rank_state())
    assert (*first, np.random.normal()) == expected
    part.load_rank_states([state], 0, 1)
    assert np.random.normal() == expected[2]


def test_other_objects_are_refused_with_what_is_accepted() -> None:
    with pytest.raises(CheckpointError, match=r"run/log=.* of type object.*state_dict"):
        part_of("run", {"log": object()})


@pytest.mark.parametrize("framework", ["tensorflow", "jax"])
def test_another_frameworks_state_needs_no_torch(framework: str, monkeypatch: Any) -> None:
    torch = pytest.importorskip("torch")
    module = sys.modules[type(generators()).__module__]
    monkeypatch.setattr(module, "is_initialized", lambda: True)
    monkeypatch.setattr(module, "current", lambda: SimpleNamespace(framework=framework))
    state = saved(generators().rank_state())
    assert isinstance(state["torch"], np.ndarray)
    expected = torch.rand(3)
    generators().load_rank_states([state], 0, 1)
    assert torch.equal(torch.rand(3), expected)
    generators().load_rank_states([state], 1, 2)
    assert not torch.equal(torch.rand(3), expected)
