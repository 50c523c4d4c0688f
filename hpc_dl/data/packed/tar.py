"""The WebDataset encoding: a sample is a run of adjacent members ``KEY.SUFFIX`` in a ustar file.

Headers are built and parsed here, because ``tarfile`` needs longer for one than it takes to read a
small sample. They contain no time or owner, so the encoding is deterministic.
"""

import re
import struct
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from hpc_dl.errors import DataError

BLOCK = 512
#: The end-of-archive marker.
END = bytes(2 * BLOCK)
#: Bytes of the two fields of a header that hold a path.
_NAME = 100
_PREFIX = 155
#: Bytes of a key's last part, and of a suffix: with the dot they fit into the name.
_STEM = 59
LONGEST_SUFFIX = 40
_LARGEST = 8**11 - 1
_MODE_AND_OWNER = b"0000644\0" + b"0000000\0" * 2
_TYPE_TO_PREFIX = (b"0" + bytes(100) + b"ustar\x0000").ljust(345 - 156, b"\0")
_NAME_AND_SIZE = struct.Struct(f"{_NAME}s24x11s").unpack_from
_DOT = ord(".")
_MISPLACED = "its members do not end where the index says"
#: Parts of a path that lead out of a directory, or that WebDataset takes for metadata.
_SPECIAL = re.compile(r"\.*|__.*__")


class Sample(NamedTuple):
    """The undecoded files of one sample."""

    key: str
    members: Mapping[str, bytes]
    """File contents by suffix."""


def valid_key(name: str) -> str:
    """Return a name as a key: a relative path that fits a header, with no dot in its last part.

    >>> valid_key("../cats/photo.1")
    'cats/photo_1'
    """
    *folders, stem = name.replace("\0", "_").split("/")
    folder = "/".join(part for part in folders if not _SPECIAL.fullmatch(part))
    folder = _last_bytes(folder, _PREFIX)
    folder = "/".join(part for part in folder.split("/") if not _SPECIAL.fullmatch(part))
    stem = _last_bytes(stem.replace(".", "_"), _STEM) or "_"
    return f"{folder}/{stem}" if folder else stem


def _last_bytes(text: str, most: int) -> str:
    return text.encode(errors="replace")[-most:].decode(errors="ignore")


def encode_sample(sample: Sample) -> bytes:
    """Return the headers and contents of a sample whose key is from `valid_key`.

    Raises:
        DataError: It has no member, or one that a ustar file cannot hold.
    """
    if not sample.members:
        raise DataError(f"sample {sample.key} has no value in any column; fill or remove it")
    folder, _, stem = sample.key.encode().rpartition(b"/")
    rest = _TYPE_TO_PREFIX + folder.ljust(BLOCK - 345, b"\0")
    pieces = []
    for suffix, content in sample.members.items():
        ending, size = suffix.encode(), len(content)
        if not 0 < len(ending) <= LONGEST_SUFFIX or b"/" in ending or size > _LARGEST:
            raise DataError(
                f"{sample.key}.{suffix} ({size} bytes) does not fit into a shard: a member must "
                f"be smaller than 8 GiB, and have a suffix of 1 to {LONGEST_SUFFIX} bytes without "
                "a slash"
            )
        name = (stem + b"." + ending).ljust(_NAME, b"\0")
        first = b"%s%s%011o\0%011o\0" % (name, _MODE_AND_OWNER, size, 0)
        checksum = _sum(first) + _sum(rest[: BLOCK // 2]) + _sum(rest[BLOCK // 2 :]) + 8 * ord(" ")
        pieces += [first, b"%06o\0 " % checksum, rest, content, bytes(-size % BLOCK)]
    return b"".join(pieces)


def _sum(data: bytes) -> int:
    """Return the sum of up to 256 bytes: Adler-32 holds it, and is faster than ``sum``."""
    return zlib.adler32(data, 0) & 0xFFFF


def decode_sample(data: bytes, begin: int = 0, end: int | None = None) -> Sample:
    """Decode the sample in ``data[begin:end]``; the inverse of `encode_sample`.

    Raises:
        ValueError: The bytes are not a valid sample.
    """
    end = len(data) if end is None else end
    members = {}
    stem = b""
    at = begin
    while at + BLOCK <= end:
        stem, suffix, size = _parse_header(data, at)
        at += BLOCK
        members[suffix] = data[at : at + size]
        at += size + -size % BLOCK
    if at != end or not members:
        raise ValueError(_MISPLACED)
    return Sample(_key(data, begin, stem), members)


def split_members(samples: Iterable[bytes], suffixes: Sequence[str]) -> dict[str, list[bytes]]:
    """Return the members of encoded samples by suffix; all must have ``suffixes``, in this order.

    Comparing names is faster than parsing them, as `decode_sample` does.

    Raises:
        ValueError: A sample has different members, or is invalid.
    """
    members: dict[str, list[bytes]] = {suffix: [] for suffix in suffixes}
    endings = [f".{suffix}\0".encode() for suffix in members]
    expected = [(x, len(x), own.append) for x, own in zip(endings, members.values(), strict=True)]
    for data in samples:
        at, dot = 0, data.find(_DOT)
        for ending, length, append in expected:
            begin = at + BLOCK
            end = begin + int(data[at + 124 : at + 135], 8)
            if end < begin or data[at + dot : at + dot + length] != ending or dot >= _NAME:
                raise ValueError("a sample has other members")
            append(data[begin:end])
            at = end + -end % BLOCK
        if at != len(data):
            raise ValueError(_MISPLACED)
    return members


def read_sample(read: Callable[[int, int], bytes], begin: int, end: int) -> Sample:
    """Read a sample member by member, which avoids copying large members.

    Args:
        read: Returns the bytes from one offset to another.

    Raises:
        ValueError: The bytes from ``begin`` to ``end`` are not a valid sample.
    """
    members = {}
    stem = b""
    header = b""
    at = begin
    while at + BLOCK <= end:
        header = read(at, at + BLOCK)
        stem, suffix, size = _parse_header(header, 0)
        at += BLOCK
        members[suffix] = read(at, min(at + size, end))
        at += size + -size % BLOCK
    if at != end or not members:
        raise ValueError(_MISPLACED)
    return Sample(_key(header, 0, stem), members)


def _parse_header(data: bytes, at: int) -> tuple[bytes, str, int]:
    """Return the name of a member before and after its first dot, and its size."""
    name, digits = _NAME_AND_SIZE(data, at)
    stem, _, suffix = name.partition(b"\0")[0].partition(b".")
    if (size := int(digits, 8)) < 0:
        raise ValueError("a member has a negative size")
    return stem, suffix.decode(), size


def _key(data: bytes, at: int, stem: bytes) -> str:
    if data[at + 345]:
        stem = data[at + 345 : at + 345 + _PREFIX].partition(b"\0")[0] + b"/" + stem
    return stem.decode()
