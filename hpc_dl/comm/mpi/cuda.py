"""Device tensors over MPI: passed to a GPU-aware library, copied through the host, or refused."""

import ctypes
import sys
from enum import StrEnum
from typing import Any

from hpc_dl.errors import OptionError


class CudaMode(StrEnum):
    """How CUDA tensors travel over plain MPI."""

    AWARE = "aware"
    STAGE = "stage"
    ERROR = "error"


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
