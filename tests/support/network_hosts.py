"""Simulate several hosts on one machine, as network namespaces with rate-limited links.

Each host has its own network, hostname and shared memory. Its traffic passes through a token
bucket, and ranks that Open MPI starts on different hosts communicate over TCP, as they would on a
cluster. Requires root, and Linux's ``ip`` and ``tc``.
"""

import itertools
import math
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import TracebackType

from delayed_network import DEVICE, MTU, DelayedNetwork

from hpc_dl.errors import MissingComponentError, OptionError

#: The required programs.
PROGRAMS = ("ip", "tc", "unshare", "hostname", "mount")

#: Burst size of the token bucket: a few packets of a gigabit link.
BURST = "256kb"

_NETWORKS = itertools.count()

_CONGESTION = "/proc/sys/net/ipv4/tcp_congestion_control"

#: An ssh replacement for mpirun. It drops ssh's options, sets the hostname, and lets the hosts
#: resolve each other's names.
_AGENT = """#!/bin/sh
while [ "${{1#-}}" != "$1" ]; do shift; done
host=$1; shift
exec ip netns exec "{prefix}-$host" unshare --uts --mount --propagation private sh -c \\
    "hostname $host; mount -t tmpfs tmpfs /dev/shm; mount --bind '{names}' /etc/hosts; $*"
"""


class Hosts:
    """The hosts ``h1``, ``h2``, ..., as a context manager that removes them at the end."""

    def __init__(self, count: int, rate: str | None = "1gbit", delay: float = 0.0):
        """Configure the hosts, which are created when the context is entered.

        Args:
            count: Number of hosts.
            rate: Bandwidth of each host's link in both directions, in ``tc`` syntax; None for no
                limit.
            delay: Additional one-way latency in seconds. With a delay, the rate cannot be changed
                later.

        Raises:
            MissingComponentError: The user is not root, or a program is missing.
            OptionError: There are more hosts than addresses.
        """
        if not 1 <= count <= 200:
            raise OptionError(f"{count} hosts; give 1 to 200")
        missing = unavailable()
        if missing:
            raise MissingComponentError(missing)
        self.names = [f"h{number + 1}" for number in range(count)]
        self.rate = rate
        self._delay = delay
        self._network: DelayedNetwork | None = None
        # Names of network devices have at most 15 characters. A process may have several networks.
        network = next(_NETWORKS) % 250
        self._prefix = f"d{os.getpid() % 10**6}n{network}"
        self._subnet = f"10.{80 + os.getpid() % 100}.{(os.getpid() // 100 + 101 * network) % 250}"
        self._folder: tempfile.TemporaryDirectory[str] | None = None

    def __enter__(self) -> "Hosts":
        self._folder = tempfile.TemporaryDirectory(prefix="hpc-dl-hosts-")
        try:
            self._create()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._network is not None:
            self._network.close()
        for name in self.names:
            # The kernel would remove it with the namespace, but some time later.
            _run("ip", "link", "delete", f"{self._prefix}{name}", check=False)
            _run("ip", "netns", "delete", f"{self._prefix}-{name}", check=False)
        _run("ip", "link", "delete", self._bridge, check=False)
        if self._folder is not None:
            self._folder.cleanup()

    @property
    def _bridge(self) -> str:
        return f"{self._prefix}b"

    def _create(self) -> None:
        if self._delay:
            self._create_delayed()
        else:
            self._create_bridged()
        names = self.agent.with_name("names")
        addresses = [f"{self.address(n)} {name}\n" for n, name in enumerate(self.names)]
        names.write_text("127.0.0.1 localhost\n" + "".join(addresses))
        self.agent.write_text(_AGENT.format(prefix=self._prefix, names=names))
        self.agent.chmod(0o700)

    def _create_delayed(self) -> None:
        devices = {254: ("", self._bridge)}
        for number, name in enumerate(self.names, 1):
            _run("ip", "netns", "add", f"{self._prefix}-{name}")
            devices[number] = f"{self._prefix}-{name}", DEVICE
        bandwidth = bits_per_second(self.rate) / 8 if self.rate else math.inf
        self._network = DelayedNetwork(devices, self._delay, bandwidth)
        for number, (space, device) in devices.items():
            inside = ("ip", *(("-n", space) if space else ()))
            address = f"{self._subnet}.{number}/24"
            _run(*inside, "address", "add", address, "dev", device)
            _run(*inside, "link", "set", device, "mtu", str(MTU), "up")
            if space:
                _run(*inside, "link", "set", "lo", "up")
                # BBR would mistake the forwarder's pauses for a slow link.
                _run("ip", "netns", "exec", space, "sh", "-c", f"echo reno >{_CONGESTION}")
                if self.rate:
                    limits = ("tbf", "rate", self.rate, "burst", BURST, "latency", "50ms")
                    _run("tc", "-n", space, "qdisc", "add", "dev", device, "root", *limits)

    def _create_bridged(self) -> None:
        _run("ip", "link", "add", self._bridge, "type", "bridge")
        _run("ip", "address", "add", f"{self._subnet}.254/24", "dev", self._bridge)
        _run("ip", "link", "set", self._bridge, "up")
        for number, name in enumerate(self.names, 1):
            space, outside = f"{self._prefix}-{name}", f"{self._prefix}{name}"
            inside = ("ip", "-n", space)
            _run("ip", "netns", "add", space)
            link = ("type", "veth", "peer", "name", "eth0", "netns", space)
            _run("ip", "link", "add", outside, *link)
            _run("ip", "link", "set", outside, "master", self._bridge, "up")
            _run(*inside, "address", "add", f"{self._subnet}.{number}/24", "dev", "eth0")
            _run(*inside, "link", "set", "eth0", "up")
            _run(*inside, "link", "set", "lo", "up")
        self.shape(self.rate)

    def shape(self, rate: str | None) -> None:
        """Set the rate of all links, even while ranks are running; None removes the limit."""
        self.rate = rate
        bucket = ("tbf", "rate", rate or "", "burst", BURST, "latency", "50ms")
        for name in self.names:
            for where in (("-n", f"{self._prefix}-{name}"), ()):
                device = ("dev", "eth0" if where else f"{self._prefix}{name}", "root")
                if rate is None:
                    # There may be none.
                    _run("tc", *where, "qdisc", "delete", *device, check=False)
                else:
                    _run("tc", *where, "qdisc", "replace", *device, *bucket)

    def cut(self, number: int) -> None:
        """Disconnect the host with this zero-based index from the network."""
        _run("ip", "link", "set", f"{self._prefix}{self.names[number]}", "down")

    def reconnect(self, number: int) -> None:
        """Reconnect a host after ``cut``."""
        _run("ip", "link", "set", f"{self._prefix}{self.names[number]}", "up")

    def address(self, number: int) -> str:
        """Return the address of the host with this zero-based index."""
        return f"{self._subnet}.{number + 1}"

    def network(self, number: int) -> Path:
        """Return the network namespace of the host with this zero-based index."""
        return Path("/run/netns", f"{self._prefix}-{self.names[number]}")

    @property
    def agent(self) -> Path:
        """An ssh-compatible program that runs a command on a host."""
        if self._folder is None:
            raise OptionError("the hosts do not exist yet; use them in a `with` statement")
        return Path(self._folder.name, "agent")

    def mpirun_options(self, ranks_per_host: int = 1) -> list[str]:
        """Return the options with which Open MPI's mpirun starts ranks on these hosts."""
        hosts = ",".join(f"{name}:{ranks_per_host}" for name in self.names)
        return [
            *("--prtemca", "plm_ssh_agent", shlex.quote(os.fspath(self.agent))),
            *("--prtemca", "plm", "ssh"),
            *("--host", hosts),
            *("--mca", "pml", "ob1"),
            *("--mca", "btl", "self,sm,tcp"),
            *("--mca", "btl_tcp_if_include", f"{self._subnet}.0/24"),
        ]


def bits_per_second(rate: str) -> float:
    """Parse a rate in ``tc`` syntax.

    Raises:
        OptionError: The unit is unknown.

    >>> bits_per_second("100mbit")
    100000000.0
    """
    for unit, factor in (("gbit", 1e9), ("mbit", 1e6), ("kbit", 1e3)):
        if rate.endswith(unit):
            return float(rate.removesuffix(unit)) * factor
    raise OptionError(f"rate {rate}: give a number of gbit, mbit or kbit")


def unavailable() -> str:
    """Return why hosts cannot be simulated on this machine, or an empty string if they can."""
    if os.geteuid() != 0:
        return "hosts of one machine need root: network namespaces cannot be made otherwise"
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    if missing:
        return f"hosts of one machine need {', '.join(missing)} (apt, dnf: iproute2, util-linux)"
    if " " in sys.prefix:
        return (
            f"Open MPI does not quote its own path when it starts ranks on other hosts, and "
            f"{sys.prefix!r} has a space; use an environment at a path without"
        )
    return ""


def _run(*command: str, check: bool = True) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    if check and done.returncode:
        raise MissingComponentError(f"`{' '.join(command)}` failed: {done.stderr.strip()}")
