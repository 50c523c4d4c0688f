"""Run ``torch.optim.Muon`` on a mesh, with each matrix orthogonalized on one rank only.

On ``DTensor`` objects, torch's Newton-Schulz iteration communicates in every matrix product, rounds
the partial products, and repeats much of its work on all ranks. Here the matrices are dealt out in
rounds of one per rank. Their shards travel to their owners along one dimension of the mesh after
the other, and the results return the same way. The momentum stays sharded like the weights, so
checkpoints fit any layout.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from hpc_dl.torch.parallel.patches import muon_module, route_muon
from hpc_dl.torch.pipelining.shards import local

_ON_MESH = "_hpc_dl_on_mesh"


def distribute_muon(parameters: Iterable[Tensor]) -> None:
    """Make any ``torch.optim.Muon`` divide its work on these parameters among their ranks."""
    for p in parameters:
        if isinstance(p, DTensor) and p.ndim == 2:
            setattr(p, _ON_MESH, True)
    route_muon.install(_update)


class _Matrix:
    """A parameter's update on its way to its owner and back."""

    def __init__(self, parameter: DTensor, update: Tensor, index: int):
        """Assign the matrix to the rank with the given index in the flattened mesh."""
        mesh = parameter.device_mesh
        self.owner = [int(x) for x in np.unravel_index(index, mesh.shape)]
        self.values = update
        """The part that this rank holds or last held."""
        self.dims: list[int | None] = [getattr(x, "dim", None) for x in parameter.placements]
        """The dimension of the matrix that each dimension of the mesh splits, if any."""
        self._wholes: dict[int, list[int]] = {}
        # Tensor parallelism, the last dimension, splits first, and FSDP then splits its slices.
        shape = list(parameter.shape)
        for axis in reversed(range(mesh.ndim)):
            self._wholes[axis] = shape
            shape = self.part(axis, mesh.get_local_rank(axis), mesh.size(axis))
        assert shape == list(update.shape), (shape, update.shape)

    def part(self, axis: int, rank: int, size: int) -> list[int]:
        """Return the shape of a rank's part along an axis of the mesh, as ``chunk`` cuts it."""
        shape = list(self._wholes[axis])
        if (dim := self.dims[axis]) is not None:
            most = -(-shape[dim] // size)
            shape[dim] = max(0, min(most, shape[dim] - rank * most))
        return shape


def _update(
    original: Callable[..., None],
    params: list[Any],
    grads: list[Tensor],
    momenta: list[Tensor],
    **options: Any,
) -> None:
    """Take Muon's step for one parameter group. Collective over the parameters' meshes."""
    by_mesh: dict[DeviceMesh | None, list[int]] = {}
    for i, p in enumerate(params):
        by_mesh.setdefault(p.device_mesh if hasattr(p, _ON_MESH) else None, []).append(i)
    others = by_mesh.pop(None, [])
    original(*([xs[i] for i in others] for xs in (params, grads, momenta)), **options)
    for mesh, indices in by_mesh.items():
        assert mesh is not None
        # A round takes as long as its most expensive matrix, so similar ones go together.
        indices.sort(key=lambda i: -params[i].numel() * min(params[i].shape))
        for start in range(0, len(indices), mesh.size()):
            chosen = indices[start : start + mesh.size()]
            _update_round(mesh, [(params[i], grads[i], momenta[i]) for i in chosen], options)


def _update_round(
    mesh: DeviceMesh, tensors: list[tuple[DTensor, Tensor, Tensor]], options: dict[str, Any]
) -> None:
    """Update at most one matrix per rank, which bounds the memory for whole matrices."""
    muon, beta, lr = muon_module(), options["momentum"], options["lr"]
    matrices = []
    for index, (p, grad, momentum) in enumerate(tensors):
        average = local(momentum).lerp_(local(grad), 1 - beta)
        update = local(grad).lerp(average, beta) if options["nesterov"] else average
        # The iteration starts with this rounding, so sending 16 bits loses nothing.
        matrices.append(_Matrix(p, update.to(torch.bfloat16, copy=True), index))
    axes = [axis for axis in range(mesh.ndim) if mesh.size(axis) > 1]
    held = matrices
    held_before = {}
    for axis in axes:
        held_before[axis] = held
        _gather(held, mesh, axis)
        held = [m for m in held if m.owner[axis] == mesh.get_local_rank(axis)]
    for m in held:
        m.values = muon._zeropower_via_newtonschulz(
            m.values, options["ns_coefficients"], options["ns_steps"], options["eps"]
        )
    for axis in reversed(axes):
        _scatter(held_before[axis], mesh, axis)
    lr = lr.squeeze() if isinstance(lr, Tensor) else lr
    for (p, _, _), m in zip(tensors, matrices, strict=True):
        rate = muon._adjust_lr(lr, options["adjust_lr_fn"], p.shape)
        local(p).mul_(1 - lr * options["weight_decay"]).add_(m.values, alpha=-rate)
        torch.autograd.graph.increment_version(p)


def _split_along(matrices: list[_Matrix], axis: int) -> list[_Matrix]:
    """Return the matrices that are sharded along an axis, in the order of their owners."""
    return sorted((m for m in matrices if m.dims[axis] is not None), key=lambda m: m.owner[axis])


def _gather(matrices: list[_Matrix], mesh: DeviceMesh, axis: int) -> None:
    """Join the parts along one axis of the mesh, on the rank that is nearest to each owner."""
    rank, size = mesh.get_local_rank(axis), mesh.size(axis)
    if not (split := _split_along(matrices, axis)):
        return
    own = [m for m in split if m.owner[axis] == rank]
    sent = [(m.owner[axis], m.values) for m in split]
    expected = [(peer, m.part(axis, peer, size)) for peer in range(size) for m in own]
    parts = _exchange(sent, expected, mesh, axis, split[0].values)
    for i, m in enumerate(own):
        m.values = torch.cat(parts[i :: len(own)], m.dims[axis] or 0)


def _scatter(matrices: list[_Matrix], mesh: DeviceMesh, axis: int) -> None:
    """Return the results along one axis of the mesh, which reverses `_gather`."""
    rank, size = mesh.get_local_rank(axis), mesh.size(axis)
    for m in matrices:
        if m.dims[axis] is None and m.values.numel():
            m.values = m.values.contiguous()
            dist.broadcast(m.values, group=mesh.get_group(axis), group_src=m.owner[axis])
    if not (split := _split_along(matrices, axis)):
        return
    pieces = []
    for m in split:
        if m.owner[axis] == rank:
            dim = m.dims[axis] or 0
            pieces.append(m.values.split([m.part(axis, r, size)[dim] for r in range(size)], dim))
    sent = [(peer, each[peer]) for peer in range(size) for each in pieces]
    expected = [(m.owner[axis], m.part(axis, rank, size)) for m in split]
    for m, part in zip(split, _exchange(sent, expected, mesh, axis, split[0].values), strict=True):
        m.values = part


def _exchange(
    sent: list[tuple[int, Tensor]],
    expected: list[tuple[int, list[int]]],
    mesh: DeviceMesh,
    axis: int,
    like: Tensor,
) -> list[Tensor]:
    """Send tensors and receive others in one all-to-all; both lists are sorted by peer."""
    outgoing, incoming = [0] * mesh.size(axis), [0] * mesh.size(axis)
    for peer, x in sent:
        outgoing[peer] += x.numel()
    for peer, shape in expected:
        incoming[peer] += math.prod(shape)
    source = torch.cat([x.flatten() for _, x in sent]) if sent else like.new_empty(0)
    target = like.new_empty(sum(incoming))
    dist.all_to_all_single(target, source, incoming, outgoing, mesh.get_group(axis))
    parts = target.split([math.prod(shape) for _, shape in expected]) if expected else ()
    return [x.view(shape) for x, (_, shape) in zip(parts, expected, strict=True)]
