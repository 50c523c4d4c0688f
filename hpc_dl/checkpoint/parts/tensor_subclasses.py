"""Checkpointing of torch tensor subclasses: ``DTensor``, and wrappers such as quantized tensors.

A ``DTensor`` (FSDP2, tensor parallelism) is saved as this rank's shard. Other wrappers are taken
apart and rebuilt with ``__tensor_flatten__`` and ``__tensor_unflatten__``, as ``torch.compile``
does. Loading never imports a class that a checkpoint names.
"""

from collections.abc import Callable
from typing import Any

import torch

from hpc_dl.checkpoint.format.containers import like, map_values
from hpc_dl.checkpoint.format.reader import TensorInFiles, restored
from hpc_dl.checkpoint.format.tree import tensor_of
from hpc_dl.core.arrays import TensorShard, read_box
from hpc_dl.errors import CheckpointError

#: The key that identifies a dict as a flattened subclass. Its value is the name of the class.
_CLASS = "tensor subclass"


def is_wrapper(value: object) -> bool:
    """Return whether a value is a tensor subclass that keeps its data in other tensors."""
    return isinstance(value, torch.Tensor) and hasattr(value, "__tensor_flatten__")


def flatten_wrapper(tensor: Any) -> dict[str, Any]:
    """Return the inner tensors of a subclass, with everything that is needed to rebuild it."""
    names, context = tensor.__tensor_flatten__()
    inner = {name: getattr(tensor, name) for name in names}
    return {
        _CLASS: _name(type(tensor)),
        "tensors": {name: flatten_wrapper(x) if is_wrapper(x) else x for name, x in inner.items()},
        "context": context,
        "shape": tuple(tensor.shape),
        "stride": tensor.stride(),
    }


def rebuild_wrappers(name: str, state: Any) -> Any:
    """Replace each result of `flatten_wrapper` in a nested state by its tensor, on the host.

    Raises:
        CheckpointError: The module that defines a subclass has not been imported.
    """
    if type(state) is TensorInFiles or type(state) is int:  # Most values are.
        return state
    entries = map_values(lambda value: rebuild_wrappers(name, value), state)
    if not isinstance(entries, dict) or _CLASS not in entries:
        return entries
    entries = restored(entries)
    kind = _find_class(torch.Tensor, entries[_CLASS])
    if kind is None:
        raise CheckpointError(
            f"{name}: the checkpoint contains tensors of type {entries[_CLASS]}, which is not "
            "defined in this process; create the same model and optimizer as the run that saved it"
        )
    parts = (entries[key] for key in ("tensors", "context", "shape", "stride"))
    return kind.__tensor_unflatten__(*parts)


def map_inner(tensor: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a tensor of the same subclass whose inner tensors have been converted."""
    names, context = tensor.__tensor_flatten__()
    inner = {name: convert(getattr(tensor, name)) for name in names}
    return type(tensor).__tensor_unflatten__(inner, context, tensor.shape, tensor.stride())


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _find_class(base: Any, name: str) -> Any:
    for kind in base.__subclasses__():
        found = kind if _name(kind) == name else _find_class(kind, name)
        if hasattr(found, "__tensor_unflatten__"):
            return found
    return None


def is_dtensor(value: object) -> bool:
    """Return whether a value is a ``DTensor``, without importing ``torch.distributed``."""
    return isinstance(value, torch.Tensor) and hasattr(value, "full_tensor")


def shard_of(name: str, value: Any) -> TensorShard:
    """Return a view of this rank's shard of a ``DTensor``.

    Raises:
        CheckpointError: The shard is not a single box, or is a partial sum.
    """
    local = value.to_local()
    if is_wrapper(local) and hasattr(local, "wait"):  # the result of an asynchronous collective
        local = local.wait()
    if is_wrapper(local):
        raise CheckpointError(
            f"{name}: a DTensor whose shards are of type {type(local).__name__} cannot be saved, "
            "because they cannot be resharded; use plain tensors, such as those of torch.optim, or "
            "shard the optimizer with DistributedOptimizer(shard=...) instead"
        )
    try:
        (chunk,) = value.__create_chunk_list__()  # as torch.distributed.checkpoint does
        offsets, shape = tuple(chunk.offsets), tuple(chunk.sizes)
    except (RuntimeError, ValueError, AssertionError) as error:
        raise _unsupported(name, value, str(error)) from error
    if not local.numel():
        return TensorShard(
            local.new_empty((0,) * value.ndim), (0,) * value.ndim, tuple(value.shape)
        )
    if shape != tuple(local.shape):
        raise _unsupported(name, value, f"{shape} is not {tuple(local.shape)}")
    return TensorShard(local, offsets, tuple(value.shape))


def _unsupported(name: str, value: Any, why: str) -> CheckpointError:
    return CheckpointError(
        f"{name}: a DTensor with placements {value.placements} has no single shard on this rank "
        f"({why}); use only Shard and Replicate placements"
    )


def as_shards(name: str, state: Any) -> Any:
    """Replace each ``DTensor`` in a nested state by a ``TensorShard``; flatten other subclasses."""
    if type(state) is torch.Tensor or type(state) is int:  # Most values are.
        return state
    if isinstance(state, dict):
        return like(state, {key: as_shards(f"{name}/{key}", x) for key, x in state.items()})
    if is_dtensor(state):
        return shard_of(name, state)
    if is_wrapper(state):
        return flatten_wrapper(state)
    return map_values(lambda value: as_shards(name, value), state)


def read_into(value: Any, saved: Any) -> None:
    """Fill this rank's shard of the ``DTensor`` ``value`` from a full tensor or `StoredTensor`."""
    own = shard_of("a tensor", value)
    if own.values.numel():
        found = read_box(saved, own.offsets, own.values.shape)
        is_torch = isinstance(found, torch.Tensor)
        with torch.no_grad():
            value.to_local().copy_(found if is_torch else tensor_of("torch", found))
