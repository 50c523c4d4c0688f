"""The batches of a map-style dataset: torch's sampling arguments, on a `ShardedSampler`."""

import weakref
from collections.abc import Callable, Generator, Iterator, Mapping, Sized
from typing import Any

import numpy as np
import torch
from torch.utils import data

from hpc_dl import world
from hpc_dl.data.sampling.order import check_shard
from hpc_dl.data.sampling.sampler import Batches, ShardedSampler
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.ranks import default_seed, gather, with_ranks
from hpc_dl.torch.loading.workers import derive_seed, seeded, torch_loader

#: The seed of a batch, and the keys of its samples in the dataset.
Task = tuple[bytes, list[Any]]


class IndexedBatches:
    """Shards what a loader's sampler draws, and reads each batch under a seed of its own.

    Args:
        loader: Holds the script's arguments, as torch has checked and completed them.
        options: Further arguments of ``ShardedSampler``.
    """

    def __init__(self, loader: data.DataLoader[Any], options: Mapping[str, Any]):
        self._is_batched = loader.batch_sampler is not None
        self._length = _length_of(loader.dataset)
        self._custom: Any = None
        """A sampler whose order is not ours. ``position`` then shards the places in its output."""
        self._custom_yields_batches = False
        self._has_default_seed = False
        self._has_default_ranks = False
        self._idle: data.DataLoader[Any] | None = None
        """The loader that keeps the persistent workers, while no pass uses it."""

        given: Any = loader.batch_sampler if self._is_batched else loader.sampler
        batch_size = 1
        drop_last = False
        if self._is_batched and type(given) is data.BatchSampler:
            batch_size = given.batch_size
            drop_last = given.drop_last
            given = given.sampler
        elif isinstance(given, Batches):
            given = given._sampler
        else:
            self._custom_yields_batches = self._is_batched

        if isinstance(given, ShardedSampler):
            is_same_size = batch_size in (1, given.batch_size)
            if options or not is_same_size or not (self._is_batched or given.batch_size == 1):
                raise OptionError(
                    f"the ShardedSampler already decides {', '.join(options) or 'batch_size'}; "
                    "omit the sampler, or pass that only to it"
                )
            self._custom_yields_batches = False
            self.position = given
            remainder = given._division.remainder
        else:
            options = self._options_for(given, loader, options)
            remainder = options.pop("remainder", "pad")
            if options.get("budget") is None or batch_size != 1:
                options["batch_size"] = batch_size
            check_shard("DataLoader", 0, options["rank"], options["size"], remainder)
            # The sampler would warn of "uneven", which is how a loader is meant to evaluate.
            self.position = ShardedSampler(remainder="pad", **options)
        self.position._set_remainder(remainder, drop_last)
        self._check(loader)

    @property
    def is_shuffled(self) -> bool:
        """Whether the epochs may differ in their order."""
        return self._custom is not None or self.position._order.shuffle

    def _options_for(
        self, given: Any, loader: data.DataLoader[Any], explicit: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return the arguments of the ``ShardedSampler`` that replaces one of torch's samplers."""
        options: dict[str, Any] = {"shuffle": "weights" in explicit}
        kind = type(given)  # A subclass may draw in any other way.
        if kind is data.SequentialSampler:
            options.update(samples=len(given))
        elif kind is data.RandomSampler and _draws_distinct_samples(given):
            options.update(samples=len(given.data_source), draws=len(given), shuffle=True)
        elif kind is data.WeightedRandomSampler:
            options.update(samples=len(given.weights), draws=len(given), shuffle=True)
            options.update(weights=given.weights.cpu().numpy(), replacement=given.replacement)
        elif kind is data.DistributedSampler:
            options.update(samples=len(given.dataset), shuffle=given.shuffle, seed=given.seed)
            options.update(rank=given.rank, size=given.num_replicas)
            options.update(remainder="drop" if given.drop_last else "pad")
        else:
            self._custom = given

        conflicts: set[str] = set()
        if self._custom is not None:
            conflicts |= {"weights", "costs", "blocks"}
        if self._custom_yields_batches or not self._is_batched:
            conflicts |= {"global_batch", "balance", "costs"}
        if found := sorted(conflicts & explicit.keys()):
            raise OptionError(
                f"{found[0]}= needs a loader that forms the batches itself; pass batch_size, and "
                "no sampler of your own"
            )
        self._has_default_ranks = "rank" not in options and "rank" not in explicit
        options = with_ranks({**options, **explicit})
        if "seed" not in options:
            self._has_default_seed = True
            generator = next(_generators_of(given), loader.generator) or torch.default_generator
            options["seed"] = default_seed(generator.initial_seed(), options["size"])
        if self._custom is not None:
            options["samples"] = len(self._draw(options["seed"], 0))
        return options

    def _draw(self, seed: int, epoch: int) -> list[Any]:
        """Return what the custom sampler yields in an epoch, under a seed that the ranks share."""
        if not isinstance(self._custom, Sized):
            raise OptionError(
                f"the {type(self._custom).__name__} has no __len__, so its epochs cannot be "
                "sharded; add one, or pass shuffle=True instead of the sampler"
            )
        custom: Any = self._custom
        with seeded(derive_seed(int(seed), int(epoch)), *_generators_of(custom)):
            for sampler in _layers_of(custom):
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            return [_plain(key) for key in custom]

    def _custom_order(self, epoch: int) -> list[Any]:
        order = self.position._order
        keys = self._draw(order.seed, epoch)
        if len(keys) != order.samples:
            raise OptionError(
                f"the {type(self._custom).__name__} yields {len(keys)} items in epoch {epoch}, but "
                f"{order.samples} in epoch 0. Make the epochs equally long, or form batches by "
                "size with costs= and budget= instead"
            )
        return keys

    def _check(self, loader: data.DataLoader[Any]) -> None:
        """Check that all ranks shard the same epoch, and that a resumed run could repeat it."""
        order = self.position._order
        division = self.position._division
        own = {"len(dataset)": self._length, **order.identity, "draws": order.length}
        own.update(batch_size=self.position.batch_size, drop_last=division.drops_last)
        own.update(remainder=division.remainder)
        if isinstance(loader.dataset, data.Subset):  # a shard, or a split with the rank's own seed
            indices = _plain(loader.dataset.indices)
            own["the hash of the Subset's indices"] = derive_seed(indices).hex()[:16]
        if self._custom is not None:
            name = type(self._custom).__name__
            first, _, again = (derive_seed(self._custom_order(epoch)) for epoch in (0, 1, 0))
            if first != again:
                raise OptionError(
                    f"the {name} does not repeat its order for the same seed, so it cannot resume. "
                    "Let it shuffle a copy of its indices, with the global random numbers of "
                    "torch, NumPy or random, or with a seed from set_epoch()"
                )
            own[f"the order of the {name}"] = first.hex()[:16]
        found = gather(own, division.size)
        for rank, theirs in enumerate(found):
            for key, value in theirs.items():
                if value != found[0].get(key):
                    raise OptionError(
                        f"{key} is {value} on rank {rank}, but {found[0].get(key)} on rank 0. "
                        "hvd.DataLoader shards the data itself, so give all ranks the whole "
                        "dataset, the same options, and no sampler that shards. To load data that "
                        "is already this rank's own, pass rank=0, size=1, seed=hvd.rank()"
                    )
        if order.length and not division.shared(order.length):
            raise OptionError(
                f"all {order.length} samples would be dropped, because a step of {division.size} "
                f"ranks takes {division.per_step}; omit drop_last=True and remainder='drop'"
            )

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved position, and with its seed unless the script has passed one."""
        if self._has_default_seed:
            self.position._set_seed(state["seed"])
        self.position.load_state_dict(state)

    def tasks(self) -> Iterator[Task]:
        """Yield the seed and the keys of this rank's remaining batches."""
        sampler = self.position
        division = sampler._division
        epoch = int(sampler._position.epoch)
        place = int(sampler._next_span().start)
        custom = None if self._custom is None else self._custom_order(epoch)
        for indices in sampler.batches:
            # The place tells apart the batches that repeat a sample. A budget's steps differ in
            # length, so there the indices alone identify the batch.
            batch = indices if division.has_budget else place
            seed = derive_seed(int(sampler._order.seed), epoch, int(division.rank), batch)
            place += int(division.per_step)
            keys: list[Any] = indices if custom is None else [custom[index] for index in indices]
            yield seed, keys[0] if self._custom_yields_batches else keys

    def _follow_job(self) -> None:
        """Shard over the current ranks of an elastic job, unless a ``Checkpointer`` sees to it."""
        sampler = self.position
        if not self._has_default_ranks or sampler._members or not world.is_initialized():
            return
        if (sampler._division.rank, sampler.size) != (world.rank(), world.size()):
            sampler._set_ranks(world.rank(), range(world.size()))
            sampler._segment = sampler._assigned(sampler._segment, sampler._position.consumed)

    def read(self, loader: data.DataLoader[Any]) -> Generator[Any, None, None]:
        """Yield and count the remaining batches of the epoch."""
        sampler = self.position
        if (length := _length_of(loader.dataset)) != self._length:
            raise OptionError(
                f"len(dataset) has changed from {self._length} to {length}, but the loader's "
                "epochs have a fixed length; create a new loader"
            )
        self._follow_job()
        workers = self._idle
        self._idle = None
        if workers is None:
            workers = torch_loader(
                loader,
                _SeededDataset(loader.dataset, loader.collate_fn, self._is_batched),
                derive_seed(sampler._order.seed, sampler._position.epoch, sampler._division.rank),
                sampler=_Tasks(self, loader.batch_size),
                persistent_workers=loader.persistent_workers,
            )
        try:
            yield from sampler._count(workers, explains=False)
        finally:
            if loader.persistent_workers:
                self._idle = workers


class _Tasks(data.BatchSampler):
    """The tasks for the workers. The step clock reads the size of a ``BatchSampler``'s batches."""

    def __init__(self, source: IndexedBatches, batch_size: int | None):
        # A reference cycle would keep persistent workers alive until the garbage collector runs.
        self._source = weakref.proxy(source)
        sampler = source.position
        self.batch_size = sampler.own_batch_size if batch_size and sampler._costs is None else 0

    def __iter__(self) -> Iterator[Any]:
        return IndexedBatches.tasks(self._source)


class _SeededDataset(data.Dataset[Any]):
    """Reads and collates a batch under the seed that arrives with its keys."""

    def __init__(self, dataset: Any, collate: Callable[[Any], Any], is_batched: bool):
        self.dataset = dataset
        self._collate = collate
        self._is_batched = is_batched

    def __getitem__(self, task: Task) -> Any:
        seed, keys = task
        with seeded(seed):
            if not self._is_batched:
                return self._collate(self.dataset[keys[0]])
            if getattr(self.dataset, "__getitems__", None):
                return self._collate(self.dataset.__getitems__(keys))
            return self._collate([self.dataset[key] for key in keys])


def _length_of(dataset: object) -> int | None:
    return len(dataset) if isinstance(dataset, Sized) else None


def _draws_distinct_samples(sampler: data.RandomSampler) -> bool:
    return not sampler.replacement and len(sampler) <= len(sampler.data_source)


def _layers_of(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps, as a ``BatchSampler`` does."""
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "sampler", None)


def _generators_of(sampler: Any) -> Iterator[torch.Generator]:
    for layer in _layers_of(sampler):
        if isinstance(getattr(layer, "generator", None), torch.Generator):
            yield layer.generator


def _plain(key: Any) -> Any:
    """Copy a sampler's item into Python's types, whose ``repr`` is complete."""
    if isinstance(key, torch.Tensor | np.ndarray | np.generic):
        return key.tolist()
    return [_plain(x) for x in key] if isinstance(key, list) else key
