"""Warm-up of a new rank, which runs the start of the script alone before it is admitted.

Its collectives are simulated locally, except for broadcasts. Scripts often let rank 0 choose a
directory or list files and broadcast the result, so the running ranks record the broadcasts before
their first training step and replay them to each new rank.
"""

import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import MIN_BYTES, prepare_sums, reduce_in_place, scale_in_place
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import ANY, Array, Op
from hpc_dl.comm.tcp.member import Member
from hpc_dl.core.arrays import is_device_tensor

#: Up to this many ranks, sums are actually computed, which also compiles their kernels for the job.
_SUMMED_RANKS = 64


class WarmupCommunicator(BaseCommunicator):
    """Communicator of a new rank, which behaves as if all other ranks made the same calls.

    The script can build its model and pass consistency checks while the other ranks keep training.
    Small broadcasts return the values that those ranks received at their start.

    Args:
        rank: The rank that this process would have if it were admitted now.
        size: The world size including this process.
    """

    name = "joining"

    def __init__(self, rank: int, size: int):
        super().__init__(rank, size)
        self.repeat_broadcast: Callable[[Any], object] = lambda x: None
        """Overwrites a broadcast buffer with the value that the running ranks received."""
        place = find_place()
        if place.local_rank is not None:  # the GPU with this number is free
            self.local_rank, self.local_size = place.local_rank, place.local_size or 1

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        if self.size <= _SUMMED_RANKS:
            reduce_in_place([flat.copy()] * self.size, 0, len(flat), op, scale, [flat])
            return
        if flat.dtype.kind == "b" or op in (Op.MIN, Op.MAX):
            pass
        elif op is Op.PRODUCT:
            wide = flat if flat.dtype.kind == "c" else flat.astype(np.float64)
            with np.errstate(all="ignore"):
                flat[:] = wide**self.size
        elif flat.dtype.kind in "iu":
            flat *= np.array(self.size).astype(flat.dtype)
        else:
            scale *= self.size
        scale_in_place(flat, scale)

    def _allgather(self, x: Array) -> list[Array]:
        return [_copy(x) for _ in range(self.size)]

    def _broadcast(self, flat: Array, root: int) -> None:
        self.repeat_broadcast(flat)
        # Gradients are as large as the weights that are broadcast.
        if self.size <= _SUMMED_RANKS and flat.nbytes >= self.size * MIN_BYTES:
            prepare_sums(self.size)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        return [_copy(parts[self.rank]) for _ in range(self.size)]

    def _allgather_into_array(self, row: Array) -> Array:
        return row.reshape(1, -1).repeat(self.size, axis=0)

    def split(self, color: int | None, key: int = 0) -> "WarmupCommunicator | None":
        """Return another warm-up communicator, or None if ``color`` is None."""
        self._check_color(color)
        return None if color is None else type(self)(self.rank, self.size)


def _copy(x: Any) -> Any:
    return x.clone() if is_device_tensor(x) else x.copy()


#: Larger arrays are weights, which a new rank receives later with the rest of the state. Byte
#: arrays may be larger, because they hold objects such as file lists.
MAX_BYTES = 1 << 20
#: The limit for all recorded values together.
MAX_TOTAL_BYTES = 64 << 20
_REQUESTS = "broadcast history: requests"
_ANSWERS = "broadcast history: answers"
_NOTHING = np.empty(0, np.uint8)
_POLL_INTERVAL = 1e-3


class BroadcastHistory:
    """The results of the broadcasts before the first training step, in call order."""

    def __init__(self, member: Member):
        self._member = member
        self._values: list[bytes | None] = []
        self._total = self._read = 0
        self._closed = False
        self._change = threading.Condition()

    def __len__(self) -> int:
        return len(self._values)

    def add(self, flat: Array | None) -> None:
        """Record the result of a broadcast, or None for one that new ranks do not need."""
        if self._closed:
            return
        value = flat.tobytes() if flat is not None and _is_kept(flat) else None
        with self._change:
            self._values.append(value)
            self._total += len(value or b"")
            self._closed = self._total > MAX_TOTAL_BYTES
            self._change.notify_all()

    def forget_after(self, count: int) -> None:
        """Keep only the first ``count`` values, because the later calls will be retried."""
        with self._change:
            del self._values[count:]

    def close(self) -> None:
        """Stop recording, because training has started."""
        if not self._closed:
            with self._change:
                self._closed = True
                self._change.notify_all()

    # --- on running ranks -----------------------------------------------------------------

    def serve(self) -> None:
        """Start answering the requests of new ranks."""
        threading.Thread(target=self._answer, name="hpc_dl.history", daemon=True).start()

    def _answer(self) -> None:
        connections = self._member.connections
        requests = connections.mailbox(_REQUESTS)
        while True:
            try:
                source, number, _ = requests.receive(_NOTHING, ANY, ANY).wait()
            except PeerFailedError:  # `stop` was called
                return
            value = self._wait_for(number)
            self._member.wait_until_known(source)  # Otherwise the answer would be dropped.
            answer = _NOTHING if value is None else np.frombuffer(value, np.uint8)
            connections.send(source, _ANSWERS, self._member.number, number, answer)

    def _wait_for(self, number: int) -> bytes | None:
        with self._change:
            self._change.wait_for(lambda: self._closed or number < len(self._values))
            return self._values[number] if number < len(self._values) else None

    def stop(self) -> None:
        """Stop recording and answering."""
        self.close()
        self._member.connections.mailbox(_REQUESTS).abort("this rank ends")

    # --- on a new rank --------------------------------------------------------------------

    def read(self, flat: Array) -> None:
        """Overwrite the 1-D ``flat`` with the next recorded value, if it has the same size."""
        number = self._read
        value = None
        self._read += 1
        if _is_kept(flat):
            value = self._ask(number)
        if value is not None and len(value) == flat.nbytes:
            flat.view(np.uint8)[:] = value

    def _ask(self, number: int) -> Array | None:
        """Fetch a value from the first worker, or from the next one if that is lost."""
        connections = self._member.connections
        answers = connections.mailbox(_ANSWERS)
        while workers := self._member.view.workers:
            source = workers[0]
            connections.send(source, _REQUESTS, self._member.number, number, _NOTHING)
            while source in self._member.view.workers:
                if (found := answers.probe(source, number)) is not None:
                    value = np.empty(found.nbytes, np.uint8)
                    answers.receive(value, source, number).wait()
                    return value if found.nbytes else None
                time.sleep(_POLL_INTERVAL)
        return None


def _is_kept(flat: Array) -> bool:
    return flat.nbytes <= (MAX_TOTAL_BYTES if flat.dtype == np.uint8 else MAX_BYTES)
