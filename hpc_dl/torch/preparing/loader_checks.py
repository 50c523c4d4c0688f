"""Check that ``prepare`` can divide a loader, and that all ranks have the same data in it."""

from collections.abc import Iterator, Sized
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils import data

from hpc_dl import world
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.data.sampling.sampler import Batches, ShardedSampler
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.draws import plain

#: The number of rows of a tensor, and of values in each, that the ranks compare.
_COMPARED = 32
_ITERATION = ("__iter__", "_get_iterator")


def check_divisible(loader: data.DataLoader[Any]) -> None:
    """Raise ``OptionError`` unless the loader forms batches from the keys of a whole dataset."""
    kind = type(loader)
    samplers = (loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None))
    if isinstance(loader.dataset, data.IterableDataset):
        problem = "it reads an IterableDataset. Let the stream shard itself, and use hvd.DataLoader"
    elif loader.batch_sampler is None:
        problem = "it has batch_size=None. Pass batch_size or batch_sampler, or use hvd.DataLoader"
    elif any(isinstance(x, data.DistributedSampler | ShardedSampler | Batches) for x in samplers):
        problem = (
            "its sampler shards the data already. Pass shuffle=True instead of that sampler, with "
            "the batch size of all ranks together"
        )
    elif any(getattr(kind, x) is not getattr(data.DataLoader, x) for x in _ITERATION):
        problem = (
            f"{kind.__name__} iterates in its own way. Pass its dataset and collate_fn to "
            "torch.utils.data.DataLoader"
        )
    elif world.current().group.is_elastic:
        problem = "the ranks of an elastic job change. Use hvd.DataLoader with global_batch=True"
    else:
        return
    raise OptionError(f"prepare() cannot divide this loader, because {problem}")


def check_same_data(loader: data.DataLoader[Any]) -> None:
    """Raise ``OptionError`` on all ranks if a key means different samples to them. Collective."""
    if world.size() == 1:
        return
    own = [np.array([loader.batch_size or 0, loader.drop_last]), *_describe(loader.dataset)]
    first = world.broadcast_object(own, name="hvd.prepare.data")
    is_same = len(own) == len(first) and all(map(_are_alike, own, first))
    group = world.current().group
    with group.operation("prepare", "data"):
        (rank,) = max_over_ranks(group.comm, np.array([0 if is_same else world.rank()], np.int64))
    if rank:
        raise OptionError(
            "the loader's dataset, its split or its batch size differs between ranks 0 and "
            f"{rank}, so they could train on each other's validation data. Give all ranks the "
            "whole dataset, and seed any random split, as in random_split(data, lengths, "
            "torch.Generator().manual_seed(0)) or train_test_split(..., random_state=0)"
        )


def _describe(dataset: object) -> Iterator[np.ndarray]:
    """Yield lengths, hashes of indices and a few values, without running the script's code."""
    if isinstance(dataset, Sized):
        yield np.array(len(dataset))
    if isinstance(dataset, data.Subset):
        yield np.array(xxhash.xxh3_64_intdigest(repr(plain(dataset.indices)).encode()))
        yield from _describe(dataset.dataset)
    elif isinstance(dataset, data.ConcatDataset):
        for part in dataset.datasets:
            yield from _describe(part)
    elif isinstance(dataset, data.TensorDataset):
        for tensor in dataset.tensors:
            yield from _describe(tensor)
    elif type(dataset) is torch.Tensor and dataset.layout is torch.strided and dataset.numel():
        rows = dataset.detach()[:: -(-len(dataset) // _COMPARED)]
        values = rows.reshape(len(rows), -1)
        values = values[:, :: -(-values.shape[1] // _COMPARED)].cpu()
        yield (values.abs() if values.is_complex() else values).double().numpy()


def _are_alike(own: np.ndarray, first: np.ndarray) -> bool:
    if own.shape != first.shape or own.dtype.kind != "f":
        return np.array_equal(own, first)
    # Features that each rank has computed itself may differ by rounding.
    scale = np.abs(first[np.isfinite(first)]).max(initial=0)
    return np.allclose(own, first, rtol=0, atol=scale / 100, equal_nan=True)
