"""Broadcasts of variables and Python objects, and graph operations for ranks and sizes.

The operations read ranks and sizes when they run, not when a graph is traced.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync.parameters import ParameterSpec, check_parameters, up_to_date, warn_of_constants
from hpc_dl.tensorflow import host
from hpc_dl.world import ProcessSet, current, global_process_set, local_rank, local_size, rank
from hpc_dl.world import collectives as shared
from hpc_dl.world.collectives import broadcast_start, pack, unpack
from hpc_dl.world.process_sets import registered_process_sets

_NO_GLOBALS = (
    "{what} needs TensorFlow 1's list of all variables, and TensorFlow 2 has none. Call "
    "broadcast_variables(model.variables, root_rank=0) and broadcast_variables("
    "optimizer.variables, root_rank=0) after the first batch, or with Keras add the callback "
    "BroadcastGlobalVariablesCallback(0)"
)


@host.without_autograph
def broadcast_variables(
    variables: Iterable[Any],
    root_rank: int,
    process_set: ProcessSet = global_process_set,
    inplace: bool = False,
) -> None:
    """Overwrite variables in place with their values on ``root_rank``.

    Args:
        variables: TensorFlow or Keras variables, in the same order on all ranks.
        root_rank: The rank that sends its values.
        process_set: The ranks that take part.
        inplace: Ignored; the variables always keep their memory.

    Raises:
        MismatchError: The names, shapes or dtypes differ between ranks. Raised on every rank.
    """
    targets = list(variables)
    received = _broadcast([up_to_date(v) for v in targets], root_rank, None, process_set)
    for variable, value in zip(targets, received, strict=True):
        up_to_date(variable).assign(value)


@host.without_autograph
def broadcast_(
    variables: Sequence[Any],
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Overwrite variables with their values on ``root_rank``, and return the new values."""
    natives = [up_to_date(v) for v in variables]
    received = _broadcast(natives, root_rank, name, process_set)
    for variable, value in zip(natives, received, strict=True):
        variable.assign(value)
    return received


def _broadcast(
    variables: Sequence[Any], root_rank: int, name: str | None, process_set: ProcessSet
) -> list[Any]:
    described = [ParameterSpec(v.name, tuple(v.shape), v.dtype.name) for v in variables]

    def on_host(*arrays: Array) -> list[Array]:
        check_parameters(process_set.group(), described)
        flats = pack(arrays)
        for dtype, flat in flats.items():
            label = None if name is None else f"{name}.{dtype.name}"
            broadcast_start(flat, root_rank, label, process_set).wait()
        received = [part.copy() for part in unpack(flats, arrays)]
        warn_of_constants([v.name for v in variables], arrays, received)
        return received

    return host.call(on_host, variables, [v.dtype for v in variables], [v.shape for v in variables])


def broadcast_object(
    obj: Any = None,
    root_rank: int = 0,
    session: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return the picklable object of ``root_rank`` on every rank. ``session`` is ignored."""
    return shared.broadcast_object(obj, root_rank, name, process_set)


def allgather_object(
    obj: Any,
    session: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Return a list of every rank's picklable object, ordered by rank."""
    return shared.allgather_object(obj, name, process_set)


def broadcast_object_fn(
    root_rank: int = 0,
    session: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Callable[[Any], Any]:
    """Return a function that broadcasts an object from ``root_rank``. ``session`` is ignored."""

    def send(obj: Any) -> Any:
        return shared.broadcast_object(obj, root_rank, name, process_set)

    return send


def broadcast_global_variables(root_rank: int) -> None:
    """Not supported, because TensorFlow 2 has no global list of variables.

    Raises:
        UnsupportedError: Always. Use ``broadcast_variables`` instead.
    """
    raise UnsupportedError(_NO_GLOBALS.format(what="broadcast_global_variables()"))


class BroadcastGlobalVariablesHook:
    """Not supported, because TensorFlow 2 has no sessions.

    Raises:
        UnsupportedError: Always. Use ``broadcast_variables`` instead.
    """

    def __init__(self, root_rank: int, device: str = ""):
        raise UnsupportedError(_NO_GLOBALS.format(what="BroadcastGlobalVariablesHook"))


def _scalar(read: Callable[[], int]) -> Any:
    return host.call(lambda: [np.asarray(read(), np.int32)], [], [tf.int32], [[]])[0]


def _process_set(process_set_id: int) -> ProcessSet:
    known = registered_process_sets(current())
    if process_set_id not in known:
        raise OptionError.unknown("process_set_id", process_set_id, known)
    return known[process_set_id]


@host.without_autograph
def size_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Return the number of ranks in a process set as an int32 scalar, read at run time."""
    return _scalar(lambda: _process_set(process_set_id).size())


@host.without_autograph
def rank_op(name: str | None = None) -> Any:
    """Return this process's rank as an int32 scalar, read at run time."""
    return _scalar(rank)


@host.without_autograph
def local_size_op(name: str | None = None) -> Any:
    """Return the number of ranks on this node as an int32 scalar, read at run time."""
    return _scalar(local_size)


@host.without_autograph
def local_rank_op(name: str | None = None) -> Any:
    """Return this process's rank within its node as an int32 scalar, read at run time."""
    return _scalar(local_rank)


@host.without_autograph
def process_set_included_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Return 1 if this rank belongs to a process set and 0 otherwise, as an int32 scalar."""
    return _scalar(lambda: int(_process_set(process_set_id).included()))
