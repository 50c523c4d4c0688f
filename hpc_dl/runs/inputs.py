"""Record the configuration files that the script reads and writes."""

import os
from functools import cache

from hpc_dl.cluster.launcher_env import SNAPSHOT
from hpc_dl.core.file_events import FileEvent, subscribe

#: The suffixes of configuration files.
CONFIGURATION = (".yaml", ".yml", ".toml", ".gin", ".ini", ".cfg", ".json")
#: The most paths to remember, since a dataset may have a JSON file for each sample.
_MAX_PATHS = 10_000

#: The configuration files that this process has read and written, after `watch_configurations`.
read: dict[str, None] = {}
written: set[str] = set()


@cache
def watch_configurations() -> None:
    """Record the configuration files that this process reads and writes. It patches no library."""
    snapshot = os.environ.get(SNAPSHOT)

    def note(event: FileEvent) -> None:
        if not event.path.endswith(CONFIGURATION):
            return
        # A job reads the snapshot's copy of a file that has been edited since its submission.
        path = event.path.removeprefix(f"{snapshot}/files") if snapshot else event.path
        if event.action != "read":
            if path in read or len(written) < _MAX_PATHS:
                written.add(path)
        elif len(read) < _MAX_PATHS:
            read[path] = None

    subscribe(note)
