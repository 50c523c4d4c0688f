"""Random access to the encoded samples of a split, from a node-local copy or the original."""

import os
import resource
import threading
import time
import weakref
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np

from hpc_dl.data.images import Indices
from hpc_dl.data.packed.index import LARGE_SAMPLE, Offsets, ShardFile, read_index, verify_shard
from hpc_dl.data.packed.manifest import Shard
from hpc_dl.data.packed.tar import Sample, split_members
from hpc_dl.errors import DataError

#: The file in which a partial copy records the path of the original.
STAGED_FROM = "staged-from"
#: Seconds after which a shard that is read from the original is looked for in the copy again.
LOOK_AGAIN = 1.0
#: The shards that the readers of this process have opened, the oldest first: they share one limit.
_opened: "deque[tuple[weakref.ref[SplitReader], int]]" = deque()
#: Seconds in which a small sample is read, if it is in the page cache.
CACHED_SECONDS = 3e-5
#: By process, as a fork may copy one while it is held.
_reading: defaultdict[int, threading.Lock] = defaultdict(threading.Lock)


@contextmanager
def _in_turn(samples: int) -> Iterator[None]:
    """Serialize reads of small samples, unless the other thread is waiting for a disk.

    Concurrent readers would hand over the GIL at every sample, which takes longer than the read.
    """
    lock = _reading[os.getpid()]
    is_held = lock.acquire(timeout=samples * CACHED_SECONDS)
    try:
        yield
    finally:
        if is_held:
            lock.release()


def _original_folder(folder: str | os.PathLike[str]) -> Path | None:
    """Return the dataset that a directory was staged from, or None."""
    try:
        return Path(os.fsdecode(Path(folder, STAGED_FROM).read_bytes().removesuffix(b"\n")))
    except OSError:
        return None


class _SharedFile(ShardFile):
    """A shard that is closed with its last reference, because another thread may still read it."""

    descriptor = -1

    def __del__(self) -> None:
        self.close()


class SplitReader:
    """The shards of one split, each opened when it is needed.

    Threads and forked processes may share it, and it can be pickled.
    """

    def __init__(self, folder: Path, shards: Sequence[Shard], verify: bool = False):
        """Open shards lazily, so that thousands of nodes do not all stat every shard."""
        self.folder = folder
        self.shards = shards
        self._verifies = verify
        self.starts: Indices = np.cumsum([0, *(shard.samples for shard in shards)], dtype=np.int64)
        """The index of each shard's first sample, followed by the total number of samples."""
        self._original = _original_folder(folder)
        self._offsets: dict[int, Offsets] = {}
        self._files: dict[int, ShardFile] = {}
        self._looked = time.monotonic()
        self._intact: set[Path] = set()
        self._splits = sum(shard.bytes for shard in shards) < LARGE_SAMPLE * len(self)
        """Whether samples are small, and those of each batch have had the same members so far."""
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._most_files = 1024 if limit < 0 else max(1, min(1024, limit // 4))

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_files": {}, "_offsets": {}}

    def __len__(self) -> int:
        return self.starts.item(-1)

    def read(self, indices: Indices) -> list[Sample]:
        """Return samples by their numbers in the split.

        Raises:
            IndexError: There is no such sample.
            DataError: A shard is missing or damaged.
        """
        opened = self._files.get
        return [
            (opened(shard) or self._open(shard)).read(number)
            for shard, number in self._locate(indices)
        ]

    def read_members(self, indices: Indices) -> dict[str, list[bytes]] | None:
        """Return the members of small, uniform samples by suffix, which is faster than `read`.

        Returns:
            None if the samples are large or unreadable, or once a batch was irregular or corrupt.

        Raises:
            IndexError: There is no such sample.
            DataError: A shard cannot be opened, or the first sample is corrupt.
        """
        if not (self._splits and len(indices)):
            return None
        try:
            with _in_turn(len(indices)):
                suffixes = list(self.read(indices[:1])[0].members)
                return split_members(self._read_encoded(indices), suffixes)
        except DataError:  # of the file system, and a ValueError, too
            raise
        except OSError:  # `read` says what is wrong
            return None
        except ValueError:
            self._splits = False
            return None

    def _read_encoded(self, indices: Indices) -> Iterator[bytes]:
        """Yield each sample's raw bytes from one read, unchecked: checks would double the time."""
        opened = self._files.get
        pread = os.pread
        for shard, number in self._locate(indices):
            if (file := opened(shard)) is None:
                file = self._open(shard)
            first = file.places[number]
            yield pread(file.descriptor, file.places[number + 1] - first, first)

    def _locate(self, indices: Indices) -> Iterator[tuple[int, int]]:
        """Return the shard of each sample, and its number there."""
        if len(indices) and not 0 <= indices.min() <= indices.max() < len(self):
            wrong = indices[(indices < 0) | (indices >= len(self))][0]
            raise IndexError(f"sample {wrong} of {self.folder}: the split has {len(self)}")
        if self._original is not None and time.monotonic() > self._looked + LOOK_AGAIN:
            self._prefer_copies()
        shards = self.starts.searchsorted(indices, "right") - 1
        return zip(shards.tolist(), (indices - self.starts[shards]).tolist(), strict=True)

    def load_block(self, index: int, block: int) -> None:
        """Bring the block of a sample into the page cache, which a node's processes share.

        Blocks begin at multiples of ``block``, and with each shard. An error is left to `read`.
        """
        shard = self._shard_of(index)
        begin = index - index % block - self.starts.item(shard)
        with suppress(DataError, OSError), open(os.devnull, "wb", buffering=0) as nowhere:
            file = self._files.get(shard) or self._open(shard)
            at, end = file.offsets[[max(0, begin), min(begin + block, len(file))]].tolist()
            # POSIX_FADV_WILLNEED reads no more than a device's read-ahead, and some file systems
            # ignore it. This reads all, and copies nothing.
            while at < end and (
                sent := os.sendfile(nowhere.fileno(), file.descriptor, at, end - at)
            ):
                at += sent

    def check(self) -> None:
        """Check that every shard exists and has the expected size.

        Raises:
            DataError: A shard is missing or has the wrong size.
        """
        for shard in self.shards:
            ShardFile(self._folder_with(shard.path), shard, np.zeros(1, np.uint64)).close()

    def path_of(self, index: int) -> Path:
        """Return the file of a sample."""
        shard = self.shards[self._shard_of(index)]
        return self._folder_with(shard.path) / shard.path

    def verify_shard_of(self, index: int) -> None:
        """Verify the checksum of a sample's shard, which reads the full shard once.

        Raises:
            DataError: The checksum does not match.
        """
        number = self._shard_of(index)
        self._verify(self._folder_with(self.shards[number].path), self.shards[number])

    def _verify(self, folder: Path, shard: Shard) -> None:
        path = folder / shard.path
        if path not in self._intact:
            if wrong := verify_shard(folder, shard):
                raise DataError(f"{wrong[0]}; copy or pack it again")
            self._intact.add(path)

    def _shard_of(self, index: int) -> int:
        return int(self.starts.searchsorted(index, "right")) - 1

    def _folder_with(self, name: str) -> Path:
        if self._original is None or (self.folder / name).exists():
            return self.folder
        return self._original

    def _open(self, number: int) -> ShardFile:
        # Without a lock, which a fork would copy while it is held: at worst two threads open it.
        shard = self.shards[number]
        if number not in self._offsets:
            self._offsets[number] = read_index(self._folder_with(shard.index), shard)
        folder = self._folder_with(shard.path)
        file = _SharedFile(folder, shard, self._offsets[number])
        if self._verifies:
            self._verify(folder, shard)
        self._files[number] = file
        _opened.append((weakref.ref(self), number))
        with suppress(IndexError):  # other threads have taken them
            while len(_opened) > self._most_files:
                reference, oldest = _opened.popleft()
                if (owner := reference()) is not None:
                    owner._files.pop(oldest, None)
        return file

    def _prefer_copies(self) -> None:
        """Close the shards of the original that have been copied since they were opened."""
        self._looked = time.monotonic()
        for number, file in self._files.copy().items():
            copy = self.folder / self.shards[number].path
            if file.path != copy and copy.exists():
                self._files.pop(number, None)
