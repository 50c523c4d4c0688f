"""Stall detection: report slow collectives, and abort the job if a missing rank has exited.

Under ``hpc-dl launch`` and ``submit``, ``hpc_dl.health`` diagnoses hangs instead, from the counters
here. The warnings remain for other launchers, such as torchrun.
"""

import contextlib
import itertools
import logging
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from hpc_dl.comm.abort import end_job
from hpc_dl.core.step_clock import clock
from hpc_dl.core.text import list_ranks
from hpc_dl.health import probe
from hpc_dl.health.instrumentation import observed

log = logging.getLogger("hpc_dl.comm")

#: A collective is reported after this many seconds, and again each time its wait has doubled.
WARN_SECONDS = 60.0
#: The kind of call in which ranks wait for the script's own work, however long that takes.
UNLIMITED_CALL = "rank_zero_first"

CAUSES = (
    "Usual causes: a collective inside `if rank() == 0`, ranks with different numbers of "
    "batches (call join()), a rank that blocks elsewhere before it has synchronized its "
    "asynchronous calls, or a rank that hangs"
)

REMEDY = (
    "Give all ranks equally many batches (hvd.DataLoader in PyTorch, hpc_dl.data.ShardedSampler, "
    "or steps_per_epoch of model.fit()), or let those that have no more call join()"
)

_creation_order = itertools.count()


class _DeviceCall(NamedTuple):
    """A collective that has returned on the host, and may still be running on the device."""

    number: int
    name: str
    description: str
    is_running: Callable[[], bool]


class StallWatchdog:
    """Monitors a communicator's current collective from a background thread."""

    def __init__(self, name: str, rank: int, size: int):
        self.warn_seconds = 0.0 if probe.is_active else WARN_SECONDS
        self.abort_seconds = 0.0
        self.abort_reason = "stall abort"
        self.unlimited_calls: tuple[str, ...] = ()
        """The calls in which a rank may wait without a warning or an abort, such as ``join``."""
        self.arrivals: ArrivalCounters | None = None
        """Counters of this node's ranks, if the communicator shares memory with them."""
        self.has_remote_ranks = False
        """Whether some ranks are on other nodes."""
        self.neighbours: RingNeighbours | None = None
        """Detects exited ranks on other nodes, if the communicator supports messages."""
        self.agreeing_on: Any = None
        """The call being compared, if the current collective is an agreement."""
        self.on_missing_ranks: Callable[[str], object] = _report_and_end
        """Called with a report if this rank is waiting for a rank that has exited."""
        self._checks: list[Callable[[float], str]] = []
        self._name = name
        self.rank = rank
        self.size = size
        self._current: tuple[str, Any] | None = None
        self._on_device: deque[_DeviceCall] = deque()
        self._calls, self._created = 0, next(_creation_order)
        self._begun = 0.0
        """Start time of the current collective while a timeline is being recorded, and otherwise 0.
        """
        self._closing, self._process = threading.Event(), os.getpid()
        self._thread: threading.Thread | None = None
        _open_watchdogs.add(self)
        observed.current_collective = current_call

    def begin(self, name: str, x: Any) -> None:
        """Start monitoring the collective ``name`` on ``x``."""
        observed.collectives += 1
        self._calls += 1
        if self._thread is None:
            self._start()
        if self.arrivals is not None:
            self.arrivals.increment()
        self._current = (name, x)
        self._begun = 0.0 if clock.events is None else time.perf_counter()

    def end(self) -> None:
        """Mark the current collective as complete."""
        events, is_call = clock.events, self._current is not None and self.agreeing_on is None
        if events is not None and self._begun and is_call:
            events.add(self.describe_call(), self._begun)
        self._current = None

    def continue_on_device(self, is_running: Callable[[], bool]) -> None:
        """Keep monitoring the current collective after ``end``, for a library without timeouts."""
        while self._on_device and not self._on_device[0].is_running():
            self._on_device.popleft()
        name = "a collective" if self._current is None else self._current[0]
        self._on_device.append(_DeviceCall(self._calls, name, self.describe_call(), is_running))

    def wait_for_device(self) -> None:
        """Block until the calls of ``continue_on_device`` have completed."""
        while os.getpid() == self._process and self._oldest_on_device() is not None:
            time.sleep(1e-3)

    def _oldest_on_device(self) -> _DeviceCall | None:
        return next((call for call in self._on_device.copy() if call.is_running()), None)

    def add_check(self, check: Callable[[float], str]) -> None:
        """Call ``check`` regularly, and end the job if it returns a report.

        It receives the seconds that the current collective has taken, or 0 outside of one.
        """
        self._checks.append(check)
        if self._thread is None:
            self._start()

    def close(self) -> None:
        """Stop the thread, and notify the other ranks that this one has left."""
        if os.getpid() != self._process:  # in a forked child
            return
        self._closing.set()
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        if self.arrivals is not None and self.arrivals.leave() and self.neighbours is not None:
            self.neighbours.announce_leave(self.arrivals.entered())

    def describe_call(self) -> str:
        """Describe the collective that this rank is in, or the call that the ranks compare."""
        if self.agreeing_on is not None:
            return str(self.agreeing_on.describe())
        if self._current is None:
            return "a collective"
        name, x = self._current
        return f"{name}{tuple(getattr(x, 'shape', ()))} {getattr(x, 'dtype', '')}"

    def _start(self) -> None:
        self._closing.clear()
        if self.arrivals is not None:
            self.arrivals.rejoin()
        # A weak reference lets the thread exit when a communicator is dropped without being closed.
        observed = (weakref.ref(self), self._closing)
        self._thread = threading.Thread(target=_observe, args=observed, daemon=True)
        self._thread.start()

    def _check(self, last: "_Observation") -> None:
        """Warn or abort if the collective of the last observation is still running."""
        on_device = self._oldest_on_device()
        # Not `_current` itself, which would keep a tensor in device memory until the next check.
        current = None
        if on_device is not None:
            current = on_device.number
        elif self._current is not None:
            current = self._calls
        now = time.monotonic()
        if current is None or current != last.call:
            last.call, last.since, last.next_warning = current, now, self.warn_seconds
        waited = now - last.since
        for check in self._checks:
            if report := check(waited):
                _report_and_end(report)
        if not waited:
            return
        if ranks := self._missing_ranks(waited):
            self.on_missing_ranks(missing_ranks_message(ranks, self.rank, self.describe_call()))
        if getattr(self.agreeing_on, "what", "") in (UNLIMITED_CALL, *self.unlimited_calls):
            return
        if self.warn_seconds > 0 and last.next_warning <= waited:
            last.next_warning = 2 * waited
            log.warning("%s", self._report(waited))
        if 0 < self.abort_seconds <= waited:
            report = self._report(waited)
            log.error("%s; ending the job after %.0f s (%s)", report, waited, self.abort_reason)
            end_job(1)

    def _interval(self) -> float:
        limits = [s for s in (self.warn_seconds, self.abort_seconds) if s > 0]
        return min(1.0, *(s / 8 for s in limits)) if limits else 1.0

    def _missing_ranks(self, waited: float) -> str:
        """Name the awaited ranks that have exited, as in "ranks 1, 2"; empty if none has.

        The first waiting rank of a node reports immediately, and each further one a second later.
        """
        if self.arrivals is None:
            return ""
        ranks = self.arrivals.left()
        if ranks and waited < self.arrivals.waiting_before():
            return ""
        if not ranks and self.neighbours is not None:
            previous = self.neighbours.has_left(self.arrivals.entered())
            ranks = [] if previous is None else [previous]
        return list_ranks(ranks) if ranks else ""

    def _report(self, waited: float) -> str:
        call = self._oldest_on_device()
        # A call that has not returned on the host may still be waiting for a rank.
        if call is not None and (self._current is None or call.number < self._calls):
            return (
                f"rank {self.rank} of {self.size} has waited {waited:.0f} s in {call.description} "
                f"over {self._name!r}: all ranks have called it, but the GPU has not completed it. "
                "Usual causes: a failed network link, or a GPU that hangs"
            )
        late = self._late_ranks()
        verb = "has" if late.startswith("rank ") else "have"
        return (
            f"rank {self.rank} of {self.size} has waited {waited:.0f} s in {self.describe_call()} "
            f"over {self._name!r}: {late} {verb} not called it. {CAUSES}"
        )

    def _late_ranks(self) -> str:
        late = self.arrivals.late() if self.arrivals is not None else []
        if late:
            return list_ranks(late) + (
                " of this node (and perhaps others)" if self.has_remote_ranks else ""
            )
        if self.arrivals is not None and self.arrivals.several and self.has_remote_ranks:
            return "all ranks of this node are there, but some on other nodes"
        return "other ranks"


#: The watchdogs of all open communicators in this process.
_open_watchdogs: "weakref.WeakSet[StallWatchdog]" = weakref.WeakSet()


def current_call() -> tuple[str, str] | None:
    """Return the name and number of the collective that this process is in, and its arguments."""
    # Another thread may be creating a communicator.
    with contextlib.suppress(RuntimeError):
        # The oldest communicator comes first, because it may delegate to newer ones.
        for watchdog in sorted(_open_watchdogs, key=lambda watchdog: watchdog._created):
            if (on_device := watchdog._oldest_on_device()) is not None:
                return f"{on_device.name} #{on_device.number}", ""
            if (current := watchdog._current) is not None:
                call = watchdog.agreeing_on
                name = current[0] if call is None else call.what
                # The shapes of a gather or an all-to-all differ between the ranks.
                arguments = "" if call is None else call.describe()
                return f"{name} #{watchdog._calls}", arguments
    return None


def leave_all() -> None:
    """Notify the peers in every communicator that this process makes no more collective calls."""
    for watchdog in list(_open_watchdogs):
        watchdog.close()


class _Observation:
    """The last observed collective's number, when it was first seen, and the next warning."""

    call: int | None = None
    since = next_warning = 0.0


def _observe(watched: "weakref.ref[StallWatchdog]", closing: threading.Event) -> None:
    """Poll the current collective, so that collectives never have to read the clock themselves."""
    last, watchdog = _Observation(), watched()
    while watchdog is not None:
        interval = watchdog._interval()
        del watchdog  # Do not keep the communicator alive while sleeping.
        if closing.wait(interval):
            return
        watchdog = watched()
        if watchdog is not None:
            watchdog._check(last)


def missing_ranks_message(ranks: str, rank: int, call: str) -> str:
    """Return the error message for a rank that is waiting for ranks that have exited."""
    return (
        f"{ranks} ended the program or called shutdown(), while rank {rank} waits in {call}. "
        f"{REMEDY}"
    )


def _report_and_end(report: str) -> None:
    log.error("%s", report)
    end_job(1)


class ArrivalCounters:
    """Shared-memory counters of the collectives that each rank of a node has entered.

    A rank that has left stores the bitwise complement of its count, which is negative.
    """

    def __init__(self, counters: Sequence[memoryview], ranks: Sequence[int], own: int):
        """Wrap one int64 counter for each of ``ranks``; ``own`` is the index of this rank."""
        self._counters = counters
        self._ranks = ranks
        self._own, self._rank = counters[own], ranks[own]
        self.several = len(ranks) > 1
        """Whether the node has other ranks, too."""

    def increment(self) -> None:
        """Count a collective that this rank enters."""
        self._own[0] += 1

    def entered(self) -> int:
        """Return the number of collectives that this rank has entered."""
        return _entered(self._own)

    def leave(self) -> bool:
        """Mark this rank as having left. Return False if it was already marked."""
        present = self._own[0] >= 0
        self._own[0] = ~self.entered()
        return bool(present)

    def rejoin(self) -> None:
        """Undo ``leave``."""
        self._own[0] = self.entered()

    def late(self) -> list[int]:
        """Return the ranks that have not entered the collective that this rank is in."""
        pairs = zip(self._ranks, self._counters, strict=True)
        return [rank for rank, counter in pairs if _entered(counter) < self.entered()]

    def left(self) -> list[int]:
        """Return the late ranks that have left."""
        pairs = zip(self._ranks, self._counters, strict=True)
        left = {rank for rank, counter in pairs if counter[0] < 0}
        return [rank for rank in self.late() if rank in left]

    def waiting_before(self) -> int:
        """Return the number of lower ranks that have also entered this collective."""
        late = self.late()
        return sum(rank not in late for rank in self._ranks[: self._ranks.index(self._rank)])


def _entered(counter: memoryview) -> int:
    return int(counter[0] if counter[0] >= 0 else ~counter[0])


class RingNeighbours(Protocol):
    """Exit notifications along a ring of all ranks.

    If some ranks are waiting and others have left, at least one waiting rank directly follows one
    that has left.
    """

    def announce_leave(self, entered: int) -> None:
        """Notify the next rank that this one is leaving after ``entered`` collectives."""

    def has_left(self, entered: int) -> int | None:
        """Return the previous rank if it left after fewer than ``entered`` collectives."""
