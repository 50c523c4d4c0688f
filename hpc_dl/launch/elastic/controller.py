"""Keep an elastic job at its size: replace lost ranks, and use the slots that there are."""

import json
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hpc_dl.comm.tcp.roster import CONNECTION_BROKEN, Roster
from hpc_dl.core.size_limits import MAX_ELASTIC_RANKS, limits_are_ignored
from hpc_dl.launch import protocol
from hpc_dl.launch.elastic.discovery import HostSource
from hpc_dl.launch.elastic.size_changes import FILE, SizeChange
from hpc_dl.launch.elastic.slots import ElasticPlan, Slot, SlotPool
from hpc_dl.launch.elastic.starters import (
    JobProcesses,
    Location,
    MemberStarter,
    StartedProcess,
    site_interface,
)
from hpc_dl.launch.processes import is_stopped

#: From this exit code on, ssh and srun report a signal or a broken connection, not a failure.
SIGNAL_CODES = 128
#: Seconds that the report of a loss waits for the exit code that explains it.
_EXIT_TIMEOUT = 1.0
_POLL_INTERVAL = 0.05
#: Exit codes of ranks that end by themselves: at the end of the script, or after a save.
_FINISHED_CODES = (0, os.EX_TEMPFAIL)
#: Of ranks that were killed or evicted, or that ssh could not reach: not by what the script does.
_LOST_CODES = (-signal.SIGKILL, -signal.SIGTERM, 128 + 9, 128 + 15, 255, os.EX_UNAVAILABLE)
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: Seconds after which a job begins with the fewest ranks, while others are still to come.
_START_TIMEOUT = 30.0
#: Seconds that ranks on hosts that are gone have to end their step and leave.
_RETIRE_TIMEOUT = 60.0
#: Seconds with too few ranks until that is said, and that the rest get to save after the limit.
_LACK_TIMEOUT, _SAVE_TIMEOUT = 1.0, 60.0
#: Seconds that processes have to end by themselves after the job.
_END_TIMEOUT = 10.0
#: Seconds that the output of a rank may outlast it, where processes that it started hold it open.
_OUTPUT_TIMEOUT = 0.5
#: No more ranks are started when so many in a row have failed when they were to join; one that
#: stays for so many seconds is none of them.
_MAX_FAILURES, _STAY_SECONDS = 3, 30.0


@dataclass(frozen=True)
class _Rank:
    """A running rank, and where it runs."""

    started: StartedProcess
    slot: Slot


class ElasticSupervisor:
    """Starts the ranks of an elastic job, and others for those that are lost.

    Args:
        plan: how many.
        command: runs the script as one rank.
        starter: starts it.
        hosts: the slots of each host.
        discovery: tells them from now on; None: they stay.
    """

    def __init__(
        self,
        plan: ElasticPlan,
        command: Sequence[str],
        starter: MemberStarter,
        hosts: Mapping[str, int],
        discovery: HostSource | None = None,
    ):
        self._plan, self._starter = plan, starter
        self._job = JobProcesses(plan.start, 0, command)
        self._slots = SlotPool()
        self._slots.set_hosts(hosts)
        self._discovery = discovery
        self._signals: deque[int] = deque()
        self._running: dict[int, _Rank] = {}
        self._retired: dict[int, float] = {}
        """Ranks on hosts that are gone, and when they are killed if they have not left."""
        self._roster = Roster(
            0,
            remote=starter.everywhere,
            on_evicted=self._kill,
            is_stopped=self._is_stopped,
            most_workers=plan.start,
            begins=False,
            interface=site_interface(),
        )
        self._log = SizeLog(self._roster, report)
        self._has_begun, self._begins_at = False, float("inf")
        self._failures = 0
        """How many ranks in a row have failed when they were to join."""
        self._admitted_at: dict[int, float] = {}
        """When ranks have joined that were started later."""
        self._failed_early: dict[int, int] = {}
        """Their exit codes, by number, until others are started instead."""
        self._lacks_since: float | None = None
        """Since when there are fewer ranks than the least; None: there are enough."""
        self._warned_of_lack = False
        self._code: int | None = None
        """The exit code of the job, as far as it is known, once it is ending."""
        self._killed_at = float("inf")

    def handle_signal(self, number: int, _frame: object) -> None:
        """Queue a signal, which `wait` forwards."""
        self._signals.append(number)

    def wait(self) -> int:
        """Run the job to its end; return its exit code."""
        while self._running or self._code is None:
            now = time.monotonic()
            while self._signals:
                self._forward_signal(self._signals.popleft())
            self._collect_exits(now)
            self._check_end(now)
            if self._code is None:
                self._follow_hosts(now)
                self._start_ranks(now)
                self._begin(now)
                # Ranks that exit because another one has failed are not a change of size.
                if self._has_begun and not self._roster.end_reason:
                    self._admitted_at.update(dict.fromkeys(self._log.update(self._running), now))
                self._wait_for_least(now)
            else:
                self._kill_remaining(now)
            time.sleep(_POLL_INTERVAL)
        self._roster.close()
        return self._code

    # --- processes --------------------------------------------------------------------

    def _follow_hosts(self, now: float) -> None:
        """Use the hosts that there are now, and let the ranks on others leave."""
        hosts = self._discovery.hosts if self._discovery is not None else None
        if hosts is not None and hosts != self._slots.hosts:
            if hosts.keys() - self._slots.hosts.keys():
                self._failures = 0  # what fails elsewhere may succeed there
            for number in self._slots.set_hosts(hosts):
                self._retired[number] = float("inf")
                self._log.retired.add(number)
        for number in self._retired.keys() & self._running.keys():
            view = self._roster.view
            staying = set(view.workers) - set(view.retiring) - {number}
            if number in set(view.workers) - set(view.retiring):
                self._retired[number] = float("inf")  # It may have had to stay: others were lost.
            # The state of the training is with those that stay, not with those that wait.
            may_leave = staying and len(staying) + len(view.waiting) >= self._plan.limits.least
            if number not in self._roster.admitted or now > self._retired[number]:
                self._kill(number)
            elif self._retired[number] == float("inf") and may_leave:
                self._roster.retire(number)
                self._retired[number] = now + _RETIRE_TIMEOUT

    def _start_ranks(self, now: float) -> None:
        """Start ranks in free slots, up to the size that the job is to have."""
        least, most = self._plan.limits
        size = self._plan.start
        if self._has_begun:
            slots = len(self._slots)
            # Spare slots become those of workers where others are gone.
            size = min(max(self._plan.start, slots - self._plan.spares), slots)
            if not limits_are_ignored():
                size = min(size, MAX_ELASTIC_RANKS)
            size = max(least, min(most or sys.maxsize, size))
        recent = {n: at for n, at in self._admitted_at.items() if now < at + _STAY_SECONDS}
        if len(recent) < len(self._admitted_at):
            self._admitted_at, self._failures = recent, 0
        view, wanted = self._roster.view, size + self._plan.spares
        # Those that are to leave may do so only when others have joined.
        staying = self._retired.keys() & set(view.workers) - set(view.retiring)
        self._roster.limit_workers(size + len(staying))
        missing = wanted - len(self._running.keys() - self._retired.keys())
        if missing <= 0 or self._failures >= _MAX_FAILURES or self._roster.end_reason:
            return
        for slot in self._slots.free(now)[:missing]:
            self._forget_failures()
            number = self._roster.reserve_number()
            where = Location(slot.host, slot.local_rank, self._slots.hosts[slot.host])
            started = self._starter.start_member(self._job, self._roster, number, where)
            slot.member, slot.started_at, self._log.hosts[number] = number, now, slot.host
            self._running[number] = _Rank(started, slot)

    def _begin(self, now: float) -> None:
        """Let the ranks begin when all are there; after a while also with fewer."""
        present = self._present
        if self._has_begun or present < self._plan.limits.least:
            return
        self._begins_at = min(self._begins_at, now + _START_TIMEOUT)
        if present >= self._plan.start or now > self._begins_at:
            self._forget_failures()
            self._roster.begin()
            self._has_begun = True
            self._log.begin()
            if present < self._plan.start:
                report(f"begins with {present} of {self._plan.start} ranks; the others may join")

    @property
    def _present(self) -> int:
        """How many ranks are connected."""
        return len(self._roster.connected - self._roster.lost.keys() - self._roster.finished)

    def _collect_exits(self, now: float) -> None:
        for number, rank in list(self._running.items()):
            code = rank.started.process.poll()
            if code is not None:
                for reader in rank.started.readers:
                    reader.join(_OUTPUT_TIMEOUT)
                del self._running[number]
                self._log.exits[number] = describe_exit(code)
                self._handle_exit(number, code, rank.slot, now)

    def _handle_exit(self, number: int, code: int, slot: Slot, now: float) -> None:
        """Decide what the end of a rank means for the job."""
        roster = self._roster
        has_worked = number in roster.admitted
        failed = 0 < code < SIGNAL_CODES and code not in (os.EX_TEMPFAIL, os.EX_UNAVAILABLE)
        if self._code is not None:
            counts = has_worked or not self._has_begun
            if counts and failed and (self._code == 0 or self._code > SIGNAL_CODES):
                self._code = code
            elif counts and code in _FINISHED_CODES and self._code > SIGNAL_CODES:
                self._code = 0  # it was told to stop, and has saved
            return
        if code in _FINISHED_CODES and not self._has_begun:
            self._end(0)  # the script does without the other ranks
            return
        if failed and has_worked:
            code = os.EX_TEMPFAIL if self._has_given_up(now) else code
            self._end(code, f"rank {number} has failed with exit code {code}")
            return
        if number in self._retired:
            return
        if code == os.EX_UNAVAILABLE and roster.end_reason:
            roster.process_ended(number, self._log.exits[number])
            return  # It was told to exit, and the failed rank's exit code is still to come.
        roster.process_ended(number, self._log.exits[number])
        self._slots.release(slot, now)
        # Some end by themselves as soon as they have joined, as they cannot take over the state.
        has_stayed = now - self._admitted_at.pop(number, -_STAY_SECONDS) >= _STAY_SECONDS
        if not has_worked or (code == os.EX_UNAVAILABLE and not has_stayed):
            failed = has_worked or code not in _LOST_CODES
            self._failed_early[number] = code
            self._failures += failed
            self._check_failures(failed)

    def _check_failures(self, failed: bool) -> None:
        """Start no more ranks after several failures; end a job that cannot begin without them."""
        several = self._failures >= _MAX_FAILURES
        *_, (number, code) = self._failed_early.items()
        if self._has_begun:
            self._forget_failures()
            if several:
                report(
                    f"no more ranks are started, as {self._failures} in a row have failed when "
                    "they were to join"
                )
        elif failed and (not self._running or several):
            self._end(
                code if code >= 0 else SIGNAL_CODES - code,
                f"{self._log.name(number)} {self._log.exits[number]} before it had joined",
            )

    def _forget_failures(self) -> None:
        """Report the ranks that have failed before they had joined: the job goes on."""
        for number in self._failed_early:
            report_ignored(number)
            report(f"{self._log.name(number)} {self._log.exits[number]} before it had joined")
        self._failed_early.clear()

    # --- the end ----------------------------------------------------------------------

    def _check_end(self, now: float) -> None:
        """Start no more ranks when one has come to the end of the script, or all are lost."""
        roster, workers = self._roster, self._roster.view.workers
        # Where a rank has told the others to end, its exit code is still to come.
        is_ending = roster.end_reason and self._running.keys() & roster.admitted - roster.finished
        if self._code is not None or is_ending:
            return
        if roster.finished & roster.admitted - self._retired.keys():
            self._end(os.EX_TEMPFAIL if self._has_given_up(now) else 0)
        elif self._has_begun and not workers:
            self._end(1, roster.end_reason or "all ranks are lost")

    def _wait_for_least(self, now: float) -> None:
        """Say that there are too few ranks, and end a job in which it stays so."""
        roster, (least, _) = self._roster, self._plan.limits
        count = len(roster.view.workers) if self._has_begun else self._present
        has_slots = len(self._slots) >= least
        # A script may do much before it connects.
        starts = not self._has_begun and has_slots and not self._log.exits
        if count >= least or starts:
            self._lacks_since, self._warned_of_lack = None, False
            return
        if self._lacks_since is None:
            self._lacks_since = now
        elapsed = now - self._lacks_since
        # After the start the ranks say it.
        warns = not self._has_begun and elapsed > (_START_TIMEOUT if has_slots else _LACK_TIMEOUT)
        if warns and not self._warned_of_lack:
            self._warned_of_lack = True
            since = time.strftime("%H:%M:%S", time.localtime(time.time() - elapsed))
            report(
                f"{count} rank(s) since {since}, and the job needs {least}: waits for more, up to "
                f"{self._plan.timeout:g} s; there are slots for {len(self._slots)}"
            )
        # The ranks end by themselves, and save before, unless the script does without.
        if elapsed > self._plan.timeout + (_SAVE_TIMEOUT if self._has_begun else 0):
            self._end(os.EX_TEMPFAIL)
            roster.signal(signal.SIGTERM)
            if not self._has_begun:
                roster.end("too few ranks have come")

    def _has_given_up(self, now: float) -> bool:
        """Tell whether ranks that end now do so as there were too few for too long."""
        # Their clocks begin a little later or earlier.
        limit = max(0.0, self._plan.timeout - _LACK_TIMEOUT)
        return self._lacks_since is not None and now - self._lacks_since > limit

    def _end(self, code: int, reason: str = "") -> None:
        """Start no more ranks, and let the others end: at once if there is a reason."""
        self._code, self._killed_at = code, float("inf")
        self._log.close()
        if code == os.EX_TEMPFAIL:
            least, timeout = self._plan.limits.least, self._plan.timeout
            _write(f"there were fewer than {least} rank(s) for {timeout:g} s".encode())
        elif reason:
            self._roster.end(reason)
            _write(reason.encode())  # explains the result if no rank does

    def _kill_remaining(self, now: float) -> None:
        """Kill what is left when all that have worked have ended, or are to end and do not."""
        roster = self._roster
        working = roster.admitted - roster.finished - roster.lost.keys()
        if not self._has_begun and not roster.end_reason:
            if roster.connected:
                self._end(self._code or 1, "a rank has ended before the others had joined")
            return
        if not working or roster.end_reason:
            self._killed_at = min(self._killed_at, now + _END_TIMEOUT)
        for number in list(self._running):
            if now > self._killed_at or not (working or number in roster.admitted):
                self._kill(number)

    def _forward_signal(self, number: int) -> None:
        """Send a signal to the ranks. After one that ends them no others are started."""
        if number in _STOP_SIGNALS and self._code is None:
            self._end(SIGNAL_CODES + number, "" if self._has_begun else "it was told to stop")
        self._roster.signal(number)
        # Those that wait to join have nothing to save.
        if number in _STOP_SIGNALS or not self._has_begun:
            workers = set(self._roster.view.workers)
            for member, rank in self._running.items():
                if member not in workers:
                    rank.started.process.send_signal(number)

    def _kill(self, number: int) -> None:
        rank = self._running.get(number)  # A thread of the roster calls this, too.
        if rank is not None:
            rank.started.process.kill()

    def _is_stopped(self, number: int) -> bool:
        rank = self._running.get(number)
        return rank is not None and is_stopped(rank.started.process.pid)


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
        admitted = [number for number in workers if number not in stayed]
        reasons = [f"{self.name(n)} {self._reason(n)}" for n in before if n not in stayed]
        reasons += [f"{self.name(number)} has joined" for number in admitted]
        change = SizeChange(time.time(), len(workers), self._roster.steps, ", ".join(reasons))
        self._report(str(change))
        self._unwritten.append(change)
        return admitted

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
            with suppress(OSError), (Path(folder) / FILE).open("a") as file:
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


def report(text: str) -> None:
    """Write a line that the launcher shows at once."""
    _write(protocol.MESSAGE_PREFIX + text.encode())


def report_ignored(number: int) -> None:
    """Tell the launcher, if there is one, that a rank's failure does not end the job."""
    if protocol.SOCKET in os.environ or protocol.REMOTE in os.environ:
        _write(protocol.IGNORED_PREFIX + b"%d" % number)


def _write(line: bytes) -> None:
    with suppress(OSError):  # the launcher has ended, and the ranks may still save
        sys.stderr.buffer.write(line + b"\n")
        sys.stderr.flush()
