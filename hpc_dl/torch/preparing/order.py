"""The batches that a script's own sampler draws on rank 0, for all ranks."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils import data

from hpc_dl import world
from hpc_dl.torch.loading.draws import plain

#: The keys of one batch in the dataset.
type Keys = Sequence[Any] | torch.Tensor


def whole_batches(batch_sampler: Any) -> Iterator[Keys]:
    """Yield the keys of each batch. Collective.

    Only rank 0 draws from the script's generators, and at the moments at which torch's loader does.
    """
    sampler = batch_sampler.sampler if type(batch_sampler) is data.BatchSampler else None
    order: range | torch.Tensor
    if type(sampler) is data.SequentialSampler:
        order = range(len(sampler))
    elif _is_plain_shuffle(sampler):
        order = _permutation(len(sampler))  # type: ignore[arg-type]
    else:
        yield from _broadcast_batches(batch_sampler)
        return
    # Slicing spares each rank a Python loop over the other ranks' samples.
    size = batch_sampler.batch_size
    for start in range(0, len(batch_sampler) * size, size):
        yield order[start : start + size]


def _is_plain_shuffle(sampler: object) -> bool:
    """Return whether a sampler is that of ``shuffle=True``, whose order follows from one seed."""
    if type(sampler) is not data.RandomSampler or sampler.generator is not None:
        return False
    return not sampler.replacement and len(sampler) == len(sampler.data_source)


def _permutation(samples: int) -> torch.Tensor:
    """Draw the order of torch's ``RandomSampler``."""
    seed = int(torch.empty((), dtype=torch.int64).random_()) if world.rank() == 0 else None
    seed = world.broadcast_object(seed, name="hvd.prepare.seed")
    return torch.randperm(samples, generator=torch.Generator().manual_seed(seed), device="cpu")


def _broadcast_batches(batch_sampler: Any) -> Iterator[Keys]:
    """Send the batches one by one, since a sampler may adapt to the steps in between."""
    name = "hvd.prepare.batch"
    if world.rank() == 0:
        for batch in batch_sampler:
            yield world.broadcast_object([plain(key) for key in batch], name=name)
        world.broadcast_object(None, name=name)
    else:
        while (keys := world.broadcast_object(name=name)) is not None:
            yield keys
