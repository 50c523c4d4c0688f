"""The test of `hpc-dl rehearse`: does a script continue from a checkpoint as it would have?

On each rank, `recorder` writes `fingerprints` of the tracked state after every step, and of the
objects that `heap` finds, together with hashes of the `batches`. The command passes these `records`
to `verdict`, which makes the `comparison` and chooses the `advice`.

The `checks` concern the rest of the script. They use the variables that `script` reads, and what
the `observer` notes of the ranks' `datasets`, evaluations and files, partly through `patches`.
Two further starts record their first `updates`. The `backups` undo the script's changes to earlier
files.
"""

import os
from typing import TYPE_CHECKING

from hpc_dl.cluster.launcher_env import REHEARSAL

if TYPE_CHECKING:
    from hpc_dl.checkpoint.rehearsal.recorder import Recorder


def current_rehearsal() -> "Recorder | None":
    """Return the recorder of this process, or None unless `hpc-dl rehearse` has started it."""
    if not (folder := os.environ.get(REHEARSAL)):
        return None
    from hpc_dl.checkpoint.rehearsal.recorder import recorder_for

    return recorder_for(folder)
