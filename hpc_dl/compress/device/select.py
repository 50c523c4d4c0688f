"""``Sparsifier`` compressors on tensors: the same entries as ``compress.topk`` selects."""

from collections.abc import Callable

import numpy as np
import torch

from hpc_dl.compress.base import Sparse, Step
from hpc_dl.compress.topk import (
    SAMPLE_SIZE,
    SMALLEST_NORMAL,
    Dgc,
    Largest,
    Threshold,
    candidate_count,
    sample_start,
    sample_suffices,
)

#: (x, residual, step): select from ``x``, or from ``x + residual`` and leave the rest in
#: ``residual``. The selected entries are returned on the host.
Select = Callable[[torch.Tensor, torch.Tensor | None, Step], Sparse]

_Entries = tuple[torch.Tensor, torch.Tensor]


def largest(compressor: Largest) -> Select:
    """Return the selection of ``TopK``."""

    def select(x: torch.Tensor, residual: torch.Tensor | None, step: Step) -> Sparse:
        count = compressor.count(len(x), step)
        return select_largest(x, residual, count, compressor.sample, step)

    return select


def dgc(compressor: Dgc) -> Select | None:
    """Return the selection function of ``Dgc``, or None if it clips.

    Clipping uses a norm whose order of summation is that of the host's BLAS library.
    """
    return None if compressor.clip else largest(compressor)


def threshold(compressor: Threshold) -> Select:
    """Return the selection of ``Threshold``."""

    def select(x: torch.Tensor, residual: torch.Tensor | None, step: Step) -> Sparse:
        whole = _with_residual(x, residual)
        return _to_host(_select_above(whole, residual, compressor.value, len(x)))

    return select


def select_largest(
    x: torch.Tensor, residual: torch.Tensor | None, count: int, sample: bool, step: Step
) -> Sparse:
    """Select the ``count`` largest entries; see ``topk.select_largest``."""
    x = _with_residual(x, residual)
    if sample and sample_suffices(len(x), count):
        wanted = candidate_count(len(x), count)
        sampled = x[sample_start(len(x), step) :: len(x) // SAMPLE_SIZE].abs()
        rank = max(1, round(len(sampled) * wanted / len(x)))
        indices, values = _select_above(x, residual, float(_nth_largest(sampled, rank)), 2 * wanted)
        if len(values) > count:
            mask = _largest_mask(values.abs(), count)
            if residual is not None:
                residual[indices[~mask]] = values[~mask]
            indices, values = indices[mask], values[mask]
    else:
        magnitudes = x.abs()
        indices = (_largest_mask(magnitudes, count) & (magnitudes > 0)).nonzero()[:, 0]
        values = x[indices]
        if residual is not None:
            residual[indices] = 0
    return _to_host((indices, values))


def indices_of_largest(
    x: torch.Tensor, count: int, scratch: torch.Tensor | None = None
) -> torch.Tensor:
    """Return the indices of the ``count`` largest magnitudes, unordered, without synchronizing.

    Among equal magnitudes the first are taken, as on the host; ``topk`` leaves that open.

    Args:
        scratch: A tensor like ``x`` to overwrite, instead of allocating one.
    """
    magnitudes = torch.abs(x, out=scratch)
    largest, indices = magnitudes.topk(count, sorted=False)
    least = largest.amin()
    tied = largest == least
    # Equal magnitudes have equal bits, so the ties can be counted in the same memory.
    ties_so_far = magnitudes.view(torch.int32).eq_(least.view(torch.int32)).cumsum_(0)
    first_ties = torch.searchsorted(ties_so_far, tied.cumsum(0, dtype=torch.int32))
    return torch.where(tied, first_ties, indices)


def _with_residual(x: torch.Tensor, residual: torch.Tensor | None) -> torch.Tensor:
    return x if residual is None else residual.add_(x)


def _select_above(
    x: torch.Tensor, residual: torch.Tensor | None, threshold: float, capacity: int
) -> _Entries:
    """Select the first ``capacity`` entries whose magnitude is at least ``threshold``."""
    bound = float(np.float32(max(threshold, SMALLEST_NORMAL)))
    indices = (x.abs() >= bound).nonzero()[:capacity, 0]
    values = x[indices]
    if residual is not None:
        residual[indices] = 0
    return indices, values


def _nth_largest(magnitudes: torch.Tensor, rank: int) -> torch.Tensor:
    """Return the ``rank``-th largest value."""
    return magnitudes.topk(rank, sorted=False).values.amin()


def _largest_mask(magnitudes: torch.Tensor, count: int) -> torch.Tensor:
    """Return a mask of the ``count`` largest; among equal ones the first are taken."""
    if count >= len(magnitudes):
        return torch.ones_like(magnitudes, dtype=torch.bool)
    threshold = _nth_largest(magnitudes, count)
    mask = magnitudes >= threshold
    equal = (magnitudes == threshold).nonzero()[:, 0]
    surplus = int(mask.sum()) - count
    mask[equal[len(equal) - surplus :]] = False
    return mask


def _to_host(entries: _Entries) -> Sparse:
    """Copy entries to the host in one transfer."""
    indices, values = entries
    both = torch.stack([indices.to(torch.int32), values.view(torch.int32)]).cpu().numpy()
    return Sparse(both[0], both[1].view(np.float32))
