"""Import mpi4py without telling other libraries that the script is an MPI program.

Some libraries turn their functions into collectives once ``mpi4py`` is in ``sys.modules``: ASE then
reads every file on rank 0, and broadcasts the result. Which transport a job uses must not change
what a script computes, so the package stays listed only if the script imports it too.

Import ``MPI`` from this module everywhere in hpc_dl.
"""

import sys

from hpc_dl.core.import_hooks import when_imported

_was_imported = "mpi4py" in sys.modules

from mpi4py import MPI as MPI  # noqa: E402

VERSION: str = sys.modules["mpi4py"].__version__

if not _was_imported:
    # `mpi4py.MPI` stays loaded, so a later import only runs the package's small `__init__` again.
    del sys.modules["mpi4py"]
    when_imported("mpi4py", lambda package: vars(package).update(MPI=MPI))
