"""Run Slurm's commands, so that their answers do not depend on the user's preferences.

The supervisor imports this module under Python 3.6.
"""

import os
import re
import shutil
import subprocess
from typing import Mapping, Optional, Sequence

#: The variables with which a user filters or formats what Slurm's commands show or act on.
_PREFERENCE = re.compile(r"(SACCT|SCANCEL|SCONTROL|SINFO|SQUEUE)_|SLURM_TIME_FORMAT$")
#: Without these, Slurm hides a hidden partition even from the owners of its jobs. Unlike
#: ``sinfo --all``, the variable does not conflict with ``--partition``.
_SHOW_ALL = {"SCONTROL_ALL": "1", "SINFO_ALL": "1", "SQUEUE_ALL": "1"}


def run_slurm(
    command: Sequence[str],
    timeout: float,
    environ: Optional[Mapping[str, str]] = None,
    stdin: str = "",
) -> "subprocess.CompletedProcess[str]":
    """Run a Slurm command, and return its exit code and output.

    Args:
        command: The program and its arguments.
        timeout: Time limit in seconds.
        environ: The program's environment; by default this process's.
        stdin: The program's input.

    Raises:
        OSError: The program cannot be started.
        subprocess.TimeoutExpired: The program timed out.
    """
    program, *arguments = command
    variables = dict(os.environ if environ is None else environ)
    if program not in ("sbatch", "srun"):  # These pass their environment on to the user's programs.
        variables = {key: value for key, value in variables.items() if not _PREFERENCE.match(key)}
        variables.update(_SHOW_ALL)
    return subprocess.run(  # noqa: UP022  (Python 3.6 has no capture_output)
        # The PATH of a resumed job may predate an upgrade of Slurm, so this process's is searched.
        [shutil.which(program) or program, *arguments],
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="surrogateescape",
        timeout=timeout,
        env=variables,
    )
