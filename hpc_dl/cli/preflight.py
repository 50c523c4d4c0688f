"""``hpc-dl preflight``."""

import faulthandler
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import click

from hpc_dl.comm.factory import quieten_mpi
from hpc_dl.core.launcher_env import Place, find_place, start_timeout
from hpc_dl.errors import LaunchError
from hpc_dl.launch import outcome
from hpc_dl.launch.slurm.preflight import (
    Problems,
    RankReport,
    check_clocks,
    check_links,
    check_reports,
    inspect_node,
    time_links,
)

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


def _wrong_size(size: int, ranks: int, place: Place) -> str:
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
