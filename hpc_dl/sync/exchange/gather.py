"""Sparse exchanges: average selected entries by all-gather or, with many ranks, in two phases.

An all-gather costs n - 1 times the entries of one rank. If that exceeds a float16 all-reduce,
entries are instead sent to the rank that sums their shard. That rank selects again, keeps a server
residual, and sends its selection to all (after Li and Hoefler, "Near-optimal sparse allreduce",
PPoPP 2022).
"""

import functools
from typing import Any, cast

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.compress import Array, Floats, Sparse, Sparsifier, State, Step
from hpc_dl.compress.topk import scatter_add, select_largest
from hpc_dl.sync.exchange.base import StepState
from hpc_dl.sync.exchange.two_phase import EMPTY, ShardedExchange

#: The product of world size and density above which an all-gather costs more than a float16
#: all-reduce.
DENSE_ABOVE = 0.5


class GatherExchange(ShardedExchange):
    """Averages the entries that a sparsifier selects on each rank."""

    def __init__(self, *args: Any, **options: Any):
        super().__init__(*args, **options)
        self._sparsifier = cast(Sparsifier, self.scheme.compressor)
        self._make_shards()
        self._has_server_residual = False

    def _average(
        self, bucket: Floats, new: StepState, step: Step, finite: bool
    ) -> tuple[int, bool]:
        chosen = self._select(bucket, new.residual, new.compressor, step) if finite else None
        total = self.memory.zeros(len(bucket))
        two_phases = self.comm.size * self._density(chosen, step) > DENSE_ABOVE
        if two_phases:
            sent, complete = self._sum_shards(total, new, chosen, step)
        else:
            sent, complete = self._gather(total, chosen)
        if not complete:
            return sent, False
        self._restore(total, bucket)
        if not self.memory.is_finite(bucket):
            return sent, False
        if not two_phases:
            self._merge_server_residual(new)
        self._has_server_residual = two_phases
        if new.momentum is not None and chosen is not None:
            new.momentum[self.memory.from_host(chosen.indices)] = 0
        return sent, True

    def _density(self, chosen: Sparse | None, step: Step) -> float:
        """Return the fraction of entries that a rank sends, which is the same on all ranks."""
        if self._sparsifier.fixed:
            return self._sparsifier.density(self.unit, step)
        count = np.array([0 if chosen is None else len(chosen.indices)], np.int64)
        self.comm.allreduce(count, Op.SUM)
        return float(count[0]) / (self.comm.size * self.unit.size)

    # --- all-gather -----------------------------------------------------------------

    def _gather(self, total: Floats, chosen: Sparse | None) -> tuple[int, bool]:
        """Average the selections of all ranks; return bytes sent, and whether all were finite."""
        payload = EMPTY if chosen is None else pack_entries(chosen)
        everyone = self.memory.allgather(self.comm, payload)
        complete = all(len(part) for part in everyone)
        if complete:
            for part in everyone:
                self._add(part, total)
            total *= np.float32(1 / self.ranks)
        return (self.comm.size - 1) * len(payload), complete

    def _merge_server_residual(self, new: StepState) -> None:
        """Fold the server residual into the residual, since an all-gather step does not use it."""
        server = new.server_residual
        if self._has_server_residual and new.residual is not None and server is not None:
            self._add_server_residual(new.residual, server, slice(self._lo, self._hi))
            server[:] = 0

    # --- two phases -----------------------------------------------------------------

    def _sum_shards(
        self, total: Floats, new: StepState, chosen: Sparse | None, step: Step
    ) -> tuple[int, bool]:
        mine = total[self._lo : self._hi]
        reduce = functools.partial(self._sum, mine, new.server_residual, step)
        sums, sent, complete = self._in_two_phases(self._split(chosen), chosen is not None, reduce)
        if complete:
            for (lo, hi), part in zip(self._shards, sums, strict=True):
                if hi > lo:
                    self._add(part, total[lo:hi])
        return sent, complete

    def _split(self, chosen: Sparse | None) -> list[Array]:
        """Split the selected entries by the rank that sums them, with shard-relative indices."""
        if chosen is None:
            return [EMPTY] * self.comm.size
        parts = []
        for lo, hi in self._shards:
            a, b = np.searchsorted(chosen.indices, [lo, hi])
            indices = chosen.indices[a:b] - np.int32(lo)
            parts.append(pack_entries(Sparse(indices, chosen.values[a:b])))
        return parts

    def _sum(
        self, mine: Floats, residual: Floats | None, step: Step, received: list[Array]
    ) -> Array:
        """Average the entries of this rank's shard, and select from the result.

        It selects about as many entries as one rank sent for the shard, and leaves ``mine`` zero.
        """
        for part in received:
            self._add(part, mine)
        mine *= np.float32(1 / self.ranks)
        if not self.memory.is_finite(mine):
            return EMPTY
        density = self._sparsifier.density(self.unit, step) if self._sparsifier.fixed else 1.0
        count = min(len(mine), max(1, round(len(mine) * density)))
        selected = pack_entries(self._largest(mine, residual, count, step))
        mine[:] = 0
        return selected

    def _load(self, saved: dict[str, Array]) -> None:
        super()._load(saved)
        self._has_server_residual = True  # The state may come from a run that summed shards.

    def _add_server_residual(self, bucket: Floats, residual: Floats, place: slice) -> None:
        """Add a server residual, which may hold transform coefficients, to a gradient."""
        total, gradient = self.memory.zeros(len(bucket)), self.memory.zeros(len(bucket))
        total[place] = residual * np.float32(self.ranks)
        self._restore(total, gradient)
        bucket += gradient

    def _decoded(self, x: Floats, step: Step) -> Floats:
        state = {key: value.copy() for key, value in self.state.items()}
        out: Floats = self.memory.zeros(len(x))
        total = self.memory.zeros(len(x))
        self._add(pack_entries(self._select(x, None, state, step)), total)
        self._restore(total, out)
        return out

    # --- operations that differ on a GPU --------------------------------------------

    def _select(self, bucket: Floats, residual: Floats | None, state: State, step: Step) -> Sparse:
        if residual is None:
            return self._sparsifier.select(bucket, state, self.unit, step)
        return self._sparsifier.select_with_residual(bucket, residual, state, self.unit, step)

    def _largest(self, mine: Floats, residual: Floats | None, count: int, step: Step) -> Sparse:
        return select_largest(mine, residual, count, False, step)

    def _add(self, part: Array, out: Floats) -> None:
        scatter_add(*unpack_entries(part), out)

    def _restore(self, total: Floats, out: Floats) -> None:
        self._sparsifier.restore(total, out, self.unit)


class BatchedGatherExchange(GatherExchange):
    """A ``GatherExchange`` with the same results, but without a Python loop over the ranks.

    Entries are sent as rows of an index and a value. A rank whose values are not finite sends a
    single NaN, which reaches all ranks with the sums.
    """

    comm: BaseCommunicator

    def __init__(self, *args: Any, **options: Any):
        super().__init__(*args, **options)
        self._bounds = np.array([*(lo for lo, _ in self._shards), self.unit.size], np.int32)

    def _gather(self, total: Floats, chosen: Sparse | None) -> tuple[int, bool]:
        rows = _as_rows(chosen)
        with np.errstate(over="ignore", invalid="ignore"):
            scatter_add(*_from_rows(self.comm.allgather_flat(rows)), total)
        total *= np.float32(1 / self.ranks)
        return (self.comm.size - 1) * rows.nbytes, self.memory.is_finite(total)

    def _sum_shards(
        self, total: Floats, new: StepState, chosen: Sparse | None, step: Step
    ) -> tuple[int, bool]:
        rows = _as_rows(chosen)
        counts = np.diff(np.searchsorted(rows[:, 0], self._bounds))
        rows[:, 0] -= np.repeat(self._bounds[:-1], counts)
        summed = received = self.comm.alltoall_flat(rows, counts)
        if self._hi > self._lo:
            mine, entries = total[self._lo : self._hi], pack_entries(_from_rows(received))
            with np.errstate(over="ignore", invalid="ignore"):
                payload = self._sum(mine, new.server_residual, step, [entries])
            summed = _as_rows(unpack_entries(payload) if len(payload) else None)
            summed[:, 0] += self._lo
        sums = _from_rows(self.comm.allgather_flat(summed))
        complete = not np.isnan(sums.values).any()
        if complete:
            scatter_add(*sums, total)
        sent = 8 * (len(rows) - int(counts[step.rank])) + (step.size - 1) * summed.nbytes
        return sent, complete


def _as_rows(entries: Sparse | None) -> Array:
    """Return an int32 row of index and value for each entry; None becomes one NaN."""
    if entries is None:
        entries = Sparse(np.zeros(1, np.int32), np.full(1, np.nan, np.float32))
    return np.column_stack([entries.indices, entries.values.view(np.int32)])


def _from_rows(rows: Array) -> Sparse:
    return Sparse(rows[:, 0].copy(), rows[:, 1].copy().view(np.float32))


def pack_entries(entries: Sparse) -> Array:
    """Serialize sparse entries as their count, indices and values."""
    count = np.array([len(entries.indices)], np.int32)
    parts = [count.view(np.uint8), entries.indices.view(np.uint8), entries.values.view(np.uint8)]
    return np.concatenate(parts)


def unpack_entries(payload: Array) -> Sparse:
    """Deserialize the result of ``pack_entries``."""
    count = int(payload[:4].view(np.int32)[0])
    return Sparse(
        payload[4 : 4 + 4 * count].view(np.int32), payload[4 + 4 * count :].view(np.float32)
    )
