"""Exchanges of device buckets over communicators without device streams, such as MPI.

They encode on the device and copy only the payloads to the host, in the wire format of the host's
exchanges. NCCL and similar backends use the exchanges of ``resident`` instead.
"""

from itertools import pairwise
from typing import Any

import numpy as np
import torch

from hpc_dl.comm import Communicator
from hpc_dl.comm.streams import is_resident
from hpc_dl.compress import Array, Codec, Scheme, Sparse, Sparsifier, State, Step, TensorCodec, Unit
from hpc_dl.compress.device import DeviceCodec, Select, Shard, kernels_of
from hpc_dl.compress.device.select import select_largest
from hpc_dl.compress.eden import Eden
from hpc_dl.compress.powersgd import PowerSgd
from hpc_dl.compress.topk import Threshold
from hpc_dl.sync.exchange.base import Exchange
from hpc_dl.sync.exchange.device_eden import DeviceEdenExchange, ResidentEdenExchange
from hpc_dl.sync.exchange.device_memory import DeviceMemory as DeviceMemory
from hpc_dl.sync.exchange.device_memory import ResidentMemory
from hpc_dl.sync.exchange.gather import GatherExchange
from hpc_dl.sync.exchange.resident import (
    ResidentLowRankExchange,
    ResidentRoundsExchange,
    ResidentThresholdExchange,
    ResidentTopKExchange,
    ResidentTwoPhaseExchange,
)
from hpc_dl.sync.exchange.rounds import RoundsExchange
from hpc_dl.sync.exchange.tensor_codec import ResidentTensorCodecExchange, TensorCodecExchange
from hpc_dl.sync.exchange.two_phase import TwoPhaseExchange

#: The resident exchange for the first class of which the compressor is an instance.
_RESIDENT: dict[type, type[Exchange]] = {
    TensorCodec: ResidentTensorCodecExchange,
    Eden: ResidentEdenExchange,
    Codec: ResidentTwoPhaseExchange,
    Threshold: ResidentThresholdExchange,
    Sparsifier: ResidentTopKExchange,
    PowerSgd: ResidentLowRankExchange,
    object: ResidentRoundsExchange,
}


class DeviceTwoPhaseExchange(TwoPhaseExchange):
    """Encodes and decodes all shards of a bucket in one call."""

    def __init__(self, codec: Codec, *args: Any):
        self._kernels: DeviceCodec = kernels_of(codec)
        super().__init__(*args)

    def _encode_shards(self, bucket: Any, residual: Any, step: Step, parts: list[Array]) -> None:
        lo = self._lo
        hi = self._hi
        if hi - lo == self.unit.size:
            return
        # Including this rank's own shard makes for fewer, if larger, kernels.
        own = None if residual is None else residual[lo:hi].clone()
        shards = [(owner, a, b) for owner, (a, b) in enumerate(self._shards) if b > a]
        pieces = [Shard(a, b, self._key(step, owner)) for owner, a, b in shards]
        payloads = self._kernels.encode(bucket, residual, pieces)
        for (owner, _, _), payload in zip(shards, payloads, strict=True):
            if owner != step.rank:
                parts[owner] = payload
        if residual is not None:
            residual[lo:hi] = own

    def _decode_shards(self, payloads: list[Array], bucket: Any) -> None:
        nonempty = [
            (payload, b - a)
            for (a, b), payload in zip(self._shards, payloads, strict=True)
            if b > a
        ]
        payloads, sizes = [payload for payload, _ in nonempty], [size for _, size in nonempty]
        self._kernels.decode(payloads, sizes, bucket, add=False)

    def _encode(self, x: Any, residual: Any, key: int) -> Array:
        return self._kernels.encode(x, residual, [Shard(0, len(x), key)])[0]

    def _decode_add(self, payload: Array, out: Any) -> None:
        self._kernels.decode([payload], [len(out)], out, add=True)


class DeviceGatherExchange(GatherExchange):
    """Selects on the device; the selected entries are copied to the host."""

    def __init__(self, compressor: Sparsifier, *args: Any):
        self._select_entries: Select = kernels_of(compressor)
        super().__init__(*args)

    def _select(self, bucket: Any, residual: Any, state: State, step: Step) -> Sparse:
        return self._select_entries(bucket, residual, step)

    def _largest(self, mine: Any, residual: Any, count: int, step: Step) -> Sparse:
        return select_largest(mine, residual, count, False, step)

    def _add(self, rows: Array, out: Any) -> None:
        # A device adds duplicates in any order, so add ascending runs of indices one at a time.
        ends = np.flatnonzero(rows[1:, 0] <= rows[:-1, 0]) + 1
        on_device = self.memory.from_host(rows)
        for start, stop in pairwise([0, *ends.tolist(), len(rows)]):
            out[on_device[start:stop, 0]] += on_device[start:stop, 1].view(torch.float32)

    def _restore(self, total: Any, out: Any) -> None:
        out.copy_(total)


class DeviceRoundsExchange(RoundsExchange):
    """All-reduces buffers computed on the device; the compressor's state is on the host."""

    def _rounds(self, x: Any, out: Any, residual: Any, state: State, step: Step) -> Any:
        kernels = kernels_of(self.scheme.compressor)
        return kernels(x, out, residual, state, self.unit, step)


def make_device_exchange(
    comm: Communicator, unit: Unit, scheme: Scheme, seed: int, device: torch.device
) -> Exchange:
    """Create the exchange for a scheme whose compressor has device kernels."""
    compressor = scheme.compressor
    if is_resident(comm, device):
        kind = next(kind for base, kind in _RESIDENT.items() if isinstance(compressor, base))
        return kind(comm, unit, scheme, seed, ResidentMemory(device))
    memory = DeviceMemory(device)
    if isinstance(compressor, TensorCodec):
        return TensorCodecExchange(comm, unit, scheme, seed, memory)
    if isinstance(compressor, Eden):
        return DeviceEdenExchange(comm, unit, scheme, seed, memory)
    if isinstance(compressor, Codec):
        return DeviceTwoPhaseExchange(compressor, comm, unit, scheme, seed, memory)
    if isinstance(compressor, Sparsifier):
        return DeviceGatherExchange(compressor, comm, unit, scheme, seed, memory)
    return DeviceRoundsExchange(comm, unit, scheme, seed, memory)
