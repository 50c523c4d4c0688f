"""Binding to ``horovod.torch``, which operates on zero-copy views of NumPy arrays."""

import functools
from collections.abc import Callable
from typing import Any

import horovod.torch as hvd
import numpy as np

from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_device_tensor, torch_view

#: Horovod's ops have the same names as ours, capitalized.
_OPS = {op: getattr(hvd, op.capitalize()) for op in Op}


class TorchBinding:
    """Wraps the functions of ``horovod.torch``, whose collectives run in Horovod's own thread."""

    hvd = hvd
    blocks = False
    reducible = frozenset({"int32", "int64", "float16", "float32", "float64"})

    def allreduce_starter(
        self, x: Any, op: Op, scale: float, name: str, group: Any
    ) -> Callable[[], int]:
        tensor = x if is_device_tensor(x) else torch_view(x)
        # Scale 16-bit floats before the sum, which would overflow with many ranks.
        before, after = (scale, 1.0) if tensor.dtype.itemsize == 2 else (1.0, scale)
        return functools.partial(
            hvd.allreduce_async_,
            tensor,
            name=name,
            op=_OPS[op],
            prescale_factor=before,
            postscale_factor=after,
            process_set=group,
        )

    def broadcast_start(self, x: Any, root: int, name: str, group: Any) -> int:
        tensor = x if is_device_tensor(x) else torch_view(x)
        handle: int = hvd.broadcast_async_(tensor, root, name=name, process_set=group)
        return handle

    def finish(self, handle: int) -> None:
        hvd.synchronize(handle)

    def poll(self, handle: int) -> bool:
        return bool(hvd.poll(handle))

    def allgather(self, x: Array, name: str, group: Any) -> Array:
        gathered: Array = hvd.allgather(torch_view(x), name=name, process_set=group).numpy()
        return gathered

    def alltoall(self, x: Array, rows: Array, name: str, group: Any) -> tuple[Array, Array]:
        splits = torch_view(rows.astype(np.int32))
        output, received = hvd.alltoall(torch_view(x), splits, name=name, process_set=group)
        return output.numpy(), received.numpy()

    def join(self) -> int:
        return int(hvd.join())
