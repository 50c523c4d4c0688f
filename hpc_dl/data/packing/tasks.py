"""The workers' tasks: convert a part of the source to a shard, and shuffle the results."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.packed.index import ShardFile, read_index
from hpc_dl.data.packed.manifest import UNFINISHED, Shard
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packed.writing import write_shard
from hpc_dl.data.packing.destination import Receipt, remove_receipt, write_receipt
from hpc_dl.data.packing.source import Skipped, SourcePart, recording, state_of
from hpc_dl.data.packing.workers import Report
from hpc_dl.data.text.files import out_of_memory
from hpc_dl.errors import DataError


class Conversion(NamedTuple):
    """The task of converting one part of the source."""

    out: Path
    folder: Path
    name: str
    made_from: str
    part: SourcePart


def convert(task: Conversion, report: Report) -> Receipt:
    """Write the samples of a part as a shard.

    Raises:
        DataError: The part cannot be read, or has changed since the pack began.
    """
    suffixes, reasons = dict[str, int](), list[str]()

    def samples() -> Iterator[Sample]:
        for sample, done in task.part.read():
            report(done)
            if isinstance(sample, Skipped):
                reasons.append(sample.reason)
                continue
            for suffix, content in sample.members.items():
                number = int(content) if len(content) < 20 and content.isdigit() else -1
                suffixes[suffix] = max(number, suffixes.get(suffix, -1))
            yield sample

    remove_receipt(task.out, task.name)
    try:
        with recording() as omitted:
            shard = write_shard(task.folder, task.name, samples())
    except MemoryError:
        raise out_of_memory(f"a sample from {task.part.files[0]}") from None
    if state_of(task.part.files) != task.part.state:
        raise DataError(
            f"the source changed during packing ({task.part.files[0]}"
            f"{' or a file that is read with it' if task.part.files[1:] else ''}); run the command "
            "again once nothing is writing to it"
        )
    receipt = Receipt(task.made_from, shard, suffixes, len(reasons), reasons, list(omitted))
    write_receipt(task.out, receipt)
    return receipt


class Places:
    """The locations of a split's converted samples, at 16 bytes per sample."""

    def __init__(self, out: Path, shards: Sequence[Shard]):
        """Read the indexes of the converted parts."""
        self._shards = shards
        self._firsts = np.cumsum([0, *(shard.samples for shard in shards)])
        self._spans = np.empty((self._firsts[-1], 2), np.uint64)
        for first, shard in zip(self._firsts, shards, strict=False):
            offsets = read_index(out / UNFINISHED, shard)
            self._spans[first : first + shard.samples] = np.stack([offsets[:-1], offsets[1:]], 1)

    def bytes(self, numbers: NDArray[np.int64]) -> int:
        """Return the size of some samples."""
        return int(np.diff(self._spans[numbers]).sum())

    def find(self, numbers: NDArray[np.int64]) -> list[tuple[Shard, NDArray[np.int64]]]:
        """Return each shard with some of these samples, and their positions and byte ranges."""
        places = np.argsort(numbers)
        rows = np.column_stack([places, self._spans[numbers[places]].astype(np.int64)])
        owners = np.searchsorted(self._firsts, numbers[places], "right") - 1
        used, begins = np.unique(owners, return_index=True)
        pieces = zip(used, np.split(rows, begins[1:]), strict=True)
        return [(self._shards[owner], own) for owner, own in pieces]


class Mixture(NamedTuple):
    """The task of assembling one final shard from converted samples."""

    out: Path
    name: str
    made_from: str
    pieces: Sequence[tuple[Shard, NDArray[np.int64]]]


def mix(task: Mixture, report: Report) -> Receipt:
    """Read a final shard's samples, sequentially within each file, and write the shard."""
    found, done = dict[int, Sample](), 0
    for shard, rows in task.pieces:
        # An index with only the wanted samples, and the gaps between them.
        offsets = rows[:, 1:].ravel().astype(np.uint64)
        with ShardFile(task.out / UNFINISHED, shard, offsets) as file:
            for number, (place, begin, end) in enumerate(rows.tolist()):
                found[place] = file.read(2 * number)
                done += end - begin
                report(done)
    remove_receipt(task.out, task.name)
    samples = (found.pop(place) for place in range(len(found)))
    receipt = Receipt(task.made_from, write_shard(task.out, task.name, samples), {}, 0, [])
    write_receipt(task.out, receipt)
    return receipt
