"""Find the listening sockets of a test's own job, from within one of its ranks."""

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path

from hpc_dl.core import connection
from hpc_dl.core.processes import peer_of

LISTENING = "0A"


def ancestors(below: int) -> list[int]:
    """Return the ancestors of this process, up to the child of process ``below``."""
    found = []
    pid = os.getppid()
    while pid != below:
        found.append(pid)
        pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return found


def _sockets(pid: int) -> dict[str, int]:
    """Return the descriptors of a process's sockets, by inode."""
    found = {}
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            kind, _, inode = os.readlink(path).partition(":")
            if kind == "socket":
                found[inode.strip("[]")] = int(path.name)
    return found


def local_peers() -> set[int]:
    """Return the processes at the other ends of this process's Unix streams."""
    found = set()
    for descriptor in _sockets(os.getpid()).values():
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as link:
            if (link.family, link.type) == (socket.AF_UNIX, socket.SOCK_STREAM):
                found.add(peer_of(link))
    return found


def listeners(pid: int) -> list[tuple[str, int]]:
    """Return the TCP addresses on which a process listens."""
    owned = _sockets(pid)
    found = []
    for table in Path(f"/proc/{pid}/net").glob("tcp*"):
        family = socket.AF_INET if table.name == "tcp" else socket.AF_INET6
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[9] in owned and row[3] == LISTENING:
                host, port = row[1].split(":")
                words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
                packed = struct.pack(f"{len(words)}I", *words)
                found.append((socket.inet_ntop(family, packed), int(port, 16)))
    return found


def rejects_another_secret(host: str, port: int) -> bool:
    """Return whether a listener of the job answers a wrong secret by closing the connection."""
    assert host == "127.0.0.1", host
    with socket.create_connection((host, port), 30) as link:
        try:
            connection.authenticate(link, b"the secret of another job", caller=True)
        except ConnectionError as error:
            return "secret" in str(error) and link.recv(1) == b""
    return False
