"""The bytes that a rank sends in an exchange, calculated for any world size without running it."""

import sys

from hpc_dl.compress import Compressor, Sparsifier, Step, TensorCodec, Unit
from hpc_dl.sync.exchange.gather import ENTRY_BYTES, sums_shards
from hpc_dl.sync.exchange.two_phase import prefers_two_phases


def bytes_per_rank(compressor: Compressor, unit: Unit, size: int) -> float:
    """Return the bytes that each of ``size`` ranks sends for a bucket, after any warm-up.

    The exchange is flat, not hierarchical. If the number of selected entries depends on the data,
    the result assumes the compressor's nominal payload, and that no two ranks select the same one.
    """
    if isinstance(compressor, TensorCodec):
        from hpc_dl.sync.exchange.tensor_layout import choose_layout  # loads torch

        return choose_layout(compressor, unit, size).sent
    payload = compressor.payload_bytes(unit, size)
    if not isinstance(compressor, Sparsifier):
        return 2 * (size - 1) / size * payload
    density = compressor.density(unit, Step(sys.maxsize, size=size))
    if not sums_shards(compressor, unit, size, density):
        return (size - 1) * payload
    summed = payload if compressor.fixed else min(size * payload, ENTRY_BYTES * unit.size)
    return (size - 1) * (payload / size + max(ENTRY_BYTES, summed / size))


def gathered_or_two_phase_bytes(payload: float, size: int) -> float:
    """Return the bytes that each rank sends for a payload that divides into equal shards."""
    gathered, two_phases = (size - 1) * payload, 2 * (size - 1) * payload / size
    return two_phases if prefers_two_phases(gathered, two_phases) else gathered
