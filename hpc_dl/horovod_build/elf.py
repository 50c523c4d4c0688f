"""Read the run paths of a shared library, without binutils."""

import struct

from hpc_dl.errors import BuildError

_LOAD_SEGMENT = 1
_DYNAMIC_SEGMENT = 2
_STRINGS_TAG = 5
_RPATH_TAG = 15
_RUNPATH_TAG = 29


def run_paths(library: bytes) -> list[str]:
    """Return the directories in the RPATH and RUNPATH of a shared library, in order.

    Args:
        library: The contents of the file.

    Raises:
        BuildError: It is not a 64-bit ELF file.
    """
    try:
        return _run_paths(library)
    except (struct.error, ValueError, StopIteration) as error:
        raise BuildError(f"a library that was built cannot be read: {error}") from error


def _run_paths(library: bytes) -> list[str]:
    if library[:5] != b"\x7fELF\x02":
        raise ValueError("not a 64-bit ELF file")
    order = "<" if library[5] == 1 else ">"
    (table,) = struct.unpack_from(f"{order}Q", library, 32)
    size, count = struct.unpack_from(f"{order}HH", library, 54)
    # Each segment: type, flags, offset in the file, address, physical address, size in the file.
    segments = [
        struct.unpack_from(f"{order}IIQQQQ", library, table + number * size)
        for number in range(count)
    ]
    entries = [
        entry
        for kind, _, offset, _, _, length in segments
        if kind == _DYNAMIC_SEGMENT
        for entry in struct.iter_unpack(f"{order}qQ", library[offset : offset + length])
    ]
    addresses = [value for tag, value in entries if tag == _STRINGS_TAG]
    if not addresses:
        return []
    strings = next(
        offset + addresses[0] - address
        for kind, _, offset, address, _, length in segments
        if kind == _LOAD_SEGMENT and address <= addresses[0] < address + length
    )
    return [
        path
        for tag, value in entries
        if tag in (_RPATH_TAG, _RUNPATH_TAG)
        for path in _string(library, strings + value).split(":")
    ]


def _string(library: bytes, start: int) -> str:
    return library[start : library.index(b"\0", start)].decode(errors="surrogateescape")
