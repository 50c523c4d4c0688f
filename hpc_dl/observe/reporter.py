"""Implement ``hvd.report``: turn per-step metrics into records, progress and a summary."""

import logging
import operator
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core.json_lines import parse_object
from hpc_dl.core.retries import is_transient, retry, without_waiting
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import DataError, OptionError
from hpc_dl.observe.divergence import NON_FINITE, describe_divergence, mark_non_finite, non_finite
from hpc_dl.observe.heartbeat import QueuedHeartbeatWriter, RunPositionWriter
from hpc_dl.observe.metrics import StoredRecords, is_number, steps_over_epochs, to_json
from hpc_dl.observe.progress import StepProgress, make_console
from hpc_dl.observe.recorder import Record, RunRecorder, make_summary
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.runs.directory import SUMMARY, make_run_folder
from hpc_dl.runs.provenance import record_start, versions

log = logging.getLogger("hpc_dl")
#: The first `ALL_RECORDED` reports of a set of metrics are all recorded; later ones at most once
#: per `PAUSE` seconds.
ALL_RECORDED = 1000
PAUSE = 1.0
#: Keys of a record that the recorder sets. A metric of such a name gets the prefix `RENAMED`.
_RESERVED = ("seconds", "steps_per_second", NON_FINITE)
RENAMED = "reported_"
_NOT_METRICS = ("step", "epoch", *_RESERVED)


class Reporter:
    """Receives one rank's reports. Rank 0 records them, and every rank writes heartbeats.

    No method waits for another rank. Only the first report waits for the file system, and one that
    goes back to an earlier step, because these read the earlier records. So does that of the last
    step, after which the script may read the file.
    """

    def __init__(self, folder: Path | None, rank: int, size: int, begin: float | None = None):
        """Set up reporting on one rank.

        Args:
            folder: The run directory. If None, rank 0 creates one, and other ranks write nothing.
            rank: This rank.
            size: The world size.
            begin: The ``time.monotonic`` time at which the script started.
        """
        self._begin = time.monotonic() if begin is None else begin
        # The script may change its working directory, as Hydra does.
        self._folder = None if folder is None else folder.absolute()
        self._step = 0
        self._has_reported = False
        self.recorder: ReportRecorder | None = None
        """The recorder, on rank 0 only."""
        self._heartbeat: QueuedHeartbeatWriter | None = None
        self._rank = self._size = -1
        self._is_start = rank == 0
        """False if this rank can only become rank 0 by replacing a failed one."""
        self._next_attempt = 0.0
        self.follow_ranks(rank, size)

    def follow_ranks(self, rank: int, size: int) -> None:
        """Update this rank's number and the world size, if they have changed."""
        if (rank, size) == (self._rank, self._size):
            return
        self._rank = rank
        self._size = size
        self._set_up()

    def _set_up(self) -> None:
        rank = self._rank
        size = self._size
        if rank == 0 and self.recorder is None:
            try:
                with without_waiting():
                    self.recorder = ReportRecorder(self._folder, self._begin, self._is_start)
                self._folder = self.recorder.folder
            except OptionError as error:
                if not is_transient(error.__cause__):
                    raise
                if not self._next_attempt:
                    log.warning("%s. Until then, no metrics are recorded", error)
                self._next_attempt = time.monotonic() + PAUSE
        if self.recorder is not None:
            self.recorder.ranks = size
        if self._heartbeat is not None:
            self._heartbeat.follow_ranks(rank, size)
        elif self._folder is not None:
            self._heartbeat = QueuedHeartbeatWriter(self._folder, rank, size, counted="steps")

    def report(
        self,
        values: Mapping[str, Any] | None,
        step: Any = None,
        of: Any = None,
        epoch: Any = None,
        show: bool = True,
    ) -> None:
        """Record metrics; see ``hvd.report``.

        Args:
            values: The metrics by name, or None to record only the run's progress.
            step: The number of completed steps.
            of: The total number of steps.
            epoch: The current epoch.
            show: Whether to also display the progress.

        Raises:
            OptionError: A value is not a number, or the directory holds a completed run.
        """
        done = self._step + 1 if step is None else _count("step", step)
        is_first = not self._has_reported
        # The first report has no speed. If the step count drops, as in a new epoch, count one step.
        steps = 0
        if self._has_reported:
            steps = done - self._step if done >= self._step else 1
        self._step = done
        self._has_reported = True
        if self._rank == 0 and self.recorder is None and time.monotonic() >= self._next_attempt:
            self._set_up()
        if self._heartbeat is not None:
            self._heartbeat.step(steps * self._size, dict, done)
        if self.recorder is not None:
            self.recorder.record(
                values,
                None if step is None else done,
                None if of is None else _count("of", of),
                None if epoch is None else _count("epoch", epoch),
                show,
            )
        if is_first or (self.recorder is not None and self.recorder.is_at_end):
            write_queue.flush()

    def close(self, complete: bool) -> None:
        """Stop reporting, and write the summary if the run is complete."""
        if self._heartbeat is not None:
            self._heartbeat.close()
        if self.recorder is not None:
            self.recorder.close(complete)


class ReportRecorder:
    """Assigns steps and epochs to rank 0's reports, and passes them to a `RunRecorder`.

    When a restarted run repeats steps, the earlier start's records from those steps on are dropped.
    """

    def __init__(self, folder: Path | None, begin: float, is_start: bool = True):
        """Create the run directory if it does not exist.

        Args:
            folder: The run directory. Defaults to a new one named after the script.
            begin: The ``time.monotonic`` time at which the script started.
            is_start: False if this rank takes over from a failed rank 0 in a running job.

        Raises:
            OptionError: The directory is not writable.
        """
        script = Path(sys.argv[0] if sys.argv else "").stem or "run"
        self.folder = make_run_folder(folder, script, goes_on=True).absolute()
        self._script = script
        self._is_start = is_start
        self.ranks = 1
        self._has_resumed = False
        self._recorder = RunRecorder(self.folder)
        self.trackers = self._recorder.trackers
        self._progress = StepProgress(make_console())
        self._begin = begin
        self._position: RunPositionWriter | None = None
        self._step = 0
        """The last step."""
        self._stride = 1
        """The number of steps between the last two reports."""
        self._steps: int | None = None
        self._epoch: int | None = None
        self._epoch_begin = 0
        """The first step that was reported in this epoch."""
        self._earlier = 0
        """The steps of earlier epochs, if the script restarts its count in each."""
        self._first = (0, 0.0)
        """The step and time from which the speed is measured."""
        self._before: tuple[int, float] | None = None
        """The step and time of the last record."""
        self._written: dict[tuple[str, ...], tuple[int, float]] = {}
        """For each set of metric names, the number of records and when the next is due."""
        self._last: dict[tuple[str, ...], int] = {}
        """For each set of metric names, its last step in this epoch."""
        self._latest: dict[str, Any] = {}
        self._former_summary: Record = {}
        """The summary that an earlier start has left, if it had completed the run."""
        self._unwritten: Record | None = None
        """The last report, if rate limiting has skipped it."""

    def record(
        self,
        given: Mapping[str, Any] | None,
        step: int | None,
        steps: int | None,
        epoch: int | None,
        show: bool = True,
    ) -> None:
        """Record metrics after a step; see `Reporter.report` for the arguments."""
        values = given or {}
        # Copy tensors: their autograd graph must be freed, and a CUDA graph overwrites its outputs.
        values = {k: v.detach().clone() if hasattr(v, "detach") else v for k, v in values.items()}
        values = _rename(values, _RESERVED)
        names = tuple(values)
        if not self._has_resumed:
            _numbers(values)  # Validate the values before touching any file.
            step, self._has_resumed = self._resume(names, step, epoch), True
        step = self._step + 1 if step is None else step
        if step < self._step and epoch is None and step > self._last.get(names, -1):
            # This is not a rollback: these metrics have their own count, such as the epoch.
            self._last[names] = step
            self._latest.update(values)
            self._write(names, values, at_once=True, own_step=step)
            return
        steps = self._steps if steps is None else steps
        if step < self._step:
            if (epoch or 0) > (self._epoch or 0):
                self._begin_epoch(step)
            else:
                self._go_back(names, step, epoch)
        epoch = self._epoch if epoch is None else epoch
        if step != self._step:
            self._stride = max(1, step - self._step)
        if self._position is None or steps != self._steps or step < self._step:
            self._first = (step, time.monotonic())
            self._position = RunPositionWriter(self.folder, 1, steps) if steps else None
        if step < self._step:
            self._last.clear()
        self._last[names] = step
        self._step = step
        self._steps = steps
        self._epoch = epoch
        self._latest.update(values)
        if given is not None:
            self._write(names, values, at_once=step == steps)
        if self._position is not None:
            self._position.step(0, step)
        if show:
            title = "" if epoch is None else f"epoch {epoch}  "
            title += f"step {step}" if steps is None else f"step {step}/{steps}"
            self._progress.show(title, step, steps, self._left(), lambda: _numbers(values))

    @property
    def is_at_end(self) -> bool:
        """Whether the latest step is the last one that the script has announced."""
        return self._step == self._steps

    def _speed(self) -> float | None:
        """Return the steps/s, excluding the first step, or None before the second step."""
        first, begin = self._first
        return (self._step - first) / (time.monotonic() - begin) if self._step > first else None

    def _left(self) -> float | None:
        speed = self._speed()
        return None if self._steps is None or not speed else (self._steps - self._step) / speed

    def _write(
        self, names: tuple[str, ...], values: Record, at_once: bool, own_step: int | None = None
    ) -> None:
        """Write a record, subject to the rate limit.

        Args:
            own_step: The step of metrics that have their own count.
        """
        now = time.monotonic()
        count, due = self._written.get(names, (0, 0.0))
        if count >= ALL_RECORDED and now < due and not at_once:
            self._unwritten = values
            return
        self._unwritten = None
        self._written[names] = count + 1, now + PAUSE
        record: dict[str, Any] = {} if self._epoch is None else {"epoch": self._epoch}
        record |= {"step": self._step if own_step is None else own_step, **_numbers(values)}
        if own_step is None and self._before is not None and self._step > self._before[0]:
            step, since = self._before
            record["steps_per_second"] = (self._step - step) / max(now - since, 1e-9)
        if self._before is None or self._step != self._before[0]:
            self._before = self._step, now
        record["seconds"] = now - self._begin
        # Trackers chart all epochs on one axis.
        self._recorder.write(mark_non_finite(record), step=self._earlier + self._step)

    # --- Restarts and rollbacks ---

    def _resume(self, names: Sequence[str], step: int | None, epoch: int | None) -> int:
        """Open the metrics file, continuing any earlier start, and return the current step."""
        summary = self.folder / SUMMARY
        is_complete = False
        with suppress(OSError, ValueError, TypeError), without_waiting():
            retry(summary.stat, summary)  # `exists` would hide the errors to retry.
            is_complete = True
            self._former_summary = parse_object(summary.read_bytes())
        past = self._look_back(names, step, epoch, is_complete, is_first=True)
        step = past.step
        if past.own_step is not None:
            self._step = past.own_step
        if is_complete:
            # A finished run that is restored may repeat its only report.
            is_repeated = bool(clock.restores and past.stored and step >= past.stored.steps[-1])
            if past.stored is not None and past.last is None and not is_repeated:
                raise OptionError(
                    f"{self.folder} holds a completed run, but this one starts from the "
                    "beginning; pass a different --run-dir"
                )
            with suppress(OSError), without_waiting():  # The end of this start replaces it anyway.
                retry(summary.unlink, summary)
        if epoch is None:
            self._epoch = past.epoch
        self._drop(past)
        # This start may not report these metrics again.
        self._latest |= {name: x for name, x in past.latest.items() if name not in _NOT_METRICS}
        if past.last is not None:
            # A replacement for rank 0 was already running during part of the recorded time.
            since = self._begin if self._is_start else time.monotonic()
            seconds = past.last.get("seconds")
            self._begin = since - (seconds if is_number(seconds) else 0.0)
        self._epoch_begin = step
        if self._is_start:
            record_start(self.folder, self.ranks)
        self.trackers.start()  # The first record may come many steps later.
        return step

    def _go_back(self, names: Sequence[str], step: int, epoch: int | None) -> None:
        """Handle a drop in the step count, which is either a new epoch or a rollback."""
        at_end = self._steps is None or self._step + self._stride >= self._steps
        if epoch is None and at_end and step <= self._epoch_begin:
            if self._epoch is None:
                log.info(
                    "report(step=%d) after step %d: assuming a new epoch. Count steps across "
                    "epochs to get a time estimate for the full run; a script that resumes must "
                    "do so, or pass epoch=",
                    *(step, self._step),
                )
            self._epoch, self._epoch_begin, self._before = (self._epoch or 1) + 1, step, None
            self._begin_epoch(step)
            return
        past = self._look_back(names, step, epoch)
        if epoch is None and past.stored is not None:
            self._epoch = past.epoch
        self._drop(past)
        self._before = None

    def _begin_epoch(self, step: int) -> None:
        """Start an epoch at ``step``, and add the steps so far to those of earlier epochs."""
        self._earlier = steps_over_epochs([self._earlier + self._step, step])[-1] - step

    def _look_back(
        self,
        names: Sequence[str],
        step: int | None,
        epoch: int | None,
        is_complete: bool = False,
        is_first: bool = False,
    ) -> "_Past":
        """Read what precedes a report. A file that cannot be read only causes a warning."""
        try:
            return _find_past(self._recorder.read(), names, step, epoch, is_complete, is_first)
        except DataError as error:
            log.warning("%s; the records of repeated steps stay in it", error)
            return _Past(None, 1 if step is None else step)

    def _drop(self, past: "_Past") -> None:
        """Rewind the metrics file to the records that precede a report."""
        if past.stored is None:
            return
        self._earlier = past.earlier_steps
        if dropped := len(past.stored) - past.preceding - len(past.same_step):
            log.info("dropping %d records of repeated steps", dropped)
        self._recorder.keep(past.stored, past.preceding, past.same_step)

    # --- Shutdown ---

    def close(self, complete: bool) -> None:
        """Close the files, and write the summary if the run is complete."""
        self._progress.close()
        if not self._has_resumed:
            return
        if self._unwritten is not None:
            self._write(tuple(self._unwritten), self._unwritten, at_once=True)
        self._recorder.close_metrics()
        if self._position is not None:
            self._position.finish(0, self._step)
        if complete:
            if reason := describe_divergence(self.folder):
                log.warning("the run has diverged: %s", reason)
            facts = {
                "job": self._script,
                "steps": self._earlier + self._step,
                "world_size": self.ranks,
                "versions": versions(),
            }
            summary = make_summary(facts, time.monotonic() - self._begin, "steps", self._speed())
            former = self._former_summary
            if former.get("steps") == summary["steps"]:  # This start has trained nothing.
                summary |= {key: former[key] for key in summary.keys() & former.keys()}
            summary |= _rename(_numbers(self._latest), summary)
            try:
                self._recorder.write_summary(summary)
            except DataError as error:
                log.warning("%s", error)
        self._recorder.close(complete)  # Last, because a tracker may wait for its server.


def _rename(values: Mapping[str, Any], reserved: Collection[str]) -> dict[str, Any]:
    """Rename the metrics that would overwrite, or be overwritten by, one of our own keys."""
    return {RENAMED + name if name in reserved else name: value for name, value in values.items()}


def _numbers(values: Mapping[str, Any]) -> dict[str, float | None]:
    """Convert metrics to Python numbers, keeping NaN and infinities.

    Raises:
        OptionError: A value is not a number.
    """
    found = {}
    for name, value in values.items():
        number = to_json(value, f"{name} of report()")
        if number is None and value is not None:
            number = float(non_finite({name: value}).get(name, "nan"))
        if number is not None and not isinstance(number, int | float):
            raise OptionError(
                f"report({name}={value!r}): expected a number or a single-element tensor"
            )
        found[name] = number
    return found


class _Past(NamedTuple):
    """What the metrics file holds before a report."""

    stored: StoredRecords | None
    """All records, or None if they cannot be read."""
    step: int
    """The report's step."""
    own_step: int | None = None
    """Its training step, if its metrics have their own count."""
    preceding: int = 0
    """The number of records at the start of the file that precede it."""
    same_step: Sequence[Record] = ()
    """The later records that precede it too, because they hold other metrics of its step."""
    last: Record | None = None
    latest: Record = MappingProxyType({})
    """The last value of each key."""
    epoch: int | None = None
    """Its epoch, if it names none."""
    earlier_steps: int = 0
    """The steps of earlier epochs, if the script restarts its count in each."""


def _find_past(
    stored: StoredRecords,
    names: Sequence[str],
    step: int | None,
    epoch: int | None,
    is_complete: bool,
    is_first: bool,
) -> _Past:
    """Find the records that precede a report. ``is_first`` says that it begins this start."""
    if step is None:
        step = int(stored.steps[-1]) + 1 if len(stored) else 1
    own_step = _step_of_own_count(stored, names, step) if is_first and epoch is None else None
    position = step if own_step is None else own_step
    count, numbers = _keep_before(stored, names, position, epoch, is_complete)
    while numbers and numbers[0] == count:  # These need not be written again.
        count = numbers.pop(0) + 1
    if not count and not numbers:
        return _Past(stored, step, own_step)
    same_step = [stored[number] for number in numbers]
    last = same_step[-1] if same_step else stored[count - 1]
    latest = stored.latest(count) if is_first else {}
    for record in same_step:
        latest |= record
    steps = stored.steps[:count]
    begins_count = not same_step and steps[-1] > position
    epoch = (stored[len(stored) - 1] if begins_count else last).get("epoch")
    # Only the steps around a drop of the count add to the steps of earlier epochs.
    drops = np.flatnonzero(steps[:-1] > steps[1:])
    turns = [int(steps[number]) for drop in drops for number in (drop, drop + 1)]
    earlier = steps_over_epochs([*turns, *map(int, steps[-1:]), position])[-1] - position
    return _Past(stored, step, own_step, count, same_step, last, latest, epoch, earlier)


def _step_of_own_count(stored: StoredRecords, names: Sequence[str], count: int) -> int | None:
    """Return the training step for a report of metrics with their own count, or else None."""
    if stored.has_one_count:
        return None
    found = None
    for record, step in zip(stored, map(int, stored.steps), strict=True):
        own = record.get("step")
        if is_number(own) and own != step and record.keys() - _NOT_METRICS == set(names):
            if own >= count:
                return step
            found = int(stored.steps[-1])
    return found


def _keep_before(
    records: StoredRecords,
    names: Sequence[str],
    step: int,
    epoch: int | None,
    is_complete: bool,
) -> tuple[int, list[int]]:
    """Return how many records precede a report, and the later ones of other metrics at its step.

    Args:
        records: All records, oldest first.
        names: The metrics that are being reported.
        step: The step at which they are reported.
        epoch: The epoch of that step. Without it, the step belongs to the latest count of steps.
        is_complete: Whether the run has ended, so that later reports of this step may not recur.
    """
    same_step: list[int] = []
    steps = records.steps
    for number in range(len(records), 0, -1):
        record = records[number - 1]
        known = record.get("epoch", 0 if epoch == 0 else 1)
        if epoch is not None and known != epoch:
            is_older = not is_number(known) or known < epoch
        else:
            ends_count = number < len(steps) and steps[number - 1] > steps[number]
            is_older = steps[number - 1] < step or (epoch is None and ends_count)
        if is_older:
            return number, same_step[::-1]
        if steps[number - 1] == step and epoch in (None, known):
            if not set(names) <= record.keys():
                same_step.append(number - 1)
            elif names and not is_complete:
                same_step.clear()
    return 0, same_step[::-1]


def _count(name: str, value: Any) -> int:
    try:
        number = operator.index(value)
    except TypeError:
        number = -1
    if number < 0:
        raise OptionError(f"report({name}={value!r}): expected an integer, 0 or more")
    return number
