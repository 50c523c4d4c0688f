"""Check that the nodes of a job are fit for training.

Each rank inspects its node, one rank of each node times an all-reduce with its neighbours, and
rank 0 compares what they report.
"""

import ctypes
import importlib.metadata
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from hpc_dl.core import resources
from hpc_dl.core.network import neighbour_pairs
from hpc_dl.core.programs import run_program

#: Packages whose versions must be the same on all nodes.
PACKAGES = ("hpc_dl", "horovod", "keras", "mpi4py", "numpy", "tensorflow", "torch")
#: Where Linux lists AMD's GPUs, among the processors.
_AMD_GPUS = Path("/sys/class/kfd/kfd/topology/nodes")
#: Where drivers show their GPUs, and what programs need to use NVIDIA's.
_DEVICE_FILES, _DRIVER = Path("/dev"), "libcuda.so.1"
#: A GPU, or a slice of the one above it (MIG), as ``nvidia-smi -L`` shows them.
_LISTED = re.compile(r"^(?:GPU \d+:.*|\s+MIG (\S+) .*)\(UUID: ([^)]+)\)", re.MULTILINE)
_QUERY = "uuid,name,ecc.errors.uncorrected.volatile.total"
#: Seconds for nvidia-smi: on a GPU that has failed it may hang.
_TIMEOUT = 60
#: Bytes that the scratch disk must have free.
MIN_FREE_BYTES = 1e9
#: Seconds by which a node's clock may differ from the others'.
MAX_CLOCK_SKEW = 5.0
#: How many times slower than the others a node's links may be.
MAX_SLOWDOWN = 3.0
#: Node -> what is wrong with it.
Problems = Mapping[str, Sequence[str]]
#: Float32 numbers of an all-reduce: 64 MB.
COUNT = 1 << 24
#: It is made in pieces, and after so many seconds the time of those that are left is estimated.
PIECES, ENOUGH_SECONDS = 16, 0.5


@dataclass(frozen=True)
class Gpu:
    """A GPU: its id, its name, and the memory errors that it could not correct."""

    uuid: str
    name: str
    errors: int


@dataclass(frozen=True)
class RankReport:
    """What a rank has found on its node.

    Args:
        rank: its number.
        node: the name of its node.
        cores: the cores that it may use.
        gpus: the GPUs that it sees; None if that cannot be found out.
        versions: of `PACKAGES`.
        free_bytes: bytes free on the node's scratch disk.
        problems: what failed.
        broken: whether a GPU has failed: the node is at fault, even if most nodes have problems.
    """

    rank: int
    node: str
    cores: int
    gpus: Sequence[Gpu] | None = None
    versions: Mapping[str, str] = field(default_factory=dict)
    free_bytes: float = float("inf")
    problems: Sequence[str] = ()
    broken: bool = False


def inspect_node(
    rank: int, node: str, scratch: str, imports: Sequence[str], leader: bool, gpus: int = 0
) -> RankReport:
    """Return what this rank finds on its node.

    Args:
        rank: the rank of this process.
        node: the name of its node.
        scratch: a folder on the node's disk.
        imports: modules to import.
        leader: whether this rank also checks what the ranks of a node share.
        gpus: how many GPUs the job uses on each node; without any, their problems do not count.
    """
    seen, problems = find_gpus(wanted=gpus)
    if not gpus:
        problems = []
    broken = bool(problems) or any(gpu.errors for gpu in seen or ())
    cores = resources.cores()
    if not leader:
        return RankReport(rank, node, cores, seen, problems=problems, broken=broken)
    for name in imports:
        try:
            importlib.import_module(name)
        except Exception as error:  # whatever a module raises
            problems.append(f"cannot import {name}: {error}")
    free = float("inf")
    if "HPC_DL_STAGING" in os.environ:  # which has checked the disk, and can do without it
        return RankReport(rank, node, cores, seen, _versions(), free, problems, broken)
    try:
        with tempfile.TemporaryFile(dir=scratch) as file:
            file.write(bytes(1 << 20))
        free = shutil.disk_usage(scratch).free
    except OSError as error:
        problems.append(f"cannot write in {scratch}: {error.strerror}")
    return RankReport(rank, node, cores, seen, _versions(), free, problems, broken)


def _versions() -> dict[str, str]:
    found = {}
    for name in PACKAGES:
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            found[name] = "none"
    return found


def find_gpus(
    program: str = "nvidia-smi",
    kernel: Path = _AMD_GPUS,
    devices: Path = _DEVICE_FILES,
    wanted: int = 0,
) -> tuple[list[Gpu] | None, list[str]]:
    """Return the GPUs that this process sees, and the problems in finding them.

    Args:
        program: NVIDIA's.
        kernel: where Linux lists AMD's.
        devices: where drivers show theirs.
        wanted: how many the job requests; Slurm counts each slice of a GPU (MIG) as one.

    Returns:
        None for the GPUs if there are some that no program describes.
    """
    try:
        shown = run_program([program, f"--query-gpu={_QUERY}", "--format=csv,noheader"], _TIMEOUT)
    except FileNotFoundError:
        return _find_amd_gpus(kernel) or (None if _has_other_gpus(devices) else []), []
    except subprocess.TimeoutExpired:
        return [], [f"{program} hangs"]
    if shown.returncode:
        return [], [f"{program}: {' '.join((shown.stdout + shown.stderr).split())[:200]}"]
    gpus = []
    for line in shown.stdout.splitlines():
        uuid, name, errors = (part.strip() for part in line.rsplit(",", 2))
        gpus.append(Gpu(uuid, name, int(errors) if errors.isdigit() else 0))
    return (_slices(program, gpus) if len(gpus) < wanted else gpus), []


def _has_other_gpus(devices: Path) -> bool:
    """Return whether there are usable GPUs that neither nvidia-smi nor the kernel lists."""
    if any(devices.glob("nvidia[0-9]*")):
        try:
            ctypes.CDLL(_DRIVER)
        except OSError:  # a container that shows the devices without their driver
            return False
        return True
    return any(devices.glob("dri/renderD*"))


def _slices(program: str, gpus: list[Gpu]) -> list[Gpu]:
    """Return the slices of GPUs that are partitioned (MIG), and the other GPUs."""
    whole = {gpu.uuid: gpu for gpu in gpus}
    found: dict[str, list[Gpu]] = {uuid: [] for uuid in whole}
    above = ""
    with suppress(subprocess.TimeoutExpired):
        for kind, uuid in _LISTED.findall(run_program([program, "-L"], _TIMEOUT).stdout):
            if not kind:
                above = uuid
            elif above in whole:
                gpu = whole[above]
                found[above].append(Gpu(uuid, f"{gpu.name} {kind}", gpu.errors))
    return [one for uuid, parts in found.items() for one in parts or [whole[uuid]]]


def _find_amd_gpus(kernel: Path) -> list[Gpu] | None:
    """Return the GPUs that the kernel lets this process use; it does not list memory errors."""
    numbers = []
    for path in sorted(kernel.glob("*/gpu_id")):
        with suppress(OSError):  # one that belongs to another job
            numbers.append(path.read_text().strip())
    gpus = [Gpu(number, "AMD GPU", 0) for number in numbers if number not in ("", "0")]
    return gpus or None


def check_reports(reports: Iterable[RankReport], gpus: int) -> dict[str, list[str]]:
    """Return what is wrong with each node that is not fit.

    Args:
        reports: of all ranks.
        gpus: how many GPUs a node should have.
    """
    nodes: dict[str, list[RankReport]] = {}
    for report in reports:
        nodes.setdefault(report.node, []).append(report)
    usual = {
        name: Counter(
            report.versions[name] for ranks in nodes.values() for report in ranks if report.versions
        ).most_common(1)[0][0]
        for name in next((f.versions for ranks in nodes.values() for f in ranks if f.versions), ())
    }
    found = {}
    for node, ranks in nodes.items():
        problems = [problem for report in ranks for problem in report.problems]
        problems += [
            f"{name} {version}, elsewhere {usual[name]}"
            for report in ranks
            for name, version in report.versions.items()
            if version != usual[name]
        ]
        free = min(report.free_bytes for report in ranks)
        if free < MIN_FREE_BYTES:
            problems.append(f"only {free / 1e9:.1f} GB are free on its scratch disk")
        seen = {gpu.uuid: gpu for report in ranks for gpu in report.gpus or ()}
        if len(seen) < gpus and any(report.gpus is not None for report in ranks):
            problems.append(f"{len(seen)} GPUs are there, {gpus} were requested")
            if not seen:
                problems[-1] += (
                    "; a container shows them with --set container_args=--nv, or =--rocm"
                )
        problems += [
            f"{gpu.name} {gpu.uuid} has {gpu.errors} memory errors that it could not correct"
            for gpu in seen.values()
            if gpu.errors
        ]
        if problems:
            found[node] = list(dict.fromkeys(problems))
    return found


def check_clocks(clocks: Mapping[str, float]) -> dict[str, list[str]]:
    """Return the nodes whose clock, read at the same moment, differs from most others'.

    With two nodes it is unknown which one is wrong.
    """
    if len(clocks) < 3:
        return {}
    usual = median(clocks.values())
    return {
        node: [f"its clock is {now - usual:+.1f} s off"]
        for node, now in clocks.items()
        if abs(now - usual) > MAX_CLOCK_SKEW
    }


def check_links(seconds: Mapping[str, float]) -> dict[str, list[str]]:
    """Return the nodes that are much slower than the median of the others.

    Args:
        seconds: of each node's all-reduce with the better of its two neighbours. Of two nodes
            it is unknown which is the slow one.
    """
    found = {}
    for node, took in seconds.items():
        others = [other for name, other in seconds.items() if name != node]
        if len(others) > 1 and took > MAX_SLOWDOWN * median(others):
            found[node] = [
                f"an all-reduce of 64 MB takes {took:.2f} s, elsewhere {median(others):.2f} s"
            ]
    return found


def time_links(comm: Any, count: int = COUNT) -> float:
    """Return the seconds of this node's all-reduce with the better of its neighbours.

    Args:
        comm: an MPI communicator with one rank of each node.
        count: float32 numbers to sum.
    """
    best = float("inf")
    for pairs in neighbour_pairs(comm.size):
        mine = next((i for i, pair in enumerate(pairs) if comm.rank in pair), None)
        # A node without a neighbour in this round gets a communicator of its own.
        pair = comm.Split(len(pairs) + comm.rank if mine is None else mine)
        comm.Barrier()
        if mine is not None:
            best = min(best, _time_allreduce(pair, count))
        pair.Free()
    return best


def _time_allreduce(pair: Any, count: int) -> float:
    """Return the seconds that it takes, without waiting for all of it on a slow link."""
    values = np.zeros(max(1, count // PIECES), np.float32)
    total = np.zeros_like(values)
    pair.Allreduce(values[:1024], total[:1024])  # connect first
    taken: list[float] = []
    while len(taken) < PIECES and not total[0]:
        values[0] = sum(taken) > ENOUGH_SECONDS  # Both ranks stop if one has had enough.
        start = time.perf_counter()
        pair.Allreduce(values, total)
        taken.append(time.perf_counter() - start)
    # By the fastest piece: a pause of the node must not count many times.
    return sum(taken) + (PIECES - len(taken)) * min(taken)
