"""Keep a job's output in the run directory if Slurm erases it at each requeue.

No option of a running job changes that. The supervisor imports this module under Python 3.6.
"""

import os
import shutil
from contextlib import suppress
from typing import Dict

#: The links to the job's output in the run directory, each with the name of its copy.
COPIES = {"job.log": "all-starts.log", "job.err": "all-starts.err"}


class LogCopy:
    """Appends the output of one start to that of the earlier ones."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._offsets: Dict[str, int] = {}

    def update(self) -> None:
        """Copy the new output. Call it regularly, because this node may die at any time."""
        for name, copy in COPIES.items():
            with suppress(OSError), open(os.path.join(self._run, name), "rb") as log:
                mode = os.fstat(log.fileno()).st_mode & 0o666
                flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
                with open(os.open(os.path.join(self._run, copy), flags, mode), "ab") as file:
                    log.seek(self._offsets.get(name, 0))
                    shutil.copyfileobj(log, file)
                self._offsets[name] = log.tell()
