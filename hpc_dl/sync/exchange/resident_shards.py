"""Device-resident exchanges of encoded shards and of selected entries.

Every payload has a size that all ranks know beforehand, so no sizes are exchanged. Each rank's
part of the final all-gather carries a flag that says whether its values were finite.
"""

from typing import Any, cast

import numpy as np
import torch
from torch.nn.functional import pad

from hpc_dl.comm import Op
from hpc_dl.compress import Array, Codec, Segment, Sparsifier, Step
from hpc_dl.compress.device import DeviceCodec, Shard, kernels_of
from hpc_dl.compress.device.select import indices_of_largest
from hpc_dl.compress.random import key_of
from hpc_dl.compress.topk import SMALLEST_NORMAL, Largest, Threshold, count_of
from hpc_dl.sync.exchange.base import StepState
from hpc_dl.sync.exchange.gather import DENSE_ABOVE
from hpc_dl.sync.exchange.resident import ORDERED_RANKS, ResidentExchange, all_finite
from hpc_dl.sync.exchange.two_phase import ShardedExchange
from hpc_dl.sync.traffic import allreduce_bytes

Tensor = torch.Tensor

#: Up to this many ranks, a stochastic codec has a random key for each shard, as on the host. Larger
#: jobs use one key for the bucket: hashing a key for every rank would take milliseconds.
KEYED_RANKS = 64


class ResidentShardedExchange(ResidentExchange, ShardedExchange):
    """Base class of the device-resident exchanges that keep a server residual."""

    def _allgather(self, payload: Tensor, finite: Tensor) -> tuple[Tensor, int, Tensor]:
        """Gather flat payloads of equal length.

        Returns:
            A row for each rank, the bytes sent, and whether ``finite`` is true on all ranks.
        """
        mine = torch.cat([payload, finite.to(payload.dtype).view(1)])
        everyone = mine.new_empty((self.comm.size, len(mine)))
        self.comm.allgather_into(everyone.view(-1), mine)
        return everyone[:, :-1], (self.comm.size - 1) * mine.nbytes, (everyone[:, -1] == 1).all()

    def _commit_if(self, flag: Tensor, new: StepState) -> None:
        if new.server_residual is not None and len(self._gaps_here):
            cast(Tensor, new.server_residual).index_fill_(0, self._gaps_here, 0)
        super()._commit_if(flag, new)

    def arrays_of(self, clones: dict[str, Tensor]) -> dict[str, Array]:
        """Put the server residual at its shard's place in a flat array."""
        arrays = super().arrays_of(clones)
        if "server" in arrays:
            arrays["server"] = np.pad(arrays["server"], (self._lo, self.unit.size - self._hi))
        return arrays

    def _place_of(self, key: str, segment: Segment) -> slice:
        if key != "server":
            return super()._place_of(key, segment)
        return slice(max(0, segment.offset - self._lo), max(0, segment.stop - self._lo))


class ResidentTwoPhaseExchange(ResidentShardedExchange):
    """``TwoPhaseExchange`` with a number of kernels that does not grow with the world size."""

    def __init__(self, *args: Any):
        super().__init__(*args)
        self._codec = cast(Codec, self.scheme.compressor)
        self._kernels: DeviceCodec = kernels_of(self._codec)
        self._make_shards(self._codec.align)
        blocks = np.array([-(-(b - a) // self._kernels.block) for a, b in self._shards])
        self._counts: list[int] = (blocks * self._kernels.record_bytes).tolist()
        self._slot, self._total = max(self._counts), sum(self._counts)
        self._received_counts = [self._counts[self.comm.rank]] * self.comm.size
        # The all-gather pads every shard to the longest; these of its records are not padding.
        self._records = self.memory.from_host(
            np.flatnonzero(np.arange(blocks.max()) < blocks[:, None])
        )

    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        residual: Any = new.residual
        here, width = slice(self._lo, self._hi), self._kernels.record_bytes
        mine = bucket[here] if residual is None else bucket[here] + residual[here]
        records = self._kernels.encode_records(bucket, residual, self._keyed_shards(step))
        if residual is not None and not self._codec.votes:
            residual[here].zero_()  # This rank's own shard enters the sum without encoding.
        count = self._counts[step.rank]
        received = records.new_empty(step.size * count)
        self.comm.alltoall_into(received, records.view(-1), self._received_counts, self._counts)
        payload = received
        if count:
            mine = self._mean(mine, received.view(-1, width), step)
            server: Any = new.server_residual
            finite = finite & all_finite(mine)
            whole = [Shard(0, len(mine), self._key(step, step.size))]
            payload = self._kernels.encode_records(mine, server, whole).view(-1)
            if server is not None:  # The sum may be more than the codec can encode.
                finite &= all_finite(server)
        sums, sent, counts = self._allgather(pad(payload, (0, self._slot - count)), finite)
        records = sums.reshape(-1, width).index_select(0, self._records)
        bucket.copy_(self._kernels.decode_records(records)[: len(bucket)])
        return sent + self._total - count, counts

    def _mean(self, mine: Tensor, records: Tensor, step: Step) -> Tensor:
        """Average this rank's shard over the ranks; ``mine`` may be overwritten."""
        parts = self._kernels.decode_records(records).view(step.size, -1)[:, : len(mine)]
        if self._codec.votes:
            mine.copy_(parts[step.rank])
        if step.size > ORDERED_RANKS:
            parts[step.rank].zero_()
            mine += parts.sum(0)
        else:
            for rank, part in enumerate(parts.unbind()):
                if rank != step.rank:
                    mine += part
        return mine.mul_(float(np.float32(1 / step.size)))

    def _decoded(self, x: Any, step: Step) -> Any:
        records = self._kernels.encode_records(x, None, self._keyed_shards(step))
        return self._kernels.decode_records(records)[: len(x)]

    def _keyed_shards(self, step: Step) -> list[Shard]:
        """Return the shards with their random keys; a deterministic codec needs only one."""
        if not self._kernels.random:
            return [Shard(0, self.unit.size)]
        if len(self._shards) > KEYED_RANKS:
            return [Shard(0, self.unit.size, self._key(step, 0))]
        shards = enumerate(self._shards)
        return [Shard(a, b, self._key(step, owner)) for owner, (a, b) in shards if b > a]

    def _key(self, step: Step, owner: int) -> int:
        return key_of(step.seed, self.unit.label, step.number, step.rank, owner)


class ResidentGatherExchange(ResidentShardedExchange):
    """Base class of the device-resident exchanges of selected entries."""

    def __init__(self, *args: Any):
        super().__init__(*args)
        self._make_shards()
        self._has_server_residual = False

    def _corrected_input(self, bucket: Tensor, new: StepState, finite: Tensor) -> Tensor:
        """Return the gradient plus the residual; what is left in it becomes the new residual."""
        bucket.masked_fill_(~finite, 0)  # NaN has no order, and selection needs one.
        return bucket.clone() if new.residual is None else cast(Tensor, new.residual).add_(bucket)

    def _gather(
        self, bucket: Tensor, new: StepState, indices: Tensor, values: Tensor, finite: Tensor
    ) -> tuple[int, Tensor]:
        """Write the average of all ranks' entries to ``bucket``."""
        everyone, sent, counts = self._allgather(_pack(indices, values), finite)
        _sum_entries(everyone, bucket.zero_())
        bucket.mul_(float(np.float32(1 / self.comm.size)))
        self._merge_server_residual(new)
        return sent, counts & all_finite(bucket)

    def _merge_server_residual(self, new: StepState) -> None:
        """Move the server residual to the residual, in a step that sums no shards."""
        residual, server = new.residual, new.server_residual
        if self._has_server_residual and residual is not None and server is not None:
            self._add_server_residual(residual, server, slice(self._lo, self._hi))
            server[:] = 0

    def _load(self, saved: dict[str, Array]) -> None:
        super()._load(saved)
        self._has_server_residual |= "server" in saved and bool(saved["server"].any())


class ResidentTopKExchange(ResidentGatherExchange):
    """Exchanges a fixed number of entries, by all-gather or, among many ranks, in two phases.

    In two phases a rank selects equally many entries from every shard, whereas on the host it
    selects from the whole bucket: the sizes of the all-to-all would depend on the data.
    """

    def __init__(self, *args: Any):
        super().__init__(*args)
        self._compressor = cast(Largest, self.scheme.compressor)
        self._longest = max(b - a for a, b in self._shards)
        self._bounds = self.memory.from_host(np.array(self._shards, np.int64))

    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        x = self._corrected_input(bucket, new, finite)
        density = cast(Sparsifier, self._compressor).density(self.unit, step)
        if step.size * density > DENSE_ABOVE:
            return self._sum_shards(bucket, x, new, count_of(self._longest, density), finite)
        indices = indices_of_largest(x, self._compressor.count(len(x), step))
        values = x.index_select(0, indices)
        _clear_sent(x, new, indices, values)
        return self._gather(bucket, new, indices, values, finite)

    def _sum_shards(
        self, bucket: Tensor, x: Tensor, new: StepState, count: int, finite: Tensor
    ) -> tuple[int, Tensor]:
        self._has_server_residual = True
        size, last, starts = self.comm.size, len(x) - 1, self._bounds[:, :1]
        places = starts + torch.arange(self._longest, device=x.device)
        is_padding = places >= self._bounds[:, 1:]
        rows = x.take(places.clamp_(max=last)).masked_fill_(is_padding, 0)
        indices = rows.abs().topk(count, sorted=False).indices
        values = rows.gather(1, indices)
        _clear_sent(x, new, places.gather(1, indices).view(-1), values.view(-1))
        parts = _pack(indices, values)
        received = torch.empty_like(parts)
        self.comm.alltoall_into(received.view(-1), parts.view(-1))

        mine = x.new_zeros(self._longest)
        _sum_entries(received, mine)
        mine.mul_(float(np.float32(1 / size)))
        finite = finite & all_finite(mine)
        mine.masked_fill_(~finite, 0)
        server: Any = new.server_residual
        if server is not None:
            mine[: len(server)].add_(server)
        indices = indices_of_largest(mine, count)
        payload = _pack(indices, mine.index_select(0, indices))
        if server is not None:
            server.copy_(mine.index_fill_(0, indices, 0)[: len(server)])
        everyone, sent, counts = self._allgather(payload, finite)

        # Only padding, which is zero, shares a place with another entry: the order is irrelevant.
        indices, values = _unpack(everyone, self._longest)
        bucket.zero_().index_add_(0, (starts + indices).clamp_(max=last).view(-1), values.view(-1))
        return sent + (size - 1) * parts[0].nbytes, counts & all_finite(bucket)

    def _decoded(self, x: Any, step: Step) -> Any:
        indices = indices_of_largest(x.nan_to_num(), self._compressor.count(len(x), step))
        return torch.zeros_like(x).index_copy_(0, indices, x.index_select(0, indices))


class ResidentThresholdExchange(ResidentGatherExchange):
    """Exchanges the entries above a threshold; reading their number synchronizes once.

    Where gathering them would cost more, it all-reduces the bucket with the other entries zeroed.
    """

    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        x = self._corrected_input(bucket, new, finite)
        chosen = self._is_chosen(x)
        chosen_so_far = chosen.cumsum(0, dtype=torch.int32)
        most: Any = chosen_so_far[-1:].clone()
        self.comm.allreduce(most, Op.MAX)
        self.comm.wait_for_devices()  # In an elastic job, this notices that a rank is lost.
        count = max(1, int(most))
        if step.size * count / len(x) <= DENSE_ABOVE:
            ordinals = torch.arange(1, count + 1, dtype=torch.int32, device=x.device)
            indices = torch.searchsorted(chosen_so_far, ordinals)
            is_padding = indices == len(x)
            values = x.index_select(0, indices.clamp_(max=len(x) - 1)).masked_fill_(is_padding, 0)
            _clear_sent(x, new, indices, values)
            return self._gather(bucket, new, indices, values, finite)
        bucket.copy_(x).masked_fill_(~chosen, 0).masked_fill_(~finite, torch.nan)
        x.masked_fill_(chosen, 0)
        if new.momentum is not None:
            cast(Tensor, new.momentum).masked_fill_(chosen, 0)
        self.comm.allreduce(bucket, Op.AVERAGE)
        self._merge_server_residual(new)
        return allreduce_bytes(bucket.nbytes, step.size), all_finite(bucket)

    def _is_chosen(self, x: Tensor) -> Tensor:
        value = cast(Threshold, self.scheme.compressor).value
        return x.abs() >= float(np.float32(max(value, SMALLEST_NORMAL)))

    def _decoded(self, x: Any, step: Step) -> Any:
        return x.masked_fill(~self._is_chosen(x), 0)


def _pack(indices: Tensor, values: Tensor) -> Tensor:
    """Join indices and values along the last dimension, as int32."""
    return torch.cat([indices.to(torch.int32), values.view(torch.int32)], -1)


def _unpack(rows: Tensor, size: int) -> tuple[Tensor, Tensor]:
    """Split received rows of ``_pack`` into indices below ``size``, and values.

    An aborted collective leaves its output uninitialized. An index out of range would then trigger
    a device-side assert, after which the surviving rank could not use its device again.
    """
    indices, values = rows.chunk(2, 1)
    return indices.long().clamp_(0, size - 1), values.contiguous().view(torch.float32)


def _sum_entries(rows: Tensor, out: Tensor) -> None:
    """Add the entries of all ranks to ``out``, in an order that is the same on all ranks.

    One ``index_add_`` would add duplicates with atomics, in any order, and replicas would diverge.
    With ``accumulate=True``, ``index_put_`` sorts the indices instead.
    """
    indices, values = _unpack(rows, len(out))
    if len(rows) > ORDERED_RANKS:
        out.index_put_((indices.view(-1),), values.view(-1), accumulate=True)
        return
    for index, value in zip(indices.unbind(), values.unbind(), strict=True):
        out.index_add_(0, index, value)


def _clear_sent(x: Tensor, new: StepState, indices: Tensor, values: Tensor) -> None:
    """Zero the residual and the momentum of the entries that are sent.

    Entries with the value zero are padding, and may repeat an index. Subtraction is exact, and adds
    nothing for them.
    """
    x.index_add_(0, indices, values, alpha=-1)
    momentum: Any = new.momentum
    if momentum is not None:
        sent = momentum.index_select(0, indices).masked_fill_(values == 0, 0)
        momentum.index_add_(0, indices, sent, alpha=-1)
