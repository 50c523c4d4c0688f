"""Turn the members of samples into values, and values into batches."""

import io
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from hpc_dl.data.image_decoding import decode_image_bytes, decode_image_file
from hpc_dl.data.packed.manifest import ColumnType


def _array(content: bytes) -> Any:
    return np.lib.format.read_array(io.BytesIO(content), allow_pickle=False)


#: Each raises ``ValueError`` for what is not of its type.
DECODERS: Mapping[ColumnType, Callable[[bytes], Any]] = {
    "image": decode_image_bytes,
    "mask": lambda content: decode_image_file(io.BytesIO(content), rgb=False),
    "class": int,
    "integer": int,
    "float": float,
    "text": bytes.decode,
    "json": json.loads,
    "array": _array,
    "tokens": lambda content: _array(content).astype(np.int64),  # which embeddings and losses take
    "bytes": bytes,
}


def with_arrays(sample: Any) -> Any:
    """Return a sample with arrays in place of Pillow's images, also in dicts and tuples."""
    pillow = sys.modules.get("PIL.Image")
    if pillow is not None and isinstance(sample, pillow.Image):
        return np.array(sample)
    if type(sample) is dict:
        return {name: with_arrays(value) for name, value in sample.items()}
    return tuple(map(with_arrays, sample)) if type(sample) is tuple else sample


def collate(samples: Sequence[Any]) -> Any:
    """Return a batch with the structure of each sample.

    Numbers and arrays of one shape are stacked; Python's floats become float32. All else is a list.

    >>> collate([{"label": 1, "text": "a"}, {"label": 0, "text": "b"}])
    {'label': array([1, 0]), 'text': ['a', 'b']}
    """
    kinds = set(map(type, samples))
    if kinds == {dict} and all(sample.keys() == samples[0].keys() for sample in samples):
        return {name: collate([sample[name] for sample in samples]) for name in samples[0]}
    if kinds == {tuple} and len(set(map(len, samples))) == 1:
        return tuple(collate(values) for values in zip(*samples, strict=True))
    if kinds and kinds <= {bool, int, float}:
        return np.array(samples, np.float32 if float in kinds else None)
    arrays = all(hasattr(kind, "__array__") for kind in kinds)
    if arrays and len({tuple(sample.shape) for sample in samples}) == 1:
        return np.stack(samples)
    return list(samples)
