"""Write for the supervisor of a Slurm job how the training ended.

The exit code of mpirun does not show it: it is 0 also after a node was lost.
"""

import os
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

#: Names the file that ``launch/slurm/supervisor.py`` reads when the ranks have ended.
VARIABLE = "HPC_DL_OUTCOME"

#: The script has finished; it has saved, to continue later; a node is not fit for training.
Outcome = Literal["finished", "saved", "unfit"]


def take_path(environ: MutableMapping[str, str]) -> Path | None:
    """Return the path of the outcome file; None outside a Slurm job of ``hpc-dl submit``.

    The variable is removed: processes that this one starts do not decide about the job.
    """
    path = environ.pop(VARIABLE, "")
    return Path(path) if path else None


def write(outcome: Outcome, path: Path | None) -> None:
    """Write the outcome and sync it to disk; do nothing without a path."""
    if path is not None:
        with path.open("w") as file:
            file.write(outcome)
            file.flush()
            os.fsync(file.fileno())


def record_failure(exit_code: int, path: Path | None) -> None:
    """Record the exit code of the first rank that fails, beside the outcome file.

    srun returns the highest code of all ranks, and those that it ends after a failure have 143, as
    in a preemption. The record is a symbolic link to the code: only one rank can make it.
    """
    if path is not None and exit_code != os.EX_TEMPFAIL:  # which asks for a requeue
        with suppress(OSError):
            os.symlink(str(exit_code), path.with_name("failure"))
