"""Hybrid sharding (HSDP): shard a model within each node, and replicate it across nodes."""

import gc
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from hpc_dl.errors import HpcDlError, MismatchError, OptionError, UnsupportedError
from hpc_dl.torch.ddp.comm_hook import CommHookState
from hpc_dl.torch.node_mesh import REPLICATE, SHARD, TENSOR, node_mesh

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

#: Modules without a forward of their own, or that only call the modules in them.
_CONTAINERS = (torch.nn.ModuleList, torch.nn.ModuleDict, torch.nn.Sequential)


def shard_in_node(
    model: torch.nn.Module,
    compression: Any = "none",
    *,
    mesh: "DeviceMesh | None" = None,
    layers: Sequence[torch.nn.Module] | None = None,
    **options: Any,
) -> CommHookState:
    """Shard a model within each node, and average its gradients across nodes (HSDP).

    PyTorch's ``fully_shard`` (FSDP2) all-gathers parameters and reduce-scatters gradients within a
    node. Only each rank's shard of the gradients crosses nodes, optionally compressed. Every rank
    starts from the parameters and buffers of rank 0. If ``fully_shard`` was applied already, every
    node starts from the shards of the first node.

    Collective: every rank must call it. It replaces the parameters, so create the optimizer
    afterwards; the ``step()`` of an earlier one raises an error.

    Args:
        model: the model, which is modified in place. ``fully_shard`` may already have been applied.
        compression: how gradients are compressed between nodes, as for ``DistributedOptimizer``.
        mesh: the result of ``node_mesh``; by default a mesh of the physical nodes.
        layers: the modules to all-gather one at a time. The default is the members of the outermost
            containers of the model, such as the blocks of a transformer.
        **options: passed to ``fully_shard``, such as ``mp_policy``.

    Returns:
        The state of the reduction. Give it to a ``Checkpointer``; it also reports ``traffic()``.

    Raises:
        OptionError: the compression is unknown, options are given for a model that is already
            sharded, or the nodes have different numbers of ranks.
        UnsupportedError: the model is sharded across nodes, or some parameters are not sharded.
        MismatchError: the ranks have different models. It is raised on every rank.
    """
    state = CommHookState(compression)
    state.reject_auto()
    from torch.distributed.fsdp import FSDPModule, fully_shard  # slow to import

    mesh = node_mesh() if mesh is None else _checked(mesh)
    ignored = options.get("ignored_params") or ()
    if any(isinstance(module, FSDPModule) for module in model.modules()):
        if layers is not None or set(options) - {"ignored_params"}:
            raise OptionError(
                "this model is sharded already; pass the options to your calls of fully_shard(), "
                "or leave these out"
            )
        _copy_first_rank(dict(model.named_buffers()), mesh, SHARD)
    else:
        skipped = set(map(id, ignored))
        before = {name: p for name, p in model.named_parameters() if id(p) not in skipped}
        tensors = {**before, **dict(model.named_buffers())}
        plain = {name: x for name, x in tensors.items() if not hasattr(x, "to_local")}
        if TENSOR in (mesh.mesh_dim_names or ()) and len(plain) < len(tensors):
            _copy_first_rank(plain, mesh, TENSOR)  # parallelize_module has distributed the others.
        _copy_first_rank(tensors, mesh, SHARD)
        _guard_optimizers(before)
        del before, tensors, plain  # Each layer's memory is freed as soon as it is sharded.
        for module in (*(_layers(model) if layers is None else layers), model):
            fully_shard(module, mesh=mesh[SHARD], **options)
    _check_shards(model, mesh, ignored)
    state.register_fsdp(model, mesh.get_group(REPLICATE))
    _copy_first_node(model, mesh)
    return state


def _checked(mesh: "DeviceMesh") -> "DeviceMesh":
    names = mesh.mesh_dim_names or ()
    if not {REPLICATE, SHARD} <= set(names):
        raise OptionError(
            f"mesh= has the dimensions {names}; give that of hvd.node_mesh(), with {REPLICATE!r} "
            f"and {SHARD!r}"
        )
    return mesh


def _layers(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Yield the modules in the outermost containers that have parameters."""
    for child in module.children():
        inside = isinstance(module, _CONTAINERS) and not isinstance(child, _CONTAINERS)
        if not inside:
            yield from _layers(child)
        elif any(True for _ in child.parameters()):
            yield child


def _check_shards(
    model: torch.nn.Module, mesh: "DeviceMesh", ignored: Sequence[torch.Tensor]
) -> None:
    """Check that the ranks of this node, and no others, divide each parameter."""
    from hpc_dl.torch.ddp.fsdp import shard_groups

    expected, sharded = mesh[SHARD].mesh.flatten().tolist(), {id(p) for p in ignored}
    for group in shard_groups(model):
        if group.ranks != expected or group.is_replicated:
            raise UnsupportedError(
                f"{group.names[0]!r} is sharded over ranks {group.ranks}, which is not this node's "
                f"part of the mesh, {expected}. Where torch shards a model over several nodes it "
                "reduces all gradients by itself, and nothing is left to do. To keep parameters "
                'inside a node: fully_shard(module, mesh=hvd.node_mesh()["shard"])'
            )
        sharded |= {id(p) for p in group.shards}
    left = [n for n, p in model.named_parameters() if p.requires_grad and id(p) not in sharded]
    if left:
        raise UnsupportedError(
            f"{len(left)} parameter(s) have no shards (first: {left[0]!r}), so nothing would "
            "reduce their gradients; call fully_shard() on the whole model, too, after its layers, "
            "and on modules that share a parameter together. Name what you reduce yourself in "
            "ignored_params="
        )


def _guard_optimizers(replaced: dict[str, torch.nn.Parameter]) -> None:
    """Make existing optimizers raise in ``step()`` while they hold parameters that are replaced.

    They would silently train nothing. It is no error yet, because they may never be used again.
    """
    names = {id(p): name for name, p in replaced.items()}
    for optimizer in [x for x in gc.get_objects() if issubclass(type(x), torch.optim.Optimizer)]:
        groups = getattr(optimizer, "param_groups", ())
        stale = {p: names[id(p)] for group in groups for p in group["params"] if id(p) in names}
        if stale:
            optimizer.register_step_pre_hook(partial(_check_current, stale))


def _check_current(stale: dict[torch.Tensor, str], optimizer: Any, *_: Any) -> None:
    for p in (p for group in optimizer.param_groups for p in group["params"] if p in stale):
        raise HpcDlError(
            f"this optimizer was created before shard_in_node(), which has replaced {stale[p]!r} "
            "and the other parameters by their shards, so it would train nothing. Create the "
            "optimizer after shard_in_node()"
        )


def _copy_first_rank(tensors: dict[str, torch.Tensor], mesh: "DeviceMesh", along: str) -> None:
    """Broadcast tensors along a dimension of the mesh, unless they have no values yet.

    Raises:
        MismatchError: these ranks have different tensors.
    """
    group = mesh.get_group(along)
    if group.size() == 1:
        return
    ranks = dist.get_process_group_ranks(group)
    local = [getattr(x, "to_local", x.detach)().detach() for x in tensors.values()]
    own = [f"{name!r} {tuple(x.shape)} {x.dtype}" for name, x in zip(tensors, local, strict=True)]
    everyone: list[Any] = [None] * len(ranks)
    dist.all_gather_object(everyone, (own, any(x.is_meta for x in local)), group=group)
    for rank, (theirs, _) in zip(ranks, everyone, strict=True):
        for first, other in zip_longest(everyone[0][0], theirs, fillvalue="nothing"):
            if first != other:
                raise MismatchError(
                    f"ranks have different models: {first} on rank {ranks[0]} and {other} on rank "
                    f"{rank}. Build the same model, in the same order, on all ranks"
                )
    if not any(is_meta for _, is_meta in everyone):
        for tensor in local:
            # The model may still be on the CPU, because it does not fit on one device.
            sent = tensor.to(mesh.device_type).contiguous()
            dist.broadcast(sent, ranks[0], group=group)
            if sent is not tensor:
                tensor.copy_(sent)


def _copy_first_node(model: torch.nn.Module, mesh: "DeviceMesh") -> None:
    """Give the shards of the first node to the others, unless the model has no values yet."""
    group = mesh.get_group(REPLICATE)
    tensors = [*model.parameters(), *model.buffers()]
    if group.size() == 1 or any(tensor.is_meta for tensor in tensors):
        return
    first = dist.get_process_group_ranks(group)[0]
    for tensor in tensors:
        local = getattr(tensor, "to_local", tensor.detach)().detach()
        dist.broadcast(local, first, group=group)
