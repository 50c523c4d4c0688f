"""Shard files, one per rank.

A shard holds the rank's own tensors, and its pieces of the replicated and sharded ones.
"""

import json
import math
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpc_dl.checkpoint.format.manifest import FilePiece, FileRecord, Manifest, TensorRecord
from hpc_dl.checkpoint.format.tensors import (
    Array,
    ChunkedTensor,
    TensorFile,
    Type,
    encode_tensors,
    type_name,
    type_of,
    write_tensors,
)
from hpc_dl.checkpoint.format.tree import Flat, Json, parse_structure
from hpc_dl.checkpoint.saving.snapshot import DeviceTensor

#: Smaller tensors are not split among writers.
SMALL = 1 << 16
#: Name prefixes in a shard: per-rank tensors, replicated tensors, and pieces of replicated ones.
OWN = "own/"
EQUAL = "equal/"
CUT = "cut/"
#: The name prefix of pieces of sharded tensors.
PART = "part/"
#: Key of the file's header for the structure of the rank's state.
STRUCTURE = "structure"


def shard_name(rank: int, size: int) -> str:
    """Return the name of the file that a rank writes."""
    return f"shard-{rank:05d}-of-{size:05d}.safetensors"


def piece_name(path: str, record: TensorRecord, piece: FilePiece) -> str:
    """Return the name of a replicated tensor's piece in its file."""
    return EQUAL + path if len(record.pieces) == 1 else f"{CUT}{path}@{piece.first}"


def part_name(path: str, offsets: Sequence[int], piece: FilePiece) -> str:
    """Return the name of a sharded tensor's piece in its file."""
    return f"{PART}{path}@{','.join(map(str, offsets))}:{piece.first}"


def divide[K](
    tensors: Mapping[K, tuple[Type, tuple[int, ...]]], size: int
) -> dict[K, TensorRecord]:
    """Split replicated tensors into pieces, so that all ranks write about the same number of bytes.

    Args:
        tensors: The dtype and shape by key, in the same order on all ranks.
        size: The number of ranks.

    Returns:
        The pieces of each tensor. An empty tensor has none.
    """
    lengths = {path: math.prod(shape) * dtype.itemsize for path, (dtype, shape) in tensors.items()}
    total, begin, records = sum(lengths.values()), 0, {}
    for path, (dtype, shape) in tensors.items():
        length = lengths[path]
        if length >= SMALL:
            writers = range(begin * size // total, (begin + length - 1) * size // total + 1)
        else:
            middle = (begin + length // 2) * size // max(total, 1)
            writers = range(middle, middle + 1 if length > 0 else middle)
        # The share of rank r begins at byte total * r / size of all.
        edges = [(total * rank // size - begin) // dtype.itemsize for rank in writers[1:]]
        edges = [0, *edges, math.prod(shape)]
        pieces = (
            FilePiece(rank, first, end - first)
            for rank, first, end in zip(writers, edges, edges[1:], strict=False)
            if end > first
        )
        records[path] = TensorRecord(type_name(dtype), tuple(shape), tuple(pieces))
        begin += length
    return records


class WriteAssignment(NamedTuple):
    """One rank's share of writing the replicated and sharded tensors."""

    equal: Container[str]
    """The paths of the replicated tensors."""
    offsets: Mapping[str, Sequence[int]]
    """The position of this rank's box of each sharded tensor."""
    pieces: Mapping[str, tuple[int, int]]
    """The first element and the length of the piece that it writes of a tensor or box, if any."""


def pieces_to_write(flat: Flat, assignment: WriteAssignment) -> dict[str, Array | DeviceTensor]:
    """Return the tensors that a rank writes, by their names in its file."""
    arrays = {}
    for path, array in flat.tensors.items():
        if path in assignment.pieces:
            first, elements = assignment.pieces[path]
            is_whole = elements == math.prod(array.shape)
            if path in assignment.offsets:
                name = part_name(path, assignment.offsets[path], FilePiece(0, first, elements))
            else:
                name = EQUAL + path if is_whole else f"{CUT}{path}@{first}"
            arrays[name] = array if is_whole else _elements(array, first, elements)
        elif path not in assignment.equal and path not in assignment.offsets:
            arrays[OWN + path] = array
    return arrays


def _elements(array: Array | DeviceTensor, first: int, count: int) -> Array | DeviceTensor:
    if isinstance(array, DeviceTensor):
        return array.piece(first, count)
    return array.reshape(-1)[first : first + count]


def encode_shard(structure: Json, arrays: Mapping[str, Array | ChunkedTensor]) -> bytes:
    """Return the content of the file that `write_shard` would write."""
    chunks = encode_tensors("a shard", arrays, {STRUCTURE: json.dumps(structure)})
    return b"".join(map(bytes, chunks))


def open_shard(folder: Path, manifest: Manifest, rank: int) -> TensorFile:
    """Open the shard of a rank, which may be in a pack."""
    return TensorFile(folder / manifest.files[rank].name, manifest.span(rank))


def write_shard(
    folder: Path, rank: int, size: int, structure: Json, arrays: Mapping[str, Array | ChunkedTensor]
) -> FileRecord:
    """Write one rank's shard, with ``structure`` from `flatten` and the `pieces_to_write`.

    Raises:
        CheckpointError: The file cannot be written.
    """
    name = shard_name(rank, size)
    written = write_tensors(folder / name, arrays, {STRUCTURE: json.dumps(structure)})
    return FileRecord(name, written.bytes, written.xxh3)


def read_shards(
    folder: Path, manifest: Manifest, ranks: Sequence[int], paths: Container[str] | None = None
) -> list[Flat]:
    """Read the states of some saved ranks; replicated tensors are read once.

    Args:
        paths: The tensors to read, or None for all.

    Raises:
        CheckpointError: A file is missing or corrupt.
    """
    shared = allocate_shared(manifest, paths)
    pieces = pieces_by_file(shared, manifest)
    states = {}
    for number in sorted({*pieces, *ranks}):
        with open_shard(folder, manifest, number) as file:
            for name, target in pieces.get(number, []):
                file.read_into(name, target)
            if number in ranks:
                flat = read_own(file, paths)
                states[number] = Flat(flat.structure, {**shared, **flat.tensors})
    return [states[rank] for rank in ranks]


def allocate_shared(manifest: Manifest, paths: Container[str] | None = None) -> dict[str, Array]:
    """Allocate arrays for the replicated tensors, or only for those in ``paths``."""
    return {
        path: np.empty(record.shape, type_of(record.dtype))
        for path, record in manifest.equal.items()
        if paths is None or path in paths
    }


def pieces_by_file(
    shared: Mapping[str, Array], manifest: Manifest
) -> dict[int, list[tuple[str, Array]]]:
    """Return, by file number, the name and the target array of each piece of ``shared``."""
    pieces: dict[int, list[tuple[str, Array]]] = {}
    for path, array in shared.items():
        record = manifest.equal[path]
        for piece in record.pieces:
            target = array.reshape(-1)[piece.first : piece.first + piece.elements]
            pieces.setdefault(piece.file, []).append((piece_name(path, record, piece), target))
    return pieces


def read_own(file: TensorFile, paths: Container[str] | None = None) -> Flat:
    """Read the structure and the per-rank tensors of a shard."""
    own = {
        name.removeprefix(OWN): file.read(name)
        for name in file.locations
        if name.startswith(OWN) and (paths is None or name.removeprefix(OWN) in paths)
    }
    return Flat(read_structure(file), own)


def read_structure(file: TensorFile) -> Json:
    """Read the structure of the state of the rank that wrote a file."""
    try:
        return parse_structure(file.metadata[STRUCTURE])
    except (KeyError, ValueError, RecursionError) as error:
        raise file.damaged("its header lacks the structure of the state") from error
