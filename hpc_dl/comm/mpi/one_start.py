"""Refuse to initialize MPI in a second process of the same rank.

A rank can initialize MPI once, even if it runs several programs in turn. Most libraries fail the
second time. Open MPI 5 usually succeeds, but sometimes hangs or crashes in the first collective.

The first process leaves a file in the directory of the node's PMIx server, which the launcher
removes when the job ends.
"""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from hpc_dl.errors import LaunchError


def refuse_second_start(environ: Mapping[str, str]) -> None:
    """Raise ``LaunchError`` if another process has initialized MPI as this rank."""
    marker = _marker(environ)
    if marker is not None and os.path.exists(marker):
        raise LaunchError(
            f"another program has already initialized MPI as rank {environ['PMIX_RANK']} of this "
            "job, and MPI allows that only once. Start each program with its own mpirun, srun or "
            "hpc-dl launch. If this script has run that program as a helper, call hvd.init() "
            "first, so that the helper runs alone"
        )


def record_start(environ: Mapping[str, str]) -> None:
    """Record that this process has initialized MPI together with other ranks."""
    marker = _marker(environ)
    if marker is not None:
        with suppress(OSError):  # A container may not see the directory.
            marker.touch()


def _marker(environ: Mapping[str, str]) -> Path | None:
    directory = environ.get("PMIX_SERVER_TMPDIR")
    if not directory or "PMIX_RANK" not in environ:
        return None
    # A killed launcher leaves its directory behind, and a later one may have the same pid and thus
    # the same namespace. The server's port tells them apart.
    names = ("PMIX_NAMESPACE", "PMIX_SERVER_URI2", "PMIX_RANK")
    identity = "\n".join(environ.get(name, "") for name in names)
    return Path(directory, f"hpc-dl-started.{hashlib.sha256(identity.encode()).hexdigest()[:16]}")
