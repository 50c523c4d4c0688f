"""Device tensors over MPI: passed to a GPU-aware library, copied through the host, or refused."""

import ctypes
import sys
from abc import abstractmethod
from enum import StrEnum
from typing import Any

from hpc_dl.comm.protocol import Op
from hpc_dl.comm.through_host import ThroughHost
from hpc_dl.core.arrays import gpu_module
from hpc_dl.errors import OptionError, UnsupportedError


class CudaMode(StrEnum):
    """How CUDA tensors travel over plain MPI."""

    AWARE = "aware"
    STAGE = "stage"
    ERROR = "error"


class CudaTensors(ThroughHost):
    """The collectives on CUDA tensors."""

    cuda: CudaMode

    @abstractmethod
    def _mpi_allreduce(self, flat: Any, op: Op) -> None:
        """Reduce a 1-D tensor in place by MPI's own all-reduce."""

    @abstractmethod
    def _mpi_broadcast(self, flat: Any, root: int) -> None:
        """Broadcast a 1-D tensor of bytes in place."""

    def check_device(self, x: Any) -> None:
        if self.cuda is CudaMode.ERROR:
            raise UnsupportedError(self._no_device(x))
        super().check_device(x)

    def _why_host(self) -> str:
        if self.cuda is CudaMode.STAGE:
            return "the communicator is mpi:cuda=stage"
        return "MPI takes device tensors only in broadcasts and in all-reduces of 32 bits or more"

    def _allreduce_device(self, x: Any, op: Op, scale: float) -> None:
        self.check_device(x)
        # This may be the communication thread, whose streams are not those of the caller.
        _synchronize(x)
        if self.cuda is CudaMode.STAGE or x.dtype.itemsize <= 2:  # see mpi_reduces
            super()._allreduce_device(x, op, scale)
        else:
            self._mpi_allreduce(x.view(-1), op)
            if scale != 1.0:
                x.mul_(scale)
        _synchronize(x)

    def _broadcast_device(self, x: Any, root: int) -> None:
        self.check_device(x)
        _synchronize(x)
        if self.cuda is CudaMode.STAGE:
            super()._broadcast_device(x, root)
        else:
            # As bytes, since MPI has no 16-bit floats.
            self._mpi_broadcast(x.view(-1).view(sys.modules["torch"].uint8), root)
        _synchronize(x)


def _synchronize(x: Any) -> None:
    """Wait for the kernels that use ``x``: MPI knows no streams."""
    gpu_module(x.device).synchronize(x.device)


# --- the option `cuda` ----------------------------------------------------------------

#: The functions by which MPI libraries tell that they take GPU memory, by the kind of GPU that
#: torch is built for. Open MPI says ``rocm`` for what MPICH calls ``hip``.
_QUERIES = {
    "cuda": ("MPIX_Query_cuda_support",),
    "hip": ("MPIX_Query_rocm_support", "MPIX_Query_hip_support"),
}


def choose_cuda_mode(text: str) -> CudaMode:
    """Resolve the option ``cuda``.

    Raises:
        OptionError: not one of auto, aware, stage, error.
    """
    if text == "auto":
        return CudaMode.AWARE if mpi_is_cuda_aware() else CudaMode.ERROR
    try:
        return CudaMode(text)
    except ValueError:
        raise OptionError.unknown("value for option cuda", text, ["auto", *CudaMode]) from None


def mpi_is_cuda_aware() -> bool:
    """Ask the MPI library that is loaded; one that cannot be asked counts as not aware."""
    torch, library = sys.modules.get("torch"), mpi_library()
    kind = "hip" if torch is not None and torch.version.hip else "cuda"
    return any(getattr(library, name)() for name in _QUERIES[kind] if hasattr(library, name))


def mpi_library() -> Any:
    """Return the MPI library that mpi4py has loaded.

    Its names are not among those of the process, as Python keeps what extensions load apart; but
    an extension shows the names of what it is linked with.
    """
    from mpi4py import MPI

    return ctypes.CDLL(MPI.__file__)
