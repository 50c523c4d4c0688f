"""The protocol between workers and parameter servers: message kinds, headers and encodings.

Each message concerns one shard in one membership view: ``extra=(shard, view number, ...)``. A
message from an old view is dropped, because its sender resends it. UPDATE and ACKNOWLEDGE are
exempt, because they carry their own sequence numbers. A message from a newer view is deferred until
the receiver has that view.
"""

import json
import struct
from enum import IntEnum
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import type_named
from hpc_dl.errors import OptionError
from hpc_dl.strategies.messages import Bytes

#: Tags of the messages to servers, to workers, and to the threads that send snapshots to servers.
TO_SERVERS = 1
TO_WORKERS = 2
TO_SNAPSHOT_SENDERS = 3
_LENGTH = struct.Struct("<q")


class MessageKind(IntEnum):
    """The type of a message."""

    # From workers. The message's number is the version of the weights that the worker has.
    CHECK_STALENESS = 1
    """Ask whether a gradient for this version would be accepted."""
    PUSH = 2
    """A gradient."""
    PULL = 3
    """Ask for weights of this version or a newer one."""
    LEAVE = 4
    """End the worker's training period. The reply has the weights after all workers' last steps."""
    READ_STATE = 5
    """Ask for the state of the shard, for a checkpoint."""
    FLUSH = 6
    """Ask for a reply once the replicas have everything that this worker has sent."""
    COUNT_STEPS = 7
    """Ask for the steps of each worker in the last period."""
    SNAPSHOT = 8
    """The worker's progress on the shard (value 0), or its full snapshot (value 1)."""

    # To workers.
    ACCEPTED = 10
    REJECTED = 11
    WEIGHT_DELTA = 12
    """The difference from the worker's current weights."""
    WEIGHTS = 13
    """The full weights, which are also sent at the end of a period."""
    STATE = 14
    FLUSHED = 15
    NEED_SNAPSHOT = 16
    """No server has this shard: ask for the worker's progress (value 0) or snapshot (value 1)."""

    # Between servers.
    INVENTORY = 20
    """The shards that the sender holds, and how many updates of each it has applied."""
    FETCH = 21
    """Ask for a copy of a shard, which the sender now owns."""
    COPY = 22
    """The full state of a shard."""
    UPDATE = 23
    """An update that the owner of a shard has applied, for its replicas."""
    ACKNOWLEDGE = 24
    """The number of updates that a replica has applied."""
    DROP = 25
    """Ask the receiver to delete its copy of a shard."""
    DROPPED = 26
    EVICT = 27
    """An update that removes a permanently lost worker."""


class Rules(NamedTuple):
    """The settings that distinguish parameter server strategies: synchronization and intervals."""

    servers: int = 1
    """The number of leading ranks that run a server thread."""
    replicas: int = 0
    """The number of additional copies of each shard, if servers are processes."""
    max_lead: int | None = None
    """Steps that a worker may be ahead of the slowest one, or None for asynchronous updates."""
    max_staleness: int | None = None
    """Reject gradients that missed more steps than this times the number of workers."""
    push_every: int = 1
    """The number of steps whose gradients are summed into one push."""
    pull_every: int = 1
    """Steps between weight requests. Above 1, workers also run the optimizer locally."""
    push_probability: float = 1.0
    """The probability that a gradient is sent rather than dropped."""
    seed: int = 0

    @property
    def synchronous(self) -> bool:
        """Whether each server step uses one gradient from every worker."""
        return self.max_lead is not None

    @property
    def staleness_penalty(self) -> int:
        """The divisor of the learning rate for each step that a gradient has missed.

        Delay cancels the damping of momentum: with a momentum of 0.9, dividing by the staleness
        alone diverges at rates with which all-reduce converges. Workers that also step locally
        need no more than that, because their weights already follow their own gradients.
        """
        return 4 if self.pull_every == 1 else 1


class GradientHeader(NamedTuple):
    """The header that precedes the gradient in the body of a PUSH."""

    period: int
    """The training period in which the gradient was computed."""
    number: int
    """The sequence number among the worker's gradients for this shard."""
    steps: int
    """The total number of steps that the worker has taken."""
    period_steps: int
    """The worker's steps in this period."""
    touched: Array
    """For each piece, whether it has a gradient."""
    rates: Array
    """The optimizer's numeric hyperparameters on the worker; see ``Model.rates``."""

    def encode(self) -> Bytes:
        """Return the header as bytes."""
        numbers = np.array([*self[:4], len(self.touched), *self.touched, *self.rates], np.float64)
        count = np.array([len(numbers)], np.int64)
        return np.concatenate([count.view(np.uint8), numbers.view(np.uint8)])

    @classmethod
    def decode(cls, body: Bytes) -> "tuple[GradientHeader, Bytes]":
        """Split the body of a PUSH into header and gradient."""
        end = 8 + 8 * int(body[:8].view(np.int64)[0])
        numbers = body[8:end].view(np.float64)
        period, number, steps, period_steps, count = map(int, numbers[:5])
        touched, rates = np.split(numbers[5:], [count])
        header = cls(period, number, steps, period_steps, touched.astype(bool), rates.copy())
        return header, body[end:]


class ShardSnapshot(NamedTuple):
    """A worker's copy of a shard, from which servers initialize it if none of them has it."""

    period: int
    """The worker's training period."""
    version: int
    """The version of the weights."""
    weights: Array
    saved: dict[str, Any] | None = None
    """The state of the shard from a checkpoint, until servers have received it."""

    def progress(self) -> tuple[int, int, bool]:
        """Return a sort key that is larger for a more recent snapshot."""
        return self.period, self.version, self.saved is not None


def pack(state: Any) -> Bytes:
    """Serialize nested dicts, lists and tuples of arrays, numbers and strings without pickle.

    >>> unpack(pack({"step": 3, 0: [np.arange(2)]}))
    {'step': 3, 0: [array([0, 1])]}
    """
    arrays: list[Array] = []

    def node(x: Any) -> Any:
        if isinstance(x, np.ndarray):
            arrays.append(np.ascontiguousarray(x).reshape(-1).view(np.uint8))
            return {"array": [x.dtype.name, x.shape]}
        if isinstance(x, np.generic):
            return x.item()
        if isinstance(x, dict):
            return {"dict": [[key, node(value)] for key, value in x.items()]}
        return [node(item) for item in x] if isinstance(x, list | tuple) else x

    text = json.dumps(node(state)).encode()
    head = np.frombuffer(_LENGTH.pack(len(text)) + text, np.uint8)
    return np.concatenate([head, *arrays])


def unpack(data: Bytes) -> Any:
    """Decode the result of ``pack``; the arrays are new, and tuples are lists."""
    (length,) = _LENGTH.unpack_from(data[: _LENGTH.size].tobytes())
    offset = _LENGTH.size + length

    def build(x: Any) -> Any:
        nonlocal offset
        if isinstance(x, list):
            return [build(item) for item in x]
        if not isinstance(x, dict):
            return x
        if "dict" in x:
            return {key: build(value) for key, value in x["dict"]}
        (name, shape), start = x["array"], offset
        dtype = type_named(name)
        offset += int(np.prod(shape, dtype=np.int64)) * dtype.itemsize
        return data[start:offset].copy().view(dtype).reshape(shape)

    return build(json.loads(data[_LENGTH.size : offset].tobytes()))


def import_path(kind: Any) -> str:
    """Return the name under which another process can import a class or function.

    Raises:
        OptionError: It is defined in the main script or inside a function.
    """
    name = f"{kind.__module__}:{kind.__qualname__}"
    if kind.__module__ == "__main__" or "<" in name:
        raise OptionError(
            f"{kind.__name__} is defined in the script itself, but server processes must be able "
            "to import it: move it to a module beside the script"
        )
    return name


def import_object(name: str) -> Any:
    """Import the object named by a result of ``import_path``."""
    module, _, path = name.partition(":")
    found = import_module(module)
    for part in path.split("."):
        found = getattr(found, part)
    return found
