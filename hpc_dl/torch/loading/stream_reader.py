"""One worker's pass over its copy of an ``IterableDataset``, from a saved position on."""

import copy
import hashlib
import inspect
import pickle
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np
import torch
from torch.utils import data

from hpc_dl.core.loaded_batches import NotedBatch
from hpc_dl.torch.loading.seeds import RandomStates, derive_seed, seeded
from hpc_dl.torch.loading.workers import failed_batch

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


@dataclass(frozen=True)
class Note:
    """A worker's progress, which it sends along with each batch."""

    worker: int
    progress: Progress
    has_drawn: bool
    """Whether this is its first batch, and the stream has drawn random numbers."""


class StreamReader(data.IterableDataset[Any]):
    """Yields a worker's batches from a position on, each as a `NotedBatch`.

    Args:
        loader: Holds the script's arguments.
        key: The start of the arguments of `derive_seed`.
        start: The progress of the workers so far.
        turn: The worker that delivers the next batch.
        uses_state: Whether the stream resumes from its ``state_dict``, and not by skipping ahead.
    """

    def __init__(
        self,
        loader: data.DataLoader[Any],
        key: tuple[object, ...],
        start: dict[int, Progress],
        turn: int,
        uses_state: bool,
    ):
        self.dataset: Any = loader.dataset
        self._collate = loader.collate_fn
        self._batch_size = loader.batch_size
        self._drop_last = loader.drop_last
        self._key = key
        self._start = start
        self._turn = turn
        self._uses_state = uses_state

    def __iter__(self) -> Iterator[NotedBatch | str]:
        info = data.get_worker_info()
        worker = 0 if info is None else info.id
        done = self._start.get(worker, Progress())
        if worker < self._turn:
            yield NOTHING  # torch begins each round with worker 0.
        if done.has_ended:
            return
        dataset = self.dataset
        if has_state(dataset) and info is None:  # As with workers, the script's own must not move.
            dataset = copy.deepcopy(dataset)
        loads_state = self._uses_state and done.state is not None
        with seeded(derive_seed(*self._key, worker)):
            states = RandomStates.capture()
            if loads_state:
                dataset.load_state_dict(copy.deepcopy(done.state))
            samples = iter(dataset)
            has_drawn = not states.are_current()
        if not loads_state and not self._skip(samples, worker, done):
            yield HAS_CHANGED

        first = done.batches
        for number in count(first):
            with seeded(derive_seed(*self._key, worker, number)):
                before = RandomStates.capture() if number == first else None
                try:
                    if not (taken := self._take(samples)):
                        return
                    if not self._uses_state and _is_hashed(number):
                        done = replace(done, hashed=number, digest=digest_of(taken))
                    done = replace(done, has_ended=len(taken) < (self._batch_size or 1))
                    batch = self._collate(taken if self._batch_size else taken[0])
                except Exception as error:
                    batch = failed_batch(error)
                    done = replace(done, errors=done.errors + 1)
                has_drawn = before is not None and (has_drawn or not before.are_current())
            state = copy.deepcopy(dataset.state_dict()) if self._uses_state else None
            done = replace(done, batches=number + 1, state=state)
            yield NotedBatch(batch, Note(worker, done, has_drawn))
            if done.has_ended:
                return

    def _take(self, samples: Iterator[Any]) -> list[Any]:
        """Return the samples of the next batch, or none at the end."""
        size = self._batch_size or 1
        taken: list[Any] = []
        # islice would call iter() again, which restarts a stream that is its own iterator.
        with suppress(StopIteration):
            while len(taken) < size:
                taken.append(next(samples))
        return [] if self._drop_last and len(taken) < size else taken

    def _skip(self, samples: Iterator[Any], worker: int, done: Progress) -> bool:
        """Read the batches that are done again, and return whether they seem to be the same."""
        is_same = True
        errors = 0
        for number in range(done.batches):
            with seeded(derive_seed(*self._key, worker, number)):
                try:
                    taken = self._take(samples)
                except Exception:
                    errors += 1
                    if errors > done.errors:  # The script has not seen this one.
                        raise
                    continue
                if not taken:
                    return False
                if done.digest and number == done.hashed:
                    is_same = digest_of(taken) == done.digest
        return is_same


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
