"""The ``cuda`` option of the ``mpi`` communicator, and detection of a GPU-aware MPI."""

import ctypes
import os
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
#: The value of MPIX_GPU_SUPPORT_CUDA.
_MPICH_CUDA = 0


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
    torch = sys.modules.get("torch")
    library = mpi_library()
    mpi = sys.modules.get("mpi4py.MPI")
    # Cray MPICH takes device memory only with this variable, and exits if it then cannot.
    if mpi is not None and "CRAY MPICH" in mpi.Get_library_version():
        return os.environ.get("MPICH_GPU_SUPPORT_ENABLED") == "1"
    if torch is not None and torch.version.hip:
        kind = "hip"
    else:
        kind = "cuda"
    if kind == "cuda" and hasattr(library, "MPIX_GPU_query_support"):
        # In MPICH 3.4, MPIX_Query_cuda_support aborts on an inverted assertion.
        supported = ctypes.c_int()
        library.MPIX_GPU_query_support(_MPICH_CUDA, ctypes.pointer(supported))
        return bool(supported.value)
    return any(getattr(library, name)() for name in _QUERIES[kind] if hasattr(library, name))


def mpi_library() -> Any:
    """Return a ctypes handle for the MPI library that mpi4py has loaded.

    Python loads extensions with local symbol scope, so the library's symbols are not global. They
    can be looked up through the extension that links against it.
    """
    from hpc_dl.comm.mpi.library import MPI

    return ctypes.CDLL(MPI.__file__)
