"""Import mpi4py without telling other libraries that the script is an MPI program.

Some libraries turn their functions into collectives once ``mpi4py`` is in ``sys.modules``: ASE then
reads every file on rank 0, and broadcasts the result. Which transport a job uses must not change
what a script computes, so the package stays listed only if the script imports it too.

Import ``MPI`` from this module everywhere in hpc_dl.
"""

import os
import sys

from hpc_dl.comm.mpi.one_start import record_start, refuse_second_start
from hpc_dl.core.import_hooks import when_imported

_was_imported = "mpi4py" in sys.modules

if "mpi4py.MPI" not in sys.modules:  # The import initializes MPI.
    refuse_second_start(os.environ)

from mpi4py import MPI as MPI  # noqa: E402

if MPI.Is_initialized() and not MPI.Is_finalized() and MPI.COMM_WORLD.size > 1:
    record_start(os.environ)

VERSION: str = sys.modules["mpi4py"].__version__

if not _was_imported:
    # `mpi4py.MPI` stays loaded, so a later import only runs the package's small `__init__` again.
    del sys.modules["mpi4py"]
    when_imported("mpi4py", lambda package: vars(package).update(MPI=MPI))
