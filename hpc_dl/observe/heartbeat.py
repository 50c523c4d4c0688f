"""Heartbeat and progress files, through which other processes monitor a running job.

Each rank writes a `Heartbeat` for ``hpc-dl top``, and rank 0 writes the `RunPosition` for ``hpc-dl
status``.
"""

import contextlib
import json
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.files import replace_file
from hpc_dl.core.step_clock import REPORT
from hpc_dl.core.step_clock import clock as step_clock
from hpc_dl.observe.metrics import to_json
from hpc_dl.observe.step_times import record_into
from hpc_dl.observe.write_queue import write_queue

#: The heartbeat interval in seconds, and the world size above which it grows proportionally.
INTERVAL = 1.0
RANKS_PER_SECOND = 16
#: A run has ended once all ranks have missed this many heartbeats.
ENDED_INTERVALS = 60
#: The maximum number of heartbeat files to read per refresh or liveness check.
MAX_READS = 64
Details = Callable[[], Mapping[str, Any]]
#: The file that holds the `RunPosition`.
POSITION = "position.json"
#: Seconds between updates of that file.
POSITION_INTERVAL = 5.0


def no_details() -> dict[str, float]:
    """Stand in for the `Details` of a loop that knows none."""
    return {}


class Heartbeat(NamedTuple):
    """The latest status of one rank."""

    rank: int
    host: str
    steps: int
    images_per_second: float
    """This rank's throughput since its previous heartbeat."""
    waiting: float | None
    """The fraction of that time spent waiting for other ranks."""
    staleness: int | None
    """The number of updates to the shared model that the rank's last gradient had missed."""
    time: float
    """The Unix time of the heartbeat."""
    counted: str = "images"
    """The unit that ``images_per_second`` counts, such as tokens."""


def heartbeat_interval(size: int) -> float:
    """Return the seconds between a rank's heartbeats in a job of ``size`` ranks."""
    return INTERVAL * max(1.0, size / RANKS_PER_SECOND)


def missed_heartbeats(beats: list[Heartbeat], now: float, count: int) -> list[bool]:
    """Return for each rank whether it has missed ``count`` heartbeats."""
    limit = _max_age(len(beats), count)
    return [now - beat.time > limit for beat in beats]


def _max_age(size: int, count: int) -> float:
    """Return the seconds after which one of ``size`` ranks has missed ``count`` heartbeats.

    The allowance for long steps stops growing at 256 ranks, or a dead rank would go unnoticed for
    hours.
    """
    interval = heartbeat_interval(size)
    return min(count * interval, 2 * interval + (count - 2) * heartbeat_interval(256))


class HeartbeatWriter:
    """Writes the heartbeats of one rank, and removes its file at the end."""

    def __init__(self, folder: Path, rank: int, size: int, counted: str = "images"):
        """Set up this rank's heartbeats. Rank 0 removes stale files from a larger, killed job.

        Args:
            folder: The run directory.
            rank: This rank.
            size: The world size.
            counted: The unit of the throughput.
        """
        self._folder, self._host, self._counted = folder, socket.gethostname(), counted
        self._steps = self._images = 0
        self.follow_ranks(rank, size)
        self._next = 0.0
        self._previous = (0, time.monotonic(), 0.0)  # images, time, seconds waited

    def follow_ranks(self, rank: int, size: int) -> None:
        """Update this rank's number and the world size after a membership change."""
        self._path, self._rank, self._size = self._folder / _file_name(rank), rank, size
        record_into(self._folder, size)
        step_clock.run_folder = self._folder
        if rank == 0:
            self._run(partial(self._remove_beyond, size))

    def _run(self, write: Callable[[], None], key: Path | None = None) -> None:
        """Make a write at once; see `QueuedHeartbeatWriter`."""
        write()

    def _remove_beyond(self, size: int) -> None:
        with contextlib.suppress(OSError):
            for path in self._folder.glob(_file_name("*")):
                if _rank_of(path) >= size:
                    path.unlink(missing_ok=True)

    def step(self, images: int, details: Details, done: int | None = None) -> None:
        """Count a step, and write a heartbeat if one is due.

        Args:
            images: The number of samples in the step, over all ranks.
            details: Returns the cumulative ``wait_seconds`` and the ``staleness``, if they are
                known.
            done: The number of completed steps. Defaults to the previous number plus one.
        """
        before, self._steps = self._steps, self._steps + 1 if done is None else done
        if step_clock.on_step is not None and self._steps > before:
            step_clock.on_step(REPORT, self._steps - before)
        self._images += images
        now = time.monotonic()
        if now < self._next:
            return
        interval = heartbeat_interval(self._size)
        if not self._next and self._size > RANKS_PER_SECOND:
            # Stagger the ranks, which would otherwise all write in the same step.
            interval = max(INTERVAL, interval * (self._rank + 1) / self._size)
        self._next = now + interval
        known = details()
        waited = known.get("wait_seconds")
        images, since, waited_before = self._previous
        elapsed = max(now - since, 1e-9)
        beat = Heartbeat(
            self._rank,
            self._host,
            self._steps,
            (self._images - images) / self._size / elapsed,
            None if waited is None else min(1.0, (waited - waited_before) / elapsed),
            known.get("staleness"),
            time.time(),
            self._counted,
        )
        self._previous = self._images, now, waited or 0.0
        self._run(partial(self._write_beat, self._path, to_json(beat._asdict())), self._path)

    def _write_beat(self, path: Path, beat: Mapping[str, Any]) -> None:
        if os.path.isdir(self._folder):  # `Path.is_dir` raises on file system errors.
            _write(path, beat)
        else:  # Rank 0 may not have created it yet, so try again after the next step.
            self._next = 0.0

    def close(self) -> None:
        """Remove this rank's heartbeat file."""
        with contextlib.suppress(OSError):
            self._path.unlink()


class QueuedHeartbeatWriter(HeartbeatWriter):
    """A `HeartbeatWriter` that waits for the file system only in `close`."""

    def _run(self, write: Callable[[], None], key: Path | None = None) -> None:
        write_queue.submit(write, key)

    def close(self) -> None:
        """Remove this rank's heartbeat file, once no pending write can bring it back."""
        write_queue.flush()
        super().close()


def read_heartbeats(folder: Path) -> list[Heartbeat]:
    """Return the latest heartbeat of every running rank, in rank order."""
    return sorted(filter(None, map(_read, folder.glob(_file_name("*")))))


def last_heartbeat(folder: Path) -> tuple[float | None, bool]:
    """Return the time of a run's latest heartbeat, if any, and whether the run is still alive.

    Only a sample of the ranks is read in a large job.
    """
    paths = sorted(folder.glob(_file_name("*")), key=_rank_of)
    sample = paths[:: max(1, -(-len(paths) // MAX_READS))]
    latest = max((beat.time for beat in map(_read, sample) if beat is not None), default=None)
    limit = _max_age(len(paths), ENDED_INTERVALS)
    return latest, latest is not None and time.time() - latest <= limit


class HeartbeatReader:
    """Follows the heartbeats of a run without rereading every file each time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._beats: dict[Path, Heartbeat] = {}
        self._unread: list[Path] = []

    def read(self) -> list[Heartbeat]:
        """Return the heartbeats by rank, after reading new files and ``MAX_READS`` of the others.

        Called once a second, this rereads files faster than the ranks replace them.
        """
        known = dict(self._beats)
        if not self._unread:
            self._list()
            self._unread = [path for path in self._beats if path in known]
        batch, self._unread = self._unread[:MAX_READS], self._unread[MAX_READS:]
        beats = {path: beat for path in batch if (beat := _read(path)) is not None}
        self._beats |= beats
        if len(beats) < len(batch):  # Ranks have ended.
            self._list()
        return sorted(self._beats.values())

    def _list(self) -> None:
        """Forget the files that are gone, and read the new ones."""
        paths = self._folder.glob(_file_name("*"))
        found = {path: self._beats.get(path) or _read(path) for path in paths}
        self._beats = {path: beat for path, beat in found.items() if beat is not None}


def _read(path: Path) -> Heartbeat | None:
    try:
        return Heartbeat(**json.loads(path.read_text()))
    except (OSError, ValueError, TypeError):  # The rank has ended, or its node lost the content.
        return None


def _file_name(rank: int | str) -> str:
    return f".rank-{rank}.json"


def _rank_of(path: Path) -> int:
    return int(path.stem.rpartition("-")[2])


def _write(path: Path, values: Mapping[str, Any]) -> None:
    """Replace a file atomically. Errors such as a full disk are ignored, so training continues."""
    with contextlib.suppress(OSError):
        replace_file(path, [json.dumps(values).encode()], durable=False)


class RunPosition(NamedTuple):
    """A snapshot of a run's progress.

    Args:
        step: The number of completed steps, over all epochs.
        steps: The total number of steps.
        rate: Steps/s since the latest start.
        time: The Unix time of the snapshot.
        speed: Steps/s over the second half of this start's training time, excluding evaluation, if
            known.
        samples: The mean global batch size over the same period, if known.
        waiting: The fraction of that period in which rank 0 waited for other ranks, if known.
        counted: The unit of ``samples``.
    """

    step: int
    steps: int
    rate: float
    time: float
    speed: float | None = None
    samples: float | None = None
    waiting: float | None = None
    counted: str = "images"

    def left(self, now: float) -> float | None:
        """Return the estimated remaining seconds, or None if the rate is not known yet."""
        if self.rate <= 0:
            return None
        return max(0.0, (self.steps - self.step) / self.rate - (now - self.time))


class _Mark(NamedTuple):
    """The cumulative counters of a run at one point in time."""

    seconds: float
    """The training time so far."""
    steps: int
    samples: int
    waited: float | None


class RunPositionWriter:
    """Writes a run's `RunPosition` every few seconds, in the background."""

    def __init__(
        self,
        folder: Path,
        epochs: int,
        steps: int,
        clock: Callable[[], float] = time.perf_counter,
        counted: str = "images",
    ) -> None:
        """Set up for a run of ``epochs`` epochs of ``steps`` steps each.

        Args:
            clock: Returns the training time in seconds, excluding evaluation.
            counted: The unit of the samples.
        """
        self._path, self._epochs, self._steps = folder / POSITION, epochs, steps
        self._clock = clock
        self._counted = counted
        self._first: tuple[int, float] | None = None
        self._next = 0.0
        self._samples = 0
        self._marks = deque[_Mark]()
        self._begun = 0.0
        """The training time at the end of the first step, which compiles and allocates."""

    def step(self, epoch: int, step: int, samples: int = 0, details: Details = no_details) -> None:
        """Record that ``epoch`` full epochs and ``step`` further steps are complete.

        Args:
            samples: The number of samples in this step, over all ranks.
            details: See `HeartbeatWriter.step`.
        """
        self._samples += samples
        done, all_steps = epoch * self._steps + step, self._epochs * self._steps
        now = time.time()
        if self._first is None:  # Exclude the first step, which compiles, from the rate.
            self._first, self._begun = (done, now), self._clock()
        if now < self._next and done < all_steps:
            return
        self._next = now + POSITION_INTERVAL
        first, begun = self._first
        rate = (done - first) / (now - begun) if now > begun else 0.0
        waited = details().get("wait_seconds")
        self._marks.append(_Mark(self._clock(), done, self._samples, waited))
        position = RunPosition(done, all_steps, rate, now, *self._recent(), self._counted)
        write_queue.submit(partial(_write, self._path, position._asdict()), self._path)

    def finish(self, epoch: int, step: int) -> None:
        """Write the last position, also of a run that ends early."""
        if self._marks and self._marks[-1].steps != epoch * self._steps + step:
            self._next = 0.0
            self.step(epoch, step)
        write_queue.flush()

    def _recent(self) -> tuple[float | None, float | None, float | None]:
        """Return the steps/s, batch size and waiting fraction over the second half of the run."""
        end = self._marks[-1]
        while len(self._marks) > 2 and self._marks[1].seconds <= (self._begun + end.seconds) / 2:
            self._marks.popleft()
        since = self._marks[0]
        seconds, steps = end.seconds - since.seconds, end.steps - since.steps
        if seconds <= 0 or steps <= 0:
            return None, None, None
        waited = None
        if end.waited is not None and since.waited is not None:
            waited = min(1.0, (end.waited - since.waited) / seconds)
        return steps / seconds, (end.samples - since.samples) / steps or None, waited


def read_run_position(folder: Path) -> RunPosition | None:
    """Return the latest `RunPosition` in a run directory, or None if there is none."""
    try:
        return RunPosition(**json.loads((folder / POSITION).read_text()))
    except (OSError, ValueError, TypeError):
        return None
