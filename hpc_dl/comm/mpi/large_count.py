"""Pass memory of any size to MPI, whose calls count in C ints up to version 3 of the standard."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from mpi4py import MPI

from hpc_dl.comm.protocol import Array

#: The most items that a call counts, or that lie before an offset; and the bytes of a broadcast.
MAX_COUNT = 1 << 30


@contextmanager
def bytes_type(nbytes: int) -> Iterator[MPI.Datatype | None]:
    """Create an MPI type of ``nbytes`` bytes: calls that count in it can pass more than 2 GiB."""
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
    """Describe an array as the bytes of one message, which is started in this context."""
    if flat.nbytes <= MAX_COUNT:
        yield [flat, flat.nbytes, MPI.BYTE]
        return
    with bytes_type(flat.nbytes) as whole:
        yield [flat, 1, whole]


def pieces(flat: Any) -> list[Any]:
    """Cut a 1-D array or tensor into pieces that a call can count."""
    return [flat[start : start + MAX_COUNT] for start in range(0, len(flat), MAX_COUNT)]


def broadcast(comm: MPI.Comm, flat: Array, root: int) -> None:
    """Overwrite the 1-D ``flat`` with that of rank ``root``."""
    for piece in pieces(flat.view(np.uint8)):
        comm.Bcast([piece, piece.nbytes, MPI.BYTE], root)
