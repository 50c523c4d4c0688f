"""Find mpirun, identify its MPI implementation, and build its options and environment."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from hpc_dl.cluster.framework_variables import LAUNCH_VARIABLES, RANK_VARIABLES
from hpc_dl.cluster.launcher_env import ELASTIC, EXPECTED_SIZE, LOCAL_RANK, LOCAL_SIZE, RANK, ROSTER
from hpc_dl.core.programs import run_program
from hpc_dl.errors import LaunchError, MissingComponentError
from hpc_dl.launch.protocol import SHARED_FOLDER, SHARED_MEMORY, SHARED_PREFIX, SOCKET

Family = Literal["openmpi", "hydra"]

#: Names the program to use when no ``--mpirun`` is given.
MPIRUN_VARIABLE = "HPC_DL_MPIRUN"

REMEDY = (
    f"load your site's MPI module, select the executable with --mpirun or {MPIRUN_VARIABLE}, or "
    "on a workstation install one with `pip install 'hpc_dl[mpi]'` (nothing to compile)"
)
#: The ``--version`` output of HPE's PALS, whose mpiexec starts ranks only in an allocation.
PALS_VERSION = re.compile(r"mpiexec version \d")

#: Variables that describe a running rank; a job that the rank starts must not inherit them.
_RUNTIME_PREFIXES = (
    *("OMPI_COMM_WORLD_", "OMPI_UNIVERSE_", "OMPI_FILE_", "PMIX_", "PMI_", "HYDI_"),
    *("HPC_DL_LAUNCH_", EXPECTED_SIZE, ROSTER, ELASTIC, RANK, LOCAL_RANK, LOCAL_SIZE),
)
_INHERITED_PREFIXES = ("PMIX_MCA_",)
#: torchrun and DeepSpeed set one of these. The rendezvous address then belongs to their job too.
_TORCH_LAUNCHERS = {"TORCHELASTIC_RESTART_COUNT", "CROSS_SIZE"}
_TORCH_PREFIXES = ("TORCHELASTIC_", "CROSS_", "MASTER_")

#: An MCA value that excludes ("^") the schedulers through which Open MPI would start ranks.
_SCHEDULERS = "^slurm,tm,pbs,lsf,gridengine,alps,pals,flux"
#: Variables that make mpirun start ranks locally instead of through the scheduler. They cover Open
#: MPI before and since version 5, MPICH and Intel MPI.
_LOCAL_START: Mapping[Family, Mapping[str, str]] = {
    "openmpi": {
        "OMPI_MCA_plm": _SCHEDULERS,
        "OMPI_MCA_ras": _SCHEDULERS,
        "PRTE_MCA_plm": _SCHEDULERS,
        "PRTE_MCA_ras": _SCHEDULERS,
    },
    "hydra": {"HYDRA_LAUNCHER": "fork", "I_MPI_HYDRA_BOOTSTRAP": "fork"},
}
#: Excludes Open MPI's libfabric transport, which can add a second to ``MPI_Init``.
_WITHOUT_LIBFABRIC: Mapping[str, str] = {"OMPI_MCA_btl": "^ofi"}
#: The variables with which users choose transports, or files that may choose them.
_TRANSPORT_VARIABLES = frozenset(
    {"OMPI_MCA_btl", "OMPI_MCA_mca_base_param_files", "OMPI_MCA_mca_param_files"}
)
_OWN_VARIABLES = frozenset(
    pair for variables in (*_LOCAL_START.values(), _WITHOUT_LIBFABRIC) for pair in variables.items()
)
#: Values that select a scheduler, as site modules may set them.
_SCHEDULER_NAMES = frozenset({*_SCHEDULERS[1:].split(","), "ll", "pbsdsh", "sge"})


@dataclass(frozen=True)
class Mpirun:
    """An MPI launcher.

    Args:
        path: The executable.
        family: Its option syntax: Open MPI's, or Hydra's (MPICH, Intel MPI, MVAPICH).
        version: The first line of its ``--version`` output.
        source: Where it was found, for messages.
    """

    path: Path
    family: Family
    version: str
    source: str

    @property
    def bin_directory(self) -> Path:
        """The directory of the executable, which also holds this MPI's compiler wrappers."""
        return self.path.parent


def find_mpirun(given: str | None = None, environ: Mapping[str, str] | None = None) -> Mpirun:
    """Find mpirun in ``given``, ``$HPC_DL_MPIRUN``, this Python environment or ``PATH``, in order.

    The mpiexec of PALS does not count.

    Raises:
        MissingComponentError: No mpirun was found, or the given one does not exist.
        LaunchError: Its ``--version`` output is not recognized.
    """
    environ = os.environ if environ is None else environ
    for path, source in _candidates(given, environ):
        if (found := _identify(path, source)) is not None:
            return found
        if given or environ.get(MPIRUN_VARIABLE):
            raise LaunchError(
                f"{source} names the mpiexec of PALS, which starts ranks only with --allocation; "
                "leave it out for ranks on this machine"
            )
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
                    f"{source} names {name!r}, which is not an executable; {REMEDY}"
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


def _identify(path: Path, source: str) -> Mpirun | None:
    try:
        answer = run_program([os.fspath(path), "--version"], timeout=30)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LaunchError(f"`{path} --version` failed: {error}; {REMEDY}") from error
    text = answer.stdout + answer.stderr
    if PALS_VERSION.match(text):
        return None
    family = mpi_family(text)
    if family is None:
        raise LaunchError(
            f"`{path} --version` names neither Open MPI nor MPICH / Hydra (it printed "
            f"{text.strip()[:200]!r}); {REMEDY}"
        )
    version = next(line.strip() for line in text.splitlines() if line.strip())
    return Mpirun(path, family, _hydra_version(text) or version, source)


def mpi_family(version_text: str) -> Family | None:
    """Identify an MPI family from its ``--version`` output, or return None if it is unknown.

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
    """Return the mpirun options that start ranks on this machine, allowing oversubscription.

    Args:
        mpirun: The launcher.
        ranks: The number of ranks.
        exported: The names of environment variables that every rank needs.
        given: The user's options, which follow these. Both MPI families reject duplicate options.
    """
    given_names = _option_names(given)
    options = ["-n", str(ranks)]
    # Inside a batch allocation mpirun would otherwise spread the ranks over all of its nodes.
    if not names_hosts(given):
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


def names_hosts(options: Sequence[str]) -> bool:
    """Return whether these options of mpirun say where the ranks run."""
    return bool(_option_names(options) & _HOST_OPTIONS)


def _option_names(options: Sequence[str]) -> set[str]:
    """Return the names of the options, with a single dash."""
    return {"-" + word.partition("=")[0].lstrip("-") for word in options if word[:1] == "-"}


def allocation_overrides(
    mpirun: Mpirun, given: Sequence[str], environ: Mapping[str, str]
) -> Mapping[str, str]:
    """Return the variables that make mpirun start ranks locally, even inside an allocation.

    In an allocation, mpirun would call srun, which waits for resources that the caller already
    holds. If this machine is not part of the allocation, as in a `salloc` shell, it would start
    nothing.

    Args:
        mpirun: The launcher.
        given: The user's options. If they name hosts, no variables are returned.
        environ: The ranks' environment. A launch method set there is kept, unless it is a
            scheduler.
    """
    if names_hosts(given):
        return {}
    return {
        name: value
        for name, value in _LOCAL_START[mpirun.family].items()
        if name not in environ or _SCHEDULER_NAMES & set(environ[name].split(","))
    }


def transport_defaults(
    mpirun: Mpirun, given: Sequence[str], environ: Mapping[str, str]
) -> Mapping[str, str]:
    """Return the variables that shorten Open MPI's start on one machine, which needs no network.

    A variable overrides Open MPI's parameter files, so a configured MPI is left as it is.

    Args:
        mpirun: The launcher.
        given: The options for hosts, and the user's. If there are any, no variables are returned.
        environ: The ranks' environment.
    """
    if mpirun.family != "openmpi" or given or _TRANSPORT_VARIABLES & environ.keys():
        return {}
    if os.path.exists(Path(environ.get("HOME", ""), ".openmpi", "mca-params.conf")):
        return {}
    try:
        settings = (mpirun.bin_directory.parent / "etc" / "openmpi-mca-params.conf").read_bytes()
    except OSError:  # This installation keeps its settings elsewhere.
        return {}
    is_configured = any(line.partition(b"#")[0].strip() for line in settings.splitlines())
    return {} if is_configured else _WITHOUT_LIBFABRIC


def start_environment(mpirun: Mpirun | None, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for new ranks, without an outer job's variables; root is allowed."""
    own = _OWN_VARIABLES if SOCKET in environ else frozenset()
    of_rank = RANK_VARIABLES | set(environ.get(LAUNCH_VARIABLES, "").split())
    if SOCKET in environ:
        of_rank |= {SHARED_FOLDER}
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
    """Give a job a private directory for Open MPI's shared-memory files.

    Their names contain only a 16-bit hash. In a common directory, two concurrent jobs on one
    machine can collide, and then hang or crash.
    """
    if SHARED_FOLDER in environ or not os.access(SHARED_MEMORY, os.W_OK):
        yield
        return
    with tempfile.TemporaryDirectory(
        prefix=SHARED_PREFIX, dir=SHARED_MEMORY, ignore_cleanup_errors=True
    ) as folder:
        environ[SHARED_FOLDER] = folder
        yield
