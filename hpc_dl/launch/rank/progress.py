"""Notice a restarted script that only rewrites its outputs, so that its job can be given up.

A new file counts as progress, because the next start may resume from it. That is disproved only if
a restart replaces the file without having read anything that the run has written. A script that
skips existing outputs, appends to them, or reads through native code is thus left alone.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path

from hpc_dl.core.json_lines import append_line
from hpc_dl.core.launcher_env import real_path
from hpc_dl.core.run_files import HISTORY, REWROTE, SAVES
from hpc_dl.health.instrumentation import FileEvent, watch_files

#: Further files are not followed, and count as progress.
_MAX_FILES = 1000
#: Files that are always new, but hold no state of the script.
_SYSTEM = ("/dev/", "/proc/", "/sys/")
_OURS = ("slurm/", "health/", "goodput/", "submit.", "position.json", "starts.jsonl", SAVES)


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
        self._ignored = (*_SYSTEM, *(f"{run}/{name}" for name in _OURS))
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
            line = json.dumps({"event": REWROTE, "text": real_path(path), "time": time.time()})
            with suppress(OSError):
                append_line(self._run / SAVES, line)
