"""``hpc-dl launch``: run a script on several ranks: locally, over ssh or in an allocation."""

import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import click

from hpc_dl.cli.launch_flags import RUN_ONCE, LaunchCommand, parse_nodes
from hpc_dl.cli.options import (
    as_horovod_option,
    given_options,
    host_options,
    parse_time,
    read_host_options,
    resumes_option,
    step_timeout_option,
)
from hpc_dl.cluster.framework_variables import split_hosts
from hpc_dl.cluster.launcher_env import (
    AS_HOROVOD,
    DEADLINE,
    ELASTIC_TIMEOUT,
    HANG_TIMEOUT,
    LAUNCHED,
    NEW_RUN_DIR,
    RUN_DIR,
    STEP_TIMEOUT,
    TIMELINE,
    TRACKERS,
)
from hpc_dl.core.resources import cores
from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.launch.driver.allocation import Allocation, require_allocation, single_node_notice
from hpc_dl.launch.driver.devices import count_gpus
from hpc_dl.launch.driver.hostfile import assign_ranks
from hpc_dl.launch.driver.mpirun import names_hosts
from hpc_dl.launch.driver.request import DEFAULT_RECOVERIES, Request, launch_with_restarts
from hpc_dl.launch.elastic.slots import choose_start, parse_limits
from hpc_dl.launch.restarts.ending import write_ending
from hpc_dl.launch.slurm.submission import label, new_run_name
from hpc_dl.runs import default_run
from hpc_dl.runs.directory import LAUNCHER
from hpc_dl.runs.experiment import GIVEN_VARIABLES, VARIABLE, is_setting
from hpc_dl.runs.identity import CHOSEN_RUN, chosen_run
from hpc_dl.runs.run_files import SAVES
from hpc_dl.torch_backend import DDP_BACKEND, NAME, check_autoload


def _parse_environment(pairs: tuple[str, ...]) -> dict[str, str]:
    environment = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            raise OptionError(f"--env {pair!r}: expected NAME=VALUE")
        environment[name] = value
    return environment


def _run_variables(given: Path | None, script: str) -> dict[str, str]:
    """Return the environment variable that names the run directory.

    Args:
        given: The value of ``--run-dir``.
        script: The script's name, for the default directory, which the ranks create.
    """
    if given is not None:
        from hpc_dl.runs.directory import make_run_folder  # This imports NumPy.

        return {RUN_DIR: str(make_run_folder(given.absolute(), script, goes_on=True))}
    return {NEW_RUN_DIR: str(new_run_name(script).absolute())}


def _count_per_node(text: str, allocation: Allocation | None, has_hosts: bool) -> int:
    """Return the number of ranks for a value of ``--nproc-per-node``."""
    if text.isdecimal() and int(text):
        return int(text)
    if text not in ("auto", "gpu", "xpu", "cpu"):
        raise OptionError(f"--nproc-per-node {text!r}: expected a number above 0, gpu, cpu or auto")
    gpus: int | None = 0
    if not has_hosts and text != "cpu":
        gpus = allocation.gpus if allocation else count_gpus()
    if has_hosts or gpus is None:
        raise OptionError(f"--nproc-per-node {text}: the nodes may differ; pass a number")
    if not gpus and text in ("gpu", "xpu"):
        where = "the allocation has" if allocation else "this machine has"
        raise OptionError(f"--nproc-per-node {text}: {where} no usable GPU; pass a number")
    if gpus:
        return gpus
    if allocation and allocation.cores:
        return allocation.cores
    return cores()


def _apply_node_options(
    ranks: int | None, hosts: dict[str, int], per_node: int | None, nodes: int | None
) -> tuple[int | None, dict[str, int]]:
    """Return the ranks and the hosts' slots after ``--nproc-per-node`` and ``--nnodes``."""
    if nodes is not None and nodes > max(1, len(hosts)):
        reason = f"the host list has only {plural(len(hosts), 'host')}" if hosts else RUN_ONCE
        raise OptionError(f"--nnodes {nodes}: {reason}")
    if not hosts and per_node is not None:
        if ranks not in (None, per_node):
            raise OptionError(
                f"-n {ranks} and --nproc-per-node {per_node} differ on one node; pass only one"
            )
        return per_node, hosts
    return ranks, {name: per_node or slots for name, slots in list(hosts.items())[:nodes]}


def _describe(allocation: Allocation, hosts: list[str], is_default: bool) -> str:
    """Return the line that says which part of an allocation the job uses."""
    _, counts = split_hosts(hosts)
    text = (
        f"starting {plural(sum(counts), 'rank')} with {allocation.program or 'mpirun'} on "
        f"{len(counts)} of {plural(len(allocation.nodes), 'node')} "
        f"in this {allocation.scheduler} allocation"
    )
    if is_default and (allocation.gpus or 0) > max(counts):
        text += f"; each node has {allocation.gpus} GPUs, which --nproc-per-node gpu would use"
    return text


def _choose_size(
    ranks: int | None, hosts: dict[str, int], elastic: str, discover: str, spares: int
) -> tuple[list[str], int]:
    """Return the hosts as ``HOST:RANKS``, and the initial number of ranks."""
    slots = sum(hosts.values())
    if not elastic:
        ranks = (slots or 1) if ranks is None else ranks
        return assign_ranks(hosts, ranks) if hosts else [], ranks
    if ranks is None:
        ranks = choose_start(
            parse_limits(elastic), slots - spares if hosts else None, bool(discover)
        )
    return assign_ranks(hosts), ranks


def _check_timeline(path: Path, may_lose_ranks: bool) -> str:
    """Return the absolute path of the timeline, after checking that it can be written."""
    if may_lose_ranks:
        raise OptionError(
            "--timeline is not supported with --elastic or --servers, because it needs every rank "
            "until the end of the job; remove one of these options"
        )
    path = path.absolute()
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise OptionError(f"--timeline {path} cannot be written; choose a writable directory")
    return str(path)


@click.command(
    "launch",
    cls=LaunchCommand,
    context_settings={"allow_interspersed_args": False},
)
@click.option(
    "-n",
    "-np",
    "--np",
    "--ranks",
    "ranks",
    type=int,
    help="Number of ranks. Default: 1, or one per slot of the hosts.",
)
@click.option(
    "--nproc-per-node",
    metavar="N|gpu|cpu|auto",
    help="Number of ranks on each node: a number, or one per GPU or core.",
)
@click.option(
    "--allocation",
    is_flag=True,
    help="Use all nodes of the Slurm, Flux, PBS or LSF allocation that this command runs in. "
    "Default size: one rank per requested task, or else per GPU.",
)
@click.option(
    "--nnodes",
    type=parse_nodes,
    metavar="N",
    help="Use only the first N nodes of the allocation or the hosts.",
)
@click.option("-m", "--module", is_flag=True, help="Run SCRIPT as a module, like python -m.")
@click.option(
    "--timeout", type=float, metavar="S", help="Terminate the job after S seconds (exit code 124)."
)
@click.option(
    "--deadline",
    metavar="TIME",
    type=parse_time,
    help="Save a checkpoint and stop before this time: a duration such as 90min or 8h, or a "
    "date such as 2026-12-18T18:30. Requires a Checkpointer.",
)
@click.option(
    "--grace",
    type=float,
    default=Request.grace,
    show_default=True,
    metavar="S",
    help="Seconds that ranks get to save a checkpoint after Ctrl-C or SIGTERM. A second "
    "signal kills them immediately.",
)
@click.option("--no-prefix", is_flag=True, help="Do not prefix output lines with the rank.")
@click.option(
    "--no-merge",
    is_flag=True,
    help="Print every line of every rank. By default, a job with more than 16 ranks merges the "
    "lines that several ranks print at the same time.",
)
@click.option(
    "--mpirun",
    metavar="PATH",
    help="The mpirun executable. Default: $HPC_DL_MPIRUN, then the one in this Python "
    "environment, then the first on PATH.",
)
@click.option(
    "--mpirun-arg",
    "--launcher-arg",
    multiple=True,
    metavar="ARG",
    help="Extra argument for mpirun, or for the launcher of --allocation (repeatable).",
)
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for reported metrics (hvd.report) and results. Default: the run that the "
    "script's checkpoint names, or else a new directory under runs/.",
)
@click.option(
    "--track",
    metavar="NAME,NAME",
    help="Also log reported metrics to tensorboard, mlflow or wandb.",
)
@click.option(
    "--env",
    multiple=True,
    metavar="NAME=VALUE",
    help="Set an environment variable on all ranks (repeatable). A checkpoint is continued only "
    "with the same value.",
)
@host_options
@click.option(
    "--servers",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Start N parameter servers in addition to the ranks. The job survives the failure "
    "of ranks and servers. For parameter-server strategies.",
)
@click.option(
    "--elastic",
    metavar="MIN:MAX",
    default="",
    help="Run an elastic job with MIN to MAX ranks, which survives rank failures and "
    "replaces failed ranks. -n is the initial size. Requires a Checkpointer or "
    "hvd.elastic.run.",
)
@click.option(
    "--discover",
    metavar="SCRIPT",
    default="",
    help="With --elastic: a program that prints the available hosts in the format of "
    "--hostfile. It is polled every few seconds.",
)
@click.option(
    "--spares",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="With --elastic: start N hot spares that replace failed ranks immediately.",
)
@click.option(
    "--elastic-timeout",
    type=float,
    default=Request.elastic_timeout,
    show_default=True,
    metavar="S",
    envvar=ELASTIC_TIMEOUT,
    help="With --elastic: seconds to wait with fewer than MIN ranks before the job saves and "
    "exits with code 75.",
)
@click.option(
    "--max-restarts",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Restart the job up to N times after a failure. This implies --resumes. "
    f"Default: {DEFAULT_RECOVERIES} after a hang or a device "
    "error, and 0 after other failures.",
)
@resumes_option
@click.option(
    "--hang-timeout",
    type=float,
    default=0.0,
    metavar="SECONDS",
    envvar=HANG_TIMEOUT,
    help="End a job that has made no progress for this long, and restart it from its checkpoint. "
    "An elastic job evicts the hung rank instead. Default: hangs are only diagnosed.",
)
@step_timeout_option
@click.option(
    "--ddp-backend",
    type=click.Choice([NAME]),
    help="torch.distributed backend to use on CPUs when the script requests gloo or no backend.",
)
@click.option(
    "--timeline",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write a timeline of all ranks, for ui.perfetto.dev or chrome://tracing.",
)
@as_horovod_option
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def command(
    ranks: int | None,
    module: bool,
    timeout: float | None,
    deadline: float | None,
    grace: float,
    no_prefix: bool,
    mpirun: str | None,
    mpirun_arg: tuple[str, ...],
    run_dir: Path | None,
    track: str | None,
    env: tuple[str, ...],
    hosts: str | None,
    hostfile: Path | None,
    servers: int,
    elastic: str,
    discover: str,
    spares: int,
    elastic_timeout: float,
    max_restarts: int,
    ddp_backend: str | None,
    timeline: Path | None,
    script: str,
    arguments: tuple[str, ...],
    no_merge: bool = False,
    hang_timeout: float = 0.0,
    as_horovod: bool = False,
    allocation: bool = False,
    nproc_per_node: str | None = None,
    nnodes: int | None = None,
    step_timeout: float = 0.0,
    resumes: bool = False,
) -> None:
    """Run a Python script on several ranks, on this machine, over ssh or in an allocation.

    Output lines are prefixed with the rank. On a terminal, rank 0 writes directly to the screen so
    that its progress bar works. If a rank fails, all ranks are terminated, its traceback is printed
    once, and its exit code is returned (128 + the signal number if it was killed).

    Exit code 75 means that the job was asked to stop and saved a checkpoint. Run the same command
    again to resume it.

    The common flags of torchrun and horovodrun are accepted too, as is `python` before the script.

    --no-python, --master-addr, --master-port, --rdzv-id and --start-timeout keep their meaning.
    Underscores can replace the dashes within these flags. --min-np, --max-np and
    --host-discovery-script stand for --elastic and --discover, --timeline-filename for --timeline,
    and --mpi-args for --mpirun-arg. --network-interface selects the interface of NCCL, Gloo and
    Open MPI's TCP transport. These flags have no effect: --standalone, --rdzv-backend,
    --rdzv-endpoint, --rdzv-conf, --tee, --role, --monitor-interval, --gloo, --mpi and --verbose.
    Horovod itself must be built with MPI, even with --gloo.

    SIGINT, SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 are forwarded to every rank. A script that exits
    with 0 after SIGINT or SIGTERM counts as stopped, with exit code 75. For a job on one machine,
    SIGQUIT prints the stacks of the ranks.

    \b
    Examples:
      hpc-dl launch -n 2 train.py --epochs 3
      hpc-dl launch -n 4 --timeout 600 --env NCCL_DEBUG=INFO train.py
      hpc-dl launch -n 4 --deadline 8h train.py
      hpc-dl launch -n 4 --hang-timeout 600 train.py
      hpc-dl launch -n 4 --timeline ranks.json train.py
      hpc-dl launch --hosts node1:4,node2:4 --max-restarts 3 train.py
      hpc-dl launch -n 8 --hostfile hosts.txt train.py
      hpc-dl launch --allocation --nproc-per-node gpu train.py
      hpc-dl launch -n 4 --elastic 2:4 train.py
      hpc-dl launch -n 4 --servers 2 train.py --strategy parameter_server:replicas=1
      hpc-dl launch -n 2 --ddp-backend hpc_dl train_with_ddp.py
      hpc-dl launch -n 2 -m my_project.train --lr 0.1
      hpc-dl launch -n 2 --mpirun-arg=--report-bindings train.py
    """
    environment = _parse_environment(env)
    if given := [name for name in environment if is_setting(VARIABLE + name)]:
        environment[GIVEN_VARIABLES] = ",".join(given)
    for variable, seconds in ((HANG_TIMEOUT, hang_timeout), (STEP_TIMEOUT, step_timeout)):
        if variable in os.environ and not seconds:  # The option overrides the variable.
            environment.setdefault(variable, "0")
    if deadline is not None:
        environment[DEADLINE] = f"{deadline:.0f}"
    if ddp_backend is not None:
        check_autoload()
        environment[DDP_BACKEND] = ddp_backend
    if as_horovod:
        environment[AS_HOROVOD] = "1"
    if timeline is not None:
        environment[TIMELINE] = _check_timeline(timeline, bool(elastic or servers))
    if track is not None:
        from hpc_dl.observe.trackers import check_trackers

        environment[TRACKERS] = ",".join(check_trackers(track))
    slots = read_host_options(hosts, hostfile)
    if allocation and (slots or elastic or discover or servers):
        raise OptionError(
            "--allocation cannot be combined with --hosts, --hostfile, --elastic or --servers; "
            "remove --allocation and list the hosts, or use `hpc-dl submit` on Slurm"
        )
    site = require_allocation(mpirun, os.environ) if allocation else None
    per_node = None
    if nproc_per_node is not None:
        per_node = _count_per_node(nproc_per_node, site, bool(slots))
    if site is not None:
        if ranks is not None and ranks < 1:
            raise OptionError(f"-n {ranks}: the number of ranks must be 1 or more")
        host_list = site.place(ranks, per_node, nnodes)
        size = sum(split_hosts(host_list)[1])
        mpirun = site.program
        notice = _describe(site, host_list, ranks is None and per_node is None)
    else:
        ranks, slots = _apply_node_options(ranks, slots, per_node, nnodes)
        host_list, size = _choose_size(ranks, slots, elastic, discover, spares)
        is_local = not (slots or discover or names_hosts(mpirun_arg))
        notice = single_node_notice(os.environ) if is_local else ""
    environment |= _run_variables(run_dir, label([*(["-m"] if module else []), script]))
    environment[LAUNCHED] = f"{time.time():.3f} {len(host_list) or 1}"
    request = Request(
        script=script,
        # As in `submit` and `rehearse`, the script's arguments may follow a separator.
        arguments=arguments[1:] if arguments[:1] == ("--",) else arguments,
        ranks=size,
        hosts=host_list,
        module=module,
        timeout=timeout,
        grace=grace,
        prefix=not no_prefix,
        mpirun=mpirun,
        mpirun_options=mpirun_arg,
        environment=environment,
        servers=servers,
        elastic=elastic,
        discover=discover,
        spares=spares,
        elastic_timeout=elastic_timeout,
        merge_output=not no_merge,
        hang_timeout=hang_timeout,
        step_timeout=step_timeout,
        all_hosts=assign_ranks(slots),
        allocation=site,
        resumes=resumes or max_restarts > 0,
    )
    if notice:
        click.echo(f"hpc-dl launch: {notice}", err=True)
    recoveries = 0 if "max_restarts" in given_options() else DEFAULT_RECOVERIES
    sys.exit(_launch(request, max_restarts, run_dir, recoveries))


def _launch(request: Request, restarts: int, run: Path | None, recoveries: int) -> int:
    """Run the job and return its exit code. Record its state in ``run``, for ``hpc-dl status``."""
    streams = sys.stdout.buffer, sys.stderr.buffer
    result = None
    if run is None:
        chosen = Path(tempfile.gettempdir(), f"hpc-dl-run-{os.urandom(8).hex()}")
        request = replace(request, environment={**request.environment, CHOSEN_RUN: str(chosen)})
        run = Path(request.environment[NEW_RUN_DIR])
        try:
            result = launch_with_restarts(request, restarts, *streams, recoveries)
            own = chosen_run(request.environment)
        finally:
            earlier = default_run.take_continued(run)
            with suppress(OSError):
                chosen.unlink()
        if earlier is not None:
            default_run.merge(run, earlier)
            run = earlier
        elif own and result.code in (0, os.EX_TEMPFAIL):
            with suppress(OSError):
                if os.listdir(run) == [SAVES]:  # Only the restarts of this launch needed it there.
                    default_run.merge(run, Path(own))
        if not run.is_dir():  # The ranks create it only if they have something to record.
            return result.code
    if result is None:
        from hpc_dl.cli.run_status import record_launcher  # It imports NumPy.

        with _warn_if_unwritable(run):
            record_launcher(run)
        result = launch_with_restarts(request, restarts, *streams, recoveries)
    with _warn_if_unwritable(run):
        write_ending(str(run), result.ending())
        (run / LAUNCHER).unlink(missing_ok=True)
    return result.code


@contextmanager
def _warn_if_unwritable(run: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        click.echo(f"hpc-dl launch: cannot record the status in {run}: {error.strerror}", err=True)
