"""Reduce-scatter gradients in buckets, through a ring of reusable buffers (ZeRO-2).

``BufferRing`` plans and reduces the buckets for both PyTorch and Keras. ``RowReduction`` and
``RowStep`` drive it for Keras, whose gradients arrive as host arrays, a chunk at a time.
"""

import math
import time
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.sharded_buffers import Buffer, GatheredBuffers, HostShards, host_shards
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import Parameter, concatenate
from hpc_dl.core.step_clock import clock
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import ChunkedReduction, Chunks
from hpc_dl.sync.ordered_calls import OrderedCalls, run_now
from hpc_dl.sync.step_monitor import end_step
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.sync.zero.partition import RowShard, shard_of
from hpc_dl.world import CallSignature, Group

K = TypeVar("K", bound=Hashable)

#: The bucket size for Keras: small enough that ranks read each other's buckets from the cache.
BUCKET_BYTES = 2 << 20
#: The most chunks in flight. Backward waits before it sends another, which bounds their memory.
IN_FLIGHT = 2


class BucketSlice[K: Hashable](NamedTuple):
    """Consecutive rows of one gradient in a bucket."""

    key: K
    """Identifies the parameter."""
    first: int
    stop: int
    width: int
    """The number of elements in a row."""
    offset: int = 0
    """The position in the bucket, in elements."""

    @property
    def size(self) -> int:
        """The number of elements."""
        return (self.stop - self.first) * self.width

    @property
    def rows(self) -> slice:
        """The rows, as an index into the gradient."""
        return slice(self.first, self.stop)

    def within(self, flat: Any) -> Any:
        """Return a flat view of these rows in the bucket's buffer."""
        return flat[self.offset : self.offset + self.size]


class ScatterBucket[K: Hashable](NamedTuple):
    """The layout of the buffer of one reduce-scatter."""

    slices: list[BucketSlice[K]]
    own: list[BucketSlice[K]]
    """The rows that this rank receives."""
    bounds: list[int]
    """Rank r receives the elements ``bounds[r]:bounds[r + 1]``; an all-reduce has one range."""

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.bounds[-1]


class BufferRing:
    """Plans buckets of gradients, and reduce-scatters them through a few buffers used in turn.

    With ``HostShards``, a bucket is ordered by rank, and each rank receives only its own slices.
    In large jobs and on devices it is ordered by parameter and all-reduced, so that filling it
    takes one copy per parameter rather than one per rank.
    """

    def __init__(self, comm: Communicator, shards: GatheredBuffers, slots: int):
        """Create a ring of ``slots`` buffers, which ``reserve`` allocates from ``shards``."""
        self._comm = comm
        self._shards = shards
        self._slots = slots
        self._buffers: list[Buffer] = []

    @property
    def nbytes(self) -> int:
        """The total size of this rank's buffers."""
        return sum(buffer.own.nbytes for buffer in self._buffers)

    def plan(
        self, sizes: Mapping[K, int], shards: Mapping[K, Sequence[RowShard]], count: int
    ) -> list[ScatterBucket[K]]:
        """Split some gradients between rows into at most ``count`` buckets.

        Each bucket takes an equal share of every rank's rows, so that the ranks work in parallel.

        Args:
            sizes: The number of elements of each gradient.
            shards: The rows that each rank receives. A gradient without shards is left out.
        """
        scatters = isinstance(self._shards, HostShards)
        by_rank = [list[BucketSlice[K]]() for _ in range(self._comm.size if scatters else 1)]
        for key in (key for key in sizes if shards[key]):
            length = shards[key][-1].stop
            for rank, first, stop in shards[key] if scatters else [RowShard(0, 0, length)]:
                by_rank[rank].append(BucketSlice(key, first, stop, sizes[key] // length))
        own = {key: shard_of(shards[key], self._comm.rank) for key in sizes}
        buckets = []
        for number in range(count):
            slices, bounds, end = list[BucketSlice[K]](), [0], 0
            for owned in by_rank:
                for part in _share(owned, number, count):
                    slices.append(part._replace(offset=end))
                    end += part.size
                bounds.append(end)
            if slices:
                buckets.append(ScatterBucket(slices, list(_overlaps(slices, own)), bounds))
        return buckets

    def reserve(self, nbytes: int) -> None:
        """Grow the buffers to at least this size. Collective: every rank must call it."""
        if not self._buffers or self._buffers[0].own.nbytes < nbytes:
            self._buffers = [self._shards.allocate(nbytes) for _ in range(self._slots)]

    def buffer(self, turn: int, bucket: ScatterBucket[K], dtype: Any) -> Buffer:
        """Return the buffer to fill with a bucket, viewed as a NumPy or torch ``dtype``."""
        own, views = self._buffers[turn % self._slots]
        nbytes = bucket.size * dtype.itemsize
        return Buffer(own[:nbytes].view(dtype), [view[:nbytes].view(dtype) for view in views])

    def reduce(
        self, buffer: Buffer, bucket: ScatterBucket[K], outs: Sequence[Any], scale: float
    ) -> None:
        """Sum a filled buffer over the ranks. Collective: every rank must call it.

        Other ranks may read the buffer until this rank's next call has returned.

        Args:
            outs: Flat arrays or tensors that receive ``bucket.own``, one after the other.
            scale: A factor on the sum.
        """
        if isinstance(self._shards, HostShards):
            self._shards.reduce_scatter(buffer, bucket.bounds, outs, Op.SUM, scale)
            return
        self._comm.allreduce(buffer.own, Op.SUM, scale)
        if bucket.own:
            values = concatenate([part.within(buffer.own) for part in bucket.own])
            for out in outs:
                out[:], values = values[: len(out)], values[len(out) :]


def _share[K: Hashable](
    slices: Sequence[BucketSlice[K]], number: int, count: int
) -> Iterator[BucketSlice[K]]:
    """Yield one of ``count`` nearly equal shares of some slices, split between rows."""
    total = sum(part.size for part in slices)
    lo, hi = total * number // count, total * (number + 1) // count
    for part in slices:
        first = part.first + max(lo // part.width, 0)
        stop = min(part.first + hi // part.width, part.stop)
        if first < stop:
            yield part._replace(first=first, stop=stop)
        lo, hi = lo - part.size, hi - part.size


def _overlaps[K: Hashable](
    slices: Sequence[BucketSlice[K]], shards: Mapping[K, RowShard | None]
) -> Iterator[BucketSlice[K]]:
    """Yield the rows of some slices that belong to one rank's shards."""
    for part in slices:
        if (shard := shards[part.key]) is not None:
            first, stop = max(part.first, shard.first), min(part.stop, shard.stop)
            if first < stop:
                offset = part.offset + (first - part.first) * part.width
                yield part._replace(first=first, stop=stop, offset=offset)


class OwnRows(NamedTuple):
    """The shards of a Keras variable, and the shape of this rank's."""

    rows: tuple[RowShard, ...]
    shape: tuple[int, ...]
    """The shape of this rank's shard, which may have no rows."""


#: Returns the ``OwnRows`` of a variable.
FindRows = Callable[[Any], OwnRows]


class _ChunkPlan(NamedTuple):
    """The buckets for the gradients of one chunk that are sent in the same data type."""

    buckets: list[ScatterBucket[int]]
    results: Array
    """Receives this rank's shards, one after the other."""
    rows: Sequence[OwnRows]
    """Keeps the shards alive, because plans are looked up by their ids."""


class RowReduction:
    """Reduce-scatters the gradients of one Keras optimizer on the host.

    Two buffers suffice: before a rank refills one, all ranks have started to reduce the other, and
    so have finished reading the first.
    """

    def __init__(
        self, group: Group, label: str, op: Op, scale: float, casts: Policy, reuses_memory: bool
    ):
        """Create a reduction, whose buffers are allocated in the first step.

        Args:
            label: The name of the collective, which must be the same on all ranks.
            op: AVERAGE or SUM.
            scale: A factor on the results.
            casts: Determines the data types in which gradients are sent.
            reuses_memory: Whether a step may overwrite the results of the previous one.
        """
        self.group = group
        self._casts = casts
        self._reuses_memory = reuses_memory
        self._call = CallSignature("gather", f"{label}.rows", op=op.value)
        self._scale = scale / group.comm.size if op is Op.AVERAGE else scale
        self._plans: dict[Any, _ChunkPlan] = {}
        self._ring: BufferRing | None = None
        self._reduced = 0
        self.traffic = Traffic(0, 0, 0.0)

    def reduce(
        self,
        parameters: Sequence[Parameter],
        gradients: Sequence[Array | None],
        rows: Sequence[OwnRows],
    ) -> list[Array]:
        """Reduce the gradients of a chunk, and return this rank's shard of each.

        Args:
            parameters: Must be the same on all ranks.
            gradients: The full gradients; None counts as zeros.
            rows: The shards of each parameter.
        """
        results: dict[int, Array] = {}
        sent = [self._casts.wire_format(*p).dtype for p in parameters]
        for dtype in dict.fromkeys(sent):
            numbers = [n for n in range(len(sent)) if sent[n] == dtype]
            flats = {n: _flat(gradients[n], parameters[n]) for n in numbers}
            call = self._call._replace(shape=(sum(map(len, flats.values())),), dtype=dtype.name)
            self.group.run(call, partial(self._reduce, parameters, rows, flats, dtype, results))
        return [results[number] for number in range(len(parameters))]

    def count_step(self, parameters: Sequence[Parameter], waited: float) -> None:
        """Add a step to ``traffic``."""
        size = self.group.comm.size
        wire = sum(p.size * self._casts.wire_format(*p).dtype.itemsize for p in parameters)
        whole = allreduce_bytes(sum(p.nbytes for p in parameters), size)
        steps, sent, before, dense = self.traffic
        sent += allreduce_bytes(wire, size) // 2
        self.traffic = Traffic(steps + 1, sent, before + waited, dense + whole)

    def _reduce(
        self,
        parameters: Sequence[Parameter],
        rows: Sequence[OwnRows],
        flats: Mapping[int, Array],
        dtype: Any,
        results: dict[int, Array],
    ) -> None:
        """Reduce the flat gradients that are sent as ``dtype``, and add them to ``results``."""
        if self._ring is None:
            self._ring = BufferRing(self.group.comm, host_shards(self.group.comm), slots=2)
        # Hashing the shards themselves would take time in proportion to the number of ranks.
        key = tuple((n, parameters[n], id(rows[n].rows)) for n in flats)
        if key not in self._plans:
            self._plans[key] = _plan_chunk(self._ring, flats, rows, dtype)
        plan = self._plans[key]
        own = plan.results if self._reuses_memory else np.empty_like(plan.results)
        end = 0
        for bucket in plan.buckets:
            self._reduced += 1
            buffer = self._ring.buffer(self._reduced, bucket, dtype)
            for number, first, stop, width, offset in bucket.slices:
                values = flats[number][first * width : stop * width]
                buffer.own[offset : offset + len(values)] = values
            start, end = end, end + sum(part.size for part in bucket.own)
            self._ring.reduce(buffer, bucket, [own[start:end]], self._scale)
        end = 0
        for number, flat in flats.items():
            values, (shards, shape) = flat, rows[number]  # An empty gradient has no shards.
            if shards:
                start, end = end, end + math.prod(shape)
                values = own[start:end]
            results[number] = values.reshape(shape).astype(flat.dtype, copy=False)


def _plan_chunk(
    ring: BufferRing, flats: Mapping[int, Array], rows: Sequence[OwnRows], dtype: Any
) -> _ChunkPlan:
    sizes = {number: len(flat) for number, flat in flats.items()}
    count = math.ceil(sum(sizes.values()) * dtype.itemsize / BUCKET_BYTES)
    buckets = ring.plan(sizes, {number: rows[number].rows for number in flats}, count)
    if buckets:
        ring.reserve(max(bucket.size for bucket in buckets) * dtype.itemsize)
    own = sum(part.size for bucket in buckets for part in bucket.own)
    return _ChunkPlan(buckets, np.empty(own, dtype), rows)


class RowStep(ChunkedReduction):
    """Reduce-scatters the chunks of one step in the background, without copying them first."""

    def __init__(
        self,
        reduction: RowReduction,
        parameters: Sequence[Parameter],
        chunks: Chunks,
        rows: Sequence[OwnRows],
        as_array: Callable[[Any], Array] = np.asarray,
    ):
        """Start a step.

        Args:
            rows: The shards of each parameter.
            as_array: Converts a gradient to a host array.
        """
        super().__init__(parameters, chunks)
        self._reduction = reduction
        self._rows = rows
        self._as_array = as_array
        self._results: dict[int, Array] = {}
        self._calls = OrderedCalls()
        self._last: Callable[[], None] | None = None
        self._waited = 0.0

    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        arrays = [None if g is None else self._as_array(g) for g in gradients]
        reduce = partial(self._reduce, numbers, arrays)
        if self.added == len(self.chunks):  # There is no computation left to overlap with.
            self._last = reduce
            return
        self._calls.submit(self._reduction.group.comm.submit, reduce)
        if len(self._calls) >= IN_FLIGHT:
            begin = time.perf_counter()
            self._calls.wait_for(-IN_FLIGHT)
            self._waited += time.perf_counter() - begin

    def _reduce(self, numbers: Sequence[int], arrays: list[Array | None]) -> None:
        parameters = [self.parameters[n] for n in numbers]
        results = self._reduction.reduce(parameters, arrays, [self._rows[n] for n in numbers])
        self._results.update(zip(numbers, results, strict=True))
        arrays.clear()  # Free the gradients, so that backward can reuse their memory.

    def _finish(self) -> list[Any]:
        assert self._last is not None
        group, begin = self._reduction.group, time.perf_counter()
        last, self._last = self._last, None
        self._calls.submit(lambda call: run_now(partial(group.comm.run, call)), last)
        self._calls.wait()
        self._reduction.count_step(self.parameters, self._waited + time.perf_counter() - begin)
        clock.reduction += self._waited
        end_step(group, begin)
        return [self._results.pop(number) for number in range(len(self.parameters))]


def _flat(gradient: Array | None, parameter: Parameter) -> Array:
    if gradient is None:
        return np.zeros(parameter.size, parameter.dtype)
    return np.ascontiguousarray(gradient).reshape(-1)
