"""Validate the staging options at submission, before the job waits in the queue."""

import os
import sys
from collections.abc import Collection
from pathlib import Path

from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.render import JobSpec, activates
from hpc_dl.launch.slurm.settings import Settings
from hpc_dl.launch.staging.archive import why_not
from hpc_dl.launch.staging.wrapper import original, spellings


def check_staging(settings: Settings, given: Collection[str], run: Path, submitted: bool) -> None:
    """Check that the requested data and environment can be staged.

    Args:
        settings: The job's settings.
        given: The names of the settings that the user specified.
        run: The run directory.
        submitted: False if the script is only displayed, possibly on another machine.

    Raises:
        OptionError: They cannot be staged.
    """
    if "stage_background" in given and settings.stage_background and not settings.stage_data:
        raise OptionError("--stage-background copies data; name it with --stage-data PATH")
    if settings.stage_data:
        source, option = original(settings.stage_data), f"--stage-data {settings.stage_data}"
        if run.resolve().is_relative_to(source.resolve()):
            raise OptionError(
                f"{option}: the run directory {run} is inside it, so it changes constantly; name "
                "a directory that holds only the data, or use another --run-dir"
            )
        # A job that this one depends on may still create it.
        if submitted and not settings.dependency and not os.access(source, os.R_OK):
            cause = "cannot be read" if os.path.lexists(source) else "does not exist"
            raise OptionError(f"{option}: {source} {cause}; name a file or a directory")
    # Another environment is known only in the job.
    own = not settings.activate and not activates(settings.setup)
    if settings.stage_env and own and submitted and (reason := why_not(Path(sys.prefix), run)):
        raise OptionError(f"--stage-env: {reason}")


def warn_unnamed_data(settings: Settings, work: JobSpec) -> str:
    """Return a warning if no script argument names the staged data, and otherwise ""."""
    if not settings.stage_data:
        return ""
    words = [*work.command[1:], *(word for task in work.tasks for word in task)]
    values = {value.rstrip("/") for word in words for value in (word, word.partition("=")[2])}
    if values.intersection(spellings(settings.stage_data)):
        return ""
    return (
        f"no argument of the script is {settings.stage_data}, so it uses the copies only if it "
        "reads the variable HPC_DL_DATA"
    )
