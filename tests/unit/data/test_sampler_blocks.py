"""With blocks each node reads its own shards, and each sample still comes once."""

import json
import logging
from collections import Counter
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpc_dl.data import Blocks, ShardedSampler
from hpc_dl.data.packed.manifest import home_shards
from hpc_dl.errors import OptionError
from unit.data.test_sampler_elastic import EVENT, Job

pytestmark = pytest.mark.system


SHARDS = st.lists(st.integers(0, 25), min_size=1, max_size=8).filter(sum)
NODES = st.lists(st.integers(0, 2), min_size=1, max_size=5)


def ranks_on(
    nodes: list[int], shards: list[int], batch: int = 4, blocks: Any = None, **options: Any
) -> list[ShardedSampler]:
    given = Blocks(shards, **{"block": 5, "window": 4, "nodes": nodes, **(blocks or {})})
    size = len(nodes)
    return [
        ShardedSampler(sum(shards), r, size, batch, blocks=given, **options) for r in range(size)
    ]


def train(samplers: list[ShardedSampler], steps: int) -> list[int]:
    """Return the samples of some steps, within the present epoch."""
    loaders, used = [iter(s.batches) for s in samplers], list[int]()
    for _ in range(min(steps, samplers[0].steps - samplers[0].step)):
        for sampler, loader in zip(samplers, loaders, strict=True):
            used += next(loader, [])
            sampler.advance()
    return used


def resumed(samplers: list[ShardedSampler], before: list[ShardedSampler]) -> list[ShardedSampler]:
    (state,) = {json.dumps(sampler.state_dict()) for sampler in before}
    for sampler in samplers:
        sampler.load_state_dict(json.loads(state))
    return samplers


def shards_read(samplers: list[ShardedSampler], nodes: list[int], each: int) -> list[set[int]]:
    read = [set[int]() for _ in set(nodes)]
    for sampler, node in zip(samplers, nodes, strict=True):
        read[node].update((sampler.rest() // each).tolist())
    return read


@settings(max_examples=100)
@given(
    SHARDS,
    st.lists(st.tuples(NODES, st.integers(5, 7), st.integers(0, 3), st.booleans()), max_size=5),
    st.booleans(),
    st.booleans(),
)
def test_each_sample_comes_once_however_often_ranks_nodes_and_blocks_change(
    shards: list[int], starts: list[Any], shuffle: bool, global_batch: bool
) -> None:
    options = {"shuffle": shuffle, "remainder": "uneven"}
    before, used = ranks_on([0], shards, **options), list[int]()
    for nodes, batch, steps, fixed in [*starts, ([0, 1], 5, 1000, False)]:
        blocks = {"fixed": fixed, "block": batch - 4}
        new = ranks_on(nodes, shards, batch, blocks, global_batch=global_batch, **options)
        before = resumed(new, before)
        if not before[0].epoch:
            used += train(before, steps)
    assert sorted(used) == [*range(sum(shards))]


@settings(max_examples=50)
@given(SHARDS, NODES, st.integers(0, 6), st.sampled_from([None, "uneven", "drop", "pad"]))
def test_on_the_same_nodes_a_resumed_epoch_is_the_uninterrupted_one(
    shards: list[int], nodes: list[int], steps: int, remainder: str | None
) -> None:
    whole, first, second = (ranks_on(nodes, shards, remainder=remainder) for _ in range(3))
    used = train(first, min(steps, max(0, first[0].steps - 1)))
    assert used + train(resumed(second, first), 1000) == train(whole, 1000)


@settings(max_examples=60)
@given(
    SHARDS,
    st.integers(1, 5),
    st.integers(1, 7),
    st.lists(st.tuples(EVENT, st.integers(0, 9)), max_size=20),
)
def test_each_sample_comes_once_while_ranks_are_lost_and_join(
    shards: list[int], size: int, batch: int, events: list[tuple[str, int]]
) -> None:
    blocks, n = Blocks(shards, 3, 2, lambda member: member // 2), sum(shards)
    job = Job(size, samples=n, batch_size=batch, blocks=blocks, remainder="uneven")
    events, used, epoch, largest = list(events), Counter[int](), 0, size
    while epoch < 2:
        samples = job.step(*(events.pop() if events else ("", 0)))
        largest, epoch = max(largest, len(job.samplers)), epoch + (samples is None)
        used.update(samples or ())
        assert len({str(sampler.state_dict()) for sampler in job.samplers.values()}) == 1
    assert max(used.values(), default=0) <= 2
    assert 2 * n - used.total() < largest  # too few for all ranks at the end


def test_nodes_keep_to_their_shards_after_a_rank_is_lost() -> None:
    blocks = Blocks([100] * 30, 5, 4, lambda member: member // 2)
    job = Job(6, samples=3000, batch_size=7, blocks=blocks)
    job.step("lost", 2)
    read = shards_read(list(job.samplers.values()), [0, 0, 1, 2, 2], 100)
    assert sum(map(len, read)) <= 30 + 2 + 7  # on borders, and the batch that was returned


def test_what_lost_workers_of_servers_had_left_comes_once() -> None:
    samplers = ranks_on([0, 0, 1], [40] * 6)
    taken = [next(iter(sampler.batches)) for sampler in samplers]
    for rank, sampler in enumerate(samplers[1:]):
        sampler.advance()
        sampler.reshard(rank, 2, {0: 1})
    assert sorted([*np.ravel(taken), *train(samplers[1:], 1000)]) == [*range(240)]
    assert [len(own) for own in shards_read(samplers[1:], [0, 1], 40)] == [3, 3]


@pytest.mark.parametrize("nodes", [[0, 0, 1, 1, 2, 2], [0, 1, 2, 0, 1, 2], [0, 1, 1, 1, 2]])
def test_nodes_share_only_shards_on_borders_also_after_a_change(nodes: list[int]) -> None:
    shards = [100] * 24
    samplers = ranks_on(nodes, shards, 7, global_batch=True)
    first = shards_read(samplers, nodes, 100)
    assert sum(map(len, first)) <= 24 + 2
    train(samplers, 50)
    fewer = resumed(ranks_on([0, 1, 1], shards), samplers)
    assert sum(map(len, shards_read(fewer, [0, 1, 1], 100))) <= 24 + 1
    train(samplers, 1000)
    assert shards_read(samplers, nodes, 100) != first


@pytest.mark.parametrize("each", [40, 41, 42, 43, 44])
def test_nodes_keep_to_their_shards_in_the_spread_last_steps(each: int) -> None:
    samplers = ranks_on([0, 1, 2], [each] * 3, 8, blocks={"fixed": True})
    for node, sampler in enumerate(samplers):
        assert sorted(np.concatenate(list(sampler.batches))) == [
            *range(node * each, (node + 1) * each)
        ]


def test_fixed_nodes_read_their_home_shards_in_another_order_in_each_epoch() -> None:
    nodes, shards, orders = [0, 0, 1, 1, 2, 2], [60] * 10, set()
    samplers = ranks_on(nodes, shards, blocks={"fixed": True})
    for _ in range(3):
        homes = [set(home_shards(shards, node, 3)) for node in range(3)]
        assert shards_read(samplers, nodes, 60) == homes
        orders.add(tuple(train(samplers, 1000)))
    assert len(orders) == 3


@given(st.lists(st.integers(0, 9), max_size=9), st.integers(1, 12))
def test_home_shards_hold_an_equal_part_of_the_samples(shards: list[int], nodes: int) -> None:
    shard_of = np.repeat(np.arange(len(shards)), shards)
    for node in range(nodes):
        own = [s for i, s in enumerate(shard_of) if i * nodes // len(shard_of) == node]
        home = home_shards(shards, node, nodes)
        assert set(own) <= set(home)
        assert sum(shards[i] for i in home) <= len(own) + 2 * max(shards, default=0)


def test_blocks_are_shuffled_and_mixed_within_a_window() -> None:
    (sampler,) = ranks_on([0], [1000] * 4, blocks={"block": 10, "window": 20})
    order = sampler.rest()
    places = np.argsort(order).reshape(400, 10)
    assert np.ptp(places, axis=1).max() < 1.3 * 20 * 10
    assert abs(np.corrcoef(np.arange(400), places.mean(axis=1))[0, 1]) < 0.2
    assert np.mean(np.diff(order // 10) == 0) < 0.1


def test_the_order_is_that_of_saved_states() -> None:
    samplers = ranks_on([0, 1], [7, 6, 7], 5, seed=3)
    assert train(samplers, 2) == [
        12,
        9,
        8,
        11,
        2,
        4,
        14,
        18,
        13,
        19,
        1,
        7,
        0,
        10,
        3,
        6,
        15,
        5,
        16,
        17,
    ]


def test_on_one_node_the_order_does_not_depend_on_the_ranks() -> None:
    one, three = ranks_on([0], [50, 50], 6), ranks_on([0, 0, 0], [50, 50], 2)
    for _ in range(5):
        assert sorted(train(one, 1)) == sorted(train(three, 1))


def test_a_state_without_blocks_goes_on_with_them_but_not_the_reverse() -> None:
    plain = [ShardedSampler(100, 0, 1, 8)]
    used = train(plain, 3)
    blocked = resumed(ranks_on([0, 1], [50, 50]), plain)
    used += train(blocked, 2)
    with pytest.raises(OptionError, match="mid-epoch by a sampler with blocks"):
        resumed(plain, blocked)
    assert sorted(used + train(blocked, 1000)) == [*range(100)]
    assert resumed(plain, blocked)[0].epoch == 1


def test_weights_draw_the_same_samples_and_a_short_epoch_uses_few_blocks() -> None:
    weights = np.arange(100.0)
    first = ranks_on([0, 1], [50, 50], weights=weights, draws=150)
    drawn = train(first, 4)
    drawn += train(resumed(ranks_on([0, 1, 2], [50, 50], weights=weights, draws=150), first), 99)
    assert sorted(drawn) == sorted(ShardedSampler(100, 0, 1, 1, weights=weights, draws=150))
    short = train(ranks_on([0], [5000], draws=40), 99)
    assert len(set(short)) == 40
    assert len({sample // 5 for sample in short}) <= 12


def test_other_shards_are_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    before = ranks_on([0], [50, 50])
    train(before, 2)
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        after = resumed(ranks_on([0], [30, 70]), before)
    assert "shards have changed" in caplog.text
    assert len(set(train(after, 99))) == 92


@pytest.mark.parametrize(
    ("blocks", "options", "message"),
    [
        (Blocks([5]), {}, "have 5 samples, but the sampler has 10"),
        (Blocks([10], nodes=[0]), {}, "1 entries for 2 ranks"),
        (Blocks([10]), {"balance": "speed"}, "not supported with blocks on several nodes"),
    ],
)
def test_what_does_not_fit_is_refused(blocks: Blocks, options: Any, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        ShardedSampler(10, 0, 2, 2, blocks=blocks, **options)
