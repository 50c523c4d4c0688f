"""The protocol between workers and servers: kinds of messages, their headers and encodings.

Each message is about one shard, in one membership view: ``extra=(shard, view number, ...)``. A
message of an old view is dropped, because its sender repeats it; UPDATE and ACKNOWLEDGE are
not, because they number the updates themselves. A message of a newer view waits until its receiver
knows that view, too.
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
TO_SERVERS, TO_WORKERS, TO_SNAPSHOT_SENDERS = 1, 2, 3
_LENGTH = struct.Struct("<q")


class MessageKind(IntEnum):
    """What a message is."""

    # From workers. The message's number is the version of the weights that the worker has.
    CHECK_STALENESS = 1
    """Ask whether a gradient for this version would be accepted."""
    PUSH = 2
    """A gradient."""
    PULL = 3
    """Ask for weights of this version or a newer one."""
    LEAVE = 4
    """The worker's last step of this period; the reply is the weights after all workers' last."""
    READ_STATE = 5
    """Ask for the state of the shard, for a checkpoint."""
    FLUSH = 6
    """Ask for a reply when the replicas have all that this worker has sent."""
    COUNT_STEPS = 7
    """Ask for the steps of each worker in the last period."""
    SNAPSHOT = 8
    """The worker's progress with the shard (value 0), or all that it has of it (value 1)."""

    # To workers.
    ACCEPTED = 10
    REJECTED = 11
    WEIGHT_DELTA = 12
    """The difference from the weights that the worker has."""
    WEIGHTS = 13
    """The whole weights, also those at the end of a period."""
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
    """All of a shard."""
    UPDATE = 23
    """An update that the owner of a shard has applied, for its replicas."""
    ACKNOWLEDGE = 24
    """The number of updates that a replica has applied."""
    DROP = 25
    """Ask the receiver to delete its copy of a shard."""
    DROPPED = 26
    EVICT = 27
    """As an update: a worker is lost for good."""


class Rules(NamedTuple):
    """What strategies with servers differ in: who waits for whom, and what is sent when."""

    servers: int = 1
    """Number of the first ranks that have a server, where servers are threads."""
    replicas: int = 0
    """Copies of each shard beside its owner's, where servers are processes."""
    max_lead: int | None = None
    """Steps that a worker may be ahead of the slowest; None: each gradient is a step by itself."""
    max_staleness: int | None = None
    """Reject gradients that missed more steps than this times the number of workers."""
    push_every: int = 1
    """Steps whose gradients are sent as one sum."""
    pull_every: int = 1
    """Steps between two requests for weights; above 1 workers run the optimizer, too."""
    push_probability: float = 1.0
    """That a gradient is sent and not dropped."""
    seed: int = 0

    @property
    def synchronous(self) -> bool:
        """Whether a step takes one gradient of each worker."""
        return self.max_lead is not None


class GradientHeader(NamedTuple):
    """What precedes a gradient in the body of a PUSH."""

    period: int
    """Of training, in which the gradient was computed."""
    number: int
    """Counts the worker's gradients of this shard."""
    steps: int
    """That the worker has taken."""
    period_steps: int
    """Those of this period."""
    touched: Array
    """Of each piece whether there is a gradient for it."""
    rates: Array
    """The numbers among the optimizer's options on the worker: see ``Model.rates``."""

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
    """What one worker has of a shard: servers begin with it if none of them has the shard."""

    period: int
    """The worker's training period."""
    version: int
    """Of the weights."""
    weights: Array
    saved: dict[str, Any] | None = None
    """The state of the shard from a checkpoint, until servers have received it."""

    def progress(self) -> tuple[int, int, bool]:
        """Return a key that is larger for a snapshot that is further on."""
        return self.period, self.version, self.saved is not None


def pack(state: Any) -> Bytes:
    """Encode dicts, lists and tuples of arrays, numbers, texts and None; no code is sent.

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
        OptionError: it is defined in the script, or in a function.
    """
    name = f"{kind.__module__}:{kind.__qualname__}"
    if kind.__module__ == "__main__" or "<" in name:
        raise OptionError(
            f"{kind.__name__} is defined in the script itself, and servers that are "
            "processes of their own must import it: move it to a module beside the script"
        )
    return name


def import_object(name: str) -> Any:
    """Import what ``import_path`` has named."""
    module, _, path = name.partition(":")
    found = import_module(module)
    for part in path.split("."):
        found = getattr(found, part)
    return found
