"""``hpc-dl scaling``: run a job at several sizes, and report its strong or weak scaling."""

import csv
import io
import itertools
import json
import math
import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click
from rich.markup import escape
from rich.table import Table

from hpc_dl.cli.options import given_options, host_options, read_host_options
from hpc_dl.cli.output import console
from hpc_dl.cli.run_status import job_statuses, wait_for
from hpc_dl.cli.submit import SBATCH_OPTIONS, JobRequest, ScriptCommand, job_settings, submit_job
from hpc_dl.cluster.launcher_env import RUN_DIR
from hpc_dl.core.text import plural
from hpc_dl.errors import DataError, OptionError
from hpc_dl.launch.driver.hostfile import assign_ranks, read_host_list
from hpc_dl.launch.driver.job_result import TIMED_OUT
from hpc_dl.launch.driver.request import Request, launch
from hpc_dl.launch.restarts.ending import read_ending, write_ending
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.record import write_private
from hpc_dl.launch.slurm.resources import parse_option, resolve
from hpc_dl.launch.slurm.settings import Settings
from hpc_dl.launch.slurm.site import load
from hpc_dl.launch.slurm.submission import label
from hpc_dl.observe import make_run_folder
from hpc_dl.observe.heartbeat import read_run_position
from hpc_dl.observe.metrics import read_metrics, steps_over_epochs, training_steps
from hpc_dl.observe.plots import check_matplotlib, scaling_chart
from hpc_dl.observe.step_times import read_last
from hpc_dl.runs.directory import METRICS
from hpc_dl.sync.auto.step_recorder import VARIABLE

#: The file that identifies the study, so that rerunning the command continues it.
KEY = "scaling.json"
LOG = "job.log"

FORMATS = ("text", "csv", "json")
#: Exit codes of runs that completed, stopped after a checkpoint, or reached their time limit.
_ENDED = (0, 75, TIMED_OUT)
_NO_SPEED = (
    "reported no throughput: call hvd.report(step=step) after each step, and run for more steps "
    "or --minutes"
)

#: Parameters that apply only to Slurm jobs, in addition to the job settings.
_SLURM = ("site", "after", "pairs", "sbatch_arg", "dry_run", "wait", *SBATCH_OPTIONS)


class StudyBatch(NamedTuple):
    """The batch size of a scaling study."""

    whole: int | None
    """The global batch size, or None to keep the script's per-rank batch size."""
    option: str
    """The script's option for the per-rank batch size."""

    def arguments(self, ranks: int) -> tuple[str, ...]:
        """Return the script arguments that set the per-rank batch size for ``ranks`` ranks.

        Raises:
            OptionError: The global batch size is not divisible by ``ranks``.
        """
        if self.whole is None:
            return ()
        if self.whole % ranks:
            raise OptionError(
                f"--global-batch {self.whole} is not divisible by {ranks} ranks; pass a multiple "
                "of every number of ranks"
            )
        return (f"--{self.option.lstrip('-')}={self.whole // ranks}",)


def run_folder(given: Path | None, key: Mapping[str, Any], create: bool = True) -> Path:
    """Return the study's directory, reusing the one of an earlier identical command.

    Args:
        given: The value of ``--run-dir``.
        key: The command and settings that identify the study.
        create: Whether to create the directory if it is new.

    Raises:
        OptionError: ``given`` holds a different study.
    """
    if given is None:
        known = sorted(Path("runs").glob(f"*/{KEY}"), key=lambda path: path.stat().st_mtime)
        before = next((path.parent for path in reversed(known) if _read(path) == key), None)
        if before is not None:
            return before
    if not create:
        return given or Path("runs", f"{label(key['command'])}-scaling")
    folder = make_run_folder(given, f"{label(key['command'])}-scaling", goes_on=True)
    path = folder / KEY
    if path.exists() and _read(path) != key:
        raise OptionError(f"{folder} holds the runs of another command; pass a different --run-dir")
    write_private(path, json.dumps(key, indent=2) + "\n")
    return folder


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise DataError(f"{path} cannot be read: {error}") from error


def launch_size(
    words: Sequence[str], ranks: int, hosts: str | None, minutes: float, place: Path
) -> None:
    """Run the script on ``ranks`` ranks, locally or on the first hosts, and wait for it.

    Args:
        words: The script, or ``-m`` and a module, followed by its arguments.
        place: The directory of this run.
    """
    module = words[0] == "-m"
    script, *arguments = words[module:]
    _make_fresh_directory(place)
    request = Request(
        script=script,
        arguments=arguments,
        module=module,
        ranks=ranks,
        hosts=first_hosts(hosts, ranks),
        timeout=60 * minutes,
        environment={RUN_DIR: str(place.absolute()), VARIABLE: "1"},
    )
    log = place / LOG
    click.echo(f"{plural(ranks, 'rank')}, for up to {minutes:g} min; output in {log}", err=True)
    with log.open("wb") as output:
        result = launch(request, output, output)
    if result.interrupted and result.code >= 128:  # An interrupt also skips the remaining sizes.
        raise SystemExit(result.code)
    write_ending(str(place), result.ending())


def first_hosts(hosts: str | None, ranks: int) -> list[str]:
    """Fill the hosts in order with ``ranks`` ranks, and return those that are used.

    Raises:
        OptionError: The hosts have too few slots.

    >>> first_hosts("a:2,b:4", 3)
    ['a:2', 'b:1']
    """
    return assign_ranks(read_host_list(hosts), ranks) if hosts else []


def submit_size(job: JobRequest, requested: Mapping[str, Any], minutes: float, place: Path) -> None:
    """Submit a job that runs for ``minutes`` in the directory ``place`` and is not requeued."""
    job = job._replace(run_dir=place, wait=False)  # Queue all sizes before waiting.
    warned = int(requested.get("warn_seconds", Settings.warn_seconds))
    seconds = math.ceil(60 * minutes) + warned
    time = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    environment = {**requested.get("environment", {}), VARIABLE: "1"}
    settings = {**requested, "time": time, "restarts": 0, "environment": environment}
    if job.dry_run:
        submit_job(job, settings, "train")
        return
    _make_fresh_directory(place)
    said = io.StringIO()
    try:
        with redirect_stdout(said), redirect_stderr(said):  # Keep stdout for the results.
            submit_job(job, settings, "train")
    finally:  # This command has no --time.
        click.echo(said.getvalue().replace("more --time", "more --minutes"), nl=False, err=True)


def _make_fresh_directory(place: Path) -> None:
    """Create an empty run directory, renaming the one of an earlier failed attempt."""
    if place.exists():
        names = (place.with_name(f"{place.name}-failed-{n}") for n in itertools.count(1))
        place.rename(next(name for name in names if not name.exists()))
    place.mkdir()


class Size(NamedTuple):
    """The state and measurements of the run at one size."""

    number: int
    """The number of ranks or nodes, as given by the user."""
    ranks: int
    state: str
    """Why there is no result; empty if there is one."""
    is_due: bool = False
    """Whether the run needs to be started or retried."""
    speed: float | None = None
    """The throughput in steps/s."""
    samples: float | None = None
    """The global batch size."""
    counted: str = "batches"
    waiting: float | None = None
    """The fraction of time spent in gradient reduction and waiting for other ranks."""


def read_size(place: Path, number: int, ranks: int) -> Size:
    """Return the state and the result of a run from its directory."""
    empty = Size(number, ranks, "not run yet", is_due=True)
    if not place.exists():
        return empty
    if (place / record.SUBMIT).exists():
        status = job_statuses(place)[0]
        if status.code is None:
            state = ", ".join(filter(None, (status.state, status.message)))
            return empty._replace(state=state, is_due=False)
        failure = f"{status.state}: {status.message}" if status.code not in _ENDED else ""
        # The measurement is valid even if the script failed when its time limit stopped it.
        found = _measured(place, empty)
        return found if found.speed else empty._replace(state=failure or _NO_SPEED)
    ending = read_ending(str(place))
    if ending is None:
        return empty._replace(state="interrupted")
    if ending.code not in _ENDED:
        return empty._replace(state=f"failed: {ending.message}")
    return _measured(place, empty)


def _measured(place: Path, empty: Size) -> Size:
    """Return the measurements of a run that has ended."""
    position = read_run_position(place)
    if position is not None and position.speed:
        counted = position.counted if position.samples else "batches"
        waiting = _waiting(place)
        waiting = position.waiting if waiting is None else waiting
        measured = position.speed, position.samples, counted, waiting
        return Size(empty.number, empty.ranks, "", False, *measured)
    if speed := _reported_speed(place / METRICS):
        return Size(empty.number, empty.ranks, "", False, speed, waiting=_waiting(place))
    return empty._replace(state=_NO_SPEED)


def _waiting(place: Path) -> float | None:
    """Return the mean fraction of time in reduction and waiting, or None if it was not recorded."""
    line = read_last(place)
    if line is None or not (total := sum(rank.total for rank in line.ranks)):
        return None
    return sum(rank.reduction + rank.waiting for rank in line.ranks) / total


def _reported_speed(path: Path) -> float | None:
    """Return the steps/s over the second half of a script's reported metrics."""
    records = read_metrics(path) if path.exists() else []
    known = [record for record in records if "seconds" in record and "step" in record]
    steps = steps_over_epochs(training_steps(known))
    points = [(record["seconds"], step) for record, step in zip(known, steps, strict=True)]
    if len(points) < 2:
        return None
    (begin, _), (end, last) = points[0], points[-1]
    since, first = next(point for point in points if point[0] >= (begin + end) / 2)
    if since == end:
        since, first = points[0]
    return (last - first) / (end - since) if end > since and last > first else None


def rows(sizes: Sequence[Size], unit: str, strong: bool) -> list[dict[str, Any]]:
    """Return one row per size, with its throughput and its efficiency relative to the smallest.

    Args:
        unit: ``"ranks"`` or ``"nodes"``.
        strong: Whether the global batch size is the same at every size.
    """
    found: list[dict[str, Any]] = []
    base: tuple[float, int] | None = None
    for size in sizes:
        row: dict[str, Any] = {unit: size.number, "ranks": size.ranks}
        throughput = efficiency = None
        if size.speed is not None:
            throughput = size.speed * (size.samples or (1 if strong else size.ranks))
            base = base or (throughput, size.ranks)
            efficiency = throughput / base[0] * base[1] / size.ranks
        row |= {
            f"{size.counted if size.samples else 'batches'}_per_second": throughput,
            "efficiency": efficiency,
            "waiting": size.waiting,
            "step_ms": 1e3 / size.speed if size.speed else None,
            "state": size.state or "done",
        }
        found.append(row)
    return _same_columns(found)


def _same_columns(found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Rename the throughput column of every row to match the rows that have a result."""
    known = {k for row in found for k, v in row.items() if k.endswith("_per_second") and v}
    name = next(iter(known), "batches_per_second")
    return [
        {(name if key.endswith("_per_second") else key): value for key, value in row.items()}
        for row in found
    ]


def show(sizes: Sequence[Size], folder: Path, kind: str, unit: str, strong: bool) -> None:
    """Print the results, and write scaling.csv and scaling.png."""
    found = rows(sizes, unit, strong)
    text = _csv(found)
    (folder / "scaling.csv").write_text(text)
    scaling_chart(found, folder / "scaling.png", "strong scaling" if strong else "weak scaling")
    if kind == "csv":
        click.echo(text, nl=False)
    elif kind == "json":
        click.echo(json.dumps(found, indent=2))
    else:
        console().print(_table(found))
        click.echo(f"written to {folder / 'scaling.csv'} and {folder / 'scaling.png'}")


def _csv(found: Sequence[dict[str, Any]]) -> str:
    file = io.StringIO()
    writer = csv.DictWriter(file, list(found[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(found)
    return file.getvalue()


def _table(found: Sequence[dict[str, Any]]) -> Table:
    table = Table(show_edge=False)
    for name in found[0]:
        justify: Any = "left" if name == "state" else "right"
        table.add_column(name.replace("_per_second", "/s").replace("_", " "), justify=justify)
    for row in found:
        table.add_row(*(escape(_cell(name, value)) for name, value in row.items()))
    return table


def _cell(name: str, value: Any) -> str:
    if value is None:
        return ""
    if name in ("efficiency", "waiting"):
        return f"{value:.0%}"
    return f"{value:,.1f}" if isinstance(value, float) else str(value)


def _numbers(_: click.Context, option: click.Parameter, text: str | None) -> tuple[int, ...]:
    """Parse ``1,2,4``."""
    if text is None:
        return ()
    parts = text.split(",")
    if not all(part.strip().isdecimal() and int(part) for part in parts):
        raise click.BadParameter(
            f"{text!r}: expected positive integers, such as 1,2,4", param=option
        )
    return tuple(sorted({int(part) for part in parts}))


def _refuse_slurm_options(names: Collection[str]) -> None:
    """Raise an `OptionError` if any of these Slurm-only options is set."""
    given = given_options()
    for option in click.get_current_context().command.params:
        if option.name in names and option.name in given:
            raise OptionError(f"{option.opts[-1]} requires --nodes and cannot be used with -n")


@click.command("scaling", cls=ScriptCommand)
@click.option(
    "-n",
    "--ranks",
    callback=_numbers,
    metavar="1,2,4",
    help="Numbers of ranks to launch, one run after another, without Slurm.",
)
@host_options
@click.option(
    "--nodes",
    callback=_numbers,
    metavar="1,2,4",
    help="Numbers of nodes. Submits one Slurm job for each.",
)
@click.option(
    "--minutes",
    type=click.FloatRange(min=0, min_open=True),
    default=3.0,
    show_default=True,
    help="Time limit of each run, including startup.",
)
@click.option(
    "--global-batch",
    type=click.IntRange(min=1),
    metavar="N",
    help="Fixed global batch size, for strong scaling. By default, each rank keeps the "
    "script's batch size (weak scaling).",
)
@click.option(
    "--batch-option",
    default="--batch-size",
    show_default=True,
    metavar="NAME",
    help="The script's option for the batch size per rank.",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice(FORMATS),
    default="text",
    show_default=True,
    help="Format of the printed table.",
)
@partial(job_settings, without=("nodes", "time"))
def command(
    job: JobRequest,
    ranks: tuple[int, ...],
    hosts: str | None,
    hostfile: Path | None,
    nodes: tuple[int, ...],
    minutes: float,
    global_batch: int | None,
    batch_option: str,
    kind: str,
) -> None:
    """Measure how a job scales by running it briefly at several sizes.

    Prints the throughput, the parallel efficiency, and the fraction of time spent in gradient
    reduction and waiting for other ranks. The results are also written to scaling.csv and
    scaling.png in the run directory. Rerun the command to show the results and retry missing or
    failed sizes.

    The bundled jobs report their throughput. Other scripts must call hvd.report(step=...) after
    each step.

    \b
    Examples:
      hpc-dl scaling jobs/digits.py -n 1,2,4 -- --epochs 1000
      hpc-dl scaling train.py -n 4,8 --hosts node1:4,node2:4
      hpc-dl scaling jobs/resnet50.py --nodes 1,2,4,8 --tasks-per-node 4 --global-batch 1024
      hpc-dl scaling train.py --nodes 1,2,4,8 --format csv
    """
    if bool(ranks) == bool(nodes):
        raise OptionError("pass either -n 1,2,4 to run here, or --nodes 1,2,4 to submit to Slurm")
    if (hosts or hostfile) and not ranks:
        raise OptionError(
            "--hosts and --hostfile require -n; on Slurm, use --sbatch-arg=--nodelist"
        )
    if hostfile is not None:
        hosts = ",".join(assign_ranks(read_host_options(hosts, hostfile)))
    if ranks:
        _refuse_slurm_options({*job.given, *_SLURM})
    check_matplotlib()
    requested = {} if ranks else job.settings()
    totals = {parse_option(text).name for text in requested.get("sbatch_args", ())}
    if totals & {"ntasks", "gpus"}:
        raise OptionError(
            "--ntasks and --gpus do not grow with the nodes; use --tasks-per-node and "
            "--gpus-per-node"
        )
    per_node = 1 if ranks else resolve(load(job.site).settings, requested).tasks_per_node
    batch = StudyBatch(global_batch, batch_option)
    sizes = ranks or nodes
    for size in sizes:  # Validate every size before running any.
        batch.arguments(size * per_node)
        first_hosts(hosts, size)
    key = {
        "command": [*job.command],
        "unit": "ranks" if ranks else "nodes",
        "hosts": hosts or "",
        "per_node": per_node,
        "global_batch": global_batch,
    }
    if nodes:  # Omit --after, which is meaningless once that job has ended.
        settings = job._replace(after=()).settings()
        key |= json.loads(json.dumps({"site": job.site, "settings": settings}))
    folder = run_folder(job.run_dir, key, create=not job.dry_run)
    places = {size: folder / f"{label(job.command)}-{size}" for size in sizes}

    def read() -> list[Size]:
        return [read_size(place, size, size * per_node) for size, place in places.items()]

    for state in read():
        if not state.is_due:
            continue
        size, place = state.number, places[state.number]
        words = (*job.command, *batch.arguments(state.ranks))
        if ranks:
            launch_size(words, size, hosts, minutes, place)
        else:
            submit_size(job._replace(command=words), {**requested, "nodes": size}, minutes, place)
    if job.dry_run:
        return
    for place in places.values() if nodes and job.wait else ():
        wait_for(place)
    found = read()
    show(found, folder, kind, "ranks" if ranks else "nodes", strong=global_batch is not None)
    if any(size.speed is None for size in found):
        again = shlex.join(["hpc-dl", *sys.argv[1:]])
        click.echo(f"To complete the missing sizes, rerun: {again}", err=True)
    sys.exit(any(size.is_due for size in found))
