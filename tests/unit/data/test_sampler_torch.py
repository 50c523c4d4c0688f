"""The sampler under torch's DataLoader, which reads ahead."""

import inspect
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from sampler_resumed import SAMPLES, Batches, check_resumed
from torch.utils.data import DataLoader, Dataset

from hpc_dl.data import ShardedSampler
from hpc_dl.errors import OptionError

pytestmark = pytest.mark.system


def check(by_batches: bool, **options: Any) -> None:
    def train(sampler: ShardedSampler, steps: int | None) -> Batches:
        own = (
            {"batch_sampler": sampler.batches}
            if by_batches
            else {"sampler": sampler, "batch_size": sampler.batch_size}
        )
        loader: DataLoader[int] = DataLoader(range(SAMPLES), **own, **options)  # type: ignore[arg-type]
        trained: Batches = []
        while sampler.epoch < 2:
            for batch in sampler.count(loader):
                trained.append(batch.tolist())
                if len(trained) == steps:
                    return trained
        return trained

    check_resumed(train)


@pytest.mark.parametrize("by_batches", [True, False])
def test_without_workers(by_batches: bool) -> None:
    check(by_batches)


@pytest.mark.slow
def test_with_workers_that_read_ahead() -> None:
    """In a process of its own: this one may have threads, which workers must not be forked from."""
    code = """
from unit.data.test_sampler_torch import check, check_in_order
check_in_order()
check(True, num_workers=2, prefetch_factor=4, persistent_workers=True)
check(False, num_workers=1)
"""
    folder = Path(__file__).parents[2]
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            f"import sys; sys.path[:0] = {[str(folder), str(folder / 'support')]}{code}",
        ],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def check_in_order() -> None:
    """Check that a loader yields batches in order, although the first takes longest."""
    sampler = ShardedSampler(SAMPLES, 0, 1, 6, shuffle=False)
    loader: DataLoader[int] = DataLoader(
        SlowAtFirst(), batch_sampler=sampler.batches, num_workers=2, in_order=False
    )
    assert torch.cat(list(sampler.count(loader))).tolist() == list(range(SAMPLES))


class SlowAtFirst(Dataset[int]):
    """Numbers, of which the first takes longest."""

    def __getitem__(self, number: int) -> int:
        time.sleep(0.5 * (number == 0))
        return number


def test_a_loader_with_another_batch_size_is_refused() -> None:
    sampler = ShardedSampler(SAMPLES, 0, 1, 3)
    loader: DataLoader[int] = DataLoader(range(SAMPLES), 6, sampler=sampler)  # type: ignore[arg-type]
    with pytest.raises(OptionError, match="batch_size=6, but its sampler has 3"):
        next(sampler.count(loader))


@pytest.mark.parametrize(
    "batching", [{"batch_size": 3}, pytest.param({"budget": 12}, marks=pytest.mark.slow)]
)
def test_workers_that_prefetch_keep_each_batch_with_its_weight(batching: dict) -> None:
    costs = torch.arange(40) % 7 + 1
    sampler, expected = (ShardedSampler(40, 1, 2, costs=costs, **batching) for _ in range(2))
    loader = DataLoader(range(40), batch_sampler=sampler.batches, num_workers=1, prefetch_factor=4)  # type: ignore[arg-type]
    found = [(x.tolist(), sampler.weight, sampler.state_dict()) for x in sampler.count(loader)]
    loop = expected.count(expected.batches)
    assert found == [(x, expected.weight, expected.state_dict()) for x in loop]
    with pytest.raises(OptionError, match=r"with costs.*instead of batch_size"):
        next(sampler.count(DataLoader(range(40), 3, sampler=sampler)))  # type: ignore[arg-type]


@pytest.mark.parametrize("batches", [2, 3, 5])
def test_another_batch_sampler_is_pointed_to_costs_and_not_to_drop_last(batches: int) -> None:
    sampler = ShardedSampler(10, 0, 1, 3)
    with pytest.raises(OptionError, match="pass costs= and budget=") as raised:
        list(sampler.count(DataLoader(range(10), batch_sampler=[[0]] * batches)))  # type: ignore[arg-type]
    assert "drop_last" not in str(raised.value)
    sampler = ShardedSampler(10, 0, 1, 3)
    with pytest.raises(OptionError, match=r"without drop_last.*draws=9"):
        list(sampler.count(DataLoader(range(10), 3, sampler=sampler, drop_last=True)))  # type: ignore[arg-type]


class Seen:
    """Yields the batches of a loader, and begins its loop late, like ``tqdm``."""

    def __init__(self, loader: Any):
        self.loader = loader

    def __iter__(self) -> Iterator[Any]:
        yield from self.loader


@pytest.mark.parametrize("wrap", [lambda loader: loader, Seen])
@pytest.mark.parametrize("by_batches", [True, False])
def test_a_resumed_loop_does_not_change_random_numbers(by_batches: bool, wrap: Any) -> None:
    """Those of dropout, and of augmentation in this process."""

    def train(sampler: ShardedSampler, steps: int = 99) -> list[float]:
        own = (
            {"batch_sampler": sampler.batches}
            if by_batches
            else {"sampler": sampler, "batch_size": sampler.batch_size}
        )
        loader: DataLoader[Any] = DataLoader(Augmented(), **own)  # type: ignore[arg-type]
        drawn = list[float]()
        while sampler.epoch < 2:
            for batch in sampler.count(wrap(loader)):
                drawn += [*batch.tolist(), torch.rand(()).item()]
                steps -= 1
                if not steps:
                    return drawn
        return drawn

    def sampler() -> ShardedSampler:
        return ShardedSampler(SAMPLES, 0, 1, 5)

    torch.manual_seed(3)
    undisturbed = train(sampler())
    for stop in (2, 9, 12):
        torch.manual_seed(3)
        before, after = sampler(), sampler()
        first, generator = train(before, stop), torch.get_rng_state()
        torch.rand(7)
        after.load_state_dict(before.state_dict())
        torch.set_rng_state(generator)
        assert first + train(after) == undisturbed


class Augmented(Dataset[float]):
    """Samples that are random numbers."""

    def __getitem__(self, number: int) -> float:
        return torch.rand(()).item()

    def __len__(self) -> int:
        return SAMPLES


def test_count_is_a_generator_and_sees_the_loader_in_a_wrapper():
    class Progress:
        def __init__(self, iterable):
            self.iterable = iterable

        def __iter__(self):
            return iter(self.iterable)

    sampler = ShardedSampler(12, 0, 2, 2)
    generator = torch.Generator()
    loader = DataLoader(range(12), batch_sampler=sampler.batches, generator=generator)  # type: ignore[arg-type,var-annotated]
    sampler.advance()
    before = generator.get_state()
    counted = sampler.count(Progress(loader))
    assert inspect.isgenerator(counted)  # Keras accepts no other iterator.
    assert len(list(counted)) == 2
    assert torch.equal(generator.get_state(), before)
