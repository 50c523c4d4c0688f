"""Divide a bucket into the pieces that a ``TensorCodec`` encodes, and those among the ranks.

A payload is opaque, so a shard must consist of whole pieces. A piece is a parameter, a slice of it
along its first dimension, or a chunk of ``ChunkedTopK``. A message is the payloads of all pieces,
in the order of the bucket.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from hpc_dl.compress import Reduction, TensorCodec, Unit
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.compress.device.tensor_codec import is_immutable
from hpc_dl.sync.exchange.two_phase import prefers_two_phases

#: The lowest limit on the values in a piece, because scales and selections need some to work on.
SMALLEST_LIMIT = 256
#: Larger pieces are preferred as long as they send at most this multiple of the fewest bytes.
TOLERANCE = 1.1


class Run(NamedTuple):
    """Adjacent pieces of one shape."""

    offset: int
    pieces: int
    shape: tuple[int, ...]
    payload_size: int
    """The bytes of each piece."""

    @property
    def size(self) -> int:
        """The number of values in all pieces."""
        return self.pieces * math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The bytes of all pieces."""
        return self.pieces * self.payload_size


class Layout(NamedTuple):
    """The pieces of a bucket, and its shards if it is exchanged in two phases."""

    runs: list[Run]
    sent: int
    """The bytes that a rank sends, on average."""
    value_bounds: list[int]
    """Where each shard starts in the bucket, and the last one ends; empty for an all-gather."""
    byte_bounds: list[int]
    """The byte offsets of the shards in a message, followed by its length."""

    def runs_of(self, rank: int) -> list[Run]:
        """Return the pieces of a rank's shard, with offsets from its start."""
        lo, hi = self.value_bounds[rank : rank + 2]
        runs = []
        for run in self.runs:
            start, stop = max(lo, run.offset), min(hi, run.offset + run.size)
            if start < stop:
                pieces = (stop - start) // math.prod(run.shape)
                runs.append(run._replace(offset=start - lo, pieces=pieces))
        return runs


def choose_layout(codec: TensorCodec, unit: Unit, size: int, can_slice: bool = True) -> Layout:
    """Choose between an all-gather and two phases, and the size of the pieces, by their bytes.

    Small pieces make the shards equal, but each repeats the codec's overhead, such as a scale.
    """
    whole = list(_cut(codec, unit, unit.size))
    gathered = Layout(whole, (size - 1) * (sum(run.nbytes for run in whole) + 1), [], [])
    if not whole or codec.reduction != Reduction.TWO_PHASE or not is_immutable(codec):
        return gathered
    if not prefers_two_phases(gathered.sent, 2 * gathered.sent / size):
        return gathered  # Not even equal shards would save enough.
    layouts = [_shard(whole, unit, size)]
    for pieces_per_shard in (1, 2, 4, 8) if can_slice else ():
        limit = max(SMALLEST_LIMIT, unit.size // (size * pieces_per_shard))
        layouts.append(_shard(list(_cut(codec, unit, limit)), unit, size))
    fewest = min(layout.sent for layout in layouts)
    sharded = next(layout for layout in layouts if layout.sent <= TOLERANCE * fewest)
    return sharded if prefers_two_phases(gathered.sent, sharded.sent) else gathered


def _cut(codec: TensorCodec, unit: Unit, limit: int) -> Iterator[Run]:
    """Cut each parameter into pieces of at most ``limit`` values, or into single rows."""
    for segment in sorted(unit.segments, key=lambda segment: segment.offset):
        shape = segment.shape
        offset = segment.offset
        size = segment.size
        if not size:
            continue
        if type(codec) is ChunkedTopK:
            shape, rows = (size,), min(size, codec.chunk)
        elif shape:
            rows = shape[0]
        else:
            yield Run(offset, 1, (), int(codec.payload_size(())))
            continue
        width = size // shape[0]
        if rows * width > limit:
            # A power of two suits codecs that work in blocks, and leaves few distinct remainders.
            rows = 1 << (max(1, limit // width).bit_length() - 1)
        for pieces, length in ((shape[0] // rows, rows), (1, shape[0] % rows)):
            if length:
                piece = (length, *shape[1:])
                yield Run(offset, pieces, piece, int(codec.payload_size(piece)))
                offset += pieces * length * width


def _shard(runs: list[Run], unit: Unit, size: int) -> Layout:
    """Divide the pieces into ``size`` contiguous shards with about equally many bytes."""
    starts = [np.arange(run.offset, run.offset + run.size, math.prod(run.shape)) for run in runs]
    sizes = np.repeat([run.payload_size for run in runs], [run.pieces for run in runs])
    ends = np.cumsum(sizes)
    total = int(ends[-1])
    # A piece belongs to the rank whose equal share of the message contains its middle.
    first = np.searchsorted(ends - sizes / 2, np.arange(1, size) * total / size)
    value_bounds = [0, *np.append(np.concatenate(starts), unit.size)[first].tolist(), unit.size]
    byte_bounds = [0, *np.append(0, ends)[first].tolist(), total]
    # The all-gather pads every shard to the longest, and adds a flag.
    sent = (size - 1) * total // size + (size - 1) * (int(np.diff(byte_bounds).max()) + 1)
    return Layout(runs, sent, value_bounds, byte_bounds)
