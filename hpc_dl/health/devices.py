"""List the GPUs of this node and check them for faults, without a framework or a device context.

This is the one inventory of ``init``, ``doctor`` and the preflight.

NVIDIA GPUs are queried with ``nvidia-smi`` and Intel GPUs with ``xpu-smi``. AMD GPUs are read from
the driver's files in sysfs, as ``amd-smi`` does, so they need no tool in a container.

A *problem* is a certain fault of a GPU that this process may use. Everything else is a warning,
such as a tool that fails, or a memory error from which the GPU has recovered.

``python -m hpc_dl.health.devices`` prints this node's problems, and exits with 69 if it has any.
"""

import argparse
import ctypes
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES
from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.core.programs import run_program
from hpc_dl.health import nvidia

#: The sysfs directory that lists AMD GPUs, along with the CPUs.
_AMD_GPUS = Path("/sys/class/kfd/kfd/topology/nodes")
#: The directory of GPU device files, and the library that NVIDIA GPUs require.
_DEVICE_FILES, _DRIVER = Path("/dev"), "libcuda.so.1"
#: A line of ``nvidia-smi -L``: a GPU, or a MIG slice of the preceding GPU.
_LISTED = re.compile(r"^(?:GPU \d+:.*|\s+MIG (\S+) .*)\(UUID: ([^)]+)\)", re.MULTILINE)
_QUERY = "uuid,name,ecc.errors.uncorrected.volatile.total"
_LOST = re.compile(r".*(GPU is lost|requires reset|device handle.*Unknown Error).*")
#: Seconds for a query. A failed GPU can block it forever, and an idle driver takes many to start.
TIMEOUT = 60.0
_THREAD = "hpc_dl.devices"
REMEDY = "ask the administrators to reset or replace the GPU"


@dataclass(frozen=True)
class Gpu:
    """A GPU with its UUID, name, number of uncorrectable ECC errors, and its fault, if any."""

    uuid: str
    name: str
    errors: int
    fault: str = ""

    @property
    def vendor(self) -> str:
        """``NVIDIA``, ``AMD`` or ``Intel``. Only NVIDIA's names may lack it, as in ``Tesla T4``."""
        return next((name for name in ("AMD", "Intel") if self.name.startswith(name)), "NVIDIA")


#: The GPUs, or None if some exist but cannot be listed, and the problems in querying them.
Found = tuple[list[Gpu] | None, list[str]]
Warn = Callable[[str], object]


def _print_warning(text: str) -> None:
    # The supervisor takes every line on stdout for a fault.
    print(f"hpc-dl: warning: {find_place().node}: {text}", file=sys.stderr)


def device_problems(timeout: float = TIMEOUT, expected: int = 0) -> list[str]:
    """Return the problems of this node's GPUs; an empty list if it is healthy or has none.

    Args:
        timeout: Seconds after which the driver counts as hung.
        expected: The number of GPUs that this process should see.
    """
    gpus, problems = find_gpus(wanted=expected, timeout=timeout, warn=_print_warning)
    if problems:
        return problems
    return [] if gpus is None else check_gpus(gpus, expected)


def check_gpus(gpus: Iterable[Gpu], expected: int) -> list[str]:
    """Return a message if GPUs are missing, and one for each GPU with a fault."""
    seen = {gpu.uuid: gpu for gpu in gpus}
    problems = []
    if len(seen) < expected:
        remedy = (
            "ask the administrators whether a GPU has fallen off the bus"
            if seen
            else "in a container, pass --set container_args+=--nv or --rocm; otherwise ask the "
            "administrators to check the GPUs"
        )
        problems.append(f"found {len(seen)} GPUs, but {expected} were requested; {remedy}")
    return problems + [
        f"{gpu.name} {gpu.uuid} {gpu.fault}; {REMEDY}" for gpu in seen.values() if gpu.fault
    ]


def find_gpus(
    program: str = "nvidia-smi",
    kernel: Path = _AMD_GPUS,
    devices: Path = _DEVICE_FILES,
    wanted: int = 0,
    timeout: float = TIMEOUT,
    warn: Warn = lambda text: None,
    quick: bool = False,
) -> Found:
    """Return the GPUs that this process sees, and any problems in querying them.

    Args:
        program: The nvidia-smi executable.
        kernel: The sysfs directory that lists AMD GPUs.
        devices: The directory of device files.
        wanted: The number of GPUs that the job requests. Slurm counts each MIG slice as one.
        timeout: Seconds after which the driver counts as hung.
        warn: Receives each finding that is not a certain fault.
        quick: Skip the further queries and the kernel log, which only reveal faults.

    Returns:
        The GPUs and the problems. The GPUs are None if some exist but cannot be queried.
    """
    results: list[Found] = []

    def query() -> None:
        failures: list[str] = []  # They are irrelevant if the GPUs are another vendor's.
        try:
            found = (
                _find_nvidia_gpus(program, wanted, timeout, warn, failures, quick)
                or _find_amd_gpus(kernel, warn)
                or _find_intel_gpus(wanted, timeout, warn, failures)
                or (None if failures or _has_other_gpus(devices) else [], [])
            )
        except subprocess.TimeoutExpired:
            return
        except Exception as error:  # Output in an unknown format must not look like a hang.
            found, failures = (None, []), [f"the driver's answer is not understood ({error!r})"]
        if found[0] is None and failures == [f"{program}: No devices were found"]:
            found = [], []  # The driver works, and has no GPU.
        if found[0] is None:
            reason = "; ".join(failures) or f"neither {program} nor xpu-smi lists them"
            warn(f"the GPUs are not checked: {reason}")
        results.append(found)

    # A process that is blocked in a driver cannot be killed, so waiting for it needs a timeout too.
    thread = threading.Thread(target=query, name=_THREAD, daemon=True)
    thread.start()
    thread.join(timeout + 0.5)
    if results:
        return results[0]
    return [], [f"the GPU driver hangs: it has not answered for {timeout:g} s; {REMEDY}"]


def is_querying() -> bool:
    """Return whether `find_gpus` is waiting for the driver."""
    return any(thread.name == _THREAD for thread in threading.enumerate())


def _find_nvidia_gpus(
    program: str, wanted: int, timeout: float, warn: Warn, failures: list[str], quick: bool
) -> Found | None:
    deadline = time.monotonic() + timeout
    try:
        shown = run_program([program, f"--query-gpu={_QUERY}", "--format=csv,noheader"], timeout)
    except OSError:
        return None
    output, listed = shown.stdout + shown.stderr, {}
    lost = ""
    for line in output.splitlines():
        # Warnings, such as the one about a corrupted infoROM, also go to stdout.
        if row := re.fullmatch(r"(GPU-[^,\s]+), *(.*), *([^,]*?) *", line):
            fault = f"reports {row[3]}" if _LOST.match(line) else ""
            listed[row[1]] = Gpu(row[1], row[2], int(row[3]) if row[3].isdecimal() else 0, fault)
        elif _LOST.match(line):
            lost = f"{_quote(program, line)}; {REMEDY}"
    if not lost and (not listed or (shown.returncode and len(listed) < wanted)):
        failures.append(_quote(program, output))
        return None
    for uuid, text, is_certain in () if quick else nvidia.find_faults(program, deadline, warn):
        if uuid in listed and is_certain:
            listed[uuid] = replace(listed[uuid], fault=text)
        elif uuid in listed:
            warn(f"{listed[uuid].name} {uuid} {text}")
    gpus, visible = list(listed.values()), os.environ.get("CUDA_VISIBLE_DEVICES")
    if len(gpus) < wanted or "MIG-" in (visible or ""):
        gpus = _slices(program, gpus, timeout)
    used = _select(gpus, visible)
    if lost:
        needed = wanted if visible is None else len(list(filter(None, visible.split(","))))
        if len(used) < needed or (visible is None and not wanted):
            return gpus, [lost]
        warn(lost)  # The job has all its GPUs, so it may be that of another.
    # CUDA numbers different models by speed, whereas nvidia-smi numbers them by bus.
    is_mixed = len({gpu.name for gpu in gpus}) > 1
    by_speed = is_mixed and os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID"
    if by_speed and len(used) < len(gpus) and (visible or "")[:1].isdecimal():
        used = []
    return _judge(gpus, used, warn), []


def _quote(program: str, output: str) -> str:
    return f"{program}: {' '.join(output.split())[:200] or 'no output'}"


def _select(
    gpus: list[Gpu], visible: str | None, by_uuid: dict[str, Gpu] | None = None
) -> list[Gpu]:
    """Return the GPUs that a variable such as ``CUDA_VISIBLE_DEVICES`` names by index or UUID.

    ``by_uuid`` is for GPUs whose ``uuid`` is not the one that their runtime accepts.
    """
    by_uuid = by_uuid or {gpu.uuid: gpu for gpu in gpus}
    if visible is None:
        return gpus
    selected = []
    for entry in filter(None, map(str.strip, visible.split(","))):
        if entry.isdecimal():
            selected += gpus[int(entry) : int(entry) + 1]
        else:
            selected += [gpu for uuid, gpu in by_uuid.items() if uuid.startswith(entry)]
    return selected


def _judge(gpus: list[Gpu], used: list[Gpu], warn: Warn) -> list[Gpu]:
    """Return the GPUs with only the faults of those in ``used``, and warn about the rest."""
    for gpu in gpus:
        if gpu.fault and gpu not in used:
            warn(f"{gpu.name} {gpu.uuid} {gpu.fault}, but this rank is not known to use it")
        elif gpu.errors and not gpu.fault and gpu in used:
            # The count stays until the driver is reloaded, long after the page has been retired.
            warn(
                f"{gpu.name} {gpu.uuid} has had {gpu.errors} uncorrectable memory errors, but its "
                "driver reports no lasting fault"
            )
    return [gpu if gpu in used else replace(gpu, fault="") for gpu in gpus]


def _slices(program: str, gpus: list[Gpu], timeout: float) -> list[Gpu]:
    """Return the GPUs, with each MIG-partitioned GPU replaced by its slices."""
    whole = {gpu.uuid: gpu for gpu in gpus}
    found: dict[str, list[Gpu]] = {uuid: [] for uuid in whole}
    above = ""
    for kind, uuid in _LISTED.findall(run_program([program, "-L"], timeout).stdout):
        if not kind:
            above = uuid
        elif above in whole:
            gpu = whole[above]
            found[above].append(replace(gpu, uuid=uuid, name=f"{gpu.name} {kind}"))
    return [one for uuid, parts in found.items() for one in parts or [whole[uuid]]]


def _find_amd_gpus(kernel: Path, warn: Warn) -> Found | None:
    """Return the AMD GPUs that this process may use, with the errors of their memory controller."""
    gpus = []
    by_uuid = {}
    for path in sorted(kernel.glob("*/gpu_id"), key=lambda path: int(path.parent.name)):
        number = _read(path)  # It is unreadable if the GPU belongs to another job.
        if number in ("", "0"):
            continue
        errors = 0
        fault = ""
        properties = _read(path.with_name("properties"))
        if minor := re.search(r"^drm_render_minor (\d+)", properties, re.MULTILINE):
            ras = Path(os.path.normpath(kernel / f"../../../../drm/renderD{minor[1]}/device/ras"))
            counts = _read(ras / "umc_err_count") or _read(ras / "aca_umc")
            errors = sum(map(int, re.findall(r"^ue: (\d+)", counts, re.MULTILINE)))
            # The driver flags each bad page as reserved (R), pending (P) or not reservable (F).
            if re.search(r": F$", _read(ras / "gpu_vram_bad_pages"), re.MULTILINE):
                fault = "has a bad memory page that cannot be retired"
        gpus.append(Gpu(number, "AMD GPU", errors, fault))
        if unique := re.search(r"^unique_id (\d+)", properties, re.MULTILINE):
            by_uuid[f"GPU-{int(unique[1]):016x}"] = gpus[-1]
    # HIP chooses among the GPUs that the ROCr runtime shows it.
    used = _select(gpus, os.environ.get("ROCR_VISIBLE_DEVICES"), by_uuid)
    visible = os.environ.get("HIP_VISIBLE_DEVICES", os.environ.get("CUDA_VISIBLE_DEVICES"))
    return (_judge(gpus, _select(used, visible, by_uuid), warn), []) if gpus else None


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def _find_intel_gpus(wanted: int, timeout: float, warn: Warn, failures: list[str]) -> Found | None:
    """Return the Intel GPUs. Their driver reports the health of the memory, but no count."""
    health = _ask_xpu_smi(timeout, "health", "-l")
    listed = health.get("device_list")
    if not isinstance(listed, list):  # Some queries need privileges, which is no fault of a GPU.
        if health:
            failures.append(_quote("xpu-smi", str(health.get("error", health))))
        return None
    gpus = []
    for number, device in enumerate(listed):
        # The key is `memory` in version 1, and `memory_health` in version 2.
        memory = device.get("memory") or device.get("memory_health") or {}
        text = f"has memory errors ({str(memory.get('description')).rstrip('.')})"
        if memory.get("status") == "Warning":
            warn(f"Intel GPU {number} {text}")
        fault = text if memory.get("status") == "Critical" else ""
        gpus.append(Gpu(str(number), "Intel GPU", 0, fault))
    tiles, mask = 1, os.environ.get("ZE_AFFINITY_MASK") or None
    if gpus and (mask or len(gpus) < wanted):
        tiles = int(_ask_xpu_smi(timeout, "discovery", "-d", "0")["number_of_tiles"]) or 1
    # The mask counts tiles, except in the composite hierarchy, where it has the form CARD.TILE.
    is_composite = os.environ.get("ZE_FLAT_DEVICE_HIERARCHY") == "COMPOSITE" or "." in (mask or "")
    numbered = gpus if is_composite else [gpu for gpu in gpus for _ in range(tiles)]
    gpus = _judge(gpus, _select(numbered, mask and re.sub(r"\.\d+", "", mask)), warn)
    if len(gpus) < wanted:  # Some sites count each tile as a GPU.
        if tiles > 1 and tiles * len(gpus) > wanted:
            warn(f"found {len(gpus)} GPUs of {tiles} tiles each, and {wanted} were requested")
        gpus = [replace(g, uuid=f"{g.uuid}.{t}") for g in gpus for t in range(tiles)]
    return (gpus, []) if gpus else None


def _ask_xpu_smi(timeout: float, *arguments: str) -> dict[str, Any]:
    try:
        done = run_program(["xpu-smi", *arguments, "-j"], timeout)
    except OSError:
        return {}
    try:  # Log lines may surround the JSON object.
        return dict(json.JSONDecoder().raw_decode(done.stdout, done.stdout.index("{"))[0])
    except ValueError:
        return {"error": done.stdout + done.stderr}


def _has_other_gpus(devices: Path) -> bool:
    """Return whether there are usable GPUs that neither a tool nor the kernel lists."""
    if any(devices.glob("nvidia[0-9]*")):
        try:
            ctypes.CDLL(_DRIVER)
        except OSError:  # A container may expose the devices without their driver.
            return False
        return True
    return any(any(devices.glob(name)) for name in ("dri/renderD*", "accel*", "dxg"))


def main() -> int:
    """Print this node's problems, and return the exit code."""
    parser = argparse.ArgumentParser(description="Check the GPUs of this node.")
    parser.add_argument("--gpus", type=int, default=0, help="expected number of GPUs")
    parser.add_argument("--timeout", type=float, default=TIMEOUT, help="seconds for the query")
    options = parser.parse_args()
    # Slurm sets some of these in a job with GPUs, however they were requested.
    given = [os.environ.get(name) for name in ("SLURM_GPUS_ON_NODE", *VISIBLE_DEVICES)]
    if "HPC_DL_CHECK_DEVICES" in os.environ and not (options.gpus or any(given)):
        return 0
    problems = device_problems(options.timeout, options.gpus)
    for problem in problems:
        print(f"{find_place().node}: {problem}", flush=True)
    return os.EX_UNAVAILABLE if problems else 0


if __name__ == "__main__":
    sys.exit(main())
