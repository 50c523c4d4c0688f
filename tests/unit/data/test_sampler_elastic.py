"""Each sample is used once in an epoch, whatever ranks are lost and join meanwhile."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Literal

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpc_dl.data import ShardedSampler
from hpc_dl.errors import OptionError

#: What happens in a step: a rank is lost before or after its gradients are in it, or one joins.
EVENT = st.sampled_from(["", "", "", "lost", "lost after", "joins", "lost and joins"])
EPOCHS = 3


class Job:
    """Samplers of ranks that take steps together, of which some are lost and others join."""

    def __init__(self, size: int, **options: Any):
        self.options, self.next_number = options, 0
        self.samplers: dict[int, ShardedSampler] = {}
        self.loops: dict[int, Iterator[list[int]]] = {}
        for rank in range(size):
            self._start(rank, size)
            self.samplers[rank].follow_members(range(size), rank)

    def _start(self, rank: int, size: int) -> int:
        number, self.next_number = self.next_number, self.next_number + 1
        self.samplers[number] = ShardedSampler(rank=rank, size=size, **self.options)
        return number

    def step(self, event: str, which: int) -> list[int] | None:
        """Return the samples that the model was trained on; None: the epoch is over."""
        for number, sampler in self.samplers.items():
            if number not in self.loops:
                self.loops[number] = sampler.count(sampler.batches)
        batches = {number: next(loop, None) for number, loop in self.loops.items()}
        if None in batches.values():
            assert set(map(str, batches.values())) == {"None"}
            self.loops.clear()
            return None
        trained = list(batches)
        if "lost" in event and len(trained) > 1:
            lost = trained[which % len(trained)]
            del self.samplers[lost], self.loops[lost]
            if event != "lost after":
                del batches[lost]
                trained.remove(lost)
        self._follow(trained)
        if "joins" in event and not next(iter(self.samplers.values())).at_epoch_end:
            self._join()
        return [sample for batch in batches.values() if batch for sample in batch]

    def _follow(self, trained: list[int]) -> None:
        for number, sampler in self.samplers.items():
            sampler.follow_members(tuple(self.samplers), number, trained)

    def _join(self) -> None:
        first, size = next(iter(self.samplers.values())), len(self.samplers)
        number = self._start(size + 1, size + 2)  # there may be fewer when it joins
        self.samplers[number].follow_members([*range(-size - 1, 0), number], number)
        self._follow([])
        self.samplers[number].load_state_dict(first.state_dict())


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.integers(1, 60),
    st.integers(1, 5),
    st.integers(1, 7),
    st.lists(st.tuples(EVENT, st.integers(0, 9)), max_size=40),
    st.sampled_from([None, "uneven", "drop", "pad"]),
)
def test_each_sample_is_used_once_in_an_epoch(
    n: int,
    size: int,
    batch_size: int,
    events: list[tuple[str, int]],
    remainder: Literal["uneven", "drop", "pad"] | None,
) -> None:
    job = Job(size, samples=n, batch_size=batch_size, remainder=remainder)
    events, used, epoch, largest = list(events), Counter[int](), 0, size
    while epoch < EPOCHS:
        samples = job.step(*(events.pop() if events else ("", 0)))
        largest = max(largest, len(job.samplers))
        if samples is None:
            epoch += 1
        else:
            used.update(samples)
        positions = {str(sampler.state_dict()) for sampler in job.samplers.values()}
        assert len(positions) == 1
    missing = sum(max(0, EPOCHS - used[i]) for i in range(n))
    extra = sum(max(0, used[i] - EPOCHS) for i in range(n))
    changes = 40
    if remainder == "uneven":
        assert extra == 0
        assert missing < largest  # too few for all ranks at the end of the last epoch
    elif remainder == "drop":
        assert extra == 0
        assert missing <= (largest - 1) * (EPOCHS + changes)
    else:
        assert missing == 0


def test_an_epoch_goes_on_with_samples_of_a_lost_rank_and_those_that_were_too_few() -> None:
    job = Job(3, samples=8, batch_size=2, remainder="uneven")
    first, second = job.step("lost", 0), job.step("", 0)
    assert first is not None
    assert second is not None
    assert sorted(first + second) == [*range(8)]


@given(st.integers(5, 60), st.integers(5, 12), st.integers(1, 5), st.integers(1, 5))
def test_a_global_batch_stays_when_ranks_are_lost_and_weights_average_over_samples(
    n: int, batch: int, before: int, after: int
) -> None:
    values = np.random.default_rng(0).normal(size=n)
    members, numbers = range(before), range(after)
    options: dict[str, Any] = {"shuffle": False, "global_batch": True, "remainder": "uneven"}
    samplers = [ShardedSampler(n, rank, before, batch, **options) for rank in members]
    for number, sampler in enumerate(samplers):
        sampler.follow_members(members, number)
    if after <= before:
        samplers = samplers[:after]
        for number, sampler in enumerate(samplers):
            sampler.follow_members(numbers, number, members)
    batches = [next(iter(sampler.batches), []) for sampler in samplers]
    size = len(samplers)
    first = range(min(n, batch) if n >= size else 0)
    assert sorted(sample for own in batches for sample in own) == list(first)
    samplers = [sampler for sampler in samplers if sampler.advance()]
    means = [values[own].mean() * s.weight for own, s in zip(batches, samplers, strict=True)]
    np.testing.assert_allclose(np.mean(means), values[: min(n, batch)].mean())


def test_a_loader_that_does_not_ask_for_the_samples_again_is_an_error() -> None:
    sampler = ShardedSampler(20, 0, 2, 2)
    sampler.follow_members([0, 1], 0)
    with pytest.raises(OptionError, match="pass a reusable iterable"):
        next(sampler.count(iter(sampler.batches)))
    loop = sampler.count(list(sampler.batches))
    next(loop)
    sampler.follow_members([0], 0, [0])
    with pytest.raises(OptionError, match="without asking its sampler"):
        next(loop)


@pytest.mark.parametrize("remainder", ["drop", "pad"])
@pytest.mark.parametrize(("size", "batch"), [(4, 11), (3, 4), (2, 6)])
def test_ranks_have_equally_many_steps_with_a_global_batch_that_they_do_not_divide(
    size: int, batch: int, remainder: Literal["drop", "pad"]
) -> None:
    for n in range(size, 40):
        samplers = [
            ShardedSampler(n, rank, size, batch, remainder=remainder, global_batch=True)
            for rank in range(size)
        ]
        batches = [list(sampler.count(sampler.batches)) for sampler in samplers]
        assert [len(own) for own in batches] == [samplers[0].steps] * size
        assert {(sampler.epoch, sampler.step) for sampler in samplers} == {(1, 0)}
        used = [sample for own in batches for one in own for sample in one]
        assert abs(len(used) - n) < size
        assert len(set(used)) == min(n, len(used))
