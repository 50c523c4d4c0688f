"""Measure the overhead of recording the time breakdown of a training step.

    python benchmarks/step_times.py

A step here consists only of the recorded events: a batch, the agreement on each bucket, a
checkpoint that is not due, and the end of the reduction. Nothing is trained.
"""

import itertools
import time

import click
from printing import Results, show

from hpc_dl.core.step_clock import EventLog
from hpc_dl.tracing import clock, timed


def seconds_per_step(steps: int, buckets: int) -> float:
    """Return the CPU time of one step, minus that of an empty loop."""
    start = time.process_time()
    for _ in itertools.repeat(None, steps):
        pass
    empty = time.process_time() - start
    start = time.process_time()
    for _ in timed(itertools.repeat(None, steps)):
        for _ in range(buckets):
            clock.met_others(time.perf_counter())
        with clock.saving():
            pass
        clock.end_step(time.perf_counter())
    return (time.process_time() - start - empty) / steps


@click.command()
@click.option("--steps", default=20_000, show_default=True)
def main(steps: int) -> None:
    """Print a table."""
    rows = []
    for buckets in (1, 4, 16):
        row = [str(buckets)]
        for events in (None, EventLog()):
            clock.events = events
            best = min(seconds_per_step(steps, buckets) for _ in range(3))
            row.append(f"{best * 1e6:.1f} us")
        rows.append(row)
    columns = ("buckets", "sums", "with a timeline")
    show(Results("Time to record a step", columns, rows))


if __name__ == "__main__":
    main()
