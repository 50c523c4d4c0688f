"""Connect a rank to its node's monitor. The first rank of a node forks that process."""

import ctypes
import errno
import faulthandler
import fcntl
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import astuple
from datetime import timedelta
from pathlib import Path
from typing import NoReturn

from hpc_dl.cluster.framework_variables import LAUNCH_PORT
from hpc_dl.cluster.launcher_env import ATTACH, LAUNCH_SOCKET, ROSTER, RankPlacement, node_name
from hpc_dl.core import processes
from hpc_dl.core.files import anonymous_file
from hpc_dl.health import accounting, independent_ranks, instrumentation, probe, settings
from hpc_dl.health.settings import (
    ADDRESS,
    DUMP_SIGNAL,
    ENABLED,
    MONITOR_TITLE,
    PARENT,
    SECRET,
    TIMEOUT_SAMPLE,
    VERDICT_SOCKET,
    collective_timeout,
    hang_timeout,
)

_PR_SET_NAME = 15
_PR_SET_PTRACER = 0x59616D61
#: Together, these are equal on all ranks of a job, and differ from those of other jobs.
_JOB_VARIABLES = (
    *(LAUNCH_PORT, "MASTER_PORT", "SLURM_JOB_ID", "SLURM_RESTART_COUNT", "PMIX_NAMESPACE"),
    *("SLURM_JOB_RESTART_COUNT", "TORCHELASTIC_RESTART_COUNT"),
)
#: Attempts to reach a monitor that another rank is starting, and the seconds between them.
_ATTEMPTS = 400
_PAUSE = 0.005
#: Seconds for a new interpreter to start a monitor, from a busy file system.
_SPAWN_TIMEOUT = 60.0
#: Its program. The script may have found this package through a path of its own.
_SPAWNED = (
    "import sys; sys.path.append(sys.argv[1]); "
    "from hpc_dl.health.start import fork_for_rank; fork_for_rank(*sys.argv[2:])"
)

#: Starts a monitor, given its listener, the rank's placement, its environment and the job's key.
_Starter = Callable[[socket.socket, RankPlacement, Mapping[str, str], str], None]


def start_monitoring(place: RankPlacement, environ: MutableMapping[str, str]) -> None:
    """Put this rank under hang detection. Call it before the process has threads or uses MPI.

    A failure only prints a warning.

    Raises:
        OptionError: ``HPC_DL_HANG_TIMEOUT`` or ``HPC_DL_STEP_TIMEOUT`` has an invalid value.
    """
    timeout, inherited = collective_timeout(environ), dict(environ)
    has_step_timeout = settings.step_timeout(environ) > 0
    # A job that this rank starts has a coordinator and a launcher of its own.
    for name in (ADDRESS, SECRET, VERDICT_SOCKET):
        environ.pop(name, None)
    if _is_turned_off(place, environ):
        return
    try:
        link, monitor = _connect(place, inherited, _fork_monitor, _ATTEMPTS)
        if ATTACH in environ:
            environ[PARENT] = f"{os.getpid()} {link.getpeername()[1:].decode()}"
        _introduce(link, monitor, place)
        _start_probe(link, monitor, has_step_timeout)
        instrumentation.prepare_collectives(timeout)
        independent_ranks.check.start(place.rank, place.size or 1)
    except Exception as error:
        _warn(place, error)


def attach_to_monitor(place: RankPlacement, environ: Mapping[str, str], may_serve: bool) -> None:
    """Put a rank under hang detection in the middle of its script. A failure only prints a warning.

    torch's timeouts stay as they are, because the script has been written and run with them.
    ``may_serve`` says that the program need not be a training, and so may be idle for good reason.
    """
    if _is_turned_off(place, environ):
        return
    parent, _, name = environ.get(PARENT, "").partition(" ")
    inherited = {**environ, settings.MAY_SERVE: "1"} if may_serve else dict(environ)
    if "MASTER_PORT" in environ:  # These may differ between the agents of one torchrun job.
        for variable in ("PMIX_NAMESPACE", "TORCHELASTIC_RESTART_COUNT"):
            inherited.pop(variable, None)
    try:
        found = _try_to_connect(f"\0{name}") if name else None
        attempts = int(_SPAWN_TIMEOUT / _PAUSE)
        link, monitor = found or _connect(place, inherited, _spawn_monitor, attempts)
        _introduce(link, monitor, place, parent=int(parent) if found else 0)
        _start_probe(link, monitor, settings.step_timeout(environ) > 0)
        instrumentation.prepare_collectives(None)
    except Exception as error:
        _warn(place, error)
    if not parent:  # Otherwise, the worker keeps the ledger.
        accounting.start(place)


def respect_timeout(timeout: timedelta) -> None:
    """Raise the default hang timeout to that of a process group, which may wait for so long."""
    default = settings.DEFAULT_HANG_TIMEOUT
    # The fork of a worker inherits torch's lifted default, which the script has not chosen.
    if hang_timeout(os.environ) == default and timeout != collective_timeout(os.environ):
        longest = probe.samplers.get(TIMEOUT_SAMPLE, lambda: default)()
        if timeout.total_seconds() > longest:
            probe.samplers[TIMEOUT_SAMPLE] = timeout.total_seconds


def _start_probe(link: socket.socket, monitor: int, has_step_timeout: bool) -> None:
    """Start to answer the monitor, and install the hooks whose counts it asks for."""
    probe.Probe(link, monitor)
    instrumentation.watch_steps()
    instrumentation.watch_loaders()
    instrumentation.watch_horovod()
    if has_step_timeout:
        instrumentation.watch_graphs()


def _is_turned_off(place: RankPlacement, environ: Mapping[str, str]) -> bool:
    """Return whether the user has turned the monitor off, and warn if a step timeout needs it."""
    is_off = environ.get(ENABLED) == "0"
    if is_off and place.rank == 0 and settings.step_timeout(environ):
        print(f"hpc-dl: the step timeout has no effect with {ENABLED}=0", file=sys.stderr)
    return is_off


def _warn(place: RankPlacement, error: Exception) -> None:
    print(
        f"hpc-dl: the health monitor cannot start on {place.node} ({error}); the job continues "
        "without hang detection",
        file=sys.stderr,
    )


def _host(place: RankPlacement, environ: Mapping[str, str]) -> str:
    # mpirun may hand the first node's SLURMD_NODENAME to all ranks.
    by_mpirun = "OMPI_COMM_WORLD_RANK" in environ or "MPI_LOCALNRANKS" in environ
    return place.node if by_mpirun else node_name()


def _job_key(environ: Mapping[str, str]) -> str:
    # The members of a fault-tolerant job are started separately, but share the roster.
    names = (ROSTER,) if ROSTER in environ else _JOB_VARIABLES
    return f"{zlib.crc32(repr([environ.get(name) for name in names]).encode()):08x}"


def _try_to_connect(name: str) -> tuple[socket.socket, int] | None:
    """Return a connection to a monitor and its PID, or None if nobody listens."""
    link = socket.socket(socket.AF_UNIX)
    link.settimeout(1.0)
    if link.connect_ex(name) == 0:
        return link, processes.peer_of(link)
    link.close()
    return None


def _connect(
    place: RankPlacement, environ: Mapping[str, str], start: _Starter, attempts: int
) -> tuple[socket.socket, int]:
    """Return a connection to the node's monitor and its PID. Start the monitor if there is none."""
    key = _job_key(environ) if place.size != 1 or ROSTER in environ else f"p{os.getpid()}"
    # An abstract socket leaves no file behind, and only one process can bind it.
    name = f"\0hpc-dl-monitor-{os.geteuid()}-{key}-{_host(place, environ)}"[:100]
    for _ in range(attempts):
        if found := _try_to_connect(name):
            return found
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                listener.bind(name)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                start(listener, place, environ, key)
        time.sleep(_PAUSE)
    raise TimeoutError("it does not accept connections")


def _spawn_monitor(
    listener: socket.socket, place: RankPlacement, environ: Mapping[str, str], key: str
) -> None:
    """Fork the monitor from a new interpreter.

    A fork of this process would inherit its locks, its memory and its state of CUDA and MPI.
    """
    root = Path(__file__).parents[2]
    arguments = [str(root), str(listener.fileno()), json.dumps(astuple(place)), key]
    done = subprocess.run(
        [sys.executable, "-P", "-c", _SPAWNED, *arguments],
        env=environ,
        stdin=subprocess.DEVNULL,
        pass_fds=[listener.fileno()],
        timeout=_SPAWN_TIMEOUT,
        check=False,
    )
    if done.returncode:
        raise ChildProcessError(f"{sys.executable} has exited with code {done.returncode}")


def fork_for_rank(descriptor: str, place: str, key: str) -> None:
    """Fork the monitor in the interpreter that `_spawn_monitor` has started."""
    listener = socket.socket(fileno=int(descriptor))
    _fork_monitor(listener, RankPlacement(*json.loads(place)), dict(os.environ), key)


def _fork_monitor(
    listener: socket.socket, place: RankPlacement, environ: Mapping[str, str], key: str
) -> None:
    """Fork twice, so that the monitor is no child of the script and outlives this rank.

    Starting another interpreter would cost ten times as much, and load the shared file system.
    """
    if child := os.fork():
        with suppress(ChildProcessError):  # SIGCHLD is ignored.
            os.waitpid(child, 0)
        return
    try:
        os.setsid()
        if not os.fork():
            _become_monitor(listener, place, environ, key)
    finally:
        os._exit(0)


def _become_monitor(
    listener: socket.socket, place: RankPlacement, environ: Mapping[str, str], key: str
) -> NoReturn:
    listener.listen(1024)  # This also makes it the process that the ranks see as their peer.
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGQUIT"):
        faulthandler.unregister(getattr(signal, name))
        signal.signal(getattr(signal, name), signal.SIG_IGN)  # It exits with the last rank.
    gc.freeze()  # An inherited object must not close a descriptor whose number is reused.
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            if descriptor <= 2:
                os.dup2(null, descriptor)
            elif descriptor not in (null, listener.fileno()):
                os.close(descriptor)
    with suppress(OSError):  # Stay off the cores of the rank that happened to start it.
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
    _retitle(environ)
    from hpc_dl.health.monitor import NodeMonitor

    NodeMonitor(listener, _host(place, environ), place.size or 0, environ, key).run()
    os._exit(0)


def _retitle(environ: Mapping[str, str]) -> None:
    """Overwrite the command line and environment in ``/proc``, which would pass for a rank's."""
    ctypes.CDLL(None).prctl(_PR_SET_NAME, MONITOR_TITLE, 0, 0, 0)
    os.environ.update(dict(os.environ))  # This moves the values out of the overwritten memory.
    bounds = list(map(int, processes.stat_fields("self")[45:49]))
    mark = b""
    if LAUNCH_SOCKET in environ:  # The launcher finds a job's leftover processes by this variable.
        mark = os.fsencode(f"{LAUNCH_SOCKET}={environ[LAUNCH_SOCKET]}")
    for begin, end, text in zip(bounds[::2], bounds[1::2], (MONITOR_TITLE, mark), strict=False):
        if 0 < begin < end - len(text):
            ctypes.memmove(begin, text.ljust(end - begin, b"\0"), end - begin)


def _introduce(link: socket.socket, monitor: int, place: RankPlacement, parent: int = 0) -> None:
    """Let the monitor read this rank's stacks and write to its stderr.

    ``parent`` is the PID of a worker that the monitor has taken for a rank so far.
    """
    prctl = ctypes.CDLL(None).prctl

    def allow_ptrace() -> None:
        # With Yama's ptrace_scope=1, Ubuntu's default, only ancestors may otherwise read a process.
        prctl(_PR_SET_PTRACER, ctypes.c_ulong(monitor), 0, 0, 0)

    allow_ptrace()  # MPI may widen this later, for its single-copy transfers.
    os.register_at_fork(after_in_child=allow_ptrace)
    dump = anonymous_file("hpc-dl-stacks")
    fcntl.fcntl(dump, fcntl.F_SETFL, os.O_APPEND)
    faulthandler.register(DUMP_SIGNAL, file=dump, all_threads=True)
    # Parameter servers and new members of an elastic job have no rank yet.
    has_rank = place.size is None or place.rank < place.size
    hello = {"member": place.rank, "rank": place.rank if has_rank else None}
    if parent:
        hello |= {"parent": parent, "size": place.size or 1}
    socket.send_fds(link, [json.dumps(hello).encode() + b"\n"], [2, dump], socket.MSG_NOSIGNAL)
