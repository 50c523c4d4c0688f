"""Collectives on values and variables of any Keras backend, with Horovod's names."""

from collections.abc import Iterable

import keras

from hpc_dl.comm import Op
from hpc_dl.keras import backend
from hpc_dl.keras.backend import Tensor, TensorLike
from hpc_dl.sync.options import HorovodCompressor
from hpc_dl.sync.parameters import ParameterSpec, check_parameters, warn_of_constants
from hpc_dl.world import ProcessSet, collectives, global_process_set
from hpc_dl.world.collectives import broadcast_start, pack, unpack


def allreduce(
    value: TensorLike,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: Op | None = None,
    compression: str | HorovodCompressor = backend.adapter.Compression.none,
) -> Tensor:
    """Reduce a value over all ranks, and return the result as a backend tensor.

    On JAX, the collectives return a NumPy array for a host value, which may have 64 bits.

    Args:
        value: A number, array, tensor or variable with the same shape on all ranks.
        name: Identifies the call; it must be the same on all ranks.
        average: Deprecated alternative to ``op``: True for ``Average``, False for ``Sum``.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied after the reduction.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        compression: A member of ``Compression`` that sets the dtype in which the value is sent.
    """
    return backend.adapter.allreduce(
        backend.as_operand(value),
        average=average,
        compression=compression,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        name=name,
    )


def allgather(value: TensorLike, name: str | None = None) -> Tensor:
    """Concatenate the values of all ranks along dimension 0, whose size may differ."""
    return backend.adapter.allgather(backend.as_operand(value), name=name)


def broadcast(value: TensorLike, root_rank: int, name: str | None = None) -> Tensor:
    """Return the value of ``root_rank`` on every rank, as a backend tensor."""
    return backend.adapter.broadcast(backend.as_operand(value), root_rank, name=name)


def reducescatter(value: TensorLike, name: str | None = None, op: Op = Op.AVERAGE) -> Tensor:
    """Reduce a value over all ranks, and return this rank's shard along dimension 0."""
    return backend.adapter.reducescatter(backend.as_operand(value), name=name, op=op)


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Wait until all ranks of the process set have called this function.

    Call it after rank 0 has saved a file that the other ranks are going to load.
    """
    collectives.barrier(process_set)


def join() -> int:
    """Signal that this rank has run out of batches, and wait until all ranks have.

    Meanwhile, the rank contributes zeros to the reductions of the others. Without ``shard`` its
    weights are not updated, so broadcast them afterwards from the returned rank.

    Returns:
        The rank that joined last.

    Raises:
        UnsupportedError: The backend is JAX.
    """
    if backend.NAME == "jax":
        raise backend.adapter.unsupported("join()", "give all ranks the same number of batches")
    return global_process_set.group().join()


def broadcast_variables(
    variables: Iterable[keras.Variable],
    root_rank: int,
    process_set: ProcessSet = global_process_set,
    *,
    layers_follow: bool = False,
) -> None:
    """Overwrite Keras variables in place with their values on ``root_rank``.

    Args:
        variables: The variables, in the same order on all ranks.
        root_rank: The rank that sends its values.
        process_set: The ranks that take part.
        layers_follow: Set this if the caller refreshes layers that cache their variables, such as
            ``Normalization``. It suppresses the warning about them.

    Raises:
        MismatchError: The names, shapes or dtypes differ between ranks. Raised on every rank.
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
