"""Find dead network links from the kernel's own records, without sending anything."""

import glob
import re
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from hpc_dl.core import processes

#: A peer is unreachable after this many unanswered retransmissions or probes in a row.
_RETRIES = 3
_ESTABLISHED = "01"
_CONNECTING = "02"


def own_addresses() -> list[str]:
    """Return this node's IP addresses, except loopback and link-local ones."""
    found = re.findall(r"(\S+)\n\s+/32 host LOCAL", processes.read_proc("net/fib_trie"))
    for fields in map(str.split, processes.read_proc("net/if_inet6").splitlines()):
        if fields[3] == "00":  # Global scope.
            found.append(socket.inet_ntop(socket.AF_INET6, bytes.fromhex(fields[0])))
    return sorted({address for address in found if not address.startswith("127.")})


def unreachable_peers(pids: Iterable[int]) -> list[str]:
    """Return the addresses that no longer acknowledge what these processes send over TCP."""
    table = processes.read_proc("net/tcp") + processes.read_proc("net/tcp6")
    stuck = stuck_connections(table)
    files = {name for pid in pids for name in processes.open_files(pid)} if stuck else ()
    return sorted({peer for inode, peer in stuck.items() if f"socket:[{inode}]" in files})


def stuck_connections(table: str) -> dict[str, str]:
    """Return the peers of the retransmitting connections in ``/proc/net/tcp``, by inode."""
    found = {}
    for fields in map(str.split, table.splitlines()):
        is_open = len(fields) > 9 and fields[3] in (_ESTABLISHED, _CONNECTING)
        # A peer that merely does not read still answers probes, which resets their count.
        if is_open and max(int(fields[6], 16), int(fields[8])) >= _RETRIES:
            found[fields[9]] = _decode(fields[2].partition(":")[0])
    return found


def _decode(text: str) -> str:
    packed = b"".join(struct.pack("=I", int(text[n : n + 8], 16)) for n in range(0, len(text), 8))
    family = socket.AF_INET if len(packed) == 4 else socket.AF_INET6
    return socket.inet_ntop(family, packed).removeprefix("::ffff:")


def active_ports(root: str = "/sys/class") -> set[str]:
    """Return the InfiniBand ports and physical network interfaces that are up."""
    found = set()
    for path in glob.glob(f"{root}/infiniband/*/ports/*/state"):
        with suppress(OSError), open(path) as file:
            if "ACTIVE" in file.read():
                device, _, port, _ = path.split("/")[-4:]
                found.add(f"{device}:{port}")
    for path in glob.glob(f"{root}/net/*/device"):  # These include Slingshot's hsn interfaces.
        with suppress(OSError), open(path.removesuffix("device") + "operstate") as file:
            if file.read().strip() == "up":
                found.add(path.split("/")[-2])
    return found
