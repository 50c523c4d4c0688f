"""The collectives of a prediction."""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import numpy as np

from hpc_dl.cluster.signing import dumps
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.file_events import unwatched_files
from hpc_dl.errors import HpcDlError
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.calls import broadcast_bytes
from hpc_dl.world.devices import load_object

T = TypeVar("T")


class RanksChangedError(Exception):
    """An elastic job has lost a rank, so the others must divide the batches again."""


class Team:
    """The ranks that have begun a prediction together. All methods are collective.

    Args:
        group: The ranks of the job.
        description: What they predict, on which they must agree.

    Raises:
        MismatchError: A rank has made another call. Raised on every rank.
    """

    def __init__(self, group: Group, description: str):
        self.group = group
        self.comm = comm = group.comm
        call = CallSignature("predict", description)
        self.rank: int
        self.size: int
        self.rank, self.size = group.run(call, lambda: (comm.rank, comm.size))

    def run(self, name: str, call: Callable[[], T]) -> T:
        """Return the result of a call that uses the communicator.

        Raises:
            RanksChangedError: A rank was lost. Raised on all that remain.
        """

        # After a loss, the group repeats the call on the remaining ranks.
        def call_unless_changed() -> list[T]:
            return [call()] if self.comm.size == self.size else []

        results: list[T] = self.group.run(CallSignature("predict", name), call_unless_changed)
        if not results:
            raise RanksChangedError
        return results[0]

    def maxima(self, name: str, row: Sequence[float]) -> list[float]:
        """Return the elementwise maximum of ``row`` over all ranks."""
        found = self.run(name, lambda: self.comm.allreduce(np.array(row, np.float64), Op.MAX))
        maxima: list[float] = found.tolist()
        return maxima

    def table(self, name: str, row: Sequence[int]) -> Array:
        """Return the ``row`` of every rank."""
        return self.run(name, lambda: self.comm.allgather_into_array(np.array(row, np.int64)))

    def broadcast(self, name: str, value: T, root: int = 0) -> T:
        """Return the object of rank ``root``."""
        data = dumps(value) if self.rank == root else b""
        received = self.run(name, lambda: broadcast_bytes(self.comm, data, root))
        return value if self.rank == root else load_object(received.data)

    def allgather(self, name: str, value: T) -> list[T]:
        """Return the object of every rank."""
        data = np.frombuffer(dumps(value), np.uint8)
        return [load_object(x.data) for x in self.run(name, lambda: self.comm.allgather(data))]

    def vote(self, error: HpcDlError | None) -> int:
        """Return this rank's entry for `maxima`, by which the lowest rank with an error wins."""
        return 0 if error is None else self.size - self.rank

    def raise_first(self, error: HpcDlError | None, vote: float) -> None:
        """Raise the error of the rank that has won a `vote` on all ranks, if there is one."""
        if vote:
            first = self.broadcast("error", error, self.size - int(vote))
            assert first is not None
            raise first

    def on_all(self, name: str, call: Callable[[], T]) -> T:
        """Return the result of local work, or raise the error of any rank on all of them."""
        result: Any = None
        error = None
        try:
            with unwatched_files():
                result = call()
        except HpcDlError as caught:
            error = caught
        self.raise_first(error, self.maxima(name, [self.vote(error)])[0])
        own: T = result
        return own

    def on_first(self, name: str, call: Callable[[], T]) -> T:
        """Call a function on rank 0, and return its result or raise its error on all ranks."""
        result: Any = self.on_all(name, call if self.rank == 0 else lambda: None)
        shared: T = self.broadcast(name, result)
        return shared
