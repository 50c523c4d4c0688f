"""Reduce sparse gradients, of embeddings: gather the rows that each rank has used."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import tensorflow as tf

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.compress.rows import row_format, sum_rows
from hpc_dl.sync import Traffic
from hpc_dl.sync.options import Gradient
from hpc_dl.sync.reducers import Reducers
from hpc_dl.sync.sparse import check_sparse_op, reduce_rows
from hpc_dl.tensorflow import host
from hpc_dl.world import CallSignature


def allreduce_rows(
    gradients: Sequence[Gradient],
    op: Op,
    policy: Callable[[], Policy],
    reducers: Reducers,
    count: Callable[[Traffic], None],
) -> list[Any]:
    """Combine ``tf.IndexedSlices`` over the ranks.

    Args:
        op: AVERAGE or SUM.
        policy: returns, in each call, how rows are compressed; see ``row_format``.
        reducers: of the optimizer or tape, which they name.
        count: receives the traffic of each gradient.

    Returns:
        ``tf.IndexedSlices``, which have each row once.

    Raises:
        UnsupportedError: another op.
    """
    for gradient in gradients:
        check_sparse_op(op, gradient.name)

    def on_host(*arrays: Array) -> list[Array]:
        results, policy_now, group = [], policy(), reducers.group
        parts = zip(arrays[::3], arrays[1::3], arrays[2::3], strict=True)
        for gradient, (values, numbers, shape) in zip(gradients, parts, strict=True):
            form = row_format(policy_now, gradient.name, shape.tolist(), values.dtype)
            given = sum_rows(numbers, values.reshape(len(numbers), form.width))
            call = CallSignature(
                "sparse_allreduce",
                f"{reducers.label}.{gradient.name}",
                (None, *shape[1:].tolist()),
                form.describe(),
                op.value,
            )
            rows, traffic = group.run(call, partial(reduce_rows, group.comm, given, form, op))
            count(traffic)
            results += [
                rows.values.reshape(-1, *values.shape[1:]),
                rows.numbers.astype(numbers.dtype),
            ]
        return results

    slices = [gradient.value for gradient in gradients]
    inputs = [
        part for g in gradients for part in (g.value.values, g.value.indices, _shape(g.source))
    ]
    outputs = [part for s in slices for part in (s.values, s.indices)]
    results = host.call(
        on_host,
        inputs,
        [part.dtype for part in outputs],
        [tf.TensorShape([None]).concatenate(part.shape[1:]) for part in outputs],
    )
    return [
        tf.IndexedSlices(values, indices, s.dense_shape)
        for s, values, indices in zip(slices, results[::2], results[1::2], strict=True)
    ]


def _shape(source: Any) -> Any:
    """Return the shape of a table, which may be a tensor of unknown static shape."""
    static = tf.TensorShape(source.shape)
    if static.is_fully_defined():
        return tf.constant(static.as_list(), tf.int64)
    return tf.shape(source, out_type=tf.int64)
