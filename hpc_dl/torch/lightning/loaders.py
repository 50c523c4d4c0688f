"""Save the position of a Trainer's training loaders, and return to it.

A loader with ``state_dict`` restores itself. Any other starts its epoch again from the random state
that it had then, and skips the batches that are done: by index if possible, or by reading them.
"""

import copy
import itertools
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.parts import generators, part_of
from hpc_dl.checkpoint.parts.generators import savable_generator
from hpc_dl.core.text import plural
from hpc_dl.errors import CheckpointError
from hpc_dl.runs.experiment import how_to_accept
from hpc_dl.torch.lightning.package import is_a
from hpc_dl.training.omissions import RESIZE_REFUSED

State = Mapping[str, Any]


class TrainLoaders:
    """Saves and restores this rank's position in the training data."""

    def __init__(self, trainer: Any, replay: bool, warn: Callable[[str], None]):
        """Follow the loaders of a Trainer.

        Args:
            trainer: The Trainer.
            replay: Read the completed batches of an epoch even if they can be skipped by index.
            warn: Called with each reason why a resumed run may differ.
        """
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._replay = replay
        self._warn = warn
        #: Snapshots from before the loaders' creation, their ``iter()``, and the first batch.
        self._history: dict[str, Any] = {}
        #: Batches that Lightning counts as fetched although it has not read them (``ckpt_path``).
        self._unread = 0
        self._saved: Sequence[State] = ()
        self._rank = 0
        self._resized = False
        self._stale: dict[str, Any] = {}
        self._may_be_exhausted = False

    @property
    def _loaders(self) -> list[Any]:
        loaders: list[Any] = self._loop._combined_loader.flattened
        return loaders

    @property
    def _batch_size(self) -> int | None:
        first = self._loaders[0]
        size = getattr(getattr(first, "batch_sampler", None), "batch_size", None)
        # A loader that restores itself has its own position.
        return size if isinstance(size, int) and not _is_stateful(first) else None

    # --- following the run ----------------------------------------------------------------

    def create(self, original: Callable[[], None]) -> None:
        """Wrap ``setup_data``, in which ``train_dataloader()`` may draw random numbers."""
        if self._loop._combined_loader is None or self._loop._should_reload_train_dl:
            self._history["created"] = {"global": generators().rank_state()}
        original()

    def before_first_iter(self, original: Callable[[], None]) -> None:
        """Wrap the last call that ``setup_data`` makes before it starts iterating."""
        original()
        self._history["iter"] = self._snapshot()

    def start_epoch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap the start of the epoch loop, which iterates again in every epoch but the first."""
        self._warn_of_stale_attributes()
        snapshot, iterator = self._snapshot(), fetcher.combined_loader._iterator
        original(fetcher)
        if fetcher.combined_loader._iterator is not iterator:
            self._history["iter"] = snapshot
        if self._may_be_exhausted and fetcher.done:
            iter(fetcher)
        self._history["fetch"] = {"global": generators().rank_state()}
        self._unread = self._loop.epoch_loop.batch_progress.current.ready

    def advance(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap a training batch: a loader that was restored at its end may yield an empty epoch."""
        may_be_exhausted, self._may_be_exhausted = self._may_be_exhausted, False
        try:
            original(fetcher)
        except StopIteration:
            if not may_be_exhausted or fetcher.fetched:
                raise
            original(iter(fetcher))

    def state(self, within_epoch: bool) -> dict[str, Any]:
        """Return the position between two batches, or between two epochs."""
        fetcher = self._loop._data_fetcher
        validation = self._loop.epoch_loop.val_loop
        stateful = self._loop._combined_loader._state_dicts()
        state = {
            "created": self._history.get("created"),
            "created_in": self._loop._last_train_dl_reload_epoch,
            "now": self._snapshot(),
            "stateful": stateful,
            "validation_workers": _have_workers(
                getattr(validation._combined_loader, "flattened", ())
            ),
        }
        if within_epoch:
            state |= {name: self._history.get(name) for name in ("iter", "fetch")}
            state["read"] = fetcher.fetched - self._unread
            state["batch_size"] = self._batch_size
            if stateful:  # Lightning reads one batch ahead if the length is unknown.
                state["prefetched"] = [{"batch": x} for x in getattr(fetcher, "batches", ())]
        return state

    def _owners(self) -> dict[str, Any]:
        """Return the objects that determine the batches of loaders without ``state_dict``."""
        found: dict[str, Any] = {}
        for number, loader in enumerate(self._loaders):
            if _is_stateful(loader) or isinstance(loader, list | tuple):
                continue
            batches = getattr(loader, "batch_sampler", None)
            parts = {
                "loader": loader,
                "dataset": getattr(loader, "dataset", None),
                "batches": batches,
            }
            for name, owner in (("sampler", loader), ("batches.sampler", batches)):
                parts[name] = sampler = getattr(owner, "sampler", None)
                if is_a(sampler, "DistributedSamplerWrapper"):
                    parts[name] = getattr(sampler, "dataset")._sampler  # noqa: B009
            for name, part in parts.items():
                if hasattr(part, "__dict__") and all(part is not x for x in found.values()):
                    found[f"{number}.{name}"] = part
        return found

    def _own_generators(self) -> dict[str, Any]:
        return {
            f"{path}.{name}": value
            for path, owner in self._owners().items()
            for name, value in vars(owner).items()
            if savable_generator(value) is not None
        }

    def _stateful_owners(self) -> dict[str, Any]:
        # With `set_epoch`, the order is a function of the epoch, and no state is needed.
        owners = self._owners().items()
        return {p: x for p, x in owners if _is_stateful(x) and not hasattr(x, "set_epoch")}

    def _attributes(self) -> dict[str, int]:
        """Return checksums of counters and lists that iterating may change and nothing restores."""
        found = {}
        for path, owner in self._owners().items():
            is_lookup = path.endswith("dataset") and not isinstance(owner, IterableDataset)
            is_managed = _is_stateful(owner) or hasattr(owner, "set_epoch")
            if is_lookup or is_managed or isinstance(owner, DataLoader):
                continue
            for name, value in vars(owner).items():
                is_array = isinstance(value, np.ndarray | torch.Tensor) and value.ndim == 1
                head: Any = value[:16] if is_array or type(value) is list else [value]
                head = head.tolist() if is_array else head
                if type(value) is not str and all(type(item) in (int, str) for item in head):
                    found[f"{type(owner).__name__}.{name}"] = zlib.crc32(ascii(head).encode())
        return found

    def _snapshot(self) -> dict[str, Any]:
        own, owners = self._own_generators(), self._stateful_owners()
        return {
            "global": generators().rank_state(),
            "own": {path: part_of(path, thing).rank_state() for path, thing in own.items()},
            "states": {path: copy.deepcopy(owner.state_dict()) for path, owner in owners.items()},
            "attributes": self._attributes(),
            "workers": _have_workers(self._loaders),
        }

    # --- resuming -------------------------------------------------------------------------

    def load(self, states: Sequence[State], rank: int, resized: bool) -> None:
        """Recreate the loaders that the saved run was using, before any hook sees them.

        Args:
            states: This rank's result of `state`, or those of all ranks if ``resized``.
            rank: This rank's index in ``states``; it may exceed their number.
            resized: Whether the world size has changed.
        """
        self._saved = states
        self._rank = rank
        self._resized = resized
        own = self._own
        epochs = self._loop.epoch_progress.current
        if own and own["created_in"] != self._loop._last_train_dl_reload_epoch:
            self._rewind("created")
            current = epochs.processed, epochs.completed
            epochs.processed = epochs.completed = own["created_in"]
            _stop_workers(self._loop._combined_loader)
            self._loop._combined_loader = None
            self._loop.setup_data()
            epochs.processed, epochs.completed = current
        if any(own.get("validation_workers", ())):
            # Starting persistent workers draws a seed, which must not happen during training.
            validation = self._loop.epoch_loop.val_loop
            self._trainer.validating = True
            validation.setup_data()
            self._trainer.training = True
            loaders = getattr(validation._combined_loader, "flattened", ())
            _start_workers(loaders, own["validation_workers"])

    @property
    def _own(self) -> State:
        return self._saved[self._rank % len(self._saved)] if self._saved else {}

    @property
    def _has_rank_positions(self) -> bool:
        """Whether the state of some loader is a position in its rank's own share of the data."""
        return any(
            _is_stateful(x) and not getattr(x, "_first_rank_suffices", False) for x in self._loaders
        )

    def check_resize(self, saved_size: int) -> None:
        """Check that the loaders can continue an epoch that another world size has begun.

        Raises:
            CheckpointError: They cannot.
        """
        if self._has_rank_positions:
            ranks = plural(saved_size, "rank")
            raise CheckpointError(
                f"{RESIZE_REFUSED}, because the loader's state_dict() is a position in the data of "
                f"one of {ranks}, so this epoch would skip or repeat samples. Resume on {ranks}. "
                f"To continue nevertheless, {how_to_accept(['loader'])}"
            )

    def global_batches(self, saved_size: int) -> tuple[int, int]:
        """Return the saved and the current global batch, up to a common factor."""
        before = self._own.get("batch_size")
        now = self._batch_size
        if not (before and now):
            return saved_size, self._trainer.world_size
        return before * saved_size, now * self._trainer.world_size

    def resume_between_epochs(self) -> None:
        """Put the loaders into their state at the end of the last completed epoch."""
        if self._load_stateful():
            # A loader applies its state to its next iterator, which belongs to the finished epoch.
            for loader in filter(_is_stateful, self._loaders):
                iter(loader)
            self._may_be_exhausted = True
        self._rewind("now")
        self._remember_attributes("now")
        self._warn_of_workers(skipped=False, is_first_epoch=False)

    def resume_within_epoch(self, done: int, is_rebatched: bool) -> None:
        """Make the fetcher continue after ``done`` batches. This changes the global RNG state."""
        fetcher = self._loop._data_fetcher
        combined = self._loop._combined_loader
        loaders = self._loaders
        ahead = getattr(fetcher, "prefetch_batches", 0) if fetcher.length is None else 0
        is_comparable = not (self._resized or is_rebatched)
        read = self._own.get("read", done + ahead) if is_comparable else done + ahead
        if is_comparable:
            self._remember_attributes("iter")
            self._warn_of_stale_attributes()
        _stop_workers(combined)
        restored = (
            [loader for loader in loaders if _is_stateful(loader)] if self._load_stateful() else []
        )
        can_skip = not (self._replay or restored) and len(loaders) == 1 and _has_indices(loaders[0])
        skipped = max(read - 1, 0) if can_skip else 0
        draws = _Draws()
        with _SkippingSampler(loaders[0], skipped, draws):
            _start_workers(loaders, (self._own.get("iter") or {}).get("workers", ()))
            self._rewind("iter")
            _iterate_without_prefetch(fetcher)
            if not ahead:
                self._rewind("fetch")
            count = 0 if len(restored) == len(loaders) else read - skipped
            last = self._read(count, restored, None if skipped else draws)
        if ahead:
            fetcher.batches = self._prefetched() if restored else last
        fetcher.fetched = read
        self._unread = 0
        self._history["iter"], self._history["fetch"] = (
            self._own.get("iter"),
            self._own.get("fetch"),
        )
        if self._own and is_comparable and draws.differ_from(self._own["now"]["global"]):
            self._warn(
                "the sampler or dataset draws from a global random number generator that training "
                "also uses, so the rest of this epoch may have other samples; give it its own "
                "generator, or give the loader state_dict() and load_state_dict()"
            )
        self._rewind("now", states=False)
        self._warn_of_workers(skipped > 0, self._trainer.current_epoch == 0)

    def _read(self, count: int, restored: Sequence[Any], draws: "_Draws | None") -> list[Any]:
        """Drop batches of the loaders that have not restored themselves; return the last one."""
        iterators = self._loop._combined_loader._iterator.iterators
        kept = {
            i: iterators[i] for i, x in enumerate(self._loaders) if any(x is y for y in restored)
        }
        for index in kept:
            iterators[index] = itertools.repeat(None)
        last = []
        for number in range(count):
            try:
                last = [next(self._loop._data_fetcher.iterator)]
            except StopIteration:
                self._warn("the loader has fewer batches than the interrupted epoch had completed")
                last = []
                break
            if draws is not None and number == 0:
                draws.start()
        # Random augmentation of indexed samples has no effect on the batches that follow, but a
        # short loader that starts again within the epoch shuffles again.
        plain = [x for x in self._loaders if not _is_stateful(x)]
        if draws is not None and not all(_has_indices(x) and _lasts(x, count) for x in plain):
            draws.stop()
        for index, iterator in kept.items():
            iterators[index] = iterator
        return last

    def _prefetched(self) -> list[Any]:
        entries = self._own.get("prefetched", ())
        batches = [entry["batch"] for entry in entries if "batch" in entry]
        if batches and not self._resized:
            return batches
        self._warn("the batch that Lightning had read ahead cannot be restored, and is skipped")
        return list(itertools.islice(self._loop._data_fetcher.iterator, 1))

    def _load_stateful(self) -> bool:
        states = self._own.get("stateful")
        if not any(map(_is_stateful, self._loaders)):
            return False
        if not states:
            self._warn(
                "the checkpoint has no state for the loader, which starts from the beginning"
            )
            return False
        if self._resized and self._has_rank_positions:
            self._warn(
                "the loader's state_dict() was saved with another world size, so samples may be "
                "repeated or skipped"
            )
        self._loop._combined_loader._load_state_dicts(states)
        return True

    def _rewind(self, moment: str, states: bool = True) -> None:
        """Load one of the snapshots."""
        saved: list[Any] = [state.get(moment) for state in self._saved]
        if not saved or None in saved:
            return
        size = self._trainer.world_size
        generators().load_rank_states([one["global"] for one in saved], self._rank, size)
        if "own" not in self._own[moment]:
            return
        for path, thing in self._own_generators().items():
            own = [one["own"].get(path) for one in saved]
            part_of(path, thing).load_rank_states(own, self._rank, size)
        for path, owner in self._stateful_owners().items():
            if states and path in self._own[moment]["states"]:
                owner.load_state_dict(copy.deepcopy(self._own[moment]["states"][path]))

    def _remember_attributes(self, moment: str) -> None:
        saved = {} if self._resized else (self._own.get(moment) or {}).get("attributes", {})
        now = self._attributes()
        self._stale = {name: now.get(name) for name in saved if saved[name] != now.get(name)}

    def _warn_of_stale_attributes(self) -> None:
        """Name the attributes that differ from the saved run, unless a hook has set them since."""
        stale, self._stale = self._stale, {}
        now = self._attributes() if stale else {}
        if names := [name for name, value in stale.items() if now.get(name) == value]:
            self._warn(
                f"{', '.join(names)} had another value in the interrupted run, so the samples may "
                "differ; give the class state_dict() and load_state_dict()"
            )

    def _warn_of_workers(self, skipped: bool, is_first_epoch: bool) -> None:
        loaders = [x for x in self._loaders if getattr(x, "num_workers", 0) and not _is_stateful(x)]
        if not is_first_epoch and any(getattr(x, "persistent_workers", False) for x in loaders):
            self._warn(
                "persistent_workers=True keeps state in the workers, which is lost: random "
                "augmentation there starts again from a new seed"
            )
        elif skipped and loaders:
            self._warn(
                "if the dataset draws random numbers in loader workers, they differ for the rest "
                "of this epoch; CheckpointCallback(replay_batches=True) reproduces them"
            )


def _is_stateful(thing: object) -> bool:
    return hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")


def _has_indices(loader: Any) -> bool:
    is_plain = (
        type(loader).__iter__ is DataLoader.__iter__ if hasattr(loader, "__iter__") else False
    )
    return is_plain and not isinstance(loader.dataset, IterableDataset)


def _lasts(loader: Any, batches: int) -> bool:
    try:
        return len(loader) >= batches
    except TypeError:
        return True


def _have_workers(loaders: Sequence[Any]) -> list[bool]:
    """Return for each loader whether it has running persistent workers."""
    return [
        bool(getattr(x, "persistent_workers", False)) and getattr(x, "_iterator", None) is not None
        for x in loaders
    ]


def _stop_workers(combined: Any) -> None:
    # Without an iterator, Lightning's teardown after an error would fail and hide that error.
    iterator = combined._iterator
    combined.reset()
    combined._iterator = iterator


def _start_workers(loaders: Sequence[Any], wanted: Sequence[bool]) -> None:
    for loader, is_wanted in zip(loaders, wanted, strict=False):
        if is_wanted and not _is_stateful(loader):
            iter(loader)


def _iterate_without_prefetch(fetcher: Any) -> None:
    ahead = getattr(fetcher, "prefetch_batches", 0)
    fetcher.prefetch_batches = 0
    iter(fetcher)
    fetcher.prefetch_batches = ahead


class _Draws:
    """Finds the global generators from which a loader draws after its first batch."""

    def __init__(self) -> None:
        self._start: State = {}
        self._used: State = {}

    def start(self) -> None:
        self._start = generators().rank_state()

    def stop(self) -> None:
        now = generators().rank_state()
        self._used = {k: now[k] for k, old in self._start.items() if not _equal(old, now[k])}

    def differ_from(self, saved: State) -> bool:
        """Return whether something else had drawn from one of them, too, in the saved run."""
        return any(not _equal(state, saved.get(name)) for name, state in self._used.items())


def _equal(first: Any, second: Any) -> bool:
    a, b = flatten(first), flatten(second)
    return a.structure == b.structure and all(
        np.array_equal(tensor, b.tensors[path]) for path, tensor in a.tensors.items()
    )


class _SkippingSampler:
    """Replaces a loader's index sampler within a ``with`` block, and omits its first batches.

    The iterator of persistent workers keeps this object, which skips nothing after the block.
    """

    def __init__(self, loader: Any, count: int, draws: _Draws):
        self._loader = loader
        self._count = count
        self._draws = draws

    def __enter__(self) -> None:
        if self._count:
            self._name = "sampler" if self._loader.batch_sampler is None else "batch_sampler"
            self._sampler = getattr(self._loader, self._name)
            vars(self._loader)[self._name] = self  # A DataLoader refuses the assignment.

    def __exit__(self, *_: object) -> None:
        if self._count:
            vars(self._loader)[self._name] = self._sampler
            self._count = 0

    def __iter__(self) -> Iterator[Any]:
        # A loader with workers calls this twice, and discards the first iterator.
        return self._skip(iter(self._sampler), self._count)

    def _skip(self, batches: Iterator[Any], count: int) -> Iterator[Any]:
        for number, batch in enumerate(batches):
            if count and number == 0:
                self._draws.start()
            elif count and number == count:
                self._draws.stop()
            if number >= count:
                yield batch

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_sampler"), name)
