"""Find the dataset behind a sharded loader, and hash some of its samples for the other ranks."""

import fcntl
import multiprocessing
import os
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import xxhash

from hpc_dl.checkpoint.rehearsal.batches import digest_of

_SAMPLES = 16
_SECONDS = 60.0
#: How deeply the objects of a sample, or the wrappers of a sampler, are searched.
_DEPTH = 5
#: The attributes in which samplers keep the one that they wrap, and the number of their shards.
_INNER = ("sampler", "batch_sampler", "_sampler", "_source")
_SHARDS = ("num_replicas", "num_processes")
_LOADERS = ("hpc_dl.torch.loading", "hpc_dl.torch.preparing")


def is_sharded(iterator: Any) -> bool:
    """Return whether the iterator of a torch ``DataLoader`` reads one of several shards."""
    own = getattr(sys.modules.get("hpc_dl.data.sampling.sampler"), "ShardedSampler", ())
    sampler = getattr(iterator, "_index_sampler", None)
    for _ in range(_DEPTH):
        if isinstance(sampler, own):
            return bool(sampler.size > 1)
        if any(getattr(sampler, name, None) not in (None, 1) for name in _SHARDS):
            return True
        inner = (getattr(sampler, name, None) for name in _INNER)
        sampler = next((x for x in inner if x is not None), None)
    return False


def is_divided(iterator: Any) -> bool:
    """Return whether an iterator reads shares of the batches that one process would train on."""
    divides = getattr(getattr(iterator, "_dataset", None), "divides_batches", None) is True
    return divides and bool(sys.modules["torch"].is_grad_enabled())


def dataset_of(iterator: Any) -> Any:
    """Return the script's dataset, which our loaders wrap."""
    dataset = iterator._dataset
    is_wrapper = type(dataset).__module__.startswith(_LOADERS)
    return dataset.dataset if is_wrapper else dataset


def hash_samples(dataset: Any, report: Callable[[str], None]) -> None:
    """Report a hash of the same samples on every rank, unless they cannot be read or vary.

    A forked process reads them, as a loader's worker would, so the dataset keeps its state.
    """

    def run() -> None:
        with suppress(Exception):  # A dataset may fail in any way, as one on a GPU does here.
            _reopen_files()
            sys.modules["torch"].set_num_threads(1)
            digest = _hash(dataset)
            if digest and digest == _hash(dataset):
                report(digest)

    if multiprocessing.current_process().daemon:  # A loader's worker may have no children.
        return
    process = multiprocessing.get_context("fork").Process(target=run, daemon=True)
    process.start()
    process.join(_SECONDS)
    process.kill()
    process.join()


def _reopen_files() -> None:
    """Give a forked process its own positions in the readable files, which it would share."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        path = f"/proc/self/fd/{descriptor}"
        if descriptor in (1, 2) or not os.path.isfile(path):
            continue
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        if flags & os.O_ACCMODE != os.O_WRONLY:
            own = os.open(path, flags)
            os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(own, descriptor)
            os.close(own)


def _hash(dataset: Any) -> str:
    random.seed(0)
    np.random.seed(0)
    sys.modules["torch"].default_generator.manual_seed(0)
    indices = np.linspace(0, len(dataset) - 1, _SAMPLES).astype(int).tolist()
    digests = [digest_of(x) for index in indices for x in _contents(dataset[index], _DEPTH)]
    return str(xxhash.xxh3_64_hexdigest(" ".join(digests).encode())) if any(digests) else ""


def _contents(sample: Any, depth: int) -> Iterator[object]:
    """Yield the arrays and plain values of a sample, which may be an image or a graph."""
    if hasattr(type(sample), "__array_interface__") and not isinstance(sample, np.generic):
        yield np.asarray(sample)
    elif hasattr(type(sample), "dtype") or not depth:
        yield sample
    elif isinstance(sample, Mapping):
        for key in sorted(sample, key=str):
            yield from _contents(sample[key], depth - 1)
    elif isinstance(sample, list | tuple):
        for item in sample:
            yield from _contents(item, depth - 1)
    elif hasattr(sample, "__dict__") and not isinstance(sample, type):
        yield from _contents(vars(sample), depth - 1)
    else:
        yield sample
