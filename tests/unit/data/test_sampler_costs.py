"""With ``costs``, the ranks get equal loads of the same global batches; a ``budget`` caps them."""

import heapq
import json
import tracemalloc
from collections import Counter
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from thread_members import run_elastic_members

from hpc_dl.comm import Communicator, run_threads
from hpc_dl.data import Blocks, PackedDataset, PackedLoader, ShardedSampler
from hpc_dl.data.sampling import costs as by_cost
from hpc_dl.data.sampling import partition
from hpc_dl.errors import OptionError
from hpc_dl.training.skip_list import SkipList
from unit.data.test_packed_reader import numbered
from unit.data.test_sampler_balance import begin_world_of_thread
from unit.data.test_sampler_elastic import EVENT, Job

pytestmark = pytest.mark.system


COSTS = st.lists(st.integers(0, 12), min_size=1, max_size=50)
SIZES = st.integers(1, 5)
REMAINDERS = st.sampled_from(["uneven", "drop", "pad"])
#: Either way of sizing batches. No sample of `COSTS` exceeds the budget.
BATCHING = st.one_of(
    st.fixed_dictionaries({"batch_size": st.integers(1, 5)}),
    st.fixed_dictionaries({"batch_size": st.integers(6, 13), "global_batch": st.just(True)}),
    st.fixed_dictionaries({"budget": st.integers(12, 50)}),
)
seeded = settings(derandomize=True, max_examples=40, deadline=None)
#: The batch and the weight of each rank in one step.
Step = list[tuple[list[int], float]]


def log_normal(count: int, sigma: float = 0.5) -> np.ndarray:
    return np.ceil(50 * np.random.default_rng(0).lognormal(0, sigma, count))


def job(costs: Any, size: int, /, nodes: int = 0, **options: Any) -> list[ShardedSampler]:
    n = len(costs)
    if nodes:
        options["blocks"] = Blocks([n // 2, n - n // 2], 2, 2, [r % nodes for r in range(size)])
    return [ShardedSampler(n, r, size, **{"costs": costs, **options}) for r in range(size)]


def train(samplers: list[ShardedSampler], most: int | None = None) -> list[Step]:
    """Run the rest of an epoch, with loaders that prefetch all of it."""
    loops = [sampler.count(list(iter(sampler.batches))) for sampler in samplers]
    steps: list[Step] = []
    while len(steps) != most:
        batches = [next(loop, None) for loop in loops]
        if batches[0] is None:
            assert batches == [None] * len(loops)
            break
        steps.append([(b, s.weight) for b, s in zip(batches, samplers, strict=True) if b])
    return steps


def trained(steps: list[Step]) -> list[list[int]]:
    return [sorted(i for batch, weight in step if weight for i in batch) for step in steps]


def waiting(steps: list[Step], costs: np.ndarray) -> float:
    loads = np.array([[costs[batch].sum() for batch, _ in step] for step in steps])
    return 1 - loads.mean(1).sum() / loads.max(1).sum()


def check_weights(steps: list[Step], size: int) -> None:
    """The mean over the ranks of the weighted mean losses is the mean of the global batch."""
    for step, samples in zip(steps, trained(steps), strict=True):
        mean = sum(weight * np.mean(np.sqrt(batch)) for batch, weight in step) / size
        assert mean == pytest.approx(np.mean(np.sqrt(samples)))


@seeded
@given(COSTS, SIZES, st.integers(1, 6), REMAINDERS, st.integers(0, 3), st.booleans())
def test_the_global_batches_and_the_loss_are_those_without_costs(
    costs: list[int], size: int, batch_size: int, remainder: str, nodes: int, weighted: bool
) -> None:
    options = {"batch_size": batch_size, "remainder": remainder, "nodes": nodes}
    options |= {"weights": np.arange(len(costs)) + 1, "draws": 23} if weighted else {}
    samplers, plain = job(costs, size, **options), job(costs, size, costs=None, **options)
    for _ in range(2):
        lengths = sum(map(len, samplers)), [len(sampler.batches) for sampler in samplers]
        steps, expected = train(samplers), train(plain)
        assert trained(steps) == trained(expected)
        assert lengths == (sum(map(len, trained(steps))), [len(s.batches) for s in plain])
        check_weights(steps, size)
        for node in range(nodes):  # Each node reads the samples that it would without costs.
            own, without = ([step[node::nodes] for step in x] for x in (steps, expected))
            assert trained(own) == trained(without)


@seeded
@given(COSTS, SIZES, st.integers(12, 60), REMAINDERS, st.integers(0, 3))
def test_a_budget_holds_and_all_ranks_take_every_step(
    costs: list[int], size: int, budget: int, remainder: str, nodes: int
) -> None:
    samplers = job(costs, size, nodes, budget=budget, remainder=remainder)
    for epoch in range(2):
        lengths = {x for s in samplers for x in (s.steps, len(s.batches), s.batches.left)}
        steps = train(samplers)
        assert lengths == {len(steps)}
        assert {(s.epoch, s.step) for s in samplers} == {(epoch + 1, 0)}
        assert all(len(step) == size for step in steps)
        assert all(sum(costs[i] for i in batch) <= budget for batch, _ in chain(*steps))
        check_weights(steps, size)
        used, once = Counter(chain(*trained(steps))), Counter(range(len(costs)))
        assert (once - used).total() < (size if remainder == "drop" else 1)
        assert (used - once).total() < (size if remainder == "pad" else 1)
        if budget >= 2 * max(costs) and len(costs) >= size and nodes < 2:
            assert used == once
            assert all(weight for _, weight in chain(*steps))


@seeded
@given(COSTS, SIZES, SIZES, BATCHING, st.integers(1, 6), st.integers(0, 2))
def test_resuming_is_exact_and_uses_each_sample_once_on_any_size(
    costs: list[int], size: int, other: int, batching: dict, stop: int, nodes: int
) -> None:
    batching = {**batching, "remainder": "uneven"}
    whole, stopped = (job(costs, size, nodes, **batching) for _ in range(2))
    expected = train(whole)
    before = expected[:stop]
    for _ in islice(stopped[0].count(stopped[0].batches), stop):  # also in an epoch's last step
        state = json.loads(json.dumps(stopped[0].state_dict()))
    same, resized = (job(costs, ranks, nodes, **batching) for ranks in (size, other))
    for sampler in (*same, *resized):
        sampler.load_state_dict(state)
    assert same[0].step == len(before)
    assert before + train(same) == expected
    assert train(same) == train(whole)
    assert sorted(chain(*trained(before + train(resized)))) == [*range(len(costs))]


@seeded
@given(COSTS, SIZES, BATCHING, st.lists(st.tuples(EVENT, st.integers(0, 9)), max_size=12))
def test_an_elastic_job_uses_each_sample_once(
    costs: list[int], size: int, batching: dict, events: list[tuple[str, int]]
) -> None:
    batching = {"batch_size": 3} if "global_batch" in batching else batching
    batching = {**batching, "remainder": "uneven"}
    ranks, used, epoch = Job(size, samples=len(costs), costs=costs, **batching), Counter[int](), 0
    while epoch < 2:
        before = dict(ranks.samplers)
        event, which = events.pop() if events else ("", 0)
        samples = ranks.step(event, which)
        if samples is None:
            epoch += 1
            continue
        if "lost" in event and event != "lost after" and len(before) > 1:
            del before[list(before)[which % len(before)]]
        # The highest ranks come last, and their batches of weight 0 have one sample each.
        used.update(samples[: len(samples) - sum(not s._weight for s in before.values())])
    used.update(next(iter(ranks.samplers.values())).state_dict().get("returned", ()))
    assert used == Counter(2 * [*range(len(costs))])


@pytest.mark.parametrize("batching", [{"batch_size": 4}, {"budget": 300}])
@pytest.mark.parametrize("steps", [3, None])
def test_the_samples_of_a_lost_worker_are_taken_over(batching: dict, steps: int | None) -> None:
    samplers = job(log_normal(90), 3, **batching)
    before = train(samplers, steps)
    used = [i for n, step in enumerate(before) for b, _ in step[: 3 if n < 2 else 2] for i in b]
    for rank, sampler in enumerate(samplers[:2]):
        sampler.reshard(rank, 2, {2: 2})
    assert sorted(chain(used, *trained(train(samplers[:2])))) == [*range(90)]


@pytest.mark.parametrize("batching", [{"batch_size": 4}, {"budget": 300}])
def test_a_rollback_names_and_drops_the_blamed_batch(batching: dict) -> None:
    samplers = job(log_normal(90), 3, **batching)
    lists, start = [SkipList() for _ in samplers], samplers[0].state_dict()
    for sampler, skip_list in zip(samplers, lists, strict=True):
        sampler.use_skip_list(skip_list, "sampler")
    steps = train(samplers)
    span, samples = lists[0].counted[2]
    assert sorted(samples(None)) == trained(steps)[2]
    assert [samples(rank) for rank in range(3)] == [batch for batch, _ in steps[2]]
    for sampler, skip_list in zip(samplers, lists, strict=True):
        skip_list.spans.append(span)
        sampler.load_state_dict(start)
    assert train(samplers) == steps[:2] + steps[3:]


@pytest.mark.parametrize("batching", [{"batch_size": 4}, {"budget": 300}])
def test_steps_can_be_counted_without_a_loop(batching: dict) -> None:
    steps = train(job(log_normal(90), 3, **batching))
    sampler = job(log_normal(90), 3, **batching)[1]
    assert sampler.advance(2) == sum(map(len, trained(steps)[:2]))
    assert sampler.next_batch_size == sampler.own_batch_size == len(steps[2][1][0])
    sampler.advance()
    assert sampler.step == 3
    with pytest.raises(OptionError, match="known only inside"):  # It would be one step late.
        _ = sampler.weight
    for _ in range(3):
        list(sampler.batches)
    with pytest.raises(OptionError, match="no step was counted"):
        sampler.state_dict()


def test_a_rank_without_a_sample_repeats_one_with_weight_0(
    caplog: pytest.LogCaptureFixture,
) -> None:
    steps = train(job([5, 5, 5], 2, budget=5, shuffle=False))
    assert steps == [[([0], 1), ([1], 1)], [([2], 2), ([2], 0)]]
    assert caplog.text.count("sampler.weight == 0") == 1


@pytest.mark.parametrize("size", [8, 64])
def test_ranks_wait_under_two_percent_and_fill_their_budget(size: int) -> None:
    costs = log_normal(size * 8 * 3)
    assert waiting(train(job(costs, size, batch_size=8)), costs) < 0.02
    steps = train(job(costs, size, budget=450))[:-1]
    assert waiting(steps, costs) < 0.02
    assert np.mean([costs[batch].sum() for batch, _ in chain(*steps)]) > 0.95 * 450


@pytest.mark.parametrize("is_worst", [False, True])
def test_dealing_to_8192_ranks_sorts_a_bounded_number_of_times(
    is_worst: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs, sorts, argsort = log_normal(8 * 8192), [], np.argsort
    if is_worst:  # One rank takes all small samples, one per round.
        costs[:8191] += 1e9
    monkeypatch.setattr(np, "argsort", lambda x, **k: sorts.append(len(x)) or argsort(x, **k))
    loads = np.bincount(partition.deal(costs, 8192), costs)
    assert sum(sorts) < 10 * len(costs)
    heap = [0.0] * 8192
    for cost in sorted(costs.tolist(), reverse=True):
        heapq.heapreplace(heap, heap[0] + cost)
    assert loads.max() <= partition.load_bound(costs, 8192) == max(heap)
    assert is_worst or max(loads.mean(), costs.max()) > 0.98 * loads.max()


@pytest.mark.parametrize("batching", [{"batch_size": 8}, {"budget": 600}])
def test_a_step_neither_plans_nor_shuffles_the_epoch(
    batching: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    sampler = ShardedSampler(100_000, 1, 4, costs=log_normal(100_000), **batching)
    calls, length, shuffle = Counter[str](), by_cost.Dealer.length, sampler._epoch_order
    monkeypatch.setattr(by_cost.Dealer, "length", lambda *x: calls.update("l") or length(*x))
    monkeypatch.setattr(sampler, "_epoch_order", lambda x: calls.update("s") or shuffle(x))
    for _ in zip(range(10), sampler.count(sampler.batches), strict=False):
        sampler.state_dict()
    assert calls == {"l": 10, "s": 1}


def test_the_costs_are_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(by_cost, "CHUNK", 1000)
    costs = np.ones(1_000_000, np.uint8)
    tracemalloc.start()
    ShardedSampler(len(costs), 0, 1, costs=costs, budget=8)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < costs.nbytes


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"costs": [1, -1, 1]}, r"costs\[1\] is -1"),
        ({"costs": [1, 1, np.nan]}, r"costs\[2\] is nan"),
        ({"costs": [np.inf, 1, 1]}, r"costs\[0\] is inf"),
        ({"costs": [1, 1]}, "2 entries for 3 samples"),
        ({"costs": [[1], [1], [1]]}, r"shape \(3, 1\)"),
        ({"costs": [[1], [1, 2], 1]}, "cannot be read as an array"),
        ({"costs": ["1", "2", "3"]}, "dtype <U1"),
        ({"costs": len}, "dtype object"),
        ({"batch_size": None}, "needs batch_size, or costs and budget"),
        ({"costs": None, "budget": 5, "batch_size": None}, "budget=5 needs costs"),
        ({"budget": 5}, "budget=5 and batch_size=2 both"),
        ({"budget": 5, "batch_size": None, "global_batch": True}, "and global_batch=True both"),
        ({"budget": 2.5, "batch_size": None}, "sample 1 costs 3, which exceeds budget=2.5"),
        *(
            ({"budget": x, "batch_size": None}, "finite, positive")
            for x in (0, np.nan, np.inf, "5")
        ),
        ({"balance": "speed"}, "balance=speed is not supported with costs"),
    ],
)
def test_bad_input_is_refused(options: dict, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        ShardedSampler(3, 0, 1, **{"batch_size": 2, "costs": [1, 3, 2], **options})


def test_single_indices_and_other_batches_are_refused() -> None:
    def sampler() -> ShardedSampler:
        return ShardedSampler(4, 0, 1, costs=[2] * 4, budget=4)

    for read in (list, ShardedSampler.rest):
        with pytest.raises(OptionError, match=r"not supported with costs.*batch_sampler"):
            read(sampler())
    for count, found in ((1, "1"), (3, "more")):
        with pytest.raises(OptionError, match=f"has {found} batches, but its sampler has 2"):
            list(sampler().count([[0]] * count))


def test_other_costs_than_those_of_the_checkpoint_are_refused() -> None:
    def sampler(costs: Any, **options: Any) -> ShardedSampler:
        return ShardedSampler(3, 0, 1, costs=costs, **(options or {"batch_size": 1}))

    state = sampler([0, 2, 3]).state_dict()
    with pytest.raises(OptionError, match="saved by a sampler with other costs"):
        sampler([0, 3, 2]).load_state_dict(state)
    sampler(np.array([-0.0, 2, 3], np.float32), budget=9).load_state_dict(state)
    sampler(None).load_state_dict(state)
    assert "costs" not in sampler(None).state_dict()
    sampler([0, 2, 3]).load_state_dict(sampler(None).state_dict())


@pytest.mark.parametrize("last", [{"costs": [1, 2, 4]}, {"budget": 6}])
def test_costs_that_differ_between_ranks_are_refused_on_all(last: dict) -> None:
    def on_rank(comm: Communicator) -> None:
        begin_world_of_thread(comm)
        options = {"costs": [1, 2, 3], "budget": 5}
        ShardedSampler(3, comm.rank, 3, **options)
        if comm.rank == 0:  # A sampler of one rank waits for no other.
            ShardedSampler(3, 0, 1, **options)
        with pytest.raises(OptionError, match=r"rank 2 has costs with the digest .* but rank 0"):
            ShardedSampler(3, comm.rank, 3, **options | (last if comm.rank == 2 else {}))

    run_threads(3, on_rank)


def test_the_ranks_of_an_elastic_job_compare_their_costs() -> None:
    def on_rank(comm: Communicator, member: object) -> None:
        begin_world_of_thread(comm)
        ShardedSampler(2, comm.rank, 2, 1, costs=[1, 2])
        with pytest.raises(OptionError, match="rank 1 has costs"):
            ShardedSampler(2, comm.rank, 2, 1, costs=[1, comm.rank])

    run_elastic_members(2, on_rank)


def test_nodes_of_one_rank_are_told_that_they_cannot_balance(
    caplog: pytest.LogCaptureFixture,
) -> None:
    job([1] * 8, 4, nodes=2, batch_size=1)
    assert not caplog.text
    job([1] * 8, 4, nodes=4, batch_size=1)
    assert caplog.text.count("every node has one rank") == 1


@pytest.mark.parametrize("batching", [{"batch_size": 4}, {"budget": 20}])
def test_a_packed_dataset_is_read_by_cost(batching: dict, tmp_path: Path) -> None:
    data, costs, used = PackedDataset(numbered(tmp_path)), np.arange(50) % 9 + 1, []

    def on_rank(comm: Communicator) -> None:
        begin_world_of_thread(comm)
        sampler = data.sampler(costs=costs, **batching)
        expected = list(sampler.batches)
        found = [batch["n"].tolist() for batch in sampler.count(PackedLoader(data, sampler))]
        assert found == expected
        used.extend(chain(*found))

    run_threads(2, on_rank)
    assert sorted(used) == [*range(50)]
