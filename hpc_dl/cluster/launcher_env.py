"""Read a process's rank, job and deadline from the variables of launchers and Slurm."""

import logging
import math
import os
import signal
import socket
import stat
import subprocess
import sys
import zlib
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, NamedTuple

from hpc_dl.cluster.task_map import find_task_map, is_flux_task
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl.comm")
#: The requested number of ranks. Any other world size is an error.
EXPECTED_SIZE = "HPC_DL_EXPECTED_SIZE"
#: A process's number in a fault-tolerant job: workers from 0, then parameter servers.
RANK = "HPC_DL_RANK"
#: The offset to add to ``SLURM_PROCID`` if Slurm numbers the processes of such a job.
RANK_BASE = "HPC_DL_RANK_BASE"
LOCAL_RANK = "HPC_DL_LOCAL_RANK"
LOCAL_SIZE = "HPC_DL_LOCAL_SIZE"
#: The addresses of the roster; set only in jobs that survive the loss of ranks.
ROSTER = "HPC_DL_ROSTER"
#: The address of the roster of ranks that were started without mpirun, and survive no such loss.
LOCAL_ROSTER = "HPC_DL_LAUNCH_ROSTER"
#: The secret that authenticates the members of a job.
ROSTER_SECRET = "HPC_DL_ROSTER_SECRET"
#: The key that `hpc-dl launch` draws for each start.
LAUNCH_SECRET = "HPC_DL_LAUNCH_SECRET"
#: The key that the supervisor draws for each start. Open MPI's mpirun passes on only variables
#: with this prefix to the hosts that it reaches over ssh.
SUPERVISOR_SECRET = "OMPI_HPC_DL_SUPERVISOR_SECRET"
#: The minimum and maximum size of an elastic job, such as ``2:8``.
ELASTIC = "HPC_DL_ELASTIC"
#: Seconds that an elastic job waits while it is below its minimum size.
ELASTIC_TIMEOUT = "HPC_DL_ELASTIC_TIMEOUT"
DEFAULT_ELASTIC_TIMEOUT = 600.0
#: Seconds for which the processes of a job wait for each other at the start.
START_TIMEOUT = "HPC_DL_START_TIMEOUT"
#: The Unix time at which the job will be terminated; set by `hpc-dl launch --deadline`.
DEADLINE = "HPC_DL_DEADLINE"
#: Seconds without progress after which a hung job is ended; set by ``--hang-timeout``.
HANG_TIMEOUT = "HPC_DL_HANG_TIMEOUT"
#: Seconds without a step, batch or collective after which a job is ended; ``--step-timeout``.
STEP_TIMEOUT = "HPC_DL_STEP_TIMEOUT"
#: ``1`` lets a Checkpointer replace checkpoints that it has not restored.
ALLOW_OVERWRITE = "HPC_DL_ALLOW_OVERWRITE"
#: ``1`` makes ``import horovod`` give this package's adapters; set by ``--as-horovod``.
AS_HOROVOD = "HPC_DL_AS_HOROVOD"
#: The signal that asks a rank to save and continue. A process without a handler ignores it.
SAVE_SIGNAL = signal.SIGURG
#: When a Slurm job restarts, it excludes a straggler node that slows steps by this factor.
EXCLUDE_SLOW = "HPC_DL_EXCLUDE_SLOW"
#: Horovod's variable for the timeline file.
TIMELINE = "HOROVOD_TIMELINE"
#: The run directory.
RUN_DIR = "HPC_DL_RUN_DIR"
#: Python's ``-X`` option that tells the worker the URL-quoted run directory of `hpc-dl supervise`.
#: Unlike a variable, it reaches every container.
RUN_DIR_OPTION = "hpc_dl_run_dir"
#: The run directory that `hpc-dl launch` proposes for scripts that report without one.
NEW_RUN_DIR = "HPC_DL_NEW_RUN_DIR"
#: The Unix time at which `hpc-dl launch` began, and its number of hosts, separated by a space.
LAUNCHED = "HPC_DL_LAUNCHED"
#: The number of GPUs on a workstation that runs more ranks than that.
SHARED_GPUS = "HPC_DL_SHARED_GPUS"
#: The spec of the communicator that ``init()`` uses by default.
COMM = "HPC_DL_COMM"
#: Set if a launcher has restarted the command within the same run. `hpc-dl launch` counts in it.
STARTED_BEFORE = "HPC_DL_STARTED_BEFORE"
#: The socket at which the ranks of a node reach `hpc-dl launch`.
LAUNCH_SOCKET = "HPC_DL_LAUNCH_SOCKET"
#: Set for the processes of a Slurm job that the supervisor runs.
SUPERVISOR = "HPC_DL_SUPERVISOR"
#: The file that the supervisor reads when the ranks have ended.
OUTCOME_FILE = "HPC_DL_OUTCOME"
#: The ID of that job, if its supervisor accepts ranks that attach themselves.
SUPERVISED_JOB = "HPC_DL_SUPERVISED_JOB"
#: The job's outcome file, for a process that may yet become such a rank.
ATTACH = "HPC_DL_ATTACH"
#: The PID of the worker that runs this process or an ancestor in such a job.
WORKER_PROCESS = "HPC_DL_WORKER_PROCESS"
#: The trackers that receive the reported metrics.
TRACKERS = "HPC_DL_TRACKERS"
#: The directory in which the ranks record a start of `hpc-dl rehearse`.
REHEARSAL = "HPC_DL_REHEARSAL"
#: The directory of a job's code snapshot.
SNAPSHOT = "HPC_DL_SNAPSHOT"
#: The git commit from which the snapshot was taken.
COMMIT = "HPC_DL_COMMIT"
#: The root of the temporary mirror in which a job with a snapshot of 0.3.0 runs.
MIRROR = "HPC_DL_MIRROR"


class _Variables(NamedTuple):
    """Names of the variables that a launcher sets for each rank; empty if it sets none.

    The local fields may list several names, separated by spaces. The first one that is set is used.
    """

    rank: str
    size: str = ""
    local_rank: str = ""
    local_size: str = ""
    marks: str = ""
    """Space-separated variables that identify the launcher, if ``rank`` alone is ambiguous."""


_TORCH = ("RANK", "WORLD_SIZE", "LOCAL_RANK")
_OPEN_MPI = "Open MPI's mpirun"
_PMI_LAUNCHER = "mpiexec or srun (PMI)"
FLUX = "flux run"
#: The first matching launcher wins. Inner launchers come first, because their ranks inherit the
#: variables of both: srun starts torchrun, and Open MPI starts its ranks through srun.
_LAUNCHERS: Mapping[str, _Variables] = {
    # Also `accelerate launch`. RUN_ID does not identify it: `hpc-dl launch` sets that for
    # Lightning.
    "torchrun": _Variables(*_TORCH, "LOCAL_WORLD_SIZE", "RANK TORCHELASTIC_RESTART_COUNT"),
    "deepspeed": _Variables(*_TORCH, "LOCAL_SIZE", "RANK CROSS_SIZE"),
    "hpc-dl launch": _Variables(RANK, EXPECTED_SIZE, LOCAL_RANK, LOCAL_SIZE, EXPECTED_SIZE),
    _OPEN_MPI: _Variables(
        *("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
        *("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ),
    "horovodrun": _Variables(
        *("HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE")
    ),
    # The mpiexec of MPICH, Intel MPI and Cray systems with PBS; `srun --mpi=pmi2`.
    _PMI_LAUNCHER: _Variables(
        *("PMI_RANK", "PMI_SIZE"),
        "MPI_LOCALRANKID PMI_LOCAL_RANK PALS_LOCAL_RANKID SLURM_LOCALID",
        "MPI_LOCALNRANKS PMI_LOCAL_SIZE PALS_LOCAL_SIZE",
    ),
    "MVAPICH's mpirun_rsh": _Variables(
        *("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
        *("MV2_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_SIZE"),
    ),
    FLUX: _Variables("FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID"),
    "jsrun": _Variables(
        *("JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE"),
        *("JSM_NAMESPACE_LOCAL_RANK", "JSM_NAMESPACE_LOCAL_SIZE"),
    ),
    # A batch script also has SLURM_PROCID, but is not a job step.
    "srun": _Variables(
        *("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", "", "SLURM_STEP_NUM_TASKS")
    ),
    "PALS's mpiexec": _Variables(
        "PALS_RANKID", EXPECTED_SIZE, "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"
    ),
    "MPT's mpiexec": _Variables("MPT_MPI_RANK"),
    "a PMIx launcher": _Variables("PMIX_RANK"),
    # The variables of init_process_group(), set by an unknown launcher or by hand.
    "a launcher for PyTorch": _Variables(*_TORCH, "LOCAL_WORLD_SIZE", "RANK WORLD_SIZE"),
    # Its first process starts the others, and has these variables only from then on.
    "Lightning": _Variables(
        *("LOCAL_RANK", "WORLD_SIZE", "LOCAL_RANK", "", "LOCAL_RANK NODE_RANK WORLD_SIZE")
    ),
}
#: Launchers whose ranks are not MPI ranks, even if mpirun started the launcher itself.
_WITHOUT_MPI = ("torchrun", "deepspeed", "a launcher for PyTorch", "Lightning", "horovodrun")
#: For each launcher, the variable with its number of agents, of which there is one per node.
_AGENTS = {"torchrun": "GROUP_WORLD_SIZE", "deepspeed": "CROSS_SIZE"}
#: Unless it is run with `--mpi=none`, srun sets one of these, or the user names Slurm's PMI
#: library. Flux sets one unless it is run with `-o pmi=off`.
_PMI = ("PMI_RANK", "PMIX_RANK", "PALS_RANKID", "I_MPI_PMI_LIBRARY")


class Launcher(NamedTuple):
    """The launcher of this process."""

    name: str
    size: int | None
    """The number of ranks, if it is known."""
    mpi: bool = True
    """Whether the ranks can connect over MPI."""
    mark: str = ""
    """A variable that identifies the launcher."""


def find_launcher(environ: Mapping[str, str] = os.environ) -> Launcher | None:
    """Return the launcher of this process, or None if it was started by hand."""
    return next(_fitting(environ), None)


def find_starter(environ: Mapping[str, str] = os.environ) -> Launcher | None:
    """Return the launcher that numbered the ranks, such as the srun that ``hpc-dl launch`` ran."""
    name = find_place(environ).launcher
    return next((launcher for launcher in _fitting(environ) if launcher.name == name), None)


def _fitting(environ: Mapping[str, str]) -> Iterator[Launcher]:
    for name, variables in _LAUNCHERS.items():
        marks = (variables.marks or variables.rank).split()
        if name in (_OPEN_MPI, _PMI_LAUNCHER) and is_flux_task(environ):
            continue
        if all(environ.get(mark) for mark in marks):
            pmi = name not in ("srun", FLUX) or any(variable in environ for variable in _PMI)
            pmi = pmi and not (variables.rank == RANK and LOCAL_ROSTER in environ)
            size = _number(environ.get(variables.size))
            if size is None and (tasks := find_task_map(name, environ)):
                size = len(tasks.nodes)
            yield Launcher(name, size, pmi and name not in _WITHOUT_MPI, marks[-1])


#: The cause and the remedy if ranks that were started without mpirun use MPI.
NO_MPIRUN_REMEDY = (
    "there is no mpirun, so the ranks cannot use MPI. Load your site's MPI module, pass "
    "--allocation to start them with srun or mpiexec, or on a workstation run "
    "`pip install 'hpc_dl[mpi]'`"
)


def mpi_remedy(launcher: str) -> str:
    """Return what to do if the ranks of a launcher each start an MPI world of their own."""
    if launcher == FLUX:
        return (
            "use an MPICH-based MPI, or `flux run -o pmi=pmix` with the flux-pmix plugin, which "
            "Open MPI 5 needs"
        )
    own = "use the mpirun of the MPI that mpi4py loads (`hpc-dl doctor` shows it)"
    if launcher in ("srun", _PMI_LAUNCHER) and "SLURM_STEP_ID" in os.environ:
        return f"{own}, or select srun's plugin for it, as in SLURM_MPI_TYPE=pmix or --mpi=pmix"
    return f"{own}, which `hpc-dl launch` takes as --mpirun"


def find_outer_launchers(environ: Mapping[str, str] = os.environ) -> list[Launcher]:
    """Return the launchers that started several unconnected torchrun agents; usually none.

    Each such agent forms a separate job, as in ``srun --nodes=2 torchrun train.py``.
    """
    inner = find_launcher(environ)
    agents = environ.get(_AGENTS.get(inner.name, "")) if inner else None
    alone = agents == "1" and environ.get("MASTER_ADDR") in ("localhost", "127.0.0.1")
    if not alone or "SLURM_PTY_PORT" in environ:  # `srun --pty` starts a shell, on one node
        return []
    outer = [other for other in _fitting(environ) if other.name not in _WITHOUT_MPI]
    if outer and outer[0].size == 1:
        return []
    return [one for one in outer if (one.size or 1) > 1]


@dataclass(frozen=True)
class RankPlacement:
    """A process's rank and node, as reported by its launcher.

    Args:
        launcher: The launcher's name; empty for a process that was started by hand.
        rank: The global rank.
        size: The world size, or None if the launcher does not export it.
        local_rank: The rank within the node, or None.
        local_size: The number of ranks on the node, or None.
        node: The scheduler's name for the node, or the hostname.
    """

    launcher: str
    rank: int
    size: int | None
    local_rank: int | None
    local_size: int | None
    node: str

    @property
    def mpi_size(self) -> int:
        """The expected size of ``MPI_COMM_WORLD``, or 0 if the launcher does not determine it."""
        if self.launcher in _WITHOUT_MPI:
            return 0
        return self.size or 0


def find_place(environ: Mapping[str, str] = os.environ) -> RankPlacement:
    """Return this process's placement; rank 0 of 1 if it was started by hand."""
    host = socket.gethostname().partition(".")[0]
    for launcher in _fitting(environ):
        variables = _LAUNCHERS[launcher.name][:4]
        rank, _, local_rank, local_size = (_first_number(names, environ) for names in variables)
        if rank is not None:
            # Other launchers may hand the environment of the first node to all ranks.
            node = environ.get("SLURMD_NODENAME") if _is_srun(launcher, environ) else None
            size = launcher.size
            return RankPlacement(launcher.name, rank, size, local_rank, local_size, node or host)
    return RankPlacement("", 0, 1, 0, 1, host)


def _is_srun(launcher: Launcher, environ: Mapping[str, str]) -> bool:
    """Return whether a launcher is srun, which looks like mpiexec with pmi2 or cray_shasta."""
    if launcher.name != _PMI_LAUNCHER:
        return launcher.name == "srun"
    tasks = _number(environ.get("SLURM_STEP_NUM_TASKS"))
    by_hydra = "MPI_LOCALRANKID" in environ
    return tasks is not None and launcher.size in (None, tasks) and not by_hydra


def is_one_step(size: int) -> bool:
    """Return whether one Slurm step or one torchrun agent has started all ranks of a world.

    The answer is the same on all of them. A step may start the ranks through one agent per task.
    """
    launcher = find_launcher()
    if launcher is None or launcher.size != size:
        return False
    if launcher.name in _AGENTS:
        agents = os.environ.get(_AGENTS[launcher.name])
        # In a restart, an agent of another step may take the place of one that has failed.
        may_restart = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
        is_fixed = agents == os.environ.get("SLURM_STEP_NUM_TASKS", "1") and not may_restart
        return agents == "1" or is_fixed
    return _is_srun(launcher, os.environ)


def is_one_mpirun(size: int) -> bool:
    """Return whether one mpirun or mpiexec has started all ranks of a world."""
    launcher = find_launcher()
    if launcher is None or launcher.size != size:
        return False
    return launcher.name in (_OPEN_MPI, _PMI_LAUNCHER)


def _first_number(names: str, environ: Mapping[str, str]) -> int | None:
    return next((_number(environ[name]) for name in names.split() if name in environ), None)


def _number(text: str | None) -> int | None:
    if text and text.isdigit():
        return int(text)
    return None


def node_name() -> str:
    """Return Slurm's name for this node, or else the hostname."""
    return os.environ.get("SLURMD_NODENAME") or socket.gethostname()


def rank_label() -> str:
    """Return ``rank N`` of this process for an error message, without touching MPI."""
    return f"rank {find_place().rank}"


def runs_as_horovod() -> bool:
    """Return whether this package takes Horovod's place in this job."""
    value = os.environ.get(AS_HOROVOD, "")
    if value not in ("", "0", "1"):
        raise OptionError(f"{AS_HOROVOD}={value!r}: expected 1 or 0")
    return value == "1"


def process_group_size() -> int:
    """Return the size of torch's default process group, or 0 if there is none."""
    dist = sys.modules.get("torch.distributed")
    if dist is None or not (dist.is_available() and dist.is_initialized()):
        return 0
    return int(dist.get_world_size())


def assign_rank(environ: MutableMapping[str, str]) -> None:
    """Set ``HPC_DL_RANK`` from ``SLURM_PROCID`` if only Slurm distinguishes the processes."""
    if RANK_BASE in environ:
        environ[RANK] = str(int(environ.pop(RANK_BASE)) + int(environ["SLURM_PROCID"]))


# --- processes that a rank starts -------------------------------------------------------

#: Identifies the rank to its child processes: its pid, state, launch and connection to the
#: launcher.
RANK_PROCESS = "HPC_DL_RANK_PROCESS"
#: The rank, size, local rank and local size of the process that has started this one.
PARENT_PLACE = "HPC_DL_PARENT_PLACE"
#: Together, these are unique to each rank of each launch.
_START_VARIABLES = (
    *("PMIX_NAMESPACE", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMI_FD", "PMI_PORT"),
    *("SLURM_STEP_ID", "SLURM_PROCID", "HOROVOD_RANK", "HOROVOD_GLOO_RENDEZVOUS_PORT"),
    *("TORCHELASTIC_ERROR_FILE", LAUNCH_SOCKET, ROSTER, RANK),
    *("SLURM_JOB_ID", "PBS_JOBID", "PALS_APID", "FLUX_JOB_ID"),  # a rank may have submitted it
    *("FLUX_TASK_RANK", "LSB_JOBID"),
)


def mark_rank(state: Literal["started", "joined"], environ: MutableMapping[str, str]) -> None:
    """Mark this process as a rank, for the child processes that it starts from now on.

    Args:
        state: ``started`` while a child may still act as the rank, and ``joined`` once this process
            has connected to the other ranks.
        environ: The environment that children inherit.
    """
    connection = _launcher_connection(environ) or "none"
    environ[RANK_PROCESS] = f"{os.getpid()} {state} {_start_id(environ)} {connection}"


def state_of_parent(environ: Mapping[str, str]) -> str:
    """Return the state of the rank that started this process, or an empty string if none did."""
    process, state, start, connection = environ.get(RANK_PROCESS, "0 - - -").split()
    is_child = process != str(os.getpid()) and start == _start_id(environ)
    if is_child and _launcher_connection(environ) in ("", connection):
        return state
    return ""


def _launcher_connection(environ: Mapping[str, str]) -> str:
    """Return an identifier of this process's connection to Hydra; empty if there is none.

    Hydra sets the same variables at every launch. A child inherits them, and has either the same
    connection or none.
    """
    with suppress(KeyError, ValueError, OverflowError, OSError):
        found = os.fstat(int(environ["PMI_FD"]))
        return str(found.st_ino) if stat.S_ISSOCK(found.st_mode) else ""
    return ""


def _start_id(environ: Mapping[str, str]) -> str:
    values = "\n".join(environ.get(name, "") for name in _START_VARIABLES)
    return f"{zlib.crc32(values.encode()):08x}"


# --- the job in its scheduler ---------------------------------------------------------

#: Timeout of ``squeue``, in seconds.
_SQUEUE_TIMEOUT = 10.0
#: Its timeout just before the deadline, when the time is needed for the save.
_LAST_SQUEUE_TIMEOUT = 3.0


def scheduled_job(environ: Mapping[str, str] = os.environ) -> tuple[str, int]:
    """Return the Slurm job id, which is empty outside Slurm, and the job's requeue count."""
    # ParaStation replaces Slurm's node daemon, and sets only the second variable.
    restarts = _first_number("SLURM_RESTART_COUNT SLURM_JOB_RESTART_COUNT", environ)
    return environ.get("SLURM_JOB_ID", ""), restarts or 0


def was_started_before() -> bool:
    """Return whether a scheduler or launcher has restarted this command within the same run."""
    by_torchrun = _number(os.environ.get("TORCHELASTIC_RESTART_COUNT")) or 0
    return scheduled_job()[1] + by_torchrun > 0 or STARTED_BEFORE in os.environ


def start_timeout(default: float = 600.0) -> float:
    """Return the seconds to wait for the other processes of a job to start.

    Raises:
        OptionError: ``HPC_DL_START_TIMEOUT`` has an invalid value.
    """
    text = os.environ.get(START_TIMEOUT)
    if not text:
        return default
    if not (text.isdecimal() and 0 < int(text) <= 86400):
        raise OptionError(f"{START_TIMEOUT}={text!r}; give whole seconds from 1 to 86400")
    return float(text)


def find_deadline(now: float) -> float | None:
    """Return the Unix time at which this job will be terminated, or None if it is unknown.

    This may run ``squeue``, so only one rank should call it.

    Args:
        now: The current Unix time.

    Raises:
        OptionError: ``HPC_DL_DEADLINE`` is not a number.
    """
    known = [_read_time(DEADLINE), _slurm_deadline(now)]
    return min((deadline for deadline in known if deadline is not None), default=None)


def find_current_deadline(now: float) -> float | None:
    """Ask Slurm for the deadline again, since ``SLURM_JOB_END_TIME`` misses an extended limit.

    Returns:
        A Unix time, infinity if the limit was lifted, or None if Slurm does not answer.
    """
    job, _ = scheduled_job()
    if not job:
        return None
    try:
        answer = _query_time_left(job, _LAST_SQUEUE_TIMEOUT)
    except (OSError, subprocess.SubprocessError) as error:  # Containers have no squeue.
        log.info("cannot tell whether the time limit was extended, as squeue failed: %s", error)
        return None
    left = math.inf if set(answer.split()) == {"UNLIMITED"} else seconds_left(answer)
    own = _read_time(DEADLINE)
    if left is None:
        return None
    if own is None:
        return now + left
    return min(now + left, own)


def _query_time_left(job: str, timeout: float) -> str:
    from hpc_dl.cluster.slurm_commands import run_slurm

    answer = run_slurm(["squeue", "--noheader", "--jobs", job, "--format", "%L"], timeout)
    answer.check_returncode()
    return answer.stdout


def _read_time(name: str) -> float | None:
    text = os.environ.get(name)
    if not text:
        return None
    try:
        return float(text)
    except ValueError:
        raise OptionError(f"{name}={text!r}; give seconds since 1970, as of `date +%s`") from None


def _slurm_deadline(now: float) -> float | None:
    job, _ = scheduled_job()
    if not job:
        return None
    end = _read_time("SLURM_JOB_END_TIME")
    if end is not None:
        return end
    try:
        answer = _query_time_left(job, _SQUEUE_TIMEOUT)
    except (OSError, subprocess.SubprocessError) as error:
        log.warning("the end of the job's time is not known, as squeue failed: %s", error)
        return None
    left = seconds_left(answer)
    return None if left is None else now + left


def seconds_left(text: str) -> float | None:
    """Parse the remaining time that ``squeue`` prints; return None if it is unlimited.

    Heterogeneous jobs and job arrays print several lines, of which the minimum is returned.

    >>> seconds_left("UNLIMITED\\n1-02:03:04")
    93784.0
    """
    lines = [line.strip() for line in text.strip().splitlines() or [""]]
    return min((left for left in map(_parse_time_left, lines) if left is not None), default=None)


def _parse_time_left(line: str) -> float | None:
    from hpc_dl.cluster.slurm_durations import parse_duration

    left = parse_duration(line)
    if left is None:
        log.warning("the end of the job's time may not be known: squeue printed %r", line)
    return None if left == float("inf") else left


def real_path(path: str | os.PathLike[str]) -> str:
    """Return ``os.path.realpath(path)``, as a path that stays valid after the job.

    A job with a snapshot of 0.3.0 runs in a temporary mirror of the project, from which its new
    files are moved to the project itself.
    """
    resolved = os.path.realpath(path)
    mirror = os.environ.get(MIRROR)
    is_inside = mirror and resolved.startswith(mirror + os.sep)
    if is_inside:
        return resolved.removeprefix(mirror or "")
    return resolved
