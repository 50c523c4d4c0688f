"""Keep the memory that a training step on CPUs frees, so that the next step can reuse it.

A gradient is freed as soon as it is in its bucket, so the top of the heap is empty after backward.
glibc would return that memory to the kernel, and every step would fault the same pages in again.
Autograd allocates these tensors, so no buffer of ours can take their place.
"""

import ctypes
import os
import platform
import resource

#: The parameters of glibc's ``mallopt``.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
#: The highest mmap threshold that glibc's own tuning reaches. Its trim threshold is twice that.
_MMAP_BYTES = 32 << 20
#: The most free memory to keep.
_MAX_KEPT_BYTES = 1 << 30
#: ``mallopt`` takes a C int.
_MAX_INT = 2**31 - 1
#: The variables that set those parameters, or otherwise end glibc's own tuning.
_VARIABLES = (
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_TOP_PAD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_MMAP_MAX_",
)

#: The largest request so far. One up to this size saves too few page faults to change malloc for.
_kept_bytes = 8 << 20


def keep_free_heap(nbytes: int) -> None:
    """Let glibc's malloc keep this much free memory, unless the user has configured it.

    The setting holds for the whole process, and the largest request wins.
    """
    global _kept_bytes
    nbytes = min(nbytes, _MAX_KEPT_BYTES)
    if nbytes <= _kept_bytes or platform.libc_ver()[0] != "glibc":
        return
    if _is_configured() or _has_address_limit():
        return
    libc = ctypes.CDLL(None)
    # Any setting ends glibc's own tuning, so this threshold gets its highest tuned value.
    if not libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES):
        return
    # M_TOP_PAD would keep memory too, but from 64 MiB on, no thread's heap is ever unmapped. The
    # threshold has room for the gradients and as much again, because a trim returns everything.
    libc.mallopt(_M_TRIM_THRESHOLD, min(2 * nbytes + 2 * _MMAP_BYTES, _MAX_INT))
    _kept_bytes = nbytes


def _is_configured() -> bool:
    """Return whether the environment has settings for malloc, which ours would override."""
    has_tunables = "glibc.malloc." in os.environ.get("GLIBC_TUNABLES", "")
    return has_tunables or any(name in os.environ for name in _VARIABLES)


def _has_address_limit() -> bool:
    """Return whether ``ulimit -v`` or ``-d`` is set, which counts even the pages never touched."""
    limits = (resource.RLIMIT_AS, resource.RLIMIT_DATA)
    return any(resource.getrlimit(limit)[0] != resource.RLIM_INFINITY for limit in limits)
