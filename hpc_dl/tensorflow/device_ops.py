"""Collectives on TensorFlow's GPU tensors, over the communicator ``torch``.

TensorFlow and torch share the memory through DLPack, so nothing passes through the host.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf
import torch

from hpc_dl.comm import Op
from hpc_dl.core.arrays import gpu_type, host_view
from hpc_dl.tensorflow import dlpack, host
from hpc_dl.tensorflow.devices import has_gpu
from hpc_dl.tensorflow.fusion import allreduce_by_dtype, decode_shapes
from hpc_dl.world import Group
from hpc_dl.world.collectives import allreduce_in_group

#: The dtypes that are sent from the GPU. TensorFlow keeps int32 tensors in host memory.
_TYPES = (tf.bfloat16, tf.float16, tf.float32, tf.float64, tf.int64)


def moves(comm: Any, tensors: Sequence[Any]) -> bool:
    """Return whether these tensors can be sent from the GPU. All ranks get the same answer."""
    return (
        comm.name == "torch"
        and comm.size > 1
        and has_gpu()
        and gpu_type() is not None
        and all(t.dtype in _TYPES for t in tensors)
    )


def supports(comm: Any, tensors: Sequence[Any], op: Op, scale: float) -> bool:
    """Return whether these tensors can be reduced on the GPU. All ranks get the same answer."""
    reduces = op is not Op.ADASUM and (scale == 1.0 or op in (Op.SUM, Op.AVERAGE))
    return reduces and moves(comm, tensors)


def allreduce(
    group: Group, tensors: Sequence[Any], op: Op, scale: float, name: str | None
) -> list[Any]:
    """Reduce tensors over the ranks into new ones, with one collective for each dtype."""
    return allreduce_by_dtype(
        tensors, name, lambda flat, shapes, own: allreduce_flat(group, flat, shapes, op, scale, own)
    )


def allreduce_flat(
    group: Group, flat: Any, shapes: Any, op: Op, scale: float, name: Callable[..., str | None]
) -> Any:
    """Reduce concatenated tensors in place, except for the spare element at their end.

    Args:
        shapes: The result of ``encode_shapes``, which the ranks compare.
        name: Returns the name of the collective when it runs.
    """

    def reduce(values: Any, encoded: Any) -> list[Any]:
        shared = dlpack.to_torch(values)[:-1]
        sent = _on_gpu(shared)
        allreduce_in_group(group, sent, op, scale, name(), decode_shapes(encoded))
        if sent is not shared:
            shared.copy_(sent)
        dlpack.synchronize()
        return [values]

    return host.call_on_device(reduce, [flat, shapes], [flat.dtype], [[None]])[0]


def call(
    function: Callable[..., Sequence[Any]],
    tensors: Sequence[Any],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
) -> list[Any]:
    """Like ``host.call``, but pass torch tensors that stay on the GPU instead of arrays.

    Tensors of other dtypes, such as int32 row counts, are still passed as arrays.
    """
    given_types = [t.dtype for t in tensors]

    def run(*given: Any) -> list[Any]:
        arguments = [
            _on_gpu(dlpack.to_torch(t)) if dtype in _TYPES else host_view(tf.cast(t, dtype))
            for t, dtype in zip(given, given_types, strict=True)
        ]
        results = zip(function(*arguments), dtypes, strict=True)
        owned = [_to_tensorflow(result, _widened(dtype)) for result, dtype in results]
        dlpack.synchronize()  # Also for empty results: this rank may still be sending its inputs.
        return owned

    inputs = [tf.cast(t, _widened(t.dtype)) for t in tensors]
    outputs = host.call_on_device(run, inputs, [*map(_widened, dtypes)], shapes)
    return [tf.cast(output, dtype) for output, dtype in zip(outputs, dtypes, strict=True)]


def _on_gpu(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a host tensor, such as a batch of ``tf.data``, to the GPU, where its peers may be."""
    return tensor.to(dlpack.gpu_for(tensor))


def _widened(dtype: Any) -> Any:
    """Avoid int32, with which a graph would run the call on the CPU and copy all its tensors."""
    return tf.int64 if dtype == tf.int32 else dtype


def _to_tensorflow(result: Any, dtype: Any) -> Any:
    """Start copying a result into TensorFlow's memory; torch could reuse its own too early."""
    if not isinstance(result, torch.Tensor):
        return tf.convert_to_tensor(np.asarray(result, dtype.as_numpy_dtype))
    owned = tf.raw_ops.Fill(dims=np.array(result.shape, np.int32), value=tf.zeros([], dtype))
    if result.numel():
        dlpack.to_torch(owned).copy_(result)
    return owned
