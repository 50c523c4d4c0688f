"""Attach a rank that another program has started to the supervisor of its Slurm job.

A rank is the process that calls ``hvd.init()`` or ``init_process_group()``, whatever lies between
the batch script and it: a shell, a container, torchrun or ``mp.spawn``. From that call on, it gets
what the worker module gives the scripts that it runs itself.

One start of a job may run several *trainings*: the stages of a shell script, or the attempts of
``torchrun --max-restarts``. The last one decides how the start has ended.

``import torch`` loads this module in such a job, so most imports wait until a process attaches.
"""

import atexit
import faulthandler
import functools
import os
import signal
import sys
import threading
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

from hpc_dl.cluster.launcher_env import (
    ATTACH,
    SUPERVISED_JOB,
    WORKER_PROCESS,
    RankPlacement,
    find_place,
)
from hpc_dl.core import patches
from hpc_dl.core.patching import patch
from hpc_dl.health import instrumentation
from hpc_dl.launch.rank import lightning

if TYPE_CHECKING:
    from hpc_dl.launch.rank.outcome import AttachedRecord

#: The process that has attached itself. A forked child inherits the value.
_attached = 0


@functools.cache
def prepare() -> None:
    """Watch for the call with which this process becomes a rank, and for its training."""
    _attach_with_process_group.install()
    lightning.check_lightnings_checkpoints()  # `fit` chooses one before it creates the group.
    if find_place().rank == 0:  # A script on a single GPU trains without becoming a rank.
        instrumentation.watch_steps()


@patch(
    "torch.distributed.distributed_c10d",
    replaces=["_new_process_group_helper"],
    feature="the supervision of ranks that another program has started",
)
def _attach_with_process_group(c10d: Any) -> None:
    """Wrap the function that creates every group, once torch knows the rank and the timeout.

    Other modules, such as that of ``init_device_mesh``, import ``init_process_group`` by name.
    """
    create = c10d._new_process_group_helper

    @functools.wraps(create)
    def create_group(group_size: int, group_rank: int, *arguments: Any, **options: Any) -> Any:
        if not c10d.is_initialized():
            place = find_place()
            # `mp.spawn` sets no variables, and the MPI backend passes no size.
            if group_size > 0:
                place = replace(place, rank=group_rank, size=group_size)
            attach(place, may_serve=True)
        if _attached == os.getpid() and isinstance(timeout := options.get("timeout"), timedelta):
            from hpc_dl.health.start import respect_timeout

            respect_timeout(timeout)
        return create(group_size, group_rank, *arguments, **options)

    c10d._new_process_group_helper = create_group


def attach(place: RankPlacement, may_serve: bool = False) -> None:
    """Give this process the stop requests, the hang detection and the records of a worker.

    Args:
        place: The rank's placement.
        may_serve: Whether it has only created a process group, as inference servers do too.

    Raises:
        Interrupted: An earlier training of this start has stopped on request.
        SystemExit: An earlier training of this start has hung.
    """
    global _attached
    # Only the main thread can set up signals. Without that, the process is left to the relay.
    if ATTACH not in os.environ or threading.current_thread() is not threading.main_thread():
        return
    path = Path(os.environ.pop(ATTACH))  # The later children of a rank are no ranks.
    job = os.environ.get(SUPERVISED_JOB)
    if os.environ.get("SLURM_JOB_ID", job) != job:  # It has inherited the variable through sbatch.
        return
    if os.environ.get(WORKER_PROCESS) == str(os.getpid()):
        if place.size != find_place().size:  # It has started the other ranks, as Lightning does.
            instrumentation.observed.rank_and_size = lambda: (place.rank, place.size or 1)
        return
    _attached = os.getpid()
    _set_up(path, place, may_serve)


def _set_up(path: Path, place: RankPlacement, may_serve: bool) -> None:
    from hpc_dl.health.start import attach_to_monitor
    from hpc_dl.launch.rank import outcome, staged_writes
    from hpc_dl.stopping.stop_requests import SHELL_IGNORES

    if SHELL_IGNORES in os.environ and signal.getsignal(signal.SIGUSR1) is signal.SIG_IGN:
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)  # Our shell has ignored it, not the user.
    if not faulthandler.is_enabled():  # Its report tells the supervisor of an abort.
        with suppress(OSError, RuntimeError):
            faulthandler.enable(2)
    record = outcome.AttachedRecord(path, os.environ, place)
    record.begin_training()
    attach_to_monitor(place, os.environ, may_serve)
    instrumentation.prevent_ddp_deadlock()
    lightning.save_lightning_on_request()
    if place.rank == 0:
        instrumentation.watch_training()
        if "HPC_DL_STAGING" in os.environ:
            staged_writes.install(os.environ)
    _report_ending(record, place, may_serve)


def _report_ending(record: "AttachedRecord", place: RankPlacement, may_serve: bool) -> None:
    """Tell the record how the script ends, which no runner of ours is there to see."""
    from hpc_dl.launch.protocol import ExitReport
    from hpc_dl.launch.rank.script import exit_code
    from hpc_dl.launch.worker import describe_error

    process = os.getpid()
    previous = sys.excepthook
    has_ended = False

    def end(report: ExitReport) -> None:
        nonlocal has_ended
        if os.getpid() == process and not has_ended:
            has_ended = True
            is_idle = may_serve and not instrumentation.observed.steps
            record.end_training(report, is_idle)

    def on_error(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        end(describe_error(error))
        previous(kind, error, trace)

    def on_exit(status: object) -> None:
        # Hydra and `mp.spawn` catch every exception, and call `sys.exit`.
        code, _ = exit_code(status)
        handled = sys.exception()
        if code not in (0, os.EX_TEMPFAIL) and isinstance(handled, Exception):
            end(replace(describe_error(handled), code=code))

    def on_uncaught_exit(status: object) -> None:
        code, message = exit_code(status)
        if code not in (0, os.EX_TEMPFAIL):
            end(ExitReport(code, message))

    sys.excepthook = on_error
    patches.on_uncaught_exit(on_uncaught_exit)
    patches.watch_exits(on_exit)
    atexit.register(end, ExitReport(0))
