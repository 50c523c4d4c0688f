"""Inspect a node before training, and compare the reports of all nodes."""

import importlib.metadata
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from hpc_dl.comm.shm.memory import SHARED_MEMORY
from hpc_dl.core import resources
from hpc_dl.core.averages import median
from hpc_dl.health.devices import Gpu, check_gpus, find_gpus

#: Packages whose versions should be the same on all nodes.
PACKAGES = ("hpc_dl", "horovod", "keras", "mpi4py", "numpy", "tensorflow", "torch")
#: Bytes that the scratch disk should have free.
MIN_FREE_BYTES = 1e9
#: Free bytes in /dev/shm below which data loaders are at risk, and below which ranks fail.
LOW_SHARED_BYTES = 1e9
MIN_SHARED_BYTES = 16e6
#: The maximum difference between a node's clock and the median, in seconds.
MAX_CLOCK_SKEW = 5.0
#: The problems of each unhealthy node, by node name.
Problems = Mapping[str, Sequence[str]]


@dataclass(frozen=True)
class RankReport:
    """The findings of one rank about its node.

    Args:
        rank: The reporting rank.
        node: The name of its node.
        cores: The number of cores that it may use.
        gpus: The visible GPUs, or None if they cannot be determined.
        versions: The installed version of each of `PACKAGES`.
        free_bytes: The free space on the node's scratch disk.
        problems: The checks that failed.
        broken: Whether a GPU has failed. The node is then excluded even if most nodes have
            problems.
        shared_bytes: The free space in ``/dev/shm``.
        gpu_warnings: Findings about the GPUs that are not certain faults.
    """

    rank: int
    node: str
    cores: int
    gpus: Sequence[Gpu] | None = None
    versions: Mapping[str, str] = field(default_factory=dict)
    free_bytes: float = float("inf")
    problems: Sequence[str] = ()
    broken: bool = False
    shared_bytes: float = float("inf")
    gpu_warnings: Sequence[str] = ()


def skippable(check: str, message: str) -> str:
    """Return the message of a failed check, with the setting that skips the check."""
    return f"{message} (--set preflight_ignore+={check} skips this check)"


def inspect_node(
    rank: int, node: str, scratch: str, imports: Sequence[str], leader: bool, gpus: int = 0
) -> RankReport:
    """Inspect this rank's node.

    Args:
        rank: The rank of this process.
        node: The name of its node.
        scratch: A node-local directory, or an empty string to check none.
        imports: Modules that must be importable.
        leader: Whether to also run the checks that are needed only once per node.
        gpus: The number of GPUs per node that the job uses. If 0, no GPU is queried.
    """
    warnings: list[str] = []
    seen, problems = find_gpus(wanted=gpus, warn=warnings.append) if gpus else (None, [])
    problems = [skippable("gpus", problem) for problem in problems]
    broken = bool(problems) or any(gpu.fault for gpu in seen or ())
    if problems and not seen:
        seen = None  # The query failed, so it is unknown whether GPUs are missing.
    cores = resources.cores()
    if not leader:
        return RankReport(
            rank, node, cores, seen, problems=problems, broken=broken, gpu_warnings=warnings
        )
    for name in imports:
        try:
            importlib.import_module(name)
        except Exception as error:  # An import can raise anything.
            message = f"cannot import {name}: {error}; install it, or check the profile's modules"
            problems.append(skippable("imports", message))
    free = float("inf")
    # Staging has checked the disk, and can do without it.
    if scratch and "HPC_DL_STAGING" not in os.environ:
        try:
            with tempfile.TemporaryFile(dir=scratch) as file:
                file.write(bytes(1 << 20))
            free = shutil.disk_usage(scratch).free
        except OSError as error:
            message = (
                f"cannot write to {scratch}: {error.strerror}; name a node-local directory with "
                "--set scratch=DIR"
            )
            problems.append(skippable("scratch", message))
    shared = shutil.disk_usage(SHARED_MEMORY).free if os.path.isdir(SHARED_MEMORY) else 0
    return RankReport(
        rank, node, cores, seen, _versions(), free, problems, broken, shared, warnings
    )


def _versions() -> dict[str, str]:
    found = {}
    for name in PACKAGES:
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            found[name] = "none"
    return found


def by_node(reports: Iterable[RankReport]) -> dict[str, list[RankReport]]:
    """Group the reports by node, in the order of the nodes' first ranks."""
    nodes: dict[str, list[RankReport]] = {}
    for report in reports:
        nodes.setdefault(report.node, []).append(report)
    return nodes


def check_reports(reports: Iterable[RankReport], gpus: int) -> dict[str, list[str]]:
    """Return the problems of each unhealthy node.

    Args:
        reports: The reports of all ranks.
        gpus: The expected number of GPUs per node.
    """
    found = {}
    for node, ranks in by_node(reports).items():
        problems = [problem for report in ranks for problem in report.problems]
        # A rank that could not list its GPUs may have those that the others do not see.
        expected = 0 if any(report.gpus is None for report in ranks) else gpus
        # Only the ranks that use a GPU report its fault, and the last entry counts.
        seen = sorted((gpu for one in ranks for gpu in one.gpus or ()), key=lambda gpu: gpu.fault)
        problems += [skippable("gpus", problem) for problem in check_gpus(seen, expected)]
        if problems:
            found[node] = list(dict.fromkeys(problems))
    return found


def find_warnings(nodes: Mapping[str, Sequence[RankReport]]) -> Iterator[tuple[str, str, str]]:
    """Yield the check, node and message of each finding with which a job may still work."""
    usual = {
        name: Counter(
            report.versions[name] for ranks in nodes.values() for report in ranks if report.versions
        ).most_common(1)[0][0]
        for name in next((f.versions for ranks in nodes.values() for f in ranks if f.versions), ())
    }
    for node, ranks in nodes.items():
        for report in ranks:
            for message in report.gpu_warnings:
                yield "gpus", node, message
            for name, version in report.versions.items():
                if version != usual[name]:
                    remedy = "use one Python environment on all nodes"
                    yield "versions", node, f"{name} {version}, elsewhere {usual[name]}; {remedy}"
        free = min(report.free_bytes for report in ranks)
        if free < MIN_FREE_BYTES:
            remedy = "delete files there, or name another directory with --set scratch=DIR"
            yield "scratch", node, f"only {free / 1e9:.1f} GB free on its scratch disk; {remedy}"


def check_shared_memory(ranks: Sequence[RankReport]) -> tuple[str, bool]:
    """Return a message if a node's ``/dev/shm`` is small, and whether its ranks cannot start."""
    free = min(report.shared_bytes for report in ranks)
    if free >= LOW_SHARED_BYTES:
        return "", False
    message = (
        f"only {free / 2**20:.0f} MB free in /dev/shm, which NCCL, MPI and DataLoader workers "
        "need; delete files that crashed jobs left there, or give the container more with "
        "--ipc=host or --shm-size=8g"
    )
    return message, free < MIN_SHARED_BYTES and len(ranks) > 1


def check_clocks(clocks: Mapping[str, float]) -> dict[str, list[str]]:
    """Return the nodes whose clock is skewed against the median of simultaneous readings.

    With only two nodes, it is impossible to know which clock is wrong.
    """
    if len(clocks) < 3:
        return {}
    usual = median(clocks.values())
    return {
        node: [f"its clock is {now - usual:+.1f} s off; ask the administrators to check NTP"]
        for node, now in clocks.items()
        if abs(now - usual) > MAX_CLOCK_SKEW
    }
