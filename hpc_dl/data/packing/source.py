"""The interface of the readers: a `Source`, in parts that workers read independently.

Readers report whatever they do not pack with `leave_out`, so that the summary can list it.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.sampling.order import permutation

#: Size and time of the last change; a file that is missing has (0, 0).
FileState = tuple[int, int]
#: Threads that query the state of files, because a shared file system is slow to answer each.
_THREADS = 16
_PER_THREAD = 1000


class Skipped(NamedTuple):
    """A sample that is left out."""

    reason: str
    """The reason, including the file's name."""


#: A sample, and the bytes of its part that have been read with it and before it.
Item = tuple[Sample | Skipped, int]


class Reader(Protocol):
    """Reads a part of a source. It is pickled for a worker, and its ``repr`` identifies it."""

    def __call__(self) -> Iterator[Item]:
        """Yield the samples, the same ones each time."""


class SourcePart(NamedTuple):
    """A task of a worker, and the unit in which a pack is resumed."""

    split: str
    read: Reader
    bytes: int
    files: Sequence[str]
    """All files that the part reads."""
    state: str
    """A digest of the files' sizes and modification times when the pack began."""


@dataclass(frozen=True)
class Source:
    """A dataset to be packed."""

    columns: Sequence[Column]
    """The columns, with every suffix that may occur."""
    parts: Sequence[SourcePart]
    parts_are_shards: bool = False
    """Whether the parts are already in their final order, as for sources with random access."""
    details: Mapping[str, Any] = field(default_factory=dict)
    column_of: Callable[[str], Column] | None = None
    """Maps a suffix to its column, for sources whose columns are discovered while reading."""
    tokenizer_file: Path | None = None
    """The tokenizer to copy into the packed dataset, so that its tokens can be decoded anywhere."""


def file_state(path: str | os.PathLike[str]) -> FileState:
    """Return a file's size and modification time, to detect changes."""
    try:
        state = os.stat(path)
    except (OSError, ValueError):  # reading it reports the cause
        return 0, 0
    return state.st_size, state.st_mtime_ns


def file_states(paths: Sequence[str]) -> list[FileState]:
    """Return the `file_state` of many files."""
    if len(paths) <= _PER_THREAD:
        return list(map(file_state, paths))
    with ThreadPoolExecutor(_THREADS) as threads:
        chunks = (paths[at : at + _PER_THREAD] for at in range(0, len(paths), _PER_THREAD))
        found = threads.map(lambda chunk: list(map(file_state, chunk)), chunks)
        return [state for chunk in found for state in chunk]


def digest_of(value: object) -> str:
    """Return a checksum of a value's ``repr``.

    Such checksums are stored, and a ``repr`` includes class names. Renaming a class that occurs in
    such a value therefore changes the fingerprints of packed datasets.
    """
    return str(xxhash.xxh3_128_hexdigest(repr(value).encode(errors="backslashreplace")))


def state_of(files: Iterable[str]) -> str:
    """Return the state that a `SourcePart` with these files has now."""
    return digest_of(file_states(list(files)))


def make_part(split: str, read: Reader, size: int, files: Iterable[str]) -> SourcePart:
    """Return a part with the present state of its files."""
    names = list(dict.fromkeys(files))
    return SourcePart(split, read, size, names, state_of(names))


def deal(samples: int, size: float, options: PackOptions) -> list[NDArray[np.int64]]:
    """Assign a split's samples evenly to shards, shuffled unless the options say otherwise.

    Args:
        samples: The number of samples.
        size: Their total size in bytes, once packed.
    """
    order = permutation(samples, options.seed) if options.shuffle else np.arange(samples)
    shards = min(samples, max(1, ceil(size / options.shard_size)))
    return np.array_split(order, shards) if samples else []


def grouped[T](pieces: Iterable[T], size: Callable[[T], int], most: int) -> Iterator[list[T]]:
    """Group consecutive pieces into lists of at least ``most`` bytes, except for the last."""
    group, total = list[T](), 0
    for piece in pieces:
        group.append(piece)
        total += size(piece)
        if total >= most:
            yield group
            group = []
            total = 0
    if group:
        yield group


# --- omissions --------------------------------------------------------------------------


class Omission(NamedTuple):
    """A part of the source that is intact but not packed."""

    kind: str
    """A singular noun: ``file``, ``column``, ``row`` or ``page``."""
    name: str
    reason: str
    number: int = 1
    """How many items ``name`` stands for, such as the pages of one file."""
    expected: bool = False
    """Whether the user asked for it or would not miss it. Other omissions are warnings."""


_recorded: ContextVar[dict[Omission, None] | None] = ContextVar("omissions", default=None)


def leave_out(kind: str, name: str, reason: str, count: int = 1, expected: bool = False) -> None:
    """Report an `Omission`, while opening a source or in a worker. Repeated reports count once."""
    if (recorded := _recorded.get()) is not None:
        recorded[Omission(kind, name, reason, count, expected)] = None


@contextmanager
def recording() -> Iterator[Iterable[Omission]]:
    """Collect the omissions reported in this block, and hide them from enclosing blocks."""
    recorded: dict[Omission, None] = {}
    token = _recorded.set(recorded)
    try:
        yield recorded.keys()
    finally:
        _recorded.reset(token)
