"""All-reduce with the MPI library's own collectives, for every dtype and op.

The library picks an algorithm that is tuned for the fabric, and may offload it to the switches.
Where its arithmetic differs from NumPy's, the values travel in another dtype.
"""

import numpy as np

from hpc_dl.comm.kernels import scale_in_place
from hpc_dl.comm.mpi.library import MPI
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_half

MPI_OPS = {Op.SUM: MPI.SUM, Op.MIN: MPI.MIN, Op.MAX: MPI.MAX, Op.PRODUCT: MPI.PROD}
#: Elements per call, which bounds the temporary arrays and fits MPI's counts.
CHUNK = 1 << 24
#: From this many bytes per rank, a sum of 16-bit floats is bound by bandwidth rather than latency,
#: so they are not sent as float32.
HALF_SHARE_BYTES = 4096


def mpi_reduces(flat: Array, op: Op) -> bool:
    """Return whether ``MPI_Allreduce`` matches NumPy's result for this dtype and op.

    MPI has no 16-bit floats. Its minimum of a number and NaN may be either, and may differ between
    ranks. Its 8- and 16-bit sums may saturate, whereas NumPy's wrap around.
    """
    if flat.dtype.kind in "iu":
        return op is not Op.SUM or flat.itemsize > 2
    return op in (Op.SUM, Op.PRODUCT) and flat.dtype.kind in "fc" and flat.itemsize > 2


def supports(flat: Array, op: Op) -> bool:
    """Return whether ``allreduce`` takes this dtype and op; it takes all common ones."""
    is_real = flat.dtype.kind in "iuf" and flat.itemsize <= 8
    return is_real or is_half(flat.dtype) or mpi_reduces(flat, op)


def allreduce(comm: MPI.Comm, flat: Array, op: Op, scale: float = 1.0) -> None:
    """Reduce the 1-D ``flat`` in place. 16-bit floats accumulate in float32, and are rounded once.

    Args:
        op: SUM, MIN, MAX or PRODUCT.
        scale: A factor on the result.
    """
    # A warning about an overflow, raised as an error on one rank, would leave the others waiting.
    with np.errstate(all="ignore"):
        for start in range(0, len(flat), CHUNK):
            _allreduce_chunk(comm, flat[start : start + CHUNK], op, scale)


def _allreduce_chunk(comm: MPI.Comm, x: Array, op: Op, scale: float) -> None:
    if mpi_reduces(x, op):
        comm.Allreduce(MPI.IN_PLACE, x, MPI_OPS[op])
        scale_in_place(x, scale)
    elif is_half(x.dtype) and op is Op.SUM and x.nbytes >= HALF_SHARE_BYTES * comm.size:
        _sum_halves(comm, x, scale)
    elif x.itemsize <= 2:
        wide_dtype = np.float32 if is_half(x.dtype) else np.int32
        wide = x.astype(wide_dtype)
        _allreduce_chunk(comm, wide, op, scale)
        x[:] = wide.astype(x.dtype)
    else:
        _extreme_of_floats(comm, x, op)
        scale_in_place(x, scale)


def _sum_halves(comm: MPI.Comm, x: Array, scale: float) -> None:
    """Sum 16-bit floats with an all-to-all and an all-gather, which keep 16 bits on the wire."""
    shares = np.zeros((comm.size, -(-len(x) // comm.size)), x.dtype)
    shares.reshape(-1)[: len(x)] = x
    received = np.empty_like(shares)
    comm.Alltoall(shares.view(np.uint16), received.view(np.uint16))
    total = received.astype(np.float32).sum(axis=0) * np.float32(scale)
    comm.Allgather(total.astype(x.dtype).view(np.uint16), shares.view(np.uint16))
    x[:] = shares.reshape(-1)[: len(x)]


def _extreme_of_floats(comm: MPI.Comm, x: Array, op: Op) -> None:
    """Take the minimum or maximum on integers that sort like the floats, so that NaN propagates."""
    is_nan = np.isnan(x)
    keys = x.view(f"i{x.itemsize}")
    limits = np.iinfo(keys.dtype)
    # Negative floats sort in the reverse order of their bits. Both limits map back to a NaN.
    keys[keys < 0] ^= limits.max
    keys[is_nan] = limits.max if op is Op.MAX else limits.min
    comm.Allreduce(MPI.IN_PLACE, keys, MPI_OPS[op])
    keys[keys < 0] ^= limits.max
