"""All-gather sharded Keras variables on the TensorFlow backend.

TensorFlow manages the memory of its variables, so the shards pass through host buffers.
"""

import weakref
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.eager.record import stop_recording

from hpc_dl.comm import Work
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.sharded_buffers import (
    Buffer,
    GatheredBuffers,
    PrivateHostBuffers,
    host_shards,
)
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import HpcDlError
from hpc_dl.keras.zero.weights import ROWS, VariableShard
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.sync.zero.partition import (
    RowShard,
    Senders,
    SentRanges,
    by_buffer,
    lay_out,
    ranges_by_rank,
)
from hpc_dl.sync.zero.replicas import Replicas
from hpc_dl.tensorflow import host
from hpc_dl.world import CallSignature, Group


class _WeightBuffer:
    """A flat host copy of some variables, which are identified by their ``id``."""

    def __init__(
        self, variables: Sequence[Any], rows: Mapping[int, Sequence[RowShard]], ranks: int
    ):
        self.variables = list(variables)
        sizes = {id(v): (_nbytes(v), int([*v.shape, 1][0])) for v in variables}
        self.places, self.nbytes, self.ranges = lay_out(sizes, rows, ranks)
        self.sent = SentRanges()
        self.memory: Buffer | None = None
        self.pending: Work | None = None
        """The all-gather whose results have not been assigned to the variables yet."""

    def write(self, variable: Any, first: int, values: Array) -> None:
        """Write the rows of a variable from ``first`` on."""
        assert self.memory is not None
        place, data = self.places[id(variable)], np.ascontiguousarray(values).reshape(-1)
        start = place.start + first * place.row
        self.memory.own[start : start + data.nbytes] = data.view(np.uint8)

    def read(self) -> list[Array]:
        """Return copies of all variables, since TensorFlow may keep them beyond the next step."""
        assert self.memory is not None
        found = []
        for v in self.variables:
            start = self.places[id(v)].start
            data = self.memory.own[start : start + _nbytes(v)].copy()
            found.append(data.view(v.dtype.as_numpy_dtype).reshape(tuple(v.shape)))
        return found

    def receive(self) -> None:
        """Wait for the all-gather, and assign its results to the variables."""

        def arrived() -> list[Array]:
            work, self.pending = self.pending, None
            if work is not None:
                work.wait()
            self.pending = work  # An error may end a graph before it has assigned them.
            return self.read()

        def assigned() -> list[Array]:
            self.pending = None
            return []

        types, shapes = [v.dtype for v in self.variables], [v.shape for v in self.variables]
        values = zip(self.variables, host.call(arrived, [], types, shapes), strict=True)
        with tf.control_dependencies([v.assign(value, read_value=False) for v, value in values]):
            host.call(assigned, [], [], [])

    @host.without_autograph
    def receive_if_pending(self) -> None:
        """Call ``receive`` if an all-gather is pending. A graph checks this each time it runs."""
        if not tf.executing_eagerly():
            is_pending = host.call(
                lambda: [np.asarray(self.pending is not None)], [], [tf.bool], [[]]
            )
            with stop_recording():  # A tape would ask for its gradient.
                tf.cond(is_pending[0], self.receive, lambda: None)
        elif self.pending is not None:
            with clock.reducing():
                self.receive()


class HostWeights:
    """``ShardedWeights`` for the TensorFlow backend."""

    def __init__(self, group: Group, label: str):
        """Start without buffers. ``label`` is the name of the optimizer."""
        self._group = group
        self._label = label
        self._shards: GatheredBuffers | None = None
        self._buffers: list[_WeightBuffer] = []
        self._buffer_of: dict[int, _WeightBuffer] = {}
        self._senders: Senders = lambda: None
        self.in_background = False
        self._stepping = weakref.WeakSet[Any]()
        """The graphs in which a step with an overlapped all-gather has been traced so far."""

    def follow(self, replicas: Replicas) -> None:
        """Let ``replicas`` decide which rank sends each shard, in an elastic job."""
        self._senders = replicas.senders

    def divide(self, parts: Sequence[VariableShard], ranks: int) -> None:
        """Switch to these shards."""
        natives = [unwrap_variable(part.whole) for part in parts if part.rows]
        rows = {id(unwrap_variable(part.whole)): part.rows for part in parts}
        if not self._buffers:
            self._buffers = [_WeightBuffer(x, rows, ranks) for x in by_buffer(natives, _nbytes)]
            self._buffer_of = {key: buffer for buffer in self._buffers for key in buffer.places}
        for buffer in self._buffers:
            buffer.ranges = ranges_by_rank(buffer.places, rows, ranks)

    def cut(self, whole: Any, first: int, stop: int) -> Any:
        """Return a variable with a copy of these rows."""
        values = tf.convert_to_tensor(unwrap_variable(whole))
        values = values[first:stop] if values.shape.rank else values[tf.newaxis][:0]
        return keras.Variable(values, dtype=whole.dtype, trainable=False, name=ROWS)

    def prepare(self, parts: Sequence[VariableShard]) -> None:
        """Refresh the shards from the variables, which the script may have assigned."""
        if tf.executing_eagerly():
            self.wait()
        for part in parts:
            if part.is_cut and part.mine is not None:
                part.own.assign(part.of(unwrap_variable(part.whole)))

    def gather(self, parts: Sequence[VariableShard]) -> None:
        """All-gather the shards, one buffer at a time."""
        held = [part for part in parts if part.mine is not None]
        for number, buffer in enumerate(self._buffers):
            sent = [part for part in held if id(unwrap_variable(part.whole)) in buffer.places]
            tensors = [tf.convert_to_tensor(unwrap_variable(part.own)) for part in sent]
            host.call(partial(self._send, number, sent, self.in_background), tensors, [], [])
        if not self.in_background:
            for buffer in self._buffers:
                buffer.receive()
        elif not tf.executing_eagerly():
            self._stepping.add(_outermost_graph())

    def _send(
        self, number: int, parts: Sequence[VariableShard], in_background: bool, *arrays: Array
    ) -> list[Array]:
        """Write this rank's updated shards to a buffer, and start its all-gather."""
        buffer, comm = self._buffers[number], self._group.comm
        if buffer.memory is None:
            buffer.memory = comm.run(partial(self._allocate, buffer.nbytes))
        for part, array in zip(parts, arrays, strict=True):
            assert part.mine is not None
            buffer.write(unwrap_variable(part.whole), part.mine.first, array)
        call = CallSignature("gather", f"{self._label}.weights.{number}")
        exchange = partial(self._exchange, buffer)
        if in_background or number < len(self._buffers) - 1:
            buffer.pending = self._group.start(call, exchange)
        else:
            with clock.reducing():
                self._group.run(call, exchange)
        return []

    def _allocate(self, nbytes: int) -> Buffer:
        """Allocate a host buffer. Collective: every rank must call it."""
        if self._shards is None:
            comm = self._group.comm
            self._shards = PrivateHostBuffers(comm) if self._group.is_elastic else host_shards(comm)
        return self._shards.allocate(nbytes)

    def _exchange(self, buffer: _WeightBuffer) -> None:
        assert self._shards is not None
        assert buffer.memory is not None
        self._shards.allgather(buffer.memory, buffer.sent(buffer.ranges, self._senders))

    def check_received(self) -> None:
        """Make the graph raise an error if the last step's all-gather was not waited for."""

        def check() -> list[Array]:
            if self.in_background and any(buffer.pending for buffer in self._buffers):
                raise HpcDlError(
                    f"{self._label}: this step has used weights that the previous one was still "
                    "all-gathering (gather_during_forward); call optimizer.wait() first in each "
                    "tf.function that reads the variables"
                )
            return []

        host.call(check, [], [], [])

    def wait(self, variable: Any = None) -> None:
        """Wait until one variable, or all of them, hold the weights of the last step.

        A graph waits for a single variable only after a step of its own, since any other graph may
        be traced for export.
        """
        if not self.in_background:
            return
        if variable is None:
            for buffer in self._buffers:
                buffer.receive_if_pending()
            return
        own = self._buffer_of.get(id(unwrap_variable(variable)))
        if own is not None and (tf.executing_eagerly() or _outermost_graph() in self._stepping):
            own.receive_if_pending()


def _outermost_graph() -> Any:
    """Return the function that is being traced, also from within its conditionals and loops."""
    graph = tf.compat.v1.get_default_graph()
    while getattr(graph, "is_control_flow_graph", False):
        graph = graph.outer_graph
    return graph


def _nbytes(variable: Any) -> int:
    return int(np.prod(tuple(variable.shape))) * int(variable.dtype.size)
