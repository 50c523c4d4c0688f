"""Let the ranks of a workstation share its GPUs, if it has fewer GPUs than ranks.

NCCL and RCCL refuse two ranks on one GPU of one host. Each rank therefore poses as a host of its
own, and the ranks connect over sockets. The job then runs the same code as on a cluster, whether
hpc_dl, DDP, FSDP or JAX calls NCCL.
"""

import os
import socket
from collections.abc import Mapping, MutableMapping

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES
from hpc_dl.cluster.launcher_env import SHARED_GPUS
from hpc_dl.core.text import plural
from hpc_dl.health.devices import find_gpus

#: One of these is set in a job of Slurm, PBS, LSF, Flux or OAR.
_JOB_IDS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_URI", "OAR_JOB_ID")


def is_batch_job(environ: Mapping[str, str]) -> bool:
    """Return whether a scheduler has allocated the GPUs, so that too few are a wrong request."""
    return any(environ.get(name) for name in _JOB_IDS)


def list_gpus() -> list[str]:
    """Return the UUIDs of the installed GPUs that use NCCL or RCCL, without starting CUDA."""
    gpus, _ = find_gpus(quick=True)
    return [gpu.uuid for gpu in gpus or () if gpu.vendor != "Intel"]


def count_visible(installed: int, environ: Mapping[str, str]) -> int:
    """Return how many of the installed GPUs ``CUDA_VISIBLE_DEVICES`` and its like leave."""
    masks = [environ[name].split(",") for name in VISIBLE_DEVICES if name in environ]
    return min([installed, *(sum(entry not in ("", "-1") for entry in mask) for mask in masks)])


def describe_sharing(ranks: int, gpus: int) -> str:
    """Return the line that tells the user of the sharing.

    >>> describe_sharing(2, 1)
    '2 ranks share 1 GPU, which gives the same results but no speedup'
    """
    return f"{ranks} ranks share {plural(gpus, 'GPU')}, which gives the same results but no speedup"


def prepare_rank(local_rank: int, environ: MutableMapping[str, str]) -> None:
    """Configure NCCL, JAX and TensorFlow for the GPUs of `SHARED_GPUS`, before they start."""
    environ["JAX_LOCAL_DEVICE_IDS"] = str(local_rank % int(environ[SHARED_GPUS]))
    # By default, the first rank would reserve most of the memory.
    environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    environ.setdefault("TF_FORCE_GPU_ALLOW_GROWTH", "true")
    if environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == "1":  # The user prefers NCCL's own sharing.
        return
    environ["NCCL_HOSTID"] = f"{socket.gethostname()}-{os.getpid()}"
    # A site's settings name the network of its compute nodes, which a login node may lack.
    environ["NCCL_NET"] = "Socket"
    environ["NCCL_SOCKET_IFNAME"] = "lo"
