"""Collective execution of the phases of a save or restore; an error on one rank is raised on all.

Checkpoints are written on threads in the background. A thread that waits in MPI spins, and would
take a core from training for as long as the slowest disk writes. These calls poll for their
messages instead, and sleep in between. Messages travel along a spanning tree, so a rank has a
bounded number of peers in a job of any size.
"""

import functools
import importlib.util
import json
import operator
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from hpc_dl.checkpoint.format.files import StorageError
from hpc_dl.cluster.launcher_env import find_launcher
from hpc_dl.comm import Communicator, PointToPoint, SerialCommunicator, make
from hpc_dl.comm.protocol import Array, Op, Work
from hpc_dl.comm.torch.tree import Bytes, Tree, parents_of
from hpc_dl.errors import CheckpointError, HpcDlError, NotInitializedError
from hpc_dl.world import CallSignature, Group, current, is_initialized

#: Tags of messages.
_LENGTH = 1
_DATA = 2
#: Seconds between two polls for a message: short at first, then longer.
_FIRST_PAUSE = 5e-5
_LONGEST_PAUSE = 2e-3
#: An error message lists at most this many of the ranks that failed.
_RANKS_SHOWN = 8

#: Merges two values into one. It must be associative and commutative, and may modify the first.
Combine = Callable[[Any, Any], Any]
#: The rank that serves a request, followed by integers and strings that identify the data.
Request = tuple[Any, ...]


class RankOutOfMemoryError(CheckpointError):
    """A save or restore failed because a rank ran out of memory; the files may be intact."""


#: The classes of errors that all ranks raise. If several ranks fail, the last class wins.
_KINDS = (CheckpointError, StorageError, RankOutOfMemoryError)


def _unchanged(value: Any) -> Any:
    return value


def either(first: Any, second: Any) -> Any:
    """Combine values of which at most one is not None."""
    return second if first is None else first


class Ranks(ABC):
    """The collectives that coordinate a save or restore. Values are JSON.

    Every rank must make the same calls in the same order.
    """

    rank: int
    size: int
    concurrent: bool
    """Whether a background thread may make these calls during training."""
    comm: Communicator | None
    """The underlying communicator, or None for a single rank."""

    @abstractmethod
    def gather(self, value: Any) -> list[Any]:
        """Return the values of all ranks on rank 0, and nothing on the others."""

    @abstractmethod
    def broadcast(self, value: Any = None) -> Any:
        """Return the value of rank 0 on every rank."""

    @abstractmethod
    def close(self) -> None:
        """Free the communicator. Collective: every rank must call it."""

    def reduce(self, value: Any, combine: Combine) -> Any:
        """Return the combined values of all ranks on rank 0, and None on the others."""
        values = self.gather(value)
        return functools.reduce(combine, values) if values else None

    def scatter(self, common: Any, parts: Sequence[Any] | None) -> tuple[Any, Any]:
        """Return rank 0's ``common``, and this rank's entry of rank 0's ``parts``, if any."""
        common, parts = self.broadcast([common, parts])
        return common, None if parts is None else parts[self.rank]

    def shift(self, data: Bytes, distance: int) -> Bytes:
        """Send ``data`` to rank ``rank + distance``, and return that of ``rank - distance``.

        Ranks wrap around. The caller must not modify ``data`` afterwards.
        """
        assert self.comm is not None
        sent = [data[:0]] * self.size
        sent[(self.rank + distance) % self.size] = data
        return self.comm.alltoall(sent)[(self.rank - distance) % self.size]

    def fetch(
        self, requests: Iterable[Request], serve: Callable[[Request], Bytes]
    ) -> dict[Request, Bytes]:
        """Return the reply to each request, from the rank that it names.

        Requests are routed as in Bruck's all-to-all, so a rank has O(log n) peers. Equal requests
        are merged where they meet: each is served once, and its reply is multicast on the way back.

        Args:
            serve: Answers the requests for this rank, in sorted order. It must not raise.
        """
        pending, route = set(requests), []
        for hop in (1 << bit for bit in range((self.size - 1).bit_length())):
            leaving = [r for r in pending if ((r[0] - self.rank) % self.size) & hop]
            arrived = list(map(tuple, _decoded(self.shift(_encoded(leaving), hop))))
            staying = pending.difference(leaving)
            pending = staying.union(arrived)
            route.append((hop, leaving, arrived, staying))
        replies = {request: serve(request) for request in sorted(pending)}
        for hop, leaving, arrived, staying in reversed(route):
            message = _concatenate([replies[request] for request in arrived])
            replies = {request: replies[request] for request in staying}
            message = self.shift(message, -hop)
            replies.update(zip(leaving, _split(message, len(leaving)), strict=True))
        return replies

    def multicast(self, text: str, is_wanted: bool) -> str:
        """Return rank 0's ``text`` on the ranks that want it, and "" on the others."""
        requests = [(0,)] if is_wanted else []
        replies = self.fetch(requests, lambda _: np.frombuffer(text.encode(), np.uint8))
        return replies[0,].tobytes().decode() if is_wanted else ""

    def sum_in_place(self, flat: Array) -> None:
        """Replace a 1-D array by its sum over all ranks."""
        if self.comm is not None:
            self.comm.allreduce(flat, Op.SUM)

    def run_on_all_ranks(
        self, what: str, call: Callable[[], Any], merge: Callable[[list[Any]], Any] = _unchanged
    ) -> Any:
        """Make ``call`` on every rank, ``merge`` the results on rank 0, and return that everywhere.

        Rank 0 receives every result, so prefer `run_and_reduce` for anything that recurs.

        Args:
            what: Describes the work in errors.
            call: Returns JSON, and may raise.
            merge: Takes the results in rank order and returns JSON; it may raise, too. By default
                all results are returned.

        Raises:
            CheckpointError: It failed on some rank. Raised on every rank, with the first cause.
        """
        return self.run_and_reduce(
            what, lambda: [[self.rank, call()]], operator.iadd, lambda found: merge(_by_rank(found))
        )

    def run_and_reduce(
        self,
        what: str,
        call: Callable[[], Any],
        combine: Combine = either,
        finish: Callable[[Any], Any] = _unchanged,
    ) -> Any:
        """Like `run_on_all_ranks`, but ``combine`` the results on their way to rank 0.

        Args:
            finish: Called on rank 0 with the combined result; every rank gets what it returns.
        """
        return self.run_and_scatter(what, call, combine, lambda found: (finish(found), None))[0]

    def run_and_scatter(
        self,
        what: str,
        call: Callable[[], Any],
        combine: Combine,
        finish: Callable[[Any], tuple[Any, Sequence[Any] | None]],
    ) -> tuple[Any, Any]:
        """Like `run_and_reduce`, but ``finish`` returns the arguments of `scatter`."""
        outcome, error = _try(call)
        if error is not None:
            outcome["ranks"] = [self.rank]
        outcome = self.reduce(outcome, functools.partial(_combine_outcomes, combine))
        answer = None
        parts = None
        if self.rank == 0:
            if "error" not in outcome:
                outcome, error = _try(functools.partial(finish, outcome["result"]))
            if "error" in outcome:
                message = _error_message(what, outcome, self.size)
                answer = {"error": message, "kind": outcome["kind"]}
            else:
                common, parts = outcome["result"]
                answer = {"result": common}
        answer, part = self.scatter(answer, parts)
        if "error" in answer:
            raise _KINDS[answer["kind"]](answer["error"]) from error
        return answer["result"], part


def job_group() -> Group:
    """Return the job's group. Without ``init()``, the job must have a single rank."""
    if is_initialized():
        return current().group
    launcher = find_launcher()
    if launcher is not None and (launcher.size or 1) > 1:
        raise NotInitializedError(
            f"{launcher.name} started {launcher.size} ranks, but hpc_dl is not initialized; call "
            "hvd.init() before creating a Checkpointer"
        )
    return Group(SerialCommunicator())


def all_maxima(group: Group, name: str, row: Sequence[float]) -> list[float]:
    """Return the elementwise maximum of ``row`` over all ranks, using the training's collectives.

    Collective: every rank must call it.
    """

    def reduce() -> Array:
        values = np.array(row, np.float64)
        group.comm.allreduce(values, Op.MAX)
        return values

    maxima: list[float] = group.run(CallSignature("checkpoint", name), reduce).tolist()
    return maxima


def ranks_of(comm: Communicator) -> Ranks:
    """Create the checkpoint collectives for ``comm``. Collective: every rank must call it.

    A Horovod that the script has initialized has no point-to-point messages, so plain MPI is used
    alongside it. If MPI is missing or single-threaded, the training's own collectives are used.
    """
    if comm.size == 1:
        return RanksOverMessages(None)
    here = comm.threaded if isinstance(comm, PointToPoint) else _has_plain_mpi(comm)
    table = comm.allgather_into_array(np.array([here, comm.local_size], np.int64))
    if not table[:, 0].all():
        return RanksOverCollectives(comm)
    own = comm.split(0) if isinstance(comm, PointToPoint) else make("mpi")[0]
    assert isinstance(own, PointToPoint)
    return RanksOverMessages(own, int(table[:, 1].max()))


def _has_plain_mpi(comm: Communicator) -> bool:
    """Return whether Horovod runs over an MPI that all its ranks, and more threads, can use."""
    horovod: Any = getattr(comm, "hvd", None)
    launcher = find_launcher()
    return (
        horovod is not None
        and horovod.mpi_enabled()
        and horovod.mpi_threads_supported()
        and launcher is not None
        and launcher.size == comm.size
        and importlib.util.find_spec("mpi4py") is not None
    )


class RanksOverMessages(Ranks):
    """Collectives over a tree of point-to-point messages, usable from a background thread.

    Args:
        comm: A communicator that nothing else uses meanwhile, or None for a single rank.
        per_node: The number of consecutive ranks that form a subtree. If they are those of a node,
            the tree shares its connections with that of the training's host collectives.
    """

    concurrent = True

    def __init__(self, comm: PointToPoint | None, per_node: int = 1):
        self.comm: PointToPoint | None = comm
        self.rank, self.size = (comm.rank, comm.size) if comm else (0, 1)
        self._pending_sends: list[Work] = []
        nodes = [rank // per_node for rank in range(self.size)]
        self._tree = Tree(self, self.rank, nodes)
        self._below: dict[int, list[int]] = {child: [child] for child in self._tree.children}
        """The ranks in the subtree of each child, in ascending order."""
        branch = {child: child for child in self._below}
        for rank, parent in enumerate(parents_of(nodes)):
            if parent in branch:
                branch[rank] = branch[parent]
                self._below[branch[rank]].append(rank)
        self._subtree = sorted([self.rank, *branch])

    def gather(self, value: Any) -> list[Any]:
        return _by_rank(self.reduce([[self.rank, value]], operator.iadd) or [])

    def reduce(self, value: Any, combine: Combine) -> Any:
        for child in self._tree.children:
            value = combine(value, _decoded(self.receive(child)))
        if self.rank == 0:
            return value
        self._send(_encoded(value), self._tree.parent)
        return None

    def broadcast(self, value: Any = None) -> Any:
        return self.scatter(value, None)[0]

    def scatter(self, common: Any, parts: Sequence[Any] | None) -> tuple[Any, Any]:
        # A message has one line of JSON for each value, so values are forwarded without decoding.
        if self.rank:
            lines = self.receive(self._tree.parent).tobytes().split(b"\n")
        elif self.size > 1:
            lines = [json.dumps(value).encode() for value in (common, *(parts or ()))]
        else:
            return common, None if parts is None else parts[0]
        line_of = dict(zip(self._subtree, lines[1:], strict=True)) if len(lines) > 1 else {}
        for child, below in self._below.items():
            message = b"\n".join([lines[0], *(line_of[rank] for rank in below if line_of)])
            self._send(np.frombuffer(message, np.uint8), child)
        self._finish_sends()
        own = json.loads(line_of[self.rank]) if line_of else None
        return json.loads(lines[0]) if self.rank else common, own

    def shift(self, data: Bytes, distance: int) -> Bytes:
        self._send(data, (self.rank + distance) % self.size)
        received = self.receive((self.rank - distance) % self.size)
        self._finish_sends()
        return received

    def sum_in_place(self, flat: Array) -> None:
        self._tree.allreduce(flat, Op.SUM)
        self._finish_sends()

    def _finish_sends(self) -> None:
        """Wait for pending sends, because MPI may make progress only inside its own calls.

        The caller may next block in another library, as a pipeline step does.
        """
        while self._pending_sends:
            wait_polling(self._pending_sends.pop(0))

    def close(self) -> None:
        if self.comm is not None:
            self._finish_sends()
            self.comm.close()

    def send(self, data: Bytes, dest: int) -> None:
        """Send a copy of ``data`` without waiting for the receiver."""
        self._send(data.copy(), dest)

    def _send(self, data: Bytes, dest: int) -> None:
        assert self.comm is not None
        self._pending_sends = [work for work in self._pending_sends if not work.done()]
        length = np.array([len(data)], np.int64)
        self._pending_sends.append(self.comm.isend(length, dest, _LENGTH))
        self._pending_sends.append(self.comm.isend(data, dest, _DATA))

    def receive(self, source: int) -> Bytes:
        """Wait for the next message from ``source``."""
        assert self.comm is not None
        length = np.empty(1, np.int64)
        wait_polling(self.comm.irecv(length, source, _LENGTH))
        data = np.empty(int(length[0]), np.uint8)
        wait_polling(self.comm.irecv(data, source, _DATA))
        return data


def wait_polling(work: Work) -> Any:
    """Wait for ``work`` without keeping a core busy; return its result."""
    pause = _FIRST_PAUSE
    while not work.done():
        time.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
    return work.wait()


class RanksOverCollectives(Ranks):
    """A fallback that uses the training's collectives, and therefore saves synchronously."""

    concurrent = False

    def __init__(self, comm: Communicator):
        self.comm: Communicator = comm
        self.rank = comm.rank
        self.size = comm.size

    def gather(self, value: Any) -> list[Any]:
        arrays = self.comm.allgather(_encoded(value))
        return [] if self.rank else [json.loads(array.tobytes()) for array in arrays]

    def broadcast(self, value: Any = None) -> Any:
        data = _encoded(value if self.rank == 0 else None)
        return json.loads(self.comm.allgather(data)[0].tobytes())

    def close(self) -> None:
        """Do nothing: the communicator belongs to the training."""


def _encoded(value: Any) -> Array:
    return np.frombuffer(json.dumps(value).encode(), np.uint8)


def _decoded(data: Array) -> Any:
    return json.loads(data.tobytes())


def _concatenate(arrays: Sequence[Bytes]) -> Bytes:
    """Pack byte arrays into one message, preceded by their lengths."""
    return np.concatenate([np.array(list(map(len, arrays)), np.int64).view(np.uint8), *arrays])


def _split(message: Bytes, count: int) -> list[Bytes]:
    ends = np.frombuffer(message[: 8 * count].tobytes(), np.int64).cumsum()
    return np.split(message[8 * count :], ends)[:count]


def _by_rank(pairs: Sequence[Any]) -> list[Any]:
    return [value for _, value in sorted(pairs, key=operator.itemgetter(0))]


def _try(call: Callable[[], Any]) -> tuple[dict[str, Any], Exception | None]:
    try:
        return {"result": call()}, None
    except MemoryError as error:
        return {
            "error": f"out of memory ({error!r})",
            "kind": _KINDS.index(RankOutOfMemoryError),
        }, error
    except Exception as error:
        text = str(error) if isinstance(error, HpcDlError) else f"{type(error).__name__}: {error}"
        on_device = getattr(sys.modules.get("torch"), "OutOfMemoryError", RankOutOfMemoryError)
        kind = RankOutOfMemoryError if isinstance(error, on_device) else type(error)
        return {"error": text, "kind": _KINDS.index(kind) if kind in _KINDS else 0}, error


def _combine_outcomes(combine: Combine, first: Any, second: Any) -> dict[str, Any]:
    """Combine two results, or else keep the error of the lowest rank."""
    failures = [outcome for outcome in (first, second) if "error" in outcome]
    if not failures:
        return _try(lambda: combine(first["result"], second["result"]))[0]
    ranks = sorted(rank for failure in failures for rank in failure.get("ranks", ()))
    lowest = min(failures, key=lambda failure: failure.get("ranks", [])[:1] != ranks[:1])
    kind = max(failure["kind"] for failure in failures)
    return {**lowest, "ranks": ranks[: _RANKS_SHOWN + 1], "kind": kind}


def _error_message(what: str, failure: dict[str, Any], size: int) -> str:
    failed = failure.get("ranks", [])
    shown = ", ".join(map(str, failed[:_RANKS_SHOWN]))
    if len(failed) > _RANKS_SHOWN:
        shown += ", ..."
    where = f" on rank{'s' if len(failed) > 1 else ''} {shown} of {size}"
    return f"{what} failed{where if failed and size > 1 else ''}: {failure['error']}"
