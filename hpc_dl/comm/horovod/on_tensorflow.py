"""Binding to ``horovod.tensorflow``, which operates on copies of NumPy arrays."""

from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from typing import Any

import horovod.tensorflow as hvd
import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context
from tensorflow.python.framework.kernels import get_registered_kernels_for_op

from hpc_dl.comm.protocol import Array, Op

#: Horovod's ops have the same names as ours, capitalized.
_OPS = {op: getattr(hvd, op.capitalize()) for op in Op}


#: Keyword arguments of an operation, in a hashable form.
Options = tuple[tuple[str, Any], ...]
#: The shapes and dtypes of several tensors.
Kinds = tuple[tuple[tuple[int, ...], str], ...]


class TensorFlowBinding:
    """Wraps the functions of ``horovod.tensorflow``, which block because TensorFlow has no handles.

    Each call runs in its own graph. In eager mode Horovod sees one name for all operations of a
    kind, whatever name is passed, and would confuse the calls of two communicators.
    """

    hvd = hvd

    def __init__(self) -> None:
        # The graphs of a closed group stay here until newer ones replace them.
        self._graph = lru_cache(maxsize=256)(_graph)
        self._zeros = lru_cache(maxsize=256)(_graph_of_zeros)
        self.gpu = 0
        """TensorFlow's logical index of this rank's GPU."""

    def allreduce(self, x: Array, op: Op, scale: float, name: str, group: Any) -> None:
        # Scale 16-bit floats before the sum, which would overflow with many ranks. Horovod's factor
        # is a float32, so other dtypes are scaled here.
        before, after = (scale, 1.0) if x.dtype.itemsize == 2 else (1.0, scale)
        options = (("name", name), ("op", _OPS[op]), ("prescale_factor", before))
        np.multiply(self._run(hvd.allreduce, options, group, x), x.dtype.type(after), out=x)

    def broadcast(self, x: Array, root: int, name: str, group: Any) -> None:
        options = (("root_rank", root), ("name", name))
        np.copyto(x, self._run(hvd.broadcast, options, group, x))

    def allgather(self, x: Array, name: str, group: Any) -> Array:
        array: Array = self._run(hvd.allgather, (("name", name),), group, x)
        return array

    def alltoall(self, x: Array, rows: Array, name: str, group: Any) -> tuple[Array, Array]:
        output, received = self._run(hvd.alltoall, (("name", name),), group, x, rows)
        return output, received

    def allreduce_zeros(self, kinds: Kinds, op: Op, scale: float, name: str, group: Any) -> None:
        """Take part in the `allreduce_in_graph` of other ranks, on a rank that has joined."""
        self._zeros(kinds, op, scale, name, group, self.gpu)()

    def sum_ones(self, scale: float, name: str, group: Any) -> float:
        """Return the scaled sum of a 1 from each rank, as `allreduce_in_graph` computes it."""
        with tf.Graph().as_default() as graph:
            (total,) = allreduce_in_graph([tf.ones(1)], Op.SUM, scale, name, group, self.gpu)
        session = tf.compat.v1.Session(graph=graph, config=_session_config(uses_gpu=True))
        return float(session.run(total)[0])

    def _run(
        self, operation: Callable[..., Any], options: Options, group: Any, *arrays: Array
    ) -> Any:
        kinds = tuple((x.ndim, x.dtype.name) for x in arrays)
        return self._graph(operation, options, group, kinds)(*arrays)


@cache
def runs_over_nccl(operation: str) -> bool:
    """Return whether an operation takes GPU tensors. A build may have NCCL for all-reduce alone."""
    kernels = get_registered_kernels_for_op(operation).kernel
    return bool(hvd.nccl_built()) and any(kernel.device_type == "GPU" for kernel in kernels)


def allreduce_in_graph(
    tensors: Sequence[Any], op: Op, scale: float, name: str, group: Any, gpu: int = 0
) -> list[Any]:
    """Add Horovod's operations to the current graph. They run on this rank's GPU if it has one."""
    if op is Op.AVERAGE:
        op = Op.SUM
        scale /= group.size()
    results = []
    device = f"/GPU:{gpu}" if tf.config.get_visible_devices("GPU") else "/CPU:0"
    # Horovod matches operations by name. In a new scope, TensorFlow does not renumber them.
    with tf.device(device), tf.compat.v1.get_default_graph().name_scope("HpcDlAllreduce"):
        for number, tensor in enumerate(tensors):
            before, during, after = _split_factor(tensor.dtype, scale)
            sent = tensor
            if tensor.dtype == tf.bfloat16:
                sent = tf.cast(tensor, tf.float32)
            reduced = hvd.allreduce(
                sent,
                op=_OPS[op],
                name=f"{name}.{number}",
                prescale_factor=before,
                postscale_factor=during,
                process_set=group,
                ignore_name_scope=True,
            )
            if after != 1.0:
                reduced = reduced * after
            results.append(tf.cast(reduced, tensor.dtype))
    return results


def _split_factor(dtype: Any, factor: float) -> tuple[float, float, float]:
    """Split a scale factor into those applied before, within and after Horovod's operation."""
    if dtype == tf.float16:  # The sum would overflow.
        return factor, 1.0, 1.0
    if dtype == tf.float64:  # The factors of Horovod's operation are float32.
        return 1.0, 1.0, factor
    return 1.0, factor, 1.0


def _graph_of_zeros(
    kinds: Kinds, op: Op, scale: float, name: str, group: Any, gpu: int
) -> Callable[[], object]:
    with tf.Graph().as_default() as graph:
        zeros = [tf.zeros(shape, dtype) for shape, dtype in kinds]
        targets = [result.op for result in allreduce_in_graph(zeros, op, scale, name, group, gpu)]
    session = tf.compat.v1.Session(graph=graph, config=_session_config(uses_gpu=True))
    return lambda: session.run(targets)


def _graph(
    operation: Callable[..., Any], options: Options, group: Any, kinds: tuple[tuple[int, str], ...]
) -> Callable[..., Any]:
    """Wrap ``operation`` in a graph for arrays of the given ranks and dtypes, of any shape."""
    with tf.Graph().as_default() as graph:
        inputs = [tf.compat.v1.placeholder(dtype, [None] * ndim) for ndim, dtype in kinds]
        outputs = operation(*inputs, process_set=group, **dict(options))
    session = tf.compat.v1.Session(graph=graph, config=_session_config(uses_gpu=False))
    return lambda *arrays: session.run(outputs, dict(zip(inputs, arrays, strict=True)))


def _session_config(uses_gpu: bool) -> Any:
    """Return the settings of a session.

    Args:
        uses_gpu: Use the devices of the script's graphs. Host arrays stay on the CPU, because
            ``init`` and the preflight reduce them before each rank has selected its GPU.
    """
    if uses_gpu:
        # The session fixes the settings of the GPUs. With the eager context initialized as well,
        # a later change raises an error instead of being ignored.
        context.ensure_initialized()
        config = context.context().config
    else:
        threads = tf.config.threading.get_intra_op_parallelism_threads()
        config = tf.compat.v1.ConfigProto(
            device_count={"GPU": 0}, intra_op_parallelism_threads=threads
        )
    config.allow_soft_placement = True
    # A collective in a `tf.function` blocks an inter-op thread while it calls this binding. A rank
    # with one core has only one, so an operation in the same pool would never start.
    config.session_inter_op_thread_pool.add(num_threads=1, global_name="hpc_dl")
    # TensorFlow would replace an all-reduce of zeros with the result of its first run.
    config.graph_options.optimizer_options.opt_level = tf.compat.v1.OptimizerOptions.L0
    config.graph_options.rewrite_options.disable_meta_optimizer = True
    return config
