"""Show the progress of a prediction, in the job's output and in ``hpc-dl status``."""

import os
import time
from contextlib import suppress

from hpc_dl.observe.heartbeat import RunPositionWriter
from hpc_dl.runs.identity import run_directory


class PredictionProgress:
    """Counts the batches of the whole job.

    Args:
        batches: Their number, if it is known.
        shows: Whether to draw a bar, or print lines into a log.
        records: Whether to write the position into the run directory, if the job has one.
    """

    def __init__(self, batches: int | None, shows: bool, records: bool):
        self._batches = batches
        self._done: int | None = None
        self._first = (0, 0.0)
        """The batches and the time from which the rate is measured."""
        self._display = None
        self._position = None
        if shows:
            from hpc_dl.observe.progress import StepProgress, make_console

            self._display = StepProgress(make_console())
        if records and batches and (run := run_directory(os.environ)) is not None:
            with suppress(OSError):
                run.mkdir(parents=True, exist_ok=True)
            self._position = RunPositionWriter(run, 1, batches)

    def show(self, done: int) -> None:
        """Note the number of batches that are done, including those of earlier starts."""
        if done == self._done:
            return
        now = time.monotonic()
        if self._done is None:
            self._first = done, now
        self._done = done
        if self._position is not None:
            self._position.step(0, done)
        if self._display is not None:
            first, since = self._first
            rate = (done - first) / (now - since) if done > first else None
            total = self._batches
            left = (total - done) / rate if rate and total else None
            title = f"predict  batch {done}" + (f"/{total}" if total else "")
            self._display.show(title, done, total, left, lambda: {"batches_per_second": rate})

    def close(self) -> None:
        """Write the last position, and leave the bar on the screen."""
        if self._position is not None and self._done is not None:
            self._position.finish(0, self._done)
        if self._display is not None:
            self._display.close()
