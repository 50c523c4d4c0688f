"""All-reduce with Horovod's own TensorFlow operations, for the ``horovod`` communicator.

They run on Horovod's background thread, over NCCL if it was built with it, and each starts as soon
as its gradient is computed. Dtypes that they do not support are reduced on the host.
"""

import functools
import re
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.errors import MismatchError
from hpc_dl.tensorflow import host
from hpc_dl.tensorflow.host import as_tensorflow
from hpc_dl.tensorflow.sessions import is_session_graph
from hpc_dl.world import Group

#: Operations of a graph whose results are unknown when it is traced.
_INPUTS = ("Placeholder", "PlaceholderWithDefault")
#: Operations whose result may follow from the static shape of their inputs.
_OF_SHAPES = ("Shape", "ShapeN", "Size", "Rank", "ZerosLike", "OnesLike")
#: The supported dtypes; bfloat16 is sent as float32.
_TYPES = (tf.bfloat16, tf.float16, tf.float32, tf.float64)
#: A dtype outside ``_TYPES``, for the markers of ``detect_mismatch``.
_MARKER_TYPE = tf.uint8


def supports(comm: Any, tensors: Sequence[Any], op: Op, scale: float) -> bool:
    """Return whether Horovod's operations can reduce these tensors."""
    return (
        comm.name == "horovod"
        and not is_session_graph()
        and (op is not Op.ADASUM or comm.process_set.process_set_id == 0)
        and (scale == 1.0 or op in (Op.SUM, Op.AVERAGE))
        and all(t.dtype in _TYPES for t in tensors)
    )


def _wire_type(dtype: Any) -> Any:
    return tf.float32 if dtype == tf.bfloat16 else dtype


def allreduce(
    group: Group, tensors: Sequence[Any], op: Op, scale: float, name: str | None
) -> list[Any]:
    """All-reduce tensors out of place. The gradient is right for sums and averages only.

    Args:
        group: A group whose communicator is Horovod.
        scale: A factor applied to sums and averages.
        name: Must be the same on all ranks. Defaults to the tensor's name in the graph.

    Raises:
        MismatchError: The ranks passed different shapes or dtypes. A graph raises
            ``tf.errors.FailedPreconditionError`` with the same message instead.
        UnsupportedError: A ``tf.distribute`` strategy uses several devices in this rank.
    """
    host.check_context()
    if not tf.executing_eagerly():
        return _allreduce(group.comm, tensors, op, scale, _names(tensors, name))
    try:
        # One by one, eager calls would each wait for the ranks; in a graph they overlap.
        # (Horovod's grouped call would too, but hangs when a rank has joined.)
        results: list[Any] = _graphs(group)(op, scale, name)(*tensors)
        return results
    except tf.errors.OpError as error:
        _, mismatch, detail = error.message.partition("Mismatched")
        if not mismatch:
            raise
        reason = detail.partition("\n")[0]
        raise as_tensorflow(
            MismatchError(f"ranks called different things: mismatched{reason}")
        ) from error


def allreduce_with_gradient(
    group: Group,
    tensors: Sequence[Any],
    op: Op,
    scale: float,
    name: str | None,
    gradient: Callable[..., list[Any]],
) -> list[Any]:
    """Like ``allreduce``, with another gradient.

    Horovod's own is wrong for a minimum, a maximum and a product, and does not tell
    ``count_samples`` that the backward pass mixes the ranks.
    """
    if tf.executing_eagerly():
        run = host.with_gradient(lambda *x: (allreduce(group, x, op, scale, name), gradient))
        return list(run(*tensors))
    host.capture_counter()
    reduced = allreduce(group, tensors, op, scale, name)
    # Later calls are named after these results. Without a scope, their numbers would depend on
    # the calls that only some ranks have traced.
    with tf.name_scope(f"{_names(tensors, name)[0]}.result"):
        return list(host.with_gradient(lambda *_: (reduced, gradient))(*tensors))


def detect_mismatch(group: Group, tensors: Sequence[Any], name: str | None) -> None:
    """Raise an error if other ranks use Horovod's operations while this one reduces on the host.

    Otherwise all ranks would hang. Horovod compares the dtypes and shapes of tensors with the same
    name, so this sends markers that differ in both from anything that the other ranks send.

    Raises:
        MismatchError: See ``allreduce``.
    """
    if group.comm.name != "horovod" or group.comm.size == 1 or is_session_graph():
        return
    markers = [tf.zeros([1 + tf.as_dtype(t.dtype).as_datatype_enum], _MARKER_TYPE) for t in tensors]
    if tf.executing_eagerly():
        allreduce(group, markers, Op.SUM, 1.0, name)
        return
    host.check_context()
    reduced = _allreduce(group.comm, markers, Op.SUM, 1.0, _names(tensors, name))
    # TensorFlow prunes a Horovod operation whose result is not used.
    host.call(lambda *_: [], reduced, [], [])


def _names(tensors: Sequence[Any], name: str | None) -> list[str]:
    """Name the operations of a graph, by default after their inputs, as Horovod does."""
    if name is not None:
        return [f"{name}.{i}" for i in range(len(tensors))]
    return [f"HorovodAllreduce_{re.sub('[^a-zA-Z0-9_]', '_', t.name)}" for t in tensors]


def _graphs(group: Group) -> Callable[[Op, float, str | None], Any]:
    """Return a factory of graphs for eager calls, which is cached with the group."""

    def make(op: Op, scale: float, name: str | None) -> Any:
        @tf.function(autograph=False)  # type: ignore[untyped-decorator]
        def run(*tensors: Any) -> list[Any]:
            return _allreduce(group.comm, tensors, op, scale, _names(tensors, name))

        return run

    if _graphs not in group.cache:
        group.cache[_graphs] = functools.lru_cache(maxsize=256)(make)
    graphs: Callable[[Op, float, str | None], Any] = group.cache[_graphs]
    return graphs


def _allreduce(
    comm: Any, tensors: Sequence[Any], op: Op, scale: float, names: Sequence[str]
) -> list[Any]:
    hvd = comm.hvd
    factor = scale / comm.size if op is Op.AVERAGE else scale
    hvd_op = getattr(hvd, (Op.SUM if op is Op.AVERAGE else op).value.capitalize())

    def one(t: Any, name: str) -> Any:
        before, during, after = _split_factor(t.dtype, factor)
        reduced = hvd.allreduce(
            _prevent_folding(tf.cast(t, _wire_type(t.dtype))),
            op=hvd_op,
            name=name,
            prescale_factor=before,
            postscale_factor=during,
            process_set=comm.process_set,
        )
        return tf.cast(reduced if after == 1.0 else reduced * after, t.dtype)

    return [one(t, name) for t, name in zip(tensors, names, strict=True)]


def _prevent_folding(t: Any) -> Any:
    """Return a tensor that TensorFlow does not treat as a constant of the graph.

    TensorFlow considers Horovod's operation a pure function. On a constant it would run it once,
    while it optimizes the graph, before collectives that precede it in the program.
    """
    return t if tf.executing_eagerly() or not _is_constant(t) else _through_host(t)


def _is_constant(t: Any) -> bool:
    """Return whether a tensor of a graph depends on constants only."""
    seen, pending = set(), [t.op]
    while pending:
        operation = pending.pop()
        if operation.op_def.is_stateful or operation.type in _INPUTS:
            return False
        for tensor in () if operation.type in _OF_SHAPES else operation.inputs:
            if tensor.op not in seen:
                seen.add(tensor.op)
                pending.append(tensor.op)
    return True


@host.with_gradient
def _through_host(t: Any) -> Any:
    def copy(x: Array) -> list[Array]:
        return [x.copy()]

    return host.call(copy, [t], [t.dtype], [t.shape])[0], lambda upstream: upstream


def _split_factor(dtype: Any, factor: float) -> tuple[float, float, float]:
    """Split a scale factor into those applied before, within and after Horovod's operation."""
    if dtype == tf.float16:  # The sum would overflow.
        return factor, 1.0, 1.0
    if dtype == tf.float64:  # The factors of Horovod's operation are float32.
        return 1.0, 1.0, factor
    return 1.0, factor, 1.0
