"""The collectives other than all-reduce on torch tensors, with Horovod's names.

The gradient of a collective is itself a collective. As in Horovod, the loss of the job is the
average of the ranks' losses, so the gradients of a gather and of a broadcast are averaged.
"""

from collections.abc import Sequence
from typing import Any

import torch

from hpc_dl.comm import Op
from hpc_dl.core.arrays import concatenate, from_host
from hpc_dl.torch.allreduce import allreduce_copy, apply_function
from hpc_dl.torch.compression import Compression, find_compressor
from hpc_dl.torch.memory import buffer_of, check_tensor, contiguous_copy, detach
from hpc_dl.world import Handle, ProcessSet, current, global_process_set
from hpc_dl.world import collectives as shared
from hpc_dl.world.collectives import HandleGroup, ScaleFactors, resolve_op

Tensor = torch.Tensor


def allgather_async(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start ``allgather``; pass the returned handle to ``synchronize``."""
    return shared.allgather_start(detach(tensor), name, process_set)


def allgather(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Concatenate the tensors of all ranks along dimension 0, whose size may differ.

    Collective: every rank must call it. The operation is differentiable; as in Horovod, the
    gradient is averaged across ranks. An optimizer that also averages therefore sees the
    single-process gradient divided by ``size()``.
    """
    result: Tensor = apply_function(Allgather, tensor, name, process_set)
    return result


def grouped_allgather_async(
    tensors: Sequence[Tensor],
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``grouped_allgather``; pass the returned handle to ``synchronize``."""
    handles = [
        allgather_async(t, None if name is None else f"{name}.{i}", process_set)
        for i, t in enumerate(tensors)
    ]
    return Handle(HandleGroup(handles), lambda results: results)


def grouped_allgather(
    tensors: Sequence[Tensor],
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[Tensor]:
    """Apply ``allgather`` to each tensor of a list. Differentiable."""
    return [
        allgather(t, None if name is None else f"{name}.{i}", process_set)
        for i, t in enumerate(tensors)
    ]


def broadcast_async_(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``broadcast_``; do not use the tensor until ``synchronize(handle)`` returns."""
    buffer, dense = buffer_of(tensor)
    work = shared.broadcast_start(buffer, root_rank, name, process_set)

    def finish(_: Any) -> Tensor:
        if dense.data_ptr() != tensor.data_ptr():
            tensor.detach().copy_(dense)
        return tensor

    return Handle(work, finish)


def broadcast_async(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``broadcast``; pass the returned handle to ``synchronize``."""
    return broadcast_async_(contiguous_copy(tensor), root_rank, name, process_set)


def broadcast_(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Overwrite a tensor in place with its value on ``root_rank``, and return it."""
    result: Tensor = broadcast_async_(tensor, root_rank, name, process_set).wait()
    return result


def broadcast(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Return a copy of the tensor that ``root_rank`` passed. Differentiable."""
    result: Tensor = apply_function(Broadcast, tensor, root_rank, name, process_set)
    return result


def alltoall_async(
    tensor: Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``alltoall``; pass the returned handle to ``synchronize``."""
    handle = shared.alltoall_start(detach(tensor), splits, name, process_set)
    if splits is not None:
        return handle
    return Handle(handle, lambda result: result[0])


def alltoall(
    tensor: Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Split a tensor along dimension 0, send one part to each rank, and receive theirs.

    Collective: every rank must call it. The operation is differentiable.

    Args:
        splits: The number of rows to send to each rank. By default the parts are equal.

    Returns:
        The received rows, concatenated in rank order. If ``splits`` was given, a tuple of these and
        an int32 tensor with the number of rows received from each rank.
    """
    output, received = apply_function(Alltoall, tensor, splits, name, process_set)
    return output if splits is None else (output, received)


def reducescatter_async(
    tensor: Tensor,
    name: str | None = None,
    op: Op = Op.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start ``reducescatter``; pass the returned handle to ``synchronize``."""
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return shared.reducescatter_start(
        detach(tensor), resolve_op(op, None), factors, name, process_set
    )


def reducescatter(
    tensor: Tensor,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Op = Op.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Tensor:
    """Reduce a tensor across all ranks and return this rank's shard of dimension 0.

    Collective: every rank must call it. The operation is differentiable. If the ranks do not divide
    the number of rows, the first ranks get one row more.
    """
    check_tensor(tensor)
    compressor = find_compressor(compression)
    sent, context = compressor.compress(tensor)
    factors = ScaleFactors(prescale_factor, postscale_factor)
    reduced = apply_function(Reducescatter, sent, resolve_op(op, None), factors, name, process_set)
    result: Tensor = compressor.decompress(reduced, context)
    return result


def grouped_reducescatter_async(
    tensors: Sequence[Tensor],
    name: str | None = None,
    op: Op = Op.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start ``grouped_reducescatter``; pass the returned handle to ``synchronize``."""
    handles = [
        reducescatter_async(
            t,
            None if name is None else f"{name}.{i}",
            op,
            process_set,
            prescale_factor,
            postscale_factor,
        )
        for i, t in enumerate(tensors)
    ]
    return Handle(HandleGroup(handles), lambda results: results)


def grouped_reducescatter(
    tensors: Sequence[Tensor],
    name: str | None = None,
    compression: Any = Compression.none,
    op: Op = Op.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[Tensor]:
    """Apply ``reducescatter`` to each tensor of a list. Differentiable."""
    return [
        reducescatter(
            t,
            None if name is None else f"{name}.{i}",
            compression,
            op,
            process_set,
            prescale_factor,
            postscale_factor,
        )
        for i, t in enumerate(tensors)
    ]


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Block until every rank of the process set has called ``barrier``."""
    shared.barrier(process_set)


def join(device: int = -1) -> int:
    """Signal that this rank has run out of batches, and block until all ranks have.

    Meanwhile the rank takes part in the all-reduces of the others with zeros. As in Horovod,
    averages are still divided by the total number of ranks.

    Args:
        device: Ignored; accepted for compatibility with Horovod.

    Returns:
        The rank that joined last.
    """
    return global_process_set.group().join()


class Allgather(torch.autograd.Function):
    """Concatenates the ranks' tensors; each rank gets its part of the averaged gradient."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, name: Any, group: ProcessSet) -> Any:
        """Gather the tensors, and store which rows are this rank's."""
        parts = shared.allgather_parts_start(detach(tensor), name, group).wait()
        before = sum(len(part) for part in parts[: group.rank()])
        ctx.part, ctx.group = (before, int(tensor.shape[0])), group
        return from_host(concatenate(parts), tensor)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        """Average the gradient and take this rank's rows."""
        averaged = allreduce_copy(grads[0], Op.AVERAGE, ScaleFactors(), None, ctx.group)
        return averaged.narrow(0, *ctx.part), None, None


class Broadcast(torch.autograd.Function):
    """Returns the root's tensor; the averaged gradient goes to the root alone."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, root: int, name: Any, group: ProcessSet) -> Tensor:
        """Broadcast into a copy of ``tensor``."""
        ctx.is_root, ctx.group = current().comm.rank == root, group
        buffer, out = buffer_of(contiguous_copy(tensor))
        shared.broadcast_start(buffer, root, name, group).wait()
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        """Average the gradient; other ranks than the root get zero."""
        averaged = allreduce_copy(grads[0], Op.AVERAGE, ScaleFactors(), None, ctx.group)
        return averaged if ctx.is_root else torch.zeros_like(averaged), None, None, None


class Alltoall(torch.autograd.Function):
    """Exchanges parts; their gradients return to the ranks that sent them."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, splits: Any, name: Any, group: ProcessSet) -> Any:
        """Exchange the parts, and store how many rows came from each rank."""
        output, counts = shared.alltoall_rows_start(detach(tensor), splits, name, group).wait()
        ctx.received, ctx.group = counts, group
        received = shared.counts_like(counts, tensor)
        ctx.mark_non_differentiable(received)
        return output, received

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        """Return the gradients of the parts to the ranks that sent them."""
        returned, _ = shared.alltoall_rows_start(grads[0], ctx.received, None, ctx.group).wait()
        return returned, None, None, None


class Reducescatter(torch.autograd.Function):
    """Combines a tensor and keeps a part; its gradient is gathered from the parts."""

    @staticmethod
    def forward(
        ctx: Any, tensor: Tensor, op: Op, factors: ScaleFactors, name: Any, group: Any
    ) -> Any:
        """Reduce and scatter."""
        ctx.factor = factors.product * (group.size() if op is Op.SUM else 1.0)
        ctx.group = group
        return shared.reducescatter_start(detach(tensor), op, factors, name, group).wait()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        """Gather the scaled gradients of all parts."""
        whole = shared.allgather_start(grads[0] * ctx.factor, None, ctx.group).wait()
        return whole, None, None, None, None
