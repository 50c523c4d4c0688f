"""Which rank is found to be slow, from the times of their steps, and the file that says so."""

from pathlib import Path

import pytest

from hpc_dl.observe import step_times as record
from hpc_dl.observe.stragglers import (
    COMPARISONS,
    SlowRank,
    SlowRankWatch,
    Suspect,
    find_late,
    find_slow_link,
    is_bound_by_links,
    separate_waiting,
)
from hpc_dl.tracing import StepTimes

pytestmark = pytest.mark.system


#: A step of 100 ms on a rank that waits for no other: data, compute, reduction.
USUAL = StepTimes(1, 0.01, 0.07, 0.02)
HOSTS = ("a", "a", "b", "b", "c", "c")


def job(**late: StepTimes) -> list[StepTimes]:
    """Return the steps of six ranks, of which some, as ``r2``, are late, and the others wait."""
    ranks = [late.get(f"r{rank}", USUAL) for rank in range(6)]
    longest = max(t.total for t in ranks)
    return [t._replace(waiting=longest - t.total) for t in ranks]


@pytest.mark.parametrize(
    ("part", "cause"), [("data", "data"), ("compute", "processor"), ("checkpoint", "disk")]
)
def test_the_last_rank_is_found_with_the_part_that_is_longer(part: str, cause: str) -> None:
    late = USUAL._replace(**{part: getattr(USUAL, part) + 0.1})
    found = find_late(job(r3=late), HOSTS)
    assert found is not None
    assert found == Suspect(3, cause, pytest.approx(2.0))


def test_equal_ranks_and_short_delays_are_no_reason() -> None:
    assert find_late(job(), HOSTS) is None
    assert find_late(job(r1=USUAL._replace(compute=0.08)), HOSTS) is None
    assert find_late([USUAL], ("a",)) is None
    assert find_late([StepTimes()] * 2, ("a", "b")) is None


def test_a_host_is_slow_if_all_its_ranks_are() -> None:
    hot = USUAL._replace(compute=0.2)
    found = find_late(job(r2=hot, r3=hot._replace(compute=0.21)), HOSTS)
    assert found is not None
    assert found.rank == 3
    assert found.whole_host


def test_a_slow_link_is_found_among_three_and_only_if_it_matters() -> None:
    bound = [USUAL._replace(reduction=0.2)] * 6
    links = [0.01, 0, 0.05, 0, 0.01, 0]
    assert is_bound_by_links(bound)
    assert not is_bound_by_links([USUAL._replace(reduction=0.01)])
    found = find_slow_link(bound, links)
    assert found is not None
    assert found.rank == 2
    assert found.cause == "network"
    assert find_slow_link([USUAL] * 6, links) is None
    assert find_slow_link(bound, [0.01, 0, 0.05, 0, 0, 0]) is None
    assert find_slow_link(bound, [0.01, 0, 0.012, 0, 0.01, 0]) is None


def test_ranks_wait_for_the_last_also_where_nothing_tells_when_they_come() -> None:
    agreed = separate_waiting([StepTimes(1, 0, 1, 2, 3), StepTimes(1, 0, 3, 2, 1)])
    assert [(t.reduction, t.waiting) for t in agreed] == [(2, 3), (2, 1)]
    over_horovod = separate_waiting([StepTimes(1, 0, 3, 1), StepTimes(1, 0, 1, 3)])
    assert [(t.reduction, t.waiting) for t in over_horovod] == [(1, 0), (1, 2)]


def test_a_rank_is_named_when_slowness_lasts_and_until_it_is_over() -> None:
    watch, slow, other = SlowRankWatch(HOSTS), Suspect(1, "data", 2.0), Suspect(2, "data", 2.0)
    found = [slow, other, slow, None, *[slow] * COMPARISONS, None, slow, *[None] * COMPARISONS]
    changes = [(when, watch.slow) for when, x in enumerate(found) if watch.update(x, float(when))]
    named = SlowRank(1, "a", "data", 2.0, since=4.0)
    assert changes == [(3 + COMPARISONS, named), (len(found) - 1, None)]
    assert "rank 1 on a has been a straggler since 1970-01-01" in named.describe()
    assert "slow data loading; steps take 2.0 times as long" in named.describe()


def test_the_file_has_each_rank_and_survives_a_line_that_was_cut_off(tmp_path: Path) -> None:
    assert record.read(tmp_path) == []
    assert record.read_last(tmp_path) is None
    slow = SlowRank(1, "b", "network", 1.5, 10.0, whole_host=True)
    first = record.Line(20.0, 5, 5, (USUAL, USUAL._replace(data=0.5)), None, ("a", "b"))
    second = first._replace(time=30.0, step=9, steps=4, slow=slow, hosts=())
    record.append(tmp_path, first)
    record.append(tmp_path, second)
    with (tmp_path / record.FILE).open("a") as file:
        file.write(second.to_json()[:50] + "\n")
    assert record.read(tmp_path) == [first, second._replace(hosts=("a", "b"))]
    assert record.read_last(tmp_path) == second
    record.append(tmp_path / "missing", first)
