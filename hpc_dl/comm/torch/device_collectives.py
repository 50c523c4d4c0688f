"""Collectives on tensors in the memory of GPUs, by NCCL, RCCL or XCCL.

They are queued in the current stream: no thread waits for the GPU.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from hpc_dl.comm.base import Counts
from hpc_dl.comm.protocol import Op
from hpc_dl.comm.streams import device_module
from hpc_dl.comm.torch.store import broadcast_options, dist

Tensor = torch.Tensor

#: The types that NCCL reduces.
NATIVE = frozenset(
    {
        *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
        *(torch.int8, torch.uint8, torch.int32, torch.int64),
    }
)


class DeviceCollectives:
    """The collectives of a process group on its devices."""

    def __init__(self, group: Any, size: int):
        """Take a backend of ``torch.distributed``, which this communicator alone uses."""
        self._group, self._size = group, size

    def close(self) -> None:
        """End the process group, when its collectives are complete."""
        if (gpus := device_module()) is not None:
            gpus.synchronize()
        if hasattr(self._group, "shutdown"):  # not before torch 2.4
            self._group.shutdown()

    def allreduce(self, x: Tensor, op: Op, scale: float) -> bool:
        """Reduce the contiguous tensor ``x`` in place.

        Returns:
            False if nothing was done, because NCCL does not support the dtype.
        """
        if not x.numel():
            return True
        values = x
        if x.dtype is torch.bool:
            values = x.view(torch.uint8)
        elif x.is_complex() and op is Op.SUM:
            values = torch.view_as_real(x)
        if values.dtype not in NATIVE:
            return False
        options = dist.AllreduceOptions()
        options.reduceOp = getattr(dist.ReduceOp, op.name)
        with _scaled(x, x, scale):
            self._group.allreduce([values], options).wait()
        return True

    def reduce_scatter_into(self, out: Tensor, x: Tensor, op: Op, scale: float) -> None:
        """Reduce ``x``, which may be changed, and write this rank's part to ``out``."""
        if not x.numel():
            return
        options = dist.ReduceScatterOptions()
        options.reduceOp = getattr(dist.ReduceOp, op.name)
        with _scaled(x, out, scale):
            self._group._reduce_scatter_base(out.view(-1), x.view(-1), options).wait()

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite the contiguous tensor ``x`` with that of rank ``root``."""
        self._group.broadcast([_as_bytes(x)], broadcast_options(root)).wait()

    def allgather(self, x: Tensor, rows: Sequence[int]) -> list[Tensor]:
        """Return every rank's tensor; ``rows`` has their lengths."""
        longest, sent = max(rows), x
        if len(x) < longest:
            sent = x.new_empty((longest, *x.shape[1:]))
            sent[: len(x)] = x
        whole = x.new_empty((self._size, longest, *x.shape[1:]))
        self._allgather_into(whole, sent)
        return [part[:count] for part, count in zip(whole, rows, strict=True)]

    def allgather_into(self, out: Tensor, x: Tensor) -> None:
        """Concatenate every rank's ``x`` in ``out``."""
        self._allgather_into(out, x)

    def _allgather_into(self, out: Tensor, x: Tensor) -> None:
        if out.numel():
            self._group._allgather_base(_as_bytes(out), _as_bytes(x)).wait()

    def alltoall(self, parts: Sequence[Tensor], rows: Sequence[int]) -> list[Tensor]:
        """Send ``parts[i]`` to rank ``i``; return the received parts, of lengths ``rows``."""
        row = parts[0].shape[1:]
        sent, received = torch.cat(list(parts)), parts[0].new_empty((sum(rows), *row))
        width = row.numel()
        self._alltoall_into(
            received, sent, [width * count for count in rows], [part.numel() for part in parts]
        )
        return list(received.split(list(rows)))

    def alltoall_into(self, out: Tensor, x: Tensor, out_counts: Counts, in_counts: Counts) -> None:
        """Send the parts of ``x`` to the ranks, and receive theirs in ``out``."""
        self._alltoall_into(out, x, out_counts, in_counts)

    def _alltoall_into(self, out: Tensor, x: Tensor, out_counts: Counts, in_counts: Counts) -> None:
        self._group.alltoall_base(
            _as_bytes(out),
            _as_bytes(x),
            _in_bytes(out_counts, x.itemsize),
            _in_bytes(in_counts, x.itemsize),
            dist.AllToAllOptions(),
        ).wait()


@contextmanager
def _scaled(x: Tensor, result: Tensor, scale: float) -> Iterator[None]:
    """Scale a reduction: 16-bit floats before it, since the sum of many ranks would overflow."""
    early = x.dtype.itemsize == 2
    if scale != 1.0 and early:
        x.mul_(scale)
    yield
    if scale != 1.0 and not early:
        result.mul_(scale)


def combine(parts: Sequence[Tensor], op: Op, scale: float) -> Tensor:
    """Combine tensors of one shape, in their order; 16-bit floats are rounded once."""
    dtype = parts[0].dtype
    half = dtype.is_floating_point and dtype.itemsize == 2
    total = parts[0].float() if half else parts[0].clone()
    function: Any = {
        Op.SUM: torch.add,
        Op.PRODUCT: torch.mul,
        Op.MIN: torch.minimum,
        Op.MAX: torch.maximum,
    }[op]
    for part in parts[1:]:
        function(total, part.to(total.dtype), out=total)
    return (total if scale == 1.0 else total.mul_(scale)).to(dtype)


def _in_bytes(counts: Counts, itemsize: int) -> list[int]:
    """Convert the split sizes of an all-to-all to bytes; an empty list stands for equal parts."""
    if counts is None or itemsize == 1:  # Compressed buckets need no loop over the ranks.
        return list(counts or ())
    return [count * itemsize for count in counts]


def _as_bytes(x: Tensor) -> Tensor:
    """View a contiguous tensor as flat bytes, which every backend moves."""
    # as_strided, because a tensor of at most one element is contiguous whatever its strides are.
    return x.as_strided((x.numel(),), (1,)).view(torch.uint8)
