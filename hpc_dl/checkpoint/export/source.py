"""Read slices of a pretrained model's weights from its safetensors files.

Slices are read with ``pread`` in small chunks: memory-mapping would add the touched pages of the
files to a rank's resident memory.
"""

import copy
import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
import torch
import xxhash

from hpc_dl.checkpoint.export.weights import INDEX, WEIGHTS, Weights
from hpc_dl.checkpoint.format.tensors import Array, TensorFile, bytes_of
from hpc_dl.checkpoint.format.tree import tensor_of
from hpc_dl.core.arrays import StoredTensor
from hpc_dl.errors import OptionError

#: The number of elements that are read at a time.
_CHUNK = 1 << 18
#: The file and the shape of each stored tensor.
Stored = Mapping[str, tuple[str, tuple[int, ...]]]


def list_tensors(locate: Callable[[str, bool], str | Path | None]) -> Stored:
    """Read the headers of a model's weight files.

    Args:
        locate: Returns a file's path. If its second argument is False, the file may be missing.

    Raises:
        OptionError: The model has no safetensors files.
    """
    if locate(WEIGHTS, False):
        files = [WEIGHTS]
    elif index := locate(INDEX, False):
        files = sorted(set(json.loads(Path(index).read_text())["weight_map"].values()))
    else:
        raise OptionError(
            f"found neither {WEIGHTS} nor {INDEX}. Download the weights on a node that "
            "reaches the Hub, or convert them with from_pretrained() and save_pretrained()"
        )
    stored: dict[str, tuple[str, tuple[int, ...]]] = {}
    for file in files:
        with TensorFile(Path(locate(file, True) or file)) as opened:
            stored |= {key: (file, found.shape) for key, found in opened.locations.items()}
    return stored


class _Piece(NamedTuple):
    """A stored tensor, as a box of a parameter."""

    key: str
    offsets: tuple[int, ...]
    shape: tuple[int, ...]


class SourceWeights:
    """The weight files of a pretrained model."""

    def __init__(self, folder: Path, stored: Stored):
        """Wrap the files in a directory; ``stored`` is their result of `list_tensors`."""
        self.folder = folder
        self._stored = stored
        self._pieces: dict[str, list[_Piece]] = {}
        self._converted: dict[str, Callable[[], torch.Tensor]] = {}
        self._files: dict[str, TensorFile] = {}
        self.shapes: dict[str, tuple[int, ...]] = {}
        """The shapes of the tensors that the files provide, by their names in the model."""

    @classmethod
    def open(cls, folder: Path) -> Self:
        """Read the headers of the files in a directory."""

        def locate(file: str, required: bool) -> Path | None:
            return folder / file if required or (folder / file).exists() else None

        return cls(folder, list_tensors(locate))

    # --- from stored tensors to parameters ------------------------------------------------

    def match(self, model: Any) -> None:
        """Match the stored tensors with those of an unsplit model."""
        groups: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
        converters = {}
        for key, name, pattern, converter in _renamed(model, list(self._stored)):
            if converter is None:
                shape = self.shapes[name] = self._stored[key][1]
                self._pieces[name] = [_Piece(key, (0,) * len(shape), shape)]
            else:
                converters[name] = converter
                groups[name][pattern].append(key)
        for name, keys in groups.items():
            if not self._add_stacked(name, converters[name], keys):
                convert = partial(self._convert, model, name, converters[name], keys)
                for target, value in convert(self._placeholder).items():
                    self.shapes[target] = tuple(value.shape)
                    self._converted[target] = partial(_entry, convert, self._whole, target)

    def check_ties(self, model: Any) -> None:
        """Check that the stored copies of a tied weight are equal, since only one is loaded."""
        try:
            for names in _aliases(model):
                stored = [name for name in names if name in self._pieces]
                for name in stored[1:]:
                    if not self._are_equal(stored[0], name):
                        raise OptionError(
                            f"its config ties {name!r} to {stored[0]!r}, but they are stored with "
                            'different values; set "tie_word_embeddings": false in its config.json'
                        )
        finally:
            self.close()

    def _are_equal(self, first: str, second: str) -> bool:
        if self.shapes[first] != self.shapes[second]:
            return False
        rows, *rest = self.shapes[first] or (0,)
        count = max(_CHUNK // math.prod(rest), 1)
        for start in range(0, rows, count):
            both = torch.empty(2, min(count, rows - start), *rest, device="cpu")
            for name, out in zip((first, second), both, strict=True):
                self.read_into(name, out, (start, *(0 for _ in rest)))
            if not torch.equal(both[0], both[1]):
                return False
        return True

    def _add_stacked(self, name: str, converter: Any, keys: Mapping[str, list[str]]) -> bool:
        """Locate the experts of a fused parameter, which then need not be read in full."""
        steps = [(type(op).__name__, getattr(op, "dim", None)) for op in converter.operations]
        if steps[0] != ("MergeModulelist", 0) or [s for s, _ in steps[1:]] not in (
            [],
            ["Concatenate"],
        ):
            return False
        dim: Any = steps[-1][1]
        pieces = []
        start = 0
        for pattern in converter.source_patterns:
            for expert, key in enumerate(keys.get(pattern, ())):
                shape = (1, *self._stored[key][1])
                offsets = [expert, *(0 for _ in shape[1:])]
                offsets[dim] += start
                pieces.append(_Piece(key, tuple(offsets), shape))
            start = max((piece.offsets[dim] + piece.shape[dim] for piece in pieces), default=0)
        full = np.max([np.add(piece.offsets, piece.shape) for piece in pieces], axis=0)
        if sum(math.prod(piece.shape) for piece in pieces) == full.prod():  # else some are missing
            self.shapes[name], self._pieces[name] = tuple(full.tolist()), pieces
        return True

    def _convert(
        self,
        model: Any,
        name: str,
        converter: Any,
        keys: Mapping[str, list[str]],
        read: Callable[[str], torch.Tensor],
    ) -> dict[str, torch.Tensor]:
        converter = copy.deepcopy(converter)
        for pattern, own in keys.items():
            for key in own:
                converter.add_tensor(name, key, pattern, partial(read, key))
        found = converter.convert(name, model=model, config=model.config)
        return {target: x[0] if isinstance(x, list) else x for target, x in found.items()}

    def _placeholder(self, key: str) -> torch.Tensor:
        return torch.empty(self._stored[key][1], device="meta")

    def _whole(self, key: str) -> torch.Tensor:
        whole: torch.Tensor = tensor_of("torch", self._file(key).read(key))
        return whole

    # --- reading --------------------------------------------------------------------------

    def read_into(self, name: str, out: torch.Tensor, offsets: Sequence[int]) -> None:
        """Fill ``out`` with the box of a parameter that starts at ``offsets``."""
        if name in self._converted:
            out.copy_(box_of(self._converted[name](), offsets, out.shape))
            return
        for piece in self._pieces[name]:
            first = np.maximum(offsets, piece.offsets).astype(int)
            ends = np.minimum(np.add(offsets, out.shape), np.add(piece.offsets, piece.shape))
            if (ends > first).all():
                box = box_of(out, (first - offsets).tolist(), (ends - first).tolist())
                self._read(piece.key, 0, piece.shape, (first - piece.offsets).tolist(), box)

    def _read(
        self, key: str, start: int, shape: Sequence[int], offsets: Sequence[int], out: torch.Tensor
    ) -> None:
        """Read a box of the array with ``shape`` that begins at element ``start`` of a tensor."""
        if not shape:
            shape, offsets, out = (1,), (0,), out[None]
        file, row = self._file(key), math.prod(shape[1:])
        count = max(_CHUNK // row, 1)
        for done in range(0, len(out), count):
            first, rows = start + (offsets[0] + done) * row, out[done : done + count]
            if row > _CHUNK:
                self._read(key, first, shape[1:], offsets[1:], rows[0])
                continue
            chunk = np.empty(len(rows) * row, file.location(key).dtype)
            file.read_elements(key, first, chunk)
            values = tensor_of("torch", chunk).view(len(rows), *shape[1:])
            rows.copy_(box_of(values, (0, *offsets[1:]), rows.shape))

    def tensors(self, model: Any) -> Weights:
        """Return the weights that `match` has found, in float32 and under each of their names."""
        found: dict[str, StoredTensor] = {}
        for names in _aliases(model):
            if stored := [name for name in names if name in self.shapes]:
                found |= dict.fromkeys(names, _Weight(self, stored[0]))
        return found

    def fingerprint(self, rank: int = 0, size: int = 1) -> int:
        """Return the sum of the hashes of the stored tensors, or of one rank's share of them.

        It depends on their names, dtypes, shapes and values, but not on their division into files.
        """
        total = 0
        try:
            for key in sorted(self._stored)[rank::size]:
                dtype, shape, *_ = self._file(key).location(key)
                digest = xxhash.xxh3_64(f"{key} {dtype} {shape}".encode())
                count = math.prod(shape)
                for first in range(0, count, _CHUNK):
                    chunk = np.empty(min(_CHUNK, count - first), dtype)
                    self._file(key).read_elements(key, first, chunk)
                    digest.update(bytes_of(chunk))
                total += digest.intdigest() >> 24  # This keeps the sum exact in JSON.
        finally:
            self.close()
        return total

    def _file(self, key: str) -> TensorFile:
        name = self._stored[key][0]
        if name not in self._files:
            self._files[name] = TensorFile(self.folder / name)
        return self._files[name]

    def close(self) -> None:
        """Close the files."""
        while self._files:
            self._files.popitem()[1].close()


class _Weight(StoredTensor):
    """A pretrained weight that is read in float32, the dtype of those that are trained."""

    def __init__(self, source: SourceWeights, name: str):
        self._source = source
        self._name = name
        self.shape, self.dtype = source.shapes[name], np.dtype(np.float32)

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> Array:
        out = np.empty(self.shape if shape is None else shape, self.dtype)
        try:
            self._source.read_into(self._name, torch.from_numpy(out), offsets or (0,) * out.ndim)
        finally:
            self._source.close()
        return out


def _aliases(model: Any) -> list[list[str]]:
    """Return the names of each parameter."""
    names = defaultdict(list)
    for name, p in model.named_parameters(remove_duplicate=False):
        names[p].append(name)
    return list(names.values())


def box_of(x: torch.Tensor, offsets: Sequence[int], shape: Sequence[int]) -> torch.Tensor:
    """Return a view of a box of a tensor."""
    return x[tuple(slice(first, first + n) for first, n in zip(offsets, shape, strict=True))]


def _entry[T](convert: Callable[..., Mapping[str, T]], read: Any, name: str) -> T:
    return convert(read)[name]


def _renamed(model: Any, keys: list[str]) -> Iterator[tuple[str, str, str, Any]]:
    """Yield the stored tensors that a model uses, as ``from_pretrained`` would match them.

    Yields:
        The key, its name in the model, and the pattern and converter that it has matched, if any.
    """
    own, prefix = model.state_dict(), model.base_model_prefix
    try:
        from transformers import core_model_loading as loading
        from transformers.conversion_mapping import get_model_conversion_mapping
    except ImportError:  # Before version 5, the keys differ only in their prefix.
        for key in keys:
            names = key, f"{prefix}.{key}", key.removeprefix(f"{prefix}.")
            yield from [(key, name, "", None) for name in names if name in own][:1]
        return
    transforms = get_model_conversion_mapping(model)
    renamings = [each for each in transforms if isinstance(each, loading.WeightRenaming)]
    converters = [each for each in transforms if isinstance(each, loading.WeightConverter)]
    by_pattern = {pattern: each for each in converters for pattern in each.source_patterns}
    for key in sorted(keys, key=loading.dot_natural_key):
        name, pattern = loading.rename_source_key(key, renamings, converters, prefix, own)
        if name in own:
            yield key, name, pattern or "", by_pattern.get(pattern or "")
        elif key in own:
            yield key, key, "", None
