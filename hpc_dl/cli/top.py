"""``hpc-dl top``: live statistics for the ranks of a run."""

import heapq
import math
import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import click
from rich import box
from rich.console import Console, Group, JustifyMethod, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from hpc_dl.cli.run_health import (
    current_hang,
    describe_current_hang,
    final_failure,
    memory_table,
    memory_warnings,
    running_ledgers,
)
from hpc_dl.cli.run_status import find_any_run, is_directory, is_running, running_launcher
from hpc_dl.core.averages import median
from hpc_dl.core.text import plural
from hpc_dl.errors import DataError
from hpc_dl.health.ledger import Ledger
from hpc_dl.health.memory import NodeMemoryUsage, read_memory
from hpc_dl.launch.elastic.size_changes import SizeChange, read_size_changes
from hpc_dl.observe import step_times as record
from hpc_dl.observe.divergence import describe_divergence, read_rollbacks
from hpc_dl.observe.heartbeat import (
    INTERVAL,
    Heartbeat,
    HeartbeatReader,
    missed_heartbeats,
)

#: A rank is shown in red once it has missed this many heartbeats.
LATE_INTERVALS = 10
#: The number of recent size changes to show.
CHANGES = 5
#: The seconds over which the speed of a rank without heartbeats is averaged.
RECENT_SECONDS = 30.0
#: A job with more than ``MAX_ROWS`` ranks is summarized, and only ``OUTLIERS`` ranks are listed.
MAX_ROWS = 32
OUTLIERS = 12


@click.command("top")
@click.argument("run", required=False, metavar="[RUN|JOB]")
@click.option("--once", is_flag=True, help="Print one snapshot and exit.")
@click.option("--all", "show_all", is_flag=True, help="List every rank of a large job.")
def command(run: str | None, once: bool, show_all: bool = False) -> None:
    """Show live statistics for each rank of a run; by default, the newest in ./runs.

    Shows each rank's step, throughput, gradient staleness and last heartbeat, and the fraction of
    time it spends on data loading, computation, gradient reduction and waiting for other ranks.
    Below the table are stragglers, the size changes of an elastic job, each node's host and device
    memory, the last rollback, and the diagnosis if the job hangs. Exits on q, or when the run
    ends. In a pipe or a file, prints a new table every second.

    For a script that does not call hvd.report, up to 8 ranks are shown, with the steps since their
    start.

    A job with more than 32 ranks is summarized, and only its outliers are listed: ranks whose
    heartbeat is late, then those that the others wait for longest.

    The whole job writes 16 status records per second, so at 8,192 ranks a row can be 512 s old. For
    strategies other than all-reduce, only the waiting time is shown. With shard= on GPUs, waiting
    during backward counts as computation.

    Identifying a slow link takes at least three hosts. Links are probed only while the reduction
    takes more than a fifth of the step, and never under SparseLoCo.

    \b
    Examples:
      hpc-dl top
      hpc-dl top runs/digits-20260102-030405
      hpc-dl top /scratch/me/run --once
    """
    if run is not None and not run[:1].isdigit() and not is_directory(run):
        raise DataError(f"{run} is not a directory; pass a run directory or a Slurm job ID")
    folder = find_any_run(run, prefer_running=True)
    reader = HeartbeatReader(folder)
    beats = reader.read()
    if not beats and not _is_alive(folder):
        raise DataError(f"no rank is training in {folder}: {_explain_absence(folder)}")
    console = Console(emoji=False)
    if once:
        console.print(_read_screen(folder, beats, show_all))
        return
    if not console.is_interactive:  # `Live` would print nothing until it exits.
        for latest in _follow(folder, reader, beats, time.sleep):
            console.print(_read_screen(folder, latest, show_all))
        return
    with _keyboard() as quits, Live(console=console) as live:
        for latest in _follow(folder, reader, beats, quits):
            live.update(_read_screen(folder, latest, show_all), refresh=True)


@contextmanager
def _keyboard() -> Iterator[Callable[[float], object]]:
    """Yield a function that waits for some seconds, and returns True as soon as q is pressed."""
    if not sys.stdin.isatty():
        yield time.sleep
        return
    terminal = sys.stdin.fileno()

    def quits(seconds: float) -> bool:
        end = time.monotonic() + seconds
        while select.select([terminal], [], [], max(0.0, end - time.monotonic()))[0]:
            keys = os.read(terminal, 64)
            if not keys or b"q" in keys.lower():  # Without keys, the terminal has hung up.
                return True
        return False

    mode = termios.tcgetattr(terminal)
    tty.setcbreak(terminal)
    try:
        yield quits
    finally:
        with suppress(termios.error):
            termios.tcsetattr(terminal, termios.TCSADRAIN, mode)


def _is_alive(run: Path) -> bool:
    return is_running(run) or bool(running_launcher(run))


def _follow(
    run: Path, reader: HeartbeatReader, beats: list[Heartbeat], wait: Callable[[float], object]
) -> Iterator[list[Heartbeat]]:
    """Yield the heartbeats at every interval, and once more after the run has ended.

    It also ends when ``wait``, which is given the interval, returns true.
    """
    latest = beats
    # Fresh heartbeats save a large job the further reads.
    while not all(missed_heartbeats(latest, time.time(), LATE_INTERVALS)) or _is_alive(run):
        beats = latest or beats
        yield beats
        if wait(INTERVAL):
            return
        latest = reader.read()
    yield beats  # The run may have ended because it diverged.


def _explain_absence(run: Path) -> str:
    if reason := describe_divergence(run):
        return f"the run diverged: {reason}"
    if (failure := final_failure(run)) is not None:
        return failure[1]
    if (run / "0").is_dir():
        return f"it is a job array; name one of its tasks, such as {run / '0'}"
    return "the run has ended or has not started"


def _read_screen(run: Path, beats: list[Heartbeat], show_all: bool) -> Group:
    """Return the tables of ranks and of memory, followed by warnings."""
    parts: list[RenderableType] = [Text("No rank reports training steps.")]
    if beats:
        parts = [_read_table(run, beats, show_all)]
    elif ledgers := [ledger for ledger in running_ledgers(run) if ledger.sizes]:
        parts = [ledger_table(ledgers, time.time())]
    if nodes := read_memory(run):
        parts += [Text(), _memory_table(nodes)]
    parts += [Text(str(rollback)) for rollback in read_rollbacks(run)[-1:]]
    warnings = memory_warnings(run)
    if (hang := current_hang(run)) is not None:
        warnings.append(describe_current_hang(run, hang))
    elif (failure := final_failure(run)) is not None:
        warnings.append(failure[1])
    return Group(*parts, *(Text(warning, "red") for warning in warnings))


def _table(columns: Sequence[str], caption: str | None = None) -> Table:
    """Return a table without borders, so that ten columns fit into 80 characters."""
    table = Table(caption=caption, box=box.SIMPLE_HEAD, show_edge=False, padding=0)
    for title in columns:
        # Headings wrap between words; only a name that is too long is folded.
        is_fixed = " " not in title and title != "host"
        width = max(map(len, title.split()), default=0)
        side: JustifyMethod = "left" if title == "host" else "right"
        table.add_column(title, justify=side, overflow="fold", no_wrap=is_fixed, min_width=width)
    return table


def _memory_table(nodes: Sequence[NodeMemoryUsage]) -> Table:
    """Return the nodes' memory. Its cells have several words, so they wrap and need wider gaps."""
    columns, rows, caption = memory_table(nodes)
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, padding=(0, 1, 0, 0), pad_edge=False)
    table.caption = caption or None
    for title in columns:
        side: JustifyMethod = "left" if title in ("node", "largest process") else "right"
        table.add_column(title, justify=side, overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    return table


def ledger_table(ledgers: Sequence[Ledger], now: float) -> Table:
    """Return a table of the ranks that keep a ledger, for a script without heartbeats."""
    size = max(ledger.sizes[-1] for ledger in ledgers)[1]
    caption = f"showing {len(ledgers)} of {size:,} ranks" if len(ledgers) < size else None
    columns = ("rank", "host", "steps", "steps/s", "data", "checkpoint", "last step")
    table = _table(columns, caption)
    for ledger in ledgers:
        since = max(ledger.sizes[0][0], ledger.time - RECENT_SECONDS)
        recent, seconds = ledger.between(since, ledger.time), ledger.time - since or math.inf
        table.add_row(
            str(ledger.rank),
            Text(ledger.host),
            f"{1 + sum(interval.steps for interval in ledger.intervals):.0f}",
            f"{recent.steps / seconds:.1f}",
            f"{recent.data / seconds:.0%}",
            f"{recent.checkpoint / seconds:.0%}",
            f"{max(0.0, now - (ledger.last_step or now)):.0f} s ago",
        )
    return table


def _read_table(run: Path, beats: list[Heartbeat], show_all: bool) -> Table:
    table = make_table(beats, time.time(), read_size_changes(run), record.read_last(run), show_all)
    if reason := describe_divergence(run):
        table.title, table.title_style = escape(f"diverged: {reason}"), "red"
    return table


def make_table(
    beats: list[Heartbeat],
    now: float,
    changes: Sequence[SizeChange] = (),
    times: record.Line | None = None,
    show_all: bool = False,
) -> Table:
    """Return a table with one row per rank, and a caption about the job as a whole.

    Args:
        beats: The latest heartbeat of each rank.
        now: The current Unix time.
        changes: The size changes of an elastic job. The most recent are shown.
        times: The latest step time breakdown.
        show_all: Whether to list every rank, even in a large job.
    """
    counted = beats[0].counted if beats else "samples"
    parts = ("data", "compute", "reduction") if times and len(times.ranks) == len(beats) else ()
    is_stale = any(beat.staleness is not None for beat in beats)
    optional = ["staleness"] if is_stale else []
    columns = (f"{counted}/s", *parts, "waiting", *optional, "last heartbeat")
    table = _table(("rank", "host", "step", *columns))
    notes = [change.describe() for change in changes[-CHANGES:]]
    if times is not None and times.slow is not None:
        notes.insert(0, times.slow.describe())
    missed = missed_heartbeats(beats, now, LATE_INTERVALS)
    shown: Sequence[int] = range(len(beats))
    if len(beats) > MAX_ROWS:
        summary = _summarize(beats, missed, times if parts else None)
        if not show_all:
            shown = _find_outliers(beats, missed, times if parts else None)
            summary.append(f"showing {len(shown)} outliers; --all lists every rank")
        notes = summary + notes
    table.caption = "\n".join(map(escape, notes)) or None
    for number in shown:
        beat, late = beats[number], missed[number]
        waiting, shares = beat.waiting, list[str]()
        if times is not None and parts:
            step = times.ranks[number]
            shares = [f"{getattr(step, part) / (step.total or 1):.0%}" for part in parts]
            waiting = step.waiting / (step.total or 1)
        staleness = "-" if beat.staleness is None else str(beat.staleness)
        table.add_row(
            str(beat.rank),
            escape(beat.host),
            str(beat.steps),
            f"{beat.images_per_second:.1f}",
            *shares,
            "-" if waiting is None else f"{waiting:.0%}",
            *([staleness] if is_stale else []),
            f"{max(0.0, now - beat.time):.0f} s ago",
            style="red" if late else None,
        )
    return table


def _summarize(beats: list[Heartbeat], missed: list[bool], times: record.Line | None) -> list[str]:
    """Return a few lines that describe all ranks."""
    hosts, speed = len({beat.host for beat in beats}), sum(beat.images_per_second for beat in beats)
    lines = [
        f"{len(beats):,} ranks on {plural(hosts, 'host')}, {sum(missed):,} late; "
        f"step {max(beat.steps for beat in beats):,}; {speed:,.0f} {beats[0].counted}/s in total"
    ]
    if times is not None:
        shares = {
            part: median(getattr(step, part) / (step.total or 1) for step in times.ranks)
            for part in ("data", "compute", "reduction", "waiting")
        }
        lines.append("median: " + ", ".join(f"{part} {x:.0%}" for part, x in shares.items()))
    return lines


def _find_outliers(
    beats: list[Heartbeat], missed: list[bool], times: record.Line | None
) -> list[int]:
    """Return the indices of the straggler, of late ranks, and of those that wait least."""
    straggler = times.slow.rank if times is not None and times.slow is not None else None

    def priority(number: int) -> tuple[bool, float, float]:
        beat = beats[number]
        waiting = (beat.waiting or 0.0) if times is None else times.ranks[number].waiting
        return beat.rank != straggler, beat.time if missed[number] else math.inf, waiting

    return sorted(heapq.nsmallest(OUTLIERS, range(len(beats)), key=priority))
