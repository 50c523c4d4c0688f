"""Links between hosts are timed seldom enough, and also while a rank is lost."""

from functools import partial

import pytest
from elastic_ranks import KillingJob

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.sync.step_monitor import DEFAULT_SECONDS, ProbeSchedule, time_links
from hpc_dl.world import Group

pytestmark = pytest.mark.system


def time_on_four_hosts(comm: ElasticCommunicator, member: Member) -> tuple[int, float]:
    seconds = time_links(Group(comm), [0, 1, 2, 3], 1 << 12)
    return comm.size, seconds


def test_a_rank_is_lost_at_any_point() -> None:
    job = partial(KillingJob, 4, time_on_four_hosts, 1)
    undisturbed = job()
    results = undisturbed.run()
    assert len(results) == 4
    assert all(seconds > 0 for _, seconds in results.values())
    for last in range(1, undisturbed.reached + 1):
        assert job(last).run().keys() >= {0, 2, 3}


def probed(seconds, on_links, healthy=True):
    """Return the comparisons at which four hosts, with two ranks each, time their links."""
    schedule, found = ProbeSchedule(), []
    for number, waited in enumerate(on_links):
        if schedule.is_due(waited):
            schedule.record([seconds, 0.0] * 4, waited, healthy)
            found.append(number)
    return found


@pytest.mark.parametrize("seconds", [0.001, 0.03, 0.085, 0.34, 8.0])
def test_healthy_links_are_timed_for_at_most_a_hundredth_of_the_time(seconds):
    found = probed(seconds, [1.0] * 1000)
    assert len(found) > 1
    assert (len(found) - 1) * 2 * seconds <= 0.01 * 1000 * DEFAULT_SECONDS


def test_fast_links_and_suspected_ones_are_timed_at_each_comparison():
    assert probed(0.03, [1.0] * 4) == probed(8.0, [1.0] * 4, healthy=False) == [0, 1, 2, 3]


def test_links_are_timed_at_once_when_steps_wait_longer_for_them():
    assert probed(8.0, [1.0, 1.1, 0.9, 1.5, 1.5]) == [0, 3]
