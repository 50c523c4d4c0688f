"""All ranks make the same number of equal steps, and together those of a single rank."""

from itertools import islice
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_dl.data import ArrayImages, Blocks
from hpc_dl.errors import OptionError
from hpc_dl.jobs.training import TrainingPlan
from hpc_dl.jobs.training import membership as elastic
from hpc_dl.jobs.training.schedule import WarmupSteps

pytestmark = pytest.mark.system


def images(n: int) -> ArrayImages:
    """Make images whose label is their number."""
    return ArrayImages(np.zeros((n, 1, 1, 1), np.float32), np.arange(n), max(n, 1))


def plans(n: int, size: int, batch_size: int, most_steps: int | None = None) -> list[TrainingPlan]:
    return [
        TrainingPlan(images(n), images(n), rank, size, 2, batch_size, seed=5, most_steps=most_steps)
        for rank in range(size)
    ]


@given(st.integers(1, 60), st.integers(1, 5), st.integers(1, 20), st.none() | st.integers(1, 9))
def test_all_ranks_have_equal_steps(
    n: int, size: int, batch_size: int, most_steps: int | None
) -> None:
    if n < size:
        return
    cut = [list(plan.training_batches(epoch=1)) for plan in plans(n, size, batch_size, most_steps)]
    lengths = [[len(batch.labels) for batch in mine] for mine in cut]
    plan = plans(n, size, batch_size, most_steps)[0]
    assert lengths == [lengths[0]] * size
    assert len(lengths[0]) == plan.steps
    plan.sampler.set_epoch(1)
    assert [length * size for length in lengths[0]] == [
        plan.sampler.advance() for _ in range(plan.steps)
    ]


def test_a_step_has_the_same_images_for_any_number_of_ranks() -> None:
    """n ranks with batches of b images train on those of one rank with batches of n b."""
    steps = {
        size: [
            {int(label) for batch in step for label in batch.labels}
            for step in zip(
                *(plan.all_training_batches() for plan in plans(48, size, 12 // size)), strict=True
            )
        ]
        for size in (1, 2, 3, 4)
    }
    assert steps[2] == steps[1]
    assert steps[3] == steps[1]
    assert steps[4] == steps[1]
    assert len(steps[1]) == 8


def trained_on(plans: list[TrainingPlan], steps: int | None = None) -> list[int]:
    """Return the images of the next steps, or of all that are left, in their global order."""
    streams = [islice(plan.all_training_batches(), steps) for plan in plans]
    return [
        int(label)
        for batches in zip(*streams, strict=True)
        for batch in batches
        for label in batch.labels
    ]


def stopped_after(steps: int, plans: list[TrainingPlan]) -> dict[str, Any]:
    for plan in plans:
        for _ in range(steps):
            plan.sampler.advance()
    return plans[-1].sampler.state_dict()


@pytest.mark.slow
@given(st.integers(5, 60), st.integers(1, 5), st.integers(1, 9), st.data())
def test_a_resumed_plan_has_the_remaining_batches(
    n: int, size: int, batch_size: int, data: st.DataObject
) -> None:
    most_steps = data.draw(st.none() | st.integers(1, 4))
    undisturbed = trained_on(plans(n, size, batch_size, most_steps))
    stop = data.draw(st.integers(0, 2 * plans(n, size, batch_size, most_steps)[0].steps))
    first = trained_on(plans(n, size, batch_size, most_steps), stop)
    state = stopped_after(stop, plans(n, size, batch_size, most_steps))
    resumed = plans(n, size, batch_size, most_steps)
    for plan in resumed:
        plan.sampler.load_state_dict(state)
    assert first + trained_on(resumed) == undisturbed


@given(st.integers(0, 8), st.sampled_from([1, 2, 3, 4]), st.sampled_from([1, 2, 3, 4]))
def test_a_plan_resumes_on_other_ranks(stop: int, before: int, after: int) -> None:
    """A step of 12 images has the same ones on 1, 2, 3 and 4 ranks."""
    undisturbed = trained_on(plans(48, 1, 12))
    state = stopped_after(stop, plans(48, before, 12 // before))
    resumed = plans(48, after, 12 // after)
    for plan in resumed:
        plan.sampler.load_state_dict(state)
    assert trained_on(resumed) == undisturbed[12 * stop :]


@pytest.mark.parametrize(("n", "sizes"), [(9, [4]), (10, [4, 1]), (3, [1]), (11, [4, 1])])
def test_a_last_batch_of_one_image_is_left_out_where_batches_are_normalised(
    n: int, sizes: list[int]
) -> None:
    for smallest, expected in ((1, sizes), (2, sizes[:1])):
        plan = TrainingPlan(images(n), None, 0, 2, 1, 4, 0, smallest_batch=smallest)
        assert [len(batch.labels) for batch in plan.training_batches(0)] == expected


@given(st.integers(1, 40), st.integers(1, 5))
def test_each_image_is_tested_once(n: int, size: int) -> None:
    if n < size:
        return
    tested = [
        int(label)
        for plan in plans(n, size, 7)
        for batch in plan.test_batches()
        for label in batch.labels
    ]
    assert sorted(tested) == list(range(n))


def test_no_test_images_give_no_test_batches() -> None:
    assert list(TrainingPlan(images(3), None, 0, 1, 1, 1, 0).test_batches()) == []


def test_more_ranks_than_images_are_refused() -> None:
    with pytest.raises(OptionError, match="3 images are too few for 4 ranks"):
        plans(3, 4, 1)


@given(st.integers(1, 500), st.data())
def test_the_learning_rate_rises_then_falls(steps: int, data: st.DataObject) -> None:
    warmup = data.draw(st.integers(0, steps // 3))
    start = data.draw(st.floats(0.01, 1))
    factors = [WarmupSteps(steps, warmup, start)(step) for step in range(steps)]
    rise, fall = factors[:warmup], factors[warmup:]
    assert rise == sorted(rise)
    assert fall == sorted(fall, reverse=True)
    assert set(fall) <= {1.0, 0.1, 0.01, 0.001}
    assert min(factors) >= min(start, 0.001)
    if warmup:
        assert factors[0] == start


@pytest.mark.parametrize(("warmup", "start"), [(31, 0.5), (-1, 0.5), (3, 0), (3, 1.5)])
def test_an_invalid_warmup_is_refused(warmup: int, start: float) -> None:
    with pytest.raises(OptionError, match="first third of the run"):
        WarmupSteps(90, warmup, start)


def test_ranks_that_join_plan_as_the_first_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else their learning rates would differ; these follow the number of ranks."""
    monkeypatch.setattr(elastic, "planned_size", lambda size: 4)
    first, joined = (
        TrainingPlan(images(50), None, 0, size, 2, 4, seed=1, most_steps=3) for size in (4, 3)
    )
    assert (first.whole, first.planned_steps) == (joined.whole, joined.planned_steps) == (6, 3)
    for plan, number in ((first, 0), (joined, 7)):
        plan.follow_members((0, 5, 7), number)
        assert (plan.rate_factor, plan.size) == (0.75, 3)


def test_the_batch_of_a_step_and_the_learning_rate_stay_when_a_rank_is_lost() -> None:
    members, left = (0, 1, 2, 3), (0, 1, 3)
    job = [TrainingPlan(images(60), None, r, 4, 2, 4, seed=1, keeps_batch=True) for r in members]
    loops = [plan.counted_batches() for plan in job]
    for plan, number in zip(job, members, strict=True):
        plan.follow_members(members, number)
    first = [next(loop).labels for loop in loops]
    job = [job[number] for number in left]
    for plan, number in zip(job, left, strict=True):
        plan.follow_members(left, number, members)
        assert (plan.rate_factor, plan.size, plan.sampler.epoch) == (1.0, 3, 0)
    second = [next(loops[number]).labels for number in left]
    assert [len(own) for own in first + second] == [4, 4, 4, 4, 6, 5, 5]
    assert len({*np.concatenate(first + second)}) == 32
    means = [own.mean() * plan.sampler.weight for own, plan in zip(second, job, strict=True)]
    assert np.mean(means) == pytest.approx(np.concatenate(second).mean())


def test_images_of_a_rank_that_is_lost_in_a_test_are_tested_by_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    places = iter([(0, 2), (0, 1)])
    monkeypatch.setattr(elastic, "communicator", lambda: True)
    monkeypatch.setattr(elastic, "planned_size", lambda size: size)
    monkeypatch.setattr(elastic, "present", lambda rank, size: next(places))
    plan = TrainingPlan(images(10), images(10), 0, 2, 1, 4, seed=1)
    counted = plan.test_all(lambda batches: [sum(len(batch.labels) for batch in batches)])
    assert counted == [10]
    assert next(places, None) is None


@pytest.mark.parametrize("nodes", [[0, 0], [0, 1]])
def test_a_packed_set_is_resumed_with_balance_on_several_nodes(
    nodes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.data.sampling.sampler.check_world", lambda *_: None)

    def ranks(nodes: list[int], balance: str | None) -> list[TrainingPlan]:
        blocks = Blocks([20, 20], 5, 2, nodes)
        return [
            TrainingPlan(images(40), None, rank, 2, 1, 4, 5, balance=balance, blocks=blocks)
            for rank in range(2)
        ]

    before = ranks(nodes, None)
    used = [i for plan in before for i in next(plan.training_batches(0)).labels]
    before[0].sampler.advance()
    for plan in ranks([0, 1], "speed"):
        plan.sampler.load_state_dict(before[0].sampler.state_dict())
        used += [i for batch in plan.training_batches(0) for i in batch.labels]
    assert sorted(used) == [*range(40)]


@pytest.mark.parametrize("n", [48, 44])
def test_conversations_are_dealt_by_length_in_batches_of_the_same_sizes(n: int) -> None:
    lengths = np.random.default_rng(0).integers(1, 200, n)

    def steps(**options: Any) -> list[Any]:
        ranks = [
            TrainingPlan(images(n), None, r, 3, 1, 2, 5, accumulate=2, **options) for r in range(3)
        ]
        for plan in ranks:  # as in a checkpoint of a run without lengths
            plan.sampler.load_state_dict(plans(n, 3, 4)[0].sampler.state_dict())
        each = [[(x.labels, p.padded_lengths(2)) for x in p.counted_batches()] for p in ranks]
        return list(zip(*each, strict=True))

    longest = np.zeros(2)
    for dealt, plain in zip(steps(lengths=lengths), steps(), strict=True):
        assert sorted(i for x, _ in dealt for i in x) == sorted(i for x, _ in plain for i in x)
        for (own, padded), (without, uncut) in zip(dealt, plain, strict=True):
            assert (len(own), uncut) == (len(without), [None, None])
            for part, length in zip(np.array_split(own, 2), padded, strict=True):
                assert 0 <= length - lengths[part].max() < 16
        longest += [max(lengths[x].sum() for x, _ in step) for step in (dealt, plain)]
    assert longest[0] < longest[1]
