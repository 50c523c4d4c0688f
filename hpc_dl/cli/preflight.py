"""``hpc-dl preflight``: check an allocation's nodes and network before training.

Each rank inspects its node and its CPU binding. The ranks then connect through the communicator
that the training will use and time an all-reduce, and rank 0 compares their reports.
"""

import faulthandler
import importlib
import importlib.util
import json
import math
import os
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click
import numpy as np

from hpc_dl.cluster.framework_variables import LAUNCH_PORT, find_nodes
from hpc_dl.cluster.launcher_env import RankPlacement, find_place, start_timeout
from hpc_dl.cluster.step_meeting import variables_after_meeting
from hpc_dl.comm.choice import choose
from hpc_dl.comm.factory import make, start_mpi
from hpc_dl.comm.protocol import Array, Communicator, Op
from hpc_dl.comm.serial import SerialCommunicator
from hpc_dl.core.averages import median
from hpc_dl.core.text import list_ranks, plural
from hpc_dl.errors import LaunchError, MissingComponentError, OptionError
from hpc_dl.health import devices
from hpc_dl.launch.rank import outcome
from hpc_dl.launch.slurm.settings import PREFLIGHT_CHECKS
from hpc_dl.launch.staging.disk import SCRATCH
from hpc_dl.preflight import bandwidth, nccl
from hpc_dl.preflight.backend import (
    HOST_MPI,
    Backend,
    backend_of_script,
    has_device_backend,
    resolve,
)
from hpc_dl.preflight.bandwidth import Measurement
from hpc_dl.preflight.binding import CoreBinding, check_binding, check_threads, inspect_binding
from hpc_dl.preflight.findings import MAX_NODES_SHOWN, Findings
from hpc_dl.preflight.nodes import (
    RankReport,
    by_node,
    check_clocks,
    check_reports,
    check_shared_memory,
    find_warnings,
    inspect_node,
)
from hpc_dl.preflight.sums import check_sums

#: Seconds after which a blocked rank aborts the preflight, in addition to HPC_DL_START_TIMEOUT.
TIMEOUT = 600
#: Seconds after which one round of the all-reduce counts as hung.
ALLREDUCE_TIMEOUT = 120.0
#: Seconds after which a node reports that its inspection is taking long.
_NOTICE_SECONDS = 8.0
#: Seconds that a node which cannot import the backend waits for others with the same fault.
_TALLY_SECONDS = 15.0


@dataclass(frozen=True)
class Options:
    """What the job expects of its nodes.

    Args:
        gpus: The number of GPUs per node, or 0 if it is unknown.
        bandwidth: The bus bandwidth between two nodes in bytes/s, or 0 if it is unknown.
        ignored: The checks to skip.
    """

    gpus: int = 0
    bandwidth: float = 0.0
    ignored: Sequence[str] = ()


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
@click.option("--script", default="", help="Training script or module whose backend is tested.")
@click.option(
    "--comm",
    default="",
    metavar="SPEC",
    help="Communicator to test instead: torch, torch:backend=gloo, mpi or horovod.",
)
@click.option("--fault-tolerant", is_flag=True, help="Test the backend of an elastic job.")
@click.option(
    "--bandwidth",
    "expected",
    type=click.FloatRange(0),
    default=0.0,
    metavar="GB/S",
    help="Expected bus bandwidth of an all-reduce between two nodes.",
)
@click.option(
    "--ignore",
    multiple=True,
    type=click.Choice(PREFLIGHT_CHECKS),
    help="Skip this check (repeatable).",
)
def command(
    ranks: int,
    gpus: int,
    imports: tuple[str, ...],
    script: str = "",
    comm: str = "",
    fault_tolerant: bool = False,
    expected: float = 0.0,
    ignore: tuple[str, ...] = (),
) -> None:
    """Check the nodes of an allocation before training. Launch it like the training script.

    Checks the GPUs, CPU binding, thread counts, /dev/shm, scratch disk, clocks and package
    versions, and times and verifies an all-reduce over the training's backend. Each fault is
    printed with its remedy. The exit code is 69 if a few nodes are at fault, which a job from
    `hpc-dl submit` then excludes, and 1 if the whole job is.

    \b
    Examples:
      srun hpc-dl preflight --ranks 8 --gpus 4 --script train.py --bandwidth 60
      mpirun -np 2 hpc-dl preflight --ranks 2 --import torch
    """
    if not math.isfinite(expected):
        raise click.BadParameter(f"{expected} is not a bandwidth", param_hint="'--bandwidth'")
    faulthandler.dump_traceback_later(TIMEOUT + start_timeout(0), exit=True)
    place, path = find_place(), outcome.take_path(os.environ)
    backend = backend_of_script(script)
    if path is not None and not (script or comm):
        # The job script is from an earlier release. `hpc-dl resume` reuses it, so it can neither
        # name its backend nor skip a check, and only those of that release may end it.
        backend, ignore = HOST_MPI, (*ignore, "binding", "shm")
    backend = backend._replace(spec=comm or backend.spec)
    try:
        options = Options(gpus, expected * 1e9, ignore)
        code, is_blocked = _run(place, ranks, imports, backend, fault_tolerant, options, path)
    except Exception:
        outcome.record_failure(1, path)
        raise
    if code:  # srun would return 143 for the ranks that it terminates, as after a preemption.
        outcome.record_failure(code, path)
    if is_blocked:  # The backend's exit handlers would wait for the failed collective.
        sys.stdout.flush()
        os._exit(code)
    sys.exit(code)


def _run(
    place: RankPlacement,
    ranks: int,
    imports: Sequence[str],
    backend: Backend,
    fault_tolerant: bool,
    options: Options,
    path: Path | None,
) -> tuple[int, bool]:
    """Run all checks; return the exit code, and whether the all-reduce has failed."""
    binding, log = inspect_binding(), nccl.capture_log(os.environ)
    # Slurm sets this however the GPUs were requested.
    granted = os.environ.get("SLURM_GPUS_ON_NODE", "")
    gpus = options.gpus or (int(granted) if granted.isdecimal() else 0)
    if "imports" in options.ignored:
        imports = ()
    if "backend" in options.ignored:
        return _check_alone(_inspect(place, imports, gpus, options.ignored), options, path), False
    size = place.size
    if ranks > 1:
        try:
            if "torch" in imports and importlib.util.find_spec("torch") is None:
                # This node would choose another backend than the others, and never reach them.
                raise ModuleNotFoundError("No module named 'torch'")
            backend = _choose(backend, gpus > 0, fault_tolerant)
            if backend.spec.startswith("mpi"):  # before torch is imported, as Cray MPICH requires
                size = start_mpi()[0].COMM_WORLD.size
            elif backend.spec.startswith("torch") or backend == ("horovod", "torch"):
                importlib.import_module("torch.distributed")
        except (LaunchError, OptionError):
            raise
        except Exception as error:  # An import can raise anything.
            return _report_import_error(error, place, path), False
    if size not in (None, ranks):
        return _refuse_size(size or 1, ranks, place), False
    report = _inspect(place, imports, gpus, options.ignored)
    if ranks > 1 and not backend.spec:
        return _check_alone(report, options, path), False
    world = _connect(backend, place) if ranks > 1 else SerialCommunicator()
    if world.size != ranks:
        return _refuse_size(world.size, ranks, place), False
    findings, nodes = check_nodes(world, report, binding, options)
    is_blocked = False
    if (
        ranks > 1
        and "allreduce" not in options.ignored
        and not _broadcast(world, findings.has_failed)
    ):
        shares_gpus = np.count_nonzero(nodes == nodes[world.rank]) > gpus
        # NCCL needs a GPU for each rank, so a job with fewer must reduce on the host.
        fits = world.allreduce(np.array([not shares_gpus], np.int64), Op.MIN)[0]
        on_device = bool(fits) and _takes_device_tensors(world, backend)
        is_blocked = check_network(world, nodes, on_device, log, options, findings)
    return _broadcast(world, findings.conclude(path) if world.rank == 0 else 0), is_blocked


def _choose(backend: Backend, on_gpus: bool, fault_tolerant: bool) -> Backend:
    """Return the backend to test. Its spec is empty if no library can connect the ranks."""
    backend = resolve(backend, on_gpus, fault_tolerant)
    if backend.spec != "auto":
        return backend
    try:
        return backend._replace(spec=choose(backend.framework).spec)
    except MissingComponentError:
        return backend._replace(spec="")


def _report_import_error(error: Exception, place: RankPlacement, path: Path | None) -> int:
    """Exclude a node that cannot import the backend, or end the job if most nodes cannot.

    Such nodes cannot connect, so they count each other through files in the run directory. The
    launcher ends the other ranks, which wait at the rendezvous.
    """
    message = (
        f"cannot import the training's backend: {error}; run `hpc-dl doctor` there, or name "
        "another one with --set preflight_comm=SPEC"
    )
    names = [node.name for node in find_nodes(place, os.environ)]
    findings = Findings(names or [place.node])
    findings.problems = {place.node: [message]}
    if not place.local_rank:
        findings.show()
    if path is not None and len(names) > 1:
        start = "-".join(os.environ.get(name, "") for name in ("SLURM_JOB_ID", LAUNCH_PORT))
        folder = path.with_name("import-errors") / start
        folder.mkdir(parents=True, exist_ok=True)
        (folder / place.node).touch()
        time.sleep(_TALLY_SECONDS)
        findings.problems = {node: [message] for node in sorted(os.listdir(folder))}
    if place.local_rank:  # Leave the report to the node's first rank, if it has the fault too.
        time.sleep(2)
    return findings.conclude(path)


def _inspect(
    place: RankPlacement, imports: Sequence[str], gpus: int, ignored: Sequence[str]
) -> RankReport:
    """Inspect this rank's node, and say so if a hung GPU driver may be holding the job up."""
    is_leader = not place.local_rank
    notice = (
        f"preflight warning: {place.node}: the GPU driver has not answered for "
        f"{_NOTICE_SECONDS:g} s and counts as hung after {devices.TIMEOUT:g} s; if so, "
        f"{devices.REMEDY}"
    )

    def warn() -> None:
        if is_leader and devices.is_querying():
            click.echo(notice)

    timer = threading.Timer(_NOTICE_SECONDS, warn)
    timer.start()
    try:
        scratch = os.environ.get(SCRATCH) or tempfile.gettempdir()
        if "scratch" in ignored:
            scratch = ""
        if "gpus" in ignored:
            gpus = 0
        return inspect_node(place.rank, place.node, scratch, imports, is_leader, gpus)
    finally:
        timer.cancel()


def _connect(backend: Backend, place: RankPlacement) -> Communicator:
    if backend.spec.startswith("torch"):  # Meet at the address at which the training will.
        os.environ.update(variables_after_meeting(place, os.environ))
    try:
        return make(*backend)[0]
    except (ImportError, OSError) as error:
        raise LaunchError(
            f"{place.node}: cannot start the communicator {backend.spec!r}: {error}. Run `hpc-dl "
            "doctor` there, or name the training's communicator with --set preflight_comm=SPEC"
        ) from error


def _takes_device_tensors(world: Any, backend: Backend) -> bool:
    """Return whether the training passes torch's device tensors to the communicator."""
    if world.name == "torch":
        return "backend=gloo" not in backend.spec and has_device_backend()
    if backend.framework not in (None, "torch") or importlib.util.find_spec("torch") is None:
        return False
    return has_device_backend() and (world.name == "horovod" or world.cuda != "error")


def _refuse_size(size: int, ranks: int, place: RankPlacement) -> int:
    wrong = f"{ranks} ranks were requested, but there are {size}"
    cause = "the launcher's options differ from the job's"
    if size == 1 and place.size != 1:
        cause = (
            f"each rank sees a world size of 1, because {place.launcher} and the MPI library use "
            "different protocols. Choose another plugin with --set mpi=NAME (`srun --mpi=list` "
            "lists them; Open MPI uses pmix), or use --set launcher=mpirun"
        )
    if place.rank == 0:
        click.echo(f"hpc-dl preflight: {wrong}: {cause}", err=True)
    else:  # The launcher ends all ranks when the first one fails, so let rank 0 print first.
        time.sleep(2)
    return 2


def _check_alone(report: RankReport, options: Options, path: Path | None) -> int:
    """Check one rank's node in a job whose ranks cannot be connected."""
    if report.rank == 0 and "backend" not in options.ignored:
        click.echo(
            "preflight warning: the network is not tested and the nodes are not compared, because "
            "that needs torch or MPI; run `pip install 'hpc_dl[mpi]'`, and with parameter servers "
            "pass --set preflight_comm=mpi"
        )
    findings = Findings([report.node], options.ignored)
    # This rank may see only its own GPU, and cannot know whether other nodes have the same fault.
    findings.errors = check_reports([report], 0)
    for check, node, message in find_warnings({report.node: [report]}):
        findings.add(check, [node], message, severe=False)
    findings.add("shm", [report.node], check_shared_memory([report])[0], severe=False)
    return findings.conclude(path)


def check_nodes(
    world: Communicator, report: RankReport, binding: CoreBinding, options: Options
) -> tuple[Findings, Array]:
    """Compare the reports of all ranks, and print the nodes. Collective.

    Returns:
        The findings, which only rank 0 has, and the index of each rank's node.
    """
    world.barrier()
    rows = _gather(world, [asdict(report), binding, time.time()])
    reports = [_decode(fields) for fields, _, _ in rows]
    nodes = by_node(reports)
    findings = Findings(list(nodes), options.ignored)
    findings.broken = {report.node for report in reports if report.broken}
    findings.add_problems(check_reports(reports, options.gpus))
    clocks = {report.node: row[2] for report, row in zip(reports, rows, strict=True)}
    for node, (message,) in check_clocks(clocks).items():
        findings.add("clock", [node], message, severe=False)
    for check, node, message in find_warnings(nodes):
        findings.add(check, [node], message, severe=False)
    bindings: dict[str, list[CoreBinding]] = {node: [] for node in nodes}
    for one, row in zip(reports, rows, strict=True):
        bindings[one.node].append(CoreBinding(*row[1]))
    for node, ranks in nodes.items():
        findings.add("shm", [node], *check_shared_memory(ranks))
        message, is_severe = check_binding(bindings[node])
        findings.add("binding", [node], message, is_severe, of_job=True)
        if not message:
            findings.add("threads", [node], check_threads(bindings[node]), severe=False)
    _show_nodes(nodes)
    findings.show()
    numbers = {node: number for number, node in enumerate(nodes)}
    indices = np.array([numbers[one.node] for one in reports] or [0] * world.size, np.int64)
    return findings, world.broadcast(indices)


def _decode(fields: dict[str, Any]) -> RankReport:
    if fields["gpus"]:
        fields["gpus"] = [devices.Gpu(**gpu) for gpu in fields["gpus"]]
    return RankReport(**fields)


def _show_nodes(nodes: Mapping[str, Sequence[RankReport]]) -> None:
    for node, ranks in list(nodes.items())[:MAX_NODES_SHOWN]:
        listed = list_ranks([report.rank for report in ranks])
        names = {gpu.uuid: gpu.name for report in ranks for gpu in report.gpus or ()}
        gpus = f", {len(names)} x {next(iter(names.values()))}" if names else ""
        click.echo(f"{node}: {listed}; {plural(ranks[0].cores, 'core')} per rank{gpus}")
    if len(nodes) > MAX_NODES_SHOWN:
        click.echo(f"and {len(nodes) - MAX_NODES_SHOWN} more nodes")


def check_network(
    world: Communicator,
    nodes: Array,
    on_device: bool,
    log: Path,
    options: Options,
    findings: Findings,
) -> bool:
    """Time the all-reduce, and add the results to rank 0's findings. Collective.

    Returns:
        Whether the all-reduce has failed, so that some ranks may be blocked in it.
    """
    names, timeout = list(findings.nodes), start_timeout(ALLREDUCE_TIMEOUT)
    speeds, is_first = np.zeros(int(nodes.max()) + 1), True
    wrong: list[tuple[int, str]] = []
    while True:
        result = bandwidth.measure(world, nodes, on_device, timeout, thorough=not is_first)
        wrong += result.wrong
        has_failed = bool(
            world.allreduce(np.array([bool(result.error) or result.blocked], np.int64), Op.MAX)[0]
        )
        speeds[nodes[world.rank]] = max(speeds[nodes[world.rank]], result.bandwidth)
        usual = float(median(world.allreduce(speeds, Op.MAX)))
        is_low = bandwidth.MAX_SLOWDOWN * speeds.min() < usual or (
            len(speeds) > 1 and usual < bandwidth.LOW_FRACTION * options.bandwidth
        )
        if has_failed or not (is_low and is_first):
            break
        is_first = False  # Measure again, since another job may have caused a moment of congestion.
    result = result._replace(wrong=wrong)
    logged = nccl.parse_log(log.read_text(errors="replace"))
    rows = _gather(world, [result, logged, nccl.find_fabric() if logged.network else ""])
    if world.rank:
        return has_failed
    results = [
        (names[node], Measurement(*row[0]), nccl.NcclLog(*row[1]))
        for node, row in zip(nodes, rows, strict=True)
    ]
    fabric = next((row[2] for row in rows if row[2]), "")
    on_sockets = list(dict.fromkeys(name for name, _, one in results if one.network == "Socket"))
    if fabric and len(names) > 1:
        findings.add("sockets", on_sockets, *nccl.describe_fallback(fabric, os.environ))
        if fabric == "Slingshot" and logged.network not in ("Socket", "NVLink"):
            findings.add("slingshot", names, nccl.check_slingshot(os.environ), severe=False)
    if has_failed:
        if not findings.has_failed:  # A node on sockets also breaks its neighbors' all-reduce.
            findings.add_problems(_failures(results, timeout), "allreduce")
        return True
    peers = {name: {names[peer]: text for peer, text in one.wrong} for name, one, _ in results}
    findings.add_problems(check_sums(peers), "sums")
    network = f" ({logged.network})" if logged.network and len(names) > 1 else ""
    where = "between two nodes" if len(names) > 1 else "within the node"
    click.echo(
        f"preflight: all-reduce over {bandwidth.describe_backend(world, on_device)}{network}: "
        f"{bandwidth.format_rate(usual)} {where}"
    )
    seconds = {name: 4 * bandwidth.COUNT / speed for name, speed in zip(names, speeds, strict=True)}
    findings.add_problems(bandwidth.check_links(seconds), "bandwidth")
    if len(names) > 1:
        message, is_severe = bandwidth.check_expected(usual, options.bandwidth)
        # The figure of a GPU profile is not one that a backend in host memory can reach.
        is_severe &= on_device or not options.gpus
        findings.add("bandwidth", names, message, is_severe, of_job=True)
    return False


def _failures(
    results: Sequence[tuple[str, Measurement, nccl.NcclLog]], timeout: float
) -> dict[str, list[str]]:
    """Return the nodes on which the all-reduce raised an error, or else those on which it hangs."""
    remedy = "check that --set interface names a network that all nodes share"
    if required := nccl.find_setting("NCCL_NET", os.environ)[0]:
        remedy += (
            f", and that the plugin for NCCL_NET={required} is loaded, also inside a container "
            "(--set environment.NCCL_NET=Socket accepts slow TCP instead)"
        )
    errors = {
        node: [
            f"the all-reduce failed: {result.error}"
            + (f" (NCCL: {log.warning})" if log.warning else "")
            + f"; {remedy}"
        ]
        for node, result, log in results
        if result.error
    }
    hang = f"the all-reduce has not completed in {timeout:g} s; {remedy}"
    return errors or {node: [hang] for node, result, _ in results if result.blocked}


def _gather(world: Communicator, value: object) -> list[Any]:
    """Return every rank's JSON value on rank 0, and an empty list on the other ranks."""
    parts = world.allgather(np.frombuffer(zlib.compress(json.dumps(value).encode()), np.uint8))
    return [] if world.rank else [json.loads(zlib.decompress(part.tobytes())) for part in parts]


def _broadcast(world: Communicator, value: int) -> int:
    return int(world.broadcast(np.array([value], np.int64))[0])
