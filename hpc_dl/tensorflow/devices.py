"""Select each rank's GPU for TensorFlow, and warn when tensors must go through the host."""

import ctypes
import os
from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from hpc_dl.cluster.launcher_env import COMM, SHARED_GPUS
from hpc_dl.comm.base import warn_once
from hpc_dl.comm.cuda_builds import check_unseen_gpus, warn_of_clashing_libraries
from hpc_dl.errors import LaunchError
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.world import Group, current
from hpc_dl.world.calls import allgather_text
from hpc_dl.world.state import CommunicatorLike

#: Key in ``Group.cache`` of the ranks that share this rank's GPU without having asked to.
_SHARING = "ranks on this GPU"
#: Key in ``Group.cache`` of the result of ``select_gpu``.
_OWN_GPU = "logical index of this rank's GPU"


def assign_gpus(comm: CommunicatorLike) -> None:
    """Give each rank of a new job its GPU. Collective; ``comm`` is the argument of ``init``."""
    group = current().group
    if group.comm.size == 1:  # Listing the GPUs would fix CUDA_VISIBLE_DEVICES.
        return
    check_unseen_gpus("tensorflow", may_warn=group.comm.rank == 0)
    if not tf.config.list_physical_devices("GPU"):
        return
    if group.comm.rank == 0 and group.comm.name == "torch":
        warn_of_clashing_libraries()
    group.cache[_OWN_GPU] = select_gpu(group.comm.local_rank, group.comm.local_size)
    if group.comm.name == "horovod":
        group.comm.binding.gpu = own_gpu()  # type: ignore[attr-defined]
    # The communicator `torch` makes this check itself, and elastic ranks start at different times.
    is_automatic = comm in (None, "auto") and os.environ.get(COMM, "") in ("", "auto")
    if is_automatic and group.comm.name in ("mpi", "horovod") and SHARED_GPUS not in os.environ:
        own = _gpu_uuid(physical_index(own_gpu())) if has_gpu() else ""
        uuids = allgather_text(group.comm, own)
        group.cache[_SHARING] = [rank for rank, uuid in enumerate(uuids) if own and uuid == own]


def device() -> str:
    """Return this rank's device, for ``tf.device``: ``"/GPU:0"``, or ``"/CPU:0"`` without a GPU.

    TensorFlow numbers the visible GPUs from 0, so each rank's own GPU is ``"/GPU:0"``. If
    TensorFlow was initialized before ``init``, all GPUs stay visible, and the number is the local
    rank.

    Raises:
        NotInitializedError: ``init`` has not been called.
    """
    current()
    return f"/GPU:{own_gpu()}" if has_gpu() else "/CPU:0"


def own_gpu() -> int:
    """Return TensorFlow's logical index of this rank's GPU."""
    return int(current().group.cache.get(_OWN_GPU, 0))


def has_gpu() -> bool:
    """Return whether TensorFlow uses a GPU. This does not initialize its runtime."""
    return bool(tf.config.get_visible_devices("GPU"))


def select_gpu(local_rank: int, local_size: int) -> int:
    """Hide the GPUs of the node's other ranks, unless the script has configured the GPUs.

    Returns:
        The logical index of this rank's GPU, which is 0 unless it is too late to hide the others.
    """
    gpus = tf.config.list_physical_devices("GPU")
    if any(map(tf.config.get_logical_device_configuration, gpus)):
        return 0
    selects = local_size > 1 and len(gpus) > 1 and tf.config.get_visible_devices("GPU") == gpus
    try:
        if selects:
            tf.config.set_visible_devices(gpus[local_rank % len(gpus)], "GPU")
        # Enable it on all GPUs: TensorFlow rejects visible GPUs whose settings differ, and the
        # script may make more of them visible.
        if False not in map(tf.config.experimental.get_memory_growth, gpus):
            for gpu in gpus:
                tf.config.experimental.set_memory_growth(gpu, True)
    except RuntimeError:  # The runtime is initialized.
        if selects:
            return local_rank % len(gpus)
    return 0


def physical_index(logical: int) -> int:
    """Return the index by which CUDA and torch know TensorFlow's ``/GPU:logical``."""
    visible = tf.config.get_visible_devices("GPU")
    # TensorFlow numbers the logical devices of the visible GPUs in physical order.
    indices = [
        index
        for index, gpu in enumerate(tf.config.list_physical_devices("GPU"))
        if gpu in visible
        for _ in tf.config.get_logical_device_configuration(gpu) or [gpu]
    ]
    return indices[logical]


def check_own_gpu() -> None:
    """Reject ranks that share a GPU by accident.

    This is checked before the first step instead of in ``init``, because the script may still hide
    the GPUs and train on the CPU.

    Raises:
        LaunchError: The node has more ranks than GPUs.
    """
    if current().comm.size == 1:  # `assign_gpus` has not looked at its GPUs.
        check_unseen_gpus("tensorflow")
    ranks = current().group.cache.get(_SHARING, ())
    if len(ranks) > 1 and has_gpu():
        raise LaunchError(
            f"ranks {' and '.join(map(str, ranks))} use the same GPU (they see "
            f"{len(tf.config.list_physical_devices('GPU'))} GPU(s)). Start no more ranks on a node "
            "than it has GPUs, and call hvd.init() before creating tensors. To share a GPU on "
            "purpose, use hvd.init('mpi'); to train on CPUs, set CUDA_VISIBLE_DEVICES=''"
        )


def check_placement(variables: Iterable[Any]) -> None:
    """Reject variables on the GPU of another rank, which a late ``init`` could not hide.

    Raises:
        LaunchError: The script has left its model on TensorFlow's default GPU.
    """
    own = own_gpu()
    for variable in variables if own else ():
        placed = tf.DeviceSpec.from_string(getattr(unwrap_variable(variable), "device", ""))
        if (placed.device_type, placed.device_index) == ("GPU", 0):
            raise LaunchError(
                f"the model of rank {current().comm.rank} is on GPU 0, which belongs to another "
                "rank, because TensorFlow was initialized before hvd.init(). Call hvd.init() "
                "before creating any tensor, dataset or model, or create and train the model "
                "under tf.device(hvd.device())"
            )


def warn_of_host_copies(group: Group, what: str, why: str) -> None:
    """Log once, on rank 0, that ``what`` is copied from the GPU to the host in every step."""
    if group.comm.size > 1 and has_gpu():
        warn_once(group.comm.rank, f"{what} go through the host: {why}")


def _gpu_uuid(index: int) -> str:
    """Return the UUID of an NVIDIA GPU without creating a context; "" if it is not available.

    TensorFlow does not report one, and indices do not help: where Slurm binds each task to a GPU,
    every rank sees a different GPU 0.
    """
    try:
        driver = ctypes.CDLL("libcuda.so.1")
        handle, uuid = ctypes.c_int(), ctypes.create_string_buffer(16)
        failed = (
            driver.cuInit(0)
            or driver.cuDeviceGet(ctypes.byref(handle), index)
            or driver.cuDeviceGetUuid_v2(uuid, handle)
        )
    except (OSError, AttributeError):
        return ""
    return "" if failed else uuid.raw.hex()
