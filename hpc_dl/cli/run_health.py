"""Read a run's goodput, hangs and memory for ``hpc-dl status``, ``top`` and ``report``."""

import heapq
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from hpc_dl.cluster.framework_variables import expand_hosts
from hpc_dl.core.text import size_text
from hpc_dl.health.goodput import TRAINING, AllocatedPeriod, Goodput, Period, divide
from hpc_dl.health.ledger import Ledger, read_ledgers
from hpc_dl.health.memory import NodeMemoryUsage, read_memory, read_oom_kill
from hpc_dl.health.records import Hang, read_hangs
from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.slurm import record
from hpc_dl.observe.heartbeat import read_run_position
from hpc_dl.observe.svg_charts import shorten
from hpc_dl.runs.provenance import read_starts

_STARTED = "started on "
#: The maximum number of nodes whose memory is listed. The fullest are shown.
MAX_NODES = 8


def read_goodput(run: Path) -> Goodput | None:
    """Return the goodput of a run so far, or None if no rank has kept a ledger."""
    if not (ledgers := read_ledgers(run)):
        return None
    hangs = read_hangs(run)
    # A start that was killed lasted at least until the last time that it recorded.
    times = [ledger.time for ledger in ledgers] + [hang.time for hang in hangs]
    times += [restart.time for restart in read_restarts(run)]
    allocations = _find_allocations(record.history(run), ledgers, times)
    # The starts of earlier releases have trained without a ledger.
    began, trained = [x.began for x in ledgers], [start.time for start in read_starts(run)]
    known = [x for x in allocations if _includes(x, began) or not _includes(x, trained)]
    goodput = divide(known, ledgers, [_period(hang, ledgers) for hang in hangs])
    if unknown := len(allocations) - len(known):
        note = f"{unknown} of {len(allocations)} starts recorded no times, and are left out."
        return goodput._replace(notes=[*goodput.notes, note])
    return goodput


def _includes(allocation: AllocatedPeriod, times: Sequence[float]) -> bool:
    return any(allocation.begin <= at <= allocation.end for at in times)


def _find_allocations(
    history: Sequence[record.HistoryEvent], ledgers: Sequence[Ledger], times: Sequence[float]
) -> list[AllocatedPeriod]:
    """Return the starts of a run's Slurm jobs and its launches outside them, oldest first.

    Args:
        times: Times at which the run is known to have held nodes.
    """
    started = [event for event in history if event.words.startswith(_STARTED)]
    found = {}
    for event in started:
        own = [x.time for x in history if (x.job, x.start) == (event.job, event.start)]
        with suppress(ValueError):
            nodes = len(expand_hosts(event.words.removeprefix(_STARTED)))
            # The history's times are rounded to seconds.
            found[event.time - 0.5] = AllocatedPeriod(event.time - 0.5, max(own), nodes)
    jobs = list(found.values())
    for ledger in ledgers:
        begin = ledger.launched or ledger.began
        is_submitted = any(job.begin <= ledger.began for job in jobs) and (
            ledger.launched is None or any(job.begin <= begin <= job.end for job in jobs)
        )
        # Without the launcher, only rank 0 tells where a start begins.
        if not is_submitted and (ledger.launched or ledger.rank == 0):
            found.setdefault(begin, AllocatedPeriod(begin, begin, ledger.nodes, reserved=False))
    allocations = []
    for begin, following in pairwise([*sorted(found), math.inf]):
        end = max([found[begin].end, *(at for at in times if begin <= at < following)])
        allocations.append(found[begin]._replace(end=min(end, following)))
    return allocations


def _period(hang: Hang, ledgers: Sequence[Ledger]) -> Period:
    """Return the period of a hang. One that nothing has ended lasts as long as its start."""
    if hang.state != "stalled":
        return hang.began, hang.time
    later = [x.began for x in ledgers if x.rank == 0 and x.began > hang.began]
    following = min(later, default=math.inf)
    return hang.began, max([hang.time, *(x.time for x in ledgers if x.time < following)])


def describe_goodput(goodput: Goodput) -> str:
    """Return the node-hours and their division on one line."""
    whole = f"{format_hours(goodput.node_hours)} node-hours"
    parts = ", ".join(f"{percent(part)} {name}" for name, part in goodput.fractions.items())
    return f"{whole}: {parts}" if parts else whole


def speed_rows(run: Path, goodput: Goodput) -> list[tuple[str, str]]:
    """Return the goodput, throughput and MFU of a run, as far as they are known."""
    rates = {"steps": goodput.steps_per_second, "samples": goodput.samples_per_second}
    position = read_run_position(run)
    if position is not None and position.samples and goodput.steps_per_second:
        rates["samples"] = None  # A bundled job knows its global batch better.
        rates[position.counted] = position.samples * goodput.steps_per_second
    rows = {
        "goodput": percent(goodput.fractions[TRAINING]) if goodput.categories else "",
        "throughput": ", ".join(f"{shorten(x)} {name}/s" for name, x in rates.items() if x),
        "MFU": "" if goodput.mfu is None else percent(goodput.mfu),
    }
    return [(name, text) for name, text in rows.items() if text]


def format_hours(hours: float) -> str:
    """Format node-hours without an exponent."""
    return f"{hours:.6f}".rstrip("0").rstrip(".") if hours < 0.001 else shorten(hours)


def percent(fraction: float) -> str:
    """Format a fraction as a percentage."""
    return f"{100 * fraction:.1f} %"


def running_ledgers(run: Path) -> list[Ledger]:
    """Return the ledgers of the latest start that are still being written, by rank."""
    ledgers = read_ledgers(run)
    ended = [restart.time for restart in read_restarts(run) if restart.action != "evict"]
    since = max([0.0, *ended, *(ledger.began for ledger in ledgers if ledger.rank == 0)])
    recent = [ledger for ledger in ledgers if ledger.time >= since]
    if any(ledger.closed and not ledger.elastic for ledger in recent):
        return []
    return sorted((ledger for ledger in recent if ledger.is_running), key=lambda x: x.rank)


def current_hang(run: Path) -> Hang | None:
    """Return the hang of a run's latest start, if it has neither resolved nor been ended."""
    hangs = read_hangs(run)
    if not hangs or hangs[-1].state != "stalled":
        return None
    return hangs[-1] if hangs[-1].time > _last_start(run) else None


def _last_start(run: Path) -> float:
    """Return the Unix time at which the run last started, or 0 if that is unknown."""
    times = [ledger.began for ledger in read_ledgers(run) if ledger.rank == 0]
    times += [event.time for event in record.history(run) if event.words.startswith(_STARTED)]
    return max(times, default=0.0)


def describe_hang(run: Path, hang: Hang) -> str:
    """Return the diagnosis of a hang, with the file that holds the stacks."""
    return f"{hang.message} (stacks: {run / hang.stacks})" if hang.stacks else hang.message


def describe_current_hang(run: Path, hang: Hang) -> str:
    """Describe a hang with its start, because the duration in its diagnosis is not updated."""
    since = ""
    with suppress(OverflowError, OSError, ValueError):  # The record is corrupt.
        since = time.strftime(" since %Y-%m-%d %H:%M:%S", time.localtime(hang.began))
    return f"hung{since}: {describe_hang(run, hang)}"


def final_failure(run: Path) -> tuple[float, str] | None:
    """Return the time and the cause of the failure that ended the run's latest start, if any."""
    found = [(x.time, x.message) for x in read_restarts(run)[-1:] if x.action == "end"]
    found += [(x.time, x.message) for x in read_hangs(run)[-1:] if x.state == "ended"]
    return found[0] if found and found[0][0] > _last_start(run) else None


def memory_warnings(run: Path) -> list[str]:
    """Return the latest start's out-of-memory kill, and its warnings about the memory limit."""
    kill = read_oom_kill(run)
    found = [kill.message] if kill is not None and kill.time > _last_start(run) else []
    return found + [node.warning for node in read_memory(run) if node.warning][:MAX_NODES]


def memory_table(nodes: Sequence[NodeMemoryUsage]) -> tuple[list[str], list[list[str]], str]:
    """Return the columns, rows and caption of a table of the nodes that are nearest their limit."""

    def fullness(node: NodeMemoryUsage) -> float:
        return max(node.peak / (node.limit or 1), node.device_peak / (node.device_total or 1))

    has_devices = any(node.device_total for node in nodes)
    columns = ["node", "host memory", "peak", "limit"]
    columns += ["device memory", "peak", "capacity"] if has_devices else []
    rows = []
    for node in sorted(heapq.nlargest(MAX_NODES, nodes, key=fullness)):
        limit = f"{size_text(node.limit)} ({node.source})"
        devices = (node.device_used, node.device_peak, node.device_total) if has_devices else ()
        sizes = [size_text(node.used), size_text(node.peak), limit]
        largest = node.largest.removeprefix("the largest process is ")
        rows.append([node.node, *sizes, *map(size_text, devices), largest])
    caption = f"Showing the {len(rows)} fullest of {len(nodes):,} nodes."
    return [*columns, "largest process"], rows, caption if len(nodes) > len(rows) else ""
