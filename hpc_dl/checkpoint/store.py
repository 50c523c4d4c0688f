"""`Store`: list, create, verify, read and remove the checkpoints in a directory.

A checkpoint is a directory such as ``step-000000120.7``, the 7th save, after 120 steps. Each rank
writes a shard into it. The manifest commits the checkpoint. While the directory is being written or
removed, it has its temporary name, so shards without either name have lost their manifest.
Directories are never rewritten, so a step that is saved twice has two. The checkpoint with the name
``best`` is the newest one in ``_named/best``, a checkpoint directory of its own.

We assume what local file systems, NFS, Lustre and GPFS provide: rename and mkdir are atomic across
hosts, data survives a power failure after ``fsync``, and close-to-open consistency.
"""

import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import xxhash

from hpc_dl.checkpoint.format.files import (
    StorageError,
    check_manifest_size,
    digest_of,
    disk_error,
    exists,
    is_link,
    make_folder,
    on_disk,
    read_file,
    remove_file,
    remove_folder,
    rename_folder,
    write_durably,
)
from hpc_dl.checkpoint.format.manifest import EXPLICIT_KEY, NAME_KEY, Manifest
from hpc_dl.checkpoint.format.reader import CheckpointFiles, read_states
from hpc_dl.checkpoint.format.shards import read_shards
from hpc_dl.checkpoint.format.tree import Flat
from hpc_dl.checkpoint.storage.lock import RESERVE, RESERVE_BYTES, Lock
from hpc_dl.core.files import PART
from hpc_dl.core.retries import retry, without_waiting
from hpc_dl.errors import CheckpointError, OptionError

log = logging.getLogger("hpc_dl.checkpoint")

MANIFEST = "manifest.json"
NAMED = "_named"
_FOLDER = re.compile(r"step-(\d+)\.(\d+)")
#: A name is a directory's, and must not read as a step on the command line.
_NAME = re.compile(r"(?!\d+$)\w[\w.=+-]{0,99}")


class Entry(NamedTuple):
    """A complete checkpoint; ``attempt`` is the sequence number of its save."""

    step: int
    attempt: int
    folder: Path
    manifest: Manifest

    @property
    def name(self) -> str | None:
        """The name of a named checkpoint, or None."""
        return self.manifest.facts.get(NAME_KEY)


class Contents(NamedTuple):
    """The contents of a checkpoint directory, newest first.

    Attributes:
        complete: Checkpoints with a manifest. Their files may be corrupt; see `Store.verify`.
        unreadable: Directories whose manifest is lost, corrupt, too new or unreadable, with the
            error. Only in the last case is that a `StorageError`.
        unfinished: Directories of running or aborted saves, and those that a purge has emptied.
    """

    complete: list[Entry]
    unreadable: dict[Path, CheckpointError]
    unfinished: list[Path]

    def inaccessible(self) -> list[tuple[int, int, StorageError]]:
        """Return the save's number, the step and the error of each manifest that may be intact."""
        return [
            (*save_numbers(folder), not_skipped(error, folder))
            for folder, error in self.unreadable.items()
            if isinstance(error, StorageError)
        ]


class _Kind(NamedTuple):
    """The facts of a manifest that decide how long its checkpoint is kept."""

    is_finite: bool
    is_explicit: bool

    @classmethod
    def of(cls, manifest: Manifest) -> "_Kind":
        return cls(manifest.divergence is None, bool(manifest.facts.get(EXPLICIT_KEY)))


class Store:
    """A checkpoint directory. Any process may read it, but only one rank of one job modifies it.

    Args:
        root: The directory.
        lock: The lock of the job that modifies it, which is checked before each change.
        is_node_local: Whether it holds only copies, which are not kept without their manifest.
    """

    def __init__(self, root: Path, lock: Lock | None = None, is_node_local: bool = False):
        self.root = root
        self._lock = lock
        self._is_node_local = is_node_local
        self._writing: set[Path] = set()
        self._kinds: dict[Path, tuple[bytes, _Kind]] = {}
        """The hash and the kind of each decoded or written manifest."""
        self._decoded: tuple[bytes, Manifest] | None = None
        """The hash and the content of the last decoded manifest, which a resume asks for again."""

    def named(self, name: str) -> "Store":
        """Return the directory of the checkpoint with a name, which need not exist yet.

        Raises:
            OptionError: The name is not valid.
        """
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise OptionError(
                f"{name!r} is not a valid name for a checkpoint; use a word such as 'best', with "
                "up to 100 letters, digits and the characters _ . = + -, and not only digits"
            )
        return Store(self.root / NAMED / name, self._lock)

    def names(self) -> list[str]:
        """Return the names of the named checkpoints, in alphabetical order."""
        return sorted(
            path.name
            for path in _list(self.root / NAMED)
            if _NAME.fullmatch(path.name)
            and not all(self._is_unfinished(folder) for _, _, folder in Store(path)._folders())
        )

    def has_saves(self) -> bool:
        """Return whether any save was completed, without reading a manifest."""
        return any(not _has_no_manifest(folder) for _, _, folder in self._folders())

    def last_attempt(self) -> int:
        """Return the sequence number of the latest save, or 0 if there is none."""
        return max((attempt for attempt, _, _ in self._folders()), default=0)

    def folder(self, step: int, attempt: int) -> Path:
        """Return the directory of a save."""
        return self.root / f"step-{step:09d}.{attempt}"

    def begin(self, step: int, attempt: int = 0) -> Path:
        """Create the directory of a new checkpoint, and remove the remains of aborted saves.

        The save is in progress until `commit` or `discard` is called.

        Args:
            step: The number of completed training steps.
            attempt: The sequence number of the save, or 0 for the next one.

        Raises:
            CheckpointError: The directory cannot be created.
        """
        self._check_lock()
        make_folder(self.root)
        found = self._folders()
        for _, _, folder in found:
            with without_waiting():  # A later save can clean up as well.
                if folder not in self._writing and self._is_unfinished(folder):
                    self._clear(folder)
        if self.root.parent.name != NAMED and not exists(self.root / RESERVE):
            write_durably(self.root / RESERVE, [bytes(RESERVE_BYTES)])
        # An aborted save's number is not reused, because a rank may still be writing to its
        # directory.
        last = max((attempt for attempt, _, _ in found), default=0)
        folder = self.folder(step, attempt or last + 1)
        if not make_folder(folder):
            raise CheckpointError(
                f"another job has just created {folder}; use separate directories"
            )
        write_durably(folder / (MANIFEST + PART), [])  # `commit` fills it, and renames it.
        self._writing.add(folder)
        return folder

    def commit(self, folder: Path, manifest: Manifest) -> Entry:
        """Complete a checkpoint by writing its manifest, after all ranks have written their files.

        Raises:
            CheckpointError: The manifest cannot be written, or a restore would refuse it.
        """
        self._check_lock()
        text = manifest.encode()
        # Once committed, it displaces older checkpoints, so it must pass the reader's checks now.
        try:
            check_manifest_size(text)
            Manifest.decode(text)
        except CheckpointError as error:
            raise CheckpointError(
                f"{folder} is not saved, because it could not be read back: {error}. Older "
                "checkpoints are kept"
            ) from error
        write_durably(folder / MANIFEST, [text])
        self._kinds[folder] = xxhash.xxh3_128_digest(text), _Kind.of(manifest)
        self._decoded = None
        self._writing.discard(folder)
        return Entry(manifest.step, save_numbers(folder)[0], folder, manifest)

    def discard(self, folder: Path) -> None:
        """Remove the directory of a failed save, once no rank writes to it any more.

        Errors are only logged; the next save removes whatever remains.
        """
        self._writing.discard(folder)
        try:
            self._check_lock()
        except CheckpointError as error:
            log.warning("%s", error)
        else:
            self._clear(folder)

    def discard_newest(self, steps: Container[int]) -> None:
        """Remove the most recent checkpoints for as long as they are of one of ``steps``."""
        for _, step, folder in self._folders():
            if step not in steps:
                break
            if not self._has_lost_manifest(folder):
                self.discard(folder)

    def contents(
        self,
        until: Callable[[Entry], bool] | None = None,
        among: Callable[[int, int], bool] | None = None,
    ) -> Contents:
        """Read the manifests, newest first. A directory may have thousands.

        Args:
            until: Stop after the first complete checkpoint for which this is true.
            among: Selects the directories to read, given the number of the save and the step.

        Raises:
            CheckpointError: The directory cannot be read.
        """
        found = Contents([], {}, [])
        for attempt, step, folder in self._folders():
            if among is not None and not among(attempt, step):
                continue
            try:
                found.complete.append(self._entry(folder))
            except FileNotFoundError:
                if self._has_lost_manifest(folder):
                    found.unreadable[folder] = CheckpointError(
                        f"{folder} has lost its manifest, so its shards are kept but not used; "
                        f"copy {MANIFEST} from a backup, or remove that directory"
                    )
                else:
                    found.unfinished.append(folder)
            except CheckpointError as error:
                found.unreadable[folder] = error
            else:
                if until is not None and until(found.complete[-1]):
                    return found
        self._decoded = None
        return found

    def entry(self, folder: Path, text: bytes | None = None) -> Entry:
        """Return one complete checkpoint; ``text`` is its manifest, if that was read already.

        Raises:
            CheckpointError: Its manifest is missing, damaged or too new.
        """
        try:
            return self._entry(folder, text)
        except OSError as error:
            raise disk_error("read", folder / MANIFEST, error) from error
        finally:
            self._decoded = None  # This is the last use in a resume, and it may be large.

    def _entry(self, folder: Path, text: bytes | None = None) -> Entry:
        try:
            text = read_file(folder / MANIFEST) if text is None else text
            digest = xxhash.xxh3_128_digest(text)
            decoded = self._decoded
            if decoded is None or decoded[0] != digest:
                decoded = self._decoded = digest, Manifest.decode(text)
        except MemoryError as error:  # It may be intact, so it must not be skipped as damaged.
            raise StorageError(f"{folder / MANIFEST} does not fit in memory") from error
        except StorageError:
            raise
        except CheckpointError as error:
            raise CheckpointError(f"{folder}: {error}") from error
        manifest = decoded[1]
        self._kinds[folder] = digest, _Kind.of(manifest)
        return Entry(manifest.step, save_numbers(folder)[0], folder, manifest)

    def entries(self, until: Callable[[Entry], bool] | None = None) -> list[Entry]:
        """Return the complete checkpoints, newest first; see `contents` for ``until``.

        Raises:
            CheckpointError: The directory or its newest manifest cannot be read.
        """
        found = self.contents(until)
        for attempt, _, error in found.inaccessible():
            if not found.complete or attempt > found.complete[0].attempt:
                raise error
        return found.complete

    def newest(self) -> Entry | None:
        """Return the first of the `entries`, if any, without reading the others."""
        return next(iter(self.entries(until=lambda _: True)), None)

    def verify(
        self,
        entry: Entry,
        files: Iterable[int] | None = None,
        reader: CheckpointFiles | None = None,
    ) -> None:
        """Verify the checksums of all files, or of those whose indices are in ``files``.

        Args:
            reader: Opens the files and keeps them open for what is read next.

        Raises:
            CheckpointError: A file is missing or corrupt.
        """
        records = entry.manifest.files
        for number in range(len(records)) if files is None else files:
            record, path = records[number], entry.folder / records[number].name
            span = entry.manifest.span(number)
            # One byte too many is enough to show that a file is too long.
            wanted = range(record.bytes + 1) if span is None else span
            found = digest_of(path, wanted) if reader is None else reader.file(number).digest()
            if found.bytes != record.bytes:
                size = on_disk("read", path, path.stat).st_size
                # A pack holds several shards.
                expected = sum(other.bytes for other in records if other.name == record.name)
                raise CheckpointError(
                    f"{path} is damaged: it has {size} bytes instead of {expected}; "
                    "restore an older checkpoint"
                )
            if found.xxh3 != record.xxh3:
                raise CheckpointError(
                    f"{path} is damaged: it does not match its checksum; restore an older "
                    "checkpoint"
                )

    def prune(
        self,
        keep: int | None,
        spare: Container[int] = (),
        keep_every: int | None = None,
        keep_explicit: bool = False,
    ) -> list[Path]:
        """Remove old checkpoints and the remains of aborted saves.

        Checkpoints with non-finite parameters do not count toward ``keep``, so they never displace
        finite ones. The newest checkpoint is kept in either case, for debugging. A checkpoint that
        cannot be read is kept, and does not count either. Named checkpoints are never removed, and
        nor are those that have lost their manifest.

        The only checkpoint of a step that is kept forever is not read once ``keep`` newer steps are
        known. It then does not count among the explicit saves, and stays even if it is damaged.

        Args:
            keep: The number of checkpointed steps to keep, or None to keep all.
            spare: Additional steps to keep, because they are being read.
            keep_every: Never delete checkpoints at multiples of this many steps.
            keep_explicit: Also keep the newest ``keep`` steps that the script has saved itself.

        Returns:
            The removed directories.
        """
        self._check_lock()
        complete: list[tuple[int, Path, _Kind]] = []
        damaged = []
        old = []
        folders = self._folders()
        saves = Counter(step for _, step, _ in folders)
        finite_steps: set[int] = set()
        for attempt, step, folder in folders:
            is_forever = keep is None or (
                _is_multiple(step, keep_every) and len(finite_steps) >= keep
            )
            if is_forever and saves[step] == 1:
                with without_waiting():
                    if folder not in self._writing and self._is_unfinished(folder):
                        old.append(folder)
                continue
            try:
                kind = self._kind(folder)
            except FileNotFoundError:
                if folder not in self._writing and self._is_unfinished(folder):
                    old.append(folder)
            except StorageError as error:
                log.warning("%s", error)
            except CheckpointError:
                damaged.append((attempt, step, folder))
            else:
                complete.append((step, folder, kind))
                if kind.is_finite:
                    finite_steps.add(step)
        of_step: dict[tuple[int, bool], Path] = {}
        explicit: dict[int, Path] = {}
        for step, folder, kind in complete:
            of_step.setdefault((step, kind.is_finite), folder)
            if keep_explicit and kind.is_finite and kind.is_explicit:
                explicit.setdefault(step, folder)
        newest = [folder for (_, finite), folder in of_step.items() if finite or keep is None][
            :keep
        ]
        oldest = min((save_numbers(folder)[0] for folder in newest), default=0) if keep else 0
        stay = {*newest, *(folder for _, folder, _ in complete[: 1 if keep else 0])}
        stay.update(list(explicit.values())[:keep])
        stay |= {folder for (step, _), folder in of_step.items() if _is_multiple(step, keep_every)}
        old[:0] = [folder for _, folder, _ in complete if folder not in stay] + [
            folder
            for attempt, step, folder in damaged
            if attempt < oldest and not _is_multiple(step, keep_every)
        ]
        with without_waiting():  # The next save tries again.
            return [f for f in old if save_numbers(f)[1] not in spare and self._clear(f)]

    def _kind(self, folder: Path) -> _Kind:
        """Return the kind of a checkpoint, decoding its manifest at most once.

        The file is still read, so that a checkpoint that was damaged since displaces no other.
        """
        with without_waiting():
            text = read_file(folder / MANIFEST)
        digest = xxhash.xxh3_128_digest(text)
        if folder not in self._kinds or self._kinds[folder][0] != digest:
            self._kinds[folder] = digest, _Kind.of(Manifest.decode(text))
        return self._kinds[folder][1]

    def read(self, entry: Entry, rank: int, paths: Container[str] | None = None) -> Flat:
        """Read the state that one rank saved, optionally only the tensors in ``paths``.

        Raises:
            CheckpointError: A file is missing or corrupt, or there was no such rank.
        """
        return self.read_ranks(entry, [rank], paths)[0]

    def read_ranks(
        self,
        entry: Entry,
        ranks: Sequence[int] | None = None,
        paths: Container[str] | None = None,
    ) -> list[Flat]:
        """Read the states of several ranks, by default of all ranks that saved.

        Replicated tensors are read once and shared between the returned states.

        Raises:
            CheckpointError: A file is missing or corrupt, or there was no such rank.
        """
        size = entry.manifest.size
        ranks = range(size) if ranks is None else ranks
        if any(not 0 <= rank < size for rank in ranks):
            raise CheckpointError(f"{entry.folder} has the states of ranks 0 to {size - 1} only")
        if entry.manifest.union is not None:
            return read_states(entry.folder, entry.manifest, ranks, paths)
        return read_shards(entry.folder, entry.manifest, ranks, paths)

    def _is_unfinished(self, folder: Path) -> bool:
        """Return whether a directory is proven to be empty, or half written or removed."""
        if not _has_no_manifest(folder):
            return False
        try:  # NFS keeps a removed file under a hidden name while it is open.
            names = [path.name for path in _list(folder) if not path.name.startswith(".")]
        except CheckpointError as error:
            log.warning("%s", error)
            return False
        return self._is_node_local or not names or any(name.endswith(PART) for name in names)

    def _has_lost_manifest(self, folder: Path) -> bool:
        # In this order, because a running job may commit the save meanwhile.
        return not self._is_unfinished(folder) and _has_no_manifest(folder)

    def _check_lock(self) -> None:
        if self._lock is not None:
            self._lock.check()

    def _folders(self) -> list[tuple[int, int, Path]]:
        """Return (attempt, step, directory) for every checkpoint, newest first."""
        folders = [path for path in _list(self.root) if _FOLDER.fullmatch(path.name)]
        return sorted(((*save_numbers(folder), folder) for folder in folders), reverse=True)

    def _clear(self, folder: Path) -> bool:
        """Remove a checkpoint; return False and log a warning if that fails."""
        self._kinds.pop(folder, None)
        try:
            if is_link(folder):  # Its target belongs to another run, or to an archive.
                remove_file(folder)
                return True
            rename_folder(folder / MANIFEST, folder / (MANIFEST + PART))
            return remove_folder(folder)
        except CheckpointError as error:
            log.warning("%s", error)
            return False


def not_skipped(error: CheckpointError, folder: Path) -> StorageError:
    """Return the error of a restore that cannot read a checkpoint, which may well be intact."""
    return StorageError(
        f"{error}. {folder.name} may be intact, so it is not skipped: run the same command again "
        "when it can be read, or move that directory away to resume from an older checkpoint"
    )


def _list(folder: Path) -> list[Path]:
    """Return the entries of a directory, or none if it does not exist."""
    try:
        return retry(lambda: list(folder.iterdir()), folder)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise disk_error("read", folder, error) from error


def _has_no_manifest(folder: Path) -> bool:
    """Return whether the manifest is certainly missing, not only unreadable for a moment."""
    try:
        retry(lambda: os.stat(folder / MANIFEST), folder)
    except FileNotFoundError:
        return True
    except OSError as error:
        log.warning("%s", disk_error("read", folder / MANIFEST, error))
    return False


def _is_multiple(step: int, of: int | None) -> bool:
    return of is not None and step % of == 0


def save_numbers(folder: Path) -> tuple[int, int]:
    """Parse (attempt, step) from a directory name."""
    match = _FOLDER.fullmatch(folder.name)
    if match is None:
        raise CheckpointError(f"{folder} is not named like a checkpoint, step-STEP.NUMBER")
    return int(match[2]), int(match[1])
