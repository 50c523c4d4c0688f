"""Lazily read weights: select them from a checkpoint, cast them, and write safetensors files."""

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpc_dl.checkpoint.format.files import write_durably
from hpc_dl.checkpoint.format.tensors import Array, Type, type_name, type_of
from hpc_dl.checkpoint.format.tree import VALUES
from hpc_dl.core.arrays import StoredTensor, read_box
from hpc_dl.errors import OptionError
from hpc_dl.training.compiled_names import uncompiled_name

Weights = Mapping[str, StoredTensor]
#: The types to which weights can be cast. Tensors of other types, such as step counts, keep theirs.
FLOAT_TYPES = ("bfloat16", "float16", "float32", "float64")
WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
#: Transformers refuses files without this header.
TORCH_FORMAT = {"format": "pt"}


@dataclass(frozen=True, eq=False)
class ComputedTensor(StoredTensor):
    """A `StoredTensor` whose values are computed when they are read."""

    shape: tuple[int, ...]
    dtype: Type
    source: Callable[[], Array | StoredTensor]
    """Returns the values, in any dtype. It is called for each read."""

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> Array:
        begin = (0,) * len(self.shape) if offsets is None else offsets
        found = read_box(self.source(), begin, self.shape if shape is None else shape)
        return np.array(found, self.dtype, order="C")


def select_part(tensors: Mapping[tuple[str, ...], StoredTensor], part: str) -> Weights:
    """Return the weights of a tracked object by name, without the optimizer of a Keras model.

    Args:
        tensors: The tensors of a checkpoint, by their position in its nested state.
        part: The object's name, or a path such as ``app/model``, whose last part may be
            a submodule.

    Raises:
        OptionError: The checkpoint has no such object.
    """
    tensors = {tuple(key for key in place if key != VALUES): x for place, x in tensors.items()}
    chosen = {
        place[depth:] or place[-1:]: tensor
        for place, tensor in tensors.items()
        for depth in range(1, len(place) + 1)
        if "/".join(place[:depth]) == part
    }
    if not chosen:  # The names within a module are joined by dots.
        paths = {"/".join(map(uncompiled_name, place)): x for place, x in tensors.items()}
        prefix = f"{part}."
        chosen = {(k.removeprefix(prefix),): x for k, x in paths.items() if k.startswith(prefix)}
    if not chosen:
        raise OptionError.unknown("part", part, {place[0] for place in tensors})
    of_keras = ("variables", "optimizer", "optimizers", "fit")
    if all(place[1:] and place[0] in of_keras for place in chosen):
        chosen = {place[1:]: x for place, x in chosen.items() if place[0] == "variables"}
    return {"/".join(map(uncompiled_name, place)): x for place, x in chosen.items()}


def cast_weights(weights: Weights, dtype: str | None) -> Weights:
    """Return the weights with their floating-point tensors as ``dtype``, unless it is None.

    Of the complex types, only complex128 is cast, to complex64 for "float32".
    """

    def cast(tensor: StoredTensor) -> StoredTensor:
        if (dtype, type_name(tensor.dtype)) == ("float32", "complex128"):
            return ComputedTensor(tensor.shape, type_of("complex64"), lambda: tensor)
        if dtype is None or type_name(tensor.dtype) not in FLOAT_TYPES:
            return tensor
        return ComputedTensor(tensor.shape, type_of(dtype), lambda: tensor)

    return {name: cast(tensor) for name, tensor in weights.items()}


def byte_count(tensor: StoredTensor) -> int:
    """Return the size of a tensor in bytes."""
    return math.prod(tensor.shape) * tensor.dtype.itemsize


def split_into_files(weights: Weights, max_bytes: float) -> dict[str, Weights]:
    """Assign the weights to files with Transformers' names; a larger tensor gets its own file."""
    shards: list[dict[str, StoredTensor]] = [{}]
    filled = 0
    for name, tensor in weights.items():
        if shards[-1] and filled + byte_count(tensor) > max_bytes:
            shards.append({})
            filled = 0
        shards[-1][name] = tensor
        filled += byte_count(tensor)
    if len(shards) == 1:
        return {WEIGHTS: shards[0]}
    return {
        f"model-{number:05}-of-{len(shards):05}.safetensors": shard
        for number, shard in enumerate(shards, 1)
    }


def write_index(folder: Path, files: Mapping[str, Weights]) -> None:
    """Write the index that maps each weight to its file."""
    total = sum(byte_count(x) for weights in files.values() for x in weights.values())
    places = {name: file for file, weights in files.items() for name in weights}
    index = {"metadata": {"total_size": total}, "weight_map": places}
    write_durably(folder / INDEX, [json.dumps(index, indent=2, sort_keys=True).encode()])


def weight_files(folder: Path) -> Iterator[Path]:
    """Yield the files in a model directory that hold or index its weights."""
    for pattern in (WEIGHTS, INDEX, "model-*-of-*.safetensors"):
        yield from folder.glob(pattern)
