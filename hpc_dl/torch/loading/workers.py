"""Seeding of batches, and the torch loader whose workers read them."""

import hashlib
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info


def derive_seed(*keys: object) -> bytes:
    """Hash plain Python values into a seed that is the same in every process."""
    return hashlib.blake2b(repr(keys).encode(), digest_size=24).digest()


@contextmanager
def seeded(seed: bytes, *generators: torch.Generator) -> Iterator[None]:
    """Seed the host's global RNGs and ``generators`` for a block, and then restore their states."""
    if get_worker_info() is not None:  # A worker has no other use for its random numbers.
        _seed(seed, generators)
        yield
        return
    torch_states = [(x, x.get_state()) for x in (torch.default_generator, *generators)]
    numpy_state = np.random.get_state(legacy=False)
    python_state = random.getstate()
    _seed(seed, generators)
    try:
        yield
    finally:
        for generator, state in torch_states:
            generator.set_state(state)
        np.random.set_state(numpy_state)
        random.setstate(python_state)


def _seed(seed: bytes, generators: tuple[torch.Generator, ...]) -> None:
    # torch.manual_seed would also seed the GPUs, whose random numbers belong to the model.
    for generator in (torch.default_generator, *generators):
        generator.manual_seed(int.from_bytes(seed[:8]))
    # All three are Mersenne Twisters, which could draw the same numbers from the same seed.
    np.random.seed(np.frombuffer(seed[8:16], "<u4"))
    random.seed(int.from_bytes(seed[16:]))


def torch_loader(
    settings: DataLoader[Any], batches: Dataset[Any], seed: bytes, **options: Any
) -> DataLoader[Any]:
    """Return a loader with the workers of ``settings``, over a dataset of collated batches."""
    generator = torch.Generator(torch.get_default_device())  # torch draws on that device.
    return DataLoader(
        batches,
        batch_size=None,
        collate_fn=_identity,
        num_workers=settings.num_workers,
        pin_memory=settings.pin_memory,
        pin_memory_device=settings.pin_memory_device,
        timeout=settings.timeout,
        worker_init_fn=partial(_start_worker, settings.worker_init_fn),
        multiprocessing_context=settings.multiprocessing_context,
        prefetch_factor=settings.prefetch_factor if settings.num_workers else None,
        # Without a generator, each start would draw one of the model's random numbers.
        generator=generator.manual_seed(int.from_bytes(seed[:8])),
        **options,
    )


def _identity(batch: object) -> object:
    return batch


def _start_worker(worker_init_fn: Callable[[int], None] | None, worker: int) -> None:
    # Scripts configure their dataset through this frozen record, so it must not show our wrapper.
    info: Any = get_worker_info()
    object.__setattr__(info, "dataset", info.dataset.dataset)
    if worker_init_fn is not None:
        worker_init_fn(worker)
