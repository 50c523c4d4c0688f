"""The short way of a small array through an all-reduce."""

from abc import abstractmethod

import numpy as np

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import scale_in_place
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.collectives import QUICK_TYPES, SMALL_BYTES

# Looking an op up by its name in the enumeration takes as long as the other checks together.
_SUM, _AVERAGE = Op.SUM, Op.AVERAGE


def is_small(x: Array) -> bool:
    """Tell whether the sum of such arrays takes the short way: on all ranks, queued or not."""
    return x.nbytes <= SMALL_BYTES and x.dtype in QUICK_TYPES


class QuickSums(BaseCommunicator):
    """Sums small arrays of the common types without the checks for all the other cases.

    These would take as long as the reduction.
    """

    @abstractmethod
    def _quick_sum(self, x: Array) -> None:
        """Sum up to SMALL_BYTES of float32 or float64, contiguous and of any shape, in place.

        ``_allreduce`` must take this way, too: one rank may call at once what another has queued.
        """

    def allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Array:
        """Combine ``x`` over all ranks, in place, and return it; see the base class."""
        if (
            type(x) is np.ndarray
            and x.dtype in QUICK_TYPES
            and 0 < x.nbytes <= SMALL_BYTES
            and x.flags.carray
            and (op is _SUM or op is _AVERAGE)
            and self._queue.idle()
        ):
            with self._queue.running:  # also for the watchdog, which counts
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
