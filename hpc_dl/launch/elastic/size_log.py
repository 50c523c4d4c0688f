"""Report how many ranks an elastic job has: when that changes, and why."""

import contextlib
import json
import signal
import time
from collections.abc import Callable, Container
from pathlib import Path

from hpc_dl.comm.tcp.roster import CONNECTION_BROKEN, Roster
from hpc_dl.launch.elastic.size_changes import FILE, SizeChange

#: From this exit code on, ssh and srun report a signal or a broken connection, not a failure.
SIGNAL_CODES = 128
#: Seconds that the report of a loss waits for the exit code that explains it.
_EXIT_TIMEOUT = 1.0


class SizeLog:
    """Follows the workers of a roster, and reports each change of their number.

    Args:
        roster: of the job.
        report: shows a line to the user.
    """

    def __init__(self, roster: Roster, report: Callable[[str], object]):
        self._roster, self._report = roster, report
        self.hosts: dict[int, str] = {}
        """Where each rank runs or ran, by number; "": on this machine."""
        self.exits: dict[int, str] = {}
        """How ranks have ended."""
        self.retired: set[int] = set()
        """Those that were told to leave."""
        self._workers: tuple[int, ...] = ()
        """Those that were there at the last report."""
        self._latest: tuple[int, ...] = ()
        """Those that were there at the last look, before the job ended."""
        self._changed_at = float("inf")
        self._unwritten: list[SizeChange] = []

    def name(self, number: int) -> str:
        """Return the number of a rank, with its host if it has a name."""
        host = self.hosts[number]
        return f"rank {number} ({host})" if host else f"rank {number}"

    def begin(self) -> None:
        """Record the ranks that begin."""
        self._workers = self._latest = self._roster.view.workers
        change = SizeChange(time.time(), len(self._workers), 0, "the job has begun")
        self._unwritten.append(change)

    def update(self, running: Container[int]) -> list[int]:
        """Report a change, if there is one; return the ranks that have joined.

        Args:
            running: the ranks whose exit code is not known yet.
        """
        self._write()
        workers, now = self._roster.view.workers, time.monotonic()
        lost = set(self._workers) - set(workers)
        if self._roster.finished & lost - self.retired:
            return []  # the job ends
        self._latest = workers
        if workers == self._workers:
            return []
        self._changed_at = min(self._changed_at, now)
        if any(number in running for number in lost) and now < self._changed_at + _EXIT_TIMEOUT:
            return []
        return self._report_change()

    def close(self) -> None:
        """Report the last change, if that was still to be explained when the job ended."""
        if self._latest != self._workers:
            self._report_change()
        self._write()

    def _report_change(self) -> list[int]:
        workers, before = self._latest, self._workers
        self._workers, self._changed_at = workers, float("inf")
        stayed = set(workers) & set(before)
        joined = [number for number in workers if number not in stayed]
        reasons = [f"{self.name(n)} {self._reason(n)}" for n in before if n not in stayed]
        reasons += [f"{self.name(number)} has joined" for number in joined]
        change = SizeChange(time.time(), len(workers), self._roster.steps, ", ".join(reasons))
        self._report(str(change))
        self._unwritten.append(change)
        return joined

    def _reason(self, number: int) -> str:
        """Return why a rank works no more."""
        if number in self.retired and number in self._roster.finished:
            return "has left, as its host is gone"
        lost = self._roster.lost.get(number, "")
        if number in self.exits and lost in ("", CONNECTION_BROKEN):
            return self.exits[number]
        return f"is lost: {lost}"

    def _write(self) -> None:
        """Add new changes to the file, once a rank has told where the folder of the run is."""
        folder = self._roster.run_folder
        if self._unwritten and folder:
            lines = [json.dumps(change._asdict()) + "\n" for change in self._unwritten]
            self._unwritten.clear()
            with contextlib.suppress(OSError), (Path(folder) / FILE).open("a") as file:
                file.writelines(lines)


def describe_exit(code: int) -> str:
    """Return how a process has ended.

    >>> describe_exit(-9), describe_exit(3)
    ('was killed by signal 9 (SIGKILL)', 'ended with exit code 3')
    """
    if code == 255:
        return "was cut off, or ssh could not reach its host"
    number = -code if code < 0 else code - SIGNAL_CODES
    try:
        return f"was killed by signal {number} ({signal.Signals(number).name})"
    except ValueError:
        return f"ended with exit code {code}"
