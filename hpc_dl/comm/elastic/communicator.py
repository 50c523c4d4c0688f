"""The ranks of a job that goes on when some of them are lost, and takes in new ones.

Each collective is complete on all ranks, or on none: the ranks vote when they have its result. If
one is lost before all have voted, the others connect anew, and make the call again without it. A
vote that some ranks have seen the end of, and others not, counts for all, as a vote ends for nobody
before every rank has its result.

Several calls may have one vote together: those of the fusion buckets of a training step.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.base import BaseCommunicator, Counts
from hpc_dl.comm.elastic.new_rank import BroadcastHistory, WarmupCommunicator
from hpc_dl.comm.kernels import compile_sums_in_background
from hpc_dl.comm.mailbox import Mailbox, MailboxCommunicator, PeerFailedError
from hpc_dl.comm.protocol import FEW_RANKS, Array, Communicator, MembershipView, Op, Work
from hpc_dl.comm.queue import CommQueue
from hpc_dl.comm.shm.mapped_files import allocate_in_file
from hpc_dl.comm.tcp.member import Member, Rendezvous
from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.core.launcher_env import process_group_size
from hpc_dl.errors import OptionError, UnsupportedError

T = TypeVar("T")
#: Connects some members: their numbers by rank, and a label that no other group has.
Connect = Callable[[Sequence[int], str], MailboxCommunicator]


def stays_alone(comm: Communicator) -> bool:
    """Tell whether a communicator has one rank, and no others can join it."""
    return comm.size == 1 and not isinstance(comm, ElasticCommunicator)


def members_of(comm: Communicator) -> tuple[int, ...]:
    """Return the ranks' numbers as members of the job, which never change; see there."""
    return comm.members if isinstance(comm, ElasticCommunicator) else tuple(range(comm.size))


def agreed_size(comm: Communicator) -> int:
    """Return the number of ranks, the same on all: some learn of a loss sooner than others."""
    voters = comm.voters if isinstance(comm, ElasticCommunicator) else ()
    return len(voters) or comm.size


def with_one_size(comm: Communicator, call: Callable[[], T]) -> T:
    """Make a repeatable ``call`` that chooses its collective by ``comm.size``.

    Some ranks learn of a loss sooner than others. If a rank is lost, the choice is therefore made
    again, and not only the collective.
    """
    return comm.complete(call) if isinstance(comm, ElasticCommunicator) else call()


def last_admission(comm: Communicator) -> int:
    """Return a number that changes when ranks have joined a communicator."""
    return comm.admission if isinstance(comm, ElasticCommunicator) else 0


class ElasticCommunicator(MailboxCommunicator):
    """Collectives that are made again without the ranks that are lost meanwhile.

    It passes them to a group of the present members, and replaces the group when these change.
    """

    _group: BaseCommunicator

    def __init__(
        self,
        member: Member,
        connect: Connect,
        make_joining: Callable[[int, int], WarmupCommunicator] = WarmupCommunicator,
        queue: CommQueue | None = None,
    ):
        """Connect the workers of the job; one that was started later begins alone, see ``join``.

        Args:
            make_joining: returns what that one computes with, from its rank and size.
            queue: for asynchronous calls.
        """
        super().__init__(0, 1)
        compile_sums_in_background()
        if queue is not None:
            self._queue = queue
        self._member, self._connect = member, connect
        member.last_value = None
        self.members: tuple[int, ...] = ()
        """The numbers of the ranks as members of the job: unlike ranks they never change. One that
        is lost is missing here on some ranks sooner than on others."""
        self.voters: tuple[int, ...] = ()
        """Those that took part in the last vote whose answer was yes: the same on all ranks."""
        self.contributors: tuple[int, ...] = ()
        """Those whose gradients are in the last training step."""
        self.confirmed_steps = 0
        """The number of training steps that all ranks have confirmed, the same on all."""
        self.admission = 0
        """The membership view in which ranks have joined last, or have begun again. What ranks
        count for each other, such as names, begins again in it."""
        self.is_change_due = False
        """Whether members wait to join, or are to leave; the same on all ranks after a vote."""
        self.repeats = True
        """Whether calls are made again after a loss; if not, they and votes raise
        ``PeerFailedError``, and the ranks that are left call ``regroup`` after each such error."""
        self._votes, self._answer = 0, True
        self.met_view = 0
        """The membership view of the last meeting."""
        self._in_attempt = self._broken = self._has_met = False
        self._kept = np.empty(0, np.uint8)
        """Memory for copies of what a call changes."""
        workers = member.view.workers
        self._history = BroadcastHistory(member)
        warmup = make_joining(len(workers), len(workers) + 1)
        warmup.repeat_broadcast = self._history.read
        self._use(warmup)
        if member.number in workers:
            self._history.serve()
            self.members = workers
            # One may be lost before the others are here, and they would begin with other views.
            self._meet(member.meet(self._position()))
        member.add_listener(self)

    def remove_members(self, members: set[int]) -> None:
        """End the job if the script has connected its ranks by torch, too: they would hang."""
        if self.repeats and process_group_size() > 1 and not members.isdisjoint(self.members):
            self._member.fail(
                "a rank is lost, and the process group that the script has made with "
                "torch.distributed cannot go on without it. Start the job again from its "
                "checkpoint (--max-restarts), or let the script use the collectives of hpc_dl alone"
            )

    def view(self) -> MembershipView:
        """Return the present members of the job, as far as this rank knows."""
        return self._member.view

    # --- the group ------------------------------------------------------------------

    @property
    def member(self) -> Member:
        """This process in the job, which reaches the others directly."""
        return self._member

    @property
    def steps(self) -> int:
        """Complete training steps of the job, for its log: whoever knows them better sets them."""
        return self._member.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self._member.steps = int(steps)  # The launcher gets it as JSON.

    def confirm_step(self) -> None:
        """Note that all ranks have the result of a training step, after their vote."""
        self.contributors = self.voters
        self.confirmed_steps += 1
        self.steps += 1
        self._history.close()

    def name_run_folder(self, folder: str) -> None:
        """Tell the launcher where it is to record how many ranks there are."""
        self._member.name_run_folder(folder)

    @property
    def agreed_members(self) -> tuple[int, ...]:
        """The members as of the last vote: the same on all ranks after the same calls."""
        return self.voters or self.members

    @property
    def is_new(self) -> bool:
        """Whether this rank was started later, and the others have not taken it in yet."""
        return not self.members

    @property
    def is_broken(self) -> bool:
        """Whether a rank is lost, so that calls fail until the others have met."""
        return self._broken

    @property
    def rank_is_retired(self) -> bool:
        """Whether the others go on without this rank, as it was told to leave."""
        return not self.is_new and self._member.number not in self.members

    def wait_for_admission(self) -> None:
        """Wait until the others call ``change_members``, and take part in the job from then on."""
        self._queue.run(self._wait_for_admission)

    # Released names.
    is_joining, join = is_new, wait_for_admission

    def _wait_for_admission(self) -> None:
        self._votes = -1  # Its own ones until now do not count.
        met = self._meet(self._member.request_admission())
        *_, self.confirmed_steps = max(met.values.values())
        self._history.close()
        self._history.serve()
        self._settle()

    def _settle(self) -> None:
        """Vote, so that old and new ranks know the same members as ``voters``."""
        while not self._vote(True):
            pass

    def change_members(self) -> None:
        """Take in the members that wait, and let those leave that are to.

        All ranks call this between two steps, if ``is_change_due``. A rank that is to leave is not
        among ``members`` afterwards, and ends.
        """
        self._queue.run(self._change_members)

    def _change_members(self) -> None:
        while not self._meet(self._member.meet(self._position(), may_change=True)).changed:
            # Others had to go on without a lost rank first.
            if not self.repeats:
                self._has_met = True
                raise PeerFailedError("a rank was lost before others could join")
        self.is_change_due = False
        if not self.rank_is_retired:
            self._settle()

    def regroup(self) -> bool:
        """Go on without lost ranks, where ``repeats`` is off; all ranks that are left call this.

        Returns:
            whether a vote that has failed here had ended for another rank, with the answer yes.
            So it had for one that has come to the end of the script meanwhile.
        """
        has_ended: bool = self._queue.run(self._regroup)
        return has_ended

    def _regroup(self) -> bool:
        votes, before = self._votes, set(self.members)
        if not self._has_met:
            self._meet(self._member.meet(self._position()))
        self._has_met = False
        has_left = before - set(self.members) - set(self._member.view.lost)
        return bool(has_left) or (self._votes > votes and self._answer)

    def follow_losses(self) -> None:
        """Go on without lost ranks, for a rank that waits for others outside of collectives.

        These may wait for it in the collective that the loss has interrupted, which is complete
        here. Between losses this costs nothing.

        Raises:
            PeerFailedError: a rank is lost, and ``repeats`` is off.
        """
        if not set(self._member.view.lost).isdisjoint(self.members):
            self._queue.run(self._follow_losses)

    def _follow_losses(self) -> None:
        while not set(self._member.view.lost).isdisjoint(self.members):
            if not self.repeats:
                raise PeerFailedError("a rank was lost, for which this one has waited")
            self._meet(self._member.meet(self._position()))

    def _position(self) -> list[int]:
        """Return what others need to know of the votes and steps that have ended for this rank."""
        return [self._votes, self._answer, self.is_change_due, self.confirmed_steps]

    def _use(self, group: BaseCommunicator) -> None:
        """Pass calls to this group from now on."""
        self._group, self.name = group, group.name
        for attribute in ("rank", "size", "local_rank", "local_size", "cross_rank", "cross_size"):
            setattr(self, attribute, getattr(group, attribute))
        self.homogeneous = group.homogeneous
        self.gathers_device_tensors = group.gathers_device_tensors
        self.has_device_streams = group.has_device_streams
        self.watchdog.rank, self.watchdog.size = self.rank, self.size

    def _meet(self, met: Rendezvous) -> Rendezvous:
        """Go on with the members of a rendezvous, and with the last vote that any has seen."""
        votes, answer, is_change_due, _ = max(met.values.values())
        if votes > self._votes:
            self._votes, self._answer, self.is_change_due = votes, answer, is_change_due
        self.met_view = met.view
        if set(met.workers) - set(self.members):
            self.admission = met.view
        self._group.abandon()
        self._broken, self.members = True, met.workers
        if self._member.number in met.workers:
            with suppress(PeerFailedError):  # one more is lost; the next call notices
                self._use(self._connect(met.workers, f"view{met.view}.{met.number}"))
                self._broken = False
        return met

    # --- calls and votes ------------------------------------------------------------

    def complete(self, call: Callable[[], T], changed: Sequence[Any] = ()) -> T:
        """Make a call that uses this communicator until it is complete on all ranks.

        Args:
            call: is made again if a rank is lost meanwhile.
            changed: arrays and tensors that it changes; they get their values back before.
        """
        result: T = self._queue.run(lambda: self._complete(call, changed))
        return result

    def _complete(self, call: Callable[[], T], changed: Sequence[Any]) -> T:
        if self._in_attempt:  # a part of another call
            return call()
        if not self.repeats:
            self._history.close()
            return self.attempt(lambda: self._make_once(call))
        before, broadcasts, size = self._copy(changed), len(self._history), self.size
        while True:
            try:
                result = self.attempt(call)
            except PeerFailedError:
                self.vote(False)
            except OptionError as error:
                if self.size == size:
                    raise
                raise UnsupportedError(
                    f"a rank was lost in a call that was meant for {size} ranks, and {self.size} "
                    f"cannot make it again ({error}). Start the job again from its last checkpoint "
                    "(--max-restarts), or let hvd.elastic.run call the training function"
                ) from error
            else:
                if self.vote(True):
                    return result
            self._history.forget_after(broadcasts)
            for x, values in zip(changed, before, strict=True):
                x[...] = values

    def _make_once(self, call: Callable[[], T]) -> T:
        result = call()
        self._group.wait_for_devices()  # which finds a loss
        return result

    def _copy(self, arrays: Sequence[Any]) -> list[Any]:
        """Copy arrays for the time of a call; the memory is used again by the next."""
        sizes = [0 if is_device_tensor(x) else -(-x.nbytes // 64) * 64 for x in arrays]
        if sum(sizes) > len(self._kept):
            self._kept = np.empty(sum(sizes), np.uint8)
        copies: list[Any] = []
        end = 0
        for x, size in zip(arrays, sizes, strict=True):
            start, end = end, end + size
            if is_device_tensor(x):
                copies.append(x.clone())
            else:
                copies.append(self._kept[start : start + x.nbytes].view(x.dtype).reshape(x.shape))
                np.copyto(copies[-1], x)
        return copies

    def attempt(self, call: Callable[[], T]) -> T:
        """Make a call once, as a part of what the ranks vote on later.

        Raises:
            PeerFailedError: a rank is lost; ``vote`` then connects the others.
        """
        if self._broken:
            raise PeerFailedError("a rank was lost in an earlier call")
        outer, self._in_attempt = self._in_attempt, True
        try:
            return call()
        except PeerFailedError:
            self._broken = True
            raise
        finally:
            self._in_attempt = outer

    def vote(self, succeeded: bool) -> bool:
        """Tell whether all ranks have succeeded; the answer is the same on all.

        After a loss it is no, unless all had voted yes before, and the others are connected anew.
        """
        answer: bool = self._queue.run(lambda: self._vote(succeeded))
        return answer

    def _vote(self, succeeded: bool) -> bool:
        votes, members, view = self._votes, self.members, self._member.view
        row = np.array([succeeded, bool(view.waiting or view.retiring)], np.int64)
        try:
            rows = self.attempt(lambda: self._exchange_votes(row))
        except PeerFailedError:
            if not self.repeats:
                raise
        else:
            self._votes += 1
            answers, changes = zip(*rows.tolist(), strict=True)
            self._answer, self.is_change_due = all(answers), any(changes)
        while self._broken:
            self._meet(self._member.meet(self._position()))
        if self._votes == votes or not self._answer:
            return False
        self.voters = members
        return True

    def _exchange_votes(self, row: Array) -> Array:
        self._group.wait_for_devices()  # Who votes has the results.
        if self._group.size <= FEW_RANKS:  # An all-gather has the lower latency.
            return self._group._allgather_into_array(row)
        # One row that stands for all: whether all have succeeded, and any knows of a change.
        worst = np.array([not row[0], row[1]], np.int64)
        self._group._allreduce(worst, Op.MAX, 1.0)
        return np.array([[not worst[0], worst[1]]], np.int64)

    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        """See ``BaseCommunicator``. In the new group a call raises an error after a loss."""
        return self.complete(lambda: self._group.split(color, key))

    def allocate(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory that outlives a group, and that any rank of the node can map."""
        return allocate_in_file(nbytes)

    def quiesce(self) -> None:
        self._history.stop()
        super().quiesce()
        # The others may have seen no end of the last vote.
        if not self.is_new and self._member.last_value is None:
            self._member.last_value = self._position()
        self._group.quiesce()

    def close(self) -> None:
        super().close()
        self._group.close()

    # --- collectives that are retried after a failure -------------------------------
    # Each attempt calls the base class again, because the result depends on the world size.

    def allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Array:
        call = super().allreduce
        return self.complete(lambda: call(x, op, scale, name), [x])

    def persistent_allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Callable[[], Work]:
        self._allreduce_call(x, op, scale)  # checks the arguments
        return lambda: self._start(lambda: self.allreduce(x, op, scale, name), x)

    def allgather(self, x: Array) -> list[Array]:
        call = super().allgather
        return self.complete(lambda: call(x))

    def allgather_async(self, x: Array) -> Work:
        return self._start(lambda: self.allgather(x), x)

    def broadcast(self, x: Array, root: int = 0) -> Array:
        call = super().broadcast
        return self.complete(lambda: call(x, root), [x])

    def broadcast_async(self, x: Array, root: int = 0) -> Work:
        self._broadcast_call(x, root)  # checks the arguments
        return self._start(lambda: self.broadcast(x, root), x)

    def alltoall(self, parts: list[Array]) -> list[Array]:
        call = super().alltoall
        return self.complete(lambda: call(parts))

    def alltoall_async(self, parts: list[Array]) -> Work:
        return self._start(lambda: self.alltoall(parts), parts[0])

    def reduce_scatter(self, x: Array, op: Op = Op.SUM, scale: float = 1.0) -> Array:
        call = super().reduce_scatter
        return self.complete(lambda: call(x, op, scale))

    def reduce_scatter_async(self, x: Array, op: Op = Op.SUM, scale: float = 1.0) -> Work:
        return self._start(lambda: self.reduce_scatter(x, op, scale), x)

    def _run_into(self, name: str, call: Callable[..., None], out: Any, x: Any, *rest: Any) -> None:
        run, size = super()._run_into, self.size

        def attempt() -> None:
            if self.size != size:  # Only a caller that divides the tensors again can repeat it.
                raise OptionError(f"the tensors of {name} are divided into {size} parts")
            run(name, call, out, x, *rest)

        self.complete(attempt)

    def allgather_into_array(self, row: Array) -> Array:
        call = super().allgather_into_array
        return self.complete(lambda: call(row))

    def barrier(self) -> None:
        self.complete(super().barrier)

    # --- single attempts, delegated to the current group ----------------------------

    def check_device(self, x: Any) -> None:
        self._group.check_device(x)

    def note_host_copy(self, x: Any) -> None:
        self._group.note_host_copy(x)

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        self._group._allreduce(flat, op, scale)

    def _allgather(self, x: Array) -> list[Array]:
        return self._group._allgather(x)

    def _broadcast(self, flat: Array, root: int) -> None:
        self._group._broadcast(flat, root)
        self._history.add(flat)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        return self._group._alltoall(parts)

    def _allgather_into_array(self, row: Array) -> Array:
        return self._group._allgather_into_array(row)

    def _reduce_parts(self, parts: list[Array], op: Op, scale: float) -> Array:
        return self._group._reduce_parts(parts, op, scale)

    def _reduce_scatter(self, x: Array, op: Op, scale: float) -> Array:
        return self._group._reduce_scatter(x, op, scale)

    def _reduce_scatter_into(self, out: Any, x: Any, op: Op, scale: float) -> None:
        self._group._reduce_scatter_into(out, x, op, scale)

    def _allgather_into(self, out: Any, x: Any) -> None:
        self._group._allgather_into(out, x)

    def _alltoall_into(self, out: Any, x: Any, out_counts: Counts, in_counts: Counts) -> None:
        self._group._alltoall_into(out, x, out_counts, in_counts)

    def _adasum_device(self, x: Any, scale: float) -> None:
        self._group._adasum_device(x, scale)

    def _allreduce_device(self, x: Any, op: Op, scale: float) -> None:
        self._group._allreduce_device(x, op, scale)

    def _broadcast_device(self, x: Any, root: int) -> None:
        self._group._broadcast_device(x, root)
        self._history.add(None)

    def _readable(self, x: Array, call: str) -> Array:
        return self._group._readable(x, call)

    # --- messages -------------------------------------------------------------------

    def _deliver(self, x: Array, dest: int, tag: int) -> None:
        self._with_messages()._deliver(x, dest, tag)

    def _mailbox(self) -> Mailbox:
        return self._with_messages()._mailbox()

    def _with_messages(self) -> MailboxCommunicator:
        if not isinstance(self._group, MailboxCommunicator):
            raise UnsupportedError("this rank has not joined the others yet, and has no messages")
        return self._group
