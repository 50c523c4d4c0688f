"""By default, each sample counts once, and a loop that would be wrong gets an error."""

import itertools
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from hpc_dl import world
from hpc_dl.core.step_clock import StepClock
from hpc_dl.data import ShardedSampler, permutation
from hpc_dl.errors import OptionError
from hpc_dl.training import omissions, samplers


def job(samples: int, size: int, batch: int, **options: Any) -> list[ShardedSampler]:
    return [ShardedSampler(samples, rank, size, batch, **options) for rank in range(size)]


@pytest.mark.parametrize("size", range(2, 6))
@pytest.mark.parametrize("per_step", range(5, 17))
def test_the_last_steps_are_spread_as_far_as_the_batch_size_allows(
    size: int, per_step: int
) -> None:
    for samples in range(1, 50):
        ranks = job(samples, size, per_step, global_batch=True)
        steps = list(zip(*(rank.batches for rank in ranks), strict=True))
        assert len(steps) == ranks[0].steps == -(-samples // per_step)
        lengths = [len(batch) for step in steps for batch in step]
        assert min(lengths) >= max(1, min(2, samples // len(lengths)))
        assert max(lengths) <= -(-per_step // size)
        order = permutation(samples, 0).tolist()
        padded = [order[place % samples] for place in range(sum(lengths))]
        assert [sample for step in steps for batch in step for sample in batch] == padded
        assert (len(padded) == samples) == (samples >= len(lengths))
        last = ranks[-1]
        for done, step in enumerate(steps):  # The rest is cut alike from every position.
            assert list(last.batches) == [x[-1] for x in steps[done:]]
            assert (last.step, last.next_batch_size) == (done, len(step[-1]))
            assert last.advance() == sum(map(len, step))
            assert last.weight == len(step[-1]) * size / sum(map(len, step))
        assert last.epoch == 1


@pytest.mark.parametrize("samples", range(24, 37))
def test_a_loader_that_cuts_single_indices_agrees_with_the_position(samples: int) -> None:
    trained = []
    for sampler in job(samples, 3, 4):
        assert -(-len(sampler) // 4) == sampler.steps
        indices = list(sampler)
        assert len(indices) == len(sampler)
        while indices:
            assert sampler.rest().tolist() == indices
            trained += indices[:4]
            del indices[:4]
            sampler.advance()
        assert sampler.epoch == 1
    assert set(trained) == set(range(samples))
    assert len(trained) == (27 if samples in (25, 26) else samples)


def test_an_unshuffled_sampler_asks_for_a_remainder_instead_of_padding() -> None:
    for samples, batch in ((7, 1), (1, 4)):
        with pytest.raises(OptionError, match="remainder='uneven'"):
            job(samples, 2, batch, shuffle=False)
        job(samples, 2, batch, shuffle=False, remainder="uneven")
    job(8, 2, 1, shuffle=False)
    first, second = job(9, 2, 4, shuffle=False)
    with pytest.raises(OptionError, match=r"batch_sampler=sampler\.batches"):
        list(first)
    assert list(first.batches) == [[0, 1], [4, 5, 6]]
    assert list(second.batches) == [[2, 3], [7, 8]]


def test_an_unshuffled_sampler_pads_once_the_ranks_have_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sampler = ShardedSampler(4, 2, 4, 1, shuffle=False)
    sampler.follow_members(range(4), 2)
    sampler.follow_members(range(3), 2, range(3))
    assert list(sampler.batches) == [[2], [1]]
    group = SimpleNamespace(elastic=True, is_new=True)
    monkeypatch.setattr(world, "is_initialized", lambda: True)
    monkeypatch.setattr(world, "current", lambda: SimpleNamespace(group=group))
    assert list(ShardedSampler(4, 2, 3, 1, shuffle=False).batches) == [[2], [1]]


@pytest.fixture
def reduce(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that reports an average of gradients."""
    clock = StepClock()
    monkeypatch.setattr("hpc_dl.data.sampling.sampler.clock", clock)
    monkeypatch.setattr(omissions, "reported", {})
    return lambda: clock.end_step(time.perf_counter())


def by_costs(size: int = 2, **options: Any) -> ShardedSampler:
    return ShardedSampler(40, 0, size, costs=range(1, 41), **(options or {"batch_size": 2}))


def loop(sampler: ShardedSampler) -> Iterator[list[int]]:
    return sampler.count(sampler.batches)


@pytest.mark.parametrize("options", [{"batch_size": 2}, {"budget": 60}])
def test_a_loop_that_ignores_the_weight_is_refused(options: dict[str, Any], reduce: Any) -> None:
    with pytest.raises(OptionError, match=r"loss \* loader\.sampler\.weight.*check_weight=False"):
        [reduce() for _ in loop(by_costs(**options))]
    advanced = by_costs(**options)
    with pytest.raises(OptionError, match="without weights"):
        [(reduce(), advanced.advance()) for _ in advanced.batches]


def test_loops_that_need_no_weight_or_apply_it_pass(reduce: Any) -> None:
    weighted = by_costs()
    assert len([(weighted.weight, reduce()) for _ in loop(weighted)]) == 10
    assert len([(samplers.note_sample_count(), reduce()) for _ in loop(by_costs())]) == 10
    assert len([reduce() for _ in loop(by_costs(batch_size=2, check_weight=False))]) == 10
    assert len([reduce() for _ in loop(by_costs(size=1))]) == 20


def test_a_validation_by_costs_needs_no_weight(reduce: Any) -> None:
    validation = by_costs()
    for batches in (2, 2, 6, 10):
        assert len(list(itertools.islice(loop(validation), batches))) == batches
        reduce()
    kept = loop(validation)
    for _ in loop(ShardedSampler(20, 0, 2, 2)):
        reduce()
        assert next(kept)


def test_training_after_set_epoch_has_discarded_the_position_is_refused(reduce: Any) -> None:
    training, validation = job(20, 2, 2)
    for sampler in (training, validation):
        sampler.load_state_dict({**sampler.state_dict(), "epoch": 2})
        sampler.set_epoch(0)
    assert len(list(loop(validation))) == 5
    with pytest.raises(OptionError, match=r"range\(sampler\.epoch, epochs\)"):
        [reduce() for _ in loop(training)]
    training.load_state_dict({**training.state_dict(), "epoch": 2, "consumed": 0})
    training.set_epoch(2)
    assert len([reduce() for _ in loop(training)]) == 5
