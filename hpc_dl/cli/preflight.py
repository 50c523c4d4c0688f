"""``hpc-dl preflight``."""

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

#: Seconds after which a rank that is blocked ends the preflight.
TIMEOUT = 600
#: Nodes that are listed in the log.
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
    except (ImportError, RuntimeError) as error:  # the latter where it finds no MPI library
        if ranks == 1:  # which trains without MPI, too
            alone = [inspect_node(0, place.node, scratch, imports, True, gpus)]
            problems: Problems = check_reports(alone, gpus)
            _show(alone, problems)
            sys.exit(_exit_code(problems, alone))
        raise LaunchError(
            f"{place.node}: mpi4py cannot be imported: {error}. Run `pip install 'hpc_dl[mpi]'`, "
            "or submit a script that needs no MPI without this check: --set preflight=false"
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


def _wrong_size(size: int, ranks: int, place: RankPlacement) -> str:
    wrong = f"{ranks} ranks were requested, but there are {size}"
    if size > 1:
        return f"{wrong}: the launcher was given other options than the job"
    return (
        f"{wrong}: each rank is alone in its world, as {place.launcher or 'the launcher'} and the "
        "MPI that mpi4py loads use different protocols. Choose another one with --set "
        "mpi=NAME (`srun --mpi=list` shows those of srun, pmix is Open MPI's), or --set "
        "launcher=mpirun"
    )


def _compare_nodes(world: Any, leader: bool, node: str) -> Problems:
    """Compare the clocks and links of all nodes; return problems on rank 0, nothing elsewhere."""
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
    """Print which ranks are on which node, its GPUs, and the problems."""
    nodes: dict[str, list[RankReport]] = {}
    for report in reports:
        nodes.setdefault(report.node, []).append(report)
    for node, ranks in list(nodes.items())[:MAX_NODES_SHOWN]:
        numbers = ", ".join(str(report.rank) for report in ranks)
        names = {gpu.uuid: gpu.name for report in ranks for gpu in report.gpus or ()}
        gpus = f", {len(names)} x {next(iter(names.values()))}" if names else ""
        click.echo(f"{node}: rank {numbers}, {ranks[0].cores} cores each{gpus}")
    if len(nodes) > MAX_NODES_SHOWN:
        click.echo(f"and {len(nodes) - MAX_NODES_SHOWN} nodes more")
    for node, found in problems.items():
        click.echo(f"{node} is not fit: {'; '.join(found)}")


def _exit_code(problems: Problems, reports: Sequence[RankReport]) -> int:
    """Return the exit code; exclude nodes that are broken, or differ from most others."""
    if not problems:
        return 0
    nodes = {report.node for report in reports}
    broken = {report.node for report in reports if report.broken}
    if 2 * len(problems) > len(nodes) and not set(problems) <= broken:
        click.echo("most nodes have problems, so no single node is to blame: see the lines above")
        return 1
    path = outcome.take_path(os.environ)
    if path is not None:
        with path.with_name("excluded").open("a") as file:
            file.writelines(f"{node}\n" for node in problems)
    outcome.write("unfit", path)
    return os.EX_UNAVAILABLE
