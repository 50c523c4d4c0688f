"""`PackedDataset`: random access to a packed split, with decoding, collation and read-ahead."""

import hashlib
import io
import json
import math
import operator
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from hpc_dl.data.image_decoding import decode_image_bytes, decode_image_file, require_pillow
from hpc_dl.data.images import Indices
from hpc_dl.data.packed.manifest import EMPTY, Column, ColumnType, read_manifest
from hpc_dl.data.packed.reader import SplitReader
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.sampling.blocks import Blocks
from hpc_dl.data.sampling.sampler import ShardedSampler
from hpc_dl.errors import DataError, OptionError

#: Among ``columns``: the name of each sample, as WebDataset calls it.
KEY = "__key__"
#: The limits of a block: enough bytes for a shared file system to reach full speed, or this many
#: samples.
BLOCK_BYTES, BLOCK_SAMPLES = 4 << 20, 256
#: The read-ahead distance in batches, and the number of concurrent reads.
BATCHES = 8
THREADS = 2
#: Staging sets it to 1 where the node's copy of the data holds only its ``home_shards``.
SHARE = "HPC_DL_DATA_SHARE"


class PackedDataset:
    """Map-style dataset over one split written by ``hpc-dl data pack``.

    ``data[i]`` is a dict with one value per column, or None for a missing value. It works with
    PyTorch's ``DataLoader``; see also ``PackedLoader``, ``tf_dataset`` and ``keras_dataset``.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        split: str = "train",
        *,
        columns: Sequence[str] | None = None,
        transform: Callable[[dict[str, Any]], object] | None = None,
        raw: Collection[str] = (),
        verify: bool = False,
    ):
        """Read the manifest. Shards are opened lazily.

        Args:
            folder: The dataset directory, or a node-local copy of it.
            split: Name of the split.
            columns: Columns to return; ``"__key__"`` is the sample's key. Defaults to all columns.
            transform: Function applied to each sample dict. It receives images and masks as PIL
                images, and any PIL images that it returns are converted to arrays.
            raw: Columns to return as undecoded bytes.
            verify: Verify each shard's checksum before use, which makes every process read the
                whole shard. By default, a shard is verified only if a sample fails to decode.

        Raises:
            DataError: The directory is not a complete packed dataset.
            OptionError: The split or a column does not exist.
            MissingComponentError: The dataset contains images and Pillow is not installed.
        """
        self.folder, self.split, self.transform = Path(folder).absolute(), split, transform
        self.manifest = read_manifest(folder)
        self.reader = SplitReader(self.folder, self.manifest.shards(split), verify)
        known = {column.name: column for column in self.manifest.columns}
        self.columns = _names(known if columns is None else columns)
        raw = _names(raw)
        for name in (*self.columns, *raw):
            if name not in known and name != KEY:
                raise OptionError.unknown("column", name, [*known, KEY])
        self._known = known
        self._raw = raw
        self._suffixes = {suffix for column in known.values() for suffix in column.suffixes}
        # `_decoded` knows no keys, and uses up the members of a column.
        distinct = len(self._suffixes) == sum(len(column.suffixes) for column in known.values())
        self._suffixes.add(EMPTY)
        self._reads_members = distinct and KEY not in self.columns
        decoded = [known[name] for name in self.columns if name != KEY and name not in raw]
        self._images = {column.name for column in decoded if column.type in ("image", "mask")}
        if self._images:
            require_pillow()

    def __repr__(self) -> str:
        return f"PackedDataset({str(self.folder)!r}, {self.split!r}): {len(self)} x {self.columns}"

    @property
    def classes(self) -> tuple[str, ...]:
        """Class names of the first label column that has any. Labels are indices into them."""
        return self.manifest.classes

    def __len__(self) -> int:
        return len(self.reader)

    def __getitem__(self, index: int) -> Any:
        """Return a sample. Negative indices count from the end.

        Raises:
            DataError: The shard is missing or corrupt, or the sample cannot be decoded.
        """
        index = operator.index(index)
        return self.__getitems__([index + len(self) if -len(self) <= index < 0 else index])[0]

    def __getitems__(self, indices: ArrayLike) -> list[Any]:
        """Return several samples; a ``DataLoader`` calls this for each batch."""
        if self.transform is None:
            rows: list[dict[str, Any]] = [{} for _ in np.asarray(indices).tolist()]
            for name, values in self._columns(indices, np.array).items():
                for row, value in zip(rows, values, strict=True):
                    row[name] = value
            return rows
        numbers, samples = np.asarray(indices, np.int64), []
        # One after the other, so that only one image at a time has its full size.
        for number, stored in zip(numbers.tolist(), self.reader.read(numbers), strict=True):
            sample = {name: self._value(name, number, stored) for name in self.columns}
            samples.append(with_arrays(self.transform(sample)))
        return samples

    def batch(self, indices: ArrayLike) -> Any:
        """Collate samples: numbers and equally shaped arrays are stacked, other values listed."""
        if self.transform is not None:
            return collate(self.__getitems__(indices))
        return {name: collate(own) for name, own in self._columns(indices, np.asarray).items()}

    def _columns(self, indices: ArrayLike, pixels: Callable[[Any], Any]) -> dict[str, list[Any]]:
        """Return the values of each column; ``pixels`` makes an array of an image."""
        numbers = np.asarray(indices, np.int64)
        members = self.reader.read_members(numbers) if self._reads_members else None
        if members is not None and members.keys() <= self._suffixes:
            with suppress(ValueError):  # `_value` says which sample it is
                return {name: self._decoded(name, members, pixels) for name in self.columns}
        stored = self.reader.read(numbers)
        return {
            name: self._values(name, numbers, stored, pixels if name in self._images else None)
            for name in self.columns
        }

    def _decoded(
        self, name: str, members: dict[str, list[bytes]], pixels: Callable[[Any], Any]
    ) -> list[Any]:
        """Return the values of one column of samples that all have the same members."""
        column = self._known[name]
        suffix = column.suffix_in(members)
        if suffix is None:
            return [None for _ in next(iter(members.values()))]
        if name not in self._images:
            return list(map(self._decoder(column), members[suffix]))
        # Replace each encoded image in place, so that its memory can be reused for the next.
        values: list[Any] = members[suffix]
        decode = self._decoder(column)
        for number, content in enumerate(values):
            values[number] = pixels(decode(content))
        return values

    def _values(
        self,
        name: str,
        numbers: Indices,
        stored: Sequence[Sample],
        convert: Callable[[Any], Any] | None,
    ) -> list[Any]:
        """Return the values of one column; each is converted before the next is decoded."""
        if name != KEY:
            column = self._known[name]
            try:  # Most columns have one suffix, and a value in each sample.
                suffix = column.suffixes[0]
                decoded = map(self._decoder(column), [sample.members[suffix] for sample in stored])
                return list(decoded if convert is None else map(convert, decoded))
            except (LookupError, ValueError):
                pass
        values = (self._value(name, *pair) for pair in zip(numbers.tolist(), stored, strict=True))
        return [value if value is None or convert is None else convert(value) for value in values]

    def _value(self, name: str, number: int, stored: Sample) -> Any:
        if name == KEY:
            return stored.key
        column = self._known[name]
        suffix = column.suffix_in(stored.members)
        if suffix is None:
            if not stored.members.keys() <= self._suffixes:  # its name may be damaged
                self.reader.verify_shard_of(number)
            return None
        try:
            return self._decoder(column)(stored.members[suffix])
        except ValueError as error:
            self.reader.verify_shard_of(number)
            raise UndecodableError(
                f"{self.reader.path_of(number)}: {stored.key}.{suffix} (sample {number}) cannot be "
                f"decoded ({error}); repair or remove it in the source, and pack that again"
            ) from error

    def _decoder(self, column: Column) -> Callable[[bytes], Any]:
        return DECODERS["bytes" if column.name in self._raw else column.type]

    @cached_property
    def checksum(self) -> str:
        """Combined checksum of all shards of the split."""
        checksums = " ".join(shard.checksum for shard in self.reader.shards)
        return hashlib.sha256(checksums.encode()).hexdigest()[:16]

    def blocks(
        self,
        nodes: Sequence[Hashable] | Callable[[int], Hashable] | None = None,
        *,
        window: int = 256,
        fixed: bool = False,
    ) -> Blocks:
        """Return the ``blocks=`` argument for a ``ShardedSampler``, with read-ahead.

        Use it instead of ``sampler`` for a pipeline, or in a script that uses only
        ``torch.distributed``. ``nodes`` lists the node of each of the sampler's ranks.

        On several nodes, such a sampler balances ``costs`` only within each node, fills a
        ``budget`` less well, and refuses ``balance="speed"``, because the shards are assigned to
        the nodes at the start of an epoch. To balance across nodes, declare all ``size`` ranks to
        be on one node, with ``blocks=data.blocks([0] * size)``. Every node then reads from all
        shards.

        A sampler with ``blocks=`` can resume from the state of a plain sampler. The reverse works
        only between epochs.
        """
        shards = self.reader.shards
        fitting = BLOCK_BYTES * len(self) // max(1, sum(shard.bytes for shard in shards))
        block = max(1, min(BLOCK_SAMPLES, fitting))
        counts, ahead = [shard.samples for shard in shards], partial(read_ahead, self.reader, block)
        return Blocks(counts, block, window, nodes, fixed, self.checksum, ahead)

    def job_blocks(self, *, window: int = 256, fixed: bool | None = None) -> Blocks:
        """Return ``blocks`` for the nodes of this job. Collective: every rank must call it."""
        found = find_placement(str(self.folder), self.checksum)
        return self.blocks(
            found.nodes, window=window, fixed=found.fixed if fixed is None else fixed
        )

    def sampler(
        self,
        batch_size: int | None = None,
        *,
        window: int = 256,
        fixed: bool | None = None,
        **options: Any,
    ) -> ShardedSampler:
        """Return a sampler that gives each node its own shards. Every rank must call it.

        In each epoch, it shuffles the shards and assigns them to the nodes. A node reads its shards
        in blocks of 4 MiB, and mixes the samples within a window of blocks. The order of the
        samples therefore depends on the nodes, but each sample is still used once.

        Args:
            batch_size: Batch size per rank. Omit it with ``budget``.
            window: Size of each node's shuffle window, in blocks. It should fit in the page cache.
            fixed: Assign the same shards to a node in every epoch. By default, this is done if
                staging copied only part of the dataset to a node.
            **options: Passed to ``ShardedSampler``, such as ``seed``, ``remainder`` and ``costs``.

        Raises:
            DataError: The ranks have different datasets.
            OptionError: See ``ShardedSampler``.
        """
        from hpc_dl import world

        blocks = self.job_blocks(window=window, fixed=fixed)
        return ShardedSampler(
            len(self), world.rank(), world.size(), batch_size, blocks=blocks, **options
        )


class UndecodableError(DataError):
    """A sample was already corrupt when it was packed; its shard is intact."""


def _names(given: Collection[str]) -> tuple[str, ...]:
    return (given,) if isinstance(given, str) else tuple(dict.fromkeys(given))


# --- decoding and collating -------------------------------------------------------------


def _array(content: bytes) -> Any:
    try:
        return np.lib.format.read_array(io.BytesIO(content), allow_pickle=False)
    except MemoryError:
        if _declared_bytes(content) <= len(content):
            raise
        raise ValueError("the array is shorter than its header says") from None
    except Exception as error:  # NumPy evaluates the header as Python, which fails in many ways.
        raise ValueError(str(error)) from error


def _declared_bytes(content: bytes) -> int:
    """Return the size of the array in a ``.npy`` file, according to its header."""
    file, npy = io.BytesIO(content), np.lib.format
    is_first_version = npy.read_magic(file) == (1, 0)
    read_header = npy.read_array_header_1_0 if is_first_version else npy.read_array_header_2_0
    shape, _, dtype = read_header(file)
    return abs(math.prod(shape)) * dtype.itemsize


#: Decoders by column type. Each raises ``ValueError`` for invalid content.
DECODERS: Mapping[ColumnType, Callable[[bytes], Any]] = {
    "image": decode_image_bytes,
    "mask": lambda content: decode_image_file(io.BytesIO(content), rgb=False),
    "class": int,
    "integer": int,
    "float": float,
    "text": bytes.decode,
    "json": json.loads,
    "array": _array,
    "tokens": lambda content: _array(content).astype(np.int64),  # which embeddings and losses take
    "bytes": bytes,
}


def with_arrays(sample: Any) -> Any:
    """Return a sample with arrays in place of Pillow's images, also in dicts and tuples."""
    pillow = sys.modules.get("PIL.Image")
    if pillow is not None and isinstance(sample, pillow.Image):
        return np.array(sample)
    if type(sample) is dict:
        return {name: with_arrays(value) for name, value in sample.items()}
    return tuple(map(with_arrays, sample)) if type(sample) is tuple else sample


def collate(samples: Sequence[Any]) -> Any:
    """Return a batch with the structure of each sample.

    Numbers and arrays of one shape are stacked; Python's floats become float32. All else is a list.

    >>> collate([{"label": 1, "text": "a"}, {"label": 0, "text": "b"}])
    {'label': array([1, 0]), 'text': ['a', 'b']}
    """
    kinds = set(map(type, samples))
    if kinds == {dict} and all(sample.keys() == samples[0].keys() for sample in samples):
        return {name: collate([sample[name] for sample in samples]) for name in samples[0]}
    if kinds == {tuple} and len(set(map(len, samples))) == 1:
        return tuple(collate(values) for values in zip(*samples, strict=True))
    if kinds and kinds <= {bool, int, float}:
        return np.array(samples, np.float32 if float in kinds else None)
    arrays = all(hasattr(kind, "__array__") for kind in kinds)
    if arrays and len({tuple(sample.shape) for sample in samples}) == 1:
        return np.stack(samples)
    return list(samples)


# --- read-ahead -------------------------------------------------------------------------


def read_ahead(reader: SplitReader, block: int, batches: Iterator[Indices]) -> Iterator[Indices]:
    """Yield batches of numbers, and load the blocks that later ones are the first to use.

    This runs in the process of the sampler, which alone knows the order. The workers of a loader
    then find their samples in the page cache, so that the disk sees no small reads.
    """
    loaded = bytearray(len(reader) // block + len(reader.starts))
    waiting, due, ended = deque[Indices](), SimpleQueue[int](), threading.Event()

    def load() -> None:
        while (sample := due.get()) >= 0 and not ended.is_set():
            reader.load_block(sample, block)

    for _ in range(THREADS):  # Daemons: a job that is told to stop must not wait for a slow disk.
        threading.Thread(target=load, name="read-ahead", daemon=True).start()
    try:
        for batch in batches:
            # A block also ends where its shard does: the next shard may be another node's.
            blocks = batch // block + reader.starts.searchsorted(batch, "right")
            for block_number, sample in zip(blocks.tolist(), batch.tolist(), strict=True):
                if not loaded[block_number]:
                    loaded[block_number] = True
                    due.put(sample)
            waiting.append(batch)
            if len(waiting) > BATCHES:
                yield waiting.popleft()
        yield from waiting
    # Only on an early exit: otherwise the loader may still need the last blocks.
    except GeneratorExit:
        ended.set()
        raise
    finally:
        for _ in range(THREADS):
            due.put(-1)


# --- the nodes of the job ---------------------------------------------------------------


class NodePlacement(NamedTuple):
    """The nodes of a job, in the form that ``Blocks`` takes."""

    nodes: Sequence[Hashable] | Callable[[int], Hashable] | None
    fixed: bool


def _has_only_share() -> bool:
    """Return whether this node has staged only its own shards."""
    return os.environ.get(SHARE) == "1"


def find_placement(folder: str, checksum: str) -> NodePlacement:
    """Determine each rank's node, and whether nodes hold only their own shards. Collective.

    Args:
        folder: This rank's dataset, for error messages.
        checksum: Its checksum.

    Raises:
        DataError: The ranks have different datasets.
    """
    from hpc_dl import world

    group = world.current().group
    comm = group.comm
    elastic = group.elastic
    if elastic is not None:
        # New ranks replay the initial broadcasts, but no other collective.
        first, fixed = world.broadcast_object(((folder, checksum), _has_only_share()))
        _check_same([first, (folder, checksum)])
        return NodePlacement(partial(_node_of_member, elastic.member), fixed)
    place = comm.local_rank, comm.local_size, comm.cross_rank
    every = world.allgather_object((place, (folder, checksum), _has_only_share()))
    places, data, shares = zip(*every, strict=True)
    _check_same(data)
    return NodePlacement(nodes_of_ranks(places), any(shares))


def nodes_of_ranks(places: Sequence[tuple[int, int, int]]) -> list[int]:
    """Return the node of each rank from its local rank, local size and cross rank.

    A cross rank counts only the nodes that have a rank with the same local rank.

    >>> nodes_of_ranks([(0, 1, 0), (0, 2, 1), (1, 2, 0)])
    [0, 1, 1]
    """
    sizes = sorted((node, size) for local, size, node in places if local == 0)
    locals_ = {local for local, _, _ in places}
    having = {local: [node for node, size in sizes if size > local] for local in locals_}
    return [having[local][cross] for local, _, cross in places]


def _node_of_member(member: Any, number: int) -> Hashable:
    try:
        name: str = member.node(number)
    except KeyError:  # Before its admission, a new rank uses placeholder numbers for the others.
        return number
    return name


def _check_same(data: Sequence[tuple[str, str]]) -> None:
    other = next((folder for folder, checksum in data if checksum != data[0][1]), None)
    if other is not None:
        raise DataError(
            f"the ranks have different data: {other} on one node differs from {data[0][0]} on "
            "rank 0's node; use the same dataset and split on all ranks, or copy it again"
        )
