"""What ranks tell each other of the calls that they are about to make."""

import json
import sys
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import gpu_type, type_named

#: What a rank does in an agreement: it makes a call, or it has joined.
CALLS, JOINED = 1, 2
#: Calls in which ranks that have joined can take part.
JOINABLE = frozenset(
    {"allreduce", "reduce", "update", "allgather", "alltoall", "barrier", "present", "confirm"}
)
#: Calls that ranks agree on over Horovod, too: it sends these as bytes, and compares no shapes.
AS_BYTES = frozenset(
    {
        *("allgather", "broadcast", "alltoall", "reducescatter", "allgather_object", "gather"),
        *("step times", "timeline"),
    }
)


class CallSignature(NamedTuple):
    """The call that a rank is about to make: all that must be equal on all ranks."""

    what: str
    """The collective, or another step on which ranks agree."""
    name: str
    shape: tuple[int | None, ...] = ()
    """None where ranks may differ."""
    dtype: str = ""
    op: str = ""
    scale: float = 1.0
    root: int = 0
    state: str = ""
    """The step and the guard of a reducer's compression."""
    packed: str = ""
    """The shapes of the tensors that are sent as this one."""
    rates: str = ""
    """The learning rates of the step that follows."""
    unagreed: int = 0
    """How many device collectives have followed the first agreement of the step."""

    def describe(self) -> str:
        """Describe the call in an error message."""
        parts = [f"{self.what} {self.name!r}"]
        if self.dtype:
            shape = ", ".join("any" if n is None else str(n) for n in self.shape)
            parts.append(f"shape ({shape}) {self.dtype}")
        if self.packed:
            parts.append(f"packed of shapes {self.packed}")
        if self.op:
            parts.append(f"op {self.op}" + (f" scale {self.scale:g}" if self.scale != 1 else ""))
        if self.what == "broadcast":
            parts.append(f"root {self.root}")
        if self.state:
            parts.append(f"compression at {self.state}")
        if self.rates:
            parts.append(f"learning rates {self.rates}")
        if self.unagreed:
            parts.append(f"after {self.unagreed} further collective(s) of the step")
        return ", ".join(parts)


def row_of(kind: int, text: str) -> Array:
    """Return what a rank contributes to an agreement: what it does, and the hash of its call."""
    return np.array([kind, xxhash.xxh3_64_intdigest(text.encode())], np.uint64).view(np.int64)


def allgather_text(comm: Communicator, text: str) -> list[str]:
    """Return the texts of all ranks, by rank."""
    arrays = comm.allgather(np.frombuffer(text.encode(), np.uint8))
    return [array.tobytes().decode() for array in arrays]


def broadcast_bytes(comm: Communicator, data: bytes, root: int) -> Array:
    """Return the bytes of rank ``root``, whose number the other ranks do not know."""
    array = np.frombuffer(data, np.uint8).copy()
    length = comm.broadcast(np.array([len(array)], np.int64), root)
    if comm.rank != root:
        array = np.empty(int(length[0]), np.uint8)
    return comm.broadcast(array, root)


def parse_call(text: str | bytes) -> CallSignature:
    """Read a signature that a rank has sent as JSON."""
    what, name, shape, *rest = json.loads(text)
    return CallSignature(what, name, tuple(shape), *rest)


def zeros_of(shape: tuple[int, ...], dtype: str) -> Any:
    """Make zeros like those of the others: on the GPU if theirs are there."""
    if dtype.startswith("torch."):
        torch = sys.modules["torch"]
        return torch.zeros(
            shape, dtype=getattr(torch, dtype.removeprefix("torch.")), device=gpu_type() or "cpu"
        )
    return np.zeros(shape, type_named(dtype))
