"""The batches of an ``IterableDataset``, which shards itself, and the position within them."""

import logging
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils import data

from hpc_dl import world
from hpc_dl.core.loaded_batches import FailedBatch, NotedBatch
from hpc_dl.core.omissions import warn_of_omission
from hpc_dl.core.samplers import SamplerUse, register_sampler
from hpc_dl.core.skip_list import CountedBatch, SkipList, Span
from hpc_dl.data.sampling.state import Position
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.loading.batch_backup import back_up
from hpc_dl.torch.loading.ranks import default_seed, gather, is_shared, warn, with_ranks
from hpc_dl.torch.loading.seeds import BatchSeeds, derive_seed
from hpc_dl.torch.loading.stream_reader import (
    HAS_CHANGED,
    Progress,
    StreamReader,
    digest_of,
    has_state,
)
from hpc_dl.torch.loading.workers import torch_loader
from hpc_dl.world.group import as_elastic

log = logging.getLogger("hpc_dl")

#: The most errors that are read ahead in search of a batch, since a stream may fail forever.
_MOST_ERRORS = 100


class _Cursor(NamedTuple):
    """The position of a rank in its stream."""

    epoch: int
    workers: Mapping[int, Progress]
    turn: int = 0
    """The worker that delivers the next batch."""
    at_epoch_end: bool | None = None

    def after(self, item: NotedBatch) -> "_Cursor":
        """Return the position after a batch."""
        note = item.note
        return _Cursor(self.epoch, {**self.workers, note.worker: note.progress}, note.worker + 1)


class _Ahead:
    """The items that have been read and not yielded yet: batches, and the errors between them.

    Args:
        shares_memory: Whether a batch may be a buffer that the stream refills for the next one.
    """

    def __init__(self, items: Iterator[NotedBatch], shares_memory: bool):
        self._rest = items
        self._shares_memory = shares_memory
        self.items = deque[NotedBatch]()

    @property
    def batches(self) -> list[NotedBatch]:
        """The items that are no errors."""
        return [item for item in self.items if not isinstance(item.batch, FailedBatch)]

    def fill(self, batches: int) -> int:
        """Read up to a number of batches ahead, and return how many the stream may have."""
        while (found := len(self.batches)) < batches and len(self.items) - found < _MOST_ERRORS:
            if (item := self._read()) is None:
                return found
            self.items.append(item)
        return batches

    def _read(self) -> NotedBatch | None:
        """Return the stream's next item, without losing the contents of the earlier ones."""
        if not self._shares_memory:
            return next(self._rest, None)
        backups = [(back_up(held.batch), held.note) for held in self.items]
        item = next(self._rest, None)
        self.items = deque(NotedBatch(restore(), note) for restore, note in backups)
        return item


class StreamBatches:
    """Reads and counts the batches of a stream. It keeps its position as a `ShardedSampler` does.

    Args:
        loader: Holds the script's arguments, as torch has checked and completed them.
        options: The loader's ``seed``, ``remainder``, ``rank``, ``size`` and ``skip_ahead``.
    """

    is_random = True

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
        remainder = options.pop("remainder", None)
        skips_ahead = options.pop("skip_ahead", False)
        if options:
            raise OptionError(f"{min(options)}= does not apply to an IterableDataset; omit it")
        if remainder not in (None, "drop", "uneven"):
            raise OptionError.unknown("remainder of a stream", remainder, ("drop", "uneven"))
        if remainder == "drop" and self.size > 1 and not is_shared(self.size):
            warn(
                f"remainder='drop' is ignored for an IterableDataset with size={self.size}, "
                "because it is unknown which ranks of the job read it. Make its shards equally "
                "long",
                kind="remainder",
            )
        if loader.persistent_workers and self._rank == 0:
            log.warning(
                "persistent_workers=True is ignored for an IterableDataset, because a resumed run "
                "would lack what the workers have kept from earlier epochs"
            )
        traits = ("stream", _length_of(loader.dataset)) if seed is None else None
        self._seeds = BatchSeeds(loader.dataset, traits)
        if seed is None:
            generator = loader.generator or torch.default_generator
            seed = default_seed(generator.initial_seed(), self.size)
        self._seed = int(seed)
        self._ends_together = remainder != "uneven" and is_shared(self.size)
        self._batch_size = loader.batch_size
        self._workers = max(1, loader.num_workers)
        self._uses_state = has_state(loader.dataset) and not skips_ahead
        self._now = _Cursor(0, {})
        self._counted = 0
        self._is_saved = False
        self._has_compared_ranks = False
        self._has_changed = False
        """Whether a worker has skipped other batches than the saved run had read."""
        self._unfinished: tuple[int, tuple[str, ...]] | None = None
        """The last epoch that was begun and not read to its end, with its first batches' hashes."""
        self._skip_list: SkipList | None = None
        self._name = ""
        register_sampler(self)

    # --- reading --------------------------------------------------------------------------

    def read(self, loader: data.DataLoader[Any], trains: bool) -> Generator[Any, None, None]:
        epoch = self.epoch
        key = self._seeds.key(self._seed, epoch, self._rank)
        reader = StreamReader(
            loader, key, dict(self._now.workers), self._now.turn, self._uses_state
        )
        # Reading one batch ahead tells whether the current one is the epoch's last.
        ahead = _Ahead(
            self._batches_of(torch_loader(loader, reader, derive_seed(*key))),
            shares_memory=not loader.num_workers and loader.collate_fn is not data.default_collate,
        )
        has_batch = ahead.fill(2) > 0
        self._check_beginning(ahead, trains)
        has_batch = self._all_have(has_batch)
        # The errors at the end of this rank's stream are raised, even though no batch follows.
        while ahead.items and (has_batch or not ahead.batches):
            if isinstance(ahead.items[0].batch, FailedBatch):
                item = ahead.items.popleft()
                yield item.batch
                self._now = self._now.after(item)
                yield item.batch
                ahead.fill(1)
                continue
            has_batch = self._all_have(ahead.fill(2) > 1)
            item = ahead.items.popleft()
            done = self.position.consumed
            self._now = self._now.after(item)
            self._counted += 1
            if self._skip_list is not None:
                span = Span(self._name, epoch, done, done + 1)
                if self._skip_list.drops(span):
                    continue
                self._skip_list.counted.append(CountedBatch(span))
            if not has_batch:
                self._unfinished = None
            self._now = self._now._replace(at_epoch_end=not has_batch)
            try:
                yield item.batch
            finally:
                self._now = self._now._replace(at_epoch_end=None)
        self.end_epoch(epoch)

    def _batches_of(self, workers: Iterable[NotedBatch | str]) -> Iterator[NotedBatch]:
        """Yield the workers' batches, and take note of what else they report."""
        for item in workers:
            if isinstance(item, str):
                self._has_changed |= item == HAS_CHANGED
                continue
            if item.note.has_drawn and not self._seeds.has_drawn:
                self._seeds.note_draw(self._seed, self._rank, "stream")
            yield item

    def _all_have(self, has_batch: bool) -> bool:
        """Return whether every rank has another batch, and warn if any stream has changed."""
        flags = np.array([has_batch, not self._has_changed], np.int64)  # They stay on the host.
        self._has_changed = False
        if self._ends_together:
            group = world.current().group
            signature = world.CallSignature("DataLoader", "next batch")
            group.run(signature, lambda: group.comm.allreduce(flags, world.Min))
        if not flags[1]:
            message = (
                f"the IterableDataset yields other samples in epoch {self.epoch} than before the "
                "checkpoint, so skipping ahead repeats some and loses others. Tell it the epoch "
                "from your loop, as with set_epoch(), and seed its shuffling with that"
            )
            # Without the collective, only this rank knows.
            warn_of_omission("stream", message, self._rank if self._ends_together else 0)
        return bool(flags[0])

    def _check_beginning(self, ahead: _Ahead, trains: bool) -> None:
        """Warn if the first batches are those of another rank, worker or epoch."""
        is_at_start = not self._now.workers
        if self._has_compared_ranks and not is_at_start:
            return
        digests = tuple(digest_of(item.batch) for item in ahead.batches)
        if not self._has_compared_ranks:
            self._has_compared_ranks = True
            self._warn_of_duplicates(ahead, digests)
        if is_at_start:
            if trains and all(digests) and self._unfinished == (self.epoch - 1, digests):
                warn(
                    "each epoch begins with the same batches of the IterableDataset and ends "
                    "early, so the rest is never trained on. Tell the stream the epoch, or take "
                    "all steps from one iterator, loader.endless()",
                    kind="data",
                )
            self._unfinished = (self.epoch, digests) if digests else None

    def _warn_of_duplicates(self, ahead: _Ahead, digests: tuple[str, ...]) -> None:
        found = gather((bool(ahead.items), digests), self.size)
        has_items = [has_any for has_any, _ in found]
        if self._ends_together and not self._now.workers and len(set(has_items)) > 1:
            raise OptionError(
                f"the IterableDataset yields no batch on rank {has_items.index(False)}, so no rank "
                "could train. Split it into at least one shard per rank, or pass "
                "remainder='uneven' to evaluate"
            )
        known = [x for _, x in found if x and all(x)]
        if len(set(known)) < len(known):
            who = "ranks"
            share = "hvd.rank() and hvd.size()"
        elif digests in known and len(set(digests)) < len({x.note.worker for x in ahead.batches}):
            who = "workers"
            share = "torch.utils.data.get_worker_info()"
        else:
            return
        message = (
            f"several {who} get the same batches from the IterableDataset. A stream has to shard "
            f"itself: select its share by {share}"
        )
        warn_of_omission("shard", message, self._rank)

    # --- the position ---------------------------------------------------------------------

    @property
    def epoch(self) -> int:
        return self._now.epoch

    @property
    def at_epoch_end(self) -> bool | None:
        return self._now.at_epoch_end

    @property
    def position(self) -> Position:
        return Position(self.epoch, sum(x.batches for x in self._now.workers.values()))

    def bookmark(self) -> Callable[[], None]:
        cursor = self._now
        counted = self._counted
        reported = [] if self._skip_list is None else list(self._skip_list.counted)

        def go_back() -> None:
            self._now = cursor
            self._counted = counted
            if self._skip_list is not None:
                self._skip_list.replace_counted(self._name, reported)

        return go_back

    def restart(self, epoch: int) -> None:
        self._now = _Cursor(epoch, {})

    def end_epoch(self, epoch: int) -> None:
        if epoch == self.epoch:
            self.restart(epoch + 1)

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
        workers = (self._now.workers.get(n, Progress()) for n in range(self._workers))
        return {
            "epoch": self.epoch,
            "seed": self._seed,
            **self._seeds.state_dict(),
            "layout": self._layout,
            "turn": self._now.turn,
            "workers": [dict(vars(progress)) for progress in workers],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        workers = {n: Progress(**x) for n, x in enumerate(state["workers"]) if x["batches"]}
        self._seed = state["seed"]
        self._seeds.load_state_dict(state)
        self._now = _Cursor(state["epoch"], workers, state["turn"])
        if workers and state["layout"] != self._layout:
            self.restart(self.epoch)
            message = (
                f"the position in the IterableDataset was saved with {state['layout']}, but this "
                f"run has {self._layout}, so epoch {self.epoch} starts again from its first batch. "
                "To continue it, resume with the former values"
            )
            warn_of_omission("position", message, self._rank)
        elif workers and self._rank == 0:
            how = "skipping ahead, which reads them again"
            if self._uses_state and all(x.state is not None for x in workers.values()):
                how = "its load_state_dict()"
            done = self.position.consumed
            log.info("the IterableDataset resumes after %d batches by %s", done, how)


def _length_of(stream: Any) -> int | None:
    try:
        return len(stream)
    except Exception:  # Streams of unknown length raise all kinds of errors.
        return None
