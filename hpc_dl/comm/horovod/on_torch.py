"""Binding to ``horovod.torch``, which operates on zero-copy views of NumPy arrays."""

import functools
import re
import threading
import time
from pathlib import Path
from typing import Any

import horovod.torch as hvd
import numpy as np

from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_device_tensor, torch_view

#: Horovod's ops have the same names as ours, capitalized.
_OPS = {op: getattr(hvd, op.capitalize()) for op in Op}
#: Seconds between the polls of a background thread.
_POLL_SECONDS = 2e-4
#: The library has this C++ type only if Horovod creates the operation, even after `strip`.
_GPU_REDUCE_SCATTER = re.compile(
    rb"\0St15_Sp_counted_ptrIPN7horovod6common\d+(NCCL|MPI_GPU)Reducescatter"
)


class TorchBinding:
    """Wraps the functions of ``horovod.torch``. They also take and return device tensors."""

    hvd = hvd
    ops = _OPS

    def allreduce(self, x: Any, op: Op, scale: float, name: str, group: Any) -> None:
        tensor = _tensor(x)
        # Scale 16-bit floats before the sum, which would overflow with many ranks.
        if tensor.dtype.itemsize == 2:
            factors = {"prescale_factor": scale}
        else:
            factors = {"postscale_factor": scale}
        _wait(hvd.allreduce_async_(tensor, name=name, op=_OPS[op], process_set=group, **factors))

    def broadcast(self, x: Any, root: int, name: str, group: Any) -> None:
        _wait(hvd.broadcast_async_(_tensor(x), root, name=name, process_set=group))

    def allgather(self, x: Any, name: str, group: Any) -> Any:
        output = _wait(hvd.allgather_async(_tensor(x), name=name, process_set=group))
        return output if is_device_tensor(x) else output.numpy()

    def alltoall(self, x: Any, rows: Array, name: str, group: Any) -> tuple[Any, Array]:
        splits = torch_view(rows.astype(np.int32))
        output, counts = _wait(hvd.alltoall_async(_tensor(x), splits, name=name, process_set=group))
        if not is_device_tensor(x):
            output = output.numpy()
        return output, counts.numpy()

    @functools.cached_property
    def has_gpu_reduce_scatter(self) -> bool:
        """Whether Horovod is known to be built with HOROVOD_GPU_REDUCESCATTER. It has no query."""
        return bool(_GPU_REDUCE_SCATTER.search(Path(hvd.mpi_ops.mpi_lib.__file__).read_bytes()))

    def reduce_scatter(self, x: Any, name: str, group: Any) -> Any:
        """Sum a device tensor over the ranks, and return this rank's rows."""
        return _wait(hvd.reducescatter_async(x, name=name, op=hvd.Sum, process_set=group))


def _tensor(x: Any) -> Any:
    return x if is_device_tensor(x) else torch_view(x)


def _wait(handle: int) -> Any:
    """Return the result of a collective once it is complete."""
    # Horovod waits by spinning on the GIL, which would slow down the thread that trains.
    if threading.current_thread() is not threading.main_thread():
        while not hvd.poll(handle):
            time.sleep(_POLL_SECONDS)
    return hvd.synchronize(handle)
