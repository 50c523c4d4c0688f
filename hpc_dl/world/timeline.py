"""A timeline of all ranks with Horovod's API, which rank 0 writes as one Chrome trace file."""

import logging
import os
import time
import zlib
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.cluster.launcher_env import TIMELINE, node_name
from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array, FaultTolerant
from hpc_dl.comm.small_collectives import max_over_ranks, sum_over_ranks
from hpc_dl.core.step_clock import EventLog, clock
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.observe import trace_file
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.group import Group
from hpc_dl.world.state import World, current

log = logging.getLogger("hpc_dl")

#: A value of ``HOROVOD_TIMELINE`` that leaves starting the timeline to the script.
DYNAMIC = "DYNAMIC"
MARK_CYCLES = "HOROVOD_TIMELINE_MARK_CYCLES"
#: The event budget of all ranks together, about 500 MB, which is the most that viewers can open.
MOST_EVENTS = 4_000_000
FEWEST_PER_RANK = 1000
#: Sorts last among the calls in ``World.unfinished``.
_UNFINISHED = "~timeline"


def start_timeline(file_path: str | os.PathLike[str], mark_cycles: bool = False) -> None:
    """Start recording a timeline of all ranks. Collective: every rank must call it.

    Args:
        file_path: Output file, for ui.perfetto.dev or chrome://tracing. Rank 0 writes it when the
            timeline is stopped or the script exits.
        mark_cycles: Also mark the start of each step and, with Horovod, of each cycle.

    Raises:
        OptionError: The file is not writable, or a timeline is already running. Raised on all
            ranks.
        UnsupportedError: The job is elastic, or the ranks are threads.
        NotInitializedError: ``init`` has not been called.
    """
    world = current()
    if (
        world.group.is_elastic
        or isinstance(world.comm, FaultTolerant)
        or world.comm.name == "threads"
    ):
        raise UnsupportedError(
            f"start_timeline() over {world.comm.name!r}: a timeline needs ranks that are "
            "processes and stay until it ends; start this job without --elastic and --servers"
        )
    if _UNFINISHED in world.unfinished:
        raise OptionError("start_timeline(): one is being recorded; call stop_timeline() first")
    Timeline(world, Path(os.path.abspath(file_path)), mark_cycles)


def stop_timeline() -> None:
    """Stop the timeline, if any, and write its file. Collective: every rank must call it.

    Raises:
        NotInitializedError: ``init`` has not been called.
    """
    stop = current().unfinished.pop(_UNFINISHED, None)
    if stop is not None:
        stop()


def start_as_in_environment(environ: Mapping[str, str] = os.environ) -> None:
    """Start the timeline requested by ``HOROVOD_TIMELINE``, if any. Collective."""
    path = environ.get(TIMELINE, "")
    if path in ("", DYNAMIC):
        return
    marks = environ.get(MARK_CYCLES, "") not in ("", "0")
    try:
        start_timeline(path, marks)
    except UnsupportedError as error:
        if current().comm.rank == 0:
            log.warning("%s=%s has no effect: %s", TIMELINE, path, error)


class Timeline:
    """The events of all ranks, from ``start_timeline`` to ``stop_timeline``."""

    def __init__(self, world: World, path: Path, mark_cycles: bool):
        """Start recording. Collective: every rank must call it.

        Raises:
            OptionError: The file is not writable. Raised on all ranks.
        """
        self._group = world.group
        self._path = path
        problem = "" if world.comm.rank else _problem(path)
        problems = np.array([bool(problem)], np.int64)
        comm = world.comm
        if self._run("start", partial(sum_over_ranks, comm, problems)).any():
            raise OptionError(
                problem or f"start_timeline({str(path)!r}): rank 0 cannot write this file"
            )
        self._start = self._run("start", partial(measure_offset, comm))
        self._began, self._began_time = time.perf_counter(), time.time()
        self._horovod = HorovodTimeline.start(comm, path, mark_cycles)
        most = max(FEWEST_PER_RANK, MOST_EVENTS // comm.size)
        self._log = clock.events = EventLog(most, mark_cycles)
        world.unfinished[_UNFINISHED] = self.stop

    def _run(self, what: str, call: Any) -> Any:
        return self._group.run(CallSignature("timeline", what), call)

    def stop(self) -> None:
        """Stop recording, and write the file on rank 0. Collective: every rank must call it."""
        clock.events = None
        comm = self._group.comm
        end = self._run("stop", partial(measure_offset, comm))
        # Timestamps in the file are relative to the start on rank 0.
        own = (np.array([0.0 if comm.rank else self._began, end.error]) * 1e9).astype(np.int64)
        first, error = (self._run("clocks", partial(max_over_ranks, comm, own)) / 1e9).tolist()

        def to_microseconds(seconds: float) -> float:
            return (to_first_clock(seconds, self._start, end) - float(first)) * 1e6

        events = trace_file.rank_events(self._log, comm.rank, node_name(), to_microseconds)
        parts = gather_bytes(self._group, zlib.compress(trace_file.encode(events), 1))
        horovod = b"" if self._horovod is None else self._horovod.stop(self._began_time)
        if comm.rank == 0:
            begin = trace_file.encode([trace_file.started(self._began_time)])
            self._write([begin, horovod, *map(zlib.decompress, parts)], error)
        if self._log.left_out:
            log.warning(
                "the timeline lacks the last %d events of rank %d: stop it after fewer steps",
                self._log.left_out,
                comm.rank,
            )

    def _write(self, parts: list[bytes], error: float) -> None:
        """Write the file. A failure is logged and does not stop training."""
        try:
            trace_file.write(self._path, parts)
        except OSError as problem:
            log.warning("the timeline %s cannot be written: %s", self._path, problem.strerror)
            return
        log.info(
            "wrote the timeline %s: open it in ui.perfetto.dev or chrome://tracing (clocks agree "
            "within %.0f us)",
            self._path,
            error * 1e6,
        )


class HorovodTimeline:
    """Horovod's own timeline, which it writes on rank 0."""

    def __init__(self, hvd: Any, path: Path | None):
        """Store Horovod's module and the file, which is None except on rank 0."""
        self._hvd = hvd
        self._path = path

    @classmethod
    def start(cls, comm: Any, path: Path, mark_cycles: bool) -> "HorovodTimeline | None":
        """Start Horovod's timeline, if Horovod is in use and was initialized to allow that."""
        if comm.name != "horovod":
            return None
        own = path.with_name(f"{path.name}.horovod")
        begun = cls(comm.hvd, None if comm.rank else own)
        try:
            comm.hvd.start_timeline(os.fspath(own), mark_cycles)
        except ValueError:
            if comm.rank == 0:
                log.warning(
                    "the timeline will lack Horovod's own events: set %s=%s before init()",
                    TIMELINE,
                    DYNAMIC,
                )
            return None
        return begun

    def stop(self, began: float) -> bytes:
        """Stop Horovod's timeline, remove its file, and return its encoded events.

        Args:
            began: The origin of the merged timeline, as a Unix time.
        """
        self._hvd.stop_timeline()
        if self._path is None or not self._path.exists():
            return b""
        events = trace_file.encode(trace_file.horovod_events(self._path, began))
        self._path.unlink()
        return events


def gather_bytes(group: Group, data: bytes) -> list[bytes]:
    """Return every rank's data on rank 0, and an empty list on the other ranks."""
    comm, nothing = group.comm, np.empty(0, np.uint8)
    parts = [np.frombuffer(data, np.uint8), *[nothing] * (comm.size - 1)]
    call = CallSignature("timeline", "events")
    received = group.run(call, lambda: comm.alltoall(parts))
    return [part.tobytes() for part in received] if comm.rank == 0 else []


def _problem(path: Path) -> str:
    """Return the reason why a file cannot be written, or an empty string."""
    is_new = not path.exists()
    try:
        with path.open("a"):
            pass
        if is_new:
            path.unlink()  # A failed job should not leave an empty file.
        return ""
    except OSError as error:
        return (
            f"start_timeline({str(path)!r}): the file cannot be written ({error.strerror}); "
            "choose a path in an existing, writable directory"
        )


# --- clock synchronization --------------------------------------------------------------


#: Number of measurements. The fastest ones determine the bounds.
ROUNDS = 20


class ClockOffset(NamedTuple):
    """A measurement of this rank's ``time.perf_counter()`` minus rank 0's."""

    seconds: float
    error: float
    """Upper bound on the error of ``seconds``."""
    time: float
    """When the offset was measured, by this rank's clock."""


def measure_offset(comm: Communicator) -> ClockOffset:
    """Measure the offset of this rank's clock from rank 0's. Collective.

    No rank completes an all-reduce before every rank has started it. So if it starts at b on one
    rank and ends at e on another, then b <= e on a common clock, which bounds the offset from both
    sides (Cristian, "Probabilistic clock synchronization", 1989).
    """
    begins, ends = np.empty((ROUNDS, 2)), np.empty(ROUNDS)
    for number in range(ROUNDS):
        begin = time.perf_counter()
        first = _from_first_rank(comm, np.array([begin]))
        ends[number] = time.perf_counter()
        begins[number] = begin, first[0]
    ends_of_first = _from_first_rank(comm, ends)
    most = float((ends - begins[:, 1]).min())
    least = float((begins[:, 0] - ends_of_first).max())
    if comm.rank == 0:
        least = most = 0.0
    return ClockOffset((least + most) / 2, (most - least) / 2, time.perf_counter())


def _from_first_rank(comm: Communicator, row: Array) -> Array:
    """Return the ``row`` of rank 0. Unlike a broadcast, this waits for every rank."""
    return sum_over_ranks(comm, np.zeros_like(row) if comm.rank else row)


def to_first_clock(time: float, start: ClockOffset, end: ClockOffset) -> float:
    """Convert a time from this rank's clock to rank 0's.

    Clocks drift, so the offset is interpolated between two measurements.
    """
    passed = (time - start.time) / max(end.time - start.time, 1e-9)
    return time - start.seconds - passed * (end.seconds - start.seconds)
