"""Identify what a result was made with: versions, git commit, and a digest of the weights."""

import hashlib
import os
import platform
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np

from hpc_dl.core.programs import git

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
