"""Each sample is trained on once, wherever a run stops and on any number of ranks afterwards."""

import json
import logging
from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.data import ShardedSampler, permutation, shard_indices
from hpc_dl.errors import OptionError

N = st.integers(0, 60)
SIZE = st.integers(1, 5)
BATCH = st.integers(1, 7)
REMAINDER = st.sampled_from(["uneven", "drop", "pad"])


class World(NamedTuple):
    """Some ranks, and the batch of each."""

    size: int
    batch_size: int

    def samplers(self, n: int, **options: Any) -> list[ShardedSampler]:
        return [
            ShardedSampler(n, rank, self.size, self.batch_size, **options)
            for rank in range(self.size)
        ]


WORLD = st.builds(World, SIZE, BATCH)


def take_step(samplers: list[ShardedSampler]) -> list[int]:
    """Let all ranks take a step; return its samples in their global order."""
    batches = [next(iter(sampler.batches), []) for sampler in samplers]
    for sampler in samplers:
        sampler.advance()
    return [sample for batch in batches for sample in batch]


def take_epoch(samplers: list[ShardedSampler]) -> list[int]:
    """Train to the end of the epoch and return its samples in their order."""
    seen, first = list[int](), samplers[0]
    for _ in range(first.steps - first.step):
        seen += take_step(samplers)
    return seen


@given(N, WORLD, st.integers(0, 9))
def test_an_epoch_is_the_order_of_its_samples(n: int, world: World, epoch: int) -> None:
    samplers = world.samplers(n, seed=3, remainder="uneven")
    for sampler in samplers:
        sampler.set_epoch(epoch)
    assert take_epoch(samplers) == permutation(n, 3, epoch).tolist()


@given(N, WORLD, REMAINDER)
def test_a_rank_has_as_many_samples_as_its_shard(n: int, world: World, remainder: Any) -> None:
    for rank, sampler in enumerate(world.samplers(n, seed=5, remainder=remainder)):
        mine = list(sampler)
        shard = shard_indices(n, rank, world.size, remainder=remainder)
        assert len(sampler) == len(mine) == len(shard)
        assert [i for batch in sampler.batches for i in batch] == mine
        assert len(list(sampler.batches)) == len(sampler.batches)


@given(N, st.lists(st.tuples(WORLD, st.integers(0, 4)), min_size=1, max_size=4), WORLD)
def test_stopped_and_resumed_on_any_ranks_each_sample_comes_once(
    n: int, parts: list[tuple[World, int]], last: World
) -> None:
    """The global order continues as without the interruption."""
    state, seen = last.samplers(n)[0].state_dict(), list[int]()
    for world, steps in [*parts, (last, n)]:
        samplers = world.samplers(n, remainder="uneven")
        for sampler in samplers:
            sampler.load_state_dict(json.loads(json.dumps(state)))
        while steps and samplers[0].epoch == 0 and n:
            seen += take_step(samplers)
            steps -= 1
        states = [sampler.state_dict() for sampler in samplers]
        assert states == [states[0]] * world.size
        state = states[0]
    assert seen == permutation(n, 0).tolist()
    assert (state["epoch"], state["consumed"]) == (1 if n else 0, 0)


@given(N, WORLD, WORLD, REMAINDER, st.integers(0, 9))
def test_the_rest_of_an_epoch_is_divided_like_an_epoch(
    n: int, before: World, after: World, remainder: Any, steps: int
) -> None:
    samplers = before.samplers(n, remainder=remainder)
    steps = min(steps, max(0, samplers[0].steps - 1))
    seen = [sample for _ in range(steps) for sample in take_step(samplers)]
    resumed = after.samplers(n, remainder=remainder)
    for sampler in resumed:
        sampler.load_state_dict(samplers[0].state_dict())
    if resumed[0].epoch == 1:  # too few were left for these ranks
        assert remainder == "drop"
        assert n - len(seen) < after.size
        return
    lengths = {len(sampler.rest()) for sampler in resumed}
    rest = take_epoch(resumed)
    order = permutation(n, 0).tolist()
    over = (n - len(seen)) % after.size
    if remainder == "drop":
        order = order[: n - over]
    elif remainder == "pad" and over:
        order = np.resize(order, n + after.size - over).tolist()
    assert seen + rest == order
    assert remainder == "uneven" or len(lengths) == 1
    assert {sampler.epoch for sampler in resumed} <= {0, 1}


@given(st.integers(1, 60), WORLD, REMAINDER)
def test_the_number_of_a_step_and_of_those_left(n: int, world: World, remainder: Any) -> None:
    sampler = world.samplers(n, remainder=remainder)[0]
    for step in range(sampler.steps):
        assert (sampler.epoch, sampler.step) == (0, step)
        assert len(list(sampler.batches)) == sampler.steps - step
        sampler.advance()
    assert (sampler.epoch, sampler.step) == (min(sampler.steps, 1), 0)


@given(N, WORLD, REMAINDER)
def test_ranks_agree_after_each_loop_also_those_with_a_batch_less(
    n: int, world: World, remainder: Any
) -> None:
    samplers = world.samplers(n, remainder=remainder)
    for epoch in range(3):
        for sampler in samplers:
            assert sampler.epoch == epoch
            for _ in sampler.count(sampler.batches):
                pass
        assert len({str(sampler.state_dict()) for sampler in samplers}) == 1


def test_one_warning_for_ranks_with_a_batch_less(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        World(2, 8).samplers(97, remainder="drop")
        World(2, 8).samplers(98, remainder="uneven")
        World(2, 8).samplers(97)
        assert not caplog.records
        samplers = World(2, 8).samplers(97, remainder="uneven")
        assert [len(sampler.batches) for sampler in samplers] == [7, 6]
    (record,) = caplog.records
    assert "fewer samples (1) than there are ranks (2)" in record.getMessage()


def test_reading_ahead_does_not_move_the_position() -> None:
    sampler = ShardedSampler(20, 0, 2, 2)
    ahead = list(sampler.batches)
    counted = sampler.count(ahead)
    assert [next(counted), next(counted)] == ahead[:2]
    resumed = ShardedSampler(20, 0, 2, 2)
    resumed.load_state_dict(sampler.state_dict())
    assert list(resumed.batches) == ahead[2:]


def test_after_break_the_next_loop_has_the_next_batch() -> None:
    sampler = ShardedSampler(10, 0, 1, 2, shuffle=False)
    for batch in sampler.count(sampler.batches):
        if batch == [2, 3]:
            break
    assert list(sampler.count(sampler.batches)) == [[4, 5], [6, 7], [8, 9]]


def test_setting_the_current_epoch_keeps_the_position() -> None:
    """So a loop may call set_epoch in each epoch, also in the one that it resumes."""
    sampler = ShardedSampler(10, 0, 1, 2)
    sampler.set_epoch(4)
    sampler.advance()
    sampler.set_epoch(4)
    assert (sampler.epoch, sampler.step) == (4, 1)
    sampler.set_epoch(5)
    assert (sampler.epoch, sampler.step) == (5, 0)


def test_fewer_draws_cut_an_epoch_short() -> None:
    samplers = World(2, 3).samplers(50, draws=11)
    assert take_epoch(samplers) == permutation(50, 0)[:11].tolist()
    assert samplers[1].epoch == 1


def test_a_position_past_the_end_of_shorter_epochs_is_the_next_one() -> None:
    long, short = ShardedSampler(50, 0, 1, 10), ShardedSampler(50, 0, 1, 10, draws=15)
    long.advance(2)
    short.load_state_dict(long.state_dict())
    assert (short.epoch, short.step) == (1, 0)


def test_a_loader_with_other_batches_is_refused() -> None:
    sampler = ShardedSampler(10, 0, 1, 3)
    with pytest.raises(OptionError, match="2 batches, but its sampler has 4"):
        list(sampler.count([[0], [1]]))
    sampler.set_epoch(1)
    with pytest.raises(OptionError, match="more batches, but its sampler has 4"):
        list(sampler.count(range(9)))


def train(sampler: ShardedSampler, stop: int = 99) -> tuple[list[str], dict[str, Any]]:
    """Train three epochs as a script does; return what was done, and the state after a step."""
    done = list[str]()
    while sampler.epoch < 3:
        epoch = sampler.epoch
        for batch in sampler.count(sampler.batches):
            done.append(str(batch))
            stop -= 1
            if not stop:
                return done, json.loads(json.dumps(sampler.state_dict()))
        done.append(f"after epoch {epoch}")
    return done, sampler.state_dict()


@pytest.mark.parametrize("stop", range(1, 10))
def test_after_a_stop_at_its_last_step_the_end_of_an_epoch_is_repeated(stop: int) -> None:
    """The schedule's step, for example, and validation."""
    undisturbed, _ = train(ShardedSampler(11, 0, 1, 4))
    first, state = train(ShardedSampler(11, 0, 1, 4), stop)
    for _ in range(2):  # also where the run that went on was saved before its first step
        resumed = ShardedSampler(11, 0, 1, 4)
        resumed.load_state_dict(state)
        state = resumed.state_dict()
    rest, end = train(resumed)
    assert first + rest == undisturbed
    resumed.load_state_dict(end)
    assert train(resumed)[0] == []


@pytest.mark.parametrize(("samples", "rank", "last"), [(8, 0, True), (9, 0, False), (9, 1, False)])
def test_an_epoch_ends_on_all_ranks_or_on_none(samples: int, rank: int, last: bool) -> None:
    """Of nine samples one rank has the last one alone."""
    sampler, done = ShardedSampler(samples, rank, 2, 2, remainder="uneven"), list[int]()
    assert sampler.at_epoch_end is None
    ends = [sampler.at_epoch_end for _ in sampler.count(sampler.batches)]
    assert ends == [False] * (len(ends) - 1) + [last]
    assert sampler.at_epoch_end is None
    sampler.defer(lambda: done.append(1))
    for _ in range(2):
        next(sampler.count(sampler.batches))
        assert done == [1]


def test_too_few_samples_for_more_ranks_end_the_epoch() -> None:
    _, state = train(ShardedSampler(10, 0, 2, 4, remainder="drop"), 1)  # 2 samples are left
    resumed = ShardedSampler(10, 0, 3, 4, remainder="drop")
    resumed.load_state_dict(state)
    assert train(resumed)[0][0] == "after epoch 0"


def test_a_state_without_a_loop_over_count_resumes_with_the_next_epoch() -> None:
    """As in earlier versions, and in Keras, where nothing can follow an empty epoch."""
    sampler, resumed = ShardedSampler(8, 0, 1, 4), ShardedSampler(8, 0, 1, 4)
    sampler.advance(2)
    resumed.load_state_dict(sampler.state_dict())
    assert (resumed.epoch, resumed.step) == (1, 0)


@pytest.mark.parametrize("weighted", [False, True])
def test_a_data_set_without_one_sample_resumes_at_its_position(
    weighted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """For example because a broken image was removed."""

    def sampler(samples: int) -> ShardedSampler:
        return ShardedSampler(samples, 0, 1, 4, weights=np.ones(samples) if weighted else None)

    _, state = train(sampler(20), 2)
    resumed = sampler(19)
    with caplog.at_level(logging.WARNING):
        resumed.load_state_dict(state)
    assert "has 19 samples, but had 20" in caplog.text
    assert (resumed.epoch, resumed.step) == (0, 2)
    assert resumed.rest().tolist() == sampler(19).rest()[8:].tolist()


def test_counting_twice_is_refused() -> None:
    sampler = ShardedSampler(10, 0, 1, 3)
    loop = sampler.count(sampler.batches)
    next(loop)
    sampler.advance()
    with pytest.raises(OptionError, match="advances it automatically"):
        next(loop)


def test_without_counted_steps_the_position_is_not_saved() -> None:
    sampler = ShardedSampler(10, 0, 1, 3)
    next(iter(sampler.batches))  # a look at the first batch
    assert sampler.state_dict()["consumed"] == 0
    list(sampler)
    with pytest.raises(OptionError, match=r"5 batches were read.*sampler\.count\(loader\)"):
        sampler.state_dict()
    sampler.advance()
    assert sampler.state_dict()["consumed"] == 3


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ({"seed": 1}, r"seed=0 \(here 1\)"),
        ({"shuffle": False}, r"shuffle=True \(here False\)"),
        ({"weights": np.ones(10)}, r"weights=None \(here '\w{16}'\)"),
    ],
)
def test_a_state_of_another_order_is_refused(other: dict[str, Any], said: str) -> None:
    state = ShardedSampler(10, 0, 1, 3).state_dict()
    with pytest.raises(OptionError, match=said):
        ShardedSampler(
            **{"samples": 10, "rank": 0, "size": 1, "batch_size": 3} | other
        ).load_state_dict(state)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"rank": 2}, "0 <= rank < size"),
        ({"batch_size": 0}, "batch_size=0"),
        ({"remainder": "keep"}, "valid: drop, pad, uneven"),
        ({"draws": 11}, "only 0 to 10"),
        ({"weights": [1, 2]}, "weight per sample"),
        ({"weights": [-1] * 10}, "non-negative"),
        ({"weights": [0] * 10}, "only 0 to 0"),
        ({"weights": [1] * 10, "shuffle": False}, "omit shuffle"),
        ({"weights": [1] * 5 + [0] * 5, "replacement": False}, "only 0 to 5"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], said: str) -> None:
    with pytest.raises(OptionError, match=said):
        ShardedSampler(**{"samples": 10, "rank": 0, "size": 2, "batch_size": 3} | options)


@given(
    st.integers(0, 60),
    WORLD,
    st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9)), min_size=1, max_size=3),
    st.integers(0, 3),
)
def test_the_remaining_samples_of_lost_ranks_are_distributed(
    n: int, world: World, losses: list[tuple[int, int]], first: int
) -> None:
    """Each sample exactly once, whichever ranks are lost after any step, also one by one."""
    samplers, seen = world.samplers(n, seed=3, remainder="uneven"), list[int]()
    for _ in range(first):  # of these all ranks have taken part in
        if samplers[0].epoch == 0:
            seen += take_step(samplers)
    state = samplers[0].state_dict()
    for sampler in samplers:
        sampler.load_state_dict(json.loads(json.dumps(state)))
    for who, steps in losses:
        if len(samplers) == 1 or samplers[0].epoch > 0:
            break
        lost = who % len(samplers)
        for rank, sampler in enumerate(samplers):
            batches = list(sampler.batches)
            seen += [i for batch in (batches[:steps] if rank == lost else batches) for i in batch]
            sampler.advance(sampler.steps)
        left = [sampler for rank, sampler in enumerate(samplers) if rank != lost]
        for rank, sampler in enumerate(left):
            sampler.reshard(rank, len(left), {lost: steps})
        samplers = left
    if samplers[0].epoch == 0:
        seen += take_epoch(samplers)
    assert sorted(seen) == list(range(n))
