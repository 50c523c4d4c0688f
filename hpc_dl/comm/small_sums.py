"""Fast path for the all-reduce of small floating-point arrays."""

from abc import abstractmethod

import numpy as np

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import scale_in_place
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.collectives import QUICK_TYPES, SMALL_BYTES

# An enum attribute lookup costs as much as all the other checks together.
_SUM = Op.SUM
_AVERAGE = Op.AVERAGE


def is_small(x: Array) -> bool:
    """Return whether a sum of ``x`` takes the fast path, which does not depend on the rank."""
    return x.nbytes <= SMALL_BYTES and x.dtype in QUICK_TYPES


class QuickSums(BaseCommunicator):
    """Mixin that sums small float32 and float64 arrays without the general argument checks.

    The checks would take as long as the reduction itself.
    """

    @abstractmethod
    def _quick_sum(self, x: Array) -> None:
        """Sum a contiguous float32 or float64 array of at most ``SMALL_BYTES``, in place.

        ``_allreduce`` must use this path too, because one rank may call directly while another has
        queued the same collective.
        """

    def allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Array:
        """Reduce ``x`` over all ranks in place, and return it; see the base class."""
        if (
            type(x) is np.ndarray
            and x.dtype in QUICK_TYPES
            and 0 < x.nbytes <= SMALL_BYTES
            and x.flags.carray
            and (op is _SUM or op is _AVERAGE)
            and self._queue.idle()
        ):
            with self._queue.running:  # The lock also protects the watchdog's counter.
                self.watchdog.begin("allreduce", x)
                try:
                    self._quick_sum(x)
                finally:
                    self.watchdog.end()
            if op is _AVERAGE:
                scale /= self.size
            if abs(scale) > 1.0:
                scale_in_place(x.reshape(-1), scale)
            elif scale != 1.0:
                np.multiply(x, x.dtype.type(scale), out=x)  # which cannot overflow
            return x
        return super().allreduce(x, op, scale, name)
