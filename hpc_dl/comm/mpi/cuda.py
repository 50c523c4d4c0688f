"""The ``cuda`` option of the ``mpi`` communicator, and detection of a GPU-aware MPI."""

import ctypes
import sys
from enum import StrEnum
from typing import Any

from hpc_dl.errors import OptionError


class CudaMode(StrEnum):
    """How the ``mpi`` communicator handles device tensors."""

    AWARE = "aware"
    STAGE = "stage"
    ERROR = "error"


#: The functions that report GPU support, for each GPU platform of torch. Open MPI uses ``rocm``
#: where MPICH uses ``hip``.
_QUERIES = {
    "cuda": ("MPIX_Query_cuda_support",),
    "hip": ("MPIX_Query_rocm_support", "MPIX_Query_hip_support"),
}


def choose_cuda_mode(text: str) -> CudaMode:
    """Resolve the option ``cuda``.

    Raises:
        OptionError: The value is not ``auto``, ``aware``, ``stage`` or ``error``.
    """
    if text == "auto":
        return CudaMode.AWARE if mpi_is_cuda_aware() else CudaMode.ERROR
    try:
        return CudaMode(text)
    except ValueError:
        raise OptionError.unknown("value for option cuda", text, ["auto", *CudaMode]) from None


def mpi_is_cuda_aware() -> bool:
    """Return whether the loaded MPI library reports GPU support; False if it cannot be queried."""
    torch, library = sys.modules.get("torch"), mpi_library()
    kind = "hip" if torch is not None and torch.version.hip else "cuda"
    return any(getattr(library, name)() for name in _QUERIES[kind] if hasattr(library, name))


def mpi_library() -> Any:
    """Return a ctypes handle for the MPI library that mpi4py has loaded.

    Python loads extensions with local symbol scope, so the library's symbols are not global. They
    can be looked up through the extension that links against it.
    """
    from mpi4py import MPI

    return ctypes.CDLL(MPI.__file__)
