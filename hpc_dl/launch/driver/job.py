"""Run a local job: start its ranks, forward their output and signals, and clean up its processes.

The shutdown timeouts below are for small jobs; `shutdown_scale` extends them for large ones.
"""

import contextlib
import math
import os
import signal
import stat
import subprocess
import termios
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import FrameType

from hpc_dl.cluster.launcher_env import EXPECTED_SIZE
from hpc_dl.core.processes import has_handler, send_signal
from hpc_dl.core.resources import raise_open_file_limit
from hpc_dl.errors import LaunchError
from hpc_dl.health.settings import MONITOR_TITLE
from hpc_dl.launch import processes, protocol
from hpc_dl.launch.driver.connections import RankConnections
from hpc_dl.launch.driver.job_result import JobObservations, JobResult, determine_result
from hpc_dl.launch.driver.mpirun import own_shared_memory
from hpc_dl.launch.driver.screen import LineSplitter, Screen, Terminal
from hpc_dl.launch.driver.stop_timer import Step, StopTimer
from hpc_dl.launch.protocol import ExitReport
from hpc_dl.launch.rank import keeper
from hpc_dl.stopping import shutdown

#: Signals that end the job.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: Signals that are only forwarded to the ranks.
FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT)
#: The signals that all ranks get as their job is ended.
_STEP_SIGNALS = {
    Step.TIME_LIMIT: signal.SIGQUIT,
    Step.TERMINATE: signal.SIGTERM,
    Step.KILL: signal.SIGKILL,
}

#: The number of attempts to start mpirun, which fails if a killed mpirun with the same PID left
#: files behind.
START_ATTEMPTS = 3

#: Seconds for ranks to exit after a stop signal, unless they handle SIGTERM.
STOP_TIMEOUT = 10.0
#: Seconds for mpirun to abort the job once it can see a failure, before the launcher does it.
FAILURE_TIMEOUT = 2.0
#: Seconds for ranks to print their stacks at the time limit, and then to exit.
TRACEBACK_TIMEOUT = 1.0
TERMINATE_TIMEOUT = 2.0
#: Seconds that mpirun may outlive its finished ranks. On a busy machine, Open MPI 5.0 can miss a
#: rank's exit and then wait forever.
MPIRUN_TIMEOUT = 10.0
#: Seconds for which the output of the ranks' children is still shown after a job has succeeded.
CHILDREN_TIMEOUT = 1.0
#: Seconds for which the launcher keeps killing the processes that a job has left behind.
KILL_TIMEOUT = 2.0
#: The launcher holds three descriptors per rank, and the soft limit is often 1,024 or less.
_RANKS_WITHIN_FILE_LIMIT = 64
#: Seconds for which a partial line from rank 0 delays the lines of other ranks.
_LINE_TIMEOUT = 0.3
_POLL_INTERVAL = 0.1
#: The interval once mpirun has closed its output. It is about to exit, which causes no event.
_EXIT_POLL_INTERVAL = 0.005
#: Enough reads to empty a terminal's buffer. A child of rank 0 might refill it forever.
_TERMINAL_READS = 256


def never_hung() -> bool:
    """Stand in for the hang check of a job that has none."""
    return False


@dataclass(frozen=True)
class Job:
    """The command that starts a job's ranks, and the job's limits.

    Args:
        command: The program that starts all ranks, with its arguments.
        environment: The program's environment.
        size: The number of ranks that it starts.
        timeout: The time limit in seconds, or None for no limit.
        grace: Seconds for ranks to save after SIGINT, SIGTERM or SIGHUP. It applies if they handle
            SIGTERM, as a Checkpointer does.
        may_lose_ranks: Whether the job survives killed ranks. The exit code of ``command`` then
            determines whether it succeeded.
    """

    command: Sequence[str]
    environment: Mapping[str, str]
    size: int
    timeout: float | None = None
    grace: float = 600.0
    may_lose_ranks: bool = False
    is_elastic: bool = False
    """Whether ``command`` also decides which failures are fatal, and may start new ranks."""
    is_hung: Callable[[], bool] = never_hung
    """Returns whether the monitor has killed the ranks. Those in blocked I/O do not exit then."""
    has_keepers: bool = False
    """Whether ranks run under `hpc_dl.launch.rank.keeper`, which hides failures from mpirun."""

    def start_timer(self, screen: Screen, traceback_delay: float, kill_delay: float) -> StopTimer:
        """Return the timer of the job's end, whose time limit counts from now.

        Raises:
            OptionError: ``HPC_DL_SHUTDOWN_TIMEOUT`` has an invalid value.
        """

        def say(text: str) -> None:
            screen.write_line(protocol.MESSAGE_PREFIX + text.encode(), error=True)

        timeout = shutdown.timeout(self.environment)
        timer = StopTimer(self.size, timeout, traceback_delay, kill_delay, say)
        if self.timeout is not None:
            timer.schedule(Step.TIME_LIMIT, time.monotonic() + self.timeout)
        return timer


def shutdown_scale(size: int) -> float:
    """Return the factor on the shutdown timeouts of a job with ``size`` ranks.

    >>> [shutdown_scale(size) for size in (2, 16, 64, 512, 8192)]
    [1.0, 1.0, 3.0, 6.0, 10.0]
    """
    return max(1.0, math.log2(size) - 3)


def show_message(
    line: bytes, screen: Screen, take_report: Callable[[int], ExitReport | None]
) -> bool:
    """Show a line from the rank starter if it is meant for the user, and return whether it was.

    Args:
        line: A line printed by the program that starts the ranks.
        screen: The destination.
        take_report: Removes and returns a rank's exit report, so that a non-fatal failure can be
            shown immediately.
    """
    if line.startswith(protocol.IGNORED_PREFIX):
        rank = int(line.removeprefix(protocol.IGNORED_PREFIX))
        report = take_report(rank)
        for text in (report.traceback or report.summary).splitlines() if report else ():
            screen.write_line(text.encode(errors="replace"), rank, error=True)
        return True
    if line.startswith(protocol.MESSAGE_PREFIX):
        screen.write_line(line, error=True)
        return True
    return False


def run_job(job: Job, screen: Screen, terminal: Terminal | None) -> JobResult:
    """Run a job on this machine until it ends.

    Args:
        job: The job to run.
        screen: The destination of its output.
        terminal: The pseudo-terminal for rank 0, if stdout is a terminal.

    Raises:
        LaunchError: The command could not be started.
    """
    return until_started(partial(_run_once, job, screen, terminal))


def until_started(run: Callable[[], JobResult]) -> JobResult:
    """Run a job, and retry if mpirun fails to start because of stale files for its PID."""
    for _ in range(START_ATTEMPTS):
        result = run()
        if not result.needs_another_pid:
            break
    return result


@contextlib.contextmanager
def started_launcher(
    command: Sequence[str], environment: Mapping[str, str], stdin: int | None, stderr: int
) -> Iterator["subprocess.Popen[bytes]"]:
    """Start mpirun or its equivalent with stdout as a pipe, and kill it when the block is left.

    Raises:
        LaunchError: The command could not be started.
    """
    try:
        mpirun = subprocess.Popen(
            list(command),
            env=dict(environment),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=stderr,
            # Ctrl-C then reaches only the launcher, which forwards it to the ranks.
            start_new_session=True,
            preexec_fn=partial(processes.die_with_parent, os.getpid()),
        )
    except OSError as error:
        raise LaunchError(f"could not start `{command[0]}`: {error}") from error
    try:
        yield mpirun
    finally:
        if mpirun.poll() is None:
            mpirun.kill()
            mpirun.wait()
        for stream in filter(None, (mpirun.stdout, mpirun.stderr)):
            stream.close()


def _run_once(job: Job, screen: Screen, terminal: Terminal | None) -> JobResult:
    if job.size > _RANKS_WITHIN_FILE_LIMIT:
        raise_open_file_limit()
    connections = RankConnections(screen)
    has_finished = False
    try:
        run = _JobRun(job, screen, connections, terminal)
        result = run.run()
        has_finished = run.has_finished
        return result
    finally:
        try:
            if not has_finished:
                processes.kill_remaining(connections.path, KILL_TIMEOUT * shutdown_scale(job.size))
        finally:
            connections.close()


class _JobRun:
    """A running job, whose ranks the launcher signals directly."""

    def __init__(
        self, job: Job, screen: Screen, connections: RankConnections, terminal: Terminal | None
    ) -> None:
        self._job = job
        self._scale = shutdown_scale(job.size)
        self._screen = screen
        self._connections = connections
        self._terminal = terminal
        self._mpirun_output, self._mpirun_lines = b"", LineSplitter()
        self._mpirun_output_closed = False
        #: The next time to print the lines that a partial line from rank 0 is delaying.
        self._show_lines_at = 0.0
        #: The time at which all ranks had exited successfully.
        self._finished_at = math.inf
        self._timer = job.start_timer(
            screen, TRACEBACK_TIMEOUT * self._scale, TERMINATE_TIMEOUT * self._scale
        )
        self._are_keepers_released = False
        #: Whether all ranks ran to their end. Their children then keep running, as under torchrun.
        self.has_finished = False

    def run(self) -> JobResult:
        environment = {
            **self._job.environment,
            protocol.SOCKET: self._connections.path,
            EXPECTED_SIZE: str(self._job.size),
        }
        if self._terminal is not None:
            environment[protocol.TERMINAL] = self._terminal.path
        if (path := _find_stdin()) is not None:
            environment[protocol.STDIN] = path
        if self._screen.merged:
            environment[protocol.MERGED] = "1"
        stdin = subprocess.DEVNULL if protocol.STDIN in environment else None
        with (
            _collected_signals() as signals,
            _restored_terminal(),
            own_shared_memory(environment),
            started_launcher(self._job.command, environment, stdin, subprocess.STDOUT) as mpirun,
        ):
            code = self._supervise(mpirun, signals)
        return determine_result(
            JobObservations(
                self._job.size,
                dict(self._connections.exit_reports),
                frozenset(self._connections.pids),
                code,
                self._mpirun_output.decode(errors="replace"),
                tuple(self._connections.lost),
                Step.TERMINATE in self._timer.taken and not self._is_interrupted(),
                self._timer.stop_signal,
                self._job.timeout if Step.TIME_LIMIT in self._timer.taken else None,
                self._job.may_lose_ranks,
                self._job.is_elastic,
                crash=self._timer.crash,
            )
        )

    def _supervise(self, mpirun: "subprocess.Popen[bytes]", signals: deque[int]) -> int:
        """Forward output and signals until the job ends, and return mpirun's exit code."""
        assert mpirun.stdout is not None
        pipe = mpirun.stdout.fileno()
        os.set_blocking(pipe, False)
        self._connections.watch(pipe, partial(self._read_mpirun_output, pipe))
        if self._terminal is not None:
            self._connections.watch(self._terminal.master, self._draw, output=True)
        while (code := mpirun.poll()) is None:
            self._poll()
            now = time.monotonic()
            while signals:
                self._handle_signal(signals.popleft(), mpirun, now)
            self._advance_timer(mpirun, now)
            if self._outlives_ranks(now):
                mpirun.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    mpirun.wait(TERMINATE_TIMEOUT * self._scale)
                code = 0
                break
        limit = time.monotonic() + CHILDREN_TIMEOUT
        while code == 0 and self._connections.open and not signals and time.monotonic() < limit:
            self._poll()
        was_ended = signals or self._is_interrupted() or Step.TERMINATE in self._timer.taken
        self.has_finished = not (
            code
            or was_ended
            or self._job.may_lose_ranks
            or any(one.code or one.resumable for one in self._connections.exit_reports.values())
        )
        self._drain(pipe)
        return code

    def _drain(self, pipe: int) -> None:
        """Forward the rest of the output, including that in mpirun's ``pipe``."""
        has_children = False
        if self.has_finished:  # A child may still be copying or uploading the model.
            has_children = processes.kill_named(self._connections.path, MONITOR_TITLE)
        else:
            processes.kill_remaining(self._connections.path, KILL_TIMEOUT * self._scale)
        self._connections.drain(processes.discard_output if has_children else None)
        while self._read_mpirun_output(pipe):
            pass
        for _ in range(_TERMINAL_READS):
            if not self._draw():
                break
        if has_children and self._terminal is not None:
            processes.discard_output(self._terminal.master)
        self._screen.show_held_lines()

    def _outlives_ranks(self, now: float) -> bool:
        """Return whether mpirun has been stuck for too long after all ranks exited successfully."""
        reports = self._connections.exit_reports.values()
        if (
            self._job.may_lose_ranks
            or len(reports) < self._job.size
            or any(report.code for report in reports)
            or self._connections.connected_pids
        ):
            return False
        self._finished_at = min(self._finished_at, now)
        return now > self._finished_at + MPIRUN_TIMEOUT * self._scale

    def _poll(self) -> None:
        self._connections.poll(
            _EXIT_POLL_INTERVAL if self._mpirun_output_closed else _POLL_INTERVAL
        )
        if self._job.may_lose_ranks and self._terminal is not None and 0 in self._connections.lost:
            # The job continues without rank 0, which owned the terminal.
            while self._draw():
                pass
            self._connections.unwatch(self._terminal.master)
            self._screen.restore_terminal()
            self._terminal = None
        now = time.monotonic()
        if now > self._show_lines_at:
            self._screen.show_held_lines()
            self._show_lines_at = now + _LINE_TIMEOUT

    def _draw(self) -> bool:
        """Forward rank 0's terminal output, and return whether there was any."""
        data = b"" if self._terminal is None else self._terminal.read()
        self._screen.draw(data)
        return bool(data)

    def _read_mpirun_output(self, pipe: int) -> bool:
        """Buffer mpirun's own output, which is shown only if it explains a failure."""
        try:
            data = os.read(pipe, 1 << 16)
        except BlockingIOError:
            return False
        if self._job.is_elastic:
            lines = self._mpirun_lines.feed(data) if data else self._mpirun_lines.close()
            take = self._connections.take_report
            kept = [line + b"\n" for line in lines if not show_message(line, self._screen, take)]
            self._mpirun_output = (self._mpirun_output + b"".join(kept))[-(1 << 16) :]
        else:
            self._mpirun_output = (self._mpirun_output + data)[-(1 << 16) :]
        if not data and not self._mpirun_output_closed:
            self._connections.unwatch(pipe)
            self._mpirun_output_closed = True
        return bool(data)

    def _advance_timer(self, mpirun: "subprocess.Popen[bytes]", now: float) -> None:
        """Tell the timer of failures, and send the signals that are due."""
        timer = self._timer
        connections = self._connections
        if self._job.has_keepers:
            timer.observe_exits(now, connections.exit_reports, connections.statuses)
        for step in timer.due_steps(now):
            if step in _STEP_SIGNALS:
                connections.accept_pending()
                send_signal(connections.connected_pids, _STEP_SIGNALS[step])
                if step is not Step.TIME_LIMIT:
                    send_signal([mpirun.pid], _STEP_SIGNALS[step])
        if Step.TERMINATE_PEERS in timer.taken:  # On every pass, because ranks may still connect.
            self._end_peers(kill=Step.KILL_PEERS in timer.taken)
        if self._has_failed_rank() or self._job.is_hung():
            timeout = FAILURE_TIMEOUT if timer.stop_signal is None else STOP_TIMEOUT
            timer.schedule(Step.TERMINATE, now + timeout * self._scale)

    def _end_peers(self, kill: bool) -> None:
        """End the ranks once one has failed, and then let mpirun see the failure."""
        connections = self._connections
        if kill:
            send_signal(connections.connected_pids, signal.SIGKILL)
        elif not self._is_interrupted():  # Otherwise they have had a signal.
            send_signal(connections.keeper_pids, keeper.PEER_FAILED)
        if kill or not connections.connected_pids:
            connections.release_keepers()
            self._are_keepers_released = True

    def _is_interrupted(self) -> bool:
        return self._timer.stop_signal is not None or Step.TIME_LIMIT in self._timer.taken

    def _has_failed_rank(self) -> bool:
        """Return whether a rank has failed, so that mpirun is expected to end the job."""
        if self._job.is_elastic:
            return False
        lost = bool(self._connections.lost) and not self._job.may_lose_ranks
        if self._job.has_keepers:
            return lost or self._are_keepers_released
        return lost or any(report.code for report in self._connections.exit_reports.values())

    def _handle_signal(self, number: int, mpirun: "subprocess.Popen[bytes]", now: float) -> None:
        self._connections.accept_pending()
        ranks = self._connections.connected_pids
        if number in FORWARDED_SIGNALS:
            # The controller of an elastic job must know which signals may terminate its ranks.
            through_starter = self._job.is_elastic and number != signal.SIGQUIT
            send_signal([mpirun.pid] if through_starter else ranks, number)
            return
        if self._timer.stop_signal is not None:  # A second signal kills the job.
            self._timer.schedule(Step.KILL, now)
            return
        self._timer.stop_signal = number
        # Ranks that have not connected yet can only be reached through mpirun.
        complete = len(self._connections.pids) == self._job.size and not self._job.is_elastic
        send_signal(ranks if complete else [mpirun.pid], number)
        if self._timer.is_ending:  # A shutdown that is in progress is not extended.
            return
        timeout = STOP_TIMEOUT * self._scale
        if any(has_handler(rank, signal.SIGTERM) for rank in ranks):
            timeout = self._job.grace
            name = signal.Signals(number).name
            text = (
                f"hpc-dl launch: {name}: ranks may save for {timeout:g} s; a second signal kills "
                "them"
            )
            self._screen.write_line(text.encode(), error=True)
        self._timer.schedule(Step.TERMINATE, now + timeout)


def _find_stdin() -> str | None:
    """Return the path from which rank 0 reads its input, or None if mpirun has to forward it.

    Open MPI 5 can lose the end of the input, for which the script would then wait forever.
    """
    path = f"/proc/{os.getpid()}/fd/0"
    try:
        mode = os.fstat(0).st_mode
    except OSError:
        return os.devnull
    if stat.S_ISCHR(mode):  # A background job would take the input that is meant for the shell.
        return path if _owns_terminal() else os.devnull
    is_at_start = stat.S_ISFIFO(mode) or (stat.S_ISREG(mode) and not os.lseek(0, 0, os.SEEK_CUR))
    return path if is_at_start and os.access(path, os.R_OK) else None


def _owns_terminal() -> bool:
    """Return whether stdin is a terminal on which this process runs in the foreground."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


@contextlib.contextmanager
def _restored_terminal() -> Iterator[None]:
    """Restore the terminal's modes afterwards. A rank that is killed in pdb leaves the echo off."""
    modes = termios.tcgetattr(0) if _owns_terminal() else None
    try:
        yield
    finally:
        if modes is not None and _owns_terminal():
            with contextlib.suppress(termios.error):
                termios.tcsetattr(0, termios.TCSANOW, modes)


@contextlib.contextmanager
def _collected_signals() -> Iterator[deque[int]]:
    """Queue incoming signals instead of acting on them.

    Ignored signals stay ignored, because nohup starts its command with SIGHUP ignored.
    """
    received: deque[int] = deque()

    def collect(number: int, _frame: FrameType | None) -> None:
        received.append(number)

    before = {
        number: signal.signal(number, collect)
        for number in (*STOP_SIGNALS, *FORWARDED_SIGNALS)
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
