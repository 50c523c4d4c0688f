"""Find what a container or launcher hides from a rank of ``hpc-dl supervise``."""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote_to_bytes

from hpc_dl.cluster.launcher_env import SUPERVISED_JOB, find_place


def find_isolation(quoted_run: str, environ: Mapping[str, str]) -> str:
    """Return why this rank cannot take part in its job, with the remedy, or an empty string.

    Args:
        quoted_run: The URL-quoted path of the run directory.
        environ: The rank's environment.
    """
    run = Path(os.fsdecode(unquote_to_bytes(quoted_run)))
    # An mpirun that uses ssh passes few variables to other nodes, which only rank 0 needs. A
    # process without any variables takes itself for rank 0.
    if find_place(environ).rank == 0 and not {SUPERVISED_JOB, "SLURM_JOB_ID"} <= environ.keys():
        return (
            "the job's environment variables do not reach this rank, so it can neither find the "
            "other ranks nor report to the supervisor. Remove options such as Apptainer's "
            "--cleanenv and --containall or srun's --export=LIST, or pass on all variables"
        )
    if not _is_writable(run / "slurm"):
        return (
            f"this rank on {socket.gethostname()} cannot write to the run directory {run}. Mount "
            f"its parent in the container under the same path, as with `--bind {run.parent}` or "
            f"`--container-mounts={run.parent}:{run.parent}`, or pass a --run-dir that all nodes "
            "and containers share"
        )
    return ""


def _is_writable(folder: Path) -> bool:
    if os.access(folder, os.W_OK):
        return True
    # An NFS client caches the absence of a directory until it opens the parent again.
    for parent in reversed(folder.parents):
        with suppress(OSError):
            os.scandir(parent).close()
    return os.access(folder, os.W_OK)
