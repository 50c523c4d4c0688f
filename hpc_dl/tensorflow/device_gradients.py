"""Reduce TensorFlow's gradients on the GPU, chunk by chunk, while backward continues.

Exporting a tensor through DLPack waits for every kernel that TensorFlow has launched, and a graph
launches kernels far ahead of the GPU. Left alone, the second chunk would wait for the full
backward pass. The graph therefore holds back the kernels of each chunk until the previous chunk has
been exported, which idles the GPU briefly once per chunk. All other work overlaps with backward.

The calls of a graph run one at a time and in program order (see ``host``), so all ranks issue their
NCCL calls in the same order.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import tensorflow as tf
import torch

from hpc_dl.core.arrays import BucketLayout, Parameter, torch_view
from hpc_dl.sync.chunks import Chunks
from hpc_dl.sync.reducer import DEVICE_BUCKET_BYTES
from hpc_dl.tensorflow import dlpack, host
from hpc_dl.tensorflow.fusion import concatenate_by_dtype, indices_by_dtype, split_by_dtype
from hpc_dl.tensorflow.schedule import Schedule
from hpc_dl.world.devices import torch_device

#: Upper bound on the chunks of a step, each of which costs one synchronization.
MAX_CHUNKS = 8


def chunk_bytes(total: int) -> int:
    """Return the size at which a chunk is closed, for ``total`` bytes of gradients."""
    return max(DEVICE_BUCKET_BYTES, total // MAX_CHUNKS + 1)


def bucket_options() -> dict[str, Any]:
    """Return the arguments of ``BucketedAllReduce`` for buckets on the current device."""
    device = torch_device()

    def make_buffers(layout: BucketLayout) -> list[torch.Tensor]:
        return [
            torch_view(np.empty(0, bucket.dtype)).new_zeros(bucket.size, device=device)
            for bucket in layout.buckets
        ]

    return {"copy": torch.Tensor.copy_, "device": device, "make_buffers": make_buffers}


def reduce_by_chunks(
    add: Callable[[int, Sequence[torch.Tensor]], object],
    finish: Callable[[], Sequence[torch.Tensor]],
    gradients: Sequence[Any],
    parameters: Sequence[Parameter],
    chunks: Chunks,
) -> list[Any]:
    """Pass gradients to torch as they become ready, and return the reduced ones.

    Args:
        add: Receives the number of a chunk and its gradients as flat torch tensors.
        finish: Returns the flat results, in the order of ``gradients``.
        gradients: Dense TensorFlow tensors.
        parameters: The shape of each gradient.
        chunks: The indices of the gradients in each chunk, in the order of the backward pass.
    """
    # With known shapes, splitting the results does not keep the gradients in memory.
    values = [
        tf.stop_gradient(g if g.shape.is_fully_defined() else tf.reshape(g, p.shape))
        for g, p in zip(gradients, parameters, strict=True)
    ]
    inputs = [[values[n] for n in chunk] for chunk in chunks]
    groups = [indices_by_dtype(tensors) for tensors in inputs]
    copies: dict[int, Sequence[Any]] = {}  # by chunk; the results overwrite them
    views: dict[int, torch.Tensor] = {}  # by gradient

    def export(number: int, *flats: Any) -> list[Any]:
        copies[number] = flats
        for flat, members in zip(flats, groups[number], strict=True):
            numbers = [chunks[number][i] for i in members]
            parts = dlpack.to_torch(flat)[:-1].split([parameters[n].size for n in numbers])
            views.update(zip(numbers, parts, strict=True))
        return [tf.constant(True)]

    def start(number: int) -> list[Any]:
        tensors = [views[n] for n in chunks[number]]
        dlpack.select_device(tensors[0])
        add(number, tensors)
        return []

    def complete(*flats: Any) -> list[Any]:
        export(len(chunks) - 1, *flats)
        start(len(chunks) - 1)
        targets = [views.pop(n) for n in range(len(gradients))]
        torch._foreach_copy_(targets, list(finish()))
        dlpack.synchronize()
        return [flat for number in range(len(chunks)) for flat in copies.pop(number)]

    schedule = None if tf.executing_eagerly() or len(chunks) == 1 else Schedule()
    for number, tensors in enumerate(inputs[:-1]):
        flats = concatenate_by_dtype(tensors)
        (exported,) = host.call_on_device(partial(export, number), flats, [tf.bool], [[]])
        if schedule is not None:
            schedule.delay(inputs[number + 1], until=exported.op)
        host.call(partial(start, number), [], [], [])
    dtypes = [inputs[n][members[0]].dtype for n in range(len(chunks)) for members in groups[n]]
    flats = concatenate_by_dtype(inputs[-1])
    reduced = iter(host.call_on_device(complete, flats, dtypes, [[None]] * len(dtypes)))
    results: dict[int, Any] = {}
    for chunk, tensors, by_dtype in zip(chunks, inputs, groups, strict=True):
        own = [next(reduced) for _ in by_dtype]
        results.update(zip(chunk, split_by_dtype(own, tensors), strict=True))
    return [results[n] for n in range(len(gradients))]
