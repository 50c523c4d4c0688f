"""The output directory of a pack: its lock, and the receipts that make packing resumable.

Until the manifest is written, a hidden subdirectory holds the lock, the arguments, and a receipt
for each complete file. A receipt records the file's inputs, so a later attempt keeps exactly the
files that it would reproduce.
"""

import json
import logging
import os
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.file_locks import lock_file
from hpc_dl.core.files import NO_LOCKS, replace_file
from hpc_dl.data.listing import shortened
from hpc_dl.data.packed.manifest import (
    MANIFEST,
    UNFINISHED,
    DatasetManifest,
    Shard,
    read_manifest,
    write_manifest,
)
from hpc_dl.data.packing.source import Omission, file_state
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Seconds to wait for the lock: the workers of a pack that was killed end a moment later.
LOCK_TIMEOUT = 5.0
_LOCK = "lock"
_ARGUMENTS = "arguments.json"
_RECEIPT = ".receipt"
#: The file that names every part of the source that was not packed.
LEFT_OUT = "left-out.txt"
_OURS = re.compile(
    rf"(.+-\d{{6,}}\.(tar|idx\.npy)|{re.escape(MANIFEST)}|{re.escape(LEFT_OUT)})(\.part)?"
)


class Receipt(NamedTuple):
    """The record of a shard that a task has completed."""

    made_from: str
    shard: Shard
    suffixes: Mapping[str, int]
    """The suffixes that occur, each with its highest integer value (a possible class), or -1."""
    skipped: int
    reasons: list[str]
    """Why each was skipped."""
    omitted: Sequence[Omission] = ()


def check_destination(source: Path, out: Path) -> None:
    """Check that a pack can start or resume in ``out``.

    Raises:
        OptionError: The source and ``out`` are nested, or ``out`` contains something else.
    """
    if source.is_dir() and out.resolve().is_relative_to(source.resolve()):
        raise OptionError(
            f"{out} is inside the source {source}, and would be packed with it; choose a "
            "directory outside the source"
        )
    if out.resolve() in source.resolve().parents and (out / UNFINISHED).exists():
        raise OptionError(
            f"the source {source} is inside {out}; choose an output directory that does not "
            "contain it"
        )
    if os.path.lexists(out) and not out.is_dir():
        raise OptionError(f"{out} exists and is not a directory; choose a new or empty directory")
    names = sorted(set(os.listdir(out)) - {"lost+found"}) if out.exists() else []
    if names and not {MANIFEST, UNFINISHED} & set(names):
        raise OptionError(f"{out} is not empty: it has {shortened(names)}; choose a new directory")


@contextmanager
def locked(out: Path) -> Iterator[int]:
    """Create and lock the output directory; yield the lock's file descriptor.

    If an error comes before anything is complete, the directory is left as it was found.

    Raises:
        DataError: Another pack writes into it.
    """
    state, new = out / UNFINISHED, not out.exists()
    descriptor = _lock(out)
    try:
        yield descriptor
    except BaseException:
        with suppress(OSError):
            if (out / MANIFEST).exists():
                shutil.rmtree(state)
            elif not any(state.glob(f"*{_RECEIPT}")):
                _remove_shards(out, set())
                shutil.rmtree(state)
                if new:
                    out.rmdir()
        raise
    finally:
        os.close(descriptor)
    # Not before: NFS keeps an open file, and its directory. Another try may be removing it, too.
    shutil.rmtree(state, ignore_errors=True)


def _lock(out: Path) -> int:
    path, end = out / UNFINISHED / _LOCK, time.monotonic() + LOCK_TIMEOUT
    while True:
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        try:
            lock_file(descriptor, wait=False)
            if os.path.samestat(os.fstat(descriptor), os.stat(path)):
                return descriptor
        except (BlockingIOError, FileNotFoundError):
            pass
        except OSError as error:
            if error.errno not in NO_LOCKS:
                os.close(descriptor)
                raise
            log.warning(
                "%s: the file system does not support locks; do not run a second pack into it", out
            )
            return descriptor
        os.close(descriptor)
        if time.monotonic() > end:
            raise DataError(
                f"another pack is writing {out}; wait for it, or choose another directory"
            )
        time.sleep(0.05)


def record_arguments(out: Path, arguments: Mapping[str, Any]) -> None:
    """Record the arguments of this pack.

    Raises:
        OptionError: An unfinished earlier attempt had other arguments.
    """
    state, given = out / UNFINISHED, json.loads(json.dumps(arguments, default=str))
    earlier = _read_json(state / _ARGUMENTS)
    if earlier is not None:  # an earlier version may have had fewer options
        earlier = {**given, **earlier}
    if earlier is not None and earlier != given and any(state.glob(f"*{_RECEIPT}")):
        differing = [
            f"{name} was {earlier.get(name)!r} and is {value!r}"
            for name, value in given.items()
            if earlier.get(name) != value
        ]
        raise OptionError(
            f"{out} holds another pack that is not complete: {'; '.join(differing)}. Pass the same "
            "arguments to resume it, or remove the directory"
        )
    replace_file(state / _ARGUMENTS, [json.dumps(given).encode()])


def has_legacy_tokens(out: Path) -> bool:
    """Return whether a pack was begun by a release that added no beginning-of-text tokens."""
    if (out / MANIFEST).exists():
        return "start" not in read_manifest(out).details.get("tokenizer", {"start": ()})
    earlier = _read_json(out / UNFINISHED / _ARGUMENTS)
    has_begun = earlier is not None and any((out / UNFINISHED).glob(f"*{_RECEIPT}"))
    return has_begun and bool(earlier.get("--legacy-tokens", True))


def write_receipt(out: Path, receipt: Receipt) -> None:
    """Record that a shard is complete."""
    stored = {**receipt._asdict(), "shard": asdict(receipt.shard)}
    name = receipt.shard.path.removesuffix(".tar")
    replace_file(_receipt_path(out, name), [json.dumps(stored).encode()], durable=False)


def read_receipt(out: Path, folder: Path, name: str) -> Receipt | None:
    """Return the receipt of a shard in ``folder``, if both are there."""
    stored = _read_json(_receipt_path(out, name))
    if stored is None:
        return None
    shard = Shard(**stored["shard"])
    sizes = [file_state(folder / path)[0] for path in (shard.path, shard.index)]
    complete = sizes == [shard.bytes, shard.index_bytes]
    omitted = [Omission(*each) for each in stored.get("omitted", ())]
    return Receipt(**{**stored, "shard": shard, "omitted": omitted}) if complete else None


def remove_receipt(out: Path, name: str) -> None:
    """Invalidate a shard before it is rewritten."""
    _receipt_path(out, name).unlink(missing_ok=True)


def finish(out: Path, manifest: DatasetManifest, files: Mapping[str, bytes]) -> None:
    """Remove what earlier attempts left behind, and write some files and then the manifest."""
    _remove_shards(out, {path for s in manifest.shards() for path in (s.path, s.index)})
    for name, content in files.items():
        replace_file(out / name, [content])
    write_manifest(out, manifest)


def _remove_shards(out: Path, kept: set[str]) -> None:
    for name in os.listdir(out):
        if name not in kept and _OURS.fullmatch(name):
            os.unlink(out / name)


def _receipt_path(out: Path, name: str) -> Path:
    return out / UNFINISHED / f"{name}{_RECEIPT}"


def _read_json(path: Path) -> Any:
    """Return the content of a file; None if it is missing, or was lost in a power cut."""
    try:
        return json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return None
