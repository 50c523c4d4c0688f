"""The collectives as PyTorch operators, through which they become part of a compiled graph.

The functions of ``hpc_dl.torch.collectives`` call these only while Dynamo traces them; eager code
saves the dispatcher's cost. An operator makes the same call as the eager function, agreement
included, and has the same gradient.

Every operator is registered with an *ordered effect*. The compiler then never reorders, merges,
recomputes or removes one, which would pair different collectives on different ranks.

The length of what ``allgather`` and ``alltoall`` return depends on the other ranks, and Inductor
cannot compile an operator that has both an effect and such a result. So each is two operators. The
first runs the collective and returns the number of rows from each rank, on the host. The second is
given their sum, and returns the rows. In torch 2.6, that needs
``torch._dynamo.config.capture_scalar_outputs = True``.

Operators take only tensors and plain values: a process set is passed by its id, an op by its name.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from hpc_dl.comm import Op
from hpc_dl.core.arrays import from_host
from hpc_dl.torch.batch_statistics import moments_on_cpu
from hpc_dl.torch.derivatives import NONLINEAR, check_scattered_gradient, nonlinear_gradient
from hpc_dl.torch.memory import buffer_of_copy, contiguous_copy
from hpc_dl.torch.patches import (
    constant_when_compiled,
    keep_collectives_in_order,
    register_collective,
    traces_scalars,
)
from hpc_dl.training.dynamo import note_unknown_length
from hpc_dl.world import ProcessSet, current
from hpc_dl.world import collectives as shared
from hpc_dl.world.collectives import GradientCollectives, ScaleFactors
from hpc_dl.world.process_sets import process_set_by_id

Tensor = torch.Tensor
ops = torch.ops.hpc_dl
#: Holds the rows that have arrived, until the next operator returns them.
_received = threading.local()

# --- what Dynamo traces -------------------------------------------------------------------


def allreduce(
    tensor: Tensor,
    op: Op,
    factors: ScaleFactors,
    name: str | None,
    process_set: ProcessSet,
    shapes: shared.Shapes | None = None,
) -> Tensor:
    """All-reduce a copy of a tensor."""
    if shapes:
        packed = [n for shape in shapes for n in (len(shape), *shape)]
    else:
        packed = None
    result: Tensor = ops.allreduce(
        tensor, op.value, *factors, name, process_set.process_set_id, packed
    )
    return result


def allgather(tensor: Tensor, name: str | None, process_set: ProcessSet) -> Tensor:
    """Concatenate the tensors of all ranks. The compiler does not know the result's length."""
    set_id = process_set.process_set_id
    counts = ops.allgather(tensor.detach(), name, set_id)
    result: Tensor = ops.allgather_rows(tensor, counts, _total(counts), set_id)
    return result


def broadcast(tensor: Tensor, root: int, name: str | None, process_set: ProcessSet) -> Tensor:
    """Return a copy of the root's tensor."""
    result: Tensor = ops.broadcast(tensor, root, name, process_set.process_set_id)
    return result


def alltoall(
    tensor: Tensor, splits: Any, name: str | None, process_set: ProcessSet
) -> tuple[Tensor, Tensor]:
    """Exchange rows. The compiler does not know the result's length."""
    if splits is not None and not isinstance(splits, Tensor):
        splits = torch.as_tensor(splits, device="cpu")
    set_id = process_set.process_set_id
    counts = ops.alltoall(tensor.detach(), splits, name, set_id)
    output = ops.alltoall_rows(tensor, counts, _total(counts), set_id)
    return output, counts.to(tensor.device, non_blocking=True)


def _total(counts: Tensor) -> Any:
    """Return a symbol for the sum of the counts. Without ``fullgraph=True`` it is a graph break."""
    if not traces_scalars():
        torch._dynamo.graph_break()  # `item` would be one too, with a warning about our code.
    rows = counts.sum().item()
    torch._check(rows >= 0)
    return rows


def reducescatter(
    tensor: Tensor, op: Op, factors: ScaleFactors, name: str | None, process_set: ProcessSet
) -> Tensor:
    """Reduce a tensor, and return this rank's rows."""
    size = process_set.size()
    rank = process_set.rank()
    rows = (tensor.shape[0] + size - 1 - rank) // size if tensor.ndim else 0
    # As an argument, the factor is part of the key under which the backward graph is cached.
    gradient_factor = _scattered_gradient_factor(op.value, size)
    result: Tensor = ops.reducescatter(
        tensor, op.value, *factors, rows, gradient_factor, name, process_set.process_set_id
    )
    return result


@constant_when_compiled
def _scattered_gradient_factor(op: str, size: int) -> float:
    return float(shared.scattered_gradient_factor(Op(op), size))


# --- what a compiled graph runs -------------------------------------------------------------


def _allreduce(
    tensor: Tensor,
    op: str,
    before: float,
    after: float,
    name: str | None,
    set_id: int | None,
    packed: list[int] | None,
) -> Tensor:
    shapes = []
    while packed:
        ndim, *packed = packed
        shapes.append(packed[:ndim])
        packed = packed[ndim:]
    buffer, out = buffer_of_copy(tensor)
    scale = ScaleFactors(before, after).prescale(buffer)
    shared.allreduce_now(buffer, Op(op), scale, name, process_set_by_id(set_id), shapes or None)
    return out


def _allgather(tensor: Tensor, name: str | None, set_id: int | None) -> Tensor:
    rows = shared.allgather_rows_start(tensor, name, process_set_by_id(set_id)).wait()
    _received.rows = from_host(rows.joined(), tensor)
    return torch.tensor(rows.counts.tolist(), dtype=torch.int32, device="cpu")


def _alltoall(
    tensor: Tensor, splits: Tensor | None, name: str | None, set_id: int | None
) -> Tensor:
    work = shared.alltoall_rows_start(tensor, splits, name, process_set_by_id(set_id))
    _received.rows, counts = work.wait()
    return torch.from_numpy(counts)


def _take_rows(*_: object) -> Tensor:
    rows: Tensor = vars(_received).pop("rows")
    return rows.contiguous()


def _allgather_backward(grad: Tensor, counts: Tensor, rows: int, set_id: int | None) -> Tensor:
    start = int(counts[: process_set_by_id(set_id).rank()].sum())
    return _reduce_copies(grad, set_id).narrow(0, start, rows).clone()


def _broadcast(tensor: Tensor, root: int, name: str | None, set_id: int | None) -> Tensor:
    buffer, out = buffer_of_copy(tensor)
    shared.broadcast_start(buffer, root, name, process_set_by_id(set_id)).wait()
    return out


def _broadcast_backward(grad: Tensor, root: int, set_id: int | None) -> Tensor:
    reduced = _reduce_copies(grad, set_id)
    return reduced if current().comm.rank == root else reduced.zero_()


def _reduce_copies(grad: Tensor, set_id: int | None) -> Tensor:
    return _allreduce(grad, shared.copied_gradient_op().value, 1.0, 1.0, None, set_id, None)


def _reducescatter(
    tensor: Tensor,
    op: str,
    before: float,
    after: float,
    rows: int,
    gradient_factor: float,
    name: str | None,
    set_id: int | None,
) -> Tensor:
    factors = ScaleFactors(before, after)
    process_set = process_set_by_id(set_id)
    part: Tensor = shared.reducescatter_start(
        tensor.detach(), Op(op), factors, name, process_set
    ).wait()
    # The part may be a view of the input or of a larger buffer, which an operator must not return.
    return contiguous_copy(part)


def _sum_in_step(tensor: Tensor, label: str, set_id: int | None) -> Tensor:
    buffer, out = buffer_of_copy(tensor)
    shared.sum_in_step(process_set_by_id(set_id).group(), buffer, label)
    return out


def _batch_norm_moments(x: Tensor, eps: float, set_id: int | None) -> Tensor:
    return torch.from_numpy(moments_on_cpu(x.detach(), eps, process_set_by_id(set_id)))


# --- the shapes of the results --------------------------------------------------------------


def _like(tensor: Tensor, *_: object) -> Tensor:
    return tensor.new_empty(tensor.shape)


def _fake_moments(x: Tensor, *_: object) -> Tensor:
    return x.new_empty(2 * x.shape[1] + 1, dtype=torch.float64)


def _with_rows(tensor: Tensor, rows: int) -> Tensor:
    return tensor.new_empty((rows, *tensor.shape[1:]))


def _fake_counts(*arguments: Any) -> Tensor:
    return torch.empty(process_set_by_id(arguments[-1]).size(), dtype=torch.int32, device="cpu")


def _fake_rows(collective: str, tensor: Tensor, counts: Tensor, rows: int, *_: object) -> Tensor:
    note_unknown_length(collective)
    return _with_rows(tensor, rows)


# --- gradients, as in the autograd functions of ``collectives`` -----------------------------


def _remember(ctx: Any, inputs: Sequence[Any], output: Any) -> None:
    """Keep the input's length, the counts of rows if there are any, and the other options."""
    tensor, *options = inputs
    ctx.rows = tensor.shape[0] if tensor.ndim else 0
    ctx.inputs = len(inputs)
    ctx.options = [option for option in options if not isinstance(option, Tensor)]
    ctx.save_for_backward(*(option for option in options if isinstance(option, Tensor)))


def _remember_allreduce(ctx: Any, inputs: Sequence[Any], output: Any) -> None:
    ctx.inputs = len(inputs)
    ctx.options = inputs[1:]
    if Op(inputs[1]) in NONLINEAR:
        ctx.save_for_backward(inputs[0], output)


def _allreduce_gradient(ctx: Any, grad: Tensor) -> Any:
    op, before, after, _, set_id, _ = ctx.options
    if Op(op) in NONLINEAR:

        def add_up(x: Tensor) -> Any:
            return ops.allreduce(x, Op.SUM.value, 1.0, 1.0, None, set_id, None)

        tensor, result = ctx.saved_tensors
        return nonlinear_gradient(Op(op), tensor, result, grad, process_set_by_id(set_id), add_up)
    return ops.allreduce(grad, op, before, after, None, set_id, None)


def _allgather_gradient(ctx: Any, grad: Tensor) -> Any:
    return ops.allgather_backward(grad, *ctx.saved_tensors, ctx.rows, ctx.options[-1])


def _allgather_again(ctx: Any, grad: Tensor) -> Any:
    set_id = ctx.options[-1]
    counts = ops.allgather(grad.detach(), None, set_id)
    return ops.allgather_rows(grad, counts, ctx.rows, set_id)


def _broadcast_again(ctx: Any, grad: Tensor) -> Any:
    root, set_id = ctx.options
    return ops.broadcast(grad, root, None, set_id)


def _broadcast_gradient(ctx: Any, grad: Tensor) -> Any:
    root, _, set_id = ctx.options
    return ops.broadcast_backward(grad, root, set_id)


def _alltoall_gradient(ctx: Any, grad: Tensor) -> Any:
    set_id = ctx.options[-1]
    counts = ops.alltoall(grad.detach(), *ctx.saved_tensors, None, set_id)
    return ops.alltoall_rows(grad, counts, ctx.rows, set_id)


def _reducescatter_gradient(ctx: Any, grad: Tensor) -> Any:
    op, before, after, _, gradient_factor, _, _ = ctx.options
    check_scattered_gradient(Op(op))
    return _allgather_again(ctx, grad * (before * after * gradient_factor))


def _define(
    schema: str,
    kernel: Callable[..., Any],
    fake: Callable[..., Any],
    gradient: Callable[[Any, Tensor], Any] | None = None,
    remember: Callable[..., None] = _remember,
) -> None:
    set_position = schema.partition(" set_id")[0].count(",")

    def run(*arguments: Any) -> Any:
        if torch._C._current_graph_task_id() != -1:  # in backward
            GradientCollectives.record(arguments[set_position])
        return kernel(*arguments)

    name = register_collective(schema, run)
    torch.library.register_fake(name, fake)
    if gradient is None:
        return

    def backward(ctx: Any, grad: Tensor) -> tuple[Any, ...]:
        return gradient(ctx, grad), *[None] * (ctx.inputs - 1)

    torch.library.register_autograd(name, backward, setup_context=remember)


_define(
    "allreduce(Tensor tensor, str op, float before, float after, str? name, int? set_id, "
    "SymInt[]? packed) -> Tensor",
    _allreduce,
    _like,
    _allreduce_gradient,
    _remember_allreduce,
)
_define("allgather(Tensor tensor, str? name, int? set_id) -> Tensor", _allgather, _fake_counts)
_define(
    "allgather_rows(Tensor tensor, Tensor counts, SymInt rows, int? set_id) -> Tensor",
    _take_rows,
    partial(_fake_rows, "allgather"),
    _allgather_gradient,
)
_define(
    "allgather_backward(Tensor grad, Tensor counts, SymInt rows, int? set_id) -> Tensor",
    _allgather_backward,
    lambda grad, counts, rows, set_id: _with_rows(grad, rows),
    _allgather_again,
)
_define(
    "broadcast(Tensor tensor, int root, str? name, int? set_id) -> Tensor",
    _broadcast,
    _like,
    _broadcast_gradient,
)
_define(
    "broadcast_backward(Tensor grad, int root, int? set_id) -> Tensor",
    _broadcast_backward,
    _like,
    _broadcast_again,
)
_define(
    "alltoall(Tensor tensor, Tensor? splits, str? name, int? set_id) -> Tensor",
    _alltoall,
    _fake_counts,
)
_define(
    "alltoall_rows(Tensor tensor, Tensor counts, SymInt rows, int? set_id) -> Tensor",
    _take_rows,
    partial(_fake_rows, "alltoall"),
    _alltoall_gradient,
)
_define(
    "reducescatter(Tensor tensor, str op, float before, float after, SymInt rows, "
    "float gradient_factor, str? name, int? set_id) -> Tensor",
    _reducescatter,
    lambda tensor, op, before, after, rows, *_: _with_rows(tensor, rows),
    _reducescatter_gradient,
)
_define("sum_in_step(Tensor tensor, str label, int? set_id) -> Tensor", _sum_in_step, _like)
_define(
    "batch_norm_moments(Tensor x, float eps, int? set_id) -> Tensor",
    _batch_norm_moments,
    _fake_moments,
)
keep_collectives_in_order()
