"""Import mpi4py, which initializes MPI. Import ``MPI`` from this module everywhere in hpc_dl.

Some libraries turn their functions into collectives once ``mpi4py`` is in ``sys.modules``: ASE then
reads every file on rank 0, and broadcasts the result. Which transport a job uses must not change
what a script computes, so the package stays listed only if the script imports it too.

A rank may initialize MPI only once, even if it runs several programs in turn. Open MPI 5 accepts a
second start, but then sometimes hangs or crashes, so the import refuses it.
"""

import hashlib
import os
import sys
from contextlib import suppress
from pathlib import Path

from hpc_dl.core.import_hooks import when_imported
from hpc_dl.errors import LaunchError


def _start_marker() -> Path | None:
    """Return the file that marks this rank as started. The launcher removes its directory."""
    directory = os.environ.get("PMIX_SERVER_TMPDIR")
    if not directory or "PMIX_RANK" not in os.environ:
        return None
    # A killed launcher leaves its directory behind, and a later one may have the same pid and thus
    # the same namespace. The server's port tells them apart.
    names = ("PMIX_NAMESPACE", "PMIX_SERVER_URI2", "PMIX_RANK")
    identity = "\n".join(os.environ.get(name, "") for name in names)
    return Path(directory, f"hpc-dl-started.{hashlib.sha256(identity.encode()).hexdigest()[:16]}")


_was_imported = "mpi4py" in sys.modules
_marker = _start_marker()

if _marker and "mpi4py.MPI" not in sys.modules and os.path.exists(_marker):
    raise LaunchError(
        f"another program has already initialized MPI as rank {os.environ['PMIX_RANK']} of this "
        "job, and MPI allows that only once. Start each program with its own mpirun, srun or "
        "hpc-dl launch. If this script has run that program as a helper, call hvd.init() first, "
        "so that the helper runs alone"
    )

from mpi4py import MPI as MPI  # noqa: E402

if _marker and MPI.Is_initialized() and not MPI.Is_finalized():
    with suppress(OSError):  # A container may not see the directory.
        _marker.touch()

VERSION: str = sys.modules["mpi4py"].__version__

if not _was_imported:
    # `mpi4py.MPI` stays loaded, so a later import only runs the package's small `__init__` again.
    del sys.modules["mpi4py"]
    when_imported("mpi4py", lambda package: vars(package).update(MPI=MPI))
