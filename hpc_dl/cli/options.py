"""Options and value parsers that several commands share.

The parsers accept quantities with units, such as ``25M``, ``10Gbit``, ``20us`` and ``8h``.
"""

import re
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from hpc_dl.cluster.launcher_env import STEP_TIMEOUT
from hpc_dl.errors import OptionError
from hpc_dl.launch.driver.hostfile import read_host_list, read_hostfile

_PREFIXES = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
_BINARY = {f"{prefix}i": 1024.0**n for n, prefix in enumerate("kmgt", 1)}
#: Units are looked up in lowercase, so they can be written in any case.
_COUNTS = {**_PREFIXES, "b": 1e9}
_SIZES = {p + end: f for p, f in (_PREFIXES | _BINARY).items() if p for end in ("b", "")}
_BIT_RATES = {
    p + end: f / 8 for p, f in _PREFIXES.items() for end in ("bit", "bit/s", "bits/s", "b/s", "bps")
} | {"gb": 1e9 / 8, "gbe": 1e9 / 8}
_BYTE_RATES = {
    p + end: f for p, f in (_PREFIXES | _BINARY).items() for end in ("b/s", "bps", "byte/s")
}
_DURATIONS = {"ns": 1e-9, "us": 1e-6, "\N{GREEK SMALL LETTER MU}s": 1e-6, "ms": 1e-3, "s": 1.0}
_DURATIONS |= {"sec": 1.0, "min": 60.0}
_DELAYS = {"": 1.0, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_NUMBER = re.compile(r"\s*([0-9]*\.?[0-9]+(?:e[+-]?[0-9]+)?)\s*(.*?)\s*", re.IGNORECASE)


def host_options(command: Any) -> Any:
    """Add ``--hosts`` and ``--hostfile``, with mpirun's aliases, to a click command."""
    hosts = click.option(
        *("-H", "--hosts", "--host", "hosts"),
        metavar="A:2,B:2",
        help="Hosts to run on over ssh, with the number of slots on each. They are filled in "
        "order. Slurm ranges such as node[01-04]:8 are expanded.",
    )
    hostfile = click.option(
        *("-hostfile", "--hostfile", "--machinefile", "hostfile"),
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="Read the hosts from a file with lines such as `node1 slots=4` or `node1:4`.",
    )
    return hosts(hostfile(command))


def read_host_options(hosts: str | None, hostfile: Path | None) -> dict[str, int]:
    """Return the number of slots of each host; empty if neither option is given.

    Raises:
        OptionError: Both options are given, or the hosts are invalid.
    """
    if hostfile is None:
        return read_host_list(hosts) if hosts else {}
    if hosts:
        raise OptionError("--hosts and --hostfile both list the hosts; pass only one of them")
    return read_hostfile(hostfile)


def resumes_option(function: Any) -> Any:
    """Add ``--resumes`` to a command."""
    return click.option("--resumes", is_flag=True, help=RESUMES_HELP)(function)


def given_options() -> set[str]:
    """Return the names of the current command's options that the user has set explicitly."""
    context = click.get_current_context()
    sources = (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)
    return {name for name in context.params if context.get_parameter_source(name) in sources}


def parse_count(text: str) -> float:
    """Parse a number such as ``25M``."""
    return _parse_quantity(text, "number", _COUNTS, "25M, 7B or 1.5e9")


def parse_bandwidth(text: str) -> float:
    """Parse a bandwidth such as ``100Gb/s`` or ``1.25GB/s``, and return it in bytes/s.

    As on data sheets, ``b`` stands for bits and ``B`` for bytes.
    """
    example = "100Gb/s, 100Gbps or 100Gbit for bits, or 12.5GB/s for bytes"
    if re.search(r"[kmgt]b(/s)?\s*$|[KMGT]B(PS|/S)\s*$", str(text)):
        raise click.BadParameter(f"{text!r} could be bits or bytes; use a value such as {example}")
    is_bytes = re.search(r"B(?![iI][tT])|(?i:byte)", str(text))
    return _parse_quantity(text, "bandwidth", _BYTE_RATES if is_bytes else _BIT_RATES, example)


def parse_size(text: str) -> float:
    """Parse an amount of memory such as ``80GB`` or ``64GiB``; return bytes."""
    return _parse_quantity(text, "size", _SIZES, "80GB or 64GiB")


def parse_duration(text: str) -> float:
    """Parse a duration such as ``20us``; return seconds."""
    return _parse_quantity(text, "duration", _DURATIONS, "20us, 300ms or 2s")


def parse_time(text: str) -> float:
    """Parse a delay such as ``8h`` or a date such as ``2026-12-18T18:30`` into a Unix time."""
    now = time.time()
    if "-" not in text:
        return now + _parse_quantity(
            text, "time from now", _DELAYS, "90min, 8h or 2026-12-18T18:30"
        )
    try:
        read = datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a time; write 8h or 2026-12-18T18:30") from None
    if read <= now:
        raise click.BadParameter(f"{text!r} is in the past")
    return read


def _parse_quantity(text: str, kind: str, units: Mapping[str, float], example: str) -> float:
    """Return a positive number times the factor of its unit.

    Raises:
        BadParameter: The text is not a positive number with one of the units.
    """
    matched = _NUMBER.fullmatch(str(text))
    factor = units.get(matched.group(2).casefold()) if matched else None
    value = float(matched.group(1)) * factor if matched and factor else 0.0
    if not 0 < value < float("inf"):
        raise click.BadParameter(f"{text!r} is not a valid {kind}; use a value such as {example}")
    return value


RESUMES_HELP = (
    "Declare that the script loads its last checkpoint when it is started again. Without this, a "
    "Checkpointer or a SIGUSR1 handler, a job that has trained is not restarted."
)
STEP_TIMEOUT_HELP = (
    "End and restart a job in which no rank has taken a step, read a batch, started a collective "
    "or called hpc_dl.health.progress() for this long, however busy it looks. It applies from the "
    "first step until the ranks exit, and is at least 5 s. Default: 0, which is no limit."
)
step_timeout_option = click.option(
    "--step-timeout",
    type=float,
    default=0.0,
    metavar="SECONDS",
    envvar=STEP_TIMEOUT,
    help=STEP_TIMEOUT_HELP,
)
as_horovod_option = click.option(
    "--as-horovod",
    is_flag=True,
    help="Run a Horovod script unchanged: every `import horovod` gives hpc_dl's adapter.",
)
