"""``hpc-dl preflight``: check the health of an allocation's nodes before training.

Each rank inspects its node, one rank per node times an all-reduce with its neighbors, and rank 0
compares the reports.
"""

import ctypes
import faulthandler
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import click
import numpy as np

from hpc_dl.comm.factory import quieten_mpi
from hpc_dl.core import resources
from hpc_dl.core.launcher_env import RankPlacement, find_place, start_timeout
from hpc_dl.core.network import neighbour_pairs
from hpc_dl.core.programs import run_program
from hpc_dl.errors import LaunchError
from hpc_dl.launch import outcome

#: Packages whose versions must be the same on all nodes.
PACKAGES = ("hpc_dl", "horovod", "keras", "mpi4py", "numpy", "tensorflow", "torch")
#: The sysfs directory that lists AMD GPUs, along with the CPUs.
_AMD_GPUS = Path("/sys/class/kfd/kfd/topology/nodes")
#: The directory of GPU device files, and the library that NVIDIA GPUs require.
_DEVICE_FILES, _DRIVER = Path("/dev"), "libcuda.so.1"
#: A line of ``nvidia-smi -L``: a GPU, or a MIG slice of the preceding GPU.
_LISTED = re.compile(r"^(?:GPU \d+:.*|\s+MIG (\S+) .*)\(UUID: ([^)]+)\)", re.MULTILINE)
_QUERY = "uuid,name,ecc.errors.uncorrected.volatile.total"
#: Timeout of nvidia-smi, in seconds. It can hang on a failed GPU.
_TIMEOUT = 60
#: Bytes that the scratch disk must have free.
MIN_FREE_BYTES = 1e9
#: The maximum difference between a node's clock and the median, in seconds.
MAX_CLOCK_SKEW = 5.0
#: The maximum ratio of a node's all-reduce time to the median.
MAX_SLOWDOWN = 3.0
#: The problems of each unhealthy node, by node name.
Problems = Mapping[str, Sequence[str]]
#: The number of float32 elements in the timed all-reduce (64 MB).
COUNT = 1 << 24
#: The all-reduce runs in pieces. After this many seconds, the remaining time is extrapolated.
PIECES, ENOUGH_SECONDS = 16, 0.5

#: Seconds after which a blocked rank aborts the preflight.
TIMEOUT = 600
#: The maximum number of nodes to list in the log.
MAX_NODES_SHOWN = 64


@click.command("preflight")
@click.option("--ranks", type=int, required=True, help="Expected number of ranks.")
@click.option("--gpus", type=int, default=0, help="Expected number of GPUs per node.")
@click.option(
    "--import",
    "imports",
    multiple=True,
    metavar="MODULE",
    help="Check that this module can be imported (repeatable).",
)
def command(ranks: int, gpus: int, imports: tuple[str, ...]) -> None:
    """Check the nodes of an allocation before training. Launch it like the training script.

    Checks that the ranks can reach each other, package versions match, the scratch disk is
    writable, the clocks agree, the GPUs are present and healthy, and no link is much slower than
    the rest. Failing nodes are reported, and a job from `hpc-dl submit` excludes them from then on.

    \b
    Examples:
      srun --mpi=pmix hpc-dl preflight --ranks 8 --gpus 4
      mpirun -np 2 hpc-dl preflight --ranks 2 --import torch
    """
    faulthandler.dump_traceback_later(max(TIMEOUT, start_timeout()), exit=True)
    place = find_place()
    scratch = os.environ.get("HPC_DL_SCRATCH") or tempfile.gettempdir()
    try:
        quieten_mpi()
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:  # RuntimeError means that there is no MPI library.
        if ranks == 1:  # A single rank can train without MPI.
            alone = [inspect_node(0, place.node, scratch, imports, True, gpus)]
            problems: Problems = check_reports(alone, gpus)
            _show(alone, problems)
            sys.exit(_exit_code(problems, alone))
        raise LaunchError(
            f"{place.node}: mpi4py cannot be imported: {error}. Run `pip install 'hpc_dl[mpi]'`, "
            "or, if the script does not need MPI, skip this check with --set preflight=false"
        ) from error
    world = MPI.COMM_WORLD
    if world.size != ranks:
        if place.rank == 0:
            click.echo(f"hpc-dl preflight: {_wrong_size(world.size, ranks, place)}", err=True)
        sys.exit(2)
    node = world.Split_type(MPI.COMM_TYPE_SHARED)
    report = inspect_node(world.rank, place.node, scratch, imports, node.rank == 0, gpus)
    all_reports = world.gather(report)
    problems = check_reports(all_reports, gpus) if all_reports else {}
    if not world.bcast(problems):
        problems = _compare_nodes(world, node.rank == 0, place.node)
    if all_reports:
        _show(all_reports, problems)
    sys.exit(world.bcast(_exit_code(problems, all_reports) if all_reports else None))


@dataclass(frozen=True)
class Gpu:
    """A GPU with its UUID, name, and number of uncorrectable ECC errors."""

    uuid: str
    name: str
    errors: int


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
    """Inspect this rank's node.

    Args:
        rank: The rank of this process.
        node: The name of its node.
        scratch: A node-local directory.
        imports: Modules that must be importable.
        leader: Whether to also run the checks that are needed only once per node.
        gpus: The number of GPUs per node that the job uses. If 0, GPU problems are ignored.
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
        except Exception as error:  # An import can raise anything.
            problems.append(f"cannot import {name}: {error}")
    free = float("inf")
    if "HPC_DL_STAGING" in os.environ:  # Staging has checked the disk, and can do without it.
        return RankReport(rank, node, cores, seen, _versions(), free, problems, broken)
    try:
        with tempfile.TemporaryFile(dir=scratch) as file:
            file.write(bytes(1 << 20))
        free = shutil.disk_usage(scratch).free
    except OSError as error:
        problems.append(f"cannot write to {scratch}: {error.strerror}")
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
    """Return the GPUs that this process sees, and any problems in querying them.

    Args:
        program: The nvidia-smi executable.
        kernel: The sysfs directory that lists AMD GPUs.
        devices: The directory of device files.
        wanted: The number of GPUs that the job requests. Slurm counts each MIG slice as one.

    Returns:
        The GPUs and the problems. The GPUs are None if some exist but cannot be queried.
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
        except OSError:  # A container may expose the devices without their driver.
            return False
        return True
    return any(devices.glob("dri/renderD*"))


def _slices(program: str, gpus: list[Gpu]) -> list[Gpu]:
    """Return the GPUs, with each MIG-partitioned GPU replaced by its slices."""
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
    """Return the AMD GPUs that this process may use. The kernel does not list their ECC errors."""
    numbers = []
    for path in sorted(kernel.glob("*/gpu_id")):
        with suppress(OSError):  # The GPU belongs to another job.
            numbers.append(path.read_text().strip())
    gpus = [Gpu(number, "AMD GPU", 0) for number in numbers if number not in ("", "0")]
    return gpus or None


def check_reports(reports: Iterable[RankReport], gpus: int) -> dict[str, list[str]]:
    """Return the problems of each unhealthy node.

    Args:
        reports: The reports of all ranks.
        gpus: The expected number of GPUs per node.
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
            problems.append(f"only {free / 1e9:.1f} GB free on its scratch disk")
        seen = {gpu.uuid: gpu for report in ranks for gpu in report.gpus or ()}
        if len(seen) < gpus and any(report.gpus is not None for report in ranks):
            problems.append(f"found {len(seen)} GPUs, but {gpus} were requested")
            if not seen:
                problems[-1] += (
                    "; in a container, pass --set container_args=--nv or --set "
                    "container_args=--rocm"
                )
        problems += [
            f"{gpu.name} {gpu.uuid} has {gpu.errors} uncorrectable memory errors"
            for gpu in seen.values()
            if gpu.errors
        ]
        if problems:
            found[node] = list(dict.fromkeys(problems))
    return found


def check_clocks(clocks: Mapping[str, float]) -> dict[str, list[str]]:
    """Return the nodes whose clock is skewed against the median of simultaneous readings.

    With only two nodes, it is impossible to know which clock is wrong.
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
    """Return the nodes whose link is much slower than the median of the others.

    Args:
        seconds: Each node's all-reduce time with the faster of its two neighbors. With only two
            nodes, it is impossible to know which is slow.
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
    """Return this node's all-reduce time with the faster of its neighbors, in seconds.

    Args:
        comm: An MPI communicator with one rank per node.
        count: The number of float32 elements to reduce.
    """
    best = float("inf")
    for pairs in neighbour_pairs(comm.size):
        mine = next((i for i, pair in enumerate(pairs) if comm.rank in pair), None)
        # A node without a neighbor in this round gets a communicator of its own.
        pair = comm.Split(len(pairs) + comm.rank if mine is None else mine)
        comm.Barrier()
        if mine is not None:
            best = min(best, _time_allreduce(pair, count))
        pair.Free()
    return best


def _time_allreduce(pair: Any, count: int) -> float:
    """Return the duration of an all-reduce. On a slow link, it is extrapolated from a part."""
    values = np.zeros(max(1, count // PIECES), np.float32)
    total = np.zeros_like(values)
    pair.Allreduce(values[:1024], total[:1024])  # Establish the connection before timing.
    taken: list[float] = []
    while len(taken) < PIECES and not total[0]:
        values[0] = sum(taken) > ENOUGH_SECONDS  # Either rank can stop both.
        start = time.perf_counter()
        pair.Allreduce(values, total)
        taken.append(time.perf_counter() - start)
    # Extrapolate from the fastest piece, so that a single stall is not multiplied.
    return sum(taken) + (PIECES - len(taken)) * min(taken)


def _wrong_size(size: int, ranks: int, place: RankPlacement) -> str:
    wrong = f"{ranks} ranks were requested, but there are {size}"
    if size > 1:
        return f"{wrong}: the launcher's options differ from the job's"
    return (
        f"{wrong}: each rank sees a world size of 1, because {place.launcher or 'the launcher'} "
        "and the MPI that mpi4py loads use different protocols. Choose another plugin with --set "
        "mpi=NAME (`srun --mpi=list` lists them; Open MPI uses pmix), or use --set "
        "launcher=mpirun"
    )


def _compare_nodes(world: Any, leader: bool, node: str) -> Problems:
    """Compare the clocks and links of all nodes. Only rank 0 gets the problems."""
    leaders = world.Split(0 if leader else 1)
    if not leader:
        return {}
    leaders.Barrier()
    clocks = leaders.gather((node, time.time()))
    links = leaders.gather((node, time_links(leaders)))
    if not clocks or not links:
        return {}
    return {**check_clocks(dict(clocks)), **check_links(dict(links))}


def _show(reports: Sequence[RankReport], problems: Problems) -> None:
    """Print each node's ranks and GPUs, followed by the problems."""
    nodes: dict[str, list[RankReport]] = {}
    for report in reports:
        nodes.setdefault(report.node, []).append(report)
    for node, ranks in list(nodes.items())[:MAX_NODES_SHOWN]:
        numbers = ", ".join(str(report.rank) for report in ranks)
        names = {gpu.uuid: gpu.name for report in ranks for gpu in report.gpus or ()}
        gpus = f", {len(names)} x {next(iter(names.values()))}" if names else ""
        click.echo(f"{node}: rank {numbers}, {ranks[0].cores} cores each{gpus}")
    if len(nodes) > MAX_NODES_SHOWN:
        click.echo(f"and {len(nodes) - MAX_NODES_SHOWN} more nodes")
    for node, found in problems.items():
        click.echo(f"{node} is unhealthy: {'; '.join(found)}")


def _exit_code(problems: Problems, reports: Sequence[RankReport]) -> int:
    """Return the exit code, and exclude the nodes that are broken or differ from the majority."""
    if not problems:
        return 0
    nodes = {report.node for report in reports}
    broken = {report.node for report in reports if report.broken}
    if 2 * len(problems) > len(nodes) and not set(problems) <= broken:
        click.echo("most nodes have problems, so none is excluded; see the lines above")
        return 1
    path = outcome.take_path(os.environ)
    if path is not None:
        with path.with_name("excluded").open("a") as file:
            file.writelines(f"{node}\n" for node in problems)
    outcome.write("unfit", path)
    return os.EX_UNAVAILABLE
