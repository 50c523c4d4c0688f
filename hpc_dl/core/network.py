"""Find and check the address, port and interface at which other nodes reach this one."""

import errno
import fcntl
import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress

#: The Linux ioctl that returns a network interface's address.
_SIOCGIFADDR = 0x8915


def check_address(address: str, port: str, ours: Collection[str] = ()) -> str:
    """Return why ``torch.distributed`` cannot listen on an address; empty if it can.

    ``ours`` names the variables that hpc_dl has set, and that the user therefore cannot unset.
    """
    where = f"MASTER_ADDR={address} MASTER_PORT={port}"
    try:
        with socket.socket() as probe:
            # Like torch, ignore the previous job's connections in TIME_WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, int(port)))
    except (ValueError, OverflowError):
        return f"{where}: a port is a number up to 65535; unset it, and a free one is chosen"
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            unset = "" if "MASTER_PORT" in ours else ", or unset it"
            return (
                f"{where}: another program has this port, so torch.distributed cannot start; set "
                f"MASTER_PORT to a free one{unset}"
            )
        if error.errno == errno.EADDRNOTAVAIL:
            unset = "" if "MASTER_ADDR" in ours else ", or unset it"
            return (
                f"{where}: rank 0 runs on {socket.gethostname()}, which has another address, so "
                f"torch.distributed will not find it; set MASTER_ADDR to that node's address{unset}"
            )
    return ""


def own_name_is_local() -> bool:
    """Return whether the hostname resolves to a loopback address, such as Debian's 127.0.1.1.

    Gloo would advertise that address to other nodes.
    """
    try:
        return socket.gethostbyname(socket.gethostname()).startswith("127.")
    except OSError:
        return True  # Gloo then takes 127.0.0.1.


def address_towards(host: str) -> str:
    """Return the source address of the route to ``host``, or an empty string."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.connect((host, 9))  # This sends nothing; it looks up the route.
        return str(probe.getsockname()[0])
    return ""


def device_towards(host: str) -> str:
    """Return the network interface of the route to ``host``, or an empty string."""
    own = address_towards(host)
    return next((name for name, address in interface_addresses().items() if address == own), "")


def interface_addresses() -> dict[str, str]:
    """Return the IPv4 address of each network interface that has one, by name."""
    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # The interface has no address.
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                found[name] = socket.inet_ntoa(answer[20:24])
    return found


def neighbour_pairs(size: int) -> Iterator[list[tuple[int, int]]]:
    """Yield rounds of neighbor pairs on a ring, in which each node occurs at most once.

    >>> list(neighbour_pairs(3))
    [[(0, 1)], [(1, 2)], [(2, 0)]]
    """
    if size < 2:
        return
    link_count = size if size > 2 else 1
    ring = [(node, (node + 1) % size) for node in range(link_count)]
    odd = [ring.pop()] if size % 2 else []
    yield ring[::2]
    if ring[1::2]:
        yield ring[1::2]
    if odd:
        yield odd
