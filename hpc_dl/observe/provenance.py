"""Identify what a result was made with: versions, git commit, and a digest of the weights."""

import contextlib
import hashlib
import json
import os
import platform
import socket
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core.programs import git
from hpc_dl.observe.run_directory import STARTS

#: Libraries whose versions may change a result.
LIBRARIES = (
    "hpc_dl", "horovod", "keras", "mpi4py", "numpy", "sklearn", "tensorflow", "torch"
)  # fmt: skip


def versions() -> dict[str, str]:
    """Return the versions of Python and of those libraries that this process has loaded."""
    loaded = {
        name: str(getattr(sys.modules[name], "__version__", "unknown"))
        for name in LIBRARIES
        if name in sys.modules
    }
    return {"python": platform.python_version(), **loaded}


def git_commit(script: str | os.PathLike[str]) -> str | None:
    """Return the commit of ``script``, or None where git does not track it.

    Returns:
        the hash, with ``-dirty`` at its end if a tracked file is changed.
    """
    path = Path(script).resolve()
    if not git(path.parent, "ls-files", "--error-unmatch", "--", path.name, timeout=10):
        return None
    describe = ("describe", "--always", "--dirty", "--abbrev=40", "--exclude=*")
    return git(path.parent, *describe, timeout=10) or None


def weights_digest(named: Iterable[tuple[str, Any]]) -> str:
    """Return the SHA-256, in hex, of the parameters' bytes, one after the other.

    Args:
        named: (name, array) in the model's order; the names do not count.

    >>> weights_digest([("w", np.zeros(2, np.float32))])[:8]
    'af5570f5'
    """
    digest = hashlib.sha256()
    for _, array in named:
        digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


class Start(NamedTuple):
    """A start of a run."""

    time: float
    """Seconds since 1970."""
    ranks: int
    host: str
    """That of rank 0."""
    command: Sequence[str] = ()
    """The script and its arguments."""
    versions: Mapping[str, str] = {}
    """Of Python and the libraries that were loaded."""
    commit: str | None = None
    """The git commit of the script."""


def record_start(folder: Path, ranks: int) -> None:
    """Add this start; training continues if that fails, as on a full disk.

    Only its owner can read the file: arguments may hold tokens.
    """
    script = sys.argv[0] if sys.argv else ""
    commit = git_commit(script) if os.path.isfile(script) else None
    start = Start(time.time(), ranks, socket.gethostname(), sys.argv, versions(), commit)
    line = json.dumps(start._asdict()) + "\n"
    with contextlib.suppress(OSError):
        descriptor = os.open(folder / STARTS, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        with open(descriptor, "wb") as file:
            file.write(line.encode())


def read_starts(folder: Path) -> list[Start]:
    """Return the starts of a run, the last one last; none if it has not recorded them."""
    starts = []
    with contextlib.suppress(OSError):
        for line in (folder / STARTS).read_text(errors="replace").splitlines():
            with contextlib.suppress(ValueError, TypeError, RecursionError):  # corrupt, or too new
                starts.append(Start(**json.loads(line)))
    return starts
