"""Fetch Horovod's source distribution, verify it, and apply the patches of this package."""

import hashlib
import importlib.resources
import logging
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from hpc_dl.core.lazy import require
from hpc_dl.core.programs import run_program
from hpc_dl.errors import BuildError

VERSION = "0.28.1"
#: The hash of the source distribution on the Python package index.
SHA256 = "92a43f5a94c43907a56805bad15f19700c62ffc83b7ca483f9e104e229f67ef0"
ARCHIVE = f"horovod-{VERSION}.tar.gz"
_FETCH_TIMEOUT = 300


@dataclass(frozen=True)
class Patch:
    """A unified diff against the source, and the reason for it."""

    name: str
    why: str
    diff: bytes


def patches() -> list[Patch]:
    """Return the patches of this package in the order in which they are applied."""
    folder = importlib.resources.files("hpc_dl.horovod_build") / "patches"
    found = sorted((item for item in folder.iterdir() if item.name.endswith(".patch")), key=str)
    if not found:
        raise BuildError(f"the package holds no patches in {folder}; install hpc_dl again")
    return [_read_patch(item.name, item.read_bytes()) for item in found]


def _read_patch(name: str, content: bytes) -> Patch:
    first, _, diff = content.partition(b"\n")
    why = first.decode().removeprefix("Why:").strip()
    return Patch(name, why, diff.lstrip(b"\n"))


def patches_digest() -> str:
    """Return a hash of all patches; part of the key of a cached wheel."""
    digest = hashlib.sha256()
    for patch in patches():
        digest.update(patch.name.encode() + b"\0" + patch.diff + b"\0")
    return digest.hexdigest()[:16]


def fetch(cache: Path, given: Path | None = None) -> Path:
    """Return the path of the source archive: the given one, the cached one, or a download.

    Args:
        cache: The directory in which the archive is kept, so that later builds need no network.
        given: An archive that the user has already.

    Raises:
        BuildError: The archive cannot be fetched, or its hash is not `SHA256`.
    """
    if given is not None:
        _check_hash(given)
        return given
    kept = cache / ARCHIVE
    if kept.is_file() and _sha256(kept) == SHA256:
        return kept
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as folder:
        fetched = _download(Path(folder))
        _check_hash(fetched)
        os.replace(fetched, kept)
    return kept


def _download(folder: Path) -> Path:
    # In pip's hash-checking mode no code of the archive runs before its hash is checked.
    wanted = folder / "requirements.txt"
    wanted.write_text(f"horovod=={VERSION} --hash=sha256:{SHA256}\n")
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "download"]
    command += ["--no-deps", "--no-binary", "horovod", "--no-build-isolation", "--require-hashes"]
    command += ["--no-input", "--progress-bar", "off", "-r", str(wanted), "-d", str(folder)]
    try:
        answer = run_program(command, _FETCH_TIMEOUT)
    except subprocess.TimeoutExpired as error:
        raise BuildError(
            f"pip did not fetch {ARCHIVE} within {error.timeout:g} s; {_OFFLINE_HINT}"
        ) from None
    archive = folder / ARCHIVE
    if answer.returncode != 0 or not archive.is_file():
        said = "\n".join((answer.stderr or answer.stdout).strip().splitlines()[-6:])
        raise BuildError(
            f"pip could not fetch horovod=={VERSION}; {_OFFLINE_HINT}. pip says:\n{said}"
        )
    return archive


_OFFLINE_HINT = (
    f"on a machine without network copy {ARCHIVE} here (`pip download --no-deps --no-binary "
    f"horovod horovod=={VERSION}` elsewhere) and pass it with --sdist"
)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _check_hash(archive: Path) -> None:
    try:
        found = _sha256(archive)
    except OSError as error:
        raise BuildError(f"cannot read {archive}: {error}") from error
    if found != SHA256:
        raise BuildError(
            f"{archive} is not the source of Horovod {VERSION} that the patches are made for: its "
            f"sha256 is {found}, expected {SHA256}. Delete it and fetch it again"
        )


def unpack(archive: Path, folder: Path) -> Path:
    """Unpack the archive into ``folder`` and return the root of the source."""
    try:
        with tarfile.open(archive) as tar:
            tar.extractall(folder, filter="data")
    except (OSError, tarfile.TarError) as error:
        raise BuildError(f"cannot unpack {archive} into {folder}: {error}") from error
    return folder / f"horovod-{VERSION}"


def apply_patches(source: Path) -> None:
    """Apply all patches of this package, each exactly, without fuzz.

    Raises:
        BuildError: A patch does not apply.
    """
    for patch in patches():
        apply_patch(patch, source)


def apply_patch(patch: Patch, source: Path) -> None:
    """Apply one patch exactly.

    Raises:
        BuildError: The patch does not apply.
        MissingComponentError: patch-ng is not installed.
    """
    patch_ng = require("patch_ng", "applying Horovod's patches", "hpc_dl[horovod]")
    with _collected_warnings() as warnings:
        parsed = patch_ng.fromstring(patch.diff)
        applied = parsed and parsed.apply(strip=1, root=os.fspath(source), fuzz=False)
    if not applied or warnings:
        details = "\n".join(warnings[-4:])
        raise BuildError(
            f"{patch.name} does not fit the source in {source}; it was made for Horovod {VERSION} "
            f"as published. {details}".rstrip()
        )


@contextmanager
def _collected_warnings() -> Iterator[list[str]]:
    """Collect the warnings that patch-ng logs, instead of printing them."""
    messages: list[str] = []

    class Collector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.levelno >= logging.WARNING:
                messages.append(record.getMessage())

    log = logging.getLogger("patch_ng")
    collector, level, propagate = Collector(), log.level, log.propagate
    log.addHandler(collector)
    log.propagate = False
    try:
        yield messages
    finally:
        log.removeHandler(collector)
        log.setLevel(level)
        log.propagate = propagate
