"""Broadcast variables and Python objects, and operations that return ranks and sizes.

The operations read ranks and sizes when they run, not when a graph is traced.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.gradients.parameters import (
    ParameterSpec,
    check_parameters,
    up_to_date,
    warn_of_constants,
)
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
    """Overwrite variables, in place, with those of rank ``root_rank``.

    Args:
        variables: TensorFlow or Keras variables, in the same order on all ranks.
        inplace: accepted for Horovod's sake; the variables keep their memory either way.

    Raises:
        MismatchError: on all ranks, if names, shapes or types differ between them.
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
    """Overwrite variables with those of rank ``root_rank``; return their new values."""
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
    """Return the object of rank ``root_rank`` on every rank.

    Args:
        obj: anything that pickles; only that of ``root_rank`` counts.
        session: accepted for Horovod's sake; TensorFlow 2 has none.
    """
    return shared.broadcast_object(obj, root_rank, name, process_set)


def allgather_object(
    obj: Any,
    session: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Return the objects of all ranks, by rank; each is anything that pickles."""
    return shared.allgather_object(obj, name, process_set)


def broadcast_object_fn(
    root_rank: int = 0,
    session: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Callable[[Any], Any]:
    """Return a function of an object that returns that of rank ``root_rank``.

    Args:
        session: accepted for Horovod's sake; TensorFlow 2 has none.
    """

    def send(obj: Any) -> Any:
        return shared.broadcast_object(obj, root_rank, name, process_set)

    return send


def broadcast_global_variables(root_rank: int) -> None:
    """Raise an error: TensorFlow 2 keeps no list of all variables.

    Raises:
        UnsupportedError: always; it names the remedy.
    """
    raise UnsupportedError(_NO_GLOBALS.format(what="broadcast_global_variables()"))


class BroadcastGlobalVariablesHook:
    """Horovod's hook for sessions, which TensorFlow 2 does not have.

    Raises:
        UnsupportedError: always; it names the remedy.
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
    """Return the number of ranks of a process set, an int32 scalar."""
    return _scalar(lambda: _process_set(process_set_id).size())


@host.without_autograph
def rank_op(name: str | None = None) -> Any:
    """Return the number of this rank, an int32 scalar."""
    return _scalar(rank)


@host.without_autograph
def local_size_op(name: str | None = None) -> Any:
    """Return the number of ranks on this node, an int32 scalar."""
    return _scalar(local_size)


@host.without_autograph
def local_rank_op(name: str | None = None) -> Any:
    """Return the number of this rank on its node, an int32 scalar."""
    return _scalar(local_rank)


@host.without_autograph
def process_set_included_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Return 1 if this rank is in a process set, else 0, an int32 scalar."""
    return _scalar(lambda: int(_process_set(process_set_id).included()))
