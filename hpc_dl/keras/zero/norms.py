"""What a Keras optimizer computes from all gradients, where each rank has some rows of them."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from keras import ops

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.keras import backend
from hpc_dl.world import CallSignature, Group


def finite_on_all_ranks(
    group: Group, label: str, check: Callable[[Sequence[Any]], Any], gradients: Sequence[Any]
) -> Any:
    """Return whether the rows of all ranks are finite; ``check`` tells that of this rank's."""
    overflows = ops.cast(ops.logical_not(check(gradients)), "float32")
    return ops.equal(_sum_of_ranks(group, f"{label}.finite", overflows), 0)


def clip_by_global_norm(
    group: Group, label: str, gradients: Sequence[Any], are_divided: Sequence[bool], limit: float
) -> list[Any]:
    """Scale gradients so that the norm of all, with the rows of the other ranks, is within a limit.

    Args:
        are_divided: for each, whether other ranks have the rest; else it is whole.
    """
    dense = [backend.dense(g) for g in gradients]
    dtype = "float64" if any("float64" in str(g.dtype) for g in dense) else "float32"
    divided = whole = ops.zeros((), dtype)
    for gradient, is_divided in zip(dense, are_divided, strict=True):
        square = ops.sum(ops.square(ops.cast(gradient, dtype)))
        divided, whole = (divided + square, whole) if is_divided else (divided, whole + square)
    norm = ops.sqrt(_sum_of_ranks(group, f"{label}.norm", divided) + whole)
    # As in Keras, a norm that is not finite makes all gradients NaN.
    factor = limit * ops.minimum(1 / norm, 1 / limit) + (norm - norm)
    return [g * ops.cast(factor, g.dtype) for g in dense]


def _sum_of_ranks(group: Group, name: str, number: Any) -> Any:
    """Return the sum of a scalar over the ranks."""
    if is_device_tensor(number):
        total = number.detach().reshape(1).clone()
        group.run(CallSignature("gather", name), lambda: group.comm.allreduce(total, Op.SUM))
        return total[0]

    # TensorFlow adds on the host, because Horovod's operations need equal graphs on all ranks.
    def add(own: Array) -> list[Array]:
        row = np.array([own], np.float64)
        rows = group.run(
            CallSignature("gather", name), lambda: group.comm.allgather_into_array(row)
        )
        return [np.asarray(rows.sum(), own.dtype)]

    return backend.call_on_host(add, [number], like=[number])[0]
