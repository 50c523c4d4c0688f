"""Mock CUDA and NCCL libraries under the real CUDA build of torch; see README.md."""

import os
from pathlib import Path

#: Whether this process runs under ``run.sh``.
IS_ACTIVE = "MOCK_GPU_SOCKETS" in os.environ
_STRAYS = Path(os.environ.get("MOCK_GPU_SOCKETS", ""), "stray-contexts")


def take_stray_contexts() -> list[str]:
    """Describe the processes that have used a second GPU since the last call."""
    if not IS_ACTIVE:
        return []
    try:
        taken = _STRAYS.rename(f"{_STRAYS}.{os.getpid()}")
    except FileNotFoundError:
        return []
    return sorted(set(taken.read_text().splitlines()))
