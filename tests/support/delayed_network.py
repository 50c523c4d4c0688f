"""A userspace network with latency, for the simulated hosts of one machine.

Not every kernel has netem. So each host gets a TUN device, and a separate process forwards packets
between the devices, after a delay and at the links' bandwidth.
"""

import ctypes
import fcntl
import heapq
import itertools
import os
import select
import struct
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpc_dl.errors import MissingComponentError

#: Packets are large, because each one costs the forwarding process CPU time.
MTU = 65000
#: The name of each host's network interface.
DEVICE = "eth0"
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x1
_IFF_NO_PI = 0x1000
_CLONE_NEWNET = 0x40000000
#: Maximum sleep in seconds, after which the forwarder checks whether its parent has exited.
_PAUSE = 1.0


class DelayedNetwork:
    """Handle of the process that forwards packets."""

    def __init__(self, devices: Mapping[int, tuple[str, str]], delay: float, bandwidth: float):
        """Create the devices and start forwarding.

        Args:
            devices: Maps the last octet of an address to the network namespace ("" for this
                process's) and the name of its device.
            delay: One-way latency in seconds.
            bandwidth: Receive bandwidth of each host in bytes/s.
        """
        pairs = [f"{number}:{space}:{name}" for number, (space, name) in devices.items()]
        command = [sys.executable, __file__]
        self._process = subprocess.Popen(
            [*command, str(delay), str(bandwidth), *pairs],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdout is not None
        if self._process.stdout.readline().strip() != "ready":
            raise MissingComponentError("no TUN devices here: packets cannot be delayed")

    def close(self) -> None:
        """Terminate the forwarding process."""
        self._process.terminate()
        self._process.wait(timeout=10)
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()


def _open(space: str, name: str) -> int:
    """Create a TUN device in a network namespace, and return its file descriptor."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/self/ns/net") as own:
        if space:
            with Path("/run/netns", space).open() as other:
                if libc.setns(other.fileno(), _CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), f"setns to {space}")
        try:
            file = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            flags = _IFF_TUN | _IFF_NO_PI
            fcntl.ioctl(file, _TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
        finally:
            libc.setns(own.fileno(), _CLONE_NEWNET)
    return file


def pass_on(files: Mapping[int, int], delay: float, bandwidth: float) -> None:
    """Forward packets until the parent exits.

    Args:
        files: The devices' file descriptors, by the last octet of their addresses.
        delay, bandwidth: See ``DelayedNetwork``.
    """
    free = dict.fromkeys(files, 0.0)
    """The time at which each host's link has received all packets in flight."""
    waiting: list[tuple[float, int, int, bytes]] = []
    numbers = itertools.count()
    while True:
        now = time.perf_counter()
        while waiting and waiting[0][0] <= now:
            _, _, target, packet = heapq.heappop(waiting)
            os.write(files[target], packet)
        pause = min(_PAUSE, max(0.0, waiting[0][0] - time.perf_counter())) if waiting else _PAUSE
        readable, _, _ = select.select([sys.stdin, *files.values()], [], [], pause)
        if sys.stdin in readable:  # the other end of the pipe is closed
            return
        now = time.perf_counter()
        for file in filter(readable.__contains__, files.values()):
            for packet in _packets(file):
                # IPv4 only; byte 19 is the last octet of the destination address.
                target = packet[19] if packet[0] >> 4 == 4 else -1
                if target in files:
                    # The sender's link takes equally long, but transmits concurrently.
                    free[target] = max(now, free[target] + len(packet) / bandwidth)
                    heapq.heappush(waiting, (free[target] + delay, next(numbers), target, packet))


def _packets(file: int, most: int = 16) -> list[bytes]:
    """Read up to ``most`` pending packets."""
    found: list[bytes] = []
    while len(found) < most:
        try:
            found.append(os.read(file, MTU + 100))
        except BlockingIOError:
            break
    return found


def main(arguments: Sequence[str]) -> None:
    """Create the devices, print ``ready``, and forward packets."""
    delay, bandwidth, *devices = arguments
    files = {}
    for device in devices:
        number, space, name = device.split(":")
        files[int(number)] = _open(space, name)
    print("ready", flush=True)
    pass_on(files, float(delay), float(bandwidth))


if __name__ == "__main__":
    main(sys.argv[1:])
