"""Large-count support: pass buffers of any size to MPI 3, whose counts are C ints."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpc_dl.comm.mpi.library import MPI
from hpc_dl.comm.protocol import Array

#: Maximum count or displacement in one call, which is also the chunk size of a broadcast.
MAX_COUNT = 1 << 30


@contextmanager
def bytes_type(nbytes: int) -> Iterator[MPI.Datatype | None]:
    """Yield an MPI datatype of ``nbytes`` bytes, with which one call can pass more than 2 GiB."""
    if not nbytes:
        yield None
        return
    datatype = _create_type(nbytes).Commit()
    try:
        yield datatype
    finally:
        datatype.Free()


def _create_type(nbytes: int) -> MPI.Datatype:
    blocks, rest = divmod(nbytes, MAX_COUNT)
    if not blocks:
        return MPI.BYTE.Create_contiguous(rest)
    block = MPI.BYTE.Create_contiguous(MAX_COUNT)
    try:
        return MPI.Datatype.Create_struct(
            [blocks, rest], [0, blocks * MAX_COUNT], [block, MPI.BYTE]
        )
    finally:
        block.Free()


@contextmanager
def as_bytes(flat: Array) -> Iterator[list[Any]]:
    """Yield a buffer specification of an array's bytes. Start the message within this context."""
    if flat.nbytes <= MAX_COUNT:
        yield [flat, flat.nbytes, MPI.BYTE]
        return
    with bytes_type(flat.nbytes) as whole:
        yield [flat, 1, whole]


def pieces(flat: Any) -> list[Any]:
    """Split a 1-D array or tensor into chunks of at most ``MAX_COUNT`` elements."""
    return [flat[start : start + MAX_COUNT] for start in range(0, len(flat), MAX_COUNT)]


def broadcast(comm: MPI.Comm, flat: Array, root: int) -> None:
    """Overwrite the 1-D array ``flat`` with the values of rank ``root``."""
    for piece in pieces(flat.view(np.uint8)):
        comm.Bcast([piece, piece.nbytes, MPI.BYTE], root)
