"""Judge NVIDIA GPUs by the driver's recovery action, their row remapping and fatal Xid codes.

The rules follow NVIDIA's "GPU Memory Error Management" and its Xid catalog.
"""

import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator

from hpc_dl.core.programs import program_output, run_program

#: The recovery actions with which a GPU must get no new work.
_FATAL_ACTIONS = ("reset", "gpu reset", "reboot", "node reboot", "drain and reset")
#: A failed GPU can answer with this error in place of a value.
_NEEDS_RESET = "[GPU requires reset]"
#: The Xid codes that call for a reset or a reboot. A program's own bugs cause none of them.
_FATAL_XIDS = {
    62: "a microcontroller has halted",
    64: "row remapping has failed",
    79: "fallen off the bus",
    95: "an uncontained memory error",
    119: "a GSP timeout",
    120: "a GSP error",
    140: "an unrecovered ECC error",
    143: "an initialization error",
}
#: The Xid codes that a GPU reset, which the kernel log does not show, cannot have cured.
_LASTING_XIDS = (64, 79)
_XID = re.compile(r"^(?:\[ *(\d+\.\d+)\])?.*NVRM: Xid \((?:PCI:)?([\w:.]+)\): (\d+),", re.MULTILINE)
#: The exit codes of nvidia-smi for a field that the driver or the GPU does not have.
_UNSUPPORTED = (2, 3)


def find_faults(
    program: str, deadline: float, warn: Callable[[str], object]
) -> Iterator[tuple[str, str, bool]]:
    """Yield the UUID of a GPU, what is wrong with it, and whether it is certainly unusable.

    Args:
        program: The nvidia-smi executable.
        deadline: The value of ``time.monotonic()`` at which to give up.
        warn: Receives a message for each query that fails.
    """

    # A driver rejects a whole query for one unknown field, so each subject has its own.
    def query(fields: str) -> list[list[str]]:
        command = [program, f"--query-{fields}", "--format=csv,noheader"]
        try:
            done = run_program(command, deadline - time.monotonic())
        except (OSError, subprocess.TimeoutExpired):
            warn(f"{program} has not answered --query-{fields}")
            return []
        if done.returncode not in (0, *_UNSUPPORTED):
            warn(f"{program} --query-{fields} has failed with exit code {done.returncode}")
        rows = [[cell.strip() for cell in line.split(",")] for line in done.stdout.splitlines()]
        return [row for row in rows if len(row) == len(fields.split(","))]

    usable = set()
    for uuid, action in query("gpu=uuid,gpu_recovery_action"):
        if action == "None":
            usable.add(uuid)
        elif action.strip("[]") not in ("N/A", "Not Supported"):
            is_fatal = action.lower() in _FATAL_ACTIONS or action == _NEEDS_RESET
            yield uuid, f"has the recovery action {action!r}", is_fatal

    rows = query("remapped-rows=gpu_bus_id,remapped_rows.failure,remapped_rows.pending")
    remapped = [row for row in rows if {"Yes", "1", _NEEDS_RESET} & set(row[1:])]
    # Most sites let only root read the log. Entries from before the driver was loaded are stale.
    log = program_output(["dmesg"], min(5, deadline - time.monotonic()))
    xids = [x for x in _XID.findall(log.rpartition("NVRM: loading")[2]) if int(x[2]) in _FATAL_XIDS]
    if not (remapped or xids):
        return
    uuids = {_slot(bus): uuid for uuid, bus in query("gpu=uuid,pci.bus_id")}
    for bus, failure, pending in remapped:
        if _NEEDS_RESET in (failure, pending):
            yield uuids.get(_slot(bus), ""), "requires a reset", True
            continue
        has_failed = failure in ("Yes", "1")
        state = "failed" if has_failed else "pending"
        yield uuids.get(_slot(bus), ""), f"has a {state} row remapping", has_failed
    for (bus, code), logged in {(bus, int(code)): logged for logged, bus, code in xids}.items():
        uuid = uuids.get(_slot(bus), "")
        is_current = code in _LASTING_XIDS or _is_during_job(logged)
        yield (
            uuid,
            f"has logged Xid {code} ({_FATAL_XIDS[code]})",
            is_current and uuid not in usable,
        )


def _slot(address: str) -> str:
    """Normalize a PCI address, which nvidia-smi and the kernel log write differently.

    >>> _slot("00000000:3B:00.0") == _slot("0000:3b:00")
    True
    """
    return address.lower().partition(".")[0].lstrip("0")


def _is_during_job(uptime: str) -> bool:
    """Return whether a time stamp of the kernel log is known to lie after the job's start."""
    start = os.environ.get("SLURM_JOB_START_TIME", "")
    booted = time.time() - time.monotonic()
    return bool(uptime) and start.isdecimal() and booted + float(uptime) > int(start)
