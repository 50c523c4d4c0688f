"""Take an optimizer step in Python from within a TensorFlow graph."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from hpc_dl.comm.protocol import Array
from hpc_dl.sync.chunks import Chunks
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.tensorflow import host

Arrays = list[Array | None]


def step_on_device(
    step: Callable[[list[Any]], object], gradients: Sequence[Any], variables: Sequence[Any]
) -> None:
    """Like ``step_on_host``, but pass eager tensors, so that nothing is copied to the host."""
    is_present = [gradient is not None for gradient in gradients]

    def run(*tensors: Any) -> list[Any]:
        given = iter(tensors)
        step([next(given) if has else None for has in is_present])
        return [tf.constant(True)]

    tensors = [tf.stop_gradient(gradient) for gradient in gradients if gradient is not None]
    done = host.call_on_device(run, tensors, [tf.bool], [[]])
    # Assign the variables again, so that the graph orders later reads after the step.
    with tf.control_dependencies(done):
        for variable in map(unwrap_variable, variables):
            variable.assign(variable.read_value())


def step_on_host(
    step: Callable[[Arrays], object],
    gradients: Sequence[Any],
    variables: Sequence[Any],
    chunks: Chunks | None = None,
    add_chunk: Callable[[int, Arrays], object] = lambda number, arrays: None,
) -> None:
    """From within a TensorFlow graph, call a Python function that updates the variables.

    Args:
        step: Receives the values of all gradients.
        gradients: A tensor or None for each variable.
        chunks: Defaults to a single chunk of all gradients.
        add_chunk: Receives the index and values of each chunk as soon as the graph has them.
    """
    every = chunks or [range(len(gradients))]
    present = [[n for n in chunk if gradients[n] is not None] for chunk in every]
    native = [unwrap_variable(v) for v in variables]
    received: dict[int, Array] = {}

    def add(number: int, arrays: Sequence[Array]) -> None:
        received.update(zip(present[number], arrays, strict=True))
        add_chunk(number, [received.get(n) for n in every[number]])

    def finish() -> list[Array]:
        step([received.pop(n, None) for n in range(len(native))])
        return [v.numpy() for v in native]

    tensors = [[tf.convert_to_tensor(gradients[n]) for n in chunk] for chunk in present]
    types, shapes = [v.dtype for v in native], [v.shape for v in native]
    # Assign the variables again, so that the graph orders later reads after the step.
    for v, value in zip(
        native, host.call_by_chunks(add, finish, tensors, types, shapes), strict=True
    ):
        v.assign(value)
