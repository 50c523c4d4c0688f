"""Kernels: loops that numba compiles, with a NumPy reference for machines without numba.

Loops run without the interpreter's lock. Both versions give the same bytes; the tests compare them.

C with AVX2 would be faster. In GB/s of float32 read on one core of an EPYC processor: the largest
1 % by a threshold 8 to 10 (numba 3.8), one bit 2.9 to 3.8 (2.3), int8 3.0 to 3.7 (2.6), a cast to
float16 6 to 9 (torch 1.4, NumPy 0.4).
"""

import functools
import importlib
import logging
import threading
from collections.abc import Callable
from typing import Any

log = logging.getLogger("hpc_dl.compress")
#: Functions marked by ``called_by_loops`` that numba does not know yet.
_called: list[Callable[..., Any]] = []
_lock = threading.Lock()


def called_by_loops(function: Callable[..., Any]) -> Callable[..., Any]:
    """Let loops call a plain function, which numba inlines.

    numba compiles a cached loop anew when the loop's own file changes, not when another file does.
    So a function that may change must be in the file of the loops that call it.
    """
    _called.append(function)
    return function


@functools.cache
def _numba() -> Any:
    """Return numba, or the error of its import."""
    try:
        return importlib.import_module("numba")
    except ImportError as error:
        return error


def available() -> bool:
    """Tell whether loops are compiled."""
    return not isinstance(_numba(), ImportError)


def compiled(loop: Callable[..., Any]) -> Any:
    """Compile a loop, which other loops may call; return None without numba.

    Call this when the kernel is first used, since importing this package must not import numba.
    """
    if not available():
        return None
    numba = _numba()
    with _lock:
        while _called:
            importlib.import_module("numba.extending").register_jitable(_called.pop())
    try:
        return numba.njit(nogil=True, cache=True)(loop)
    except RuntimeError:  # No writable folder for the cache: compile in each process.
        return numba.njit(nogil=True)(loop)


class Kernel:
    """A function that runs as a compiled loop, or in NumPy without numba."""

    def __init__(self, loop: Callable[..., Any], reference: Callable[..., Any]):
        self.loop, self.reference = loop, reference

    @functools.cached_property
    def fastest(self) -> Callable[..., Any]:
        """The compiled loop, or the reference without numba."""
        if not available():
            _warn_of_numpy(_numba())
        function: Callable[..., Any] = compiled(self.loop) or self.reference
        return function

    def __call__(self, *args: Any) -> Any:
        """Run the faster version."""
        return self.fastest(*args)


@functools.cache
def _warn_of_numpy(error: ImportError) -> None:
    log.warning(
        "compression kernels run in NumPy, several times slower: %s; install "
        "'hpc_dl[kernels]' to have them compiled",
        error,
    )
