"""Append to and read the JSON Lines logs of a run directory.

A crash or a full disk can leave a torn line, and a reader may see one that is still being written.
Readers skip every line that they cannot parse, and a writer starts a new line after a torn one.
The supervisor imports this module under Python 3.6.
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import (
    Any,
    Callable,
    Dict,
    Iterable,
    Iterator,
    List,
    NamedTuple,
    Tuple,
    Type,
    TypeVar,
    Union,
)

T = TypeVar("T")
Line = TypeVar("Line", str, bytes)
Fields = TypeVar("Fields", bound=NamedTuple)

#: The number of bytes at the end of a log that `read_tails` reads first, and at most.
_TAIL_BYTES = 1 << 16
_MAX_TAIL_BYTES = 1 << 22


def append_line(path: Path, line: str, *, mode: int = 0o666, durable: bool = False) -> None:
    """Append a line of JSON to a log; may raise ``OSError``.

    Args:
        mode: The permissions of a new file, before the umask.
        durable: Sync the file to disk.
    """
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, mode), "ab") as file:
        size = file.tell()
        if size and os.pread(file.fileno(), 1, size - 1) != b"\n":
            line = "\n" + line
        file.write(line.encode() + b"\n")
        if durable:
            file.flush()
            os.fsync(file.fileno())


def parse_object(line: Union[str, bytes]) -> Dict[str, Any]:
    """Parse a JSON object; raises ``ValueError`` or ``TypeError`` for anything else."""
    found = json.loads(line)
    if not isinstance(found, dict):
        raise TypeError(f"expected a JSON object, found {line[:40]!r}")
    return found


def parse_fields(kind: Type[Fields], line: Union[str, bytes]) -> Fields:
    """Parse a JSON object as a named tuple, ignoring the fields of later versions."""
    make: Callable[..., Fields] = kind
    return make(**{name: v for name, v in parse_object(line).items() if name in kind._fields})


def read_log(path: Path, parse: Callable[[bytes], T]) -> List[T]:
    """Return the parsed lines of a log, oldest first. A missing or unreadable log is empty."""
    try:
        return parse_lines(path.read_bytes().splitlines(), parse)
    except OSError:
        return []


def read_tails(path: Path, parse: Callable[[bytes], T]) -> Iterator[Tuple[List[T], bool]]:
    """Yield the parsed lines of ever longer tails of a log, and whether each is the whole log.

    The last tail of a very long log is not the whole, so that memory stays bounded.
    """
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        length = _TAIL_BYTES
        while True:
            start = file.seek(max(0, size - length))
            lines = file.read(size - start).splitlines()
            whole_lines = lines[1:] if start else lines
            yield parse_lines(whole_lines, parse), start == 0
            if start == 0 or length >= _MAX_TAIL_BYTES:
                return
            length *= 8


def parse_lines(lines: Iterable[Line], parse: Callable[[Line], T]) -> List[T]:
    """Return the parsed lines, without the damaged ones."""
    found = []
    for line in lines:
        try:
            found.append(parse(line))
        except (ValueError, TypeError, KeyError, RecursionError):
            continue
    return found
