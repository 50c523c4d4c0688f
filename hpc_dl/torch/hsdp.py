"""Hybrid sharding (HSDP): shard a model within each node, and replicate it across nodes."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.comm.torch.json_gather import allgather_json
from hpc_dl.comm.torch.store import gather, job_of
from hpc_dl.core.arrays.gpus import gpu_type
from hpc_dl.core.framework_versions import require_version
from hpc_dl.core.text import plural
from hpc_dl.errors import (
    MismatchError,
    OptionError,
    UnsupportedError,
)
from hpc_dl.sync.options import CompressionSpec
from hpc_dl.torch.ddp.comm_hook import CommHookState
from hpc_dl.torch.parallel.sharding import (
    REPLICATE,
    SHARD,
    TENSOR,
    find_blocks,
    guard_optimizers,
    make_device_mesh,
    shard_units,
    start_process_group,
)
from hpc_dl.world import current, is_initialized

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from hpc_dl.strategies.registry import StrategySpec


def node_mesh(
    tp: int | None = None, *, node_size: int = 0, device_type: str | None = None
) -> "DeviceMesh":
    """Create a ``DeviceMesh`` with one row per node.

    Collective: every rank must call it. It works after ``hvd.init()`` or ``init_process_group()``,
    and creates the default process group if there is none.

    Args:
        tp: the tensor-parallel degree within a node. With None the mesh has no ``tp`` dimension.
        node_size: treat this many consecutive ranks as a node, such as GPUs that share a fast link.
            With 0 the physical nodes are used.
        device_type: the device type of the model; by default the accelerator, if there is one.

    Returns:
        A mesh with the dimensions ``replicate`` (across nodes) and ``shard`` (within a node). With
        ``tp``, the ranks of a node are split between ``shard`` and a third dimension, ``tp``.

    Raises:
        OptionError: the nodes have different numbers of ranks, or ``tp`` does not divide it.
        UnsupportedError: the job is elastic, or its ranks differ from the default process group's.

    >>> mesh = node_mesh(device_type="cpu")
    >>> mesh.mesh_dim_names, mesh.shape
    (('replicate', 'shard'), (1, 1))
    >>> torch.distributed.destroy_process_group()
    """
    device_type = device_type or gpu_type() or "cpu"
    start_process_group(device_type)
    rows = _ranks_by_node(node_size)
    size = len(rows[0])
    if tp is not None and (tp < 1 or size % tp):
        raise OptionError(
            f"node_mesh(tp={tp}): each node has {plural(size, 'rank')}; give a number that "
            "divides it"
        )
    ranks = torch.tensor(rows).view(len(rows), 1, -1, tp or 1)  # one replica per node
    return make_device_mesh(ranks, device_type, [REPLICATE, SHARD, *([TENSOR] if tp else [])])


def _ranks_by_node(node_size: int) -> list[list[int]]:
    """Return the ranks of each node, in the order of their local ranks."""
    size = dist.get_world_size()
    if node_size:
        if node_size < 0 or size % node_size:
            raise OptionError(
                f"node_mesh(node_size={node_size}): the job has {plural(size, 'rank')}; give a "
                "number that divides it, or 0 for real nodes"
            )
        return [list(range(first, first + node_size)) for first in range(0, size, node_size)]
    nodes = _nodes()
    rows = {node: [r for r, other in enumerate(nodes) if other == node] for node in nodes}
    first = rows[nodes[0]]
    for row in rows.values():
        if len(row) != len(first):
            raise OptionError(
                f"the node of rank 0 has {plural(len(first), 'rank')}, and that of rank {row[0]} "
                f"has {len(row)}; a model that is sharded inside each node needs as many on each: "
                "ask for the same number per node, or pass node_size= to treat fewer ranks as a "
                "node"
            )
    return list(rows.values())


def _nodes() -> list[str]:
    """Return an identifier of each rank's node. Collective: every rank must call it."""
    job = job_of(dist.group.WORLD)
    names = gather(job, "node", find_place().node)
    if is_initialized():
        comm = current().comm
        sizes = gather(job, "size", str(comm.local_size))
        if sizes != [str(names.count(name)) for name in names]:  # as HPC_DL_COMM=mpi:node_size=2
            return gather(job, "cross rank", str(comm.cross_rank))
    return names


def shard_in_node(
    model: torch.nn.Module,
    compression: CompressionSpec = "none",
    *,
    mesh: "DeviceMesh | None" = None,
    layers: Sequence[torch.nn.Module] | None = None,
    strategy: "StrategySpec | None" = None,
    **options: Any,
) -> CommHookState:
    """Shard a model within each node, and average its gradients across nodes (HSDP).

    PyTorch's ``fully_shard`` (FSDP2) all-gathers parameters and reduce-scatters gradients within a
    node. Only each rank's shard of the gradients crosses nodes, optionally compressed. Every rank
    starts from the parameters and buffers of rank 0. If ``fully_shard`` was applied already, every
    node starts from the shards of the first node.

    Collective: every rank must call it. It replaces the parameters, so create the optimizer
    afterwards; the ``step()`` of an earlier one raises an error.

    For gradient accumulation, call ``model.set_requires_all_reduce(False)`` before all but the last
    backward pass. Unused parameters are an error unless you call
    ``model.set_reduce_scatter_unused_params(True)``.

    Args:
        model: the model, which is modified in place. ``fully_shard`` may already have been applied.
            In that case, it must have been given ``mesh=hvd.node_mesh()["shard"]``. A model on the
            ``meta`` device must be initialized identically on every node.
        compression: how gradients, or the updates of a strategy, are compressed between nodes, as
            for ``DistributedOptimizer``.
        mesh: the result of ``node_mesh``; by default a mesh of the physical nodes.
        layers: the modules to all-gather one at a time. The default is the members of the outermost
            containers of the model, such as the blocks of a transformer.
        strategy: ``"local_sgd"``, ``"diloco"`` or ``"sparseloco"``, with their options. Each node
            is then one worker, whose gradients stay within it. Wrap the optimizer with
            ``DistributedOptimizer(optimizer)``, and call its ``finish()`` after the last step.
        **options: passed to ``fully_shard``, such as ``mp_policy``.

    Returns:
        The state of the reduction. Give it to a ``Checkpointer``; it also reports ``traffic()``.
        With a strategy it is empty, and the optimizer has the state and reports the traffic.

    Raises:
        OptionError: the compression is unknown, the strategy is not supported, options are given
            for a model that is already sharded, or the nodes have different numbers of ranks.
        UnsupportedError: the model is sharded across nodes, or some parameters are not sharded.
        MismatchError: the ranks have different models. It is raised on every rank.
    """
    require_version("torch", (2, 7), "hybrid sharding")
    from torch.distributed.fsdp import FSDPModule  # slow to import

    from hpc_dl.torch.parallel.workers import Workers, parse_rounds

    rounds = parse_rounds(strategy, compression, "shard_in_node")
    state = CommHookState(compression if rounds is None else "none")
    state.reject_auto()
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
        guard_optimizers(before.items(), "shard_in_node")
        del before, tensors, plain  # Each layer's memory is freed as soon as it is sharded.
        units = (*(find_blocks(model) if layers is None else layers), model)
        shard_units(units, mesh[SHARD], **options)
    _check_shards(model, mesh, ignored)
    if rounds is None:
        state.register_fsdp(model, mesh.get_group(REPLICATE))
    else:
        across = (mesh.mesh_dim_names or ()).index(REPLICATE)
        Workers(model, mesh.mesh.movedim(across, 0).tolist(), rounds)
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


def _check_shards(
    model: torch.nn.Module, mesh: "DeviceMesh", ignored: Sequence[torch.Tensor]
) -> None:
    """Check that each parameter is sharded over exactly the ranks of this node."""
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
            f"the model has {plural(len(left), 'unsharded parameter')} (first: {left[0]!r}), whose "
            "gradients nothing would reduce; call fully_shard() on the root module, too, after its "
            "layers, and on modules that share a parameter together. Name what you reduce yourself "
            "in ignored_params="
        )


def _copy_first_rank(tensors: dict[str, torch.Tensor], mesh: "DeviceMesh", along: str) -> None:
    """Broadcast tensors along a dimension of the mesh, unless they are on the ``meta`` device.

    Raises:
        MismatchError: these ranks have different tensors.
    """
    group = mesh.get_group(along)
    if group.size() == 1:
        return
    ranks = dist.get_process_group_ranks(group)
    local = [getattr(x, "to_local", x.detach)().detach() for x in tensors.values()]
    own = [f"{name!r} {tuple(x.shape)} {x.dtype}" for name, x in zip(tensors, local, strict=True)]
    everyone = allgather_json((own, any(x.is_meta for x in local)), group)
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
    """Broadcast the first node's shards to the other nodes, unless the model is on ``meta``."""
    group = mesh.get_group(REPLICATE)
    tensors = [*model.parameters(), *model.buffers()]
    if group.size() == 1 or any(tensor.is_meta for tensor in tensors):
        return
    first = dist.get_process_group_ranks(group)[0]
    for tensor in tensors:
        local = getattr(tensor, "to_local", tensor.detach)().detach()
        dist.broadcast(local, first, group=group)
