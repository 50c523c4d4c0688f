"""``rank_zero_first``: let one rank fill a cache before the others read it."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from hpc_dl import world
from hpc_dl.comm.stall import UNLIMITED_CALL
from hpc_dl.errors import HpcDlError
from hpc_dl.health import probe
from hpc_dl.torch.basics import init
from hpc_dl.world.calls import CallSignature

_is_in_block = False


@contextmanager
def rank_zero_first() -> Iterator[None]:
    """Run a block on rank 0, and then on the other ranks, as for a download to a shared directory.

    Collective: every rank must enter the block, which must not call other collectives. All ranks
    leave it together. No hang, step or stall timeout applies meanwhile. It calls ``init()`` if the
    script has not.

    >>> with hvd.rank_zero_first():  # doctest: +SKIP
    ...     data = torchvision.datasets.MNIST("data", download=True)

    Raises:
        HpcDlError: On the other ranks, if the block has raised an exception on rank 0.
    """
    global _is_in_block
    if _is_in_block:  # The enclosing block has ordered the ranks already.
        yield
        return
    if not world.is_initialized():
        init()
    _is_in_block = True
    try:
        with probe.without_timeouts():
            is_first = world.rank() == 0
            if not is_first and _meet("begin"):
                raise HpcDlError(
                    "the block of rank_zero_first() has failed on rank 0; see its error"
                )
            try:
                yield
            except Exception:
                if is_first:
                    _meet("begin", has_failed=True)
                raise
            if is_first:
                _meet("begin")
            _meet("end")
    finally:
        _is_in_block = False


def _meet(name: str, has_failed: bool = False) -> bool:
    """Wait for all ranks, and return whether rank 0 has failed."""
    group = world.current().group
    flag = np.array([has_failed], np.int64)
    group.run(CallSignature(UNLIMITED_CALL, name), lambda: group.comm.broadcast(flag, 0), [flag])
    return bool(flag[0])
