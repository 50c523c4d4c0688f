"""Variables of TensorFlow of which each rank updates some rows.

TensorFlow decides where variables lie, so the rows pass through a buffer on the host.
"""

from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from hpc_dl.comm.protocol import Array
from hpc_dl.comm.sharded_buffers import Buffer, HostShards
from hpc_dl.gradients.division import Layout, lay_out
from hpc_dl.keras.sharding.parts import ROWS, Part
from hpc_dl.tensorflow import host
from hpc_dl.world import CallSignature, Group


class HostWeights:
    """Implements ``hpc_dl.keras.sharding.parts.Weights``."""

    def __init__(self, group: Group, label: str):
        """Begin without a buffer; ``label`` names the optimizer."""
        self._group, self._label = group, label
        self._shards: HostShards | None = None
        self._buffer: Buffer | None = None
        self._layout: Layout[int] | None = None

    def cut(self, whole: Any, first: int, stop: int) -> Any:
        """Return a variable with a copy of these rows."""
        values = tf.convert_to_tensor(_native(whole))
        values = values[first:stop] if values.shape.rank else values[tf.newaxis][:0]
        return keras.Variable(values, dtype=whole.dtype, trainable=False, name=ROWS)

    def prepare(self, parts: Sequence[Part]) -> None:
        """Copy the rows: the script may have set the variable."""
        for part in parts:
            if part.is_cut and part.mine is not None:
                part.own.assign(part.of(_native(part.whole)))

    def keep_reductions(self, gradients: Sequence[Any]) -> None:
        """Use a number of each: TensorFlow would remove Horovod's operation on this rank alone."""
        if self._group.comm.negotiates and not tf.executing_eagerly():
            dense = [g for g in gradients if isinstance(g, tf.Tensor)]
            host.call(lambda *_: [], [tf.reshape(g, [-1])[:1] for g in dense], [], [])

    def gather(self, parts: Sequence[Part]) -> None:
        """Exchange the rows, in one call from the graph to the host."""
        divided = [part for part in parts if part.rows]
        sent = [(n, part) for n, part in enumerate(divided) if part.mine is not None]
        received = [(n, part) for n, part in enumerate(divided) if part.own is not part.whole]

        def exchange(*arrays: Array) -> list[Array]:
            layout, own = self._allocated(divided)
            for (number, part), array in zip(sent, arrays, strict=True):
                assert part.mine is not None
                place = layout.places[number]
                start = place.start + part.mine.first * place.row
                rows = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
                own[start : start + len(rows)] = rows
            call = CallSignature("gather", f"{self._label}.weights")
            self._group.run(call, self._gather)
            results = []
            for number, part in received:
                start = layout.places[number].start
                # A copy: TensorFlow may keep it, and the next step overwrites the buffer.
                found = own[start : start + _nbytes(part.whole)].copy()
                dtype = tf.as_dtype(part.whole.dtype).as_numpy_dtype
                results.append(found.view(dtype).reshape(tuple(part.whole.shape)))
            return results

        tensors = [tf.convert_to_tensor(_native(part.own)) for _, part in sent]
        wholes = [_native(part.whole) for _, part in received]
        results = host.call(exchange, tensors, [v.dtype for v in wholes], [v.shape for v in wholes])
        for whole, value in zip(wholes, results, strict=True):
            whole.assign(value)

    def _gather(self) -> None:
        assert self._shards is not None
        assert self._buffer is not None
        assert self._layout is not None
        self._shards.allgather(self._buffer, self._layout.ranges)

    def _allocated(self, divided: Sequence[Part]) -> tuple[Layout[int], Array]:
        """Return the buffer and its layout; the first call is one of all ranks together."""
        if self._layout is None:
            wholes = [part.whole for part in divided]
            sizes = {n: (_nbytes(v), int([*v.shape, 1][0])) for n, v in enumerate(wholes)}
            comm = self._group.comm
            layout = lay_out(sizes, {n: p.rows for n, p in enumerate(divided)}, comm.size)

            def allocate() -> None:
                self._shards = HostShards(comm)
                self._buffer = self._shards.allocate(layout.nbytes)

            comm.run(allocate)
            self._layout = layout
        assert self._buffer is not None
        return self._layout, self._buffer.own


def _native(variable: Any) -> Any:
    return variable.value if isinstance(variable, keras.Variable) else variable


def _nbytes(variable: Any) -> int:
    return int(np.prod(tuple(variable.shape))) * int(tf.as_dtype(variable.dtype).size)
