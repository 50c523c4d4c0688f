"""A rank of an elastic job is lost while a Checkpointer opens its folder, restores or stops."""

import itertools
import shutil
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from elastic_ranks import Job, kill
from thread_members import MemberKilled

from hpc_dl.checkpoint import Checkpointer, Interrupted, Store
from hpc_dl.checkpoint.ranks.coordination import Ranks, RanksOverMessages
from hpc_dl.checkpoint.storage import directory as run_folder
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import CheckpointError, OptionError, TooFewRanksError
from hpc_dl.world import elastic, membership

pytestmark = pytest.mark.system

SAMPLES, BATCH = 30, 2


class Model:
    """Counts how often each sample was used."""

    def __init__(self, comm: ElasticCommunicator):
        self.comm, self.seen = comm, np.zeros(SAMPLES)

    def state_dict(self) -> dict[str, Any]:
        return {"seen": self.seen}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self.seen[:] = self.comm.broadcast(
            saved["seen"].copy()
        )  # All ranks must get here, or none.

    def train(self, checkpoint: Checkpointer, steps: int | None = None) -> int | None:
        """Train to the end of the epoch, or for some steps; return what ``restore`` did."""
        sampler = ShardedSampler(SAMPLES, self.comm.rank, self.comm.size, BATCH)
        done = checkpoint.track(model=self, sampler=sampler).restore()
        batches = itertools.islice(sampler.count(sampler.batches), steps)
        for step, batch in enumerate(batches, (done or 0) + 1):
            self.seen += self.comm.allreduce(np.bincount(batch, minlength=SAMPLES).astype(float))
            checkpoint.step(step)
        return done


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the first step of three ranks."""
    folder = tmp_path_factory.mktemp("saved")

    def work(comm: ElasticCommunicator, member: Member) -> None:
        with Checkpointer(folder, every_steps=1) as checkpoint:
            Model(comm).train(checkpoint, steps=1)

    Job(3, work, "numpy").run()
    return folder


def kill_at_message(checkpoint: Checkpointer, member: Member, last: int) -> None:
    """Kill a rank when it is about to send its message of this number, from 1."""
    ranks, numbers = checkpoint._session.ranks, itertools.count(1)
    assert isinstance(ranks, RanksOverMessages)
    send = ranks._send
    ranks._send = lambda *what: kill(member) if next(numbers) == last else send(*what)  # type: ignore[method-assign, assignment]


# The ranks look for checkpoints, verify one, read it, compare names, and load it. Each time the
# first rank sends two messages, so that one of the others may go on, and these send one.
@pytest.mark.slow
@pytest.mark.parametrize(("lost", "message"), [(0, 2), (0, 6), (0, 8), (0, 10), (1, 2), (1, 5)])
def test_the_others_restore_if_a_rank_is_lost_meanwhile(
    saved: Path, tmp_path: Path, lost: int, message: int
) -> None:
    folder = shutil.copytree(saved, tmp_path / "run")

    def work(comm: ElasticCommunicator, member: Member) -> tuple[int | None, list[float]]:
        model = Model(comm)
        with Checkpointer(folder, every_steps=100) as checkpoint:
            if member.number == lost:
                kill_at_message(checkpoint, member, message)
            return model.train(checkpoint), model.seen.tolist()

    left = {0, 1, 2} - {lost}
    assert Job(3, work, "numpy").run() == dict.fromkeys(left, (1, [1.0] * SAMPLES))


def test_a_loss_does_not_hide_that_a_checkpoint_cannot_be_loaded(
    saved: Path, tmp_path: Path
) -> None:
    folder = shutil.copytree(saved, tmp_path / "run")

    def work(comm: ElasticCommunicator, member: Member) -> None:
        with Checkpointer(folder) as checkpoint:
            if member.number == 0:
                kill_at_message(checkpoint, member, 10)
            with pytest.raises(CheckpointError, match="create the same objects"):
                checkpoint.restore()

    assert set(Job(3, work, "numpy").run()) == {1, 2}


def with_copies(folder: Path, member: Member) -> Checkpointer:
    node = folder / str(member.number)
    return Checkpointer(folder / "all", node_local=node, redundancy="partner")


@pytest.mark.parametrize("when", ["before", "first open", "second open"])
def test_too_few_nodes_for_copies_are_left_when_the_folder_is_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, when: str
) -> None:
    members, open_level = dict[int, Member](), run_folder.open_level

    def lose_the_second(node_local: Any, redundancy: Any, shared: Store, ranks: Ranks) -> Any:
        if (ranks.rank, ranks.size) == (1, 2):
            kill(members[1])
        return open_level(node_local, redundancy, shared, ranks)

    def work(comm: ElasticCommunicator, member: Member) -> None:
        members[member.number] = member
        if (member.number, when) == (1, "before"):
            kill(member)
        comm.barrier()
        with with_copies(tmp_path, member) as checkpoint:
            if member.number == 2:
                kill(member)
            comm.barrier()
            checkpoint.save(1)

    monkeypatch.setattr(run_folder, "open_level", lose_the_second)
    assert set(Job(3 if when == "second open" else 2, work, "numpy").run()) == {0}
    assert [entry.step for entry in Store(tmp_path / "all").contents().complete] == [1]
    assert "redundancy is disabled" in caplog.text


def test_a_job_that_begins_with_too_few_nodes_for_copies_is_refused(tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="needs at least 2 nodes"):
        Job(1, lambda comm, member: with_copies(tmp_path, member), "numpy").run()


def need_all_ranks(monkeypatch: pytest.MonkeyPatch, ranks: int, timeout: str) -> None:
    """Let a job wait so many seconds for lost ranks; undo what its function and its end leave."""
    monkeypatch.setenv("HPC_DL_ELASTIC", f"{ranks}:{ranks}")
    monkeypatch.setenv("HPC_DL_ELASTIC_TIMEOUT", timeout)
    monkeypatch.setattr(elastic, "_functions", [])
    monkeypatch.setattr(Interrupted, "raised", False)


def test_too_few_ranks_save_the_same_step_if_one_notices_the_loss_a_step_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    need_all_ranks(monkeypatch, 3, "0.01")
    have_committed = threading.Barrier(3, timeout=30)

    def work(comm: ElasticCommunicator, member: Member) -> str:
        @elastic.run
        def train(state: Any) -> None:
            while True:
                state.step += 1
                state.commit()
                if state.step == 2:
                    have_committed.wait()
                    if member.number == 2:
                        kill(member)
                    if member.number == 0:
                        comm.barrier()  # which notices the loss
                checkpoint.step(state.step)

        state = elastic.ObjectState(step=0)
        checkpoint = with_copies(tmp_path, member).track(state=state)
        with pytest.raises(Interrupted) as end, checkpoint:
            train(state)
        return end.value.message.partition(" as ")[0]

    assert Job(3, work, "numpy").run() == dict.fromkeys((0, 1), "saved at step 2")
    assert [entry.step for entry in Store(tmp_path / "all").contents().complete] == [2]


class Clock(threading.local):
    """Each rank has its own, and a hundred seconds pass whenever it sleeps."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    time = monotonic

    def sleep(self, seconds: float) -> None:
        self.now += 100


@pytest.mark.parametrize("ranks", [3, 4], ids=["alone", "and another is lost"])
def test_too_few_ranks_save_also_if_one_has_joined_while_they_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ranks: int
) -> None:
    """The new one has no state yet, and ends alone; the others do not begin to wait anew."""
    need_all_ranks(monkeypatch, ranks, "1000")
    clock, have_stepped = Clock(), threading.Barrier(ranks, timeout=30)
    for module in (elastic, membership):
        monkeypatch.setattr(module, "time", clock)

    def work(comm: ElasticCommunicator, member: Member) -> str:
        @elastic.run
        def train(state: Any) -> None:
            while True:
                state.step += 1
                state.commit()
                checkpoint.step(state.step)
                if state.step == 2:
                    have_stepped.wait()
                    if member.number in (1, 2):
                        kill(member)
                    assert member.wait(lambda: len(member.view.lost) == 2, 30)
                    if member.number == 0:
                        job.start()
                    assert member.wait(lambda: bool(member.view.waiting), 30)

        if (ranks, member.number) == (4, 3):
            clock.sleep = lambda seconds: kill(member)
        state = elastic.ObjectState(step=0)
        checkpoint = Checkpointer(tmp_path).track(state=state)
        with pytest.raises((Interrupted, TooFewRanksError)) as end, checkpoint:
            train(state)
        if end.type is TooFewRanksError and member._closed:
            raise MemberKilled  # A process that withdraws has ended by now.
        assert clock.now < 2000
        return end.type.__name__

    job = Job(ranks, work, "numpy")
    assert job.run() == {0: "Interrupted"}
    assert [entry.step for entry in Store(tmp_path).contents().complete] == [2]
