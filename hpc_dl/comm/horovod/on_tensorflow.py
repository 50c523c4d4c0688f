"""Binding to ``horovod.tensorflow``, which operates on copies of NumPy arrays."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import horovod.tensorflow as hvd
import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

from hpc_dl.comm.protocol import Array, Op

#: Horovod's ops have the same names as ours, capitalized.
_OPS = {op: getattr(hvd, op.capitalize()) for op in Op}


#: Keyword arguments of an operation, in a hashable form.
Options = tuple[tuple[str, Any], ...]


class TensorFlowBinding:
    """Wraps the functions of ``horovod.tensorflow``, which block because TensorFlow has no handles.

    Each call runs in its own graph. In eager mode Horovod sees one name for all operations of a
    kind, whatever name is passed, and would confuse the calls of two communicators.
    """

    hvd = hvd
    blocks = True
    reducible = frozenset({"int32", "int64", "float16", "float32", "float64"})

    def __init__(self) -> None:
        # The graphs of a closed group stay here until newer ones replace them.
        self._graph = lru_cache(maxsize=256)(_graph)

    def allreduce_starter(
        self, x: Array, op: Op, scale: float, name: str, group: Any
    ) -> Callable[[], None]:
        # Scale 16-bit floats before the sum, which would overflow with many ranks. Horovod's factor
        # is a float32, so other dtypes are scaled here.
        before, after = (scale, 1.0) if x.dtype.itemsize == 2 else (1.0, scale)
        options = (("name", name), ("op", _OPS[op]), ("prescale_factor", before))

        def start() -> None:
            reduced = self._run(hvd.allreduce, options, group, x)
            np.multiply(reduced, x.dtype.type(after), out=x)

        return start

    def broadcast_start(self, x: Array, root: int, name: str, group: Any) -> None:
        options = (("root_rank", root), ("name", name))
        np.copyto(x, self._run(hvd.broadcast, options, group, x))

    def finish(self, handle: None) -> None:
        """Do nothing, since collectives are blocking."""

    def poll(self, handle: None) -> bool:
        """Return True, since collectives are blocking."""
        return True

    def allgather(self, x: Array, name: str, group: Any) -> Array:
        array: Array = self._run(hvd.allgather, (("name", name),), group, x)
        return array

    def alltoall(self, x: Array, rows: Array, name: str, group: Any) -> tuple[Array, Array]:
        output, received = self._run(hvd.alltoall, (("name", name),), group, x, rows)
        return output, received

    def join(self) -> int:
        return int(self._run(_join, (), hvd.global_process_set))

    def _run(
        self, operation: Callable[..., Any], options: Options, group: Any, *arrays: Array
    ) -> Any:
        kinds = tuple((x.ndim, x.dtype.name) for x in arrays)
        return self._graph(operation, options, group, kinds)(*arrays)


def _join(process_set: Any) -> Any:
    """Call Horovod's ``join``, which is always for all ranks."""
    return hvd.join()


def _graph(
    operation: Callable[..., Any], options: Options, group: Any, kinds: tuple[tuple[int, str], ...]
) -> Callable[..., Any]:
    """Wrap ``operation`` in a graph for arrays of the given ranks and dtypes, of any shape."""
    with tf.Graph().as_default() as graph:
        inputs = [tf.compat.v1.placeholder(dtype, [None] * ndim) for ndim, dtype in kinds]
        outputs = operation(*inputs, process_set=group, **dict(options))
    config = _session_config(uses_gpu=operation in (hvd.allreduce, _join))
    session = tf.compat.v1.Session(graph=graph, config=config)
    return lambda *arrays: session.run(outputs, dict(zip(inputs, arrays, strict=True)))


def _session_config(uses_gpu: bool) -> Any:
    """Return the settings of a session.

    Args:
        uses_gpu: Place the operation as the script's graphs do. A rank that has joined
            contributes its zeros on the device of its ``join``, which must be that of the
            gradients. Other operations stay on the CPU, so that ``init`` can run them before a GPU
            is selected.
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
    # TensorFlow would replace `join`, which has no inputs, with the result of its first run.
    config.graph_options.optimizer_options.opt_level = tf.compat.v1.OptimizerOptions.L0
    config.graph_options.rewrite_options.disable_meta_optimizer = True
    return config
