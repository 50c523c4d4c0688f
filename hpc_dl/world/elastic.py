"""Horovod's elastic interface: a training function that goes on when ranks are lost or join.

``run`` calls the function again after each change. What it has to know then lies in a ``State``:
after a loss that of the last commit, which all ranks get from the first one.
"""

import copy
import functools
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Concatenate, ParamSpec, TypeVar

import numpy as np

from hpc_dl.comm.abort import original_error
from hpc_dl.comm.elastic import ElasticCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.errors import CheckpointError, TooFewRanksError, UnsupportedError
from hpc_dl.world import process_sets
from hpc_dl.world.basics import rank
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.collectives import broadcast_object
from hpc_dl.world.membership import has_too_few, join_members, leaving_members, update_members
from hpc_dl.world.state import World, current

log = logging.getLogger("hpc_dl")

P = ParamSpec("P")
T = TypeVar("T")


class HostsUpdatedInterrupt(RuntimeError):  # noqa: N818  (Horovod's name)
    """Ends a training function on all ranks, as others join or leave; ``run`` calls it again.

    Args:
        skip_sync: accepted for Horovod's sake: ranks always synchronise their state then.
    """

    def __init__(self, skip_sync: bool = False):
        super().__init__("ranks join or leave the job")
        self.skip_sync = skip_sync


class State:
    """What a training function has to know when it begins again.

    A subclass says how it is saved in memory, restored and synchronised.

    Args:
        bcast_object: accepted for Horovod's sake; returns the object of the first rank on all.
        get_rank: likewise; returns the number of this rank.
    """

    def __init__(
        self,
        bcast_object: Callable[[Any], Any] = broadcast_object,
        get_rank: Callable[[], int] = rank,
    ):
        self._bcast_object, self._rank = bcast_object, get_rank
        self._reset_callbacks: list[Callable[[], object]] = []

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], object]]) -> None:
        """Call functions after ranks were lost or have joined, before the state is synchronised.

        They may follow the number of ranks, for example with the learning rate. All ranks call
        them, also those that have just joined, so they may make collective calls.
        """
        self._reset_callbacks.extend(callbacks)

    def on_reset(self) -> None:
        """Follow a change of the ranks: ``reset``, then the registered functions."""
        self.reset()
        for callback in self._reset_callbacks:
            callback()

    def on_hosts_updated(self, timestamp: float, update_res: int) -> None:
        """Learn that ranks will join or leave, just before the training function ends for it.

        Args:
            timestamp: in seconds since 1970.
            update_res: 1 if ranks leave, 2 if others join, 3 if both.
        """

    waits_to_save = False
    """Whether this rank is about to save, and does not know yet that all others are."""

    @property
    def is_divided(self) -> bool:
        """Whether ranks have parts of the state, of use only if all save that of the same step."""
        return False

    def commit(self) -> None:
        """Save the state in memory, and check for ranks that join or leave.

        Raises:
            HostsUpdatedInterrupt: as ``check_host_updates``.
        """
        world = current()
        comm = world.comm
        needs_others = world.in_elastic_call and self.is_divided
        if needs_others and isinstance(comm, ElasticCommunicator) and not comm.is_joining:
            self.waits_to_save = True
            world.group.agree(CallSignature("commit", "save"))
            comm.vote(True)
            self.waits_to_save = False
        self.save()
        self.check_host_updates()

    def check_host_updates(self) -> None:
        """End the training function if ranks wait to join, or are to leave; all ranks call this.

        Raises:
            HostsUpdatedInterrupt: on all ranks at the same call, for ``run``.
        """
        world = current()
        comm = world.comm
        if not isinstance(comm, ElasticCommunicator) or not world.in_elastic_call:
            return
        if not comm.is_joining:
            world.group.agree(CallSignature("commit", "check_host_updates"))
            comm.vote(True)
        if comm.is_joining or (comm.is_change_due and world.elastic_calls == 1):
            view = comm.view()
            self.on_hosts_updated(time.time(), bool(view.retiring) + 2 * bool(view.waiting))
            raise HostsUpdatedInterrupt

    def save(self) -> None:
        """Copy the state, to memory of this process."""
        raise NotImplementedError

    def restore(self) -> None:
        """Return to the last copy."""
        raise NotImplementedError

    def sync(self) -> None:
        """Take over the state of the first rank, and save it; all ranks call this."""
        raise NotImplementedError

    def reset(self) -> None:
        """Prepare for another number of ranks."""

    def hand_over(self, leaving: Collection[int]) -> None:
        """Let the other ranks have what only some have that are about to leave; all call this.

        Args:
            leaving: by numbers that they keep in the job.
        """


class ObjectState(State):
    """A state of plain Python objects, which are its attributes.

    Args:
        bcast_object, get_rank: as for ``State``.
        kwargs: the attributes with their first values: anything that pickles.
    """

    def __init__(
        self,
        bcast_object: Callable[[Any], Any] = broadcast_object,
        get_rank: Callable[[], int] = rank,
        **kwargs: Any,
    ):
        super().__init__(bcast_object, get_rank)
        self._saved_state = copy.deepcopy(kwargs)
        self._assign(kwargs)

    def save(self) -> None:
        self._saved_state = copy.deepcopy(self._values())

    def restore(self) -> None:
        self._assign(copy.deepcopy(self._saved_state))

    def sync(self) -> None:
        if self._saved_state:
            self._assign(self._bcast_object(self._values()))
            self._saved_state = copy.deepcopy(self._values())

    def _values(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._saved_state}

    def _assign(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            setattr(self, name, value)

    def state_dict(self) -> dict[str, Any]:
        """Return the plain objects, for a ``Checkpointer`` that tracks the state."""
        return self._values()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Replace the plain objects, and save the state."""
        self._assign(state_dict)
        self.save()


S = TypeVar("S", bound=State)
_functions: list[str] = []
"""Those under ``run``."""
#: What ends a training function that a rank calls before it has joined the others.
_NEEDS_OTHERS = (HostsUpdatedInterrupt, UnsupportedError, CheckpointError)


def has_elastic_functions() -> bool:
    """Tell whether the script has defined functions under ``run``, in which ranks join."""
    return bool(_functions)


def run(function: Callable[Concatenate[S, P], T]) -> Callable[Concatenate[S, P], T]:
    """Let a training function go on when ranks are lost or join; a decorator.

    The function's first argument is a ``State``, which is the same on all ranks when it begins.
    After a loss the others return to their last commit, and call the function again; after
    ``HostsUpdatedInterrupt`` they call it again with their present state. Any other error ends the
    job. Where the number of ranks is fixed, the function is called once, and a loss is an error.

    A rank that joins a running job first calls the function alone, up to its first step or commit:
    so it compiles, and loads data, while the others go on. Ranks join in the first such call of a
    script only: let it hold the whole training.
    """

    @functools.wraps(function)
    def call(state: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        world = current()
        if not isinstance(world.comm, ElasticCommunicator):
            state.sync()
            return function(state, *args, **kwargs)
        elastic_run = _ElasticRun(world, world.comm, state)
        return elastic_run.call(lambda: function(state, *args, **kwargs))

    _functions.append(repr(function))
    return call


class _ElasticRun:
    """One call of a function under ``run``, in a job whose ranks may change.

    Calls are not made again after a loss meanwhile: each raises an error, and all ranks that are
    left meet where the function begins, whatever they were doing.
    """

    def __init__(self, world: World, comm: ElasticCommunicator, state: State):
        self._world, self._comm, self._state = world, comm, state
        world.elastic_calls += 1
        self._has_state = not comm.is_joining
        """Whether this rank has a state of the job's training, or only one to begin with."""
        self._waits_since: float | None = None
        """When the wait for more ranks began; a loss meanwhile does not prolong it."""

    def call(self, train: Callable[[], T]) -> T:
        """Call the function until all ranks have finished it."""
        world, comm = self._world, self._comm
        world.in_elastic_call = True
        try:
            if comm.is_joining:
                self._prepare(train)
            else:  # A loss before the function begins must not undo what the script has done since.
                self._state.save()
            comm.repeats = False
            return self._call(train)
        finally:
            comm.repeats, world.in_elastic_call = True, False

    def _prepare(self, train: Callable[[], object]) -> None:
        """Call the function alone; it ends with an error at its first step or commit.

        Any other error ends this rank, such as data that are missing on its host. After it has
        joined, that would end the job.
        """
        self._world.group.steps_alone = 0
        try:
            train()
        except Exception as error:
            if not _needs_others(error):
                raise
            log.debug("this rank has prepared its training, and joins the others: %s", error)

    def _call(self, train: Callable[[], T]) -> T:
        comm = self._comm
        has_changed = comm.is_joining
        while True:
            has_finished = False
            try:
                self._meet_others()
                if has_changed:
                    self._state.on_reset()
                self._synchronise()
                result = train()
                self._world.group.agree(CallSignature("return", "hvd.elastic.run"))
                has_finished = True
                comm.vote(True)
                return result
            except HostsUpdatedInterrupt:
                pass
            except Exception as error:
                if isinstance(error, TooFewRanksError) and not self._has_state:
                    comm.member.withdraw(str(error))  # so that the others save, without it
                    raise
                if not comm.is_broken and not isinstance(original_error(error), PeerFailedError):
                    raise
                has_ended = comm.regroup()  # the last vote, as another rank knows, and has gone on
                if has_ended and has_finished:
                    return result
                self._discard_step()
                if has_ended and self._state.waits_to_save:
                    self._state.save()
                self._state.waits_to_save = False
                self._state.restore()
                if comm.rank == 0:
                    log.warning(
                        "%d rank(s) go back to the last commit, as others are lost", comm.size
                    )
            has_changed = True

    def _meet_others(self) -> None:
        """Let ranks join and leave; no rank knows here what others have done before."""
        comm = self._comm
        if comm.is_joining:
            join_members(comm)
        else:
            comm.vote(True)
            if self._state.is_divided and comm.is_change_due:
                self._state.hand_over(leaving_members(comm))
            self._update_members()
            self._waits_since = None
        self._discard_step()

    def _update_members(self) -> None:
        if self._world.elastic_calls > 1 and not has_too_few(self._comm):
            return  # Ranks that join begin with their first call.
        saver = self._world.state_saver
        if self._waits_since is None:
            self._waits_since = time.monotonic()
        since = self._waits_since
        try:
            update_members(self._comm, lambda: saver is not None and saver.stop_requested, since)
        except TooFewRanksError as error:
            if saver is None:
                raise
            log.warning("%s", error)
            saver.end_with_too_few_ranks()

    def _discard_step(self) -> None:
        """Forget what ranks have counted, as they may have made different calls, and the step."""
        world, comm = self._world, self._comm
        comm.admission = comm.met_view
        if comm.met_view != world.sets_view:
            process_sets.forget_all(world, ranks_lost=True)
            world.sets_view = comm.met_view
        for optimizer in list(world.optimizers):
            optimizer.discard_step()

    def _synchronise(self) -> None:
        """Give all ranks the state of the first one."""
        world = self._world
        world.group.agree(CallSignature("sync", "hvd.elastic.run"))
        row = np.array([world.elastic_calls, self._has_state], np.int64)
        calls, have_state = self._comm.allgather_into_array(row).T.tolist()
        if len(set(calls)) > 1:
            raise UnsupportedError(
                "a rank that was needed has joined the job, and makes its first call of a function "
                f"under hvd.elastic.run, while the others are in call number {max(calls)}. Let one "
                "function hold the whole training, or start the job again from a checkpoint"
            )
        if not have_state[0]:
            raise UnsupportedError(
                "all ranks that had the state of the training are lost, and those that are left "
                "have just joined; start the job again from a checkpoint"
            )
        self._state.sync()
        self._has_state = True


def _needs_others(error: BaseException | None) -> bool:
    """Tell whether a function has ended as this rank has yet to join the others."""
    while error is not None:
        if isinstance(original_error(error), _NEEDS_OTHERS):
            return True
        error = error.__cause__ or error.__context__  # The script may raise an error of its own.
    return False
