"""One worker's pass over an ``IterableDataset``, from a saved position on."""

import copy
import hashlib
import inspect
import pickle
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np
import torch
from torch.utils import data

from hpc_dl.torch.loading.seeds import derive_seed, seeded
from hpc_dl.torch.loading.workers import failed_batch
from hpc_dl.training.loaded_batches import NotedBatch

#: Hashing a batch can take half as long as reading it, so after the first few only these are.
_HASH_EVERY = 32
#: Larger contents are not hashed. Each sample may refer to the whole dataset.
_MOST_HASHED_BYTES = 1 << 28
#: A worker yields this to pass its turn on.
NOTHING = "nothing"
#: A worker yields this if the batches that it has skipped are not those of the saved run.
HAS_CHANGED = "has changed"


# These are no tuples, because the pinning of older versions of torch turns tuples into lists.
@dataclass(frozen=True)
class Progress:
    """How far one worker has read its copy of the stream."""

    batches: int = 0
    has_ended: bool = False
    state: Any = None
    errors: int = 0
    """How many of the batches have failed."""
    hashed: int = 0
    """The number of the batch whose samples have the ``digest``."""
    digest: str = ""
    start: Any = None
    """The state in which the script's own stream has begun the epoch, if ``state`` cannot serve."""


@dataclass(frozen=True)
class Note:
    """A worker's progress, which it sends along with each batch."""

    worker: int
    progress: Progress


class OwnStream:
    """The script's own stream, which has a state and is read without workers.

    As with torch's loader, each pass continues from what the previous one has left in the object.
    """

    def __init__(self, dataset: Any):
        self._dataset = dataset
        self.initial: Any = None
        """The state before the loader has first touched the stream."""
        self.start: Any = None
        """The state before the last move."""
        self.is_mid_pass = False
        """Whether the last pass that has read the stream has not reached its end."""
        self.moves = 0
        """Grows whenever a pass begins to read, or a state is loaded."""
        self._loaded: tuple[str, Any] | None = None
        """Until the next pass, a hash of ``state_dict()`` after the last `load`, and its state."""

    def capture(self) -> Any:
        """Return a copy of the state, or None if the stream has none before its first pass."""
        try:
            state = copy.deepcopy(self._dataset.state_dict())
        except AttributeError:
            return None
        # Some streams apply a loaded state only in their next pass, and report the old one so long.
        if self._loaded is not None and self._loaded[0] == digest_of(state) != "":
            return self._loaded[1]
        return state

    def note_move(self) -> int:
        """Note that the stream is about to move, and return the new count of `moves`."""
        self.start = self.capture()
        if not self.moves:
            self.initial = self.start
        self.moves += 1
        self._loaded = None
        return self.moves

    def load(self, state: Any) -> None:
        """Return to a result of `capture`."""
        self.note_move()
        if state is not None:
            self._dataset.load_state_dict(copy.deepcopy(state))
            self._loaded = digest_of(self.capture()), state

    def bookmark(self) -> Callable[[], None]:
        """Return a function that undoes the passes that begin from now on."""
        state = self.capture()
        moves = self.moves
        is_mid_pass = self.is_mid_pass

        def go_back() -> None:
            self.is_mid_pass = is_mid_pass
            if self.moves == moves:
                return
            if is_mid_pass and self.initial is not None:
                # A stream that applies a state only in its next pass, as those of Hugging Face do,
                # starts over after `break`. Loading its state would make it continue instead.
                self.load(self.initial)
                if digest_of(self._dataset.state_dict()) != digest_of(self.initial):
                    return
            self.load(state)

        return go_back


class StreamReader(data.IterableDataset[Any]):
    """Yields a worker's batches from a position on, each as a `NotedBatch`.

    Args:
        loader: Holds the script's arguments.
        key: The start of the arguments of `derive_seed`.
        start: The progress of the workers so far.
        turn: The worker that delivers the next batch.
        uses_state: Whether the stream resumes from its ``state_dict``, and not by skipping ahead.
        own: The stream, if it has a state and there are no workers.
    """

    def __init__(
        self,
        loader: data.DataLoader[Any],
        key: tuple[object, ...],
        start: Mapping[int, Progress],
        turn: int,
        uses_state: bool,
        own: OwnStream | None,
    ):
        self.dataset: Any = loader.dataset
        self._collate = loader.collate_fn
        self._batch_size = loader.batch_size
        self._drop_last = loader.drop_last
        self._key = key
        self._start = start
        self._turn = turn
        self._uses_state = uses_state
        self._own = own

    def __iter__(self) -> Iterator[NotedBatch | str]:
        info = data.get_worker_info()
        worker = 0 if info is None else info.id
        done = self._start.get(worker, Progress())
        if worker < self._turn:
            yield NOTHING  # torch begins each round with worker 0.
        if done.has_ended:
            return
        dataset = self.dataset
        loads_state = self._uses_state and done.state is not None
        state = done.state if loads_state else done.start
        if self._own is not None and not self._uses_state and not done.batches:
            done = replace(done, start=self._own.start)
        samples = self._begin(worker, state)
        # A state from the end of a pass means that end to some streams, and a new pass to others.
        fallbacks = [] if self._own is None else [None, self._own.initial]
        first = done.batches
        # The workers skip in rounds, so that `timeout` applies to each batch, and the turn stays.
        rounds = max(map(self._skipped, self._start.values()), default=0)
        errors = 0
        has_changed = False

        for number in count(first - self._skipped(done)):
            if number == first:
                yield from [NOTHING] * (rounds - self._skipped(done))
                if has_changed:
                    yield HAS_CHANGED
            with seeded(derive_seed(*self._key, worker, number)):
                try:
                    taken = self._take(samples)
                    while not taken and not number and fallbacks:
                        samples = self._begin(worker, fallbacks.pop(0))
                        taken = self._take(samples)
                    if not taken:
                        break
                    if number >= first:
                        if not self._uses_state and _is_hashed(number):
                            done = replace(done, hashed=number, digest=digest_of(taken))
                        done = replace(done, has_ended=len(taken) < (self._batch_size or 1))
                        batch = self._collate(taken if self._batch_size else taken[0])
                    elif done.digest and number == done.hashed:
                        has_changed = digest_of(taken) != done.digest
                except Exception as error:
                    if number >= first:
                        batch = failed_batch(error)
                        done = replace(done, errors=done.errors + 1)
                    elif (errors := errors + 1) > done.errors:  # The script has not seen this one.
                        raise
            if number < first:
                yield NOTHING
                continue
            state = copy.deepcopy(dataset.state_dict()) if self._uses_state else None
            done = replace(done, batches=number + 1, state=state)
            yield NotedBatch(batch, Note(worker, done))
            if done.has_ended:
                return
        if number < first:
            yield HAS_CHANGED

    def _skipped(self, done: Progress) -> int:
        """Return how many batches a worker has to read again."""
        return (
            0 if done.has_ended or (self._uses_state and done.state is not None) else done.batches
        )

    def _begin(self, worker: int, state: Any) -> Iterator[Any]:
        with seeded(derive_seed(*self._key, worker)):
            if state is not None:
                self.dataset.load_state_dict(copy.deepcopy(state))
            samples: Iterator[Any] = iter(self.dataset)
        return samples

    def _take(self, samples: Iterator[Any]) -> list[Any]:
        """Return the samples of the next batch, or none at the end."""
        size = self._batch_size or 1
        taken: list[Any] = []
        # islice would call iter() again, which restarts a stream that is its own iterator.
        with suppress(StopIteration):
            while len(taken) < size:
                taken.append(next(samples))
        return [] if self._drop_last and len(taken) < size else taken


def _is_hashed(number: int) -> bool:
    is_power_of_two = (number + 1).bit_count() == 1
    return is_power_of_two or (number + 1) % _HASH_EVERY == 0


def has_state(dataset: Any) -> bool:
    """Return whether a stream can save its position, without arguments that we do not know."""
    if not (hasattr(dataset, "state_dict") and hasattr(dataset, "load_state_dict")):
        return False
    try:
        inspect.signature(dataset.state_dict).bind()
    except TypeError:
        return False
    except ValueError:  # Native code may have no signature.
        pass
    return True


class _HashingFile:
    """Hashes what is written to it, and raises ``OverflowError`` beyond `_MOST_HASHED_BYTES`."""

    def __init__(self) -> None:
        self.digest = hashlib.blake2b(digest_size=8)
        self._size = 0

    def check_room(self, nbytes: int) -> None:
        if self._size + nbytes > _MOST_HASHED_BYTES:
            raise OverflowError("the batch is too large to hash")

    def write(self, content: bytes, /) -> None:
        self.check_room(len(content))
        self._size += len(content)
        self.digest.update(content)


class _ValuePickler(pickle.Pickler):
    """Pickles tensors by their values, whereas torch includes the addresses of their storages."""

    def __init__(self, file: _HashingFile):
        super().__init__(file, protocol=4)  # A digest must not depend on the version of Python.
        self._file = file

    def persistent_id(self, value: object) -> bytes | None:
        if isinstance(value, torch.Tensor | np.ndarray):
            self._file.check_room(value.nbytes)  # Pickling would read all of a mapped file.
        if not isinstance(value, torch.Tensor):
            return None
        return value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes()


def digest_of(batch: object) -> str:
    """Return a hash of a batch's contents, or an empty string if they are too large or opaque."""
    content = _HashingFile()
    pickler = _ValuePickler(content)
    pickler.fast = True  # Otherwise it matters whether equal strings are one object.
    try:
        pickler.dump(batch)
    except Exception:  # A batch may be any object, and looking at it must not fail the script.
        return ""
    return content.digest.hexdigest()
