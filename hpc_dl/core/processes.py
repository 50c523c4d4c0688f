"""Read the state and resource use of processes from ``/proc``, and signal them.

The node monitor uses this module, so it may import only the standard library.
"""

import os
import socket
import struct
from contextlib import suppress
from typing import NamedTuple

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Usage(NamedTuple):
    """Cumulative counters of a process or thread."""

    cpu: float = 0.0
    """Seconds of CPU time."""
    faults: int = 0
    """Minor page faults, which grow with the memory that it touches."""
    read: int = 0
    """Grows with the bytes that it reads, by system calls or by page faults."""
    written: int = 0

    def plus(self, other: "Usage", sign: int = 1) -> "Usage":
        """Return the sum, or with ``sign=-1`` the difference."""
        return Usage._make(a + sign * b for a, b in zip(self, other, strict=True))


def read_proc(path: str) -> str:
    """Return a file below ``/proc``, or an empty string if it is gone or unreadable."""
    try:
        with open(f"/proc/{path}", "rb") as file:
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def stat_fields(name: int | str) -> list[str]:
    """Return the fields of ``stat`` that follow the program's name, starting with the state."""
    # The program's name is in parentheses, and may itself contain spaces and parentheses.
    return read_proc(f"{name}/stat").rpartition(")")[2].split()


def state(pid: int) -> str:
    """Return the state letter of a process's main thread, such as R, S, D or T; X if it is gone."""
    return (stat_fields(pid) or ["X"])[0]


def is_stopped(pid: int) -> bool:
    """Return whether a process is suspended by SIGSTOP or a debugger."""
    return state(pid) in "Tt"


def start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot, or None if it has exited.

    Unlike the PID alone, this distinguishes the process from a later one that reuses its PID.
    """
    fields = stat_fields(pid)
    if fields and fields[0] not in "ZX":
        return int(fields[19])
    return None


def find_ancestor(name: str) -> int:
    """Return the PID of the nearest ancestor whose name starts with ``name``, or 0."""
    pid = os.getppid()
    while pid > 1 and (fields := stat_fields(pid)):
        if read_proc(f"{pid}/comm").startswith(name):
            return pid
        pid = int(fields[1])
    return 0


def sleeps(pid: int) -> int:
    """Return how often a process's main thread has blocked, or 0 if the kernel does not tell."""
    count = read_proc(f"{pid}/status").partition("\nvoluntary_ctxt_switches:")[2].split()
    return int(count[0]) if count else 0


def usage(name: int | str) -> tuple[Usage, Usage]:
    """Return the usage of a process, or of ``PID/task/TID``, and that of its reaped children.

    The kernel adds the I/O of reaped children to the process's own.
    """
    fields = stat_fields(name)
    if not fields:
        return Usage(), Usage()
    minor, reaped_minor, major, _, user, system, reaped_user, reaped_system = map(int, fields[7:15])
    io = dict(line.split(": ") for line in read_proc(f"{name}/io").splitlines())
    # The counts of characters change only when a call returns, and the others during a long one.
    read = int(io.get("rchar", 0)) + int(io.get("read_bytes", 0)) + major * 4096
    written = int(io.get("wchar", 0)) + int(io.get("write_bytes", 0))
    own = Usage((user + system) / _TICKS_PER_SECOND, minor, read, written)
    return own, Usage((reaped_user + reaped_system) / _TICKS_PER_SECOND, reaped_minor)


def _listed(path: str) -> list[str]:
    try:
        return os.listdir(f"/proc/{path}")
    except OSError:
        return []


def threads_named(pid: int, *prefixes: str) -> list[str]:
    """Return the threads of a process whose names have one of the prefixes, as ``PID/task/TID``."""
    threads = (f"{pid}/task/{thread}" for thread in _listed(f"{pid}/task"))
    return [thread for thread in threads if read_proc(f"{thread}/comm").startswith(prefixes)]


def descendants(pid: int) -> list[int]:
    """Return the children of a process, their children, and so on."""
    parents: dict[int, list[int]] | None = None
    if not os.path.exists("/proc/thread-self/children"):  # An optional feature of the kernel.
        parents = {}
        for name in _listed(""):
            if name.isdigit() and (fields := stat_fields(name)):
                parents.setdefault(int(fields[1]), []).append(int(name))
    found = [pid]
    for process in found:
        if parents is not None:
            found += parents.pop(process, [])
            continue
        for thread in _listed(f"{process}/task"):
            found += map(int, read_proc(f"{process}/task/{thread}/children").split())
    return found[1:]


def open_files(pid: int) -> list[str]:
    """Return the targets of a process's file descriptors, such as ``socket:[1234]``."""
    found = []
    for descriptor in _listed(f"{pid}/fd"):
        with suppress(OSError):
            found.append(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
    return found


def signals_in(pid: int, field: str) -> set[int]:
    """Return the signals in one of the masks of a process's status, such as ``SigBlk``."""
    words = read_proc(f"{pid}/status").partition(f"{field}:")[2].split()
    mask = int(words[0], 16) if words else 0
    return {number for number in range(1, mask.bit_length() + 1) if mask >> (number - 1) & 1}


def has_handler(pid: int, number: int) -> bool:
    """Return whether a process has a handler for a signal."""
    return number in signals_in(pid, "SigCgt")


def send_signal(pids: list[int], number: int) -> None:
    """Send a signal to processes, skipping those that have exited."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def peer_of(link: socket.socket) -> int:
    """Return the PID at the other end of a Unix socket.

    Raises:
        PermissionError: It belongs to another user or container; anybody can use an abstract name.
    """
    credentials = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
    pid, user, _ = struct.unpack("iII", credentials)
    if user != os.geteuid():
        raise PermissionError(f"user {user} holds its socket")
    if pid <= 0:
        raise PermissionError("the ranks of this node are in different PID namespaces")
    return int(pid)
