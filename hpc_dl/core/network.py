"""By which address, port and device the ranks of other machines reach this one."""

import errno
import fcntl
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress

#: Asks Linux for the address of a network device.
_SIOCGIFADDR = 0x8915


def check_address(address: str, port: str) -> str:
    """Return why ``torch.distributed`` cannot use an address of this machine; "" if it can."""
    where = f"MASTER_ADDR={address} MASTER_PORT={port}"
    try:
        with socket.socket() as probe:
            # As torch does: connections of the last job do not matter.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, int(port)))
    except (ValueError, OverflowError):
        return f"{where}: a port is a number up to 65535; unset it, and a free one is chosen"
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return (
                f"{where}: another program has this port, so torch.distributed cannot start; unset "
                "MASTER_PORT, or set it to a free one"
            )
        if error.errno == errno.EADDRNOTAVAIL:
            return (
                f"{where}: rank 0 runs on {socket.gethostname()}, which has another address, so "
                "torch.distributed will not find it; unset MASTER_ADDR, or correct it"
            )
    return ""


def own_name_is_local() -> bool:
    """Tell whether this machine's name leads others to themselves: 127.0.1.1 on Debian.

    Gloo would give them that address.
    """
    try:
        return socket.gethostbyname(socket.gethostname()).startswith("127.")
    except OSError:
        return True  # Gloo then takes 127.0.0.1.


def address_towards(host: str) -> str:
    """Return the address by which a host would see this machine; "" if it is not found."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.connect((host, 9))  # This sends nothing; it looks up the route.
        return str(probe.getsockname()[0])
    return ""


def device_towards(host: str) -> str:
    """Return the network device by which this machine reaches a host; "" if it is not found."""
    own = address_towards(host)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # one without an address
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(answer[20:24]) == own:
                    return name
    return ""


def neighbour_pairs(size: int) -> Iterator[list[tuple[int, int]]]:
    """Yield pairs of neighbours on a ring; no node is in two pairs at once.

    >>> list(neighbour_pairs(3))
    [[(0, 1)], [(1, 2)], [(2, 0)]]
    """
    if size < 2:
        return
    ring = [(node, (node + 1) % size) for node in range(size if size > 2 else 1)]
    odd = [ring.pop()] if size % 2 else []
    yield ring[::2]
    if ring[1::2]:
        yield ring[1::2]
    if odd:
        yield odd
