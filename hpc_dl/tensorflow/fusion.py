"""Fuse the consecutive all-reduces of a ``tf.function`` into one collective, while it is traced.

The first call adds the collective to the graph, at its place in the program. Each later call
connects its tensor to a free input of the concatenation before that collective, and takes a slice
of the result. The graph is thus complete after every call, and enters Python once for all of them.

Consecutive calls form a block. A call starts a new block if another collective precedes it, or if
its tensor depends on a result of the block. A block has one collective for each dtype and set of
options, and only a named call adds another. These rules look at neither timing nor shapes, so ranks
that trace the same calls fuse the same ones.

The ranks may trace the named calls of a block in any order, as they do in a loop over a set. So the
tensors of a collective are sorted by name, and the collectives of a block by their options.
"""

import bisect
import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from hpc_dl.comm.protocol import Array
from hpc_dl.tensorflow import host
from hpc_dl.tensorflow.sessions import is_session_graph
from hpc_dl.world import current

#: The most calls in one collective. An operation cannot get more inputs after its creation.
MAX_CALLS = 256
#: Adds a collective to the graph, and returns its flat result. It receives the concatenated
#: tensors, their `encode_shapes`, and a function that returns the name once the graph runs.
FlatAllReduce = Callable[[Any, Any, Callable[[], str | None]], Any]


def is_possible() -> bool:
    """Return whether a graph is being traced in which all ranks would fuse the same calls."""
    if tf.executing_eagerly() or is_session_graph():
        return False
    # The collective of a process set would separate two calls on its members only.
    if current().process_sets or os.environ.get("HOROVOD_FUSION_THRESHOLD") == "0":
        return False
    # Only a graph with automatic control dependencies has a program order.
    return getattr(tf.compat.v1.get_default_graph(), "experimental_acd_manager", None) is not None


def allreduce(
    tensor: Any, options: object, name: str | None, reduce: FlatAllReduce, in_place: bool
) -> Any:
    """All-reduce a tensor in the graph's last block if possible, and otherwise in a new one.

    Args:
        options: The options of the reduction. Only calls with equal options are fused. Their
            ``repr`` must be the same on all ranks.
        in_place: Whether ``reduce`` overwrites its input, which then ends in a `spare_element`.
    """
    host.check_context()
    graph = tf.compat.v1.get_default_graph()
    key = repr((options, tensor.dtype.name, in_place))
    call = _Call(
        name or "", key, tf.reshape(tensor, [-1]), encode_shapes([tensor]), size_of(tensor)
    )
    # Kept on the graph, because it refers to the graph and would keep a weak key alive.
    block: _Block | None = getattr(graph, "_hpc_dl_block", None)
    if block is None or not block.accepts(call):
        block = graph._hpc_dl_block = _Block(graph)
    return reshape_like(block.add(call, reduce, in_place), tensor)


def allreduce_by_dtype(
    tensors: Sequence[Any], name: str | None, reduce: FlatAllReduce
) -> list[Any]:
    """All-reduce a list of tensors into new ones, with one collective for each dtype."""
    groups, reduced = indices_by_dtype(tensors), []
    for flat, members in zip(concatenate_by_dtype(tensors), groups, strict=True):
        label = name if name is None or len(groups) == 1 else f"{name}.{flat.dtype.name}"
        shapes = encode_shapes([tensors[i] for i in members])
        reduced.append(reduce(flat, shapes, lambda own=label: own))  # type: ignore[misc]
    return split_by_dtype(reduced, tensors)


def indices_by_dtype(tensors: Sequence[Any]) -> list[list[int]]:
    """Group the indices of the tensors by dtype, in order of first occurrence."""
    groups: dict[Any, list[int]] = {}
    for index, tensor in enumerate(tensors):
        groups.setdefault(tensor.dtype, []).append(index)
    return list(groups.values())


def concatenate_by_dtype(tensors: Sequence[Any]) -> list[Any]:
    """Copy tensors into one flat tensor for each dtype, which torch may overwrite.

    Each ends in a ``spare_element``. Call this outside ``host.call_on_device``: in a graph, an
    operation costs the host a few microseconds, and an eager one many times as much.
    """
    groups = ([tensors[i] for i in members] for members in indices_by_dtype(tensors))
    return [
        tf.concat([*(tf.reshape(t, [-1]) for t in group), spare_element(group[0].dtype)], 0)
        for group in groups
    ]


def split_by_dtype(flats: Sequence[Any], like: Sequence[Any]) -> list[Any]:
    """Undo `concatenate_by_dtype` of ``like``."""
    results: dict[int, Any] = {}
    for flat, members in zip(flats, indices_by_dtype(like), strict=True):
        sizes = tf.convert_to_tensor([*(size_of(like[i]) for i in members), 1], tf.int64)
        parts = tf.split(flat, sizes, num=len(members) + 1)[:-1]
        results |= {i: reshape_like(part, like[i]) for i, part in zip(members, parts, strict=True)}
    return [results[i] for i in range(len(like))]


def encode_shapes(tensors: Sequence[Any]) -> Any:
    """Return an int64 vector with the rank and the dimensions of each tensor."""
    if all(t.shape.is_fully_defined() for t in tensors):
        return tf.constant([n for t in tensors for n in (t.shape.rank, *t.shape)], tf.int64)
    shapes = [tf.shape(t, tf.int64) for t in tensors]
    return tf.concat([part for s in shapes for part in (tf.shape(s, tf.int64), s)], 0)


def decode_shapes(encoded: Array) -> list[tuple[int, ...]]:
    """Return the shapes from the value of `encode_shapes`."""
    numbers, shapes, start = np.asarray(encoded).tolist(), [], 0
    while start < len(numbers):
        end = start + 1 + numbers[start]
        shapes.append(tuple(numbers[start + 1 : end]))
        start = end
    return shapes


def size_of(tensor: Any) -> Any:
    """Return the number of elements of a tensor, as an int if it is known during tracing."""
    size = tensor.shape.num_elements()
    return tf.size(tensor, tf.int64) if size is None else size


def reshape_like(flat: Any, tensor: Any) -> Any:
    """Give a flat tensor the shape of another, as far as it is known during tracing too."""
    if tensor.shape.is_fully_defined():
        return tf.reshape(flat, tensor.shape.as_list())
    return tf.ensure_shape(tf.reshape(flat, tf.shape(tensor, tf.int64)), tensor.shape)


def spare_element(dtype: Any) -> Any:
    """Return an element that gives a concatenation memory of its own, which may be overwritten.

    TensorFlow would not copy a single tensor. It would also share the result between equal
    concatenations, and between runs if it is constant, but it never optimizes ``Empty`` away.
    """
    return tf.cast(tf.raw_ops.Empty(shape=[1], dtype=tf.float32, init=True), dtype)


class _Call(NamedTuple):
    """An all-reduce that is being traced."""

    name: str
    """The name that the script has given, or an empty string."""
    key: str
    """The options and the dtype, which are equal for the calls of one collective."""
    flat: tf.Tensor
    shape: tf.Tensor
    size: int | tf.Tensor


class _Concatenation:
    """A concatenation of vectors, which can grow after its result has been used."""

    def __init__(self, first: Any, tail: Sequence[Any] = ()):
        self._vectors = [_of_unknown_length(first)]
        self._tail = tail
        self._concat: Any = None
        self.result = _of_unknown_length(tf.concat([first, *tail], 0))

    def insert(self, index: int, vector: Any) -> None:
        """Insert a vector before the one at ``index``, or before the tail."""
        if self._concat is None:  # Calls that stay alone do not pay for the free inputs.
            free = [_of_unknown_length(tf.zeros([0], vector.dtype))] * (MAX_CALLS - 1)
            self._concat = tf.concat([*self._vectors, *free, *self._tail], 0)
            self.result.op._update_input(0, self._concat)
        self._vectors.insert(index, _of_unknown_length(vector))
        for position in range(index, len(self._vectors)):
            self._concat.op._update_input(position, self._vectors[position])


def _of_unknown_length(vector: Any) -> Any:
    """Hide the length of a vector from shape inference, which is not repeated for a new input."""
    return tf.compat.v1.placeholder_with_default(vector, [None])


def _sort_key(name: str) -> list[str | int]:
    """Return the place of a call in its collective. Calls without a name keep their order.

    As in Horovod, the name scope tells equal names apart. Its numbers are compared by value,
    because a rank that has created more layers may have dense_10 where another has dense_9.
    """
    if not name:
        return []
    key: list[str | int] = [name]
    for scope in tf.get_current_name_scope().split("/"):
        stem, _, number = scope.rpartition("_")
        key += [stem, int(number)] if number.isdecimal() else [scope, -1]
    return key


class _FusedCalls:
    """A collective in the graph that is being traced, and the calls that it serves."""

    def __init__(self, call: _Call, reduce: FlatAllReduce, in_place: bool, after: tf.Operation):
        """Add the collective for its first call, to run after the operation ``after``."""
        graph = call.flat.graph
        tail = [spare_element(call.flat.dtype)] if in_place else []
        self._values = _Concatenation(call.flat, tail)
        self._shapes = _Concatenation(call.shape)
        names: list[str] = []
        self.names = names
        self._sort_keys: list[list[str | int]] = []
        #: The offset of each call's result, and the offset after that result.
        self._begins: list[tf.Tensor] = []
        self._ends: list[tf.Tensor] = []

        def label() -> str | None:
            return ", ".join(name or "unnamed" for name in names) if any(names) else None

        with tf.control_dependencies([after]):
            self.first_operation = tf.no_op()
        graph._hpc_dl_last_call = [self.first_operation]
        self._reduced = reduce(tf.stop_gradient(self._values.result), self._shapes.result, label)
        (self.last_operation,) = graph._hpc_dl_last_call

    def add(self, call: _Call) -> tf.Tensor:
        """Add a call at the place of its name, and return its flat result."""
        sort_key = _sort_key(call.name)
        index = bisect.bisect(self._sort_keys, sort_key)
        self._sort_keys.insert(index, sort_key)
        if self.names:
            self._values.insert(index, call.flat)
            self._shapes.insert(index, call.shape)
        previous_end = self._ends[index - 1] if index else tf.zeros([1], tf.int64)
        begin = tf.identity(previous_end)
        length = tf.convert_to_tensor([call.size], tf.int64)
        end = begin + length
        if index < len(self.names):  # This also moves all later results.
            self._begins[index].op._update_input(0, end)
        self.names.insert(index, call.name)
        self._begins.insert(index, begin)
        self._ends.insert(index, end)
        return tf.slice(self._reduced, begin, length)


class _Block:
    """Consecutive all-reduces, none of which depends on the result of another."""

    def __init__(self, graph: tf.Graph):
        self._graph = graph
        self._collectives: dict[str, _FusedCalls] = {}
        self._seen = graph.num_operations()
        # The collectives run between two marks, which stand for them in the program order.
        _, self._begun = host.mark_order()
        self._ending, self._ended = host.mark_order()
        #: The operations that run within or after the block, and the resources that they use.
        self._later = set(self._new_operations())
        self._read: set[Any] = set()
        self._written = {resource for op in self._later for resource in _resources(op)[1]}
        #: The resource that orders all collectives; see ``host``.
        self._counter = self._written - {None}

    def _new_operations(self) -> list[Any]:
        operations: list[Any] = self._graph.get_operations()[self._seen :]
        self._seen += len(operations)
        return operations

    def accepts(self, call: _Call) -> bool:
        """Return whether a call can join. If it cannot, no later one may be offered."""
        if call.key in self._collectives:
            if len(self._collectives[call.key].names) == MAX_CALLS:
                return False
        elif not call.name:
            return False
        for op in self._new_operations():
            reads, writes = _resources(op)
            if (reads | writes) & self._counter:
                return False
            needed = (*(tensor.op for tensor in op.inputs), *op.control_inputs)
            conflicts = (reads | writes) & self._written or writes & self._read
            if conflicts or not self._later.isdisjoint(needed):
                self._later.add(op)
                self._read |= reads
                self._written |= writes
        return self._later.isdisjoint([call.flat.op, call.shape.op])

    def add(self, call: _Call, reduce: FlatAllReduce, in_place: bool) -> tf.Tensor:
        """Add a call to the collective for its options, and return its flat result."""
        if call.key not in self._collectives:
            self._add_collective(call, reduce, in_place)
        return self._collectives[call.key].add(call)

    def _add_collective(self, call: _Call, reduce: FlatAllReduce, in_place: bool) -> None:
        added = _FusedCalls(call, reduce, in_place, self._begun)
        self._graph._hpc_dl_last_call = [self._ended]
        # TensorFlow would run the collectives in the order of tracing.
        for op in self._new_operations():
            self._later.add(op)
            if op.op_def.is_stateful:
                self._graph.experimental_acd_manager.run_independently(op)
        for key, other in self._collectives.items():
            if key < call.key:
                added.first_operation._add_control_input(other.last_operation)
            else:
                other.first_operation._add_control_input(added.last_operation)
        self._ending._add_control_input(added.last_operation)
        self._collectives[call.key] = added


def _resources(op: Any) -> tuple[set[Any], set[Any]]:
    """Return the resources that an operation reads and writes, by which ``tf.function`` orders it.

    It also orders the stateful operations that use no resource; these count as writing None.
    """
    from tensorflow.python.framework import auto_control_deps

    reads: set[Any] = set()
    writes: set[Any] = set()
    for tensor, kind in auto_control_deps._get_resource_inputs(op):
        (reads if kind is auto_control_deps.ResourceType.READ_ONLY else writes).add(tensor.ref())
    if not reads and not writes and auto_control_deps.op_is_stateful(op):
        writes.add(None)
    return reads, writes
