"""Let a rank finish its step although Slurm has signaled all of its children.

Slurm sends SIGTERM to every process of a job that is cancelled or preempted. A rank can save only
between two steps, and never gets there without its children: a ``DataLoader`` raises wherever the
rank happens to be, and a ``Pool`` waits forever for the lost task.

So the workers of loaders and pools outlive the signal, until the rank ends them or exits, and so do
the compilers that ``torch.compile`` runs. Any other child dies of it: a program would pass an
ignored signal on to its own children, which it could then no longer terminate.

Ctrl-C reaches all children too, also outside Slurm. A forked worker has inherited the handlers of
the rank's ``Checkpointer``, and any other worker gets handlers that do nothing.
"""

import _thread
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial, wraps
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary

from hpc_dl.core import processes
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.core.patching import patch

log = logging.getLogger("hpc_dl")

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)
#: The signals that are blocked while a worker starts.
_BLOCKED = (*_SIGNALS, signal.SIGHUP, signal.SIGINT, signal.SIGUSR2)
#: The main functions of the workers of loaders and pools.
_LOADER_WORKER = "torch.utils.data._utils.worker._worker_loop"
_POOL_WORKERS = ("multiprocessing.pool.worker", "concurrent.futures.process._process_worker")
#: The longest that a worker outlives SIGTERM, in case its sender waits for it.
_OUTLIVE_SECONDS = 300.0
_POLL_INTERVAL = 0.05

#: The main functions of the workers to protect from now on.
_worker_functions: set[str] = set()
#: The ``Popen`` objects of this process's protected workers, by process ID.
_protected: WeakValueDictionary[int, Any] = WeakValueDictionary()
#: Returns the signals that workers must leave to this process; see `shield_workers`.
_shielded: Callable[[], list[int]] | None = None


def protect_children() -> None:
    """Protect the workers of the loaders and pools that this process starts from now on."""
    _worker_functions.update(_POOL_WORKERS)
    _protect_loaders()


def shield_workers(handled: Callable[[], list[int]]) -> None:
    """Let workers that are not forked ignore the signals that ``handled`` returns by then."""
    global _shielded
    _shielded = handled
    _protect_workers.install()


def protect_early_workers() -> None:
    """Protect the workers that a script starts before it creates its ``Checkpointer``."""
    when_imported("torch.utils.data", lambda _: _protect_loaders())
    # Terminating a protected pool skips its workers' own handlers for SIGTERM. A script that does
    # not use our checkpoints must not lose those.
    when_imported("hpc_dl.checkpoint", lambda _: protect_children())


def _protect_loaders() -> None:
    _worker_functions.add(_LOADER_WORKER)
    _protect_workers.install()
    _keep_handlers_in_loaders.install()


@patch(
    "multiprocessing",
    replaces=["process.BaseProcess.start", "multiprocessing.popen_fork:Popen.terminate", "os:kill"],
    feature="the protection of loader and pool workers from Slurm's signals",
)
def _protect_workers(multiprocessing: Any) -> None:
    """Start workers with handlers for the signals, and end them with SIGKILL instead."""
    process_type = multiprocessing.process.BaseProcess
    popen_type = multiprocessing.popen_fork.Popen
    start = process_type.start
    terminate = popen_type.terminate
    send = os.kill

    @wraps(start)
    def start_process(process: Any) -> None:
        target: Any = getattr(process, "_target", None)
        name = f"{getattr(target, '__module__', '')}.{getattr(target, '__name__', '')}"
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        is_worker = name in _worker_functions
        may_shield = method != "fork" and name in (_LOADER_WORKER, *_POOL_WORKERS)
        ignored = _shielded() if _shielded and may_shield else []
        if is_worker or ignored:
            rank = os.getpid() if is_worker else None
            process._target = partial(_run_worker, rank, ignored, target)
        elif method == "forkserver":  # It may start the server of later workers.
            process.hpc_dl_unblock = _Unblock()
        else:
            start(process)
            return
        if method != "fork":
            from multiprocessing import resource_tracker

            resource_tracker.ensure_running()  # Starting it would unblock SIGTERM.
        # The inherited mask protects a spawned worker while it imports the script. A fork server
        # keeps it: if the server died, its workers would count as dead.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED)
        try:
            start(process)
            if is_worker:
                _protected[process.pid] = process._popen
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    # Pools, loaders and the exit handler all call this method.
    @wraps(terminate)
    def terminate_process(popen: Any) -> None:
        if popen.pid not in _protected:
            terminate(popen)
            return
        if multiprocessing.util.is_exiting():
            with suppress(ValueError):  # torch's handler would report the worker as killed.
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        popen.kill()

    # A worker cannot tell who has sent the signal, and a script that sends it waits for the exit.
    @wraps(send, assigned=("__name__", "__qualname__", "__doc__"))
    def kill(pid: int, number: int, /) -> None:
        popen = _protected.get(pid) if number == signal.SIGTERM else None
        if popen is not None and popen.returncode is None:
            popen.terminate()
        else:
            send(pid, number)

    kill.__module__ = "os"  # Pickle looks for it there.
    process_type.start = start_process
    popen_type.terminate = terminate_process
    os.kill = kill


@patch(
    "torch.utils.data",
    replaces=["_utils.signal_handling._set_worker_signal_handlers"],
    reads=["_utils.worker._worker_loop"],
    feature="the protection of DataLoader workers from Slurm's signals",
)
def _keep_handlers_in_loaders(data: Any) -> None:
    """Keep our handler for SIGTERM, which a loader's worker replaces with one that exits."""
    set_handlers = data._utils.signal_handling._set_worker_signal_handlers

    def set_other_handlers() -> None:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        set_handlers()
        # Python does not see the native handler, and still returns the previous one.
        if isinstance(handler := signal.getsignal(signal.SIGTERM), _Outlive):
            signal.signal(signal.SIGTERM, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    data._utils.signal_handling._set_worker_signal_handlers = set_other_handlers


def protect_compilers(signals: Collection[int]) -> None:
    """Keep signals from the programs that Inductor starts, which a step may be waiting for."""
    _protect_cpp_compiler.install(signals)
    _protect_compile_workers.install(signals)


@patch(
    "torch._inductor.cpp_builder",
    replaces=["CppBuilder.build", "torch._inductor.cpu_vec_isa:VecISA.check_build"],
    feature="the final save of a job that is stopped while torch.compile builds C++ code",
)
def _protect_cpp_compiler(module: Any, signals: Collection[int]) -> None:
    _block_during(module.CppBuilder, "build", signals)
    _block_during(sys.modules["torch._inductor.cpu_vec_isa"].VecISA, "check_build", signals)


@patch(
    "torch._inductor.compile_worker.subproc_pool",
    replaces=["SubprocPool.__init__"],
    feature="the final save of a job that is stopped while torch.compile builds Triton kernels",
)
def _protect_compile_workers(module: Any, signals: Collection[int]) -> None:
    _block_during(module.SubprocPool, "__init__", signals)  # They exit when the rank has.


def _block_during(owner: type, name: str, signals: Collection[int]) -> None:
    """Block signals in the thread that runs a method, whose child processes inherit the mask.

    A process group of their own would not do, because Slurm signals each process.
    """
    method = getattr(owner, name)

    @wraps(method)
    def blocking(*arguments: Any, **options: Any) -> Any:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        try:
            return method(*arguments, **options)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    setattr(owner, name, blocking)


@patch(
    "wandb.sdk.interface.interface_sock",
    replaces=["InterfaceSock._publish"],
    feature="the final save of a cancelled script that calls wandb.log()",
)
def outlive_wandb_service(module: Any, is_terminated: Callable[[], bool]) -> None:
    """Drop the records that W&B cannot send after SIGTERM, so that the rank reaches its save.

    Its service cannot be protected like a worker, because it installs a handler of its own.
    """
    publish = module.InterfaceSock._publish
    has_warned = False

    @wraps(publish)
    def publish_or_drop(*arguments: Any, **options: Any) -> None:
        nonlocal has_warned
        try:
            publish(*arguments, **options)
        except ConnectionError:
            if not is_terminated():
                raise
            if not has_warned:
                has_warned = True  # This comes first, because W&B also publishes stderr.
                log.warning("SIGTERM has ended the service of wandb, so it misses the last steps")

    module.InterfaceSock._publish = publish_or_drop


class _Unblock:
    """An attribute that unblocks the stop signals in the process that receives it."""

    def __reduce__(self) -> tuple[object, ...]:
        return signal.pthread_sigmask, (signal.SIG_UNBLOCK, _BLOCKED)


def _run_worker(
    rank: int | None,
    ignored: list[int],
    target: Callable[..., object],
    /,
    *arguments: Any,
    **kw: Any,
) -> None:
    """Run the main function of a worker, which outlives Slurm's signals if it is given its rank."""
    for number in ignored:
        signal.signal(number, lambda *_: None)  # Its programs would inherit SIG_IGN.
    if rank is not None:
        protect_children()  # A spawned worker has not inherited the patches.
        for number in _SIGNALS:
            signal.signal(number, _Outlive(rank))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED)
    target(*arguments, **kw)


class _Outlive:
    """A signal handler with which a worker keeps running for as long as the process ``rank``."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._worker = os.getpid()

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        if os.getpid() != self._worker:  # A fork of the worker has inherited this handler.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        if number == signal.SIGTERM:
            _thread.start_new_thread(_exit_with, (self._rank,))


def _exit_with(rank: int) -> None:
    """Exit once the rank has, so that Slurm need not wait for this process."""
    deadline = time.monotonic() + _OUTLIVE_SECONDS
    while processes.start_time(rank) is not None and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL)
    os._exit(128 + signal.SIGTERM)
