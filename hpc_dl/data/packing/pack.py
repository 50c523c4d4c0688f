"""Pack a source: plan, convert its parts, mix them if need be, and write the manifest.

Every file is a pure function of the source and the options, whoever writes it and when. So the
number of workers and the number of tries have no effect on the result.
"""

import errno
import logging
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import NamedTuple

from hpc_dl.data.packed.manifest import (
    MANIFEST,
    UNFINISHED,
    Column,
    Manifest,
    Shard,
    read_manifest,
)
from hpc_dl.data.packed.writing import shard_name
from hpc_dl.data.packing import destination
from hpc_dl.data.packing.destination import Receipt
from hpc_dl.data.packing.estimate import Estimate, estimate
from hpc_dl.data.packing.folders import open_folders
from hpc_dl.data.packing.formats import detect_format
from hpc_dl.data.packing.idx import open_idx
from hpc_dl.data.packing.json_lines import open_json_lines
from hpc_dl.data.packing.options import Options, flag
from hpc_dl.data.packing.parquet import open_parquet
from hpc_dl.data.packing.source import Source, deal, digest_of
from hpc_dl.data.packing.summary import final_columns, merged, skipped_samples
from hpc_dl.data.packing.tars import open_tars
from hpc_dl.data.packing.tasks import Conversion, Mixture, Places, convert, mix
from hpc_dl.data.packing.text import open_text
from hpc_dl.data.packing.workers import Workers
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Processor seconds from which it pays to start workers.
_LONG = 3.0
_OPENERS = {
    "images": open_folders,
    "mnist": open_idx,
    "webdataset": open_tars,
    "parquet": open_parquet,
    "text": open_text,
}


class Plan(NamedTuple):
    """What a pack is about to do."""

    format: str
    splits: Sequence[str]
    columns: Sequence[Column]
    source_bytes: int
    estimate: Estimate
    workers: int
    free: int
    """Bytes on the disk."""


def pack(
    source: Path,
    out: Path,
    options: Options | None = None,
    workers: Workers | None = None,
    *,
    announce: Callable[[Plan], None] = lambda plan: None,
    skip_broken: bool = False,
    dry_run: bool = False,
) -> Manifest | None:
    """Pack a data set, or resume its pack; if it is complete, do nothing.

    Args:
        source: a file or a folder.
        out: the folder to write.
        options: what is written; None: the defaults.
        workers: how many there are, and who is told of their progress; None: this process.
        announce: is called before anything is written.
        skip_broken: leave out any number of samples that are broken, not only a few.
        dry_run: end after ``announce``, and return None.

    Raises:
        DataError: the source cannot be read, or ``out`` cannot be written.
        OptionError: an option does not fit the source, or ``out`` holds something else.
    """
    options, workers = options or Options(), workers or Workers()
    if not source.is_dir() and not source.is_file():
        state = "is no regular file" if source.exists() else "does not exist"
        raise DataError(f"{source} {state}; give the folder or the file with the data")
    source = Path(os.path.abspath(source))  # a later try may have another working directory
    options = replace(options, masks=options.masks and Path(os.path.abspath(options.masks)))
    with _writing(out):
        destination.check_destination(source, out)
    format = options.format or detect_format(source, options.tokenizer is not None)
    options.check(format)
    job = _Pack(source, out, replace(options, format=format), workers)
    with _writing(out):
        if dry_run or ((out / MANIFEST).exists() and not (out / UNFINISHED).exists()):
            return job.run(announce, skip_broken, dry_run)
        with destination.locked(out) as lock:
            job.workers = replace(workers, lock=lock)
            return job.run(announce, skip_broken, dry_run)


class _Pack:
    """One try to pack a source."""

    def __init__(self, source: Path, out: Path, options: Options, workers: Workers):
        self.path, self.out, self.options, self.workers = source, out, options, workers

    def run(self, announce: Callable[[Plan], None], skip: bool, dry_run: bool) -> Manifest | None:
        if not dry_run and not (self.out / MANIFEST).exists():
            chosen = {flag(name): value for name, value in asdict(self.options).items()}
            destination.record_arguments(self.out, {"the source": self.path, **chosen})
        source = self._open()
        tasks = self._conversions(source)
        fingerprint = digest_of((self.options, source.columns, [task.made_from for task in tasks]))
        if (self.out / MANIFEST).exists():
            return self._finished(fingerprint)
        receipts = self._kept(tasks)
        left = [task for task in tasks if task.name not in receipts]
        expected = estimate(source, [task.part for task in left])
        large = expected.processor_seconds > _LONG
        announce(self._plan(source, expected, large))
        if dry_run:
            return None
        sizes = [task.part.bytes for task in left]
        with closing(self.workers.run("packing", convert, left, sizes, large)) as results:
            receipts |= {left[number].name: receipt for number, receipt in results}
        done = [receipts[task.name] for task in tasks]
        details = {"source": self.options.format, **source.details, **skipped_samples(done, skip)}
        columns = final_columns(source, done)
        splits: dict[str, tuple[Shard, ...]] = {}
        for task, receipt in zip(tasks, done, strict=True):
            if receipt.shard.samples:
                splits[task.part.split] = (*splits.get(task.part.split, ()), receipt.shard)
        if not source.parts_are_shards:
            splits = {name: self._mix(name, shards, large) for name, shards in splits.items()}
        if self.options.resize is not None:
            details["resize"] = self.options.resize
        details["seed"] = self.options.seed if self.options.shuffle else None
        manifest = Manifest(columns, splits, {**details, "fingerprint": fingerprint})
        destination.finish(self.out, manifest)
        return manifest

    def _open(self) -> Source:
        if self.options.format == "jsonl":
            source = open_json_lines(self.path, self.options, self.workers)
        else:
            source = _OPENERS[str(self.options.format)](self.path, self.options)
        if not source.parts:
            raise DataError(f"{self.path} has no samples; give the folder or file with the data")
        return source

    def _conversions(self, source: Source) -> list[Conversion]:
        folder = self.out if source.parts_are_shards else self.out / UNFINISHED
        tasks, counts = [], dict[str, int]()
        for part in source.parts:
            counts[part.split] = number = counts.get(part.split, -1) + 1
            name = shard_name(part.split, number) + ("" if source.parts_are_shards else ".unmixed")
            made_from = digest_of((part.read, part.state))
            tasks.append(Conversion(self.out, folder, name, made_from, part))
        return tasks

    def _finished(self, fingerprint: str) -> Manifest:
        manifest = read_manifest(self.out)
        if manifest.details.get("fingerprint") != fingerprint:
            raise OptionError(
                f"{self.out} holds a packed data set already, of another source, of this one "
                "before it changed, or with other options; remove the folder, or give another"
            )
        log.info("%s is packed already", self.out)
        return manifest

    def _kept(self, tasks: Sequence[Conversion]) -> dict[str, Receipt]:
        """Return the receipts of earlier tries that still hold."""
        found = [(t, destination.read_receipt(self.out, t.folder, t.name)) for t in tasks]
        kept = {task.name: r for task, r in found if r and r.made_from == task.made_from}
        if changed := sum(receipt is not None for _, receipt in found) - len(kept):
            log.warning("the source has changed since the last try: %d parts are redone", changed)
        if kept:
            log.info("resuming: %d of %d parts are done", len(kept), len(tasks))
        return kept

    def _plan(self, source: Source, expected: Estimate, large: bool) -> Plan:
        existing = next(path for path in (self.out, *self.out.absolute().parents) if path.exists())
        return Plan(
            format=str(self.options.format),
            splits=list(dict.fromkeys(part.split for part in source.parts)),
            columns=merged(source.columns),
            source_bytes=sum(part.bytes for part in source.parts),
            estimate=expected,
            workers=min(self.workers.count, expected.tasks) if large or self.workers.always else 1,
            free=shutil.disk_usage(existing).free,
        )

    def _mix(self, split: str, shards: Sequence[Shard], large: bool) -> tuple[Shard, ...]:
        """Deal the samples of a split's converted parts to shards of equal size."""
        places, made_from = Places(self.out, shards), digest_of((shards, self.options))
        dealt = deal(sum(s.samples for s in shards), sum(s.bytes for s in shards), self.options)
        names = [shard_name(split, number) for number in range(len(dealt))]
        found = [destination.read_receipt(self.out, self.out, name) for name in names]
        done = {n: r.shard for n, r in enumerate(found) if r and r.made_from == made_from}
        left = [number for number in range(len(dealt)) if number not in done]
        tasks = (Mixture(self.out, names[n], made_from, places.find(dealt[n])) for n in left)
        sizes = [places.bytes(dealt[number]) for number in left]
        stage = f"{'shuffling' if self.options.shuffle else 'sharding'} {split}"
        large = large or sum(sizes) > 1e9
        with closing(self.workers.run(stage, mix, tasks, sizes, large)) as results:
            done |= {left[number]: receipt.shard for number, receipt in results}
        return tuple(done[number] for number in range(len(dealt)))


@contextmanager
def _writing(out: Path) -> Iterator[None]:
    """Name the cause if the folder cannot be written; readers name theirs themselves."""
    try:
        yield
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        advice = "free some space and run the command again: it resumes" if full else (
            "give a folder that you may write"
        )  # fmt: skip
        raise DataError(f"{out}: cannot be written ({error.strerror}); {advice}") from error
