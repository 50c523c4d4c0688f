"""The cache of built Horovod wheels, keyed by everything that a wheel depends on.

Each entry is a directory with the wheel and ``wheel.json``, which records the key and the wheel's
name and hash. That file is written last, so an interrupted build never looks complete.
"""

import contextlib
import hashlib
import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from hpc_dl.core.file_locks import lock_file
from hpc_dl.core.files import NO_LOCKS, cache_folder, replace_file
from hpc_dl.errors import BuildError

METADATA = "wheel.json"
LOG = "build.log"
#: Bytes of a wheel that are copied at a time.
_PIECE = 1 << 20
_CACHE_HINT = "choose another cache with --wheel-dir or XDG_CACHE_HOME"


@dataclass(frozen=True)
class Key:
    """Everything that a compiled Horovod depends on. Any change requires another wheel.

    Args:
        horovod: Horovod's version.
        patches: A hash of the applied patches.
        python: The Python version and ABI.
        machine: The CPU architecture and the instruction set extensions used.
        torch: PyTorch's version with its local part, or None if it is excluded.
        tensorflow: TensorFlow's version, or None if it is excluded.
        mpi: The name, version and location of the MPI library.
        gpu: ``nccl``, ``mpi`` or ``none``.
        cuda: The CUDA and NCCL versions, or None.
        settings: The compiler and flags set by the user and the compiler's run paths, or None.
    """

    horovod: str
    patches: str
    python: str
    machine: str
    torch: str | None
    tensorflow: str | None
    mpi: str
    gpu: str
    cuda: str | None
    settings: str | None = None

    @property
    def digest(self) -> str:
        """A hash of all fields."""
        parts = asdict(self)
        if self.settings is None:  # older wheels have no such part
            del parts["settings"]
        return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]

    @property
    def name(self) -> str:
        """A readable directory name that is unique to this key."""
        parts = [f"horovod-{self.horovod}", self.python]
        parts += [f"torch{self.torch}"] if self.torch else []
        parts += [f"tf{self.tensorflow}"] if self.tensorflow else []
        parts += [self.gpu] if self.gpu != "none" else []
        return "-".join([*parts, self.digest])


@dataclass(frozen=True)
class CachedWheel:
    """A complete wheel, whose hash was verified."""

    path: Path
    key: Key
    seconds: float
    log: Path


def default_folder(environ: Mapping[str, str]) -> Path:
    """Return ``$XDG_CACHE_HOME/hpc_dl/wheels``, by default below ``~/.cache``.

    Raises:
        BuildError: There is no home directory, and the temporary fallback is not private.
    """
    try:
        return cache_folder("wheels", environ)
    except OSError as error:
        raise BuildError(
            f"no home directory, and a temporary one cannot be used: {error}; {_CACHE_HINT}"
        ) from None


def find_wheel(folder: Path, key: Key) -> CachedWheel | None:
    """Return the cached wheel for a key, if it is complete and unmodified."""
    wheel = _read_wheel(folder / key.name)
    return wheel if wheel is not None and wheel.key == key else None


def list_wheels(folder: Path) -> list[CachedWheel]:
    """Return all complete wheels in the cache, the newest first."""
    try:
        folders = list(folder.iterdir())
    except OSError:  # missing, or not readable
        return []
    wheels = [wheel for home in folders if (wheel := _read_wheel(home)) is not None]
    return sorted(wheels, key=lambda wheel: wheel.path.stat().st_mtime, reverse=True)


def _read_wheel(home: Path) -> CachedWheel | None:
    try:
        data = json.loads((home / METADATA).read_text())
        key = Key(**data["key"])
        path = home / Path(data["wheel"]).name
        if _sha256(path) != data["sha256"]:
            return None
        return CachedWheel(path, key, float(data["seconds"]), home / LOG)
    except (OSError, ValueError, KeyError, TypeError):
        return None


def store_wheel(folder: Path, key: Key, built: Path, seconds: float) -> CachedWheel:
    """Copy a new wheel into the cache.

    Args:
        folder: The cache directory.
        key: The wheel's cache key.
        built: The path of the wheel.
        seconds: The duration of the build.

    Raises:
        BuildError: The cache is not writable.
    """
    try:
        return _store_wheel(folder / key.name, key, built, seconds)
    except OSError as error:
        raise _write_error(folder, error) from error


def _store_wheel(home: Path, key: Key, built: Path, seconds: float) -> CachedWheel:
    home.mkdir(parents=True, exist_ok=True)
    (home / METADATA).unlink(missing_ok=True)
    path = home / built.name
    with built.open("rb") as wheel:
        _write(path, iter(lambda: wheel.read(_PIECE), b""))
    data = {
        "key": asdict(key),
        "wheel": path.name,
        "sha256": _sha256(path),
        "seconds": round(seconds, 1),
    }
    _write(home / METADATA, [json.dumps(data, indent=2).encode() + b"\n"])
    return CachedWheel(path, key, seconds, home / LOG)


def _write(path: Path, content: Iterable[bytes]) -> None:
    # Where the file system has no locks, two builds may write the same file.
    replace_file(path, content, mode=0o644, several_writers=True)


@contextlib.contextmanager
def lock_key(folder: Path, key: Key, waiting: str) -> Iterator[None]:
    """Hold a key's lock, so that the same wheel is not built twice concurrently.

    Args:
        folder: The cache directory.
        key: The wheel's cache key.
        waiting: A message to print if another process holds the lock.

    Raises:
        BuildError: The cache is not writable.
    """
    home = folder / key.name
    try:
        home.mkdir(parents=True, exist_ok=True)
        lock = (home / ".lock").open("w")
    except OSError as error:
        raise _write_error(folder, error) from error
    with lock:
        try:
            lock_file(lock.fileno(), wait=False)
        except BlockingIOError:
            print(waiting, file=sys.stderr, flush=True)
            lock_file(lock.fileno(), wait=True)
        except OSError as error:
            if error.errno not in NO_LOCKS:
                raise _write_error(folder, error) from error
            # Two builds at once waste time but are correct: files are replaced atomically.
            print(f"continuing without a lock in {folder}: {error}", file=sys.stderr, flush=True)
        yield


def _write_error(folder: Path, error: OSError) -> BuildError:
    return BuildError(f"cannot write to the wheel cache {folder}: {error}; {_CACHE_HINT}")


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
