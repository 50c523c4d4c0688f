"""The batches of a prediction, and their division among the ranks."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, repeat
from typing import Any, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpc_dl.core.arrays import host_view, is_device_tensor


class Batch(NamedTuple):
    """The argument of the user's function, and its number of samples if that is known."""

    data: Any
    rows: int | None


class Indexed(NamedTuple):
    """Batches that can be read by their numbers."""

    batches: int
    read: Callable[[Sequence[int], int], Iterable[Batch]]
    """Takes numbers and the prediction's seed, and yields these batches in the given order."""
    layout: Mapping[str, int | None]
    """The settings that decide what a number means, such as the batch size."""
    selection: int | None = None
    """A hash of up to 52 bits, if the samples have been selected from a larger dataset."""


class Stream(NamedTuple):
    """Batches that can only be read from the start, so that every rank reads all of them."""

    read: Callable[[int], Iterable[Batch]]
    """Takes the prediction's seed."""


class Step(NamedTuple):
    """One call of the user's function."""

    number: int
    batch: Batch
    is_kept: bool
    """False if another rank or an earlier start provides the outputs of this batch."""


def batch_seed(seed: int, number: int, purpose: str) -> int:
    """Return a 63-bit seed for one batch, which is the same in every process."""
    return xxhash.xxh3_64_intdigest(f"{seed} {number} {purpose}".encode()) >> 1


def divide(missing: Sequence[range], rank: int, size: int) -> list[range]:
    """Return one of ``size`` consecutive shares of some batches. Lower ranks get the larger ones.

    >>> [divide([range(2, 5), range(8, 12)], rank, 3) for rank in range(3)]
    [[range(2, 5)], [range(8, 10)], [range(10, 12)]]
    """
    each, rest = divmod(sum(map(len, missing)), size)
    begin = rank * each + min(rank, rest)
    end = begin + each + (rank < rest)
    own = []
    for span in missing:
        if part := span[max(begin, 0) : max(end, 0)]:
            own.append(part)
        begin -= len(span)
        end -= len(span)
    return own


def indexed_steps(
    source: Indexed, seed: int, missing: Sequence[range], share: tuple[int, int], common: int | None
) -> Generator[Step]:
    """Yield a rank's steps. All ranks have equally many, because the model may communicate.

    Args:
        missing: The batches that the job has to compute.
        share: The index of this rank's share, and the number of shares.
        common: A batch that all ranks compute first, to compare their outputs with each other or
            with an earlier start's. If it is the first missing one, the first share keeps it.
    """
    is_new = bool(missing) and missing[0].start == common
    if is_new:
        missing = [missing[0][1:], *missing[1:]]
    own = divide(missing, *share)
    count = sum(map(len, own))
    fillers = -(-sum(map(len, missing)) // share[1]) - count
    first = [] if common is None else [common]
    numbers = _Concatenation([range(x, x + 1) for x in first] + own + [range(1)] * fillers)
    keeps_first = [is_new and share[0] == 0] * len(first)
    kept = chain(keeps_first, repeat(True, count), repeat(False, fillers))
    for number, batch, is_kept in zip(numbers, source.read(numbers, seed), kept, strict=True):
        yield Step(number, batch, is_kept)


class _Concatenation(Sequence[int]):
    """Several ranges as one sequence. A list would grow with the dataset."""

    def __init__(self, spans: Sequence[range]):
        self._spans = spans

    def __len__(self) -> int:
        return sum(map(len, self._spans))

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._spans)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return list(self)[index]
        index = range(len(self))[index]
        return next(islice(self, index, None))


def stream_steps(
    source: Stream, seed: int, share: tuple[int, int], digest: "xxhash.xxh3_64"
) -> Generator[Step]:
    """Yield every n-th batch of a stream, and add all of its batches to ``digest``."""
    rank, size = share
    own = None
    last = None
    for number, batch in enumerate(source.read(seed)):
        if size > 1:
            _add_to_digest(batch.data, digest, set())
        last = Step(number, batch, is_kept=number % size == rank)
        if last.is_kept:
            own = last
        if own is not None and number % size == size - 1:
            yield own
            own = None
            last = None
    if last is not None:
        yield own or last


def _add_to_digest(value: object, digest: "xxhash.xxh3_64", parents: set[int]) -> None:
    """Hash the contents of a batch. Unlike a pickle, the result holds no addresses."""
    if value is None or isinstance(value, str | bytes | int | float):
        digest.update(ascii(value).encode())
        return
    if id(value) in parents:
        return
    members: Iterable[object]
    if hasattr(value, "__array__") or hasattr(value, "__array_interface__"):
        tensor: Any = value
        array = host_view(tensor.cpu() if is_device_tensor(tensor) else tensor)
        if not array.dtype.hasobject:
            digest.update(array.tobytes())
            return
        members = array.flat
    elif isinstance(value, Mapping):
        members = value.values()
    elif isinstance(value, list | tuple):
        members = value
    else:
        members = getattr(value, "__dict__", {}).values()
    parents.add(id(value))
    for member in members:
        _add_to_digest(member, digest, parents)
    parents.remove(id(value))


def shares_of_meshes(meshes: Iterable[NDArray[np.int64]], size: int) -> NDArray[np.int64]:
    """Return each rank's share, such that ranks that compute a batch together have the same.

    The function may use any model of the job, so the shares suit all of its meshes. Ranks that
    get the same batch without needing it only repeat work.

    Args:
        meshes: The ``Mesh.ranks`` of each.

    >>> shares_of_meshes([np.arange(4).reshape(2, 2, 1, 1)], 4).tolist()
    [0, 0, 1, 1]
    """
    meshes = list(meshes)
    lowest = np.arange(size)
    while True:
        before = lowest.copy()
        for ranks in meshes:
            lowest[ranks] = lowest[ranks].min(axis=(1, 3), keepdims=True)
        if np.array_equal(lowest, before):
            return np.unique(lowest, return_inverse=True)[1]
