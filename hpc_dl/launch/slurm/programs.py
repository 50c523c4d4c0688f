"""Run Slurm commands with a timeout, and explain their errors."""

import os
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence

from hpc_dl.cluster.slurm_commands import run_slurm
from hpc_dl.errors import HpcDlError, LaunchError, MissingComponentError, NoAnswerError, OptionError
from hpc_dl.launch.slurm.settings import Settings

#: The default timeout of a command, in seconds. A busy controller is slow.
TIMEOUT = 60.0
#: Overrides `TIMEOUT`, here and in the supervisor.
TIMEOUT_VARIABLE = "HPC_DL_SLURM_TIMEOUT"
_CONTROLLER_DOWN = (
    "Slurm's controller does not answer; check it with `scontrol ping`. Running jobs are not "
    "affected"
)
#: The text of a Slurm error, the exception to raise for it, and the remedy.
_EXPLANATIONS: Sequence[tuple[str, type[HpcDlError], str]] = (
    ("Unable to contact slurm controller", LaunchError, _CONTROLLER_DOWN),
    ("Socket timed out", NoAnswerError, _CONTROLLER_DOWN),
    ("Zero Bytes were transmitted", NoAnswerError, _CONTROLLER_DOWN),
    (
        "Invalid account or account/partition",
        OptionError,
        (
            "this account may not use this partition; pass an --account from `sacctmgr show "
            "association user=$USER format=account,partition`"
        ),
    ),
    (
        "Invalid partition name",
        OptionError,
        "pass a --partition from `sinfo --summarize`",
    ),
    (
        "Invalid qos",
        OptionError,
        "pass --set qos=NAME with a name from `sacctmgr show qos format=name,maxwall`",
    ),
    (
        "Requested time limit is invalid",
        OptionError,
        "pass a --time within the partition's limit, which `sinfo --format='%P %l'` shows",
    ),
    (
        "node configuration is not available",
        OptionError,
        (
            "no node in the partition has the requested cores, GPUs or memory; `sinfo --format='%P "
            "%D %c %m %G'` shows what is available"
        ),
    ),
    (
        "Invalid generic resource",
        OptionError,
        (
            "Slurm has no GPUs configured on these nodes; `sinfo --format='%P %G'` shows where it "
            "does"
        ),
    ),
    (
        "violates accounting/QOS policy",
        OptionError,
        (
            "the request exceeds a job, node or time limit of your account or QOS; `sacctmgr show "
            "association user=$USER` shows the limits"
        ),
    ),
    (
        "Invalid feature specification",
        OptionError,
        "pass --set constraint=NAME with a feature from `sinfo --format='%P %f'`",
    ),
    ("Access/permission denied", OptionError, "the job belongs to another user"),
    (
        "accounting storage is disabled",
        LaunchError,
        "this cluster keeps no accounting records of past jobs",
    ),
)
#: A plugin in the output of ``srun --mpi=list``, or one of the PMIx versions at its end.
_NAME = re.compile(r"^\s+(\S+)$|\b(pmix_v\d+)\b", re.MULTILINE)


def default_timeout() -> float:
    """Return the seconds to wait for a Slurm command.

    Raises:
        OptionError: ``HPC_DL_SLURM_TIMEOUT`` has an invalid value.
    """
    text = os.environ.get(TIMEOUT_VARIABLE)
    if not text:
        return TIMEOUT
    if not (text.isdecimal() and 0 < int(text) <= 86400):
        raise OptionError(f"{TIMEOUT_VARIABLE}={text!r}: expected seconds, from 1 to 86400")
    return float(text)


def call(
    program: str,
    *arguments: str,
    timeout: float | None = None,
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run a Slurm command and return its stdout.

    Args:
        program: The command.
        arguments: Its arguments.
        timeout: The timeout in seconds. Defaults to `default_timeout`.
        environment: Its environment. Defaults to this process's.

    Raises:
        MissingComponentError: Slurm is not installed on this machine.
        OptionError: Slurm rejects an argument.
        NoAnswerError: The command timed out.
        LaunchError: The command failed for another reason.
    """
    hint = f" (raise {TIMEOUT_VARIABLE} to wait longer)" if timeout is None else ""
    timeout = default_timeout() if timeout is None else timeout
    try:
        done = run_slurm([program, *arguments], timeout, environment)
    except FileNotFoundError:
        raise MissingComponentError(
            f"{program} was not found; run this on a login node of a Slurm cluster. Without "
            "Slurm, `--dry-run` prints the job script, and `hpc-dl launch` runs the script "
            "directly"
        ) from None
    except subprocess.TimeoutExpired:
        raise NoAnswerError(
            f"{program} did not answer within {timeout:g} s{hint}: {_CONTROLLER_DOWN}"
        ) from None
    if done.returncode == 0:
        return done.stdout
    text = " ".join(done.stderr.split()) or f"exit code {done.returncode}"
    for words, kind, remedy in _EXPLANATIONS:
        if words.lower() in text.lower():
            raise kind(f"{program}: {text}\n{remedy}")
    raise LaunchError(f"`{shlex.join([program, *arguments])}` failed: {text}")


def mpi_plugins() -> list[str]:
    """Return the MPI plugins of srun, or an empty list if it does not list them."""
    try:
        plugins = call("srun", "--mpi=list", timeout=20)
    except HpcDlError:  # The job's log will show any problem.
        return []
    return [name or version for name, version in _NAME.findall(plugins)]


def missing_mpi_plugin(settings: Settings, known: Sequence[str] | None = None) -> str:
    """Return a warning if srun lacks the job's MPI plugin, or an empty string.

    The ranks cannot start without it. This is not an error, because compute nodes may have plugins
    that this machine lacks.

    Args:
        settings: The job's settings.
        known: The result of `mpi_plugins`, which is called by default.
    """
    elsewhere = any(option.startswith(("--clusters", "-M")) for option in settings.sbatch_args)
    if settings.launcher != "srun" or elsewhere:
        return ""
    known = mpi_plugins() if known is None else known
    if not known or settings.mpi in known:
        return ""
    others = ", ".join(map(repr, known))
    return (
        f"srun has no MPI plugin {settings.mpi!r} on this machine, only {others}. If the compute "
        'nodes lack it too, the job fails with "Invalid MPI type"; select your MPI library\'s '
        "plugin with --set mpi=NAME, or use its own mpirun with --set launcher=mpirun"
    )
