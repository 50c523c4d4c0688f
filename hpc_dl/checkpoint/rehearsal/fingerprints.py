"""Reduce a nested state to a short fingerprint for each value."""

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import xxhash

from hpc_dl.checkpoint.format.tensors import bytes_of
from hpc_dl.checkpoint.format.tree import OF_RANK, VALUES, flatten
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.checkpoint.parts.base import leaves_of
from hpc_dl.checkpoint.rehearsal.records import Fingerprint
from hpc_dl.checkpoint.saving.snapshot import host_array
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.comm.protocol import Array
from hpc_dl.errors import CheckpointError

#: A longer list, such as a replay buffer, gets one fingerprint.
_LONGEST_LIST = 1000
#: Eight projections estimate a distance to about 25%. The block length is a prime, so that the
#: rows of a matrix do not line up in successive blocks.
_PROJECTIONS = 8
_BLOCK = 16381
_DIRECTIONS = np.random.default_rng(0).choice([-1, 1], (_BLOCK, _PROJECTIONS)) / _PROJECTIONS**0.5
_SIGNS = np.random.default_rng(1).choice([-1.0, 1.0], _BLOCK)


def exemptions(tracked: TrackedObjects) -> re.Pattern[str] | None:
    """Return a pattern for the paths that may differ although a resume is exact.

    A part or its object declares them in ``_not_compared``, a pattern for paths within its state.
    """
    patterns = []
    for name, part in leaves_of(part_of("", tracked.by_name)):
        kind = type(getattr(part, "thing", None))
        if own := getattr(part, "_not_compared", getattr(kind, "_not_compared", None)):
            patterns.append(f"({OF_RANK}/)?{re.escape(name)}(/|$)({own})")
    return re.compile("|".join(patterns)) if patterns else None


def leaves(
    state: object, exempt: re.Pattern[str] | None = None, path: str = ""
) -> Iterator[tuple[str, object]]:
    """Yield the values of a nested state with their paths, except below the ``exempt`` paths."""
    if exempt is not None and exempt.fullmatch(path):
        return
    if type(state) is list and "/fit/callbacks/" in path:
        # A Keras callback's attributes are saved as (name, (kind, content)).
        state = {name: x[1] if np.isscalar(x[1]) else x for name, x in state}
    if type(state) is list and len(state) <= _LONGEST_LIST and not all(map(np.isscalar, state)):
        state = dict(enumerate(state))
    if isinstance(state, Mapping):
        for key, value in state.items():
            inner = path if key == VALUES else f"{path}/{key}".removeprefix("/")
            yield from leaves(value, exempt, inner)
    else:
        yield path, state.to_local() if hasattr(state, "to_local") else state


def fingerprint(value: object) -> Fingerprint:
    """Return the fingerprint of a value. Tensors on a GPU are copied to the host one by one."""
    try:
        flat = flatten(value)
    except CheckpointError:  # Other libraries' states may hold any object.
        return Fingerprint(type(value).__name__)
    text = json.dumps(flat.structure)
    digest = xxhash.xxh3_64(text.encode())
    sketch = _Sketch()
    for tensor in flat.tensors.values():
        array = host_array(tensor).reshape(-1)
        digest.update(bytes_of(array))
        if "float" in array.dtype.name or array.dtype.kind == "c":
            sketch.add(array.real)
    if not flat.tensors:
        sketch.add(np.array(list(_floats(value))))
    if flat.tensors or len(text) > 40:
        text = f"#{digest.hexdigest()}"
    return Fingerprint(text, bool(flat.tensors), sketch.project(), math.sqrt(sketch.squares))


def _floats(value: object) -> Iterator[float]:
    if isinstance(value, float | np.floating):
        yield float(value)
    elif isinstance(value, Mapping):
        yield from _floats(list(value.values()))
    elif isinstance(value, Sequence) and not isinstance(value, str | bytes | range):
        for item in value:
            yield from _floats(item)


class _Sketch:
    """A random linear projection, which preserves Euclidean distances on average.

    Unlike a sample of the elements, it notices a difference in a single row of an embedding.
    """

    def __init__(self) -> None:
        self._sum = np.zeros(_BLOCK)
        self._blocks = 0
        self._width = 0
        self.squares = 0.0

    def add(self, array: Array) -> None:
        """Add the finite elements of a flat array."""
        for start in range(0, array.size, _BLOCK):
            block = array[start : start + _BLOCK].astype(np.float64)
            block[~(np.abs(block) < 1e100)] = 0  # The squares must be finite too.
            self.squares += float(np.square(block).sum())
            self._sum[: block.size] += _SIGNS[self._blocks % _BLOCK] * block
            self._width = max(self._width, block.size)
            self._blocks += 1

    def project(self) -> list[float] | None:
        """Return the projections, or None if nothing was added."""
        if not self._width:
            return None
        return list(map(float, self._sum[: self._width] @ _DIRECTIONS[: self._width]))
