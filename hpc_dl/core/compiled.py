"""Optional numba kernels, each with a NumPy reference implementation as the fallback.

Compiled loops release the GIL. Both versions produce the same bytes, which the tests check.

C with AVX2 would be faster. On one EPYC core, in GB/s of float32 input: top 1% by threshold 8 to 10
(numba 3.8), one bit 2.9 to 3.8 (2.3), int8 3.0 to 3.7 (2.6), cast to float16 6 to 9 (torch 1.4,
NumPy 0.4).
"""

import functools
import importlib
import logging
import threading
from collections.abc import Callable
from typing import Any

from hpc_dl.cluster.launcher_env import find_place

log = logging.getLogger("hpc_dl.compress")
#: Functions marked with ``called_by_loops`` that are not yet registered with numba.
_called: list[Callable[..., Any]] = []
_lock = threading.Lock()


def called_by_loops(function: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a plain function as callable from compiled loops, into which numba inlines it.

    numba invalidates a cached loop only when the loop's own file changes. A function that may
    change must therefore be in the same file as its callers.
    """
    _called.append(function)
    return function


@functools.cache
def _numba() -> Any:
    """Return the numba module, or the error that importing it raised."""
    try:
        return importlib.import_module("numba")
    except RuntimeError as error:  # SciPy cannot be imported once the main thread has ended.
        return ImportError(str(error))
    except ImportError as error:
        return error


def available() -> bool:
    """Return whether numba can be imported."""
    return not isinstance(_numba(), ImportError)


def compiled(loop: Callable[..., Any], error_model: str = "python") -> Any:
    """Compile a loop, which other loops may call; return None without numba.

    Call this when the kernel is first used, since importing this package must not import numba.

    Args:
        error_model: With ``"numpy"``, a division is not checked for zero, and can be vectorized.
    """
    if not available():
        return None
    numba = _numba()
    with _lock:
        while _called:
            importlib.import_module("numba.extending").register_jitable(_called.pop())
    try:
        return numba.njit(nogil=True, cache=True, error_model=error_model)(loop)
    except RuntimeError:  # No writable cache directory, so compile in each process.
        return numba.njit(nogil=True, error_model=error_model)(loop)


class Kernel:
    """A function that runs as a compiled loop, or in NumPy without numba."""

    def __init__(
        self, loop: Callable[..., Any], reference: Callable[..., Any], error_model: str = "python"
    ):
        self.loop = loop
        self.reference = reference
        self._error_model = error_model

    @functools.cached_property
    def fastest(self) -> Callable[..., Any]:
        """The compiled loop, or the reference without numba."""
        if not available() and find_place().rank == 0:
            _warn_of_numpy(_numba())
        function: Callable[..., Any] = compiled(self.loop, self._error_model) or self.reference
        return function

    def __call__(self, *args: Any) -> Any:
        """Run the compiled loop, or the reference without numba."""
        return self.fastest(*args)


@functools.cache
def _warn_of_numpy(error: ImportError) -> None:
    log.warning(
        "compression kernels run in NumPy, several times slower: %s; install "
        "'hpc_dl[kernels]' to have them compiled",
        error,
    )
