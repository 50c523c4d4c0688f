"""Lazy reading of a checkpoint's tensors: only the bytes of the requested box are read."""

import math
import weakref
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.checkpoint.format.containers import items_of, map_values
from hpc_dl.checkpoint.format.garbage import collection_paused
from hpc_dl.checkpoint.format.layouts import TensorComponents, c_strides
from hpc_dl.checkpoint.format.manifest import Manifest
from hpc_dl.checkpoint.format.shards import OWN, open_shard, part_name, piece_name, read_structure
from hpc_dl.checkpoint.format.tensors import Array, TensorFile, Type, type_of
from hpc_dl.checkpoint.format.tree import Flat, tensor_of, tensor_paths, unflatten
from hpc_dl.core.arrays import TensorShard
from hpc_dl.core.arrays.layout import ALIGNMENT
from hpc_dl.errors import CheckpointError

#: The default number of files to keep open.
OPEN_FILES = 32
#: The largest range to read at once when a strided block is picked from it.
SPAN_BYTES = 8 << 20
#: Below this length, reading the gaps between rows is faster than skipping them.
SHORT_SPAN_BYTES = 1 << 16


class FileRange(NamedTuple):
    """The elements of a box that one file stores, starting at ``first``."""

    file: int
    name: str
    first: int
    elements: int


class Box(NamedTuple):
    """A stored block of a tensor, as consecutive ranges in C order."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]
    segments: Sequence[FileRange]


class WantedBox(NamedTuple):
    """A box of a stored tensor that this rank is going to read."""

    tensor: "TensorInFiles"
    offsets: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def key(self) -> tuple[Any, ...]:
        """Identifies the box on every rank."""
        return *self.tensor.key, self.offsets, self.shape


def _do_nothing() -> None:
    pass


class PendingRead(NamedTuple):
    """Fill the flat ``target`` from element ``first`` of an entry in a file, then call ``then``."""

    file: int
    name: str
    first: int
    target: Array
    then: Callable[[], object] = _do_nothing


class CheckpointFiles:
    """The files of a checkpoint, opened on demand and kept in an LRU cache."""

    def __init__(self, folder: Path, manifest: Manifest):
        self.manifest = manifest
        self._folder = folder
        self._open: OrderedDict[int, TensorFile] = OrderedDict()
        self.max_open = OPEN_FILES
        self.prefetched: dict[tuple[Any, ...], list[Array]] = {}
        """The boxes that the ranks have read collectively, once for each expected read."""
        self.headers: dict[tuple[str, int], tuple[Type, tuple[int, ...]]] = {}
        """The dtype and shape of per-rank tensors by path and rank, which saves opening a file."""
        weakref.finalize(self, _close, self._open)

    def file(self, number: int) -> TensorFile:
        """Return an open shard, which the next call may close."""
        if number not in self._open:
            if len(self._open) >= self.max_open:
                self._open.popitem(last=False)[1].close()
            self._open[number] = open_shard(self._folder, self.manifest, number)
        self._open.move_to_end(number)
        return self._open[number]

    @collection_paused()
    def state(self, rank: int) -> Any:
        """Return the nested state of a rank that saved, with a `TensorInFiles` for each tensor."""
        what = f"the state in {self._folder / self.manifest.files[rank].name}"
        return unflatten(read_structure(self.file(rank)), _Tensors(self, rank), what=what)

    @collection_paused()
    def union(self) -> Any:
        """Return the nested state with the entries of all ranks, or None if all have the same."""
        what = f"the state in the manifest of {self._folder}"
        return unflatten(self.manifest.union, _Tensors(self, 0), what=what)

    def tensors(self) -> dict[tuple[str, ...], tuple[str, "TensorInFiles"]]:
        """Return the path and the tensor at each position in the union of the ranks' states.

        A per-rank tensor comes from the lowest rank that has it.
        """
        union = self.manifest.union
        structure = read_structure(self.file(0)) if union is None else union
        found = {}
        for place, key in tensor_paths(structure):
            path, rank = key if isinstance(key, list) else (key, 0)
            found[place] = path, self.tensor(path, rank)
        return found

    def tensor(self, path: str, rank: int) -> "TensorInFiles":
        """Return the tensor at a path in the state of a rank."""
        manifest = self.manifest
        if path in manifest.divided:
            dtype, shape, table = manifest.divided[path]

            def parts(offsets: Sequence[int], lengths: Sequence[int]) -> list[Box]:
                return [
                    Box(
                        at, own, [FileRange(p.file, part_name(path, at, p), *p[1:]) for p in pieces]
                    )
                    for at, own, pieces in table.overlapping(offsets, lengths)
                ]

            return TensorInFiles(
                shape, type_of(dtype), parts, self, "array", len(table) > 1, (path, 0)
            )
        if path in manifest.equal:
            record = manifest.equal[path]

            def whole(*_: object) -> list[Box]:
                pieces = [
                    FileRange(p.file, piece_name(path, record, p), *p[1:]) for p in record.pieces
                ]
                return [_whole(record.shape, pieces)]

            return TensorInFiles(record.shape, type_of(record.dtype), whole, self, key=(path, 0))
        key = path, rank
        own_type, shape = self.headers.get(key) or self.file(rank).location(OWN + path)[:2]
        elements = math.prod(shape)
        box = _whole(shape, [FileRange(rank, OWN + path, 0, elements)] if elements else [])
        return TensorInFiles(shape, own_type, lambda *_: [box], self, key=key)


def read_states(
    folder: Path, manifest: Manifest, ranks: Sequence[int], paths: Container[str] | None = None
) -> list[Flat]:
    """Read the states of ranks with different or sharded tensors, assembling the full tensors.

    Args:
        paths: The tensors to read, or None for all.
    """
    files, shared = CheckpointFiles(folder, manifest), dict[str, Array]()
    states = []
    for rank in ranks:
        structure, tensors = read_structure(files.file(rank)), dict[str, Array]()
        for _, path in tensor_paths(structure):
            if paths is None or path in paths:
                is_own = path not in manifest.equal and path not in manifest.divided
                found = tensors if is_own else shared
                if path not in found:
                    found[path] = files.tensor(path, rank).read()
                tensors[path] = found[path]
        states.append(Flat(structure, tensors))
    return states


def _whole(shape: tuple[int, ...], segments: Sequence[FileRange]) -> Box:
    return Box((0,) * len(shape), shape, segments)


def _close(files: "OrderedDict[int, TensorFile]") -> None:
    for file in files.values():
        file.close()


class _Tensors(Mapping[Any, "TensorInFiles"]):
    """The tensors of one rank by path; those of others by path and rank."""

    def __init__(self, files: CheckpointFiles, rank: int):
        self._files = files
        self._rank = rank

    def __getitem__(self, key: str | tuple[str, int]) -> "TensorInFiles":
        path, rank = key if isinstance(key, tuple) else (key, self._rank)
        return self._files.tensor(path, rank)

    def __iter__(self) -> Iterator[Any]:
        return (path for _, path in tensor_paths(read_structure(self._files.file(self._rank))))

    def __len__(self) -> int:
        return sum(1 for _ in self)


# It is neither frozen nor derived from the protocol: both slow down every use of every tensor.
@dataclass(eq=False, slots=True)
class TensorInFiles:
    """A `StoredTensor` that reads the requested box from a checkpoint's files."""

    shape: tuple[int, ...]
    dtype: Type
    boxes: Callable[[Sequence[int], Sequence[int]], Sequence[Box]]
    """Returns at least the boxes that overlap the one with the given offsets and shape."""
    files: CheckpointFiles
    kind: str = "array"
    is_divided: bool = False
    """Whether it was saved sharded."""
    key: tuple[str, int] = ("", 0)
    """The tensor's path, and the rank that saved it unless it is replicated or sharded."""
    strides: tuple[int, ...] | None = None
    """The strides that `restore` gives it, if it was not in C order. The files always are."""

    def of_kind(self, kind: str, strides: tuple[int, ...] | None = None) -> "TensorInFiles":
        """Return a copy that is restored as ``kind``, "array" or "torch", with these strides."""
        return TensorInFiles(
            self.shape, self.dtype, self.boxes, self.files, kind, self.is_divided, self.key, strides
        )

    def allocate(self, shape: tuple[int, ...]) -> Array:
        """Return an array for a block. For torch, it is aligned as torch's own tensors are."""
        if self.kind != "torch":
            return np.empty(shape, self.dtype)
        memory = np.empty(math.prod(shape) * self.dtype.itemsize + ALIGNMENT, np.uint8)
        return np.ndarray(shape, self.dtype, memory, -memory.ctypes.data % ALIGNMENT)

    def restore(self) -> Any:
        """Read the full tensor, as the type that was saved."""
        return tensor_of(self.kind, self.read(), self.strides)

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> Array:
        """Read the block at ``offsets`` into a new array; by default the full tensor."""
        begin = tuple(offsets) if offsets is not None else (0,) * len(self.shape)
        lengths = tuple(shape) if shape is not None else self.shape
        is_whole = offsets is None and shape is None
        if not is_whole and not _is_inside(begin, lengths, self.shape):
            raise CheckpointError(
                f"a block of shape {list(lengths)} at offsets {list(begin)} is out of bounds for "
                f"a tensor of shape {list(self.shape)}"
            )
        prefetched = self.files.prefetched
        if prefetched and (expected := prefetched.get(WantedBox(self, begin, lengths).key)):
            result = expected.pop()
            return result.copy() if expected else result
        result = self.allocate(lengths)
        boxes = self.boxes(begin, lengths) if is_whole and not self.is_divided else ()
        if len(boxes) == 1 and boxes[0].shape == lengths:  # Most tensors need no plan.
            elements = result.reshape(-1)
            for file, name, first, count in boxes[0].segments:
                self.files.file(file).read_elements(name, 0, elements[first : first + count])
            return result
        for file, name, first, target, then in self.plan_reads(begin, result):
            self.files.file(file).read_elements(name, first, target)
            then()
        return result

    def plan_reads(self, begin: Sequence[int], result: Array) -> Iterator[PendingRead]:
        """Yield the reads that, done in order, fill ``result`` with the box at ``begin``."""
        lengths = result.shape
        for box in self.boxes(begin, lengths):
            if box.shape == lengths and box.offsets == begin and result.flags.c_contiguous:
                yield from _plan_range(box, 0, result.reshape(-1))
                continue
            low = [max(a, b) for a, b in zip(begin, box.offsets, strict=True)]
            high = [
                min(a + n, b + m)
                for a, n, b, m in zip(begin, lengths, box.offsets, box.shape, strict=True)
            ]
            if all(a < b for a, b in zip(low, high, strict=True)):
                pairs = zip(low, high, begin, strict=True)
                inner = tuple(slice(a - first, b - first) for a, b, first in pairs)
                target = result[inner] if inner else result  # not a number, but an array
                start = [a - b for a, b in zip(low, box.offsets, strict=True)]
                yield from self._plan_box(box, start, target)

    def _plan_box(self, box: Box, start: Sequence[int], target: Array) -> Iterator[PendingRead]:
        """Yield the reads that fill ``target`` with the block at ``start`` in a stored box."""
        steps = c_strides(tuple(box.shape))
        first = sum(at * step for at, step in zip(start, steps, strict=True))
        ends = ((n - 1) * step for n, step in zip(target.shape, steps, strict=True))
        span = 1 + sum(ends)
        nbytes = span * target.itemsize
        if span == target.size and target.flags.c_contiguous:
            yield from _plan_range(box, first, target.reshape(-1))
        elif nbytes <= SHORT_SPAN_BYTES or (nbytes <= SPAN_BYTES and span <= 2 * target.size):
            found = np.empty(span, self.dtype)
            strides = tuple(step * target.itemsize for step in steps)
            block = np.ndarray(target.shape, self.dtype, found, 0, strides)
            *reads, last = _plan_range(box, first, found)
            yield from reads
            yield last._replace(then=lambda: np.copyto(target, block))
        else:
            axis = next(axis for axis, length in enumerate(target.shape) if length > 1)
            middle = target.shape[axis] // 2
            low, high = np.split(target, [middle], axis)
            yield from self._plan_box(box, start, low)
            after = list(start)
            after[axis] += middle
            yield from self._plan_box(box, after, high)


def _is_inside(offsets: Sequence[int], lengths: Sequence[int], shape: Sequence[int]) -> bool:
    return len(offsets) == len(shape) and all(
        0 <= first <= first + length <= whole
        for first, length, whole in zip(offsets, lengths, shape, strict=True)
    )


def _plan_range(box: Box, first: int, target: Array) -> Iterator[PendingRead]:
    """Yield the reads that fill the flat ``target`` from element ``first`` of a stored box."""
    for file, name, begin, elements in box.segments:
        low, high = max(first, begin), min(first + len(target), begin + elements)
        if low < high:
            yield PendingRead(file, name, low - begin, target[low - first : high - first])


def full_boxes(state: Any) -> Iterator[WantedBox]:
    """Yield a box for each stored tensor in a nested state, covering all of it."""
    if isinstance(state, TensorInFiles):
        yield WantedBox(state, (0,) * len(state.shape), state.shape)
    elif isinstance(state, TensorComponents):
        yield from full_boxes(state.components)
    else:
        for _, value in items_of(state) or ():
            yield from full_boxes(value)


def matching_boxes(saved: Any, own: Any) -> Iterator[WantedBox]:
    """Yield the boxes of a saved state that correspond to this rank's current state, ``own``."""
    if isinstance(own, TensorShard):
        shape = tuple(map(int, own.values.shape))
        if isinstance(saved, TensorInFiles) and saved.shape == tuple(own.shape):
            yield WantedBox(saved, tuple(map(int, own.offsets)), shape)
    elif isinstance(own, dict) and isinstance(saved, dict):
        for key in own.keys() & saved.keys():
            yield from matching_boxes(saved[key], own[key])
    elif isinstance(own, list | tuple) and isinstance(saved, list | tuple):
        for pair in zip(saved, own, strict=False):
            yield from matching_boxes(*pair)
    elif own is not None:
        yield from full_boxes(saved)


def restored(state: Any, by_path: bool = False) -> Any:
    """Read all tensors of a nested state, each placeholder once or, with ``by_path``, each path."""
    made: dict[Any, Any] = {}

    def read(node: Any) -> Any:
        if type(node) is int:
            return node
        if isinstance(node, TensorInFiles):
            key = (id(node.files), node.key) if by_path else id(node)
            if key not in made:
                made[key] = node.restore()
            return made[key]
        if isinstance(node, TensorComponents):
            return replace(node, components=read(node.components)).assemble()
        return map_values(read, node)

    try:
        return read(state)
    finally:
        made.clear()  # `read` refers to itself, so it would keep the tensors until a collection.
