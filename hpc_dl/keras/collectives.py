"""Collectives on values and variables of any Keras backend, with Horovod's names."""

from collections.abc import Iterable
from typing import Any

import keras

from hpc_dl.comm import Op
from hpc_dl.gradients.parameters import ParameterSpec, check_parameters, warn_of_constants
from hpc_dl.keras import backend
from hpc_dl.world import ProcessSet, global_process_set
from hpc_dl.world.collectives import broadcast_start, pack, unpack


def allreduce(
    value: Any,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: Op | None = None,
    compression: Any = backend.adapter.Compression.none,
) -> Any:
    """Combine a value over the ranks into a tensor of the backend.

    Args:
        value: a number, an array, a tensor or a variable; the same shape on all ranks.
        op: Average (the default), Sum, Min, Max or Product.
    """
    return backend.adapter.allreduce(
        keras.ops.convert_to_tensor(value),
        average=average,
        compression=compression,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        name=name,
    )


def allgather(value: Any, name: str | None = None) -> Any:
    """Concatenate the ranks' values along dimension 0, which may differ."""
    return backend.adapter.allgather(keras.ops.convert_to_tensor(value), name=name)


def broadcast(value: Any, root_rank: int, name: str | None = None) -> Any:
    """Return the value of rank ``root_rank`` as a tensor of the backend."""
    return backend.adapter.broadcast(keras.ops.convert_to_tensor(value), root_rank, name=name)


def reducescatter(value: Any, name: str | None = None, op: Op = Op.AVERAGE) -> Any:
    """Combine a value over the ranks, each keeping its part of dimension 0."""
    return backend.adapter.reducescatter(keras.ops.convert_to_tensor(value), name=name, op=op)


def join() -> int:
    """Declare that this rank has no more batches; contribute zeros until all ranks have joined.

    Without ``shard`` it keeps its weights meanwhile: broadcast them from the rank that is returned.

    Returns:
        The rank that joined last.
    """
    return global_process_set.group().join()


def broadcast_variables(
    variables: Iterable[Any],
    root_rank: int,
    process_set: ProcessSet = global_process_set,
    *,
    layers_follow: bool = False,
) -> None:
    """Overwrite Keras variables, in place, with those of rank ``root_rank``.

    Args:
        layers_follow: the caller updates layers such as Normalization, which copy their variables.

    Raises:
        MismatchError: on all ranks, if names, shapes or types differ between them.
    """
    targets = list(variables)
    names = [getattr(v, "path", v.name) for v in targets]
    arrays = [backend.to_numpy(v) for v in targets]
    check_parameters(
        process_set.group(),
        [
            ParameterSpec(name, array.shape, array.dtype.name)
            for name, array in zip(names, arrays, strict=True)
        ],
    )
    flats = pack(arrays)
    for flat in flats.values():
        broadcast_start(flat, root_rank, None, process_set).wait()
    received = unpack(flats, arrays)
    if not layers_follow:
        warn_of_constants(names, arrays, received)
    for variable, value in zip(targets, received, strict=True):
        variable.assign(value)
