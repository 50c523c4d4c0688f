"""The ranks of a Slurm step learn the node of rank 0 on the first listed node."""

import socket
import time
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from hpc_dl.cluster.framework_variables import StepMeeting
from hpc_dl.cluster.step_meeting import meet
from hpc_dl.errors import LaunchError
from hpc_dl.launch.ports import free_port

pytestmark = pytest.mark.system

#: The threads here stand for processes, which share no cache.
attend = meet.__wrapped__


def parts(node_of_rank: str) -> list[StepMeeting]:
    """Return each rank's part in a meeting, given one letter for the node of each."""
    common = (tuple(sorted(set(node_of_rank))), "127.0.0.1", free_port(), "7.0", len(node_of_rank))
    return [
        StepMeeting(*common, rank, node_of_rank[:rank].count(node), node)
        for rank, node in enumerate(node_of_rank)
    ]


def start(ranks: list[StepMeeting]) -> list[Future[str]]:
    with ThreadPoolExecutor(len(ranks)) as pool:
        return [pool.submit(attend, rank) for rank in ranks]


@pytest.fixture(autouse=True)
def _limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPC_DL_START_TIMEOUT", "60")


@pytest.fixture
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPC_DL_START_TIMEOUT", "1")


@pytest.mark.parametrize("node_of_rank", ["aabb", "bbaa", "cabab"])
def test_all_ranks_learn_the_node(node_of_rank: str) -> None:
    ranks = parts(node_of_rank)[::-1]  # Rank 0 comes last.
    assert {rank.result() for rank in start(ranks)} == {node_of_rank[0]}


def test_a_rank_may_begin_its_next_program_before_another_has_arrived() -> None:
    def run_two_programs(rank: StepMeeting) -> list[str]:
        time.sleep(0.3 * (rank.rank == 2))
        return [attend(rank), attend(rank)]

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(run_two_programs, parts("bac"))) == [["b", "b"]] * 3


@pytest.mark.usefixtures("_impatient")
@pytest.mark.parametrize("absent", [0, 2])
def test_the_host_names_a_rank_that_is_absent_or_of_another_step(absent: int) -> None:
    ranks = parts("bac")
    ranks[absent] = ranks[absent]._replace(start="7.1")
    results = start(ranks)
    with pytest.raises(LaunchError, match=f"rank {absent} did not arrive"):
        results[1].result()
    with pytest.raises(LaunchError, match="set MASTER_ADDR"):
        results[absent].result()


def test_nobody_waits_for_a_node_without_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    lookups = []

    def fail(name: str) -> str:
        lookups.append(name)
        raise socket.gaierror(socket.EAI_NONAME, "unknown name")

    monkeypatch.setattr(socket, "gethostbyname", fail)
    for rank in parts("ba"):
        with pytest.raises(LaunchError, match="unknown name"):
            attend(rank)
    assert len(lookups) == 2
