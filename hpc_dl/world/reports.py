"""``hvd.report``: metrics and progress from a user's training script."""

import atexit
import os
import sys
import threading
import time
from typing import TYPE_CHECKING, Any, SupportsIndex

from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.comm import abort as job_abort
from hpc_dl.core.lazy import is_instance
from hpc_dl.errors import Interrupted
from hpc_dl.world.state import current, is_initialized

if TYPE_CHECKING:
    from hpc_dl.observe.reporter import Reporter

#: Approximate start time of the script.
_BEGIN = time.monotonic()
#: Keyed by thread if ranks are threads; otherwise there is a single entry.
_reporters: dict[int, "Reporter"] = {}


def report(
    step: SupportsIndex | None = None,
    of: SupportsIndex | None = None,
    epoch: SupportsIndex | None = None,
    **metrics: Any,
) -> None:
    """Report training metrics, after every step or at any other interval.

    The metrics drive the progress bar, are written to ``metrics.jsonl`` in the run directory, and
    appear in ``hpc-dl top``, ``status``, ``report`` and ``compare``. Any rank may call this
    function, but only the values of rank 0 are recorded. It does not synchronize the ranks.

    Only the first call, and those for step ``of``, wait for the file system. Other records are
    written in the background, at the latest before a ``Checkpointer`` completes a checkpoint or
    stops, in ``shutdown``, and when Python exits.

    After 1,000 calls, at most one per second is recorded. If hpc_dl itself uses the name of a
    metric, such as ``seconds``, yours gets the prefix ``reported_``. The HTML report charts up to
    48 metrics, and lists the last value of the rest.

    Args:
        step: Steps completed so far, across epochs. Defaults to the previous value plus one.
            Pass it in a script that resumes, so that repeated steps replace their records.
        of: Total number of steps, for the time estimate. Defaults to the previous value.
        epoch: The current epoch.
        **metrics: Numbers, or single-element arrays or tensors.

    Raises:
        OptionError: A value is not a number, or the run directory holds a completed run.

    >>> for step in range(1, 1001):  # doctest: +SKIP
    ...     loss = train_a_step()
    ...     hvd.report(loss=loss, step=step, of=1000)
    """
    reporter().report(metrics, step, of, epoch)


def reporter() -> "Reporter":
    """Return the reporter of this rank."""
    world = current() if is_initialized() else None
    threads = world is not None and is_instance(
        world.comm, "hpc_dl.comm.threads", "ThreadsCommunicator"
    )
    key = threading.get_ident() if threads else 0
    if world is not None:
        rank = world.comm.rank
        size = world.comm.size
    elif key in _reporters:  # After `shutdown`, or without `init`.
        return _reporters[key]
    else:
        place = find_place()
        rank, size = place.rank, place.size or 1
    found = _reporters.get(key)
    if found is not None:
        found.follow_ranks(rank, size)
        return found
    from hpc_dl.observe.reporter import Reporter  # Only scripts that report need its libraries.
    from hpc_dl.runs import default_run

    found = _reporters[key] = Reporter(default_run.directory(), rank, size, _BEGIN)
    if not _reporters.keys() - {key}:
        job_abort.track_exit()
        atexit.register(_close, os.getpid())
    if world is not None and world.group.is_elastic and found.recorder is not None:
        from hpc_dl.world.membership import name_run_folder

        name_run_folder(world.comm, found.recorder.folder)
    return found


def _close(process: int) -> None:
    """Close the reporters at exit, with a summary unless the run failed or was interrupted."""
    if os.getpid() != process:  # a forked child
        return
    failed = job_abort.fails() or getattr(sys, "last_value", None) is not None
    elastic = current().group.elastic if is_initialized() else None
    if elastic is not None and elastic.rank_is_retired:
        failed = True  # The run continues on the other ranks.
    close(complete=not failed and not Interrupted.raised)


def close(complete: bool) -> None:
    """Close this process's reporters, and write the run's summary if it is ``complete``."""
    for found in _reporters.values():
        found.close(complete)
    _reporters.clear()
