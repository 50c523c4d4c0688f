"""Size limits of fault-tolerant jobs, which are checked before training starts."""

import logging
import os
from collections.abc import Callable

from hpc_dl.errors import HpcDlError, UnsupportedError

log = logging.getLogger("hpc_dl")

#: Set this variable to 1 to run a job that exceeds a limit, with a warning.
IGNORE_SIZE_LIMITS = "HPC_DL_IGNORE_SIZE_LIMITS"
#: In each rank, a large all-reduce over ``tcp`` needs two sockets and a thread per remote node.
MAX_TCP_NODES = 256
#: One process runs an ``srun`` for each node of an elastic job, and is connected to each rank.
MAX_ELASTIC_NODES = 1024
MAX_ELASTIC_RANKS = 8192
#: Each parameter server handles the messages of all workers in one thread.
MAX_SERVER_WORKERS = 512


def limits_are_ignored() -> bool:
    """Return whether the user has turned the size limits into warnings."""
    return os.environ.get(IGNORE_SIZE_LIMITS) == "1"


def exceed_limit(
    problem: str,
    warn: Callable[[str], object] | None = log.warning,
    error: type[HpcDlError] = UnsupportedError,
) -> None:
    """Raise ``error`` for a job that exceeds a limit, or call ``warn`` if limits are ignored."""
    if not limits_are_ignored():
        raise error(f"{problem}. To run it anyway, set {IGNORE_SIZE_LIMITS}=1")
    if warn is not None:
        warn(f"{problem}. Continuing because {IGNORE_SIZE_LIMITS}=1")


def check_tcp(nodes: int, quiet: bool = False) -> None:
    """Check the node count of a ``tcp`` job. With ``quiet``, another rank logs any warning."""
    if nodes > MAX_TCP_NODES:
        warn = None if quiet else log.warning
        exceed_limit(
            f"the communicator 'tcp' supports at most {MAX_TCP_NODES} nodes, and this job has "
            f"{nodes}. Use fewer nodes, or run without --elastic and --servers, which lets the "
            "job use MPI or NCCL. Elastic PyTorch jobs on GPUs use NCCL, and support "
            f"{MAX_ELASTIC_NODES} nodes",
            warn,
        )


def check_elastic(ranks: int, nodes: int, warn: Callable[[str], object] = log.warning) -> None:
    """Check the size of an elastic job, not counting spares."""
    if ranks > MAX_ELASTIC_RANKS or nodes > MAX_ELASTIC_NODES:
        exceed_limit(
            f"an elastic job supports at most {MAX_ELASTIC_RANKS} ranks on {MAX_ELASTIC_NODES} "
            f"nodes, and this one has {ranks} on {nodes}. Run it without "
            "--elastic: it then restarts from its last checkpoint after a failure, and "
            "`hpc-dl submit --template elastic` does so on spare nodes, without requeuing",
            warn,
        )


def check_servers(workers: int, quiet: bool = False) -> None:
    """Check the worker count of parameter servers. With ``quiet``, another process warns."""
    if workers > MAX_SERVER_WORKERS:
        warn = None if quiet else log.warning
        exceed_limit(
            f"parameter servers support at most {MAX_SERVER_WORKERS} workers, and this job has "
            f"{workers}. Use the default all-reduce, or strategy='local_sgd' to communicate less",
            warn,
        )
