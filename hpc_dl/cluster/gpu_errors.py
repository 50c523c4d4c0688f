"""Name the cause and the remedy of the GPU errors that a job's setup provokes."""

import os
import re
import sys

from hpc_dl.cluster.launcher_env import SHARED_GPUS, find_place
from hpc_dl.core.text import plural

_OUT_OF_MEMORY = re.compile(
    r"(CUDA|HIP|XPU)( error:)? out of memory|Cuda failure[^\n]*out of memory"
)
_SIZES = re.compile(r"Tried to allocate (\S+ \w+)\. GPU \d+ has a total capacity of (\S+ \w+)")
_SHARED = re.compile(r"Duplicate GPU detected|Multiple Ranks are using the same GPU")
_BOUND = re.compile(r"Expected tensor on (cuda:\d+) but found tensor on (cuda:\d+)")
#: torch 2.16 drops NCCL's own explanation of this error.
_REFUSED = "Failed to initialize NCCL communicator: invalid usage"
_BUSY = "is/are busy or unavailable"
_MISSING = re.compile(r"invalid device ordinal|device_id \S+ is out of range")
_NCCL_MISSING = re.compile(r"Cuda failure[^\n]*invalid device ordinal")
_OLD_DRIVER = re.compile(r"NVIDIA driver on your system is too old|driver version is insufficient")


def late_mask() -> str:
    """Return an explanation if CUDA sees more GPUs than ``CUDA_VISIBLE_DEVICES`` lists."""
    mask = os.environ.get("CUDA_VISIBLE_DEVICES")
    if mask is None or _visible_gpus() <= len(mask.split(",")):
        return ""
    return (
        f"CUDA_VISIBLE_DEVICES={mask} was set after CUDA had started, and has no effect; set it "
        "before the first call of torch.cuda, even is_available(), or use torch.cuda.set_device()"
    )


def _visible_gpus() -> int:
    # Unlike torch.cuda.device_count(), this asks the runtime, and not NVML and the variable.
    count = getattr(sys.modules.get("torch._C"), "_cuda_getDeviceCount", None)
    return 0 if count is None else int(count())


def explain_gpu_error(message: str) -> str:
    """Return one line for an exception of this rank, or nothing if it is of another kind."""
    if _OLD_DRIVER.search(message):
        return (
            "the NVIDIA driver is too old for this build of torch; install a build for the CUDA "
            "version that nvidia-smi shows, or have the driver updated"
        )
    if _OUT_OF_MEMORY.search(message):
        sizes = _SIZES.search(message)
        detail = f" (it has {sizes[2]}, and {sizes[1]} more were requested)" if sizes else ""
        return (
            f"the GPU is out of memory{detail}; use a smaller batch with gradient accumulation, "
            "bf16 autocast, activation checkpointing or sharding"
        )
    if bound := _BOUND.search(message):  # NCCL's process groups have one GPU since torch 2.16.
        return late_mask() or (
            f"a collective got a tensor on {bound[2]}, but its process group is bound to "
            f"{bound[1]}; call torch.cuda.set_device(LOCAL_RANK) first and use only that device, "
            "or pass the rank's GPU to init_process_group(device_id=...)"
        )
    is_shared = _SHARED.search(message) or _BUSY in message or _REFUSED in message
    if not (is_shared or _MISSING.search(message)):
        return ""
    if late := late_mask():
        return late
    gpus = _visible_gpus()
    local_size = find_place().local_size
    # NCCL's own error is about a peer's GPU, whose number the script has not chosen.
    if _NCCL_MISSING.search(message) and "SLURM_STEP_ID" in os.environ and gpus <= 1:
        return (
            "NCCL cannot open the GPU of another rank, because Slurm binds each task to its own, "
            "as with --gpus-per-task; pass --gres-flags=allow-task-sharing to srun (Slurm 24.05 "
            "or newer), or pass --gpu-bind=none and select the GPU by local rank"
        )
    if _MISSING.search(message):
        problem = f"the script asked for a GPU that this rank does not have: it sees {gpus}"
        if local_size:
            problem += f", and its node runs {plural(local_size, 'rank')}"
        remedy = "start at most one rank per GPU, and select it with LOCAL_RANK % device_count()"
        if SHARED_GPUS in os.environ:
            remedy = "select it with LOCAL_RANK % device_count(), or start at most one rank per GPU"
        return f"{problem}; {remedy}"
    cause = "two ranks use the same GPU"
    if _BUSY not in message and os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == "1":
        return (
            "NCCL has refused ranks that share a GPU; NCCL_MULTI_RANK_GPU_ENABLE needs NCCL 2.30 "
            "or later, so unset it, or start at most one rank per GPU"
        )
    if _BUSY in message:
        cause = "the GPU is unavailable, usually because another rank or process has it exclusively"
    elif _REFUSED in message:
        cause = "NCCL has refused to connect, usually because two ranks use the same GPU"
    if local_size and 0 < gpus < local_size:
        return (
            f"{cause}: the node runs {local_size} ranks, and this one sees {gpus} GPU(s); start at "
            "most one rank per GPU, or request more GPUs"
        )
    return f"{cause}; call torch.cuda.set_device(LOCAL_RANK) first, and use only that device"
