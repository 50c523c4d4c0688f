"""Small files in the run folder, in which a running job reports to other processes.

Each rank writes a `Heartbeat`, for ``hpc-dl top``, and rank 0 the `RunPosition`, for
``hpc-dl status``.
"""

import contextlib
import json
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.files import replace_file
from hpc_dl.observe.metrics import to_json
from hpc_dl.observe.step_times import record_into

#: Seconds between two heartbeats of a rank, for up to so many ranks; more ranks write less often.
INTERVAL, RANKS_PER_SECOND = 1.0, 16
#: A run has ended once all ranks have missed this many heartbeats.
ENDED_INTERVALS = 60
#: The most heartbeat files that are read at a time to follow a run, or to see whether it is alive.
MAX_READS = 64
Details = Callable[[], Mapping[str, Any]]
#: Name of the file with the position of the run.
POSITION = "position.json"
#: Seconds between two updates of that file.
POSITION_INTERVAL = 5.0


class Heartbeat(NamedTuple):
    """The latest report of a rank."""

    rank: int
    host: str
    steps: int
    images_per_second: float
    """Since the previous heartbeat, on this rank."""
    waiting: float | None
    """The part of that time in which it waited for other ranks."""
    staleness: int | None
    """Updates of the common model that its last gradient had not seen."""
    time: float
    """Seconds since 1970."""
    counted: str = "images"
    """What ``images_per_second`` counts."""


def heartbeat_interval(size: int) -> float:
    """Return the seconds between two heartbeats of one of ``size`` ranks."""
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
        """Prepare to write into the folder of a run, in which ``size`` ranks train.

        Args:
            folder: that of the run.
            rank, size: this rank, and the number of ranks.
            counted: what the speed is given in.

        Files of more ranks are left from an earlier start that was killed, and are removed.
        """
        self._folder, self._host, self._counted = folder, socket.gethostname(), counted
        self._steps = self._images = 0
        self.follow_ranks(rank, size)
        self._next = 0.0
        self._previous = (0, time.monotonic(), 0.0)  # images, time, seconds waited

    def follow_ranks(self, rank: int, size: int) -> None:
        """Write as this rank, of so many, from now on."""
        self._path, self._rank, self._size = self._folder / _file_name(rank), rank, size
        record_into(self._folder, size)
        with contextlib.suppress(OSError):
            for path in self._folder.glob(_file_name("*")) if rank == 0 else ():
                if _rank_of(path) >= size:
                    path.unlink(missing_ok=True)

    def step(self, images: int, details: Details, done: int | None = None) -> None:
        """Count a step, and write a heartbeat if it is time.

        Args:
            images: in the step, over all ranks.
            details: returns ``wait_seconds`` so far and ``staleness``, where they are known.
            done: how many steps are complete; None: one more than before.
        """
        self._steps = self._steps + 1 if done is None else done
        self._images += images
        now = time.monotonic()
        # Rank 0 may have yet to make the folder. `Path.is_dir` raises if the file system fails.
        if now < self._next or not os.path.isdir(self._folder):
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
        _write(self._path, to_json(beat._asdict()))

    def close(self) -> None:
        """Remove the file."""
        with contextlib.suppress(OSError):
            self._path.unlink()


def read_heartbeats(folder: Path) -> list[Heartbeat]:
    """Return the latest heartbeat of each rank that trains, by rank."""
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
    except FileNotFoundError:  # The rank has just ended.
        return None


def _file_name(rank: int | str) -> str:
    return f".rank-{rank}.json"


def _rank_of(path: Path) -> int:
    return int(path.stem.rpartition("-")[2])


def _write(path: Path, values: Mapping[str, Any]) -> None:
    """Replace a file; training continues if that fails, as on a full disk."""
    with contextlib.suppress(OSError):
        replace_file(path, [json.dumps(values).encode()], durable=False)


class RunPosition(NamedTuple):
    """How far a run was at some time.

    Args:
        step: steps that are complete, over all epochs.
        steps: steps of the whole run.
        rate: steps a second since the run, or its last start, began.
        time: when this was so, in seconds since 1970.
        speed: steps a second in the later half of the training time of this start, without
            evaluations; None: not known yet.
        samples: those of a step, over all ranks, in the same time; None: not known.
        waiting: the part of that time in which rank 0 waited for others; None: not known.
        counted: what ``samples`` counts.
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
        """Return the seconds until training ends; None: the rate is not known yet."""
        if self.rate <= 0:
            return None
        return max(0.0, (self.steps - self.step) / self.rate - (now - self.time))


class _Mark(NamedTuple):
    """What was complete at some time."""

    seconds: float
    """Of training."""
    steps: int
    samples: int
    waited: float | None


class RunPositionWriter:
    """Writes the position of a run, every few seconds."""

    def __init__(
        self,
        folder: Path,
        epochs: int,
        steps: int,
        clock: Callable[[], float] = time.perf_counter,
        counted: str = "images",
    ) -> None:
        """Prepare for a run of ``epochs`` epochs of ``steps`` steps.

        Args:
            clock: returns the seconds of training, without those of evaluations.
            counted: what the samples are.
        """
        self._path, self._epochs, self._steps = folder / POSITION, epochs, steps
        self._clock, self._counted = clock, counted
        self._first: tuple[int, float] | None = None
        self._next = 0.0
        self._samples = 0
        self._marks = deque[_Mark]()
        self._begun = 0.0
        """Seconds of training when the first step was complete, which compiles and allocates."""

    def step(self, epoch: int, step: int, samples: int = 0, details: Details = dict) -> None:
        """Report that ``epoch`` whole epochs and ``step`` steps are complete.

        Args:
            samples: in this step, over all ranks.
            details: as for ``HeartbeatWriter.step``.
        """
        self._samples += samples
        done, all_steps = epoch * self._steps + step, self._epochs * self._steps
        now = time.time()
        if self._first is None:  # the rate leaves out the first step of a start, which compiles
            self._first, self._begun = (done, now), self._clock()
        if now < self._next and done < all_steps:
            return
        self._next = now + POSITION_INTERVAL
        first, begun = self._first
        rate = (done - first) / (now - begun) if now > begun else 0.0
        waited = details().get("wait_seconds")
        self._marks.append(_Mark(self._clock(), done, self._samples, waited))
        position = RunPosition(done, all_steps, rate, now, *self._recent(), self._counted)
        _write(self._path, position._asdict())

    def _recent(self) -> tuple[float | None, float | None, float | None]:
        """Return the speed, the samples of a step and the part of waiting of the later half."""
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
    """Return the latest position of the run in this folder; None: there is none."""
    try:
        return RunPosition(**json.loads((folder / POSITION).read_text()))
    except (OSError, ValueError, TypeError):
        return None
