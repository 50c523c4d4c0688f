"""Check that all ranks of a process group call the same collective.

Shared memory and MPI pair whatever the ranks call, so an all-reduce of a loss could be summed with
another rank's gradients. The check adds no round trip to a small all-reduce: on one node it uses
the collective's first barrier, and between nodes a small sum travels with the check.
"""

import functools
import hashlib
import reprlib
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.collectives import QUICK_TYPES
from hpc_dl.comm.shm.memory import NodeBarrier, NodeGroup, allocate
from hpc_dl.errors import MismatchError

_DIGEST_BYTES = 8
_RECORD_BYTES = 128
#: Between nodes, floating-point sums of up to this many elements travel with the check.
INLINE_ELEMENTS = 24
#: The position of the sum's elements in the message, after the digest's words and their squares.
_PAYLOAD = _DIGEST_BYTES


class Call(NamedTuple):
    """The properties of a collective that must be equal on all ranks."""

    name: str
    record: bytes
    """A digest of the description, followed by the description, padded or truncated."""


@functools.lru_cache(maxsize=4096)
def describe_call(
    name: str, dtype: object = None, counts: tuple[int, ...] = (), detail: str = ""
) -> Call:
    """Describe a collective by its name, dtype, tensor sizes, and its op or root rank."""
    unit = "element" if counts == (1,) else "elements"
    sizes = f"{'+'.join(map(str, counts))} {unit}" if counts else ""
    text = f"{name}({', '.join(str(part) for part in (detail, dtype, sizes) if part)})".encode()
    digest = hashlib.blake2b(text, digest_size=_DIGEST_BYTES).digest()
    return Call(name, (digest + text)[:_RECORD_BYTES].ljust(_RECORD_BYTES))


def _mismatch(records: Sequence[bytes]) -> MismatchError:
    other = next(rank for rank, record in enumerate(records) if record != records[0])
    first, second = (records[rank][_DIGEST_BYTES:].decode().rstrip() for rank in (0, other))
    return MismatchError(
        f"the ranks of this process group called different collectives: rank 0 called {first}, "
        f"but rank {other} called {second}. All ranks must call the same collectives in the same "
        "order. If they have different numbers of batches, use DistributedDataParallel.join() or "
        "give all ranks the same number"
    )


class Agreement(Protocol):
    """Runs collectives only if all ranks call the same one, and raises `MismatchError` if not.

    After a mismatch the ranks are out of step, so all later calls raise it too.
    """

    def run(self, call: Call, collective: Callable[[], None] | None = None) -> None:
        """Run ``collective``, which ``call`` describes. Without one, this is a barrier."""

    def sum_inline(self, call: Call, flat: Array) -> bool:
        """Sum ``flat`` in place as part of the check if possible, and return whether it was."""


class AgreeingBarrier(NodeBarrier):
    """The `Agreement` of a single node: the first barrier of each collective compares the calls.

    Until that barrier a rank writes only to its own staging memory, so no tensor is corrupted.
    Records alternate between two slots, for the same reason as in ``exchange``.
    """

    def __init__(self, node: NodeGroup):
        """Allocate the slots. Collective: every rank of the node must call it."""
        super().__init__(node)
        parts = allocate(node, 2 * _RECORD_BYTES).parts
        self._records = [
            [part[start : start + _RECORD_BYTES].data for part in parts]
            for start in (0, _RECORD_BYTES)
        ]
        self._digests = [[record.cast("q") for record in slot] for slot in self._records]
        self._turn = 0
        self._unchecked: Call | None = None
        self._mismatched: list[bytes] = []

    def run(self, call: Call, collective: Callable[[], None] | None = None) -> None:
        if self._mismatched:
            raise _mismatch(self._mismatched)
        self._unchecked = call
        if collective is not None:
            collective()
        if self._unchecked is not None:  # Empty tensors need no barrier of their own.
            self.wait()

    def sum_inline(self, call: Call, flat: Array) -> bool:
        return False

    def wait(self) -> None:
        call, self._unchecked = self._unchecked, None
        if call is None:
            super().wait()
            return
        self._turn = turn = self._turn ^ 1
        self._records[turn][self._rank][:] = call.record
        super().wait()
        own = self._digests[turn][self._rank][0]
        for digest in self._digests[turn]:
            if digest[0] != own:
                self._mismatched = [bytes(record) for record in self._records[turn]]
                raise _mismatch(self._mismatched)


class Transport(Protocol):
    """The collectives that `AgreementBetweenNodes` needs."""

    def allreduce(self, flat: Array, op: Op, scale: float) -> None: ...
    def allgather(self, flat: Array, results: Sequence[Array]) -> None: ...


def check_all_to_all(
    transport: Transport, rank: int, size: int, received: Sequence[int], sent: Sequence[int]
) -> None:
    """Check that every rank expects as many elements as the others send it. Collective.

    The sender of each message adds a hash of its source, destination and length to a sum, and the
    receiver subtracts it. So one all-reduce of one number checks all messages.

    Raises:
        MismatchError: the sizes do not match. Raised on all ranks.
    """
    outgoing = _hash_messages(rank * size + np.arange(len(sent)), sent)
    incoming = _hash_messages(np.arange(len(received)) * size + rank, received)
    balance = np.array([outgoing - incoming], np.int64)
    transport.allreduce(balance, Op.SUM, 1.0)
    if balance[0]:
        raise MismatchError(
            f"the ranks of this process group called all_to_all with sizes that do not match: rank "
            f"{rank} sends {reprlib.repr(sent)} elements and expects {reprlib.repr(received)}. "
            "Each rank must expect from another rank exactly what that rank sends to it"
        )


def _hash_messages(pairs: Array, lengths: Sequence[int]) -> int:
    """Return the sum of 32-bit hashes of messages, given their rank pairs and lengths."""
    odd = np.uint64(0x9E3779B97F4A7C15)
    mixed = pairs.astype(np.uint64) * odd + np.array(lengths, np.int64).astype(np.uint64)
    for _ in range(2):
        mixed = (mixed ^ (mixed >> np.uint64(29))) * odd
    return int((mixed >> np.uint64(32)).sum())


class AgreementBetweenNodes:
    """The `Agreement` of several nodes: each collective starts with a sum of a fixed size.

    Numbers are all equal to one rank's if and only if their sum and the sum of their squares are
    ``size`` times that rank's, so all ranks reach the same conclusion.
    """

    def __init__(self, transport: Transport, size: int):
        self._transport = transport
        self._size = size
        self._mismatched: list[bytes] = []

    def run(self, call: Call, collective: Callable[[], None] | None = None) -> None:
        self._sum(call)
        if collective is not None:
            collective()

    def sum_inline(self, call: Call, flat: Array) -> bool:
        if flat.size > INLINE_ELEMENTS or flat.dtype not in QUICK_TYPES:
            return False
        total = self._sum(call, flat)[_PAYLOAD : _PAYLOAD + flat.size]
        with np.errstate(over="ignore"):  # float32 overflows to infinity, as in any other sum
            flat[:] = total
        return True

    def _sum(self, call: Call, flat: Array | None = None) -> Array:
        if self._mismatched:
            raise _mismatch(self._mismatched)
        template, expected = _message(call, self._size)
        message = template.copy()
        if flat is not None:
            message[_PAYLOAD : _PAYLOAD + flat.size] = flat
        self._transport.allreduce(message, Op.SUM, 1.0)
        if not message.tobytes().startswith(expected):
            records = np.empty((self._size, _RECORD_BYTES), np.uint8)
            self._transport.allgather(np.frombuffer(call.record, np.uint8).copy(), list(records))
            self._mismatched = [record.tobytes() for record in records]
            raise _mismatch(self._mismatched)
        return message


@functools.lru_cache(maxsize=4096)
def _message(call: Call, size: int) -> tuple[Array, bytes]:
    """Return a call's message with an empty payload, and how its sum starts if the ranks agree."""
    # Squares of 16-bit words have exact sums in float64 for up to two million ranks.
    words = np.frombuffer(call.record[:_DIGEST_BYTES], np.uint16).astype(np.float64)
    header = np.concatenate([words, words * words])
    return np.concatenate([header, np.zeros(INLINE_ELEMENTS)]), (header * size).tobytes()
