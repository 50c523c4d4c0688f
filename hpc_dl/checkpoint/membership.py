"""The ranks of a job that goes on when some are lost and takes in others, for a `Checkpointer`."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Protocol, Self, TypeVar, runtime_checkable

import numpy as np

from hpc_dl.checkpoint.coordination import Ranks
from hpc_dl.checkpoint.tracked import TrackedObjects
from hpc_dl.comm import Communicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.errors import CheckpointError
from hpc_dl.world.group import Group, as_elastic
from hpc_dl.world.membership import enter_job, has_too_few, leaving_members, update_members

__all__ = ["ElasticRanks", "FixedRanks", "FollowsMembers"]

T = TypeVar("T")


@runtime_checkable
class FollowsMembers(Protocol):
    """An object that is told about each change of the ranks, such as a ``ShardedSampler``."""

    def follow_members(
        self, members: Sequence[int], own: int, trained: Collection[int] | None = None
    ) -> None:
        """Go on with these ranks.

        Args:
            members: the ranks, by numbers that they keep.
            own: that of this rank.
            trained: the ranks whose gradients are in the step that is complete; None: no step is.
        """


class FixedRanks:
    """The membership of a job that is not elastic: the no-op counterpart of `ElasticRanks`."""

    is_new = has_lost_ranks = change_is_due = False
    have_opened = changes_here = True

    def __init__(self, group: Group):
        self._group = group

    def open(self, call: Callable[[Communicator], T]) -> T:
        """Call ``call`` with the job's communicator."""
        return call(self._group.comm)

    def differs_from(self, ranks: Ranks) -> bool:
        """Return whether the job has shrunk, as one with parameter servers can."""
        return ranks.size != self._group.comm.size

    def is_interrupted(self, call: Callable[[], object]) -> bool:
        """Call ``call`` and return False; a rank failure propagates as an error."""
        call()
        return False

    def must_save_again(self, is_lost: bool) -> bool:
        """Return False: an aborted save is not repeated."""
        return False

    def latest(self, step: int) -> int:
        """Return ``step``, at which all ranks are."""
        return step

    def track(self, tracked: TrackedObjects, things: Iterable[object]) -> None:
        """Accept any objects."""

    def end_step(self, things: Iterable[object], step: int) -> None:
        """Do nothing: every rank contributes to every step."""

    def follow(self, things: Iterable[object]) -> None:
        """Do nothing: there are no membership changes to report."""

    def reshard(self, tracked: TrackedObjects) -> None:
        """Do nothing: shards stay where they are."""


class ElasticRanks:
    """The ranks, as they are after the last step that all of them have completed."""

    def __init__(self, comm: ElasticCommunicator):
        self.comm = comm
        self._opened_by: tuple[int, ...] = ()
        """Those that were there when ``open`` was called last."""
        self._steps = comm.confirmed_steps
        self.is_between_steps = True
        """Whether all ranks have the same weights now, and no gradients: others cannot join while
        these accumulate, or between two averages of local steps. The same on all ranks."""
        self._reduced = self.reduces_in_steps = False
        """Whether all ranks have reduced gradients in the last two steps, and so will in the next:
        with local steps they do not in each."""

    @classmethod
    def of(cls, comm: Communicator) -> Self | None:
        """Return the ranks of ``comm`` if it is elastic."""
        elastic = as_elastic(comm)
        return None if elastic is None else cls(elastic)

    @property
    def members(self) -> tuple[int, ...]:
        """Their numbers as members of the job, which are the same on all after the same calls."""
        members: tuple[int, ...] = self.comm.run(lambda: self.comm.agreed_members)
        return members

    def open(self, call: Callable[[Communicator], T]) -> T:
        """Make a call that prepares to save with the present ranks; all of them do so."""
        result = self.comm.complete(lambda: call(self.comm))
        self._opened_by = self.members
        return result

    @property
    def have_changed(self) -> bool:
        """Whether there are others than when ``open`` was called last."""
        return self.members != self._opened_by

    def differs_from(self, ranks: Ranks) -> bool:
        """Return `have_changed`; comparing sizes with ``ranks`` would miss a replaced rank."""
        return self.have_changed

    @property
    def is_new(self) -> bool:
        """Whether this rank was started later and has not been admitted yet."""
        return self.comm.is_new

    @property
    def has_lost_ranks(self) -> bool:
        """Whether any rank has failed so far."""
        return bool(self.comm.view().lost)

    def must_save_again(self, is_lost: bool) -> bool:
        """Return whether a rank failure aborted the last save on any rank. Collective."""
        return self.any_rank(is_lost)

    def any_rank(self, flag: bool) -> bool:
        """Tell whether a flag is set on any rank; all of them call this."""
        return bool(self.comm.allgather_into_array(np.array([flag], np.int64)).any())

    def latest(self, step: int) -> int:
        """Return the highest of the ranks' steps; all of them call this."""
        return int(self.comm.allgather_into_array(np.array([step], np.int64)).max())

    def last_saved(self, step: int | None) -> int | None:
        """Return the last step that any rank knows to be saved; all of them call this.

        Some learn later than others that a checkpoint is complete, and those that have joined since
        know of none.
        """
        latest = self.latest(-1 if step is None else step)
        return None if latest < 0 else latest

    def is_interrupted(self, call: Callable[[], object]) -> bool:
        """Make a call in which all ranks save or restore; tell whether one was lost meanwhile.

        Raises:
            CheckpointError: the call has failed for another reason.
        """
        lost, failure = False, None
        try:
            call()
        except PeerFailedError:
            lost = True
        except CheckpointError as error:
            failure = error
        if self.any_rank(lost):
            return True
        if failure is not None:
            raise failure
        return False

    @property
    def have_opened(self) -> bool:
        """Whether ``open`` was called on this rank."""
        return bool(self._opened_by)

    # --- objects that follow the ranks -------------------------------------------------

    def track(self, tracked: TrackedObjects, things: Iterable[object]) -> None:
        """Check that a new rank could receive the tracked state, and `begin` with ``things``."""
        tracked.check_whole()
        self.begin(things)

    def reshard(self, tracked: TrackedObjects) -> None:
        """Redistribute sharded state over the current ranks, before they save it."""
        tracked.follow_ranks()

    def begin(self, things: Iterable[object]) -> None:
        """Tell objects who the ranks are."""
        members, number = self.members, self.comm.member.number
        earlier = list[tuple[int, ...]]()
        if self.comm.is_new:  # As it will be; the numbers of the others do not matter yet.
            members = tuple(range(-self.comm.size, 0))
            members = (*members[: self.comm.rank], number, *members[self.comm.rank + 1 :])
        elif not self.comm.confirmed_steps:  # Some may be lost since an object was made for all.
            lost = self.comm.view().lost
            earlier = [tuple(sorted({*members, *lost[first:]})) for first in range(len(lost))]
        for thing in things:
            if isinstance(thing, FollowsMembers):
                for ranks in (*earlier, members):
                    thing.follow_members(ranks, number)

    def end_step(self, things: Iterable[object], step: int | None = None) -> None:
        """Note the end of a step, and tell objects whose gradients are in it."""
        if step is not None:
            self.comm.steps = step
        steps, before = self.comm.confirmed_steps, self._steps
        self.reduces_in_steps = self._reduced and steps != before
        self._steps, self._reduced = steps, steps != before
        self.is_between_steps = self._reduced or not steps
        # Without such steps the script reduces its gradients by itself.
        trained = self.comm.contributors if steps else self.members
        self.follow(things, trained if self.is_between_steps else None)

    def follow(self, things: Iterable[object], trained: Collection[int] | None = None) -> None:
        """Tell objects who is left; ``trained`` is as for ``follow_members``."""
        for thing in things:
            if isinstance(thing, FollowsMembers):
                thing.follow_members(self.members, self.comm.member.number, trained)

    # --- changes ------------------------------------------------------------------------

    @property
    def changes_here(self) -> bool:
        """Whether ranks join and leave between two steps; else ``hvd.elastic.run`` lets them."""
        return self.comm.repeats

    @property
    def change_is_due(self) -> bool:
        """Whether ranks wait to join, are to leave, or are too few; the same on all ranks."""
        return (self.changes_here and self.is_between_steps) and bool(
            self.comm.run(lambda: self.comm.is_change_due or has_too_few(self.comm))
        )

    @property
    def are_too_few(self) -> bool:
        """Whether the job needs more; the same on all ranks."""
        return bool(self.comm.run(lambda: has_too_few(self.comm)))

    def leaving(self) -> set[int]:
        """Return the ranks that are about to leave; all of them call this."""
        return leaving_members(self.comm)

    def update(self, stop: Callable[[], bool]) -> set[int]:
        """Take in the ranks that wait, and let those leave that are to; return the new ones.

        Args:
            stop: ends the wait for more ranks.
        """
        before = set(self.members)
        update_members(self.comm, stop)
        return set(self.members) - before

    def join(self) -> None:
        """Join the others, on a rank that was started later."""
        enter_job(self.comm)
        self._steps = self.comm.confirmed_steps

    def withdraw(self, error: BaseException) -> None:
        """End this process without the others, as it could not join them."""
        self.comm.member.withdraw(f"it could not join the others: {error}")
