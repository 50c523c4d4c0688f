"""Record a run's provenance: library versions, git commit, weight digest and start history."""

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

from hpc_dl.cluster.launcher_env import COMMIT, runs_as_horovod
from hpc_dl.core.json_lines import append_line, parse_fields, read_log
from hpc_dl.core.programs import describe_commit, git
from hpc_dl.runs.directory import STARTS

#: Libraries whose versions may change a result.
LIBRARIES = (
    "hpc_dl", "horovod", "jax", "keras", "mpi4py", "numpy", "sklearn", "tensorflow", "torch"
)  # fmt: skip


def versions() -> dict[str, str]:
    """Return the versions of Python and of the `LIBRARIES` that this process has imported."""
    loaded = {
        name: str(getattr(sys.modules[name], "__version__", "unknown"))
        for name in LIBRARIES
        if name in sys.modules
    }
    if (mpi := sys.modules.get("hpc_dl.comm.mpi.library")) is not None:  # It unlists mpi4py.
        loaded["mpi4py"] = mpi.VERSION
    if runs_as_horovod():
        loaded.pop("horovod", None)
    return {"python": platform.python_version(), **loaded}


def git_commit(script: str | os.PathLike[str]) -> str | None:
    """Return the git commit of ``script``, or None if git does not track it.

    The hash ends in ``-dirty`` if any tracked file is modified. In a job with a code snapshot, it
    describes the submission.
    """
    path = Path(script).resolve()
    submitted = os.environ.get(COMMIT, "")
    listing = ("ls-tree", submitted.removesuffix("-dirty"), "--", path.name)
    if submitted and git(path.parent, *listing, timeout=10):
        return submitted
    if not git(path.parent, "ls-files", "--error-unmatch", "--", path.name, timeout=10):
        return None
    return describe_commit(path.parent) or None


def weights_digest(named: Iterable[tuple[str, Any]]) -> str:
    """Return the hexadecimal SHA-256 of the parameters' concatenated bytes.

    Args:
        named: ``(name, array)`` pairs in the model's order. The names are ignored.

    >>> weights_digest([("w", np.zeros(2, np.float32))])[:8]
    'af5570f5'
    """
    digest = hashlib.sha256()
    for _, array in named:
        digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


class Start(NamedTuple):
    """One start of a run, as recorded in ``starts.jsonl``."""

    time: float
    """The Unix time of the start."""
    ranks: int
    host: str
    """The host of rank 0."""
    command: Sequence[str] = ()
    """The script and its arguments."""
    versions: Mapping[str, str] = {}
    """The versions of Python and the imported libraries."""
    commit: str | None = None
    """The git commit of the script."""


def record_start(folder: Path, ranks: int) -> None:
    """Append this start to ``starts.jsonl``, ignoring errors such as a full disk.

    Only its owner can read the file, because arguments may hold secrets.
    """
    script = sys.argv[0] if sys.argv else ""
    commit = git_commit(script) if os.path.isfile(script) else None
    start = Start(time.time(), ranks, socket.gethostname(), sys.argv, versions(), commit)
    with contextlib.suppress(OSError):
        append_line(folder / STARTS, json.dumps(start._asdict()), mode=0o600)


def read_starts(folder: Path) -> list[Start]:
    """Return a run's recorded starts, oldest first."""
    return read_log(folder / STARTS, lambda line: parse_fields(Start, line))
