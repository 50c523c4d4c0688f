"""Call Slurm's programs with a timeout, and explain their errors."""

import os
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence

from hpc_dl.core.programs import run_program
from hpc_dl.errors import HpcDlError, LaunchError, MissingComponentError, NoAnswerError, OptionError
from hpc_dl.launch.slurm.settings import Settings

#: Seconds for one call; a busy controller is slow.
TIMEOUT = 60.0
#: Overrides `TIMEOUT`, here and in the supervisor.
TIMEOUT_VARIABLE = "HPC_DL_SLURM_TIMEOUT"
_CONTROLLER_DOWN = (
    "Slurm's controller does not answer; `scontrol ping` shows when it is back; jobs continue"
)
#: (text of an error of Slurm, our class of error, what to do about it)
_EXPLANATIONS: Sequence[tuple[str, type[HpcDlError], str]] = (
    ("Unable to contact slurm controller", LaunchError, _CONTROLLER_DOWN),
    ("Socket timed out", NoAnswerError, _CONTROLLER_DOWN),
    ("Zero Bytes were transmitted", NoAnswerError, _CONTROLLER_DOWN),
    (
        "Invalid account or account/partition",
        OptionError,
        "this account may not use this partition; "
        "`sacctmgr show association user=$USER format=account,partition` lists yours: --account",
    ),
    (
        "Invalid partition name",
        OptionError,
        "`sinfo --summarize` lists the partitions: --partition",
    ),
    ("Invalid qos", OptionError, "`sacctmgr show qos format=name,maxwall` lists them: --set qos="),
    (
        "Requested time limit is invalid",
        OptionError,
        "the partition allows less; `sinfo --format='%P %l'` shows how much: --time",
    ),
    (
        "node configuration is not available",
        OptionError,
        "no node of the partition has so many cores, GPUs or so much memory; "
        "`sinfo --format='%P %D %c %m %G'` shows what there is",
    ),
    (
        "Invalid generic resource",
        OptionError,
        "these nodes have no GPUs that Slurm knows of; `sinfo --format='%P %G'` shows them",
    ),
    (
        "violates accounting/QOS policy",
        OptionError,
        "your account or quality of service allows fewer jobs or nodes, or less time; "
        "`sacctmgr show association user=$USER` shows the limits",
    ),
    (
        "Invalid feature specification",
        OptionError,
        "`sinfo --format='%P %f'` lists the features of nodes: --set constraint=",
    ),
    ("Access/permission denied", OptionError, "the job is another user's"),
    ("accounting storage is disabled", LaunchError, "this cluster keeps no accounts of old jobs"),
)
#: A line of ``srun --mpi=list`` with a plugin, or the versions of one that it lists in the end.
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
    """Run one of Slurm's programs and return what it prints.

    Args:
        program: its name.
        arguments: its arguments.
        timeout: in seconds.
        environment: its environment; None: this one.

    Raises:
        MissingComponentError: Slurm is not installed here.
        OptionError: Slurm rejects an argument.
        NoAnswerError: the timeout is over.
        LaunchError: it fails for another reason.
    """
    hint = f" (raise {TIMEOUT_VARIABLE} to wait longer)" if timeout is None else ""
    timeout = default_timeout() if timeout is None else timeout
    try:
        done = run_program([program, *arguments], timeout, environment)
    except FileNotFoundError:
        raise MissingComponentError(
            f"there is no {program} here: run this on a login node of a cluster with Slurm. "
            "`--dry-run` prints the script anywhere, `hpc-dl launch` runs without Slurm"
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


def missing_mpi_plugin(settings: Settings) -> str:
    """Return a warning if srun lacks the MPI plugin of a job, else an empty text.

    Without it the ranks do not start, but the nodes may have plugins that this machine lacks.
    """
    elsewhere = any(option.startswith(("--clusters", "-M")) for option in settings.sbatch_args)
    if settings.launcher != "srun" or elsewhere:
        return ""
    try:
        plugins = call("srun", "--mpi=list", timeout=20)
    except HpcDlError:  # the job's own log shows it
        return ""
    known = [name or version for name, version in _NAME.findall(plugins)]
    if not known or settings.mpi in known:
        return ""
    others = ", ".join(map(repr, known))
    return (
        f"srun has no MPI plugin {settings.mpi!r} here, but {others}. If the nodes lack it, too, "
        'the job ends with "Invalid MPI type": name the plugin of your MPI library with '
        "--set mpi=NAME, or let its own mpirun start the ranks with --set launcher=mpirun"
    )
