"""Binding to ``horovod.tensorflow``, which operates on copies of NumPy arrays."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import horovod.tensorflow as hvd
import numpy as np
import tensorflow as tf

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
            np.multiply(reduced.numpy(), x.dtype.type(after), out=x)

        return start

    def broadcast_start(self, x: Array, root: int, name: str, group: Any) -> None:
        options = (("root_rank", root), ("name", name))
        np.copyto(x, self._run(hvd.broadcast, options, group, x).numpy())

    def finish(self, handle: None) -> None:
        """Do nothing, since collectives are blocking."""

    def poll(self, handle: None) -> bool:
        """Return True, since collectives are blocking."""
        return True

    def allgather(self, x: Array, name: str, group: Any) -> Array:
        array: Array = self._run(hvd.allgather, (("name", name),), group, x).numpy()
        return array

    def alltoall(self, x: Array, rows: Array, name: str, group: Any) -> tuple[Array, Array]:
        output, received = self._run(hvd.alltoall, (("name", name),), group, x, rows)
        return output.numpy(), received.numpy()

    def join(self) -> int:
        # TensorFlow treats Horovod's op as a constant, so a second eager call would return the
        # cached result. A new graph forces it to run.
        with _outside_graphs():
            return int(tf.function(lambda: hvd.join(), autograph=False)())

    def _run(
        self, operation: Callable[..., Any], options: Options, group: Any, *arrays: Array
    ) -> Any:
        kinds = tuple((x.ndim, x.dtype.name) for x in arrays)
        graph = self._graph(operation, options, group, kinds)
        with _outside_graphs():
            return graph(*(tf.convert_to_tensor(x) for x in arrays))


@contextmanager
def _outside_graphs() -> Iterator[None]:
    """Run operations at once, instead of adding them to a graph that the script is building."""
    if tf.executing_eagerly():
        yield
        return
    # `init_scope` leaves a function that is being traced, but not a TensorFlow 1 graph.
    with tf.init_scope(), tf.__internal__.eager_context.eager_mode():
        yield


def _graph(
    operation: Callable[..., Any], options: Options, group: Any, kinds: tuple[tuple[int, str], ...]
) -> Callable[..., Any]:
    """Wrap ``operation`` in a graph for inputs of the given ranks and dtypes, of any shape."""

    def call(*tensors: Any) -> Any:
        return operation(*tensors, process_set=group, **dict(options))

    specs = [tf.TensorSpec([None] * ndim, dtype) for ndim, dtype in kinds]
    graph: Callable[..., Any] = tf.function(call, input_signature=specs, autograph=False)
    return graph
