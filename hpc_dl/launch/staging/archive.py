"""Pack a Python environment into one archive, which is cached between jobs."""

import os
import shutil
import subprocess
import tempfile
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.file_locks import lock_file
from hpc_dl.core.files import PART, replace_file
from hpc_dl.launch.staging.listing import File, fingerprint, walk

#: Directories in conda's base prefix that are not part of the environment.
_OF_CONDA = ("pkgs", "envs", "conda-bld")
#: A partial archive that has been idle for this many seconds belongs to a killed job.
_ABANDONED = 600.0


class Environment(NamedTuple):
    """The files of an environment, and their fingerprint."""

    prefix: Path
    files: list[File]
    key: str


def why_not(prefix: Path, run: Path) -> str:
    """Return the reason why an environment cannot be staged, or "" if it can."""
    if not ((prefix / "pyvenv.cfg").is_file() or (prefix / "conda-meta").is_dir()):
        return f"the Python in {prefix} is neither in a venv nor in a conda environment"
    if run.resolve().is_relative_to(prefix.resolve()):
        return f"the run directory is inside the environment {prefix}; use another --run-dir"
    return ""


def list_environment(prefix: Path) -> Environment:
    """List an environment; raises ``OSError``."""
    others = _OF_CONDA if (prefix / "conda-meta").is_dir() else ()

    def wanted(path: str) -> bool:  # Python writes compiled modules under another name first
        return path not in others and ("__pycache__/" not in path or path.endswith(".pyc"))

    files = walk(prefix, follow_links=False, wanted=wanted)[0]
    # Imports add compiled modules, and conda hard-links files between environments, which changes
    # their ctime.
    sources = [file[:-1] for file in files if "__pycache__" not in file.path]
    return Environment(prefix, files, fingerprint(prefix, sources))


def archive_path(environment: Environment, cache: Path) -> Path:
    """Return the path of an environment's archive, whether or not it exists yet."""
    ending = "zst" if shutil.which("zstd") else "gz"
    return cache / f"{_family(environment)}{environment.key}.tar.{ending}"


def pack(environment: Environment, archive: Path, stop: threading.Event) -> None:
    """Write the archive unless another job has, and remove older ones of this environment.

    Raises:
        OSError: The archive cannot be written, or ``stop`` was set.
    """
    archive.parent.mkdir(parents=True, exist_ok=True)
    with (archive.parent / f".{_family(environment)}lock").open("a") as lock:
        with suppress(OSError):  # a file system without locks: each job writes the same archive
            lock_file(lock.fileno(), wait=True)
        if archive.exists():
            return
        for old in archive.parent.iterdir():
            if old.name.startswith(_family(environment)) and old != archive:
                with suppress(OSError):
                    idle = time.time() - old.stat().st_mtime
                    # The lock may be local to this node, so another job may be writing.
                    if old.suffix != PART or idle > _ABANDONED:
                        old.unlink()
        # An environment may hold tokens, as in pip.conf.
        replace_file(archive, _tar(environment, archive, stop), mode=0o600, several_writers=True)


def _family(environment: Environment) -> str:
    """Return the file name prefix shared by all archives of an environment."""
    prefix = environment.prefix
    return f"{prefix.name.lstrip('.')[:40]}-{zlib.crc32(os.fsencode(prefix)):08x}-"


def _tar(environment: Environment, archive: Path, stop: threading.Event) -> Iterator[bytes]:
    compressor = "zstd -T0" if archive.suffix == ".zst" else "gzip -1"
    command = ["tar", "--create", f"--use-compress-program={compressor}", "--mode=u+rw"]
    command += ["--no-recursion", "--null", "--no-unquote", "--files-from=-"]
    with tempfile.TemporaryFile() as names, tempfile.TemporaryFile() as errors:
        names.writelines(b"./" + os.fsencode(file.path) + b"\0" for file in environment.files)
        names.seek(0)
        with subprocess.Popen(
            command, cwd=environment.prefix, stdin=names, stdout=subprocess.PIPE, stderr=errors
        ) as tar:
            assert tar.stdout is not None
            while data := tar.stdout.read(1 << 20):
                if stop.is_set():
                    raise OSError("the job ends")
                yield data
        # Exit code 1 means that a file changed while it was read, possibly just a __pycache__.
        if tar.returncode not in (0, 1):
            errors.seek(0)
            said = errors.read().decode(errors="replace").splitlines()
            raise OSError(said[0] if said else f"tar has ended with {tar.returncode}")
    if list_environment(environment.prefix).key != environment.key:
        raise OSError(f"{environment.prefix} has changed while it was packed")
