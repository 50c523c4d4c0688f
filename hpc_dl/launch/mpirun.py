"""Find mpirun, identify its MPI, and build the options and environment to start ranks with."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from hpc_dl.core.framework_variables import LAUNCH_VARIABLES, RANK_VARIABLES
from hpc_dl.core.launcher_env import ELASTIC, EXPECTED_SIZE, LOCAL_RANK, LOCAL_SIZE, RANK, ROSTER
from hpc_dl.core.programs import run_program
from hpc_dl.errors import LaunchError, MissingComponentError
from hpc_dl.launch.protocol import SOCKET

Family = Literal["openmpi", "hydra"]

#: Names the program to use when no ``--mpirun`` is given.
MPIRUN_VARIABLE = "HPC_DL_MPIRUN"

REMEDY = (
    "install one with `pip install 'hpc_dl[mpi]'` (nothing to compile), load the MPI module of "
    f"your site, or name the program with --mpirun or {MPIRUN_VARIABLE}"
)

#: Variables that describe a running rank; a job that the rank starts must not inherit them.
_RUNTIME_PREFIXES = (
    *("OMPI_COMM_WORLD_", "OMPI_UNIVERSE_", "OMPI_FILE_", "PMIX_", "PMI_", "HYDI_"),
    *("HPC_DL_LAUNCH_", EXPECTED_SIZE, ROSTER, ELASTIC, RANK, LOCAL_RANK, LOCAL_SIZE),
)
_INHERITED_PREFIXES = ("PMIX_MCA_",)
#: torchrun and deepspeed set one of these; then the address is that of their job, too.
_TORCH_LAUNCHERS = {"TORCHELASTIC_RESTART_COUNT", "CROSS_SIZE"}
_TORCH_PREFIXES = ("TORCHELASTIC_", "CROSS_", "MASTER_")

#: Schedulers that Open MPI would use to start ranks, excluded ("^").
_SCHEDULERS = "^slurm,tm,pbs,lsf,gridengine,alps,pals,flux"
#: Variables that make mpirun start ranks on this machine, without the scheduler: for Open MPI
#: before version 5 and since; for MPICH and Intel MPI.
_LOCAL_START: Mapping[Family, Mapping[str, str]] = {
    "openmpi": {
        "OMPI_MCA_plm": _SCHEDULERS,
        "OMPI_MCA_ras": _SCHEDULERS,
        "PRTE_MCA_plm": _SCHEDULERS,
        "PRTE_MCA_ras": _SCHEDULERS,
    },
    "hydra": {"HYDRA_LAUNCHER": "fork", "I_MPI_HYDRA_BOOTSTRAP": "fork"},
}
_OWN_VARIABLES = frozenset(
    pair for variables in _LOCAL_START.values() for pair in variables.items()
)
#: Values of these variables that name a scheduler, as modules of sites set them.
_SCHEDULER_NAMES = frozenset({*_SCHEDULERS[1:].split(","), "ll", "pbsdsh", "sge"})


#: Where Linux keeps files in memory, and the variable that names a folder there to Open MPI.
_SHARED_MEMORY, _SHARED_FOLDER = "/dev/shm", "OMPI_MCA_btl_sm_backing_directory"


@dataclass(frozen=True)
class Mpirun:
    """A program that starts ranks.

    Args:
        path: the program.
        family: whose options it has: Open MPI's, or Hydra's (MPICH, Intel MPI, MVAPICH).
        version: the first line of its ``--version``.
        source: where it was found, for messages.
    """

    path: Path
    family: Family
    version: str
    source: str

    @property
    def bin_directory(self) -> Path:
        """The folder that also holds the compiler wrappers of this MPI."""
        return self.path.parent


def find_mpirun(given: str | None = None, environ: Mapping[str, str] | None = None) -> Mpirun:
    """Find mpirun: the one given, ``$HPC_DL_MPIRUN``, this environment's, then the PATH's.

    Raises:
        MissingComponentError: there is none, or the given one does not exist.
        LaunchError: its ``--version`` is unknown.
    """
    environ = os.environ if environ is None else environ
    for path, source in _candidates(given, environ):
        return _identify(path, source)
    raise MissingComponentError(
        f"no mpirun was found next to {sys.executable} or on PATH; {REMEDY}"
    )


def _candidates(given: str | None, environ: Mapping[str, str]) -> Iterator[tuple[Path, str]]:
    named = ((given, "--mpirun"), (environ.get(MPIRUN_VARIABLE), f"${MPIRUN_VARIABLE}"))
    for name, source in named:
        if name:
            found = shutil.which(name, path=environ.get("PATH"))
            if found is None:
                raise MissingComponentError(
                    f"{source} names {name!r}, which is no program; {REMEDY}"
                )
            yield Path(found).absolute(), source
            return
    for name in ("mpirun", "mpiexec"):
        beside = Path(sys.executable).parent / name
        if os.access(beside, os.X_OK):
            yield beside, "this Python environment"
    for name in ("mpirun", "mpiexec"):
        found = shutil.which(name, path=environ.get("PATH"))
        if found is not None:
            yield Path(found).absolute(), "PATH"


def _identify(path: Path, source: str) -> Mpirun:
    try:
        answer = run_program([os.fspath(path), "--version"], timeout=30)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LaunchError(f"`{path} --version` failed: {error}; {REMEDY}") from error
    text = answer.stdout + answer.stderr
    family = mpi_family(text)
    if family is None:
        raise LaunchError(
            f"`{path} --version` names neither Open MPI nor MPICH / Hydra "
            f"(it says: {text.strip()[:200]!r}); {REMEDY}"
        )
    version = next(line.strip() for line in text.splitlines() if line.strip())
    return Mpirun(path, family, _hydra_version(text) or version, source)


def mpi_family(version_text: str) -> Family | None:
    """Return the family of the mpirun that prints this ``--version``; None if unknown.

    >>> mpi_family("mpirun (Open MPI) 5.0.11")
    'openmpi'
    """
    text = version_text.lower()
    if any(mark in text for mark in ("open mpi", "open-rte", "openrte", "prte")):
        return "openmpi"
    if any(mark in text for mark in ("hydra", "mpich", "intel(r) mpi", "mvapich")):
        return "hydra"
    return None


def _hydra_version(text: str) -> str | None:
    for line in text.splitlines():
        name, _, value = line.partition(":")
        if name.strip() == "Version" and value.strip():
            return f"Hydra {value.strip()}"
    return None


def start_options(
    mpirun: Mpirun, ranks: int, exported: tuple[str, ...], given: Sequence[str] = ()
) -> list[str]:
    """Return the options that start ranks on this machine, also more than it has cores.

    Args:
        mpirun: the program.
        ranks: how many ranks.
        exported: names of the environment variables that every rank needs.
        given: the user's own options, which follow these; both MPIs refuse an option given twice.
    """
    given_names = _option_names(given)
    options = ["-n", str(ranks)]
    # Inside a batch allocation mpirun would otherwise spread the ranks over all of its nodes.
    if not given_names & _HOST_OPTIONS:
        options += {
            "openmpi": ["--host", f"localhost:{ranks}"],
            "hydra": ["-hosts", "localhost"],
        }[mpirun.family]
    if mpirun.family == "openmpi":
        # A laptop or a test often has more ranks than cores, and binding would then put several
        # ranks on one core.
        if "-bind-to" not in given_names:
            options += ["--bind-to", "none"]
        if not given_names & {"-map-by", "-oversubscribe", "-nooversubscribe"}:
            options += ["--oversubscribe"]
        for name in exported:
            options += ["-x", name]
    return options


_HOST_OPTIONS = frozenset({"-host", "-hosts", "-H", "-hostfile", "-machinefile", "-f"})


def _option_names(options: Sequence[str]) -> set[str]:
    """Return the names of the options, with a single dash."""
    return {"-" + word.partition("=")[0].lstrip("-") for word in options if word[:1] == "-"}


def allocation_overrides(
    mpirun: Mpirun, given: Sequence[str], environ: Mapping[str, str]
) -> Mapping[str, str]:
    """Return variables that make mpirun start ranks here, also inside a scheduler's allocation.

    There mpirun would call srun, which waits for the resources that the caller itself holds. If
    this machine is not part of the allocation, as in a shell of `salloc`, it would start nothing.

    Args:
        mpirun: the program.
        given: the user's own options; if they name hosts, nothing is returned.
        environ: the environment of the ranks; a way to start them that it sets is kept, unless it
            is a scheduler's.
    """
    if _option_names(given) & _HOST_OPTIONS:
        return {}
    return {
        name: value
        for name, value in _LOCAL_START[mpirun.family].items()
        if name not in environ or _SCHEDULER_NAMES & set(environ[name].split(","))
    }


def start_environment(mpirun: Mpirun | None, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment to start ranks in: without variables of an outer job, root allowed."""
    own = _OWN_VARIABLES if SOCKET in environ else frozenset()
    of_rank = RANK_VARIABLES | set(environ.get(LAUNCH_VARIABLES, "").split())
    if SOCKET in environ:
        of_rank |= {_SHARED_FOLDER}
    if _TORCH_LAUNCHERS & environ.keys():
        of_rank |= {name for name in environ if name.startswith(_TORCH_PREFIXES)}
    clean = {
        name: value
        for name, value in environ.items()
        if (not name.startswith(_RUNTIME_PREFIXES) or name.startswith(_INHERITED_PREFIXES))
        and name not in of_rank
        and (name, value) not in own
    }
    if mpirun is not None and mpirun.family == "openmpi" and os.geteuid() == 0:
        # Containers often run as root, which Open MPI refuses without both variables.
        clean["OMPI_ALLOW_RUN_AS_ROOT"] = "1"
        clean["OMPI_ALLOW_RUN_AS_ROOT_CONFIRM"] = "1"
    return clean


@contextmanager
def own_shared_memory(environ: MutableMapping[str, str]) -> Iterator[None]:
    """Give the ranks of a job a folder of their own for the memory that they share in Open MPI.

    Its files have 16 bits of a hash in their names. Without a folder two jobs that run on a machine
    at the same time may by chance have the same ones, and hang or crash.
    """
    if _SHARED_FOLDER in environ or not os.access(_SHARED_MEMORY, os.W_OK):
        yield
        return
    with tempfile.TemporaryDirectory(
        prefix="hpc-dl-", dir=_SHARED_MEMORY, ignore_cleanup_errors=True
    ) as folder:
        environ[_SHARED_FOLDER] = folder
        yield
