"""Faster ranks get more of each step, and the steps stay those of equal shares."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from thread_members import run_elastic_members, run_members

from hpc_dl import world
from hpc_dl.comm import Choice, Communicator, run_threads
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.data import ShardedSampler, permutation
from hpc_dl.data.sampling import speed
from hpc_dl.data.sampling.batch_split import Balance, Division, parse_balance
from hpc_dl.errors import OptionError
from hpc_dl.world.state import World, _thread_worlds

pytestmark = pytest.mark.system


SPEEDS = st.lists(st.floats(0.01, 100), min_size=1, max_size=9)


@given(SPEEDS, st.integers(1, 8), st.integers(1, 9), st.integers(0, 40), st.integers(1, 200))
def test_the_last_rank_is_ready_as_soon_as_the_limits_allow(
    speeds: list[float], multiple: int, smallest: int, largest: int, units: int
) -> None:
    balance, samples = Balance(multiple, smallest, largest), units * multiple
    try:
        balance.check(samples, len(speeds))
    except OptionError:
        assume(False)
    shares = balance.divide(samples, np.array(speeds))
    assert sum(shares) == samples
    assert all(share % multiple == 0 and share >= smallest for share in shares)
    assert not largest or max(shares) <= largest
    ends = [share / pace for share, pace in zip(shares, speeds, strict=True)]
    last = int(np.argmax(ends))
    if shares[last] - multiple >= smallest:  # No other rank could take over any of its samples.
        for rank, share in enumerate(shares):
            more = share + multiple
            if rank != last and (not largest or more <= largest):
                assert more / speeds[rank] >= ends[last] * (1 - 1e-9)


@given(st.lists(st.integers(1, 9), min_size=1, max_size=6), st.integers(1, 3), st.data())
def test_a_step_is_divided_in_proportion_to_the_shares(
    extra: list[int], least: int, data: Any
) -> None:
    shares = tuple(least + n for n in extra)
    division = Division(0, len(shares), sum(shares), "uneven", shares=shares, least=least)
    samples = data.draw(st.integers(0, sum(shares)))
    parts = [division.part(samples, rank) for rank in range(len(shares))]
    assert sorted(number for part in parts for number in part) == list(range(samples))
    assert all(len(part) <= share for part, share in zip(parts, shares, strict=True))
    assert min(map(len, parts)) >= min(least, samples // len(shares))
    if samples == sum(shares):
        assert tuple(map(len, parts)) == shares


class Training(NamedTuple):
    """What a rank was trained on."""

    batches: list[list[int]]
    weights: list[float]
    state: dict[str, Any]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> threading.local:
    """Set the time of each rank by hand."""
    now = threading.local()
    monkeypatch.setattr(speed, "compute_clock", lambda: now.seconds)
    return now


def train(
    clock: threading.local,
    paces: list[float],
    samples: int = 4000,
    steps: int | None = None,
    noise: float = 0.0,
    ahead: int = 0,
    state: dict[str, Any] | None = None,
    more: Callable[[int, int], float] = lambda rank, step: 0.0,
    **options: Any,
) -> list[Training]:
    """Train for an epoch, or some steps of it, on ranks of these speeds.

    Args:
        more: returns the seconds that a rank needs in a step beside those for its samples.
    """

    def on_rank(comm: Communicator) -> Training:
        clock.seconds, random = 0.0, np.random.default_rng(comm.rank)
        world.init_framework(comm)
        try:
            given = {"batch_size": 16, "balance": "speed", **options}
            sampler = ShardedSampler(samples, comm.rank, comm.size, **given)
            if state is not None:
                sampler.load_state_dict(state)
            found = Training([], [], {})
            for batch in sampler.count(Ahead(sampler, ahead)):
                found.batches.append(batch)
                found.weights.append(sampler.weight)
                seconds = len(batch) / paces[comm.rank] + more(comm.rank, len(found.batches))
                clock.seconds += seconds * (1 + noise * random.normal())
                if steps == len(found.batches):
                    break
            return found._replace(state=sampler.state_dict())
        finally:
            world.shutdown()

    return run_threads(len(paces), on_rank)


class Ahead:
    """A loader that reads so many batches ahead."""

    def __init__(self, sampler: ShardedSampler, ahead: int):
        self._sampler, self._ahead = sampler, ahead

    def __iter__(self) -> Iterator[list[int]]:
        read: deque[list[int]] = deque()
        for batch in self._sampler.batches:
            read.append(batch)
            if len(read) > self._ahead:
                yield read.popleft()
        yield from read


def lengths(trained: list[Training]) -> list[tuple[int, ...]]:
    """Return how many samples each rank had, step by step."""
    return list(zip(*([len(b) for b in one.batches] for one in trained), strict=True))


@pytest.mark.parametrize("ahead", [0, 3])
def test_shares_follow_the_speeds_and_each_sample_comes_once(
    clock: threading.local, ahead: int
) -> None:
    trained = train(clock, [5, 5, 5, 1], ahead=ahead)
    sizes = lengths(trained)
    first = sizes.index((20, 20, 20, 4))
    assert first <= speed.FIRST + ahead + 1
    assert set(sizes[:first]) == {(16, 16, 16, 16)}
    assert set(sizes[first:-1]) == {(20, 20, 20, 4)}
    assert [sum(step) for step in sizes] == [64] * 62 + [32]
    for number, step in enumerate(sizes):
        assert [one.weights[number] for one in trained] == [4 * n / sum(step) for n in step]
        seen = {sample for one in trained for sample in one.batches[number]}
        assert seen == {*permutation(4000, 0)[64 * number : 64 * (number + 1)].tolist()}


def test_shares_of_equal_ranks_do_not_change(clock: threading.local) -> None:
    trained = train(clock, [1, 1, 1], samples=48 * 400, noise=0.1)
    assert set(lengths(trained)) == {(16, 16, 16)}


@pytest.mark.parametrize(("fixed", "noise"), [(0, 0.1), (200, 0.0), (200, 0.03), (2000, 0.03)])
def test_shares_are_equal_again_after_a_disturbance(
    clock: threading.local, fixed: float, noise: float
) -> None:
    """Also where most of a step takes as long with any number of samples."""

    def more(rank: int, step: int) -> float:
        return fixed + (0.7 * (fixed + 64) if rank and step <= speed.FIRST else 0)

    sizes = lengths(train(clock, [1, 1], 128 * 120, noise=noise, more=more, batch_size=64))
    assert sizes[speed.FIRST + 1][0] > 70
    assert set(sizes[60:]) == {(64, 64)}


def test_shares_do_not_chase_time_that_no_samples_cause(clock: threading.local) -> None:
    trained = train(clock, [1, 1], 128 * 200, more=lambda r, _: 2000 + 200 * r, batch_size=64)
    assert max(first for first, _ in lengths(trained)) <= 72


def test_a_slow_rank_keeps_fewer_samples_where_steps_have_a_fixed_part(
    clock: threading.local,
) -> None:
    trained = train(clock, [4, 1], 128 * 150, noise=0.03, more=lambda *_: 30, batch_size=64)
    assert all(96 <= first <= 108 for first, _ in lengths(trained)[60:])


def test_two_changes_reach_the_best_shares_where_all_of_a_rank_is_slow(
    clock: threading.local,
) -> None:
    """Then also its fixed part is, and shares in proportion to the speeds approach them slowly."""
    trained = train(clock, [4, 1], 128 * 40, more=lambda r, _: 32 / (4, 1)[r], batch_size=64)
    assert set(lengths(trained)[2 * speed.FIRST + 4 :]) == {(122, 6)}


def test_shares_follow_a_change_of_speed_late_in_a_run(clock: threading.local) -> None:
    def more(rank: int, step: int) -> float:
        return 64 * (rank == 1 and step >= 100)

    sizes = lengths(train(clock, [1, 1], 128 * 130, more=more, batch_size=64))
    assert sizes[99] == (64, 64)
    assert all(first > 80 for first, _ in sizes[118:])


def test_unequal_shares_follow_a_small_change_at_the_next_exchange(clock: threading.local) -> None:
    def more(rank: int, step: int) -> float:
        return 8 * (rank == 1 and step > 40)

    sizes = lengths(train(clock, [4, 1], 128 * 60, more=more, batch_size=64))
    assert sizes[39] == (103, 25)
    assert all(second <= 21 for _, second in sizes[41 + speed.FIRST :])


@pytest.mark.parametrize("together", [2, 4, 8])
def test_steps_that_are_counted_together_are_timed_often_enough(
    clock: threading.local, caplog: pytest.LogCaptureFixture, together: int
) -> None:
    def on_rank(comm: Communicator) -> set[int]:
        clock.seconds, random, sizes = 0.0, np.random.default_rng(comm.rank), set()
        world.init_framework(comm)
        try:
            sampler = ShardedSampler(128 * 1000, comm.rank, comm.size, 64, balance="speed")
            for _ in range(100):
                sizes.add(sampler.own_batch_size)
                clock.seconds += together * sampler.own_batch_size * (1 + 0.08 * random.normal())
                sampler.advance(together)
            return sizes
        finally:
            world.shutdown()

    assert run_threads(2, on_rank) == [{64}, {64}]
    assert "no steps could be timed" not in caplog.text


def test_a_run_that_was_stopped_goes_on_with_other_ranks(clock: threading.local) -> None:
    before = train(clock, [4, 1], steps=30)
    assert lengths(before)[-1] == (26, 6)
    assert before[0].state == before[1].state
    after = train(clock, [1, 2, 1], state=before[0].state)
    assert lengths(after)[20] == (12, 24, 12)
    seen = [sample for one in before + after for batch in one.batches for sample in batch]
    assert sorted(seen) == list(range(4000))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"balance": "sped"}, "unknown balance 'sped'; valid: speed; did you mean 'speed'"),
        ({"balance": "speed:most=3"}, "unknown option 'most'.*largest, multiple_of, smallest"),
        ({"balance": "speed:largest=15"}, "32 samples, but 2 ranks with 1 to 15 each"),
        ({"balance": "speed:smallest=17"}, "32 samples, but 2 ranks with 17 to 32 each"),
        ({"balance": "speed:multiple_of=5"}, "32 samples, which is not a multiple of 5"),
        ({"balance": "speed:multiple_of=0"}, "multiple_of and smallest must be at least 1"),
        ({"balance": "speed:multiple_of=a"}, "multiple_of='a': give a int"),
        ({"balance": 3}, "balance=3: expected a string"),
    ],
)
def test_a_balance_that_cannot_be_is_refused(
    clock: threading.local, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(OptionError, match=message):
        train(clock, [1, 1], **options)


def test_only_the_ranks_of_a_job_can_measure_their_speeds(clock: threading.local) -> None:
    with pytest.raises(OptionError, match=r"for rank 0 of 2, and init\(\) has not been"):
        ShardedSampler(96, 0, 2, 8, balance="speed")


def test_later_shares_are_not_known(clock: threading.local) -> None:
    def on_rank(comm: Communicator) -> None:
        world.init_framework(comm)
        try:
            sampler = ShardedSampler(96, comm.rank, comm.size, 8, balance="speed")
            with pytest.raises(OptionError, match=r"iterate over sampler\.batches"):
                sampler.rest()
        finally:
            world.shutdown()

    run_threads(2, on_rank)


def begin_world_of_thread(comm: Communicator) -> None:
    """Not by ``init``, after which an error of any thread would end the whole process."""
    _thread_worlds.world = World(comm, Choice("tcp", "a test"), None)


def test_ranks_that_may_change_are_refused() -> None:
    def on_rank(comm: ElasticCommunicator, member: Member) -> None:
        begin_world_of_thread(comm)
        with pytest.raises(OptionError, match=r"in an elastic job.*without --elastic"):
            ShardedSampler(96, comm.rank, comm.size, 8, balance="speed")

    run_elastic_members(2, on_rank)


@pytest.mark.parametrize("servers", [0, 1])
def test_workers_of_separate_servers_are_refused(servers: int) -> None:
    def on_rank(comm: Communicator, member: Member) -> None:
        begin_world_of_thread(comm)
        refused = pytest.raises(OptionError, match=r"with separate servers.*without --servers")
        with refused if servers else nullcontext():
            ShardedSampler(96, comm.rank, comm.size, 8, balance="speed")

    run_members(2, on_rank, servers)


def test_no_balance() -> None:
    assert parse_balance(None) is None
