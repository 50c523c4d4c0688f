"""Find and kill the processes of a job, including the children of its ranks."""

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from hpc_dl.core.processes import send_signal
from hpc_dl.core.resources import cores
from hpc_dl.launch.protocol import SOCKET

_PR_SET_PDEATHSIG = 1
#: Loaded at import, because `die_with_parent` runs between fork and exec, where loading is unsafe.
_LIBC = ctypes.CDLL(None, use_errno=True)


def die_with_parent(parent: int | None = None, number: int = signal.SIGTERM) -> None:
    """Ask the kernel to signal this process when its parent dies, for any reason.

    Args:
        parent: The expected parent's PID. If it is already dead, this process exits.
        number: The signal.
    """
    _LIBC.prctl(_PR_SET_PDEATHSIG, int(number))
    if parent is not None and os.getppid() != parent:
        os._exit(128 + number)


def process_environments() -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the PID and initial environment of each of this user's processes."""
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # It has exited, or belongs to another user.
            text = (folder / "environ").read_bytes().decode(errors="surrogateescape")
            pairs = (part.partition("=") for part in text.split("\0"))
            yield int(folder.name), {name: value for name, _, value in pairs}


def find_job_processes(socket_path: str) -> list[int]:
    """Return the running processes whose environment names this job's socket."""
    return [
        process
        for process, environment in process_environments()
        if environment.get(SOCKET) == socket_path
    ]


def kill_remaining(socket_path: str, timeout: float = 2.0) -> None:
    """Kill a job's processes until none is left or ``timeout`` seconds have passed."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        remaining = find_job_processes(socket_path)
        if not remaining:
            return
        send_signal(remaining, signal.SIGKILL)
        time.sleep(0.02)


def kill_named(socket_path: str, name: bytes) -> bool:
    """Kill a job's processes that have this name, and return whether any other one is left."""
    has_others = False
    for process in find_job_processes(socket_path):
        with contextlib.suppress(OSError):  # it has ended
            if Path(f"/proc/{process}/comm").read_bytes().strip() == name:
                os.kill(process, signal.SIGKILL)
            else:
                has_others = True
    return has_others


def discard_output(descriptor: int) -> None:
    """Start a process that reads a pipe or terminal to its end, so that no writer gets SIGPIPE."""
    os.set_blocking(descriptor, True)
    actions: list[tuple[int | str, ...]] = [(os.POSIX_SPAWN_DUP2, descriptor, 0)]
    actions += [(os.POSIX_SPAWN_OPEN, number, os.devnull, os.O_WRONLY, 0) for number in (1, 2)]
    # Its own group keeps the terminal's signals away. A Python that was built for an old glibc, as
    # conda's is, cannot spawn into a new session.
    os.posix_spawn("/bin/sh", ["sh", "-c", "exec cat"], {}, file_actions=actions, setpgroup=0)


def core_sharing_variables(ranks: int) -> dict[str, str]:
    """Return environment variables for ``ranks`` ranks that share the cores of this machine."""
    # By default, each rank's math library starts one thread per core, which oversubscribes the CPU.
    variables = {"OMP_NUM_THREADS": str(max(1, cores() // ranks))}
    if ranks > cores():
        # A rank that polls for a message would occupy the core that the sender needs.
        variables["OMPI_MCA_mpi_yield_when_idle"] = "1"
    return variables
