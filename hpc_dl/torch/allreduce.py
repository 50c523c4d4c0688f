"""All-reduce of torch tensors, with Horovod's names; differentiable where it returns a new one."""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpc_dl.comm import Op
from hpc_dl.sync.sparse import check_sparse_op
from hpc_dl.torch.compression import Compression, find_compressor
from hpc_dl.torch.memory import buffer_of, check_tensor, contiguous_copy, detach
from hpc_dl.world import Handle, ProcessSet, global_process_set
from hpc_dl.world import collectives as shared
from hpc_dl.world.collectives import HandleGroup, ScaleFactors, resolve_op

Tensor = torch.Tensor


def allreduce(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Reduce a tensor across all ranks and return the result as a new tensor.

    Collective: every rank must call it. The operation is differentiable.

    Args:
        tensor: A tensor with the same shape and dtype on all ranks.
        average: Horovod's deprecated way to choose between ``Average`` and ``Sum``.
        name: Identifies the call in error messages and timelines; the same on all ranks.
        compression: A cast for the transfer, such as ``Compression.fp16``.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max``, ``Product`` or ``Adasum``. An
            average of integers is rounded toward zero.
        prescale_factor: Multiplies the tensor before a sum or an average.
        postscale_factor: Multiplies the result. Integers are rounded toward zero after each factor.
        process_set: The ranks that take part.
    """
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return _allreduce(tensor, resolve_op(op, average), factors, name, compression, process_set)


def allreduce_(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Reduce a tensor across all ranks in place, and return it. See ``allreduce``."""
    handle = allreduce_async_(
        tensor, average, name, op, prescale_factor, postscale_factor, process_set
    )
    result: Tensor = handle.wait()
    return result


def allreduce_async(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``allreduce``; pass the returned handle to ``synchronize``."""
    out = contiguous_copy(tensor)
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return _start(out, resolve_op(op, average), factors, name, process_set)


def allreduce_async_(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``allreduce_``; do not use the tensor until ``synchronize(handle)`` returns."""
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return _start(tensor, resolve_op(op, average), factors, name, process_set)


def grouped_allreduce(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[Tensor]:
    """All-reduce a list of tensors with one transfer per dtype. Differentiable."""
    results: dict[int, Tensor] = {}
    op = resolve_op(op, average)
    for number, indices in enumerate(_group_by_type(tensors, op)):
        members = [(i, tensors[i]) for i in indices]
        reduced = _allreduce(
            torch.cat([t.reshape(-1) for _, t in members]),
            op,
            ScaleFactors(prescale_factor, postscale_factor),
            None if name is None else f"{name}.{number}",
            compression,
            process_set,
            [t.shape for _, t in members],
        )
        parts = reduced.split([t.numel() for _, t in members])
        for part, (i, t) in zip(parts, members, strict=True):
            results[i] = part.view(t.shape)
    return [results[i] for i in range(len(tensors))]


def grouped_allreduce_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[Tensor]:
    """All-reduce a list of tensors in place, with one transfer per dtype, and return them."""
    handle = grouped_allreduce_async_(
        tensors, average, name, op, prescale_factor, postscale_factor, process_set
    )
    result: list[Tensor] = handle.wait()
    return result


def grouped_allreduce_async(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``grouped_allreduce``; pass the returned handle to ``synchronize``."""
    outs = [torch.empty_like(detach(t)) for t in tensors]
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return _grouped_start(tensors, outs, resolve_op(op, average), factors, name, process_set)


def grouped_allreduce_async_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start ``grouped_allreduce_``; do not use the tensors until ``synchronize`` returns."""
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return _grouped_start(tensors, tensors, resolve_op(op, average), factors, name, process_set)


def sparse_allreduce_async(
    tensor: torch.Tensor, name: str, op: Op, process_set: ProcessSet = global_process_set
) -> Callable[[], torch.Tensor]:
    """Start to reduce a sparse COO tensor across all ranks.

    Args:
        op: ``Average`` or ``Sum``.

    Returns:
        A function that waits for the result and returns it. The result is uncoalesced: it holds the
        entries of all ranks.

    Raises:
        UnsupportedError: ``op`` is neither of these.
    """
    check_sparse_op(op, name)
    indices = tensor._indices().t().contiguous()
    values = tensor._values() / process_set.size() if op is Op.AVERAGE else tensor._values()
    handles = [
        shared.allgather_start(part, f"{name}.{what}", process_set)
        for what, part in (("indices", indices), ("values", values))
    ]

    def finish() -> torch.Tensor:
        indices, values = (handle.wait() for handle in handles)
        return torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=False)

    return finish


def _start(
    out: Tensor,
    op: Op,
    factors: ScaleFactors,
    name: str | None,
    process_set: ProcessSet,
    shapes: shared.Shapes | None = None,
) -> Handle:
    """Start to all-reduce ``out`` in place; the handle returns it."""
    buffer, dense = buffer_of(out)
    work = shared.allreduce_start(buffer, op, factors.prescale(buffer), name, process_set, shapes)

    def finish(_: Any) -> Tensor:
        if dense.data_ptr() != out.data_ptr():
            out.detach().copy_(dense)
        return out

    return Handle(work, finish)


def _grouped_start(
    tensors: Sequence[Tensor],
    outs: Sequence[Tensor],
    op: Op,
    factors: ScaleFactors,
    name: str | None,
    process_set: ProcessSet,
) -> Handle:
    """All-reduce tensors as one flat tensor for each type and device."""
    handles = []
    for number, indices in enumerate(_group_by_type(tensors, op)):
        members = [(tensors[i], outs[i]) for i in indices]
        flat = torch.cat([t.detach().reshape(-1) for t, _ in members])
        label = None if name is None else f"{name}.{number}"
        shapes = [t.shape for t, _ in members]
        handles.append((_start(flat, op, factors, label, process_set, shapes), members))

    def finish(flats: list[Tensor]) -> list[Tensor]:
        for flat, (_, members) in zip(flats, handles, strict=True):
            parts = flat.split([t.numel() for t, _ in members])
            for part, (_, out) in zip(parts, members, strict=True):
                out.detach().copy_(part.view(out.shape))
        return list(outs)

    return Handle(HandleGroup([handle for handle, _ in handles]), finish)


def _group_by_type(tensors: Sequence[Tensor], op: Op) -> list[list[int]]:
    """Return the numbers of the tensors that are reduced as one."""
    tensors = [detach(tensor) for tensor in tensors]
    if op is Op.ADASUM:  # which takes each tensor by itself
        return [[i] for i in range(len(tensors))]
    groups: dict[Any, list[int]] = {}
    for i, tensor in enumerate(tensors):
        groups.setdefault((tensor.dtype, tensor.device), []).append(i)
    return list(groups.values())


def _allreduce(
    tensor: Tensor,
    op: Op,
    factors: ScaleFactors,
    name: str | None,
    compression: Any,
    process_set: ProcessSet,
    shapes: shared.Shapes | None = None,
) -> Tensor:
    check_tensor(tensor)
    compressor = find_compressor(compression)
    sent, context = compressor.compress(tensor)
    reduced = apply_function(Allreduce, sent, op, factors, name, process_set, shapes)
    result: Tensor = compressor.decompress(reduced, context)
    return result


class Allreduce(torch.autograd.Function):
    """Combines a tensor over the ranks; its gradient is combined in the same way."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, op: Op, factors: ScaleFactors, *rest: Any) -> Any:
        """Reduce a copy of ``tensor``; the rest are a name, the process set and shapes."""
        ctx.how = op, factors, rest[1]
        return allreduce_copy(tensor, op, factors, *rest)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        """Reduce the gradient."""
        op, factors, group = ctx.how
        return allreduce_copy(grads[0], op, factors, None, group), None, None, None, None, None


def allreduce_copy(
    tensor: Tensor,
    op: Op,
    factors: ScaleFactors,
    name: str | None,
    group: ProcessSet,
    shapes: shared.Shapes | None = None,
) -> Tensor:
    """Return the combined tensor in memory of its own."""
    buffer, out = buffer_of(contiguous_copy(tensor))
    shared.allreduce_now(buffer, op, factors.prescale(buffer), name, group, shapes)
    return out


def apply_function(function: Any, *args: Any) -> Any:
    """Apply a ``torch.autograd.Function``, whose own ``apply`` has no types."""
    return function.apply(*args)
