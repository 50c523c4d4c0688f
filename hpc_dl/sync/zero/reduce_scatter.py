"""Reduce gradients so that each rank gets the rows that it updates, and no others."""

import itertools
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm import Op, Work
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.sharded_buffers import Buffer, HostShards
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import Parameter
from hpc_dl.core.step_clock import clock
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import ChunkedReduction, Chunks
from hpc_dl.sync.step_monitor import end_step
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.world import CallSignature, Group

#: Bytes that are reduced at a time: what one rank has written, another reads from the cache.
BUCKET_BYTES = 2 << 20
#: Chunks that may be on their way: backward waits before the next, which bounds their memory.
IN_FLIGHT = 2


class OwnRows(NamedTuple):
    """Which ranks update a variable, and what this rank gets of its gradient."""

    rows: tuple[RowShard, ...]
    """Those that each rank updates."""
    shape: tuple[int, ...]
    """Of this rank's; it may have none."""


#: Returns that for a variable.
FindRows = Callable[[Any], OwnRows]


class _Piece(NamedTuple):
    """A range of a flat gradient, and where it is copied to in a buffer."""

    gradient: int
    first: int
    stop: int
    place: int


class _Bucket(NamedTuple):
    """What is reduced at a time."""

    pieces: list[_Piece]
    bounds: list[int]
    """The elements of rank r are ``bounds[r]:bounds[r + 1]``."""
    own: tuple[int, int]
    """Where this rank's belong in its results."""


class _Plan(NamedTuple):
    """The buckets of gradients of one type."""

    buckets: list[_Bucket]
    own: list[tuple[int, int]]
    """This rank's range of each gradient in its results."""
    nbytes: int
    """Of the largest bucket."""
    results: Array
    """Memory for them."""


class RowReduction:
    """Reduces the gradients of one optimizer on the host.

    Two buffers are used in turn: a rank that fills one again has since reduced the other, and so
    have all ranks after they had read this one.
    """

    def __init__(
        self, group: Group, label: str, op: Op, scale: float, casts: Policy, reuses_memory: bool
    ):
        """Prepare; the first step allocates.

        Args:
            label: names the collective, the same on all ranks.
            op: AVERAGE or SUM.
            scale: a factor on the results.
            casts: in which types gradients are sent.
            reuses_memory: whether each step may overwrite the results of the one before.
        """
        self.group, self._casts, self._reuses_memory = group, casts, reuses_memory
        self._call = CallSignature("gather", f"{label}.rows", op=op.value)
        self._scale = scale / group.comm.size if op is Op.AVERAGE else scale
        self._plans: dict[Any, _Plan] = {}
        self._shards: HostShards | None = None
        self._buffers: list[Buffer] = []
        self._reduced = 0
        self.traffic = Traffic(0, 0, 0.0)

    def reduce(
        self,
        parameters: Sequence[Parameter],
        gradients: Sequence[Array | None],
        rows: Sequence[OwnRows],
    ) -> list[Array]:
        """Return this rank's rows of the reduced gradients of a chunk.

        Args:
            parameters: the same on all ranks.
            gradients: whole ones; None counts as zeros.
            rows: of each.
        """
        results: list[Any] = [None] * len(parameters)
        sent = [self._casts.wire_format(*p).dtype for p in parameters]
        for dtype in dict.fromkeys(sent):
            numbers = [n for n in range(len(sent)) if sent[n] == dtype]
            members = tuple(parameters[n] for n in numbers)
            flats = [_flat(gradients[n], parameters[n]) for n in numbers]
            plan = self._plan(members, [rows[n].rows for n in numbers], dtype)
            own = plan.results if self._reuses_memory else np.empty_like(plan.results)
            call = self._call._replace(shape=(sum(map(len, flats)),), dtype=dtype.name)
            self.group.run(call, partial(self._reduce, plan, flats, own))
            for number, flat, (first, stop) in zip(numbers, flats, plan.own, strict=True):
                values = own[first:stop] if rows[number].rows else flat  # an empty gradient
                results[number] = values.reshape(rows[number].shape).astype(flat.dtype, copy=False)
        return results

    def count_step(self, parameters: Sequence[Parameter], waited: float) -> None:
        """Add a step to ``traffic``."""
        size = self.group.comm.size
        wire = sum(p.size * self._casts.wire_format(*p).dtype.itemsize for p in parameters)
        whole = allreduce_bytes(sum(p.nbytes for p in parameters), size)
        steps, sent, before, dense = self.traffic
        sent += allreduce_bytes(wire, size) // 2
        self.traffic = Traffic(steps + 1, sent, before + waited, dense + whole)

    def _reduce(self, plan: _Plan, flats: Sequence[Array], own: Array) -> None:
        if self._shards is None:
            self._shards = HostShards(self.group.comm)
        if not self._buffers or self._buffers[0].own.nbytes < plan.nbytes:
            self._buffers = [self._shards.allocate(plan.nbytes) for _ in range(2)]
        for bucket in plan.buckets:
            self._reduced += 1
            buffer = self._buffers[self._reduced % 2]
            nbytes = bucket.bounds[-1] * own.itemsize
            views = [view[:nbytes].view(own.dtype) for view in buffer.views]
            filled = buffer.own[:nbytes].view(own.dtype)
            for piece in bucket.pieces:
                part = flats[piece.gradient][piece.first : piece.stop]
                filled[piece.place : piece.place + len(part)] = part
            outs = [own[slice(*bucket.own)]]
            self._shards.reduce_scatter(
                Buffer(filled, views), bucket.bounds, outs, Op.SUM, self._scale
            )

    def _plan(
        self, parameters: tuple[Parameter, ...], rows: list[tuple[RowShard, ...]], dtype: Any
    ) -> _Plan:
        """Divide gradients into buckets of which each has an equal share of each rank's rows."""
        key = (parameters, tuple(rows))
        if key in self._plans:
            return self._plans[key]
        comm, sizes = self.group.comm, [p.size for p in parameters]
        ranges: list[list[tuple[int, int, int]]] = [[] for _ in range(comm.size)]
        own: list[tuple[int, int]] = []
        for number, (size, parts) in enumerate(zip(sizes, rows, strict=True)):
            width = size // max((part.stop for part in parts), default=1)
            for part in parts:
                ranges[part.rank].append((number, part.first * width, part.stop * width))
            size = sum(hi - lo for n, lo, hi in ranges[comm.rank] if n == number)
            start = own[-1][1] if own else 0
            own.append((start, start + size))
        totals = [sum(hi - lo for _, lo, hi in found) for found in ranges]
        count = math.ceil(sum(totals) * dtype.itemsize / BUCKET_BYTES)
        buckets = []
        for number in range(count):
            pieces, bounds = [], [0]
            for found, total in zip(ranges, totals, strict=True):
                first, stop = total * number // count, total * (number + 1) // count
                pieces += _cut(found, first, stop, bounds[-1])
                bounds.append(bounds[-1] + stop - first)
            total = totals[comm.rank]
            mine = total * number // count, total * (number + 1) // count
            buckets.append(_Bucket(pieces, bounds, mine))
        most = max((bucket.bounds[-1] for bucket in buckets), default=0)
        results = np.empty(totals[comm.rank], dtype)
        self._plans[key] = _Plan(buckets, own, most * dtype.itemsize, results)
        return self._plans[key]


class RowStep(ChunkedReduction):
    """Reduces chunks in the background, from where they lie; its results are this rank's rows."""

    def __init__(
        self,
        reduction: RowReduction,
        parameters: Sequence[Parameter],
        chunks: Chunks,
        rows: Sequence[OwnRows],
        as_array: Callable[[Any], Array] = np.asarray,
    ):
        """Begin a step.

        Args:
            rows: of each parameter.
            as_array: converts a gradient.
        """
        super().__init__(parameters, chunks)
        self._reduction, self._rows, self._as_array = reduction, rows, as_array
        self._results: dict[int, Array] = {}
        self._works: list[Work] = []
        self._last: Callable[[], None] | None = None
        self._failed, self._waited = False, 0.0

    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        arrays = [None if g is None else self._as_array(g) for g in gradients]
        reduce = partial(self._reduce, numbers, arrays)
        if self.added == len(self.chunks):  # Nothing is left to compute meanwhile.
            self._last = reduce
            return
        self._works.append(self._reduction.group.comm.submit(reduce))
        if len(self._works) >= IN_FLIGHT:
            begin = time.perf_counter()
            with suppress(Exception):  # It comes at the end, as on the other ranks.
                self._works[-IN_FLIGHT].wait()
            self._waited += time.perf_counter() - begin

    def _reduce(self, numbers: Sequence[int], arrays: list[Array | None]) -> None:
        """Reduce a chunk, unless an earlier one has failed, as on all ranks."""
        if not self._failed:
            self._failed = True
            parameters = [self.parameters[n] for n in numbers]
            results = self._reduction.reduce(parameters, arrays, [self._rows[n] for n in numbers])
            self._results.update(zip(numbers, results, strict=True))
            self._failed = False
        arrays.clear()  # Their memory serves the next gradients.

    def _finish(self) -> list[Any]:
        assert self._last is not None
        group, begin = self._reduction.group, time.perf_counter()
        last, self._last = self._last, None
        group.comm.run(last)
        for work in self._works:
            work.wait()
        self._reduction.count_step(self.parameters, self._waited + time.perf_counter() - begin)
        clock.reduction += self._waited
        end_step(group, begin)
        return [self._results.pop(number) for number in range(len(self.parameters))]


def _flat(gradient: Array | None, parameter: Parameter) -> Array:
    if gradient is None:
        return np.zeros(parameter.size, parameter.dtype)
    return np.ascontiguousarray(gradient).reshape(-1)


def _cut(ranges: list[tuple[int, int, int]], first: int, stop: int, place: int) -> list[_Piece]:
    """Return what lies between two elements of ranges that follow each other."""
    pieces = []
    ends = itertools.accumulate(hi - lo for _, lo, hi in ranges)
    for (number, lo, hi), end in zip(ranges, ends, strict=True):
        begin = end - (hi - lo)
        a, b = max(first, begin), min(stop, end)
        if a < b:
            pieces.append(_Piece(number, lo + a - begin, lo + b - begin, place + a - first))
    return pieces
