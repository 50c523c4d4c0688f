"""The job that this process is part of: started by ``init``, ended by ``shutdown``."""

import atexit
import contextlib
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Protocol

from hpc_dl.comm import (
    Choice,
    Communicator,
    SerialCommunicator,
    ThreadsCommunicator,
    make,
    stall,
)
from hpc_dl.comm import abort as job_abort
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.elastic.communicator import stays_alone
from hpc_dl.core.launcher_env import mark_rank
from hpc_dl.errors import NotInitializedError, OptionError
from hpc_dl.world.group import Group

log = logging.getLogger("hpc_dl")

NOT_INITIALIZED = (
    "hpc_dl is not initialised; call init() first (import hpc_dl.torch as hvd; hvd.init())"
)


class InterruptedOptimizer(Protocol):
    """An optimizer that a lost rank may leave in the middle of a step."""

    def discard_step(self) -> None:
        """Forget a step that has begun, and its gradients."""


class StateSaver(Protocol):
    """A ``Checkpointer`` beside a function under ``hvd.elastic.run``."""

    @property
    def stop_requested(self) -> bool:
        """Whether this rank is to stop."""

    def end_with_too_few_ranks(self) -> NoReturn:
        """Save what the ranks have committed, and end the program on all."""


class World:
    """All ranks of the job, and what is registered for them."""

    def __init__(self, comm: Communicator, choice: Choice, framework: str | None):
        self.comm, self.choice, self.framework = comm, choice, framework
        self.group = Group(comm)
        self.process_sets: dict[int, Any] = {}
        """By id, each registered ``ProcessSet``."""
        self.unfinished: dict[str, Callable[[], object]] = {}
        """Calls that all ranks make before they leave, by a name that is the same on all."""
        self.optimizers: weakref.WeakSet[InterruptedOptimizer] = weakref.WeakSet()
        """Those that take part in steps of all ranks."""
        self.sets_view = 0 if self.group.elastic is None else self.group.elastic.met_view
        """The membership view whose ranks process sets name: others are numbered otherwise."""
        self.state_saver: StateSaver | None = None
        self.elastic_calls, self.in_elastic_call = 0, False
        """How often functions under ``hvd.elastic.run`` were called, and whether one is running."""
        self._sets_made, self._process = 0, os.getpid()

    def next_set_id(self) -> int:
        """Return an id for a new process set; 0 is the set of all ranks."""
        self._sets_made += 1
        return self._sets_made

    def finish(self) -> None:
        """Make the unfinished calls; all ranks call this before they leave."""
        while self.unfinished and os.getpid() == self._process:  # not in a forked child that ends
            self.unfinished.pop(min(self.unfinished))()


class _Worlds(threading.local):
    """The world of a thread that is a rank of its own (the communicator ``threads``)."""

    world: World | None = None


_process_world: World | None = None
_thread_worlds = _Worlds()


def _running() -> World | None:
    return _thread_worlds.world or _process_world


def current() -> World:
    """Return the running world.

    Raises:
        NotInitializedError: ``init`` has not been called, or ``shutdown`` has.
    """
    world = _running()
    if world is None:
        raise NotInitializedError(NOT_INITIALIZED)
    return world


def is_initialized() -> bool:
    """Tell whether ``init`` has been called and ``shutdown`` has not."""
    return _running() is not None


def start(comm: Any, framework: str | None) -> World:
    """Start the world over ``comm``, as ``init`` gives it; return the running one if there is."""
    global _process_world
    if (running := _running()) is not None:
        return running
    communicator, choice = _communicator(comm, framework)
    show_log()
    _watch_for_stalls(communicator)
    world = World(communicator, choice, framework)
    if isinstance(communicator, ThreadsCommunicator):
        _thread_worlds.world = world
        return world
    if not stays_alone(communicator):
        mark_rank("joined", os.environ)
        job_abort.install()
        atexit.unregister(_finish_at_exit)
        # After Horovod's, which ends it: what was registered last is called first.
        atexit.register(_finish_at_exit)
    _process_world = world
    if communicator.rank == 0:
        log.info("communicator %s, %d rank(s): %s", choice.spec, communicator.size, choice.reason)
    return world


def shutdown() -> None:
    """End the world and free communicators. All ranks call it."""
    global _process_world
    world = _running()
    if world is None:
        return
    if _thread_worlds.world is not None:
        _thread_worlds.world = None
    else:
        _process_world = None
    world.comm.close()


def _communicator(comm: Any, framework: str | None) -> tuple[Communicator, Choice]:
    if comm is None:
        return make("auto", framework)
    if isinstance(comm, str):
        return make(comm, framework)
    if isinstance(comm, BaseCommunicator):
        return comm, Choice(comm.name, "given to init()")
    if is_mpi_communicator(comm):
        from hpc_dl.comm.mpi.communicator import MpiCommunicator

        return MpiCommunicator(comm), Choice("mpi", "an MPI communicator was given to init()")
    if isinstance(comm, Sequence):
        return _of_ranks(comm, framework)
    raise OptionError(
        f"init(comm={comm!r}): give None, a spec such as 'mpi', an mpi4py communicator, or a list "
        "of ranks"
    )


def is_mpi_communicator(comm: Any) -> bool:
    """Tell whether ``comm`` is one of mpi4py, without loading it."""
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and isinstance(comm, mpi.Comm)


def _of_ranks(ranks: Sequence[int], framework: str | None) -> tuple[Communicator, Choice]:
    """Make a communicator of some ranks; each other rank gets one of its own."""
    whole, choice = make("auto", framework)
    wanted = sorted({int(rank) for rank in ranks}) or list(range(whole.size))
    if wanted[0] < 0 or wanted[-1] >= whole.size:
        raise OptionError(f"init(comm={list(ranks)}): valid ranks are 0..{whole.size - 1}")
    if len(wanted) == whole.size:
        return whole, choice
    part = whole.split(0 if whole.rank in wanted else None)
    return part or SerialCommunicator(), Choice(choice.spec, f"ranks {wanted} of {whole.size}")


def show_log() -> None:
    """Print log lines if the script has not set up logging."""
    if not logging.getLogger().handlers and not log.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("hpc_dl: %(message)s"))
        log.addHandler(handler)
        log.setLevel(logging.INFO)


def _watch_for_stalls(comm: Communicator) -> None:
    if isinstance(comm, BaseCommunicator):
        for variable, attribute in (
            ("HPC_DL_STALL_WARN_SECONDS", "warn_seconds"),
            ("HPC_DL_STALL_ABORT_SECONDS", "abort_seconds"),
        ):
            text = os.environ.get(variable)
            if text is not None:
                setattr(comm.watchdog, attribute, _seconds(variable, text))


def _seconds(variable: str, text: str) -> float:
    with contextlib.suppress(ValueError):
        if (seconds := float(text)) >= 0:
            return seconds
    raise OptionError(f"{variable}={text!r}; give a number of seconds, 0 or more (0: never)")


def _finish_at_exit() -> None:
    """Make the calls for which other ranks wait, unless this rank fails, which ends them, too."""
    if _process_world is None or job_abort.fails():
        return
    elastic = _process_world.group.elastic
    if elastic is not None and elastic.rank_is_retired:
        return  # the others go on with their training
    try:
        _process_world.finish()
    except BaseException as error:  # Python would only print it, and other ranks wait for ever.
        job_abort.report_and_end(type(error), error, error.__traceback__)


@atexit.register
def _at_exit() -> None:
    """Complete queued collectives before MPI is finalised, and announce that this rank ends."""
    if _process_world is not None and isinstance(_process_world.comm, BaseCommunicator):
        _process_world.comm.quiesce()
    stall.leave_all()
