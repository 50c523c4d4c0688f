"""Measure the memory of a node, of a process and of a rank's device."""

import math
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.resources import cgroup_folders

ROOT = Path("/")
_COUNTER = re.compile(r"^([\w()]+):? +(\d+)( kB)?$", re.MULTILINE)
#: cgroup v1 reports "unlimited" as a number close to 2**63.
_UNLIMITED = 1 << 60


class Limit(NamedTuple):
    """A memory limit, and the part of it that the kernel cannot reclaim, in bytes."""

    source: str
    used: int
    total: int


class DeviceMemoryUsage(NamedTuple):
    """The memory that PyTorch's allocator has reserved on a device, and its capacity, in bytes."""

    used: int
    peak: int
    total: int


def kernel_limits(root: Path = ROOT) -> Iterator[Limit]:
    """Yield the limits at which the kernel kills a process: physical memory and cgroups.

    The page cache does not count as used: it fills any limit, and is dropped before a kill.
    """
    node = _counters(root / "proc" / "meminfo")
    if "MemAvailable" in node:
        yield Limit("physical memory", node["MemTotal"] - node["MemAvailable"], node["MemTotal"])
    for folder in cgroup_folders("memory", root):
        if total := _number(folder / "memory.max"):
            used, stat = _number(folder / "memory.current"), _counters(folder / "memory.stat")
            caches = ("active_file", "inactive_file", "slab_reclaimable")
        elif 0 < (total := _number(folder / "memory.limit_in_bytes")) < _UNLIMITED:
            # Version 1 does not report which part of the kernel's memory is a cache. Most of it is.
            used = _number(folder / "memory.usage_in_bytes")
            used -= _number(folder / "memory.kmem.usage_in_bytes")
            stat = _counters(folder / "memory.stat")
            caches = ("total_active_file", "total_inactive_file", "")
        else:
            continue
        yield Limit("cgroup", max(0, used - sum(stat.get(name, 0) for name in caches)), total)


def slurm_limit(environ: Mapping[str, str]) -> int | None:
    """Return the bytes that Slurm has granted on this node, or None.

    Sites without memory cgroups enforce this limit by polling, or not at all.

    >>> slurm_limit({"SLURM_MEM_PER_CPU": "512", "SLURM_CPUS_ON_NODE": "4"}) >> 30
    2
    """
    for names in (["SLURM_MEM_PER_NODE"], ["SLURM_MEM_PER_CPU", "SLURM_CPUS_ON_NODE"]):
        values = [environ.get(name, "") for name in names]
        if all(map(str.isdecimal, values)):
            return math.prod(map(int, values)) << 20 or None  # --mem=0 is the whole node.
    return None


def oom_counter(pid: int | None = None, root: Path = ROOT) -> Path:
    """Return the file in which the kernel would count its kill of a process, by default this one.

    This is that of the innermost cgroup, which counts the fewest processes of other jobs.
    """
    for folder in cgroup_folders("memory", root, pid):
        for name in ("memory.events", "memory.oom_control"):
            if "oom_kill" in _counters(folder / name):
                return folder / name
    return root / "proc" / "vmstat"


def oom_kills(counter: Path | None = None) -> int:
    """Return the number of out-of-memory kills in an `oom_counter`, by default this process's."""
    return _counters(counter or oom_counter()).get("oom_kill", 0)


def process_memory(pid: int, root: Path = ROOT) -> int:
    """Return a process's proportional share of anonymous and shared memory, in bytes.

    Unlike the RSS, this counts the pages that loader workers share with their rank only once, and
    grows when a worker copies them. The kernel walks the page tables, at about 10 ms per GB.
    """
    found = _counters(root / "proc" / str(pid) / "smaps_rollup")
    if "Pss_Anon" in found:
        return found["Pss_Anon"] + found.get("Pss_Shmem", 0)
    return min(found.get("Pss", 0), found.get("Anonymous", 0))  # Before Linux 5.3.


def has_memory(pid: int, root: Path = ROOT) -> bool:
    """Return whether a process is alive. One that is exiting or a zombie has no memory."""
    return _text(root / "proc" / str(pid) / "statm")[:1] not in ("", "0")


def process_name(pid: int, root: Path = ROOT) -> str:
    """Return a process's short name. PyTorch calls its loader workers ``pt_data_worker``."""
    return _text(root / "proc" / str(pid) / "comm")


def device_memory() -> DeviceMemoryUsage | None:
    """Return the memory of this process's fullest device, or None if it has not used one.

    This reads the allocator's counters, so it neither initializes a device nor waits for it.
    """
    torch = sys.modules.get("torch")
    try:
        private = torch._C._get_privateuse1_backend_name() if torch else ""
    except AttributeError:  # Another thread is still importing torch.
        return None
    found = []
    for module in (vars(torch).get(name) for name in ("cuda", "xpu", private) if torch):
        is_initialized = getattr(module, "is_initialized", None)
        if not hasattr(module, "memory_stats") or is_initialized is None or not is_initialized():
            continue
        assert module is not None
        # The current device is thread-local, and so unknown to the thread that samples.
        for index in range(module.device_count()):
            stats = module.memory_stats(index)
            if peak := stats.get("reserved_bytes.all.peak", 0):
                total = module.get_device_properties(index).total_memory
                found.append(DeviceMemoryUsage(stats["reserved_bytes.all.current"], peak, total))
    return max(found, default=None)


def _counters(path: Path) -> dict[str, int]:
    found = _COUNTER.findall(_text(path))
    return {name: int(value) << (10 if unit else 0) for name, value, unit in found}


def _number(path: Path) -> int:
    """Return the number in a file, or 0 if it is missing or says ``max``."""
    text = _text(path)
    return int(text) if text.isdecimal() else 0


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
