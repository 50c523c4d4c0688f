"""``hpc-dl report``: render a run as a self-contained HTML page, with secrets redacted."""

import json
import os
import re
import shlex
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import click
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from hpc_dl import __version__
from hpc_dl.checkpoint.store import Store
from hpc_dl.cli.run_health import (
    current_hang,
    describe_goodput,
    describe_hang,
    final_failure,
    format_hours,
    memory_table,
    memory_warnings,
    percent,
    read_goodput,
    speed_rows,
)
from hpc_dl.cli.run_status import (
    COMPLETE,
    DIVERGED,
    STATES,
    find_any_run,
    is_running,
    last_error,
    launched_ending,
    progress,
    running_launcher,
    task_state,
)
from hpc_dl.core.redaction import redact, redact_command
from hpc_dl.core.step_clock import PARTS
from hpc_dl.core.text import plural, size_text
from hpc_dl.errors import CheckpointError, DataError, OptionError
from hpc_dl.health import goodput as accounting
from hpc_dl.health.goodput import Goodput
from hpc_dl.health.ledger import read_ledgers
from hpc_dl.health.memory import read_memory, read_oom_kill
from hpc_dl.health.records import read_hangs
from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.elastic.size_changes import read_size_changes
from hpc_dl.launch.restarts.ending import CANCEL, PREEMPTION, Ending
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.jobs import duration
from hpc_dl.launch.slurm.record import write_private
from hpc_dl.launch.slurm.settings import Settings
from hpc_dl.observe import step_times
from hpc_dl.observe.columns import Columns, read_columns
from hpc_dl.observe.divergence import describe_divergence, read_rollbacks
from hpc_dl.observe.heartbeat import Heartbeat, read_heartbeats
from hpc_dl.observe.metrics import is_number
from hpc_dl.observe.step_times import Line
from hpc_dl.observe.svg_charts import (
    MOST_CHARTS,
    Chart,
    draw_charts,
    last_values,
    readable,
    shorten,
    stacked_bar,
)
from hpc_dl.runs.directory import METRICS, SUMMARY
from hpc_dl.runs.provenance import Start, read_starts

#: The maximum number of ranks in the table. The slowest are shown.
MOST_RANKS = 64
#: The legend text for each phase of a step.
_MEANINGS = {
    "data": "waiting for the next batch",
    "compute": "forward, backward and optimizer",
    "reduction": "reducing gradients",
    "waiting": "idle until other ranks arrive",
    "checkpoint": "saving",
    "working": "everything but waiting",
}
#: The legend text for each category of node-hours.
_CATEGORIES = {
    accounting.TRAINING: "steps that were kept, with their communication, and validation",
    accounting.START_UP: "until the end of the first step; restarts and replacing ranks",
    accounting.DATA: "waiting for the next batch",
    accounting.WAITING: "waiting for other ranks; nodes without ranks",
    accounting.CHECKPOINTS: "saving and rolling back",
    accounting.REPEATED: "steps that a restart or a rollback discarded",
    accounting.HANGS: "from the last progress until the hang ended",
}
_HANG_STATES = {"stalled": "", "resumed": ", resolved", "evicted": ", evicted", "ended": ", ended"}

#: The maximum number of events, and of checkpoints, that are listed.
MOST_EVENTS = 100
MOST_CHECKPOINTS = 10
#: Slurm settings that are shown even if they have their default value.
_ALWAYS = ("nodes", "tasks_per_node", "cpus_per_task", "time", "launcher")
#: The metrics at the top of the page.
_RESULT = re.compile(
    r"((test|val|valid|validation|eval)[_/.](acc|accuracy|loss|perplexity))"
    r"|((train|training)[_/.])?loss"
)
_MEMORY = {"peak_device_memory": "peak GPU memory", "peak_host_memory": "peak host memory"}
TableRows = list[tuple[str, str]]


@click.command("report")
@click.argument("run", required=False, metavar="[RUN|JOB]")
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Output file. Default: report.html in the run directory.",
)
def command(run: str | None, output: Path | None) -> None:
    """Write an HTML report of a run: goodput, metrics, step times, memory, restarts and settings.

    The report is a single file that works offline. It is created readable only by you, because the
    command line or settings may contain secrets.

    \b
    Examples:
      hpc-dl report runs/digits-20261218-150000
      hpc-dl report 4711 -o digits.html
    """
    folder = find_any_run(run)
    page = read_page(folder)
    environment = Environment(
        loader=PackageLoader("hpc_dl.observe", "."),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
    )
    text = environment.get_template("page.html.j2").render(page=page, version=__version__)
    path = output or folder / "report.html"
    try:
        # ASCII is the same in all locales.
        write_private(path, text.encode("ascii", "xmlcharrefreplace").decode())
    except OSError as error:
        raise OptionError(
            f"cannot write {path} ({error.strerror}); pass another --output"
        ) from error
    click.echo(f"{page.state}: {page.detail}" if page.detail else page.state)
    for note in (*page.goodput.summary, *page.notes):
        click.echo(note)
    click.echo(f"written to {os.fspath(path)}")


class RankRow(NamedTuple):
    """One row of the per-rank table."""

    cells: Sequence[str]
    bar: Markup


class RankTable(NamedTuple):
    """The per-rank step time breakdown. It has no rows if the run recorded no timings."""

    columns: Sequence[str]
    rows: Sequence[RankRow]
    parts: Sequence[tuple[str, str]]
    """The name and description of each segment of the bars."""
    note: str = ""


class GoodputTable(NamedTuple):
    """The division of the node-hours. It has no rows if the run recorded none."""

    summary: Sequence[str] = ()
    """The same figures as text, with the notes."""
    bar: Markup = Markup()
    rows: Sequence[tuple[str, str, str, str, str]] = ()
    """Each category's CSS class, name, node-hours, percentage and description."""
    total: str = ""
    notes: Sequence[str] = ()


class Page(NamedTuple):
    """The content that the HTML template renders."""

    title: str
    folder: str
    state: str
    state_class: str
    detail: str
    facts: TableRows
    error: str
    notes: list[str]
    charts: list[Chart]
    ranks: RankTable
    events: TableRows
    tables: list[tuple[str, TableRows]]
    environment: str
    written: str
    goodput: GoodputTable
    memory: tuple[list[str], list[list[str]], str]
    """The columns, rows and caption of the table of nodes."""
    warnings: list[str]


def read_page(run: Path) -> Page:
    """Collect the content of the page. Missing or corrupt files are skipped."""
    notes: list[str] = []
    summary = _read_json(run / SUMMARY, notes)
    columns = _read_columns(run / METRICS, notes)
    submitted = _read_submission(run, notes)
    beats, starts, lines = read_heartbeats(run), read_starts(run), step_times.read(run)
    runs_now = is_running(run) or bool(running_launcher(run))
    state, state_class, detail = _state(run, summary, runs_now)
    tasks = _task_states(run, submitted)
    if tasks:
        state, state_class, detail = _array_state(tasks)
        compare = f"hpc-dl sweep report {shlex.quote(str(run))}"
        notes += [f"To compare the tasks, run: {compare}"] if submitted and submitted.tasks else []
        first = shlex.quote(str(run / next(iter(tasks))))
        notes.append(f"For the charts of one task, run: hpc-dl report {first}")
    options = _read_json(run / "options.json", notes)
    charts = [_explain(chart, options) for chart in draw_charts(columns)]
    charted = {name for chart in charts for name in chart.metrics}
    others = [(name, text) for name, text in last_values(columns).items() if name not in charted]
    if others and len(charts) >= MOST_CHARTS:
        notes.append(f"Charts after the first {MOST_CHARTS} are left out; see Other metrics.")
    tables = {
        "Tasks": _task_rows(tasks, submitted),
        "Checkpoints": _checkpoints(run),
        "Other metrics (last value)": others,
        "Settings": _rows(_settings(options, summary, submitted, starts)),
        "Environment": _rows(_environment(summary, starts)),
    }
    goodput = read_goodput(run)
    speed = [] if goodput is None else speed_rows(run, goodput)
    facts = dict(_facts(summary, columns, beats, starts))
    facts |= {name: text for name, text in speed if name not in facts}
    if "throughput" in facts:
        facts.pop("latest throughput", None)
    job = summary.get("job")  # Earlier releases let a metric of this name overwrite it.
    return Page(
        title=job if job and isinstance(job, str) else run.absolute().name,
        folder=str(run.absolute()),
        state=state,
        state_class=state_class,
        detail=detail,
        facts=list(facts.items()),
        error="" if summary or runs_now else last_error(run / record.LOG),
        notes=notes,
        charts=charts,
        ranks=rank_table(lines, beats, time.time()),
        events=_events(run, starts, lines),
        tables=[(title, rows) for title, rows in tables.items() if rows],
        environment=_read_text(run / record.ENVIRONMENT),
        written=datetime.now().strftime("%Y-%m-%d %H:%M"),
        goodput=_goodput_table(goodput, speed),
        memory=memory_table(read_memory(run)),
        warnings=memory_warnings(run),
    )


def _goodput_table(goodput: Goodput | None, speed: TableRows) -> GoodputTable:
    if goodput is None:
        return GoodputTable()
    classes = {name: name.replace(" ", "-") for name in goodput.categories}
    hours = {classes[name]: value for name, value in goodput.categories.items()}
    rows = [
        (classes[name], name, format_hours(hours[classes[name]]), percent(part), _CATEGORIES[name])
        for name, part in goodput.fractions.items()
    ]
    lines = describe_goodput(goodput), "; ".join(map(" ".join, speed)), *goodput.notes
    bar, total = stacked_bar(hours, goodput.node_hours), format_hours(goodput.node_hours)
    return GoodputTable(list(filter(None, lines)), bar, rows, total, goodput.notes)


def _read_text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def _read_json(path: Path, notes: list[str]) -> dict[str, Any]:
    text = _read_text(path)
    try:
        found = json.loads(text or "{}")
    except (ValueError, RecursionError) as error:
        found = str(error)
    if isinstance(found, dict):
        return found
    notes.append(f"{path.name} is corrupt and was skipped.")
    return {}


def _read_columns(path: Path, notes: list[str]) -> Columns:
    try:
        columns = read_columns(path)
    except DataError as error:
        notes.append(f"The metrics could not be read: {error}.")
        return Columns()
    notes += [f"{problem}." for problem in columns.problems]
    return columns


def _read_submission(run: Path, notes: list[str]) -> record.Record | None:
    try:
        return record.read(run)
    except OptionError:  # The run was not submitted to Slurm.
        return None
    except DataError as error:
        notes.append(f"The settings could not be read: {error}.")
    try:
        return record.read_summary(run)
    except DataError:
        return None


def _state(run: Path, summary: Mapping[str, Any], runs_now: bool) -> tuple[str, str, str]:
    """Return the state, the CSS class of its color, and a detail."""
    if reason := describe_divergence(run):
        return "diverged, still running" if runs_now and not summary else "diverged", "bad", reason
    if summary:
        return "complete", "good", ""
    done, outcome = progress(run, runs_now), record.outcome(run)
    ending = record.ending(run) if (run / "slurm").is_dir() else launched_ending(run)
    is_saved = ending is not None and ending.message.startswith("saved")
    if not runs_now and _will_restart(run, ending):
        return f"{'checkpointed' if is_saved else 'requeued'}, waiting to resume", "", done
    if (hang := current_hang(run)) is not None:
        return "hung" if runs_now else "stopped while hung", "bad", describe_hang(run, hang)
    if runs_now:
        return "running", "", done
    if (failure := final_failure(run)) is not None and outcome != "stopped":
        return "failed", "bad", failure[1]
    outcome = "" if ending is None else ending.state
    if ending is not None and outcome == "failed":
        return "failed", "bad", ending.message
    if outcome == "finished":
        return "complete", "good", done
    if ending is not None and ending.code == os.EX_TEMPFAIL and is_saved:
        return f"checkpointed and {'cancelled' if ending.cause == CANCEL else 'stopped'}", "", done
    return "stopped before completion", "bad", done


def _will_restart(run: Path, ending: Ending | None) -> bool:
    """Return whether the last that the supervisor has logged is that the job goes on."""
    last = next((event.words for event in reversed(record.history(run))), "")
    if last.endswith("; Slurm ends the job"):  # Somebody has cancelled it, or requeued it.
        return ending is not None and ending.cause == PREEMPTION
    return last.endswith(("; requeued", "; the next job of the chain continues"))


def _task_states(run: Path, submitted: record.Record | None) -> dict[str, str]:
    """Return the state of each task of a job array, by directory name; empty for other runs."""
    if submitted is None or submitted.template != "array":
        return {}
    started = {int(path.name) for path in run.iterdir() if path.name.isdecimal()}
    numbers = sorted(started.union(range(len(submitted.tasks))))
    return {str(number): task_state(run / str(number)) for number in numbers}


def _array_state(tasks: Mapping[str, str]) -> tuple[str, str, str]:
    counts = Counter(tasks.values())
    detail = ", ".join(f"{counts[state]} {state}" for state in STATES if counts[state])
    color = ""
    if counts[DIVERGED]:
        color = "bad"
    elif counts[COMPLETE] == len(tasks):
        color = "good"
    return f"job array of {plural(len(tasks), 'task')}", color, detail


def _task_rows(tasks: Mapping[str, str], submitted: record.Record | None) -> TableRows:
    grid = dict(enumerate(submitted.tasks)) if submitted else {}
    rows = []
    for number, state in tasks.items():
        options = redact_command(record.task_arguments(grid.get(int(number), {})))
        rows.append((f"{number}: {state}", options))
    return rows


def _explain(chart: Chart, options: Mapping[str, Any]) -> Chart:
    """Add a note to the chart of a learning rate that differs from the setting of that name."""
    if chart.metrics != ("lr",) or not is_number(options.get("lr")):
        return chart
    note = (
        f"The optimizer's actual rate: the lr setting ({options['lr']:g}) after warm-up, decay and "
        "any scaling by the number of ranks."
    )
    return chart._replace(note=note)


def _checkpoints(run: Path) -> TableRows:
    """Return the newest checkpoints in the run directory."""
    entries = []
    with suppress(CheckpointError, OSError):
        entries = Store(run / "checkpoints").contents().complete
    rows = []
    for entry in entries[:MOST_CHECKPOINTS]:
        size = size_text(sum(file.bytes for file in entry.manifest.files))
        ranks = plural(entry.manifest.size, "rank")
        saved = entry.manifest.created
        with suppress(ValueError):  # In local time, like the events.
            saved = f"{datetime.fromisoformat(saved).astimezone():%Y-%m-%d %H:%M}"
        mark = "" if entry.manifest.divergence is None else " (diverged)"
        rows.append((f"step {entry.step}{mark}", f"{size}, {ranks}, {saved}"))
    if older := len(entries) - len(rows):
        rows.append(("", f"and {plural(older, 'older checkpoint')}"))
    return rows


def _facts(
    summary: Mapping[str, Any],
    columns: Columns,
    beats: Sequence[Heartbeat],
    starts: Sequence[Start],
) -> TableRows:
    """Return the headline figures for the top of the page."""
    latest: dict[str, Any] = {**columns.last, **summary}
    results = {name: shorten(value) for name, value in summary.items() if is_number(value)}
    results = last_values(columns) | results
    rows = [(readable(name), text) for name, text in results.items() if _RESULT.fullmatch(name)]
    for name in ("images", "tokens", "steps"):
        if is_number(latest.get(f"{name}_per_second")):
            # A record covers only the steps since the previous one.
            label = "throughput" if f"{name}_per_second" in summary else "latest throughput"
            rows.append((label, f"{shorten(round(latest[f'{name}_per_second'], 1))} {name}/s"))
            break
    ranks = latest.get("world_size") or len(beats) or (starts[-1].ranks if starts else None)
    rows += [("ranks", str(ranks))] if ranks else []
    if is_number(latest.get("seconds")):
        rows.append(("training time", duration(latest["seconds"])))
    for name, label in _MEMORY.items():
        if is_number(summary.get(name)):
            rows.append((f"{label}, rank 0", size_text(summary[name])))
    return rows


def _events(run: Path, starts: Sequence[Start], lines: Sequence[step_times.Line]) -> TableRows:
    """Return the job's starts, failures, size changes and stragglers in chronological order."""
    history, restarts = record.history(run), read_restarts(run)
    found = [(event.time, f"job {event.job}: {event.words}") for event in history]
    # The Slurm history tells of the same restarts.
    found += [(x.time, x.message) for x in restarts if not history or x.action == "evict"]
    found += [(rollback.time, str(rollback)) for rollback in read_rollbacks(run)]
    if (kill := read_oom_kill(run)) is not None:
        found += (
            [] if any(kill.message in what for _, what in found) else [(kill.time, kill.message)]
        )
    for hang in read_hangs(run):
        length = "" if hang.state == "stalled" else f" of {duration(hang.time - hang.began)}"
        title = f"hang{length}{_HANG_STATES.get(hang.state, '')}"
        found.append((hang.began, f"{title}: {describe_hang(run, hang)}"))
    firsts = [] if starts else [ledger for ledger in read_ledgers(run) if ledger.rank == 0]
    found += [(x.began, f"start {n}: rank 0 on {x.host}") for n, x in enumerate(firsts, 1)]
    found += [(change.time, str(change)) for change in read_size_changes(run)]
    for number, start in enumerate(starts, 1):
        ranks = plural(start.ranks, "rank")
        found.append((start.time, f"start {number}: {ranks}, rank 0 on {start.host}"))
    slow = {(line.slow.rank, line.slow.since): line.slow for line in lines if line.slow}
    found += [(rank.since, rank.describe()) for rank in slow.values()]
    found.sort(key=lambda event: event[0])
    rows = [(f"{datetime.fromtimestamp(at):%Y-%m-%d %H:%M:%S}", what) for at, what in found]
    if len(rows) > MOST_EVENTS:
        return [("", f"{len(rows) - MOST_EVENTS} earlier events omitted"), *rows[-MOST_EVENTS:]]
    return rows


def _settings(
    options: Mapping[str, Any],
    summary: Mapping[str, Any],
    submitted: record.Record | None,
    starts: Sequence[Start],
) -> dict[str, Any]:
    """Return the command line, the job's options and the Slurm settings."""
    latest = starts[-1] if starts else None
    source = submitted or latest
    command = source.command if source else ()
    settings: dict[str, Any] = {"command": command} if command else {}
    settings |= options
    if settings.get("comm") == "auto" and isinstance(summary.get("comm"), str):
        settings["comm"] = f"{summary['comm']} (chosen by auto)"
    if submitted and submitted.command:  # A summary has no settings.
        if submitted.template != record.OWN_SCRIPT:
            settings |= {"site": submitted.site, "template": submitted.template}
        # Hide defaults, which name a container runtime and servers even if the job uses neither.
        usual = {k: v for k, v in vars(Settings()).items() if k not in _ALWAYS}
        given = submitted.settings.items()
        settings |= {k: v for k, v in given if v not in (None, "", [], {}, usual.get(k))}
    return settings


def _environment(summary: Mapping[str, Any], starts: Sequence[Start]) -> dict[str, Any]:
    """Return the library versions and the git commit."""
    latest = starts[-1] if starts else None
    versions = summary.get("versions") or (latest.versions if latest else {})
    environment = dict(versions) if isinstance(versions, Mapping) else {}
    commit = summary.get("git_commit") or (latest.commit if latest else None)
    return environment | ({"git commit": commit} if commit else {})


def _rows(values: Mapping[str, Any], prefix: str = "") -> TableRows:
    """Return settings as text, without secrets."""
    rows = []
    for key, value in values.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping):
            rows += _rows(value, f"{name}.")
        else:
            text = redact_command(value) if isinstance(value, list | tuple) else str(value)
            rows.append((name, redact(name, text)))
    return rows


def rank_table(lines: Sequence[Line], beats: Sequence[Heartbeat], now: float) -> RankTable:
    """Build the per-rank table of a run.

    Args:
        lines: The recorded step times.
        beats: The latest heartbeats, if the ranks are still training.
        now: The current Unix time.
    """
    times, hosts = _mean_steps(lines), lines[-1].hosts if lines else ()
    known = {beat.rank: beat for beat in beats}
    if not times:
        times = {
            beat.rank: {"working": 1 - beat.waiting, "waiting": beat.waiting}
            for beat in beats
            if beat.waiting is not None
        }
    ranks = sorted(known.keys() | times.keys(), key=lambda rank: (_alone(times.get(rank)), rank))
    shown = sorted(ranks[-MOST_RANKS:])
    longest = max((sum(parts.values()) for parts in times.values()), default=0.0)
    columns = ["rank", "host"]
    columns += ["step", f"{beats[0].counted}/s", "last heartbeat"] if beats else []
    columns += ["ms/step"] if lines else []
    names = [*next(iter(times.values()), {})]
    columns += names
    rows = []
    for rank in shown:
        beat, parts = known.get(rank), times.get(rank, {})
        if beat:
            host = beat.host
        else:
            host = hosts[rank] if rank < len(hosts) else ""
        cells = [str(rank), host]
        if beat:
            speed, age = shorten(round(beat.images_per_second, 1)), duration(now - beat.time)
            cells += [str(beat.steps), speed, f"{age} ago"]
        elif beats:
            cells += ["", "", ""]
        cells += [shorten(round(1000 * sum(parts.values()), 2))] if lines else []
        total = sum(parts.values())
        cells += [f"{parts[name] / total:.0%}" if total else "" for name in names]
        rows.append(RankRow(cells, stacked_bar(parts, longest)))
    note = ""
    if len(ranks) > len(shown):
        note = f"Showing the {len(shown)} slowest of {len(ranks)} ranks."
    return RankTable(columns, rows, [(name, _MEANINGS[name]) for name in names], note)


def _alone(parts: Mapping[str, float] | None) -> float:
    """Return a rank's busy time per step. The other ranks wait for the busiest one."""
    return sum(value for part, value in (parts or {}).items() if part != "waiting")


def _mean_steps(lines: Sequence[Line]) -> dict[int, dict[str, float]]:
    """Return each rank's mean seconds per phase, over the steps with the latest world size."""
    used = [line for line in lines if len(line.ranks) == len(lines[-1].ranks)]
    steps = sum(line.steps for line in used)
    if not steps:
        return {}

    def mean(part: str, rank: int) -> float:
        return float(sum(getattr(line.ranks[rank], part) * line.steps for line in used) / steps)

    return {n: {part: mean(part, n) for part in PARTS} for n in range(len(lines[-1].ranks))}
