"""Zero-copy reading and writing of safetensors files.

A file is the length of its header (8 bytes, little-endian), the header in JSON, and the data of
all tensors without a gap. Source: https://huggingface.co/docs/safetensors, "Format".
"""

import functools
import json
import math
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpc_dl.checkpoint.format.files import PIECE, OpenFile, Written, write_durably
from hpc_dl.checkpoint.format.garbage import collection_paused
from hpc_dl.core.arrays import StoredTensor, type_named
from hpc_dl.errors import CheckpointError

Array = NDArray[Any]
Type = np.dtype[Any]

#: The names from `type_name`, by safetensors dtype.
TYPES = {
    "BOOL": "bool",
    "U8": "uint8",
    "I8": "int8",
    "U16": "uint16",
    "I16": "int16",
    "F16": "float16",
    "BF16": "bfloat16",
    "U32": "uint32",
    "I32": "int32",
    "F32": "float32",
    "U64": "uint64",
    "I64": "int64",
    "F64": "float64",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    "C64": "complex64",
    "F8_E4M3FNUZ": "float8_e4m3fnuz",
    "F8_E5M2FNUZ": "float8_e5m2fnuz",
}
_NAMES = {dtype: name for name, dtype in TYPES.items()}

#: Arrays of other types are stored as their bytes (U8, one dimension more); their type is in the
#: header's metadata, under this prefix and the array's name.
_TYPE_OF = "type of "
#: Stored and device tensors are copied in chunks of this many bytes.
PART_BYTES = 16 << 20
#: The library refuses longer headers.
_LONGEST_HEADER = 100_000_000
#: The errors of code that uses JSON with other types or values than it expects.
MALFORMED = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)
#: The limit of NumPy.
_MOST_DIMENSIONS = 64


@functools.lru_cache(256, typed=True)  # NumPy computes a name in Python.
def type_name(dtype: Type) -> str:
    """Return a name for a dtype that `type_of` can parse.

    >>> type_name(np.dtype(np.complex64)), type_name(np.dtype(">f4"))
    ('complex64', '>f4')
    """
    named = is_ml_dtype(dtype) or (dtype.isnative and dtype.kind in "biufc")
    return dtype.name if named else dtype.str


def has_safetensors_type(dtype: Type) -> bool:
    """Return whether an export can store a dtype as itself, rather than as bytes."""
    return type_name(dtype) in _NAMES


def is_ml_dtype(dtype: Type) -> bool:
    """Return whether a dtype comes from ml_dtypes, such as bfloat16."""
    return dtype.isbuiltin == 2


@functools.lru_cache(256)
def type_of(name: str) -> Type:
    """Return the dtype for a name from `type_name`.

    Raises:
        ValueError: There is none, or it has objects, fields or a shape.
    """
    try:
        dtype = type_named(name)
    except (TypeError, SyntaxError) as error:  # NumPy evaluates the shape in "(2,)f4".
        raise ValueError(f"{name!r} is not a dtype of NumPy or ml_dtypes") from error
    if dtype.hasobject or dtype.fields is not None or dtype.shape:
        raise ValueError(f"{name!r} is not a numeric dtype")
    return dtype


def bytes_of(array: Array) -> memoryview:
    """Return an array's bytes in C order, copying only if it is not contiguous."""
    return np.asarray(array).ravel().view(np.uint8).data


class ChunkedTensor(NamedTuple):
    """A tensor whose bytes are not in one array."""

    dtype: Type
    shape: tuple[int, ...]
    chunks: Callable[[], Iterator[Array]]
    """Yields the bytes in row-major order."""


def write_tensors(
    path: Path,
    tensors: Mapping[str, Array | StoredTensor | ChunkedTensor],
    metadata: Mapping[str, str],
) -> Written:
    """Write tensors durably to one safetensors file.

    Args:
        tensors: Tensors by name, of any dtype but objects and records. A `StoredTensor` is streamed
            in chunks.
        metadata: Strings for the header.

    Raises:
        CheckpointError: The file cannot be written, or its header would be too long.
    """
    return write_durably(path, lambda: encode_tensors(str(path), tensors, metadata))


def encode_tensors(
    what: str,
    tensors: Mapping[str, Array | StoredTensor | ChunkedTensor],
    metadata: Mapping[str, str],
) -> Iterator[bytes | memoryview]:
    """Return the chunks of the file that `write_tensors` writes; errors call it ``what``."""
    # With the widest types first, each array is aligned for its type.
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    texts, header, end = dict(metadata), {}, 0
    for name in names:
        array = tensors[name]
        shape, stored = array.shape, _NAMES.get(type_name(array.dtype))
        if stored is None:
            texts[_TYPE_OF + name] = type_name(array.dtype)
            shape, stored = (*shape, array.dtype.itemsize), "U8"
        begin, end = end, end + math.prod(array.shape) * array.dtype.itemsize
        header[name] = {"dtype": stored, "shape": shape, "data_offsets": (begin, end)}
    text = json.dumps({"__metadata__": texts, **header}, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    if len(text) > _LONGEST_HEADER:
        raise CheckpointError(
            f"{what} would need a header of {len(text) / 1e6:.0f} MB, but safetensors allows at "
            f"most {_LONGEST_HEADER / 1e6:.0f} MB; store long lists of numbers as arrays"
        )

    def chunks() -> Iterator[bytes | memoryview]:
        yield len(text).to_bytes(8, "little") + text
        for name in names:
            tensor = tensors[name]
            if isinstance(tensor, np.ndarray):
                yield bytes_of(tensor)
            else:
                yield from map(bytes_of, _parts(tensor))

    return chunks()


def _parts(tensor: StoredTensor | ChunkedTensor) -> Iterator[Array]:
    """Yield a tensor in C order, in chunks of bounded size."""
    if isinstance(tensor, ChunkedTensor):
        yield from tensor.chunks()
    else:
        for offsets, shape in _boxes(tensor.shape, PART_BYTES // tensor.dtype.itemsize):
            yield tensor.read(offsets, shape)


def _boxes(
    shape: tuple[int, ...], longest: int
) -> Iterator[tuple[tuple[int, ...], tuple[int, ...]]]:
    """Split a tensor into consecutive boxes of at most ``longest`` elements.

    >>> list(_boxes((3, 2), 4))
    [((0, 0), (2, 2)), ((2, 0), (1, 2))]
    """
    row = math.prod(shape[1:])
    if not shape or row * shape[0] <= longest:
        yield (0,) * len(shape), shape
    elif row <= longest:
        for first in range(0, shape[0], longest // row):
            length = min(longest // row, shape[0] - first)
            yield (first, *(0 for _ in shape[1:])), (length, *shape[1:])
    else:
        for first in range(shape[0]):
            for offsets, inner in _boxes(shape[1:], longest):
                yield (first, *offsets), (1, *inner)


class TensorLocation(NamedTuple):
    """The position of an array in a file, from byte ``begin`` on."""

    dtype: Type
    shape: tuple[int, ...]
    begin: int
    nbytes: int


class TensorFile:
    """A safetensors file that is open for reading. Its header is validated first.

    Args:
        span: The byte range of ``path`` to treat as the file. Defaults to all of it.

    Attributes:
        locations: The file's arrays, by name.
        metadata: The header's strings.

    Raises:
        CheckpointError: The file is unreadable or corrupt.
    """

    def __init__(self, path: Path, span: range | None = None):
        self._path, self._span, self._file = path, span, OpenFile(path)
        try:
            self.locations, self.metadata = self._header()
        except BaseException:
            self.close()
            raise

    def read(self, name: str) -> Array:
        """Read a tensor into a new array."""
        location = self.location(name)
        array = np.empty(location.shape, location.dtype)
        self.read_into(name, array)
        return array

    def read_into(self, name: str, array: Array) -> None:
        """Fill a contiguous ``array`` of the same length in bytes and any shape."""
        location = self.location(name)
        if array.nbytes != location.nbytes:
            raise self.damaged(f"{name!r} has {location.nbytes} bytes instead of {array.nbytes}")
        self._fill(array.reshape(-1).view(np.uint8).data, location.begin)

    def read_elements(self, name: str, first: int, array: Array) -> None:
        """Fill a flat ``array`` of the tensor's type with its elements from ``first`` on."""
        location = self.location(name)
        begin = first * array.itemsize
        if begin + array.nbytes > location.nbytes:
            raise self.damaged(f"{name!r} has only {location.nbytes} bytes")
        self._fill(array.view(np.uint8).data, location.begin + begin)

    def location(self, name: str) -> TensorLocation:
        """Return the location of an array, or raise if it is missing."""
        if name not in self.locations:
            raise self.damaged(f"it lacks {name!r}")
        return self.locations[name]

    def digest(self) -> Written:
        """Return the length and hash of the file, without reopening it."""
        digest, buffer = xxhash.xxh3_128(), memoryview(bytearray(min(PIECE, self._size)))
        for begin in range(0, self._size, PIECE):
            piece = buffer[: self._size - begin]
            self._fill(piece, begin)
            digest.update(piece)
        return Written(self._size, digest.hexdigest())

    def _fill(self, target: memoryview, begin: int) -> None:
        begin += 0 if self._span is None else self._span.start
        if self._file.read_at(target, begin) < len(target):
            raise self.damaged("it is truncated")

    @collection_paused()
    def _header(self) -> tuple[dict[str, TensorLocation], dict[str, str]]:
        size = self._file.size() if self._span is None else len(self._span)
        self._size = size
        first = bytearray(8)
        self._fill(memoryview(first), 0)
        length = int.from_bytes(first, "little")
        if length > min(size - 8, _LONGEST_HEADER):
            raise self.damaged(f"its header cannot be {length} bytes long")
        text = bytearray(length)
        self._fill(memoryview(text), 8)
        try:
            header = json.loads(text.decode())
            metadata = {
                str(key): str(value) for key, value in header.pop("__metadata__", {}).items()
            }
            locations = _locations(header, metadata, 8 + length)
        except MALFORMED as error:
            raise self.damaged(f"its header is inconsistent ({error})") from error
        end = 8 + length
        for location in sorted(locations.values(), key=operator.attrgetter("begin", "nbytes")):
            if location.begin != end:
                raise self.damaged("its tensors overlap, or leave gaps")
            end += location.nbytes
        if end != size:
            raise self.damaged(f"it has {size} bytes instead of {end}")
        return locations, metadata

    def damaged(self, why: str) -> CheckpointError:
        """Return the error for a damaged file."""
        return CheckpointError(f"{self._path} is damaged: {why}; restore an older checkpoint")

    def close(self) -> None:
        """Close the file. A second call does nothing."""
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def check_sizes(numbers: Iterable[object]) -> None:
    """Raise ``ValueError`` unless all values are sizes or offsets, of which two add up in int64."""
    if not all(type(number) is int and 0 <= number < 2**62 for number in numbers):
        raise ValueError("a size is not a number")


def check_shape(shape: Sequence[int], dtype: Type) -> None:
    """Raise ``ValueError`` unless NumPy can represent an array of this shape."""
    if len(shape) > _MOST_DIMENSIONS:
        raise ValueError(f"a shape has {len(shape)} dimensions")
    check_sizes(shape)
    # NumPy limits the product of the nonzero dimensions even for an empty array.
    if math.prod(number for number in shape if number) * max(1, dtype.itemsize) >= 2**63:
        raise ValueError(f"{shape} is too large")


def _locations(
    header: Mapping[str, Any], metadata: Mapping[str, str], data: int
) -> dict[str, TensorLocation]:
    """Validate a header's entries, whose data begins at ``data``; raises one of `MALFORMED`."""
    # Thousands of tensors have only a few dtypes and shapes.
    describe = functools.cache(_describe)
    locations = {}
    for name, entry in header.items():
        dtype, shape, nbytes = describe(
            entry["dtype"], tuple(entry["shape"]), metadata.get(_TYPE_OF + name)
        )
        begin, end = entry["data_offsets"]
        if type(begin) is not int or type(end) is not int or begin < 0:
            raise ValueError("a size is not a number")
        if nbytes != end - begin:
            raise ValueError(f"{shape} and {dtype} do not fit {end - begin} bytes")
        locations[name] = TensorLocation(dtype, shape, data + begin, nbytes)
    return locations


def _describe(
    stored: str, shape: tuple[int, ...], true_type: str | None
) -> tuple[Type, tuple[int, ...], int]:
    """Return the dtype, the shape and the bytes of an entry in a header."""
    dtype = type_named(TYPES[stored])
    check_shape(shape, dtype)
    nbytes = math.prod(shape) * dtype.itemsize
    if true_type is not None:
        dtype = type_of(true_type)
        if stored != "U8" or shape[-1:] != (dtype.itemsize,):
            raise ValueError(f"{shape} cannot be {dtype}")
        shape = shape[:-1]
    return dtype, shape, nbytes
