"""Time each public call and command beside its best peer, and print the worst ratios first.

    python benchmarks/calls.py [AREA ...] [-k REGEX] [--cpu] [--rounds N]

The areas are the modules of ``call_rows``. The variants of a row take turns in the same processes,
and their order is reversed in every other round. A turn's figure is that of the slowest rank. The
table has the median times, and the median and the range of the ratios within a round.
"""

import argparse
import gc
import importlib
import json
import math
import pkgutil
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from typing import NamedTuple

import call_rows
from call_rows import OURS, Row, Variant
from printing import Results, show

AREAS = [module.name for module in pkgutil.iter_modules(call_rows.__path__)]
TURN_SECONDS = 0.04
#: A row that has taken this long ends after `FEWEST_ROUNDS`.
ROW_SECONDS = 2.0
FEWEST_ROUNDS = 3
TIMEOUT_SECONDS = 1200


class Measured(NamedTuple):
    """The result of a row."""

    name: str
    goal: float | None
    peers: list[str]
    seconds: dict[str, list[float]]
    """The time of a call, by variant and round."""

    @property
    def peer(self) -> str:
        """The fastest peer."""
        return min(self.peers, key=lambda name: median(self.seconds[name]))

    @property
    def ratios(self) -> list[float]:
        """Our time over that of the fastest peer, in each round."""
        pairs = zip(self.seconds[OURS], self.seconds[self.peer], strict=True)
        return [ours / theirs for ours, theirs in pairs]


def cpu_time() -> float:
    """Return the CPU seconds of this process, and of its children that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Timer:
    """Times the rows of an area, on all of its ranks."""

    def __init__(self, has_ranks: bool, by_cpu: bool, rounds: int):
        self._has_ranks = has_ranks
        self._clock = cpu_time if by_cpu else time.perf_counter
        self._rounds = rounds

    def _slowest(self, seconds: float) -> float:
        if not self._has_ranks:
            return seconds
        from mpi4py import MPI  # Not before the area has initialized MPI in its own way.

        return max(MPI.COMM_WORLD.allgather(seconds))

    def _turn(self, variant: Variant, calls: int) -> float:
        with variant.running():
            self._slowest(0.0)  # The ranks start together.
            start = self._clock()
            for _ in range(calls):
                variant.call()
            return self._slowest(self._clock() - start) / calls

    def _warm_up(self, variant: Variant, calls: int | None) -> int:
        """Return the number of calls for each turn."""
        seconds = self._turn(variant, 1)
        if calls is None and seconds < 10 * TURN_SECONDS:  # The first call may have been slower.
            seconds = self._turn(variant, 1)
        return calls or math.ceil(TURN_SECONDS / max(seconds, 1e-5))

    def measure(self, row: Row) -> Measured:
        """Let the variants of a row take turns."""
        setup = row.setup()
        with nullcontext(setup) if isinstance(setup, Mapping) else setup as given:
            variants = {
                name: variant if isinstance(variant, Variant) else Variant(variant)
                for name, variant in given.items()
            }
            calls = {name: self._warm_up(variants[name], row.calls) for name in variants}
            seconds: dict[str, list[float]] = {name: [] for name in variants}
            # A full collection of the frameworks' objects takes longer than most turns.
            gc.freeze()
            gc.collect()
            start = time.perf_counter()
            for number in range(self._rounds):
                is_late = self._slowest(time.perf_counter() - start) > ROW_SECONDS
                if is_late and number >= FEWEST_ROUNDS:
                    break
                for name in reversed(variants) if number % 2 else variants:
                    seconds[name].append(self._turn(variants[name], calls[name]))
            gc.unfreeze()
        peers = [name for name in variants if name != OURS and variants[name].is_peer]
        return Measured(row.name, row.goal, peers, seconds)


def has_ranks(area: str) -> bool:
    """Return whether an area runs under the launcher."""
    return not area.endswith("_commands")


def run_area(area: str, options: argparse.Namespace) -> None:
    """Measure the selected rows of an area in this process."""
    from hpc_dl import world

    timer = Timer(has_ranks(area), options.cpu, options.rounds)
    for row in importlib.import_module(f"call_rows.{area}").rows():
        if re.search(options.k, row.name):
            measured = timer.measure(row)
            if not world.is_initialized() or world.rank() == 0:
                with options.results.open("a") as file:
                    print(json.dumps(measured), file=file)


def start_area(area: str, options: argparse.Namespace) -> tuple[list[Measured], bool]:
    """Run the job of an area. Return its results, and whether it has completed."""
    with tempfile.TemporaryDirectory() as folder, tempfile.NamedTemporaryFile("r") as results:
        command = [sys.executable]
        if has_ranks(area):
            command += ["-m", "hpc_dl.cli", "launch", "-n", "2"]
        command += [str(Path(__file__).resolve()), area, f"--results={results.name}"]
        command += ["-k", options.k, f"--rounds={options.rounds}", *["--cpu"] * options.cpu]
        with subprocess.Popen(command, cwd=folder) as job:
            try:
                job.wait(TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                job.terminate()  # Unlike a kill, this lets the launcher end its ranks.
        # All ranks have the same figures, and all write them if the area has shut hpc_dl down.
        lines = dict.fromkeys(results)
        return [Measured(*json.loads(line)) for line in lines], job.returncode == 0


def _milliseconds(seconds: list[float]) -> str:
    value = 1e3 * median(seconds)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(results: list[Measured], title: str) -> Results:
    """Return the table of some results, with the worst ratio first."""
    rows = []
    for result in sorted(results, key=lambda result: -median(result.ratios)):
        ratios = result.ratios
        times = {name: _milliseconds(seconds) for name, seconds in result.seconds.items()}
        rows.append(
            [
                result.name,
                f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})",
                "" if result.goal is None else str(result.goal),
                times.pop(OURS),
                f"{result.peer} {times.pop(result.peer)}",
                ", ".join(f"{name} {text}" for name, text in times.items()),
            ]
        )
    return Results(title, ("Call", "Ratio", "Goal", "hpc_dl", "Best peer", "Others"), rows)


def main() -> None:
    """Run the areas one after another, and print one table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("areas", nargs="*", metavar="AREA", help=f"of {', '.join(AREAS)}")
    parser.add_argument("-k", default="", metavar="REGEX", help="only the rows that match")
    parser.add_argument(
        "--cpu", action="store_true", help="use CPU time, which includes MPI's busy waiting"
    )
    parser.add_argument("--rounds", type=int, default=7, help="slow rows end after three")
    parser.add_argument("--results", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := sorted(set(options.areas) - set(AREAS)):
        parser.error(f"there is no area {unknown[0]!r}; choose from {', '.join(AREAS)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.results:
        run_area(options.areas[0], options)
        return
    results = []
    failed = []
    for area in options.areas or AREAS:
        start = time.perf_counter()
        found, is_complete = start_area(area, options)
        print(f"{area}: {len(found)} rows in {time.perf_counter() - start:.0f} s", flush=True)
        results += found
        if not is_complete:
            failed.append(area)
    show(table(results, f"{'CPU ms' if options.cpu else 'ms'} per call"), width=160)
    if failed:
        sys.exit(f"the table is incomplete, because these areas failed: {', '.join(failed)}")
    if not results:
        sys.exit(f"no row matches {options.k!r}")


if __name__ == "__main__":
    main()
