"""All-gather, all-to-all and broadcast GPU tensors with Horovod's own TensorFlow operations.

The ranks first agree on the host, which sees only the shapes. Ranks that have called ``join`` take
part on the host, so the others send their tensors that way for as long as there are any. The same
goes for tensors that all ranks have on the host, and for those that are too long for Horovod.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import tensorflow as tf

from hpc_dl.comm.horovod.base import MAX_COUNT
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.tensorflow import host
from hpc_dl.tensorflow.devices import device, has_gpu
from hpc_dl.tensorflow.sessions import is_session_graph
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.collectives import _splits

Kind = Literal["allgather", "alltoall", "broadcast"]
#: The dtypes that are sent from the GPU. TensorFlow keeps int32 tensors in host memory.
_TYPES = (tf.bfloat16, tf.float16, tf.float32, tf.float64, tf.int64)


def supports(comm: Any, kind: Kind, tensors: Sequence[Any]) -> bool:
    """Return whether Horovod's NCCL sends these tensors. All ranks get the same answer."""
    if comm.name != "horovod" or not has_gpu() or is_session_graph():
        return False
    # Horovod shuts down when any rank exits, which a subset of the ranks may outlive.
    if comm.size < comm.hvd.size() or not all(t.dtype in _TYPES for t in tensors):
        return False
    from hpc_dl.comm.horovod.on_tensorflow import runs_over_nccl

    return runs_over_nccl(_operation_of(kind))


def _operation_of(kind: Kind) -> str:
    return f"Horovod{kind.capitalize()}"


class Transfer(NamedTuple):
    """One kind of collective in a group."""

    group: Group
    kind: Kind
    root: int = 0

    def __call__(self, x: tf.Tensor, name: str | None, *splits: tf.Tensor) -> list[tf.Tensor]:
        """Return the received tensor and, after an all-to-all, its rows from each rank."""
        if not tf.executing_eagerly():
            return self._add_to_graph(x, name, splits)
        host.check_context()

        def send() -> list[tf.Tensor]:
            if self._uses_host(call, x.shape.num_elements() * x.dtype.size, counts, x.device):
                return self._through_host(x, rows)
            return self._eager_function(x.dtype)(x, rows)

        try:
            call, counts = self._describe(x.shape.as_list(), x.dtype, name, *splits)
            rows = tf.constant(counts)
            return list(self.group.run_for_script(call, send))
        except HpcDlError as error:
            raise host.as_tensorflow(error).with_traceback(error.__traceback__) from None

    def _add_to_graph(
        self, x: tf.Tensor, name: str | None, splits: Sequence[tf.Tensor]
    ) -> list[tf.Tensor]:
        dtype = x.dtype
        placement = x.device

        def agree(shape: Array, *wanted: Array) -> list[Array]:
            call, rows = self._describe(shape.tolist(), dtype, name, *wanted)
            nbytes = math.prod(shape.tolist()) * dtype.size
            uses_host = self.group.run(call, lambda: self._uses_host(call, nbytes, rows, placement))
            return [uses_host, shape.copy(), rows]

        # Computing the tensor may still fail, as at the end of the data.
        with tf.control_dependencies([x]):
            given = [_shape_of(x), *splits]
            types = [tf.bool, tf.int64, tf.int32]
            uses_host, shape, rows = host.call(agree, given, types, [[], [None], [None]])
        # TensorFlow takes Horovod's operations for pure functions. With a shape from the host, it
        # cannot run one on a constant while it optimizes the graph.
        with tf.device(placement or device()):
            sent = tf.reshape(tf.stop_gradient(x), shape)
        output, *counts = tf.cond(
            uses_host,
            lambda: self._through_host(sent, rows),
            lambda: self._over_nccl(sent, rows),
        )
        # The next collective reuses the name. This call also keeps TensorFlow from pruning an
        # operation whose result only the other ranks use.
        done = host.call_for_effect(lambda _: None, [_shape_of(output)])
        with tf.control_dependencies([done]):  # A backward graph runs only what its results need.
            output = tf.identity(output)
        gathered = tf.TensorShape([None]).concatenate(x.shape[1:])
        return [
            tf.ensure_shape(output, x.shape if self.kind == "broadcast" else gathered),
            *(tf.reshape(each, [self.group.comm.size]) for each in counts),
        ]

    def _describe(
        self, shape: list[int], dtype: tf.DType, name: str | None, splits: Any = None
    ) -> tuple[CallSignature, Array]:
        """Check the arguments; return the signature, and the rows that an all-to-all sends."""
        if not shape and self.kind != "broadcast":
            verb = "splits" if self.kind == "alltoall" else "concatenates"
            raise OptionError(
                f"{self.kind} {verb} along dimension 0; got a scalar. Reshape to (1,)"
            )
        rows = np.empty(0)
        if self.kind == "alltoall":
            rows = _splits(np.empty((shape[0], 0)), splits, self.group.comm.size)
        common = tuple(shape) if self.kind == "broadcast" else (None, *shape[1:])
        label = self.group.name(self.kind, name)
        # With the op in the signature, a rank without a GPU causes a mismatch instead of a hang.
        op = _operation_of(self.kind)
        call = CallSignature(self.kind, label, common, dtype.name, op, root=self.root)
        return call, rows.astype(np.int32)

    def _uses_host(self, call: CallSignature, nbytes: int, rows: Array, placement: str) -> bool:
        """Return whether an agreed call is left to the host, which also reports an invalid root."""
        comm = self.group.comm
        have_joined = self.group.first_present is not None
        if have_joined or 0 in call.shape or not 0 <= self.root < comm.size:
            return True
        # Horovod counts the bytes that a rank sends and receives in 32 bits.
        received = np.zeros(1, np.int64)
        if self.kind == "allgather":
            received += nbytes
        elif self.kind == "alltoall":
            received = rows.astype(np.int64) * (nbytes // max(1, int(rows.sum())))
        totals = np.concatenate([["CPU" not in placement, nbytes > MAX_COUNT], received])
        comm.allreduce(totals, Op.SUM)
        on_gpus, too_long = totals[:2]
        return bool(too_long or not on_gpus or totals[2:].max() > MAX_COUNT)

    def _through_host(self, x: tf.Tensor, rows: tf.Tensor) -> list[tf.Tensor]:
        comm = self.group.comm

        def send(array: Array, counts: Array) -> list[Array]:
            if self.kind == "broadcast":
                copy = array.copy()
                comm.broadcast(copy, self.root)
                return [copy]
            if self.kind == "allgather":
                return [np.concatenate(comm.allgather(array))]
            parts = comm.alltoall(np.split(array, np.cumsum(counts)[:-1]))
            return [np.concatenate(parts), np.array([len(part) for part in parts], np.int32)]

        types = [x.dtype, tf.int32] if self.kind == "alltoall" else [x.dtype]
        return host.call(send, [x, rows], types, [None] * len(types))

    def _over_nccl(self, x: tf.Tensor, rows: tf.Tensor) -> list[tf.Tensor]:
        """Add Horovod's operation to a graph that has no other, so that it keeps its name."""
        comm: Any = self.group.comm
        operation = functools.partial(
            getattr(comm.hvd, self.kind),
            name=comm.call_name(f"gpu.{self.kind}"),
            ignore_name_scope=True,
            process_set=comm.process_set,
        )
        with tf.device(device()):
            # Horovod has no bfloat16, and only the bits matter here.
            sent = tf.bitcast(x, tf.float16) if x.dtype == tf.bfloat16 else x
            if self.kind == "alltoall":
                results = list(operation(sent, rows))
            elif self.kind == "broadcast":
                results = [operation(sent, self.root)]
            else:
                results = [operation(sent)]
            if sent is not x:
                results[0] = tf.bitcast(results[0], x.dtype)
        return results

    def _eager_function(self, dtype: tf.DType) -> Callable[..., list[tf.Tensor]]:
        """Return a graph for eager calls, in which Horovod would ignore the name."""
        key = (Transfer, self.kind, self.root, dtype)
        if key not in self.group.cache:
            signature = [tf.TensorSpec(None, dtype), tf.TensorSpec([None], tf.int32)]
            self.group.cache[key] = tf.function(
                lambda x, rows: [*map(tf.stop_gradient, self._over_nccl(x, rows))],
                signature,
                autograph=False,
            ).get_concrete_function()
        function: Callable[..., list[tf.Tensor]] = self.group.cache[key]
        return function


def _shape_of(x: tf.Tensor) -> tf.Tensor:
    """Return a shape in host memory. An int64 constant on the GPU would have to be copied back."""
    if not x.shape.is_fully_defined():
        return tf.shape(x, tf.int64)
    with tf.device("CPU:0"):
        return tf.constant(x.shape.as_list(), tf.int64)
