"""A training in which rank 1 fails once: ``failing_training.py none|hang|ecc|abort|leak``.

It needs no framework. Each step depends on all earlier ones, so that the printed result tells
whether one was lost or done twice.
"""

import os
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

STEPS, FAULT_STEP = 60, 35
RATE = 0.1
ECC = "CUDA error: uncorrectable ECC error encountered"
WATCHDOG = "  what():  [Rank 1] Process group watchdog thread terminated with exception: " + ECC
#: An nvidia-smi that demands a reset on the host that a file beside it names.
NVIDIA_SMI = """#!/bin/sh
action=None
[ "$(cat "$0.broken")" != "$(hostname)" ] || action=Reset
case $1 in
    *name*) echo "GPU-1, NVIDIA H200, 0" ;;
    *action) hostname >>"$0.calls"; echo "GPU-1, $action" ;;
esac
"""


def add_nvidia_smi(folder: Path, broken: str = "") -> Path:
    """Write the program into a directory; return the file that lists the checked hosts."""
    (folder / "nvidia-smi").write_text(NVIDIA_SMI)
    (folder / "nvidia-smi").chmod(0o755)
    (folder / "nvidia-smi.broken").write_text(broken)
    return folder / "nvidia-smi.calls"


@contextmanager
def memory_cgroup(megabytes: int) -> Iterator[list[str]]:
    """Create a cgroup below this process's own, and yield the prefix of a command to run in it."""
    from harness.components import missing
    from waiting import wait_until

    from hpc_dl.core.resources import cgroup_folders

    folder = next(cgroup_folders("memory")) / f"hpc-dl-test-{os.getpid()}"
    try:
        folder.mkdir()
    except OSError as error:
        missing(f"cannot create a cgroup ({error}); run as root, with /sys/fs/cgroup writable")
    try:
        limits = [*folder.glob("memory.max"), *folder.glob("memory.limit_in_bytes")]
        if not limits or len(Path("/proc/swaps").read_text().splitlines()) > 1:
            missing("enable the memory controller of cgroups, and turn swap off")
        limits[0].write_text(str(megabytes << 20))
        yield ["sh", "-c", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(folder)]
    finally:
        wait_until(lambda: not (folder / "cgroup.procs").read_text(), 60)
        folder.rmdir()


def expected_result() -> str:
    """Return the last line of an uninterrupted training on two ranks, computed in this process."""
    import numpy as np

    values = np.linspace(0.0, 1.0, 100)
    for _ in range(STEPS):
        values += RATE * (2 * np.sin(values))
    return f"result {values.sum():.12f}"


def main(fault: str) -> None:
    import numpy as np

    from hpc_dl import world
    from hpc_dl.checkpoint import Checkpointer
    from hpc_dl.health.memory import NEAR
    from hpc_dl.health.memory_usage import kernel_limits

    world.init_framework()
    comm, values, leaked = world.current().group.comm, np.linspace(0.0, 1.0, 100), []
    state = SimpleNamespace(
        state_dict=lambda: {"values": values},
        load_state_dict=lambda saved: np.copyto(values, saved["values"]),
    )
    marker = Path("failed.txt")
    is_leaking = fault == "leak"
    with Checkpointer("checkpoints", every_steps=10**6 if is_leaking else 10) as checkpoint:
        begin = checkpoint.track(state=state).restore() or 0
        print(f"{socket.gethostname()} begins at step {begin}", flush=True)
        for step in range(begin, 10**5 if is_leaking else STEPS):
            if is_leaking and world.rank() == 1:
                # It stops before the limit until the ranks have saved, however slow they are.
                is_near = any(x.used > (NEAR + 0.01) * x.total for x in kernel_limits())
                if not is_near or any(Path("checkpoints").glob("*/manifest.json")):
                    leaked.append(b"x" * (1 << 20))
            elif step == FAULT_STEP and world.rank() == 1 and not marker.exists():
                marker.touch()
                fail(fault)
            values += RATE * comm.allreduce(np.sin(values))
            time.sleep(0.05)
            checkpoint.step(step + 1)
    print(f"result {values.sum():.12f}", flush=True)


def fail(fault: str) -> None:
    if fault == "hang":
        time.sleep(1000)
    elif fault == "ecc":
        raise RuntimeError(ECC)
    elif fault == "abort":
        print(WATCHDOG, file=sys.stderr, flush=True)
        os.abort()


if __name__ == "__main__":
    main(sys.argv[1])
