"""Watch a job's memory: ask the ranks to save near the limit, and report out-of-memory kills.

`MemoryWatch` runs in each node's monitor, and `MemoryLog` in the job's coordinator.
"""

import json
import os
import re
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.cluster.launcher_env import NEW_RUN_DIR, RUN_DIR, SAVE_SIGNAL, find_place
from hpc_dl.core.files import replace_file
from hpc_dl.core.processes import descendants
from hpc_dl.core.text import size_text
from hpc_dl.health import memory_usage
from hpc_dl.health.memory_usage import ROOT, DeviceMemoryUsage, Limit
from hpc_dl.runs import run_files

MEMORY, OOM_KILL = Path("health", "memory.json"), Path(run_files.OOM_KILL)
#: A node is near its limit above this fraction of it. It is also near it above the second fraction,
#: if it is growing steadily and would reach the limit within this many seconds.
NEAR = 0.9
NEAR_IF_GROWING = 0.6
FORECAST_SECONDS = 60.0
#: Growth is steady if it shows in this many of the intervals between the latest samples. A start-up
#: grows in a few large steps, and a leak pauses during a long step or on a busy machine.
_STEADY_INTERVALS = 4
_LATEST_SAMPLES = 9
#: The samples to keep of each process, and the fraction of the limit that counts as growth.
_HISTORY = 256
_LEAST_GROWTH = 0.01
#: The fraction of a core to spend on measuring processes, and the longest burst in seconds.
_DUTY = 0.01
_BURST = 0.25
#: Seconds that a killed process may take to release its memory.
_EXIT_SECONDS = 10.0
_KILLED_WORKER = re.compile(r"DataLoader worker \(pid(?:\(s\))? ([\d, ]+)\) (?:is killed|exited)")
REMEDY = "Request more memory, or use fewer loader workers, fewer ranks per node or a smaller batch"


class NodeMemoryUsage(NamedTuple):
    """The memory of one node, in bytes.

    Args:
        node: The node's name.
        used: The host memory that counts toward the limit, without the page cache.
        limit: The limit that is closest to being reached.
        peak: The highest sample of ``used``.
        source: What sets the limit: ``cgroup``, ``--mem`` or ``physical memory``.
        largest: A description of the job's largest process.
        growing: A description of the process that has grown most, if any has.
        device_used: The memory that is reserved on the node's fullest device.
        device_peak: The highest such value on any of its devices.
        device_total: That device's capacity, or 0 without devices.
        warning: The last warning about the limit, if any.
    """

    node: str
    used: int
    limit: int
    peak: int
    source: str
    largest: str = ""
    growing: str = ""
    device_used: int = 0
    device_peak: int = 0
    device_total: int = 0
    warning: str = ""


class OomKill(NamedTuple):
    """The kill of one of the job's processes by the kernel, at a Unix time."""

    time: float
    node: str
    message: str


@dataclass
class _Process:
    """A rank or one of its descendants, with its ``(time, bytes)`` samples."""

    rank: int
    name: str
    samples: list[tuple[float, int]] = field(default_factory=list)

    def add(self, now: float, size: int) -> None:
        if len(self.samples) >= _HISTORY:  # Thin them out, so that a slow leak stays visible.
            del self.samples[1::2]
        self.samples.append((now, size))

    @property
    def size(self) -> int:
        return self.samples[-1][1] if self.samples else 0

    @property
    def base(self) -> tuple[float, int]:
        """The sample in the middle of its life. Growth before that is taken for its start-up."""
        if not self.samples:
            return 0.0, 0
        middle = (self.samples[0][0] + self.samples[-1][0]) / 2
        return max(sample for sample in self.samples if sample[0] <= middle)

    @property
    def growth(self) -> int:
        return self.size - self.base[1]


class MemoryWatch:
    """Samples the memory of a node, and of its ranks and their children.

    Args:
        root: The directory that contains ``proc`` and ``sys``.
        now: The clock.
        cpu: The CPU time of this thread.
    """

    def __init__(
        self,
        root: Path = ROOT,
        now: Callable[[], float] = time.monotonic,
        cpu: Callable[[], float] = time.thread_time,
    ) -> None:
        self._root = root
        self._now = now
        self._cpu = cpu
        self._processes: dict[int, _Process] = {}
        self._usage: deque[tuple[float, int]] = deque(maxlen=_LATEST_SAMPLES)
        self._budget, self._budget_at = _BURST, now()
        self._kills: dict[Path, int] = {}
        """The last value of each rank's kill counter. Slurm gives each task its own cgroup."""
        self._killed_at = -_EXIT_SECONDS
        self._limit = self._closest_limit()
        self._peak, self._device, self._warning = 0, DeviceMemoryUsage(0, 0, 0), ""
        self._next_warning = 0
        """The usage above which to warn again."""

    def observe(self, node: Any) -> NodeMemoryUsage:
        """Take a sample, act on it, and return it. ``node`` is the monitor's view of its node."""
        # This comes first, because the launcher is about to kill the monitor after a failure.
        self._report_kill(node)
        self._find_processes({rank.pid: rank.rank for rank in node.ranks})
        self._measure()
        limit = self._limit = self._closest_limit()
        self._peak = max(self._peak, limit.used)
        if self._is_near(limit) and limit.used >= self._next_warning and node.ranks:
            self._request_save(node, limit)
        devices = [
            DeviceMemoryUsage(*x) for rank in node.ranks if (x := rank.samples.get("memory"))
        ]
        peak = max(device.peak for device in (self._device, *devices))
        self._device = max(devices, default=self._device)._replace(peak=peak)
        sizes = limit.used, limit.total, self._peak
        processes = self._describe_largest(), self._describe_growing()
        return NodeMemoryUsage(
            node.host, *sizes, limit.source, *processes, *self._device, self._warning
        )

    def _find_processes(self, ranks: Mapping[int, int]) -> None:
        found = {}
        for parent, rank in ranks.items():
            if parent not in self._processes:
                counter = memory_usage.oom_counter(parent, self._root)
                self._kills.setdefault(counter, memory_usage.oom_kills(counter))
            for pid in (parent, *descendants(parent)):
                if memory_usage.has_memory(pid, self._root):
                    found[pid] = self._processes.get(pid) or _Process(rank, f"rank {rank}")
                    if pid != parent:  # A loader worker renames itself after the fork.
                        name = memory_usage.process_name(pid, self._root)
                        kind = "a loader worker" if name == "pt_data_worker" else f"{name}, a child"
                        found[pid].name = f"{kind} of rank {rank}"
        self._processes = found

    def _measure(self) -> None:
        """Measure as many processes as the time budget allows, those that waited longest first."""
        now, start = self._now(), self._cpu()  # Waiting for a core costs the job nothing.
        self._budget = min(_BURST, self._budget + _DUTY * (now - self._budget_at))
        self._budget_at = now
        waiting = self._processes.items()
        for pid, process in sorted(waiting, key=lambda x: x[1].samples[-1][0] if x[1].size else 0):
            if self._cpu() - start >= self._budget:
                break
            if size := memory_usage.process_memory(pid, self._root):
                process.add(self._now(), size)
        self._budget -= self._cpu() - start

    def _closest_limit(self) -> Limit:
        limits = list(memory_usage.kernel_limits(self._root))
        if granted := memory_usage.slurm_limit(os.environ):
            used = sum(process.size for process in self._processes.values())
            limits.append(Limit("--mem", used, granted))
        return min(limits, key=lambda limit: limit.total - limit.used)

    def _is_near(self, limit: Limit) -> bool:
        self._usage.append((self._now(), limit.used))
        if limit.used < NEAR_IF_GROWING * limit.total or len(self._usage) <= _STEADY_INTERVALS:
            return limit.used >= NEAR * limit.total
        pairs = pairwise(self._usage)
        rates = sorted((b - a) / max(1e-3, end - start) for (start, a), (end, b) in pairs)
        reaches = limit.used + rates[-_STEADY_INTERVALS] * FORECAST_SECONDS >= limit.total
        return reaches or limit.used >= NEAR * limit.total

    def _request_save(self, node: Any, limit: Limit) -> None:
        # A job that stays near its limit saves once. One that grows saves whenever it has used half
        # of the remaining memory.
        self._next_warning = limit.used + max((limit.total - limit.used) // 2, limit.total // 100)
        self._warning = (
            f"{node.host} is near its memory limit: {size_text(limit.used)} of "
            f"{size_text(limit.total)} ({limit.source}); "
            f"{self._describe_growing() or self._describe_largest()}"
        )
        node.say(f"{self._warning}. A script with a Checkpointer saves now")
        for rank in node.ranks:
            with suppress(OSError):
                os.kill(rank.pid, SAVE_SIGNAL)

    def _report_kill(self, node: Any) -> None:
        """Report a kill if it coincides with the exit of a process: it may be another job's."""
        now = self._now()
        for counter, before in self._kills.items():
            if (kills := memory_usage.oom_kills(counter)) > before:
                self._kills[counter], self._killed_at = kills, now
        if now >= self._killed_at + _EXIT_SECONDS:
            return
        finished = {rank.rank for rank in node.exited if rank.finished}
        gone = [
            f"{process.name} (pid {pid})"
            for pid, process in self._processes.items()
            if process.rank not in finished and not memory_usage.has_memory(pid, self._root)
        ]
        if gone:
            self._killed_at = -_EXIT_SECONDS
            victim = gone[0] if len(gone) == 1 else "one of the job's processes"
            suspect = self._describe_growing() or self._describe_largest()
            node.say(record_oom_kill(node.host, victim, self._limit, suspect).message)

    def _describe_largest(self) -> str:
        if not self._processes:
            return ""
        pid, process = max(self._processes.items(), key=lambda item: item[1].size)
        return f"the largest process is {process.name} (pid {pid}), with {size_text(process.size)}"

    def _describe_growing(self) -> str:
        if not self._processes:
            return ""
        pid, process = max(self._processes.items(), key=lambda item: item[1].growth)
        if process.growth < _LEAST_GROWTH * self._limit.total:
            return ""
        return (
            f"{process.name} (pid {pid}) has grown by {size_text(process.growth)} to "
            f"{size_text(process.size)} in {process.samples[-1][0] - process.base[0]:.0f} s"
        )


class MemoryLog:
    """Writes the latest sample of every node to the run directory."""

    def __init__(self) -> None:
        self._nodes: dict[str, Any] = {}

    def observe(self, run: Path | None, reports: Mapping[str, Any], final: bool) -> None:
        """Replace the file, once there is a run directory."""
        self._nodes |= {host: sample for host, sample in reports.items() if sample}
        if run is not None and self._nodes:
            nodes = [NodeMemoryUsage(*sample)._asdict() for sample in self._nodes.values()]
            _write(run / MEMORY, nodes)


def record_oom_kill(node: str, victim: str, limit: Limit, suspect: str = "") -> OomKill:
    """Record a kill in the run directory, where the launcher and the supervisor look for it."""
    where = f"{node} ({limit.source}: {size_text(limit.total)})"
    message = f"out of memory on {where}: the kernel killed {victim}"
    kill = OomKill(time.time(), node, f"{message}; {suspect}" if suspect else message)
    if run := os.environ.get(RUN_DIR) or os.environ.get(NEW_RUN_DIR):
        _write(Path(run, OOM_KILL), kill._asdict())
    return kill


def record_killed_worker(error: BaseException, earlier_kills: int) -> None:
    """In a failing rank, record the kill of a loader worker, if that is the cause of ``error``.

    The rank fails within milliseconds, and may take the monitor with it before its next sample.

    Args:
        error: The exception that ends the rank.
        earlier_kills: The result of `memory_usage.oom_kills` when the rank started.
    """
    found = _KILLED_WORKER.search(str(error)) if type(error) is RuntimeError else None
    if found and memory_usage.oom_kills() > earlier_kills:
        place = find_place()
        victim = f"a loader worker of rank {place.rank} (pid {found[1]})"
        limit = min(memory_usage.kernel_limits(), key=lambda limit: limit.total)
        record_oom_kill(place.node, victim, limit)


def read_memory(run: Path) -> list[NodeMemoryUsage]:
    """Return the latest sample of each node of a run; empty if there is none."""
    with suppress(OSError, ValueError, TypeError, RecursionError):
        return [NodeMemoryUsage(**node) for node in json.loads((run / MEMORY).read_bytes())]
    return []


def read_oom_kill(run: Path) -> OomKill | None:
    """Return the latest out-of-memory kill of a run, which the job may have survived."""
    with suppress(OSError, ValueError, TypeError, RecursionError):
        return OomKill(**json.loads((run / OOM_KILL).read_bytes()))
    return None


def _write(path: Path, value: object) -> None:
    with suppress(OSError):  # The samples are not worth ending the job for.
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, [json.dumps(value).encode()], durable=False, several_writers=True)
