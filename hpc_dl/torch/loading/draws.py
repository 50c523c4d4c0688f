"""The epochs of a sampler whose order is not ours, drawn under a seed that all ranks share.

A `ShardedSampler` shards the *places* in such an epoch, and `Draw` turns them into keys of the
dataset. Every rank has to go through the whole epoch, but a long one is never in memory.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, islice
from typing import Any

import numpy as np
import torch
from torch.utils import data

from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.patches import tell_epoch
from hpc_dl.torch.loading.seeds import RandomStates, derive_seed, seeded

#: The items that are drawn at a time.
_CHUNK = 1 << 16
#: An epoch up to this length stays in memory. A longer one is drawn as it proceeds.
MOST_STORED = 1 << 24
#: The items of a sampler are counted, so its ``len`` may be an estimate, unless it exceeds this.
MOST_COUNTED = 1 << 28

#: Consecutive items of an epoch: an array if all are integers, and otherwise a list.
_Chunk = Any


class Draw:
    """The items of a sampler in one epoch.

    Args:
        sampler: A sampler or batch sampler. It and those that it wraps get ``set_epoch``.
        seed: The seed of all epochs.
        epoch: The epoch.

    Raises:
        OptionError: The sampler has no length.
    """

    def __init__(self, sampler: Any, seed: int, epoch: int):
        self._name = type(sampler).__name__
        if not hasattr(sampler, "__len__"):
            raise OptionError(
                f"the {self._name} has no __len__, so its epochs cannot be sharded; add one, or "
                "pass shuffle=True instead of the sampler"
            )
        key = derive_seed(int(seed), int(epoch))
        self._begin: Callable[[], Iterator[_Chunk]] = partial(_chunks_of, sampler, key, epoch)
        is_uniform = type(sampler) is data.RandomSampler and _is_on_host(sampler.generator)
        if is_uniform:
            self._begin = partial(_random_chunks, sampler, key)
        self._rest = self._begin()
        self._chunks = list(islice(self._rest, 1))
        is_long = sum(map(len, self._chunks)) >= _CHUNK
        if is_long and (is_uniform or type(sampler) is range or _is_too_long_to_count(sampler)):
            self.length = len(sampler)
        else:
            self.length = self._count()
        self._starts = list(accumulate(map(len, self._chunks), initial=0))
        """The place of each chunk that is in memory, and that of the next one."""
        digest = hashlib.blake2b(digest_size=8)
        for chunk in self._chunks:
            digest.update(repr(chunk).encode() if isinstance(chunk, list) else chunk.tobytes())
        self.digest = digest.hexdigest()
        """The hash of the epoch, or of the beginning of a long one."""

    def _count(self) -> int:
        """Draw the rest of the epoch, keep it unless it is too long, and return its length."""
        length = sum(map(len, self._chunks))
        for chunk in self._rest:
            length += len(chunk)
            if length <= MOST_STORED:
                self._chunks.append(chunk)
        if length > MOST_STORED:
            self._rest = self._begin()
            self._chunks = [next(self._rest)]
        return length

    def keys(self, places: Sequence[int]) -> list[Any]:
        """Return the items at some places. In a long epoch, going back means drawing it again."""
        # In an elastic job, an epoch may begin with places that are left of a longer one.
        found = {place: self._item(place % self.length) for place in sorted(places)}
        return [found[place] for place in places]

    def _item(self, place: int) -> Any:
        if place < self._starts[0]:
            self._rest = self._begin()
            self._starts = [0]
        while place >= self._starts[-1]:
            self._draw_next_chunk()
        number = bisect_right(self._starts, place) - 1
        chunk = self._chunks[number]
        item = chunk[place - self._starts[number]]
        return item if isinstance(chunk, list) else int(item)

    def _draw_next_chunk(self) -> None:
        chunk: _Chunk = next(self._rest, [])
        start = self._starts[-1]
        end = start + len(chunk)
        if end == start or end > self.length or (end == self.length and any(map(len, self._rest))):
            raise OptionError(
                f"the {self._name} has the length {self.length}, but yields another number of "
                f"items. The length of a sampler with over {MOST_COUNTED} items must be exact"
            )
        self._chunks = [chunk]
        self._starts = [start, end]


def _is_too_long_to_count(sampler: Any) -> bool:
    try:
        return len(sampler) > MOST_COUNTED
    except Exception:  # Samplers of unknown length raise all kinds of errors.
        return False


def _chunks_of(sampler: Any, seed: bytes, epoch: int) -> Iterator[_Chunk]:
    """Iterate over a sampler as if nothing else drew random numbers meanwhile."""
    generators = list(generators_of(sampler))
    with seeded(seed, *generators):
        for layer in _layers_of(sampler):
            tell_epoch(layer, epoch)
        # Without `map`, islice would restart a sampler that is its own iterator.
        items: Iterator[Any] = map(plain, sampler)
        states = RandomStates.capture(*generators)
    is_complete = False
    while not is_complete:
        with seeded(seed, *generators):
            states.restore()
            chunk = list(islice(items, _CHUNK))
            states = RandomStates.capture(*generators)
        is_complete = len(chunk) < _CHUNK
        are_indices = set(map(type, chunk)) == {int} and max(map(abs, chunk)) < 1 << 63
        yield np.array(chunk, np.int64) if are_indices else chunk


def _random_chunks(sampler: data.RandomSampler, seed: bytes) -> Iterator[_Chunk]:
    """Draw what `_chunks_of` would for torch's sampler, which takes only 32 numbers at a time."""
    generator = torch.Generator().manual_seed(int.from_bytes(seed[:8]))
    if sampler.generator is None:  # It would take its seed from the global generator.
        own = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
        generator.manual_seed(int(own))
    samples = len(sampler.data_source)
    left = len(sampler)
    while left:
        if sampler.replacement:
            drawn = torch.randint(samples, (min(left, _CHUNK),), generator=generator, device="cpu")
        else:
            shuffle = partial(torch.randperm, samples, generator=generator, device="cpu")
            drawn = torch.cat([shuffle() for _ in range(0, min(left, _CHUNK), samples)])
        chunk = drawn[:left].numpy()
        left -= len(chunk)
        yield chunk


def _is_on_host(generator: torch.Generator | None) -> bool:
    return generator is None or generator.device.type == "cpu"


def _layers_of(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps, as a ``BatchSampler`` does."""
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "sampler", None)


def generators_of(sampler: Any) -> Iterator[torch.Generator]:
    """Yield the generators of a sampler and of those that it wraps."""
    for layer in _layers_of(sampler):
        if isinstance(getattr(layer, "generator", None), torch.Generator):
            yield layer.generator


def plain(key: Any) -> Any:
    """Copy a sampler's item into Python's types, whose ``repr`` is complete."""
    if type(key) is int:
        return key
    if isinstance(key, torch.Tensor | np.ndarray | np.generic):
        return key.tolist()
    return [plain(x) for x in key] if isinstance(key, list) else key
