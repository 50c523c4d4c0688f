"""Write a run's ``metrics.jsonl``, its experiment trackers and its summary.

`RunRecorder` is the only writer of these. It has two front ends: `hpc_dl.observe.Run` records one
line per epoch for the bundled jobs, and `hpc_dl.observe.reporter` one per call of ``hvd.report``.
"""

import logging
import resource
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from hpc_dl.core.step_clock import clock
from hpc_dl.errors import DataError
from hpc_dl.observe.metrics import MetricsWriter, StoredRecords, to_json, write_summary
from hpc_dl.observe.trackers import Trackers
from hpc_dl.observe.write_queue import MAX_PENDING, write_queue
from hpc_dl.runs.directory import METRICS, SUMMARY

log = logging.getLogger("hpc_dl")

Record = Mapping[str, Any]


class RunRecorder:
    """Writes the records and the summary of a run into its directory, on rank 0."""

    def __init__(self, folder: Path) -> None:
        self.folder = clock.run_folder = folder
        self.trackers = Trackers(folder)
        self._metrics: MetricsWriter | None = None
        self._is_failing = False
        self._unwritten = deque[Record](maxlen=MAX_PENDING)
        """The newest records that disk errors have kept from the file."""

    def open(self) -> None:
        """Open the metrics file, and create it if necessary. Disk errors are only logged."""
        self._change(lambda _: None, "the next record tries again")

    def read(self) -> StoredRecords:
        """Return the records of this and earlier starts, and warn of damaged lines.

        Raises:
            DataError: The file cannot be read, or is too large.
        """
        self._flush()
        stored = StoredRecords(self.folder / METRICS)
        if stored.damage:
            log.warning("%s", stored.damage)
        return stored

    def keep(self, stored: StoredRecords, count: int, later: Sequence[Record]) -> None:
        """Keep the first ``count`` of the records that `read` has returned, and then ``later``."""
        self._unwritten.clear()  # They may be of steps that are now repeated.
        self._change(lambda file: file.keep(stored, count, later), "it may repeat or lack records")

    def rewind(self, records: Sequence[Record], unchanged: int) -> None:
        """Make ``records`` the contents of the metrics file; see `MetricsWriter.rewind`."""
        write_queue.flush()
        self._change(lambda file: file.rewind(records, unchanged), "it may repeat or lack records")

    def _change(self, change: Callable[[MetricsWriter], None], effect: str) -> None:
        """Change the metrics file. Of consecutive disk errors, the first is logged."""
        was_failing, self._is_failing = self._is_failing, False
        try:
            if self._metrics is None:
                self._metrics = MetricsWriter(self.folder / METRICS)
            change(self._metrics)
        except (OSError, DataError) as error:
            self._is_failing = True
            if not was_failing:
                cause = error.__cause__ or error
                log.warning("%s: cannot be written (%s); %s", self.folder / METRICS, cause, effect)

    def _append(self, *records: Record) -> None:
        """Append records to the metrics file, after those that earlier errors have left."""
        self._unwritten.extend(records)

        def append(file: MetricsWriter) -> None:
            while self._unwritten:
                file.write(self._unwritten[0])
                self._unwritten.popleft()

        if self._unwritten:
            self._change(append, f"the newest {MAX_PENDING:,} records are kept until it can")

    def _flush(self) -> None:
        """Wait for the queued records, and try again to write those that have failed."""
        write_queue.flush()
        self._append()

    def write(
        self, record: Record, after: Sequence[Record] | None = None, step: int | None = None
    ) -> None:
        """Write a record to the metrics file and the trackers. Disk errors are only logged.

        Args:
            record: The metrics, with their epoch or step. Without ``after``, the record is queued,
                and must not change any more.
            after: All earlier records, if the caller keeps them. Those that an error has lost are
                then written again, and lines beyond them are dropped.
            step: The step for the trackers, if it differs from the record's.
        """
        if after is None:
            write_queue.submit(lambda: self._append(record))
        else:
            self._change(lambda file: file.write_after(after, record), "the next epoch tries again")
        self.trackers.write(to_json(record if step is None else {**record, "step": step}))

    def write_summary(self, summary: Record) -> None:
        """Write the result of `make_summary`, which marks the run as complete.

        Raises:
            DataError: The file cannot be written.
        """
        write_summary(self.folder / SUMMARY, summary)

    def close(self, complete: bool = True) -> None:
        """Flush and close the metrics file and the trackers. Closing twice has no effect."""
        self.close_metrics()
        self.trackers.close(complete)

    def close_metrics(self) -> None:
        """Sync and close the metrics file. Disk errors are only logged."""
        self._flush()
        if lost := len(self._unwritten):
            self._unwritten.clear()
            log.warning("%s: its last %d records could not be written", self.folder / METRICS, lost)
        metrics, self._metrics = self._metrics, None
        if metrics is not None:
            try:
                metrics.close()
            except OSError as error:
                log.warning("%s: its last records may be lost (%s)", metrics.path, error)


def make_summary(facts: Record, seconds: float, counted: str, rate: float | None) -> dict[str, Any]:
    """Return a run's summary: ``facts``, the duration, throughput, peak memory and end time.

    Args:
        counted: The unit of ``rate``, such as ``"images"`` or ``"steps"``.
    """
    return {
        **facts,
        "seconds": seconds,
        f"{counted}_per_second": rate,
        **peak_memory(),
        "finished": datetime.now(UTC).isoformat(timespec="seconds"),
    }


def peak_memory() -> dict[str, int]:
    """Return the peak resident memory and, if PyTorch uses a GPU, its peak allocation, in bytes."""
    unit = 1 if sys.platform == "darwin" else 1024
    peaks = {"peak_host_memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit}
    torch = sys.modules.get("torch")
    for name in ("cuda", "xpu"):
        device = getattr(torch, name, None)
        if device is not None and device.is_initialized():
            peaks["peak_device_memory"] = int(device.max_memory_allocated())
    return peaks
