"""The supervisor of an elastic job: replaces lost ranks, fills free slots, logs size changes."""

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
from hpc_dl.core.json_lines import append_line
from hpc_dl.core.processes import is_stopped
from hpc_dl.core.size_limits import MAX_ELASTIC_RANKS, limits_are_ignored
from hpc_dl.core.text import plural
from hpc_dl.launch import protocol
from hpc_dl.launch.driver.monitoring import HangEvictor
from hpc_dl.launch.elastic.discovery import HostSource
from hpc_dl.launch.elastic.size_changes import FILE, SizeChange
from hpc_dl.launch.elastic.slots import ElasticPlan, HostSlot, SlotPool
from hpc_dl.launch.elastic.starters import (
    JobProcesses,
    Location,
    MemberStarter,
    StartedProcess,
    site_interface,
)
from hpc_dl.launch.restarts.ending import HUNG

#: From this exit code on, ssh and srun report a signal or a broken connection, not a failure.
SIGNAL_CODES = 128
#: Seconds to delay the report of a loss until the exit code that explains it is known.
_EXIT_TIMEOUT = 1.0
_POLL_INTERVAL = 0.05
#: Exit codes of ranks that finish normally, at the end of the script or after saving.
_FINISHED_CODES = (0, os.EX_TEMPFAIL)
#: Exit codes of ranks that were killed, evicted or unreachable by ssh: not the script's fault.
_LOST_CODES = (-signal.SIGKILL, -signal.SIGTERM, 128 + 9, 128 + 15, 255, os.EX_UNAVAILABLE)
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: Seconds after reaching the minimum size until the job starts without the remaining ranks.
_START_TIMEOUT = 30.0
#: Seconds for ranks on removed hosts to finish their step and leave.
_RETIRE_TIMEOUT = 60.0
#: Seconds below the minimum size until a warning, and seconds to save after the elastic timeout.
_LACK_TIMEOUT = 1.0
_SAVE_TIMEOUT = 60.0
#: Seconds for processes to exit on their own after the job has ended.
_END_TIMEOUT = 10.0
#: Seconds to keep reading a rank's output after it exits, if its children hold the pipe open.
_OUTPUT_TIMEOUT = 0.5
#: Stop starting ranks after this many new ones in a row have failed. A rank that survives for this
#: many seconds after its admission does not count as such a failure.
_MAX_FAILURES = 3
_STAY_SECONDS = 30.0
#: Stop starting ranks after this many hangs, each within this many steps of the previous one. The
#: script is then at fault, and every replacement would cost another timeout.
_MAX_HANGS = 3
_HANG_STEPS = 100


@dataclass(frozen=True)
class _Rank:
    """A running rank and its slot."""

    started: StartedProcess
    slot: HostSlot


class ElasticSupervisor:
    """Starts the ranks of an elastic job, and replaces those that are lost.

    Args:
        plan: The job's size limits and initial size.
        command: The command that runs the script as one rank.
        starter: Starts that command on a host.
        hosts: The number of slots on each host.
        discovery: Provides later changes of ``hosts``, or None if the hosts are fixed.
        evicts_hung: Whether to host the monitor's coordinator, and evict the ranks that it names.
    """

    def __init__(
        self,
        plan: ElasticPlan,
        command: Sequence[str],
        starter: MemberStarter,
        hosts: Mapping[str, int],
        discovery: HostSource | None = None,
        evicts_hung: bool = False,
    ):
        self._plan = plan
        self._starter = starter
        self._slots = SlotPool()
        self._slots.set_hosts(hosts)
        self._discovery = discovery
        self._signals: deque[int] = deque()
        self._running: dict[int, _Rank] = {}
        self._retired: dict[int, float] = {}
        """For each rank on a removed host, the time at which it is killed if it has not left."""
        self._roster = Roster(
            0,
            remote=starter.everywhere,
            kill_member=self._kill,
            is_stopped=self._is_stopped,
            most_workers=plan.start,
            begins=False,
            interface=site_interface(),
        )
        self._log = SizeLog(self._roster, report)
        self._has_begun, self._begins_at = False, float("inf")
        self._failures = 0
        """The number of consecutive new ranks that have failed."""
        self._admitted_at: dict[int, float] = {}
        """The admission time of each recently admitted rank."""
        self._failed_early: dict[int, int] = {}
        """The exit codes of new ranks that failed, until their replacements are started."""
        self._lacks_since: float | None = None
        """When the job fell below its minimum size, or None if it has enough ranks."""
        self._warned_of_lack = False
        self._code: int | None = None
        """The job's exit code so far, once the job is ending."""
        self._killed_at = float("inf")
        self._faulty: set[str] = set()
        """The hosts that are at fault for a hang, and are no longer used."""
        self._hangs = self._last_hang_step = 0
        self._evictor = None
        if evicts_hung:
            self._evictor = HangEvictor(self._roster, plan.start, report, self._is_waiting)
        variables = self._evictor.variables if self._evictor else {}
        self._job = JobProcesses(plan.start, 0, command, variables=variables)

    def handle_signal(self, number: int, _frame: object) -> None:
        """Queue a signal, which `wait` forwards."""
        self._signals.append(number)

    def wait(self) -> int:
        """Run the job to its end; return its exit code."""
        while self._running or self._code is None:
            now = time.monotonic()
            while self._signals:
                self._forward_signal(self._signals.popleft())
            if self._evictor is not None:
                self._handle_hangs(self._evictor)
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
        if self._evictor is not None:
            self._evictor.close()
        return self._code

    # --- processes --------------------------------------------------------------------

    def _follow_hosts(self, now: float) -> None:
        """Adopt the current host list, and retire the ranks on removed hosts."""
        hosts = self._discovery.hosts if self._discovery is not None else None
        if self._faulty:
            listed = self._slots.hosts if hosts is None else hosts
            hosts = {host: slots for host, slots in listed.items() if host not in self._faulty}
        if hosts is not None and hosts != self._slots.hosts:
            if hosts.keys() - self._slots.hosts.keys():
                self._failures = 0  # A new host may not have the same problem.
            for number in self._slots.set_hosts(hosts):
                self._retired[number] = float("inf")
                self._log.retired.add(number)
        for number in self._retired.keys() & self._running.keys():
            view = self._roster.view
            staying = set(view.workers) - set(view.retiring) - {number}
            if number in set(view.workers) - set(view.retiring):
                # Its retirement may have been canceled by a loss.
                self._retired[number] = float("inf")
            # Only the staying ranks have the training state; waiting ones do not.
            may_leave = staying and len(staying) + len(view.waiting) >= self._plan.limits.least
            if number not in self._roster.admitted or now > self._retired[number]:
                self._kill(number)
            elif self._retired[number] == float("inf") and may_leave:
                self._roster.retire(number)
                self._retired[number] = now + _RETIRE_TIMEOUT

    def _start_ranks(self, now: float) -> None:
        """Start ranks in free slots, up to the target size."""
        least, most = self._plan.limits
        size = self._plan.start
        if self._has_begun:
            slots = len(self._slots)
            # Spare slots are used for workers when other slots are gone.
            size = min(max(self._plan.start, slots - self._plan.spares), slots)
            if not limits_are_ignored():
                size = min(size, MAX_ELASTIC_RANKS)
            size = max(least, min(most or sys.maxsize, size))
        recent = {n: at for n, at in self._admitted_at.items() if now < at + _STAY_SECONDS}
        if len(recent) < len(self._admitted_at):
            self._admitted_at = recent
            self._failures = 0
        view, wanted = self._roster.view, size + self._plan.spares
        # Retiring ranks may leave only after their replacements have been admitted.
        staying = self._retired.keys() & set(view.workers) - set(view.retiring)
        self._roster.limit_workers(size + len(staying))
        missing = wanted - len(self._running.keys() - self._retired.keys())
        if missing <= 0 or self._failures >= _MAX_FAILURES or self._roster.end_reason:
            return
        if self._hangs >= _MAX_HANGS:
            return
        for slot in self._slots.free(now)[:missing]:
            self._forget_failures()
            number = self._roster.reserve_number()
            where = Location(slot.host, slot.local_rank, self._slots.hosts[slot.host])
            started = self._starter.start_member(self._job, self._roster, number, where)
            slot.member, slot.started_at, self._log.hosts[number] = number, now, slot.host
            self._running[number] = _Rank(started, slot)

    def _begin(self, now: float) -> None:
        """Start training once all ranks have connected, or with fewer after a timeout."""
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
                report(
                    f"starting with {present} of {self._plan.start} ranks; the others may be "
                    "admitted later"
                )

    @property
    def _present(self) -> int:
        """The number of connected ranks."""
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

    def _handle_exit(self, number: int, code: int, slot: HostSlot, now: float) -> None:
        """Decide how the exit of a rank affects the job."""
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
            self._end(0)  # The script never connected to the other ranks.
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
        # Some ranks exit right after admission because they cannot load the state.
        has_stayed = now - self._admitted_at.pop(number, -_STAY_SECONDS) >= _STAY_SECONDS
        if not has_worked or (code == os.EX_UNAVAILABLE and not has_stayed):
            failed = has_worked or code not in _LOST_CODES
            self._failed_early[number] = code
            self._failures += failed
            self._check_failures(failed)

    def _check_failures(self, failed: bool) -> None:
        """Stop starting ranks after repeated failures, and end a job that cannot start."""
        several = self._failures >= _MAX_FAILURES
        *_, (number, code) = self._failed_early.items()
        if self._has_begun:
            self._forget_failures()
            if several:
                report(
                    f"no more ranks will be started, because {self._failures} new ranks in a row "
                    "have failed"
                )
        elif failed and (not self._running or several):
            self._end(
                code if code >= 0 else SIGNAL_CODES - code,
                f"{self._log.name(number)} {self._log.exits[number]} before it was admitted",
            )

    def _forget_failures(self) -> None:
        """Report the ranks that failed before admission, which does not end the job."""
        for number in self._failed_early:
            report_ignored(number)
            report(f"{self._log.name(number)} {self._log.exits[number]} before it was admitted")
        self._failed_early.clear()

    # --- hangs ------------------------------------------------------------------------

    def _is_waiting(self) -> bool:
        return self._lacks_since is not None

    def _handle_hangs(self, evictor: HangEvictor) -> None:
        """Record the evictions, drop faulty hosts, and stop replacing ranks that keep hanging."""
        if self._code is None and (ended := evictor.ended) is not None:
            self._end(HUNG, f"the job hung: {ended.message}")
        while evictor.evicted:
            hang = evictor.evicted.popleft()
            hosts = {self._log.hosts.get(number, "") for number in hang.members}
            host = hosts.pop() if len(hosts) == 1 else ""
            faulty = evictor.record(hang, host, list(self._slots.hosts))
            self._faulty.update(faulty)
            if self._hangs < _MAX_HANGS and not faulty:
                is_repeat = self._roster.steps < self._last_hang_step + _HANG_STEPS
                self._hangs = self._hangs + 1 if is_repeat else 1
                self._last_hang_step = self._roster.steps
            if self._hangs < _MAX_HANGS or self._code is not None:
                continue
            reason = f"ranks have hung {_MAX_HANGS} times within a few steps"
            if len(set(self._roster.view.workers) - set(hang.members)) < self._plan.limits.least:
                self._end(HUNG, f"giving up, because {reason}")
            else:
                report(f"no more ranks will be started, because {reason}")

    # --- the end ----------------------------------------------------------------------

    def _check_end(self, now: float) -> None:
        """End the job when a rank has finished the script, or when all ranks are lost."""
        roster = self._roster
        workers = self._roster.view.workers
        # If a rank has aborted the job, its exit code is still to come.
        is_ending = roster.end_reason and self._running.keys() & (roster.admitted - roster.finished)
        if self._code is not None or is_ending:
            return
        if roster.finished & roster.admitted - self._retired.keys():
            self._end(os.EX_TEMPFAIL if self._has_given_up(now) else 0)
        elif self._has_begun and not workers:
            self._end(1, roster.end_reason or "all ranks are lost")

    def _wait_for_least(self, now: float) -> None:
        """Warn if the job is below its minimum size, and end it after the timeout."""
        roster, (least, _) = self._roster, self._plan.limits
        count = len(roster.view.workers) if self._has_begun else self._present
        has_slots = len(self._slots) >= least
        # A script may run for a long time before it connects.
        starts = not self._has_begun and has_slots and not self._log.exits
        if count >= least or starts:
            self._lacks_since = None
            self._warned_of_lack = False
            return
        if self._lacks_since is None:
            self._lacks_since = now
        elapsed = now - self._lacks_since
        # Once training has started, the ranks log this warning.
        warns = not self._has_begun and elapsed > (_START_TIMEOUT if has_slots else _LACK_TIMEOUT)
        if warns and not self._warned_of_lack:
            self._warned_of_lack = True
            since = time.strftime("%H:%M:%S", time.localtime(time.time() - elapsed))
            report(
                f"{plural(count, 'rank')} since {since}, and the job needs {least}: waiting for "
                f"more, up to {self._plan.timeout:g} s; there are slots for {len(self._slots)}"
            )
        # Normally the ranks save and exit on their own, unless the script never checks.
        if elapsed > self._plan.timeout + (_SAVE_TIMEOUT if self._has_begun else 0):
            self._end(os.EX_TEMPFAIL)
            roster.signal(signal.SIGTERM)
            if not self._has_begun:
                roster.end("too few ranks connected")

    def _has_given_up(self, now: float) -> bool:
        """Return whether ranks that exit now do so because the elastic timeout has expired."""
        # Their timers start slightly earlier or later than this one.
        limit = max(0.0, self._plan.timeout - _LACK_TIMEOUT)
        return self._lacks_since is not None and now - self._lacks_since > limit

    def _end(self, code: int, reason: str = "") -> None:
        """Stop starting ranks and let the job end. With a ``reason``, abort it immediately."""
        self._code, self._killed_at = code, float("inf")
        self._log.close()
        if code == os.EX_TEMPFAIL:
            least = self._plan.limits.least
            timeout = self._plan.timeout
            _write(f"there were fewer than {plural(least, 'rank')} for {timeout:g} s".encode())
        elif reason:
            self._roster.end(reason)
            _write(reason.encode())  # explains the result if no rank does

    def _kill_remaining(self, now: float) -> None:
        """Kill leftover processes once all workers have finished, or have ignored an abort."""
        roster = self._roster
        working = roster.admitted - roster.finished - roster.lost.keys()
        if not self._has_begun and not roster.end_reason:
            if roster.connected:
                self._end(self._code or 1, "a rank exited before the others had connected")
            return
        if not working or roster.end_reason:
            self._killed_at = min(self._killed_at, now + _END_TIMEOUT)
        for number in list(self._running):
            if now > self._killed_at or not (working or number in roster.admitted):
                self._kill(number)

    def _forward_signal(self, number: int) -> None:
        """Forward a signal to the ranks. After a stop signal, no more ranks are started."""
        if number in _STOP_SIGNALS and self._code is None:
            self._end(SIGNAL_CODES + number, "" if self._has_begun else "it was told to stop")
        self._roster.signal(number)
        # Ranks that are waiting for admission have nothing to save.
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
    """Reports each change of an elastic job's world size, and records it in the run directory.

    Args:
        roster: The job's membership service.
        report: Shows a line to the user.
    """

    def __init__(self, roster: Roster, report: Callable[[str], object]):
        self._roster = roster
        self._report = report
        self.hosts: dict[int, str] = {}
        """The host of each rank by member number, or "" for this machine."""
        self.exits: dict[int, str] = {}
        """A description of each rank's exit."""
        self.retired: set[int] = set()
        """The ranks that were asked to leave."""
        self._workers: tuple[int, ...] = ()
        """The workers at the last report."""
        self._latest: tuple[int, ...] = ()
        """The workers at the last check before the job ended."""
        self._changed_at = float("inf")
        self._unwritten: list[SizeChange] = []

    def name(self, number: int) -> str:
        """Return a rank's label for messages, with its host if that is remote."""
        host = self.hosts[number]
        return f"rank {number} ({host})" if host else f"rank {number}"

    def begin(self) -> None:
        """Record the initial world size."""
        self._workers = self._latest = self._roster.view.workers
        change = SizeChange(time.time(), len(self._workers), 0, "the job has begun")
        self._unwritten.append(change)

    def update(self, running: Container[int]) -> list[int]:
        """Report a change if there is one, and return the newly admitted ranks.

        Args:
            running: The ranks whose exit code is not known yet.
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
        """Report a final change that was still waiting for an exit code when the job ended."""
        if self._latest != self._workers:
            self._report_change()
        self._write()

    def _report_change(self) -> list[int]:
        workers = self._latest
        before = self._workers
        self._workers, self._changed_at = workers, float("inf")
        stayed = set(workers) & set(before)
        admitted = [number for number in workers if number not in stayed]
        reasons = [f"{self.name(n)} {self._reason(n)}" for n in before if n not in stayed]
        reasons += [f"{self.name(number)} was admitted" for number in admitted]
        change = SizeChange(time.time(), len(workers), self._roster.steps, ", ".join(reasons))
        self._report(str(change))
        self._unwritten.append(change)
        return admitted

    def _reason(self, number: int) -> str:
        """Return why a rank is no longer a worker."""
        if number in self.retired and number in self._roster.finished:
            return "has left because its host was removed"
        lost = self._roster.lost.get(number, "")
        if number in self.exits and lost in ("", CONNECTION_BROKEN):
            return self.exits[number]
        return f"is lost: {lost}"

    def _write(self) -> None:
        """Append new changes to the file, once a rank has reported the run directory."""
        folder = self._roster.run_folder
        if self._unwritten and folder:
            lines = "\n".join(json.dumps(change._asdict()) for change in self._unwritten)
            self._unwritten.clear()
            with suppress(OSError):
                append_line(Path(folder) / FILE, lines)


def describe_exit(code: int) -> str:
    """Describe a process's exit code in words.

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
    """Write a line that the launcher displays immediately."""
    _write(protocol.MESSAGE_PREFIX + text.encode())


def report_ignored(number: int) -> None:
    """Notify the launcher, if there is one, that a rank's failure does not end the job."""
    if protocol.SOCKET in os.environ or protocol.REMOTE in os.environ:
        _write(protocol.IGNORED_PREFIX + b"%d" % number)


def _write(line: bytes) -> None:
    with suppress(OSError):  # the launcher has ended, and the ranks may still save
        sys.stderr.buffer.write(line + b"\n")
        sys.stderr.flush()
