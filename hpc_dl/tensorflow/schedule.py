"""Hold back a part of the backward pass until a host call has returned.

A graph launches kernels far ahead of the GPU, and a collective waits for all that were launched
before it. One that follows a host call would therefore start only after the full backward pass.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

#: Delaying these operations would only keep their inputs in memory for longer.
_SHAPE_OPERATIONS = ("Shape", "ShapeN", "Size", "Rank")


class Schedule:
    """Adds control dependencies to the graph that is being traced, without creating a cycle."""

    def __init__(self) -> None:
        # `tf.function` will order our calls after the stateful operations that precede them.
        operations = tf.compat.v1.get_default_graph().get_operations()
        self._earlier = _ancestors((op for op in operations if op._is_stateful), set())

    def delay(self, tensors: Sequence[Any], until: Any) -> None:
        """Run the operations that are still needed for ``tensors`` only after ``until``."""
        self._earlier |= _ancestors([until], self._earlier)
        for op in _ancestors((tensor.op for tensor in tensors), self._earlier):
            is_first = any(tensor.op in self._earlier for tensor in op.inputs)
            if is_first and op.type not in _SHAPE_OPERATIONS:
                op._add_control_input(until)


def _ancestors(operations: Iterable[Any], known: set[Any]) -> set[Any]:
    """Return the operations and their transitive dependencies, excluding those in ``known``."""
    found, pending = set(), list(operations)
    while pending:
        op = pending.pop()
        if op not in found and op not in known:
            found.add(op)
            pending += [*(tensor.op for tensor in op.inputs), *op.control_inputs]
    return found
