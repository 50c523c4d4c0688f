"""All-to-all and all-gather of encoded shards: each rank sums one shard of the bucket.

It costs 2 (n - 1) / n of the encoded bytes on each rank, like a ring, however many ranks there are.
The sum is encoded too, so the summing rank keeps a server residual of it (Tang et al.,
"DoubleSqueeze", ICML 2019). A shard that is not finite is sent as no bytes at all.
"""

import functools
from collections.abc import Callable
from typing import Any, cast

import numpy as np

from hpc_dl.comm.kernels import share_bounds
from hpc_dl.compress import Array, Codec, Floats, Step
from hpc_dl.compress.random import key_of
from hpc_dl.compress.residual import Residual
from hpc_dl.sync.exchange.base import Exchange, StepState

#: What a rank sends where it has nothing, or values that are not finite: no bytes at all.
EMPTY = np.empty(0, np.uint8)


class ShardedExchange(Exchange):
    """An exchange in which each rank sums one shard, and keeps what it did not send of the sum."""

    _shards: list[tuple[int, int]]
    _server: Residual | None

    def _make_shards(self, align: int = 1) -> None:
        size = self.comm.size
        self._shards = [share_bounds(self.unit.size, rank, size, align) for rank in range(size)]
        self._lo, self._hi = self._shards[self.comm.rank]
        self._server = self.memory.residual(self.scheme.residual, self._hi - self._lo)
        here = (self._lo <= self._gaps) & (self._gaps < self._hi)
        self._gaps_here = self.memory.from_host(self._gaps[here] - self._lo)

    def _in_two_phases(
        self, parts: list[Array], finite: bool, reduce: Callable[[list[Array]], Array]
    ) -> tuple[list[Array], int, bool]:
        """Send each rank its part, and then all ranks the sum of the parts that came here.

        Args:
            parts: by rank; this rank's own may be ``EMPTY``. If not ``finite``, all are.
            reduce: makes the encoded sum of the received parts; is called only if no other rank
                has sent ``EMPTY``, and returns ``EMPTY`` for a sum that is not finite.

        Returns:
            The sums by rank, the bytes sent, and whether all sums are there.
        """
        rank = self.comm.rank
        received = self.memory.alltoall(self.comm, parts)
        all_finite = all(len(part) for other, part in enumerate(received) if other != rank)
        mine = reduce(received) if finite and all_finite and self._hi > self._lo else EMPTY
        sums = self.memory.allgather(self.comm, mine)
        sent = sum(len(part) for other, part in enumerate(parts) if other != rank)
        complete = all(len(part) for (a, b), part in zip(self._shards, sums, strict=True) if b > a)
        return sums, sent + (self.comm.size - 1) * len(mine), complete

    def _with_residuals(self, new: StepState) -> StepState:
        new = super()._with_residuals(new)
        return new if self._server is None else new._replace(server_residual=self._server.load())

    def _commit(self, new: StepState) -> None:
        super()._commit(new)
        if self._server is not None and new.server_residual is not None:
            new.server_residual[self._gaps_here] = 0
            self._server.store(new.server_residual)

    def _flush(self, bucket: Floats, new: StepState) -> None:
        super()._flush(bucket, new)
        if new.server_residual is not None:
            self._add_server_residual(bucket, new.server_residual, slice(self._lo, self._hi))
            new.server_residual[:] = 0

    def _add_server_residual(self, bucket: Floats, residual: Floats, place: slice) -> None:
        """Add a residual of the average to a gradient, which is one of ``size`` averaged ones."""
        bucket[place] += residual * np.float32(self.comm.size)

    def _arrays(self) -> dict[str, Array]:
        saved = super()._arrays()
        if self._server is not None:  # at the shard's place in a flat array
            whole = np.zeros(self.unit.size, np.float32)
            whole[self._lo : self._hi] = self.memory.to_host(self._server.load())
            saved["server"] = whole
        return saved

    def _load(self, saved: dict[str, Array]) -> None:
        """Restore a state; server residuals of shards that other ranks sum now become residuals."""
        super()._load(saved)
        if self._server is None or self.residual is None or "server" not in saved:
            return
        here = slice(self._lo, self._hi)
        whole = self.memory.from_host(saved["server"].astype(np.float32))
        self._server.store(self.memory.copy(whole[here]))
        whole[here] = 0
        if whole.any():
            residual = self.residual.load()
            self._add_server_residual(residual, whole, slice(None))
            self.residual.store(residual)

    def own_part(self, offset: int, values: Array) -> Array:
        """Return server residuals at ``offset`` of the unit, zero in the shards of other ranks."""
        places = np.arange(offset, offset + len(values))
        return np.where((self._lo <= places) & (places < self._hi), values, 0)


class TwoPhaseExchange(ShardedExchange):
    """Sends encoded shards to the ranks that sum them, and the encoded sums to all."""

    def __init__(self, *args: Any, **options: Any):
        super().__init__(*args, **options)
        self._codec = cast(Codec, self.scheme.compressor)
        self._make_shards(self._codec.align)

    def _average(
        self, bucket: Floats, new: StepState, step: Step, finite: bool
    ) -> tuple[int, bool]:
        parts = [EMPTY] * len(self._shards)
        if finite:
            self._encode_shards(bucket, new.residual, step, parts)
        reduce = functools.partial(self._sum, bucket, new, step)
        sums, sent, complete = self._in_two_phases(parts, finite, reduce)
        if complete:
            self._decode_shards(sums, bucket)
        return sent, complete

    def _sum(self, bucket: Floats, new: StepState, step: Step, received: list[Array]) -> Array:
        """Average the received shards with this rank's own, and encode the result.

        The own shard needs no encoding, except for a majority vote.
        """
        mine = bucket[self._lo : self._hi]
        residual = None if new.residual is None else new.residual[self._lo : self._hi]
        if self._codec.votes:
            own = self._encode(mine, residual, self._key(step, step.rank))
            mine[:] = 0
            self._decode_add(own, mine)
        elif residual is not None:
            mine += residual
            residual[:] = 0
        for rank, part in enumerate(received):
            if rank != step.rank:
                self._decode_add(part, mine)
        mine *= np.float32(1 / step.size)
        if not self.memory.is_finite(mine):  # Finite values may have a sum that is not.
            return EMPTY
        encoded = self._encode(mine, new.server_residual, self._key(step, step.size))
        if new.server_residual is not None and not self.memory.is_finite(new.server_residual):
            return EMPTY  # The sum is more than the codec can encode.
        return encoded

    def _encode_shards(
        self, bucket: Floats, residual: Floats | None, step: Step, parts: list[Array]
    ) -> None:
        """Encode the shards of other ranks into ``parts``; empty shards stay as they are."""
        for owner, (a, b) in enumerate(self._shards):
            if b > a and owner != step.rank:
                rest = None if residual is None else residual[a:b]
                parts[owner] = self._encode(bucket[a:b], rest, self._key(step, owner))

    def _decode_shards(self, payloads: list[Array], bucket: Floats) -> None:
        for (a, b), payload in zip(self._shards, payloads, strict=True):
            if b > a:
                self._codec.decode(payload, bucket[a:b])

    def _decoded(self, x: Floats, step: Step) -> Floats:
        out: Floats = self.memory.zeros(len(x))
        parts = [
            self._encode(x[a:b], None, self._key(step, owner)) if b > a else EMPTY
            for owner, (a, b) in enumerate(self._shards)
        ]
        self._decode_shards(parts, out)
        return out

    def _encode(self, x: Floats, residual: Floats | None, key: int) -> Array:
        if residual is None:
            return self._codec.encode(x, key)
        return self._codec.encode_with_residual(x, residual, key)

    def _decode_add(self, payload: Array, out: Floats) -> None:
        self._codec.decode_add(payload, out)

    def _key(self, step: Step, owner: int) -> int:
        """Return the key of the random choices in an encoding."""
        return key_of(step.seed, self.unit.label, step.number, step.rank, owner)
