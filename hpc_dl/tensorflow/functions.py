"""Broadcasts of variables and Python objects, and graph operations for ranks and sizes.

The operations read ranks and sizes when they run, not when a graph is traced.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from hpc_dl.comm.protocol import Array, T
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync.parameters import ParameterSpec, check_parameters, up_to_date, warn_of_constants
from hpc_dl.tensorflow import host
from hpc_dl.tensorflow.sessions import is_session_graph
from hpc_dl.tensorflow.tensor_types import (
    Variable,
)
from hpc_dl.world import ProcessSet, current, global_process_set, local_rank, local_size, rank
from hpc_dl.world import collectives as shared
from hpc_dl.world.collectives import broadcast_start, pack, unpack
from hpc_dl.world.process_sets import registered_process_sets


@host.without_autograph
def broadcast_variables(
    variables: Iterable[Variable],
    root_rank: int,
    process_set: ProcessSet = global_process_set,
    inplace: bool = False,
) -> tf.Operation | None:
    """Overwrite variables in place with their values on ``root_rank``.

    Args:
        variables: TensorFlow or Keras variables, in the same order on all ranks.
        root_rank: The rank that sends its values.
        process_set: The ranks that take part.
        inplace: Ignored; the variables always keep their memory.

    Returns:
        In a TensorFlow 1 graph, the operation to run; otherwise None.

    Raises:
        MismatchError: The names, shapes or dtypes differ between ranks. Raised on every rank.
    """
    targets = list(variables)
    received = _broadcast([up_to_date(v) for v in targets], root_rank, None, process_set)
    assigned = [up_to_date(v).assign(value) for v, value in zip(targets, received, strict=True)]
    return tf.group(assigned) if is_session_graph() else None


@host.without_autograph
def broadcast_(
    variables: Sequence[Variable],
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[tf.Tensor]:
    """Overwrite variables with their values on ``root_rank``, and return the new values."""
    natives = [up_to_date(v) for v in variables]
    received = _broadcast(natives, root_rank, name, process_set)
    assigned = [v.assign(value) for v, value in zip(natives, received, strict=True)]
    return assigned if is_session_graph() else received


def _broadcast(
    variables: Sequence[Any], root_rank: int, name: str | None, process_set: ProcessSet
) -> list[Any]:
    if not variables and is_session_graph():
        return []
    dtypes, shapes = [v.dtype.base_dtype for v in variables], [v.shape for v in variables]
    described = [
        ParameterSpec(v.name, tuple(v.shape.as_list()), v.dtype.base_dtype.name) for v in variables
    ]

    def on_host(*arrays: Array) -> list[Array]:
        check_parameters(process_set.group(), described)
        flats = pack(arrays)
        for dtype, flat in flats.items():
            label = None if name is None else f"{name}.{dtype.name}"
            broadcast_start(flat, root_rank, label, process_set).wait()
        received = [part.copy() for part in unpack(flats, arrays)]
        warn_of_constants([v.name for v in variables], arrays, received)
        return received

    return host.call(on_host, variables, dtypes, shapes, process_set, name or "broadcast_variables")


def broadcast_object(
    obj: object = None,
    root_rank: int = 0,
    session: tf.compat.v1.Session | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return the picklable object of ``root_rank`` on every rank. ``session`` is ignored."""
    return shared.broadcast_object(obj, root_rank, name, process_set)


def allgather_object(
    obj: T,
    session: tf.compat.v1.Session | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[T]:
    """Return a list of every rank's picklable object, ordered by rank."""
    return shared.allgather_object(obj, name, process_set)


def broadcast_object_fn(
    root_rank: int = 0,
    session: tf.compat.v1.Session | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Callable[[object], Any]:
    """Return a function that broadcasts an object from ``root_rank``. ``session`` is ignored."""

    def send(obj: object) -> Any:
        return shared.broadcast_object(obj, root_rank, name, process_set)

    return send


def broadcast_global_variables(root_rank: int) -> tf.Operation:
    """Return an operation that broadcasts all global variables of a TensorFlow 1 graph.

    Raises:
        UnsupportedError: Eager execution is enabled, which has no list of global variables.
    """
    if not is_session_graph():
        raise UnsupportedError(
            "broadcast_global_variables() needs a TensorFlow 1 graph. With eager execution, call "
            "broadcast_variables(model.variables, root_rank=0) and broadcast_variables("
            "optimizer.variables, root_rank=0) after the first batch, or with Keras add the "
            "callback BroadcastGlobalVariablesCallback(0)"
        )
    return broadcast_variables(tf.compat.v1.global_variables(), root_rank)


class BroadcastGlobalVariablesHook(tf.compat.v1.train.SessionRunHook):
    """A ``SessionRunHook`` that broadcasts all global variables whenever a session is created.

    Args:
        root_rank: The rank that sends its values.
        device: Ignored; accepted for compatibility with Horovod.
    """

    def __init__(self, root_rank: int, device: str = ""):
        self.root_rank = root_rank
        self.device = device
        self.bcast_op: tf.Operation | None = None

    def begin(self) -> None:
        """Add the broadcast to the graph, before that is finalized."""
        if self.bcast_op is None or self.bcast_op.graph is not tf.compat.v1.get_default_graph():
            self.bcast_op = broadcast_global_variables(self.root_rank)

    def after_create_session(
        self, session: tf.compat.v1.Session, coord: tf.train.Coordinator | None
    ) -> None:
        """Run the broadcast, after the variables have been initialized or restored."""
        session.run(self.bcast_op)


def _scalar(read: Callable[[], int]) -> Any:
    return host.call(
        lambda: [np.asarray(read(), np.int32)], [], [tf.int32], [[]], process_set=None
    )[0]


def _process_set(process_set_id: int) -> ProcessSet:
    known = registered_process_sets(current())
    if process_set_id not in known:
        raise OptionError.unknown("process_set_id", process_set_id, known)
    return known[process_set_id]


@host.without_autograph
def size_op(process_set_id: int = 0, name: str | None = None) -> tf.Tensor:
    """Return the number of ranks in a process set as an int32 scalar, read at run time."""
    return _scalar(lambda: _process_set(process_set_id).size())


@host.without_autograph
def rank_op(name: str | None = None) -> tf.Tensor:
    """Return this process's rank as an int32 scalar, read at run time."""
    return _scalar(rank)


@host.without_autograph
def local_size_op(name: str | None = None) -> tf.Tensor:
    """Return the number of ranks on this node as an int32 scalar, read at run time."""
    return _scalar(local_size)


@host.without_autograph
def local_rank_op(name: str | None = None) -> tf.Tensor:
    """Return this process's rank within its node as an int32 scalar, read at run time."""
    return _scalar(local_rank)


@host.without_autograph
def process_set_included_op(process_set_id: int = 0, name: str | None = None) -> tf.Tensor:
    """Return 1 if this rank belongs to a process set and 0 otherwise, as an int32 scalar."""
    return _scalar(lambda: int(_process_set(process_set_id).included()))
