"""Parse host lists and host files in the formats of mpirun, horovodrun and Slurm.

An entry is ``HOST``, ``HOST:SLOTS`` or ``HOST slots=SLOTS``. ``HOST`` may be a Slurm host list such
as ``node[01-04,07]``. A host without a number has one slot, and the slots of a repeated host add
up.
"""

import io
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from hpc_dl.cluster.framework_variables import MAX_HOSTS, expand_hosts, host_patterns
from hpc_dl.core.files import read_bounded
from hpc_dl.core.text_encoding import encoding_of
from hpc_dl.errors import OptionError

#: The limits of a host file and of one line. They leave room for a line per core of any cluster.
_LARGEST_FILE = 250_000_000
_LONGEST_LINE = 4_000_000
_FORMATS = "write HOST, HOST:SLOTS or HOST slots=SLOTS, as in node1:4 or node[01-04] slots=4"
_RANGES = re.compile(r"\[([0-9]+(?:-[0-9]+)?(?:,[0-9]+(?:-[0-9]+)?)*)\]")
#: A leading dash would make the name an option of ssh.
_NAME = re.compile(r"(?:\w[\w.-]*@)?\w[\w.-]*", re.ASCII)
_NUMBER = re.compile(r"[0-9]{1,9}")
#: Open MPI's keywords for the number of slots, and for their upper limit.
_SLOTS = ("slots", "cpu", "count")
_MAX_SLOTS = ("max_slots", "slots_max")
_FILE_NAME = re.compile(r"(.*[_.-])?(hosts|nodes|(host|machine|node)_?file)|.*\.txt")


def read_hosts(lines: Iterable[str]) -> dict[str, int]:
    """Return the number of slots of each host. Blank lines and ``#`` comments are ignored.

    Raises:
        OptionError: A line is not a valid entry.

    >>> read_hosts(["node1:2", "node2  # one slot", "gpu[1-2] slots=4"])
    {'node1': 2, 'node2': 1, 'gpu1': 4, 'gpu2': 4}
    """
    return _parse_lines(("", line) for line in lines)


def read_host_list(text: str) -> dict[str, int]:
    """Return the number of slots of each host in the value of ``--hosts``.

    Raises:
        OptionError: The list is invalid or empty, or is the name of a file.

    >>> read_host_list("n[1,3]:2,login")
    {'n1': 2, 'n3': 2, 'login': 1}
    """
    if "/" in text or (_FILE_NAME.fullmatch(text) and os.path.isfile(text)):
        raise OptionError(f"--hosts {text!r} is a path; pass a host file with --hostfile")
    hosts = _parse_lines(("--hosts ", line) for line in text.splitlines())
    if not hosts or not all(hosts.values()):
        raise OptionError(f"--hosts {text!r}: every host needs a name and a slot; {_FORMATS}")
    return hosts


def read_hostfile(path: Path) -> dict[str, int]:
    """Return the number of slots of each host in a host file, without hosts that have none.

    Raises:
        OptionError: The file cannot be read, has an invalid line, or lists no host.
    """
    try:
        content = read_bounded(path, _LARGEST_FILE)
    except OSError as error:
        raise OptionError(f"cannot read the host file {path}: {error.strerror}") from error
    # Host names are ASCII, so the encoding of comments does not matter.
    text = io.TextIOWrapper(io.BytesIO(content), encoding_of(content), "replace")
    lines = iter(lambda: text.readline(_LONGEST_LINE + 1), "")
    hosts = _parse_lines((f"{path}, line {n}: ", line) for n, line in enumerate(lines, 1))
    if not any(hosts.values()):
        raise OptionError(f"the host file {path} lists no host with a slot; {_FORMATS}")
    return {name: slots for name, slots in hosts.items() if slots}


def assign_ranks(hosts: Mapping[str, int], ranks: int | None = None) -> list[str]:
    """Fill the hosts in order, as mpirun does, and return ``HOST:RANKS`` for those that are used.

    Args:
        hosts: The number of slots of each host.
        ranks: The number of ranks. Defaults to one per slot.

    Raises:
        OptionError: There are more ranks than slots.

    >>> assign_ranks({"a": 2, "b": 4, "c": 4}, 3)
    ['a:2', 'b:1']
    """
    return fill_hosts(list(hosts.items()), ranks)


def fill_hosts(hosts: Sequence[tuple[str, int]], ranks: int | None) -> list[str]:
    """Like `assign_ranks`, for pairs of a name and its slots."""
    total = sum(slots for _, slots in hosts)
    left = total if ranks is None else ranks
    if left > total:
        raise OptionError(
            f"{ranks} ranks were requested, but the hosts hold {total}. Request fewer ranks, add "
            "hosts, or give each host's slots as HOST:SLOTS; a host without a number has one"
        )
    assigned = []
    for name, slots in hosts:
        if (taken := min(left, slots)) > 0:
            assigned.append(f"{name}:{taken}")
            left -= taken
    return assigned


def _parse_lines(lines: Iterable[tuple[str, str]]) -> dict[str, int]:
    """Parse pairs of a prefix for error messages and a line."""
    hosts: dict[str, int] = {}
    # A file may have a line for each slot, so a line's first host is not counted here.
    expanded = 0
    for where, line in lines:
        try:
            for number, (name, slots) in enumerate(_parse_line(line)):
                hosts[name] = hosts.get(name, 0) + slots
                if number > 0:
                    expanded += 1
                if expanded > MAX_HOSTS or len(hosts) > MAX_HOSTS:
                    raise ValueError(f"there are more than {MAX_HOSTS:,} hosts")
        except ValueError as error:
            raise OptionError(
                f"{where}{line.strip()[:200]!r}: {error!s:.300}; {_FORMATS}"
            ) from None
    return hosts


def _parse_line(line: str) -> Iterator[tuple[str, int]]:
    if len(line) > _LONGEST_LINE:
        raise ValueError(f"the line has more than {_LONGEST_LINE:,} characters")
    text = " ".join(line.partition("#")[0].split())
    words = re.sub(r" ?([,=]) ?", r"\1", text).split()
    if not words:
        return
    default = _parse_slots(words[1:])
    for entry in host_patterns(words[0]):
        pattern, colon, number = entry.partition(":")
        if colon and default is not None:
            raise ValueError("the number of slots is given twice")
        if colon:
            slots = _parse_number(number)
        else:
            slots = 1 if default is None else default
        yield from ((name, slots) for name in _expand(pattern))


def _parse_slots(words: list[str]) -> int | None:
    """Return the number of slots in the words that follow a host, or None if they have none."""
    if len(words) == 1 and _NUMBER.fullmatch(words[0]):  # As LSF writes its host files.
        return int(words[0])
    found: dict[str, int] = {}
    for word in words:
        key, equals, number = word.partition("=")
        key = key.lower().replace("-", "_")
        if not equals or key not in (*_SLOTS, *_MAX_SLOTS):
            raise ValueError(f"unexpected {word!r} after the host")
        key = "slots" if key in _SLOTS else "max_slots"
        if key in found:
            raise ValueError("the number of slots is given twice")
        found[key] = _parse_number(number)
    # Like Open MPI, use max_slots if slots is missing.
    return found.get("slots", found.get("max_slots"))


def _parse_number(text: str) -> int:
    if not _NUMBER.fullmatch(text):
        raise ValueError(f"{text!r} is not a number of slots")
    return int(text)


def _expand(pattern: str) -> list[str]:
    """Return the hosts of a name that may contain Slurm ranges."""
    if not _NAME.fullmatch(_RANGES.sub("0", pattern)):
        raise ValueError(f"{pattern!r} is not a host name")
    return expand_hosts(pattern)
