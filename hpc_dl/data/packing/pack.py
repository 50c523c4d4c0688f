"""The packing pipeline: plan, convert the source's parts, shuffle them, and write the manifest.

Every output file is a pure function of the source and the options, so the result does not depend on
the number of workers or attempts.
"""

import errno
import json
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.files import replace_file
from hpc_dl.data.listing import DirectoryTree, shortened
from hpc_dl.data.packed.manifest import (
    MANIFEST,
    UNFINISHED,
    Column,
    DatasetManifest,
    Shard,
    is_packed,
    read_manifest,
)
from hpc_dl.data.packed.tar import Sample, encode_sample, valid_key
from hpc_dl.data.packed.writing import shard_name
from hpc_dl.data.packing import destination, summary
from hpc_dl.data.packing.archives import extract, is_archive, needs_extraction
from hpc_dl.data.packing.destination import Receipt
from hpc_dl.data.packing.formats import (
    check_media_used,
    detect_format,
    find_files,
    list_source,
    report_unused,
    text_format,
)
from hpc_dl.data.packing.media import ARRAY, IMAGE
from hpc_dl.data.packing.options import PackOptions, flag
from hpc_dl.data.packing.readers.arrays import has_sample_files, read_arrays
from hpc_dl.data.packing.readers.arrow import read_arrow
from hpc_dl.data.packing.readers.csv_tables import read_csv
from hpc_dl.data.packing.readers.idx import open_idx
from hpc_dl.data.packing.readers.image_folders import main_medium, open_folders
from hpc_dl.data.packing.readers.json_lines import read_json
from hpc_dl.data.packing.readers.parquet import read_parquet
from hpc_dl.data.packing.readers.text import TOKENIZER_FILE, open_text
from hpc_dl.data.packing.readers.webdataset import open_tars
from hpc_dl.data.packing.source import (
    Omission,
    Source,
    SourcePart,
    deal,
    digest_of,
    file_state,
    leave_out,
    recording,
    state_of,
)
from hpc_dl.data.packing.tables import table_source
from hpc_dl.data.packing.tasks import Conversion, Mixture, Places, convert, mix
from hpc_dl.data.packing.workers import Workers
from hpc_dl.data.text.files import find_texts, out_of_memory
from hpc_dl.errors import DataError, HpcDlError, OptionError

log = logging.getLogger("hpc_dl")


#: CPU seconds from which it pays to start workers.
_LONG = 3.0
_TABLE_READERS = {
    "csv": read_csv,
    "parquet": read_parquet,
    "arrow": read_arrow,
    "numpy": read_arrays,
    "hdf5": read_arrays,
    "zarr": read_arrays,
}
#: Archives inside archives, as in ImageNet's training set, are extracted to this depth.
_NESTING = 2
#: A dry run extracts archives of at most this many bytes, into a temporary directory.
_DRY_RUN_BYTES = 200_000_000
#: The trial converts this many parts, each for this many seconds or 1/_SHARE of its bytes.
_TRIED = 3
_SECONDS = 0.3
_SHARE = 10
#: Samples that are tried of a part, however slow they are.
_FEWEST = 8
#: The assumed disk bandwidth in bytes/s, and shuffling cost in s/sample.
_DISK = 500e6
_MIXING = 15e-6


class Estimate(NamedTuple):
    """The estimated size of a pack, and the remaining work."""

    samples: int
    bytes: int
    space: int
    """Bytes that must be free."""
    processor_seconds: float
    disk_seconds: float
    tasks: int

    def seconds(self, workers: int) -> float:
        """Return the estimated time with this many workers."""
        return self.processor_seconds / max(1, min(workers, self.tasks)) + self.disk_seconds


class PackPlan(NamedTuple):
    """A summary of a pack, which is announced before it starts."""

    format: str
    splits: Sequence[str]
    columns: Sequence[Column]
    source_bytes: int
    estimate: Estimate
    workers: int
    free: int
    """The free disk space, in bytes."""


def pack(
    source: Path,
    out: Path,
    options: PackOptions | None = None,
    workers: Workers | None = None,
    *,
    announce: Callable[[PackPlan], None] = lambda plan: None,
    skip_broken: bool = False,
    dry_run: bool = False,
) -> DatasetManifest | None:
    """Pack a dataset, or resume packing it. If ``out`` is complete, do nothing.

    Args:
        source: A file or directory.
        out: The output directory.
        options: The packing options, or None for the defaults.
        workers: The worker processes and the progress callback. By default, this process works
            alone.
        announce: Called with the plan before anything is written.
        skip_broken: Skip any number of corrupt samples, not only a few.
        dry_run: Return None after ``announce``.

    Raises:
        DataError: The source cannot be read, or ``out`` cannot be written.
        OptionError: An option does not fit the source, or ``out`` contains something else.
    """
    options, workers = options or PackOptions(), workers or Workers()
    if not source.is_dir() and not source.is_file():
        state = "is not a regular file" if source.exists() else "does not exist"
        raise DataError(f"{source} {state}; pass the directory or file with the data")
    source = Path(os.path.abspath(source))  # a later try may have another working directory
    options = replace(options, masks=options.masks and Path(os.path.abspath(options.masks)))
    with _writing(out):
        destination.check_destination(source, out)
        if options.tokenizer is not None and destination.has_legacy_tokens(out):
            options = replace(options, legacy_tokens=True)
    job = _Pack(source, out, options, workers)
    with _writing(out):
        if dry_run or ((out / MANIFEST).exists() and not (out / UNFINISHED).exists()):
            return job.run(announce, skip_broken, dry_run)
        with destination.locked(out) as lock:
            job.workers = replace(workers, lock=lock)
            return job.run(announce, skip_broken, dry_run)


class _Pack:
    """One attempt to pack a source."""

    def __init__(self, source: Path, out: Path, options: PackOptions, workers: Workers):
        self.given = source
        self.out = out
        self.options = options
        self._has_choice = bool(options.format or options.column or options.tokenizer)
        """Whether the user has said which part of a directory to pack."""
        self.workers = workers
        self.path = source
        """The source, or the directory into which its archives were extracted."""
        self.tree = DirectoryTree()
        self.listed: list[str] = []
        """All files in `path`."""
        self.omitted: Iterable[Omission] = ()

    def run(
        self, announce: Callable[[PackPlan], None], skip: bool, dry_run: bool
    ) -> DatasetManifest | None:
        try:
            with recording() as self.omitted:
                self.listed = list_source(self.path, self.tree)
                if needs_extraction(self.path, self.listed, self.options):
                    return self._run_on_archives(announce, skip, dry_run)
                self._choose_format()
                self._record_arguments(dry_run)
                return self._run(announce, skip, dry_run)
        except MemoryError:
            raise out_of_memory(f"a row of {self.given}") from None
        except HpcDlError as error:
            error.args = tuple(self._as_given(a) if isinstance(a, str) else a for a in error.args)
            raise

    def _as_given(self, text: str) -> str:
        """Replace the paths of extracted files, which are temporary, with paths in the source."""
        return text.replace(str(self.path), str(self.given))

    def _run_on_archives(
        self, announce: Callable[[PackPlan], None], skip: bool, dry_run: bool
    ) -> DatasetManifest | None:
        fingerprint = digest_of((self.options, self.listed, state_of(self.listed)))
        if (self.out / MANIFEST).exists():
            return self._finished(fingerprint)
        self._record_arguments(dry_run)
        if not dry_run:
            self._extract(Path(os.path.abspath(self.out / UNFINISHED)), fingerprint)
            return self._run(announce, skip, dry_run, fingerprint)
        if sum(file_state(f)[0] for f in self.listed if is_archive(f)) > _DRY_RUN_BYTES:
            log.info(
                "%s would be extracted into %s and packed from there; the columns and the size "
                "are known only then",
                *(shortened([file for file in self.listed if is_archive(file)]), self.out),
            )
            return None
        with tempfile.TemporaryDirectory() as folder:
            self._extract(Path(folder), fingerprint)
            return self._run(announce, skip, dry_run, fingerprint)

    def _extract(self, folder: Path, fingerprint: str) -> None:
        """Extract the archives, unless an earlier attempt did, and continue with their files."""
        for depth in range(_NESTING):
            if depth and not needs_extraction(self.path, self.listed, self.options):
                break
            target = folder / f"extracted-{depth}"
            receipt = folder / f"extracted-{depth}.json"
            done = json.loads(receipt.read_bytes()) if receipt.exists() else {}
            if done.get("fingerprint") != fingerprint:
                receipt.unlink(missing_ok=True)
                with recording() as omitted:
                    extract(self.path, self.listed, target, self.workers.progress)
                own = [each._replace(name=self._as_given(each.name)) for each in omitted]
                done = {"fingerprint": fingerprint, "omitted": own}
                replace_file(receipt, [json.dumps(done).encode()])
            for each in done["omitted"]:
                leave_out(*each)
            self.path, self.tree = target, DirectoryTree()
            self.listed = list_source(target, self.tree)
        self._choose_format()

    def _choose_format(self) -> None:
        options = self.options
        format = options.format or detect_format(
            self.path, options.tokenizer is not None, self.listed
        )
        if options.masks and not options.format and self.path.is_dir() and format != "numpy":
            format = "images"  # even if a table lists them
        options.check(format)
        if format == "text" and options.tokenizer and not (options.format or options.legacy_tokens):
            for file in find_texts([self.path], options.encoding):
                if (own := text_format(file, options)) != "text":
                    raise OptionError(
                        f"{file} is a table among text files; pass --format {own} to pack only "
                        "the tables, or --format text to treat all files as prose"
                    )
        self.options = replace(options, format=format)

    def _record_arguments(self, dry_run: bool) -> None:
        if not dry_run and not (self.out / MANIFEST).exists():
            chosen = {flag(name): value for name, value in asdict(self.options).items()}
            destination.record_arguments(self.out, {"the source": self.given, **chosen})

    def _run(
        self, announce: Callable[[PackPlan], None], skip: bool, dry_run: bool, fingerprint: str = ""
    ) -> DatasetManifest | None:
        source = self._open()
        tasks = self._conversions(source)
        made_from = [task.made_from for task in tasks]
        fingerprint = fingerprint or digest_of((self.options, source.columns, made_from))
        if (self.out / MANIFEST).exists():
            return self._finished(fingerprint)
        self._report_unused(source)
        logged = self._omissions([])
        summary.log_omissions(logged)
        receipts = self._kept(tasks)
        left = [task for task in tasks if task.name not in receipts]
        with recording():  # the trial's omissions are reported when their parts are converted
            expected = estimate(source, [task.part for task in left])
        large = expected.processor_seconds > _LONG
        announce(self._plan(source, expected, large))
        if dry_run:
            return None
        sizes = [task.part.bytes for task in left]
        with closing(self.workers.run("packing", convert, left, sizes, large)) as results:
            receipts |= {left[number].name: receipt for number, receipt in results}
        done = [receipts[task.name] for task in tasks]
        done = [each._replace(reasons=list(map(self._as_given, each.reasons))) for each in done]
        details = {"source": self.options.format, **source.details}
        details |= summary.skipped_samples(done, skip)
        columns = summary.final_columns(source, done)
        omitted, known = self._omissions(done), set(logged)
        summary.log_omissions([each for each in omitted if each not in known])
        splits: dict[str, tuple[Shard, ...]] = {}
        for task, receipt in zip(tasks, done, strict=True):
            if receipt.shard.samples:
                splits[task.part.split] = (*splits.get(task.part.split, ()), receipt.shard)
        if not source.parts_are_shards:
            splits = {name: self._mix(name, shards, large) for name, shards in splits.items()}
        if self.options.resize is not None:
            details["resize"] = self.options.resize
        if omitted:
            details["left_out"] = summary.omission_groups(omitted)
        details["seed"] = self.options.seed if self.options.shuffle else None
        files = {}
        if listing := summary.omissions_file(omitted, done):
            files[destination.LEFT_OUT] = listing
        if source.tokenizer_file is not None:
            files[TOKENIZER_FILE] = source.tokenizer_file.read_bytes()
        manifest = DatasetManifest(columns, splits, {**details, "fingerprint": fingerprint})
        destination.finish(self.out, manifest, files)
        return manifest

    def _open(self) -> Source:
        path, options, format = self.path, self.options, str(self.options.format)
        if format == "images":
            source = open_folders(path, options, IMAGE, self.tree)
        elif format == "files":
            source = open_folders(path, options, main_medium(path, self.listed), self.tree)
        elif format == "mnist":
            source = open_idx(path, options)
        elif format == "webdataset":
            source = open_tars(path, options, self.listed)
        elif format == "text":
            source = open_text(path, options)
        else:
            source = self._open_table(format, find_files(path, format, self.listed))
        if not source.parts:
            raise DataError(f"{path} has no samples; pass the directory or file with the data")
        return source

    def _open_table(self, format: str, files: Sequence[str]) -> Source:
        path = self.path
        options = self.options
        if format == "numpy" and path.is_dir() and has_sample_files(files, options):
            replace(options, samples=None).check("files")
            return open_folders(path, options, ARRAY, self.tree)
        if options.masks is not None:
            raise OptionError("--masks needs a directory with one file per sample; omit it")
        if format == "jsonl":
            table = read_json(files, options, self.workers)
        else:
            table = _TABLE_READERS[format](files, options)
        return table_source(path, table, options, self.workers, self.listed)

    def _report_unused(self, source: Source) -> None:
        """Report every file that no part reads, so that no reader can drop one silently."""
        if not self.path.is_dir() or is_packed(self.path):
            return
        listed = [
            *self.listed,
            *(self.tree.files(self.options.masks) if self.options.masks else ()),
        ]
        used = {file for part in source.parts for file in part.files}
        if not self._has_choice:
            check_media_used(self.given, listed, used, str(self.options.format))
        used |= {each.name for each in self.omitted if each.kind == "file"}
        report_unused(listed, used, str(self.options.format))

    def _omissions(self, receipts: Sequence[Receipt]) -> list[Omission]:
        """Return the omissions so far, with paths relative to the source."""
        prefix = os.path.join(self.path if self.path.is_dir() else self.path.parent, "")
        found = [*self.omitted, *(each for receipt in receipts for each in receipt.omitted)]
        relative = (
            each._replace(name=each.name.removeprefix(prefix), reason=self._as_given(each.reason))
            for each in found
        )
        return list(dict.fromkeys(relative))

    def _conversions(self, source: Source) -> list[Conversion]:
        folder = self.out if source.parts_are_shards else self.out / UNFINISHED
        tasks, counts = [], dict[str, int]()
        for part in source.parts:
            counts[part.split] = number = counts.get(part.split, -1) + 1
            name = shard_name(part.split, number) + ("" if source.parts_are_shards else ".unmixed")
            made_from = digest_of((part.read, part.state))
            tasks.append(Conversion(self.out, folder, name, made_from, part))
        return tasks

    def _finished(self, fingerprint: str) -> DatasetManifest:
        manifest = read_manifest(self.out)
        if manifest.details.get("fingerprint") != fingerprint:
            raise OptionError(
                f"{self.out} already holds a packed dataset, made from another source, from an "
                "earlier version of this one, or with other options; remove the directory, or "
                "choose another"
            )
        log.info("%s is already packed", self.out)
        return manifest

    def _kept(self, tasks: Sequence[Conversion]) -> dict[str, Receipt]:
        """Return the receipts of earlier attempts that are still valid."""
        found = [(t, destination.read_receipt(self.out, t.folder, t.name)) for t in tasks]
        kept = {task.name: r for task, r in found if r and r.made_from == task.made_from}
        if changed := sum(receipt is not None for _, receipt in found) - len(kept):
            log.warning(
                "the source has changed since the last attempt: repacking %d parts", changed
            )
        if kept:
            log.info("resuming: %d of %d parts are done", len(kept), len(tasks))
        return kept

    def _plan(self, source: Source, expected: Estimate, large: bool) -> PackPlan:
        existing = next(path for path in (self.out, *self.out.absolute().parents) if path.exists())
        return PackPlan(
            format=str(self.options.format),
            splits=list(dict.fromkeys(part.split for part in source.parts)),
            columns=summary.merged(source.columns),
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
    """Convert an ``OSError`` into an error about ``out``; readers report their own errors."""
    try:
        yield
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        advice = "free some space and run the command again to resume" if full else (
            "choose a writable directory"
        )  # fmt: skip
        raise DataError(f"{out}: cannot be written ({error.strerror}); {advice}") from error


def estimate(source: Source, left: Sequence[SourcePart]) -> Estimate:
    """Estimate size and time by converting the first samples of a few parts, without writing.

    Args:
        left: The parts that no earlier attempt has written.

    Raises:
        DataError: These samples cannot be packed.
    """
    parts = source.parts
    samples = size = read = 0
    next(parts[0].read(), None)  # the time of imports must not be multiplied
    began = time.perf_counter()
    for part in parts[:: -(-len(parts) // _TRIED)]:
        end, done = time.perf_counter() + _SECONDS, 0
        with closing(part.read()) as items:  # type: ignore[type-var]
            for count, (sample, done) in enumerate(items):
                if isinstance(sample, Sample):
                    samples += 1
                    size += len(encode_sample(Sample(valid_key(sample.key), sample.members)))
                enough = count > 200 and done > max(1e6, part.bytes / _SHARE)
                if enough or (count >= _FEWEST and time.perf_counter() > end):
                    break
            else:
                done = part.bytes
        read += done
    total = sum(part.bytes for part in parts)
    scale, rest = total / max(1, read), sum(part.bytes for part in left) / max(1, total)
    mixed = not source.parts_are_shards
    written = size * scale * (rest + mixed)
    seconds = (time.perf_counter() - began) * scale * rest + mixed * samples * scale * _MIXING
    return Estimate(
        round(samples * scale), round(size * scale), round(written), seconds, written / _DISK,
        max(1, len(left)),
    )  # fmt: skip
