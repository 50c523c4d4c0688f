"""Tell from the files that a restarted script uses whether its job makes progress.

A new file counts as progress, because the next start may resume from it. That is disproved only if
a restart replaces the file without having read anything that the run has written. A script that
skips existing outputs, appends to them, or reads through native code is thus left alone.

Conversely, a start that has seemed to save nothing has made progress if the next one reads a file
that it has written, whatever the format and wherever it lies.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path

from hpc_dl.cluster.launcher_env import real_path
from hpc_dl.core.file_events import FileEvent
from hpc_dl.core.json_lines import append_line
from hpc_dl.health.instrumentation import watch_files
from hpc_dl.runs.run_files import HISTORY, REREAD, REWROTE, SAVES, UNSAVED

#: Further files are not followed, and count as progress.
_MAX_FILES = 1000
#: Seconds for which a script may go on writing after its start was judged. A requeue takes longer.
_LATE_SECONDS = 60.0
#: Files that are always new, but hold no state of the script.
_SYSTEM = ("/dev/", "/proc/", "/sys/")
#: Our own files in the run directory. Importing their modules would load NumPy before the script.
_OURS = (
    *("slurm/", "health/", "goodput/", "submit.", "restarts.", "position.json", "summary.json"),
    *("metrics.jsonl", "starts.jsonl", "step-times.jsonl", "measured_step.json", SAVES),
)


def watch_inputs(run: Path) -> None:
    """If the previous start counts as unsaved, record the first of its files that is read."""
    unsaved = run / "slurm" / UNSAVED
    try:
        judged = unsaved.stat().st_mtime
        _, _, text = unsaved.read_text().splitlines()[-1].split()
        began = float(text)
    except (OSError, ValueError, IndexError):
        return
    # A later file is not the previous start's. The batch script may have copied it for this start,
    # or this start has written it.
    ended = min(judged + _LATE_SECONDS, time.time())
    ignored = _ignored(run)
    is_done = False

    def observe(event: FileEvent) -> None:
        nonlocal is_done
        path = event.path
        # Libraries keep their caches in hidden directories.
        if is_done or event.action != "read" or path.startswith(ignored) or "/." in path:
            return
        with suppress(OSError, ValueError):
            is_done = os.path.isfile(path) and began <= os.stat(path).st_mtime <= ended
        if is_done:
            _record(run, REREAD, path)

    watch_files(observe)


def watch_outputs(run: Path) -> None:
    """Record the files that this process replaces, until it reads one that the run has written."""
    with suppress(OSError, ValueError, IndexError), open(run / "slurm" / HISTORY) as history:
        first_start = float(history.readline().split()[0])
        watch_files(_OutputWatcher(run, since=first_start - 1))  # That time is rounded.


class _OutputWatcher:
    """A `watch_files` callback; ``since`` is the Unix time of the run's first start."""

    def __init__(self, run: Path, since: float) -> None:
        self._run = run
        self._since = since
        self._ignored = _ignored(run)
        self._written: set[str] = set()
        self._is_done = False

    def __call__(self, event: FileEvent) -> None:
        path = event.path
        if self._is_done or event.action == "remove" or path in self._written:
            return
        if path.startswith(self._ignored):
            return
        is_of_run = False
        with suppress(OSError, ValueError):
            is_of_run = os.path.isfile(path) and os.stat(path).st_mtime >= self._since
        if event.action == "read":
            self._is_done = is_of_run
            return
        self._written.add(path)
        self._is_done = len(self._written) >= _MAX_FILES
        if is_of_run and (event.truncates or event.source in self._written):
            _record(self._run, REWROTE, path)


def _ignored(run: Path) -> tuple[str, ...]:
    return (*_SYSTEM, *(f"{run}/{name}" for name in _OURS))


def _record(run: Path, event: str, path: str) -> None:
    line = json.dumps({"event": event, "text": real_path(path), "time": time.time()})
    with suppress(OSError):
        append_line(run / SAVES, line)
