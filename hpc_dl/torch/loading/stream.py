"""The batches of an ``IterableDataset``, which shards itself, and the position within them."""

import copy
import hashlib
import io
import logging
import pickle
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from itertools import count, islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils import data

from hpc_dl import world
from hpc_dl.core.omissions import warn_of_omission
from hpc_dl.core.samplers import SamplerUse, register_sampler
from hpc_dl.core.skip_list import CountedBatch, SkipList, Span
from hpc_dl.data.sampling.state import Position
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.loading.ranks import default_seed, gather, is_shared, with_ranks
from hpc_dl.torch.loading.workers import derive_seed, seeded, torch_loader
from hpc_dl.world.group import as_elastic

log = logging.getLogger("hpc_dl")


class _Progress(NamedTuple):
    """How far one worker has read its copy of the stream."""

    batches: int = 0
    has_ended: bool = False
    state: Any = None


class _Cursor(NamedTuple):
    """The position of a rank in its stream."""

    epoch: int
    workers: Mapping[int, _Progress]
    turn: int = 0
    """The worker that delivers the next batch."""
    at_epoch_end: bool | None = None


class StreamBatches:
    """Reads and counts the batches of a stream. It keeps its position as a `ShardedSampler` does.

    Args:
        loader: Holds the script's arguments, as torch has checked and completed them.
        options: The loader's ``seed``, ``remainder``, ``rank`` and ``size``.
    """

    is_shuffled = True

    def __init__(self, loader: data.DataLoader[Any], options: Mapping[str, Any]):
        if isinstance(loader.dataset, data.IterDataPipe):
            raise UnsupportedError("an IterDataPipe needs torch's DataLoader, which shards it")
        if world.is_initialized() and as_elastic(world.current().comm) is not None:
            raise UnsupportedError(
                "an elastic job cannot redistribute an IterableDataset; use a map-style dataset, "
                "or start the job without --elastic"
            )
        options = with_ranks(options)
        self._rank: int = options.pop("rank")
        self.size: int = options.pop("size")
        seed = options.pop("seed", None)
        remainder = options.pop("remainder", "drop")
        if options:
            raise OptionError(f"{min(options)}= does not apply to an IterableDataset; omit it")
        if remainder not in ("drop", "uneven"):
            raise OptionError.unknown("remainder of a stream", remainder, ("drop", "uneven"))
        if seed is None:
            generator = loader.generator or torch.default_generator
            seed = default_seed(generator.initial_seed(), self.size)
        if loader.persistent_workers and self._rank == 0:
            log.warning(
                "persistent_workers=True is ignored for an IterableDataset, because a resumed run "
                "would lack what the workers have kept from earlier epochs"
            )
        self._seed = int(seed)
        self._ends_together = remainder == "drop" and is_shared(self.size)
        self._batch_size = loader.batch_size
        self._workers = max(1, loader.num_workers)
        self._has_state = _has_state(loader.dataset)
        self._now = _Cursor(0, {})
        self._counted = 0
        self._is_saved = False
        self._has_compared_ranks = False
        self._skip_list: SkipList | None = None
        self._name = ""
        register_sampler(self)

    # --- reading --------------------------------------------------------------------------

    def read(self, loader: data.DataLoader[Any]) -> Generator[Any, None, None]:
        """Yield and count the remaining batches of the epoch."""
        epoch = self.epoch
        key = (self._seed, epoch, int(self._rank))
        workers = torch_loader(loader, _SeededStream(loader, key, self._now), derive_seed(*key))
        items = (item for item in workers if item is not None)
        # Reading one batch ahead tells whether the current one is the epoch's last.
        ahead = list(islice(items, 2))
        if not self._has_compared_ranks:
            self._has_compared_ranks = True
            self._warn_of_duplicates(ahead)
        has_batch = self._all_have(bool(ahead))
        while has_batch:
            worker, progress, batch = ahead.pop(0)
            ahead = ahead or list(islice(items, 1))
            has_batch = self._all_have(bool(ahead))
            done = self._position.consumed
            self._now = _Cursor(epoch, {**self._now.workers, worker: progress}, worker + 1)
            self._counted += 1
            if self._skip_list is not None:
                span = Span(self._name, epoch, done, done + 1)
                if self._skip_list.drops(span):
                    continue
                self._skip_list.counted.append(CountedBatch(span))
            self._now = self._now._replace(at_epoch_end=not has_batch)
            try:
                yield batch
            finally:
                self._now = self._now._replace(at_epoch_end=None)
        self._end_epoch(epoch)

    def _all_have(self, has_batch: bool) -> bool:
        """Return whether every rank has another batch. The flags stay on the host."""
        if not self._ends_together:
            return has_batch
        group = world.current().group

        def reduce() -> bool:
            flag = np.array([has_batch], np.int64)
            group.comm.allreduce(flag, world.Min)
            return bool(flag[0])

        return bool(group.run(world.CallSignature("DataLoader", "next batch"), reduce))

    def _warn_of_duplicates(self, items: list[Any]) -> None:
        digests = tuple(_digest(batch) for _, _, batch in items)
        found = gather(digests, self.size)
        if self._ends_together and not self._now.workers and any(found) and not all(found):
            raise OptionError(
                f"the IterableDataset yields no batch on rank {found.index(())}, so no rank could "
                "train. Split it into at least one shard per rank, or pass remainder='uneven' to "
                "evaluate"
            )
        known = [x for x in found if x and None not in x]
        if len(set(known)) < len(known):
            who = "ranks"
            share = "hvd.rank() and hvd.size()"
        elif digests in known and len(set(digests)) < len({worker for worker, _, _ in items}):
            who = "workers"
            share = "torch.utils.data.get_worker_info()"
        else:
            return
        message = (
            f"several {who} get the same batches from the IterableDataset. A stream has to shard "
            f"itself: select its share by {share}"
        )
        warn_of_omission("shard", message, self._rank)

    # --- the position, with the methods of ShardedSampler ---------------------------------

    @property
    def position(self) -> "StreamBatches":
        return self

    @property
    def epoch(self) -> int:
        return self._now.epoch

    @property
    def at_epoch_end(self) -> bool | None:
        return self._now.at_epoch_end

    @property
    def _position(self) -> Position:
        return Position(self.epoch, sum(x.batches for x in self._now.workers.values()))

    def _bookmark(self) -> Callable[[], None]:
        cursor = self._now
        counted = self._counted
        reported = [] if self._skip_list is None else list(self._skip_list.counted)

        def go_back() -> None:
            self._now = cursor
            self._counted = counted
            if self._skip_list is not None:
                self._skip_list.replace_counted(self._name, reported)

        return go_back

    def _restart(self, epoch: int) -> None:
        self._now = _Cursor(epoch, {})

    def _end_epoch(self, epoch: int) -> None:
        if epoch == self.epoch:
            self._restart(epoch + 1)

    def _use(self) -> SamplerUse:
        batch = (self._batch_size or 1) * self.size
        is_mid_epoch = self.at_epoch_end is False
        return SamplerUse(self._counted, batch, False, is_mid_epoch, self._is_saved, False)

    def use_skip_list(self, skip_list: SkipList, name: str) -> None:
        self._skip_list = skip_list
        self._name = name

    @property
    def _layout(self) -> dict[str, int | None]:
        return {"ranks": self.size, "workers": self._workers, "batch_size": self._batch_size}

    def state_dict(self) -> dict[str, Any]:
        self._is_saved = True
        return {
            "epoch": self.epoch,
            "seed": self._seed,
            "layout": self._layout,
            "turn": self._now.turn,
            "workers": [
                self._now.workers.get(n, _Progress())._asdict() for n in range(self._workers)
            ],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        workers = {n: _Progress(**x) for n, x in enumerate(state["workers"]) if x["batches"]}
        self._seed = state["seed"]
        self._now = _Cursor(state["epoch"], workers, state["turn"])
        if workers and state["layout"] != self._layout:
            self._restart(self.epoch)
            message = (
                f"the position in the IterableDataset was saved with {state['layout']}, but this "
                f"run has {self._layout}, so epoch {self.epoch} starts again from its first batch. "
                "To continue it, resume with the former values"
            )
            warn_of_omission("position", message, self._rank)
        elif workers and self._rank == 0:
            how = "skipping ahead, which reads them again; a state_dict() would avoid that"
            if self._has_state and all(x.state is not None for x in workers.values()):
                how = "its load_state_dict()"
            done = self._position.consumed
            log.info("the IterableDataset resumes after %d batches by %s", done, how)


class _SeededStream(data.IterableDataset[Any]):
    """Yields a worker's batches from a position on, each with the worker and its progress."""

    def __init__(self, loader: data.DataLoader[Any], key: tuple[int, ...], start: _Cursor):
        self.dataset: Any = loader.dataset
        self._collate = loader.collate_fn
        self._batch_size = loader.batch_size
        self._drop_last = loader.drop_last
        self._key = key
        self._start = start

    def __iter__(self) -> Iterator[tuple[int, _Progress, Any] | None]:
        info = data.get_worker_info()
        worker = 0 if info is None else info.id
        start = self._start.workers.get(worker, _Progress())
        if worker < self._start.turn:
            yield None  # torch begins each round with worker 0, so pass the turn on.
        if start.has_ended:
            return
        dataset = self.dataset
        has_state = _has_state(dataset)
        if has_state and info is None:  # As with workers, reading must not move the script's own.
            dataset = copy.deepcopy(dataset)
        first = 0
        with seeded(derive_seed(*self._key, worker)):
            if has_state and start.state is not None:
                dataset.load_state_dict(copy.deepcopy(start.state))
                first = start.batches
            samples = iter(dataset)
        size = self._batch_size or 1
        for number in count(first):
            with seeded(derive_seed(*self._key, worker, number)):
                # islice would call iter() again, which restarts a stream that is its own iterator.
                batch = _take(samples, size)
                has_ended = len(batch) < size
                if not batch or (has_ended and self._drop_last):
                    return
                if number < start.batches:
                    continue
                collated = self._collate(batch if self._batch_size else batch[0])
            state = copy.deepcopy(dataset.state_dict()) if has_state else None
            yield worker, _Progress(number + 1, has_ended, state), collated
            if has_ended:
                return


def _take(samples: Iterator[Any], size: int) -> list[Any]:
    batch: list[Any] = []
    with suppress(StopIteration):
        while len(batch) < size:
            batch.append(next(samples))
    return batch


def _has_state(dataset: object) -> bool:
    return hasattr(dataset, "state_dict") and hasattr(dataset, "load_state_dict")


class _ValuePickler(pickle.Pickler):
    """Pickles tensors by their values, whereas torch includes the addresses of their storages."""

    def persistent_id(self, value: object) -> bytes | None:
        if not isinstance(value, torch.Tensor):
            return None
        return value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes()


def _digest(batch: object) -> bytes | None:
    """Return a hash of a batch's contents, or None if they cannot be serialized."""
    content = io.BytesIO()
    try:
        _ValuePickler(content).dump(batch)
    except (pickle.PicklingError, AttributeError, RuntimeError, TypeError, ValueError):
        return None
    return hashlib.blake2b(content.getbuffer(), digest_size=8).digest()
