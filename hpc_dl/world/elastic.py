"""``hvd.elastic``: Horovod's API for a training function that survives membership changes.

``run`` calls the function again after each change. The function keeps its progress in a ``State``,
which is rolled back to the last commit after a failure and then broadcast from rank 0.
"""

import copy
import functools
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Concatenate, TypeVar

import numpy as np

from hpc_dl.comm.abort import original_error
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.core.text import plural
from hpc_dl.errors import CheckpointError, TooFewRanksError, UnsupportedError
from hpc_dl.world import process_sets
from hpc_dl.world.basics import rank
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.collectives import broadcast_object
from hpc_dl.world.membership import enter_job, has_too_few, leaving_members, update_members
from hpc_dl.world.state import World, current

log = logging.getLogger("hpc_dl")

T = TypeVar("T")

#: The flags in the ``update_res`` of `State.on_hosts_updated`, as in Horovod.
_REMOVED = 1
_ADDED = 2


class HostsUpdatedInterrupt(RuntimeError):  # noqa: N818  (Horovod's name)
    """Raised on all ranks before ranks are added or removed; ``run`` restarts the function.

    Args:
        skip_sync: Ignored; accepted for Horovod compatibility. The state is always synchronized.
    """

    def __init__(self, skip_sync: bool = False):
        super().__init__("ranks are being added to or removed from the job")
        self.skip_sync = skip_sync


class State:
    """Base class for the training state that survives membership changes in an elastic job.

    Subclasses implement ``save``, ``restore`` and ``sync``.

    Args:
        bcast_object: Function that broadcasts an object from rank 0, for Horovod compatibility.
        get_rank: Function that returns this rank, for Horovod compatibility.
    """

    def __init__(
        self,
        bcast_object: Callable[[dict[str, Any]], dict[str, Any]] = broadcast_object,
        get_rank: Callable[[], int] = rank,
    ):
        self._bcast_object = bcast_object
        self._rank = get_rank
        self._reset_callbacks: list[Callable[[], object]] = []

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], object]]) -> None:
        """Register functions to call after a membership change, before the state is synchronized.

        Use them to adapt to the new world size, for example by rescaling the learning rate. They
        run on all ranks, including new ones, so they may call collectives.
        """
        self._reset_callbacks.extend(callbacks)

    def on_reset(self) -> None:
        """Handle a membership change: call ``reset``, then the registered callbacks."""
        self.reset()
        for callback in self._reset_callbacks:
            callback()

    def on_hosts_updated(self, timestamp: float, update_res: int) -> None:
        """Receive notice of a membership change, just before the training function is interrupted.

        Args:
            timestamp: Unix time of the change.
            update_res: 1 if ranks are leaving, 2 if ranks are being added, 3 for both.
        """

    waits_to_save = False
    """Whether this rank is ready to save but does not yet know that all other ranks are."""

    @property
    def is_divided(self) -> bool:
        """Whether the state is sharded, so that all ranks must save it at the same step."""
        return False

    def commit(self) -> None:
        """Save the state in memory, then check for membership changes.

        Raises:
            HostsUpdatedInterrupt: See ``check_host_updates``.
        """
        world = current()
        comm = world.group.elastic
        needs_others = world.in_elastic_call and self.is_divided
        if needs_others and comm is not None and not comm.is_new:
            self.waits_to_save = True
            world.group.agree(CallSignature("commit", "save"))
            comm.vote(True)
            self.waits_to_save = False
        self.save()
        self.check_host_updates()

    def check_host_updates(self) -> None:
        """Interrupt training if ranks are to be added or removed. Every rank must call it.

        Raises:
            HostsUpdatedInterrupt: Raised on all ranks in the same call, and caught by ``run``.
        """
        world = current()
        comm = world.group.elastic
        if comm is None or not world.in_elastic_call:
            return
        if not comm.is_new:
            world.group.agree(CallSignature("commit", "check_host_updates"))
            comm.vote(True)
        if comm.is_new or (comm.is_change_due and world.elastic_calls == 1):
            view = comm.view()
            change = (_REMOVED if view.retiring else 0) | (_ADDED if view.waiting else 0)
            self.on_hosts_updated(time.time(), change)
            raise HostsUpdatedInterrupt

    def save(self) -> None:
        """Save a copy of the state in this process's memory."""
        raise NotImplementedError

    def restore(self) -> None:
        """Roll back to the last saved copy."""
        raise NotImplementedError

    def sync(self) -> None:
        """Broadcast the state from rank 0 and save it. Collective: every rank must call it."""
        raise NotImplementedError

    def reset(self) -> None:
        """Prepare for a new world size."""

    def hand_over(self, leaving: Collection[int]) -> None:
        """Move state held only by leaving ranks to the others. Every rank must call it.

        Args:
            leaving: Member numbers of the leaving ranks, which are stable throughout the job.
        """


class ObjectState(State):
    """Elastic state made of picklable Python objects, which become its attributes.

    Args:
        bcast_object: See ``State``.
        get_rank: See ``State``.
        **kwargs: Attribute names and initial values.
    """

    def __init__(
        self,
        bcast_object: Callable[[dict[str, Any]], dict[str, Any]] = broadcast_object,
        get_rank: Callable[[], int] = rank,
        **kwargs: Any,
    ):
        super().__init__(bcast_object, get_rank)
        self._saved_state = copy.deepcopy(kwargs)
        self._assign(kwargs)

    if TYPE_CHECKING:  # The keyword arguments become attributes.

        def __getattr__(self, name: str) -> Any: ...
        def __setattr__(self, name: str, value: object) -> None: ...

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
        """Return the attributes, so that a ``Checkpointer`` can track the state."""
        return self._values()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load the attributes, and save them as the state to roll back to."""
        self._assign(state_dict)
        self.save()


_functions: list[str] = []
"""The functions decorated with ``run``."""
#: The errors that end a new rank's warm-up call of the training function.
_NEEDS_OTHERS = (HostsUpdatedInterrupt, UnsupportedError, CheckpointError)


def has_elastic_functions() -> bool:
    """Return whether the script has decorated any function with ``run``."""
    return bool(_functions)


def run[S: State, **P, T](
    function: Callable[Concatenate[S, P], T],
) -> Callable[Concatenate[S, P], T]:
    """Decorate a training function so that it survives rank failures and changes of size.

    The function's first argument is a ``State``, which is synchronized before each call. After a
    rank failure, the survivors roll back to their last commit and call the function again. After a
    ``HostsUpdatedInterrupt``, they call it again with the current state. Any other exception ends
    the job. Outside an elastic job, the function is called once and a rank failure is an error.

    A new rank first runs the function alone up to its first step or commit, so that it can compile
    and load data while the others keep training. New ranks are admitted only during the first
    decorated call in a script, so that call should contain all of the training. TensorFlow logs the
    end of that warm-up as a harmless ``UnsupportedError``.

    Do not catch ``HorovodInternalError`` in the function. Wrap optimizers outside it, but create
    process sets and the optimizers that use them inside it. Optimizer state on parameter servers is
    not committed. Use ``ElasticSampler``, because ``DistributedSampler`` fixes the world size.
    """

    @functools.wraps(function)
    def call(state: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        world = current()
        if (comm := world.group.elastic) is None:
            state.sync()
            return function(state, *args, **kwargs)
        elastic_run = _ElasticRun(world, comm, state)
        return elastic_run.call(lambda: function(state, *args, **kwargs))

    _functions.append(repr(function))
    return call


class _ElasticRun:
    """One call of a function decorated with ``run`` in an elastic job.

    Collectives are not retried during the call. They raise an error after a loss, and the survivors
    meet again at the start of the function, wherever they were.
    """

    def __init__(self, world: World, comm: ElasticCommunicator, state: State):
        self._world = world
        self._comm = comm
        self._state = state
        world.elastic_calls += 1
        self._has_state = not comm.is_new
        """Whether this rank has the job's training state, rather than only an initial one."""
        self._waits_since: float | None = None
        """When the wait for more ranks began. A loss during the wait does not extend it."""

    def call(self, train: Callable[[], T]) -> T:
        """Call the function until all ranks have finished it."""
        world = self._world
        comm = self._comm
        world.in_elastic_call = True
        try:
            if comm.is_new:
                self._prepare(train)
            else:  # A loss before the function begins must not undo what the script has done since.
                self._state.save()
            comm.retries_collectives = False
            return self._call(train)
        finally:
            comm.retries_collectives, world.in_elastic_call = True, False

    def _prepare(self, train: Callable[[], object]) -> None:
        """Warm up by calling the function alone, until it raises at its first step or commit.

        Any other error, such as data missing on this host, ends only this rank. After admission, it
        would end the job.
        """
        self._world.group.steps_alone = 0
        try:
            train()
        except Exception as error:
            if not _needs_others(error):
                raise
            log.debug("this rank has warmed up and is requesting admission: %s", error)

    def _call(self, train: Callable[[], T]) -> T:
        comm = self._comm
        has_changed = comm.is_new
        while True:
            has_finished = False
            try:
                self._meet_others()
                if has_changed:
                    self._state.on_reset()
                self._synchronize()
                result = train()
                self._world.group.agree(CallSignature("return", "hvd.elastic.run"))
                has_finished = True
                comm.vote(True)
                return result
            except HostsUpdatedInterrupt:
                pass
            except Exception as error:
                if isinstance(error, TooFewRanksError) and not self._has_state:
                    comm.member.withdraw(str(error))  # so that the others can save without it
                    raise
                if not comm.is_broken and not isinstance(original_error(error), PeerFailedError):
                    raise
                has_ended = comm.regroup()  # whether the last vote succeeded on another rank
                if has_ended and has_finished:
                    return result
                self._discard_step()
                if has_ended and self._state.waits_to_save:
                    self._state.save()
                self._state.waits_to_save = False
                self._state.restore()
                if comm.rank == 0:
                    log.warning(
                        "a rank has failed; rolling back to the last commit on %s",
                        plural(comm.size, "rank"),
                    )
            has_changed = True

    def _meet_others(self) -> None:
        """Admit and retire ranks, which may have been interrupted at different points."""
        comm = self._comm
        if comm.is_new:
            enter_job(comm)
        else:
            comm.vote(True)
            if self._state.is_divided and comm.is_change_due:
                self._state.hand_over(leaving_members(comm))
            self._update_members()
            self._waits_since = None
        self._discard_step()

    def _update_members(self) -> None:
        if self._world.elastic_calls > 1 and not has_too_few(self._comm):
            return  # New ranks start at their first call.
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
        """Discard the current step and reset call counters, which may differ between ranks."""
        world = self._world
        comm = self._comm
        comm.admission = comm.met_view
        if comm.met_view != world.sets_view:
            process_sets.forget_all(world, ranks_lost=True)
            world.sets_view = comm.met_view
        for optimizer in list(world.optimizers):
            optimizer.discard_step()

    def _synchronize(self) -> None:
        """Broadcast the state from rank 0."""
        world = self._world
        world.group.agree(CallSignature("sync", "hvd.elastic.run"))
        row = np.array([world.elastic_calls, self._has_state], np.int64)
        calls, have_state = self._comm.allgather_into_array(row).T.tolist()
        if len(set(calls)) > 1:
            raise UnsupportedError(
                "a new rank was admitted and is making its first call of a function under "
                f"hvd.elastic.run, while the others are in call number {max(calls)}. Put all of "
                "the training in one function, or restart the job from a checkpoint"
            )
        if not have_state[0]:
            raise UnsupportedError(
                "all ranks that had the training state are lost, and only new ranks remain; "
                "restart the job from a checkpoint"
            )
        self._state.sync()
        self._has_state = True


def _needs_others(error: BaseException | None) -> bool:
    """Return whether an error was raised only because this rank has not been admitted yet."""
    while error is not None:
        if isinstance(original_error(error), _NEEDS_OTHERS):
            return True
        error = error.__cause__ or error.__context__  # The script may raise an error of its own.
    return False
