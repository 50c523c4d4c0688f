"""Tensors in the files of a checkpoint, of which only the parts that are needed are read."""

import weakref
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.checkpoint.manifest import Manifest
from hpc_dl.checkpoint.shards import OWN, open_shard, part_name, piece_name, read_structure
from hpc_dl.checkpoint.tensors import Array, TensorFile, Type, type_of
from hpc_dl.checkpoint.tree import Flat, tensor_of, tensor_paths, unflatten
from hpc_dl.core.arrays import StoredTensor, read_box
from hpc_dl.errors import CheckpointError

#: So many files stay open.
OPEN_FILES = 32
#: At most so many bytes are read at a time where a part is picked from them.
SPAN_BYTES = 8 << 20
#: Below this length it is faster to read what lies between two rows than to skip it.
SHORT_SPAN_BYTES = 1 << 16


class Segment(NamedTuple):
    """Elements of a box that lie in one file, from ``first`` on."""

    file: int
    name: str
    first: int
    elements: int


class Box(NamedTuple):
    """A part of a tensor, in C order; its segments follow each other."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]
    segments: Sequence[Segment]


class CheckpointFiles:
    """Opens the files of a checkpoint when something is read from them."""

    def __init__(self, folder: Path, manifest: Manifest):
        """Prepare to read the checkpoint in ``folder``."""
        self.manifest, self._folder = manifest, folder
        self._open: OrderedDict[int, TensorFile] = OrderedDict()
        self.in_memory: dict[str, Array] = {}
        """Replicated tensors that the ranks have read together, by path."""
        weakref.finalize(self, _close, self._open)

    def file(self, number: int) -> TensorFile:
        """Return a file; it may be closed when another is asked for."""
        if number not in self._open:
            if len(self._open) >= OPEN_FILES:
                self._open.popitem(last=False)[1].close()
            self._open[number] = open_shard(self._folder, self.manifest, number)
        self._open.move_to_end(number)
        return self._open[number]

    def state(self, rank: int) -> Any:
        """Return the nested state of a rank that saved, with a `TensorInFiles` for each tensor."""
        return unflatten(read_structure(self.file(rank)), _Tensors(self, rank))

    def union(self) -> Any:
        """Return the nested state with the entries of all ranks; None: all have the same."""
        return unflatten(self.manifest.union, _Tensors(self, 0))

    def tensors(self) -> dict[tuple[str, ...], tuple[str, "TensorInFiles"]]:
        """Return the path and the tensor at each place in the state of all ranks.

        Where ranks have different numbers, these are those of the first that has any.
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
                    Box(at, own, [Segment(p.file, part_name(path, at, p), *p[1:]) for p in pieces])
                    for at, own, pieces in table.overlapping(offsets, lengths)
                ]

            return TensorInFiles(shape, type_of(dtype), parts, self, is_divided=len(table) > 1)
        if path in manifest.equal:
            record = manifest.equal[path]

            def whole(*_: object) -> list[Box]:
                pieces = [
                    Segment(p.file, piece_name(path, record, p), *p[1:]) for p in record.pieces
                ]
                return [_whole(record.shape, pieces)]

            loaded = self.in_memory.get(path)
            return TensorInFiles(record.shape, type_of(record.dtype), whole, self, loaded=loaded)
        found = self.file(rank).location(OWN + path)
        elements = found.nbytes // found.dtype.itemsize
        box = _whole(found.shape, [Segment(rank, OWN + path, 0, elements)] if elements else [])
        return TensorInFiles(found.shape, found.dtype, lambda *_: [box], self)


def read_states(
    folder: Path, manifest: Manifest, ranks: Sequence[int], paths: Container[str] | None = None
) -> list[Flat]:
    """Read the states of ranks that had different tensors, or parts of them; these are made whole.

    Args:
        folder: the checkpoint's.
        manifest: that of the checkpoint.
        ranks: numbers of ranks that saved.
        paths: of the tensors to read; None: all.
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


def _whole(shape: tuple[int, ...], segments: Sequence[Segment]) -> Box:
    return Box((0,) * len(shape), shape, segments)


def _close(files: "OrderedDict[int, TensorFile]") -> None:
    for file in files.values():
        file.close()


class _Tensors(Mapping[Any, "TensorInFiles"]):
    """The tensors of one rank by path; those of others by path and rank."""

    def __init__(self, files: CheckpointFiles, rank: int):
        self._files, self._rank = files, rank

    def __getitem__(self, key: str | tuple[str, int]) -> "TensorInFiles":
        path, rank = key if isinstance(key, tuple) else (key, self._rank)
        return self._files.tensor(path, rank)

    def __iter__(self) -> Iterator[Any]:
        return (path for _, path in tensor_paths(read_structure(self._files.file(self._rank))))

    def __len__(self) -> int:
        return sum(1 for _ in self)


@dataclass(frozen=True, eq=False)
class TensorInFiles(StoredTensor):
    """A `StoredTensor`: reads those bytes from the files that a part consists of."""

    shape: tuple[int, ...]
    dtype: Type
    boxes: Callable[[Sequence[int], Sequence[int]], Sequence[Box]]
    """Returns at least the boxes that overlap the one with the given offsets and shape."""
    files: CheckpointFiles
    kind: str = "array"
    is_divided: bool = False
    """Whether ranks had parts of it."""
    loaded: Array | None = None
    """The whole tensor, if it has been read already."""

    def of_kind(self, kind: str) -> "TensorInFiles":
        """Return the same, to be restored as an "array" or as a tensor of "torch"."""
        return replace(self, kind=kind)

    def restore(self) -> Any:
        """Read the whole tensor, as the kind that was saved."""
        return tensor_of(self.kind, self.read())

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> Array:
        begin = tuple(offsets) if offsets is not None else (0,) * len(self.shape)
        lengths = tuple(shape) if shape is not None else self.shape
        if len(begin) != len(self.shape) or any(
            not 0 <= first <= first + length <= whole
            for first, length, whole in zip(begin, lengths, self.shape, strict=True)
        ):
            raise CheckpointError(
                f"a tensor of shape {list(self.shape)} has no part of shape {list(lengths)} from "
                f"{list(begin)} on"
            )
        if self.loaded is not None:
            return np.array(read_box(self.loaded, begin, lengths), self.dtype, order="C")
        result = np.empty(lengths, self.dtype)
        for box in self.boxes(begin, lengths):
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
                self._fill(box, start, target)
        return result

    def _fill(self, box: Box, start: Sequence[int], target: Array) -> None:
        """Fill ``target`` with the part of a box that begins at ``start``."""
        steps = _steps(box.shape)
        first = sum(at * step for at, step in zip(start, steps, strict=True))
        ends = ((n - 1) * step for n, step in zip(target.shape, steps, strict=True))
        span = 1 + sum(ends)
        nbytes = span * target.itemsize
        if span == target.size and target.flags.c_contiguous:
            self._read_elements(box, first, target.reshape(-1))
        elif nbytes <= SHORT_SPAN_BYTES or (nbytes <= SPAN_BYTES and span <= 2 * target.size):
            found = np.empty(span, self.dtype)
            self._read_elements(box, first, found)
            strides = tuple(step * target.itemsize for step in steps)
            target[...] = np.ndarray(target.shape, self.dtype, found, 0, strides)
        else:
            axis = next(axis for axis, length in enumerate(target.shape) if length > 1)
            middle = target.shape[axis] // 2
            low, high = np.split(target, [middle], axis)
            self._fill(box, start, low)
            after = [at + middle * (number == axis) for number, at in enumerate(start)]
            self._fill(box, after, high)

    def _read_elements(self, box: Box, first: int, target: Array) -> None:
        for segment in box.segments:
            low = max(first, segment.first)
            high = min(first + len(target), segment.first + segment.elements)
            if low < high:
                file = self.files.file(segment.file)
                file.read_elements(
                    segment.name, low - segment.first, target[low - first : high - first]
                )


def _steps(shape: Sequence[int]) -> tuple[int, ...]:
    """Return how many elements lie between neighbours along each axis, in C order."""
    steps = [1]
    for length in reversed(shape[1:]):
        steps.insert(0, steps[0] * length)
    return tuple(steps[: len(shape)])


def restored(state: Any) -> Any:
    """Return a nested state with its tensors read; one that occurs several times is read once."""
    made: dict[int, Any] = {}

    def read(node: Any) -> Any:
        if isinstance(node, TensorInFiles):
            if id(node) not in made:
                made[id(node)] = node.restore()
            return made[id(node)]
        if type(node) is dict:
            return {key: read(value) for key, value in node.items()}
        if type(node) in (list, tuple):
            return type(node)(map(read, node))
        return node

    return read(state)
