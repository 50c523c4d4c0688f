"""Run a job on remote hosts, through an mpirun or srun that labels and forwards the ranks' output.

Remote ranks cannot connect to the launcher's Unix socket. They write their exit report to stderr
instead, on a line that starts with `protocol.REPORT_PREFIX`.
"""

import os
import re
import selectors
import shlex
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES, split_hosts
from hpc_dl.cluster.launcher_env import EXPECTED_SIZE
from hpc_dl.errors import OptionError
from hpc_dl.launch import protocol
from hpc_dl.launch.driver.hostfile import assign_ranks, read_host_list
from hpc_dl.launch.driver.job import (
    Job,
    show_message,
    shutdown_scale,
    started_launcher,
    until_started,
)
from hpc_dl.launch.driver.job_result import JobObservations, JobResult, determine_result
from hpc_dl.launch.driver.mpirun import Mpirun
from hpc_dl.launch.driver.screen import LONGEST_LINE, Screen, visible_part
from hpc_dl.launch.driver.stop_timer import Step, StopTimer
from hpc_dl.launch.protocol import ExitReport
from hpc_dl.launch.rank import keeper
from hpc_dl.launch.restarts.diagnosis import SOCKET_CLOSED
from hpc_dl.stopping import shutdown


@dataclass(frozen=True)
class Dialect:
    """How a launcher labels its ranks' output, and how it is told to end them.

    Args:
        name: The launcher's name in messages.
        tag: The label. Its only group is the rank.
        line_limit: The length of the pieces into which it cuts long lines, if it does.
        terminate: The signals that make it end the ranks.
        failure: Its message about a failed rank, with the groups ``rank`` and ``cause``.
    """

    name: str
    tag: re.Pattern[bytes]
    line_limit: int | None = None
    terminate: tuple[int, ...] = (signal.SIGTERM,)
    failure: re.Pattern[str] | None = None


#: Open MPI before and since version 5. Its tags name the job, rank and stream. MPICH and the
#: launcher of fault-tolerant jobs write the latter form.
_OLD_MPIRUN = Dialect("mpirun", re.compile(rb"\[\d+,(\d+)\]<(?:stdout|stderr)>:"))
_MPIRUN = Dialect("mpirun", re.compile(rb"\[\d+,(\d+)\]<(?:stdout|stderr)>: "))
#: Variables that describe this host or shell, or that a scheduler sets on each host.
_LOCAL_VARIABLES = re.compile(
    r"_|HOST|HOSTNAME|DISPLAY|PWD|OLDPWD|SHLVL|TMPDIR|XDG_RUNTIME_DIR|KRB5CCNAME"
    r"|(SSH|DBUS|SLURM|SLURMD|PBS|LSB|LSF|LS|FLUX|OMPI_MCA|PRTE_MCA|PMIX_MCA)_.*"
)
#: Returns the command that runs a shell command on a host.
RemoteShell = Callable[[str, str], list[str]]
#: The variable that names the remote shell, which is called like ssh.
SSH_VARIABLE = "HPC_DL_SSH"
#: Linux's limit on the length of one argument.
_LONGEST_ARGUMENT = 1 << 17
#: For the host options of Open MPI, Hydra and PALS, the option that reads a file instead, and what
#: precedes the number of ranks there.
_HOST_FILES = {
    "--host": ("--hostfile", " slots="),
    "-hosts": ("-f", ":"),
    "--hosts": ("--hostfile", ":"),
}
#: Seconds between attempts to write to a slow reader.
_POLL_INTERVAL = 0.05
#: Seconds between SIGTERM and SIGKILL, before scaling by `shutdown_scale`.
_TERMINATE_TIMEOUT = 10.0


def parse_hosts(hosts: str | None, ranks: int) -> tuple[list[str], int]:
    """Return ``HOST:RANKS`` for each host that is used, and the total number of ranks.

    Args:
        hosts: A host list such as ``a:2,b`` or ``node[1-4]:8``, or None for this machine.
        ranks: The number of ranks. With hosts, 1 stands for one rank per slot.

    Raises:
        OptionError: The list is invalid, or has fewer slots than ``ranks``.

    >>> parse_hosts("a:2,b", 1)
    (['a:2', 'b:1'], 3)
    """
    if not hosts:
        return [], ranks
    slots = read_host_list(hosts)
    ranks = sum(slots.values()) if ranks == 1 else ranks
    return assign_ranks(slots, ranks), ranks


def count_ranks(hosts: Sequence[str]) -> int:
    """Return the total number of slots of the hosts.

    Raises:
        OptionError: An entry is invalid.

    >>> count_ranks(["a:2", "b"])
    3
    """
    return sum(sum(read_host_list(host).values()) for host in hosts)


def names_for_all(hosts: Sequence[str]) -> str:
    """Join the hosts into one list, replacing localhost with a name that other hosts resolve.

    >>> names_for_all(["a:2", "b"])
    'a:2,b'
    """
    here = socket.gethostname()
    return ",".join(re.sub(r"^(localhost|127\.[\d.]+)(?=:|$)", here, host) for host in hosts)


def ssh_command(host: str, remote: str) -> list[str]:
    """Return the command that runs a shell command on a host."""
    if SSH_VARIABLE not in os.environ and host in ("localhost", "127.0.0.1", socket.gethostname()):
        return ["sh", "-c", remote]  # Many machines refuse ssh connections from themselves.
    return [*shlex.split(os.environ.get(SSH_VARIABLE, "ssh")), host, remote]


def host_options(hosts: Sequence[str], mpirun: Mpirun) -> list[str]:
    """Return the mpirun options that start ranks on these hosts and tag their output.

    Hydra needs ``-ppn``, because Intel's ignores the numbers in a host list.
    """
    if not hosts:
        return []
    if mpirun.family == "hydra":
        names, counts = split_hosts(hosts)
        where = ["-hosts", ",".join(names), "-ppn", str(counts[0])]
        if set(counts[:-1]) - {counts[0]} or counts[-1] > counts[0]:
            where = ["-hosts", ",".join(f"{n}:{c}" for n, c in zip(names, counts, strict=True))]
        return [*where, "-prepend-pattern", "[0,%r]<stdout>: "]
    # Under the name mpiexec, these versions call themselves OpenRTE.
    old = re.search(r"(Open MPI|OpenRTE)\) [1-4]\.", mpirun.version)
    return ["--host", ",".join(hosts), *(["--tag-output"] if old else ["--output", "tag"])]


@contextmanager
def with_host_file(command: Sequence[str]) -> Iterator[list[str]]:
    """Yield a launcher's command, with its host list in a file if one argument cannot hold it."""
    for number, (option, hosts) in enumerate(pairwise(command)):
        if option in _HOST_FILES and len(hosts) >= _LONGEST_ARGUMENT:
            file_option, separator = _HOST_FILES[option]
            with tempfile.NamedTemporaryFile("w", prefix="hpc-dl-hosts-") as file:
                print(hosts.replace(":", separator).replace(",", "\n"), file=file, flush=True)
                yield [*command[:number], file_option, file.name, *command[number + 2 :]]
            return
    yield list(command)


def equal_slots(hosts: Sequence[str], launcher: str) -> int:
    """Return the number of ranks per host, for a launcher that needs the same on all of them."""
    _, counts = split_hosts(hosts)
    if min(counts) != max(counts):
        raise OptionError(
            f"{launcher} needs the same number of ranks on each node, but {sum(counts)} ranks on "
            f"{len(counts)} nodes differ; pass --nproc-per-node N without -n"
        )
    return counts[0]


def shared_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the variables to export to other hosts, as horovodrun and the schedulers do."""
    names = (name for name in environ if name.isidentifier() and name not in VISIBLE_DEVICES)
    return [name for name in names if not _LOCAL_VARIABLES.fullmatch(name)]


def run_on_hosts(job: Job, screen: Screen, dialect: Dialect | None = None) -> JobResult:
    """Run a job on remote hosts until it ends, and forward its output.

    Args:
        job: The job to run.
        screen: The destination of its output.
        dialect: The launcher, unless it is mpirun. Its own messages are shown at once, because it
            may be waiting for resources.

    Raises:
        LaunchError: mpirun could not be started.
    """
    if dialect is None:
        dialect = _OLD_MPIRUN if "--tag-output" in job.command else _MPIRUN
        return until_started(partial(_run_once, job, screen, dialect))
    return replace(_run_once(job, screen, dialect), mpirun_output="")


def _complete_reports(output: "_TaggedOutput", code: int, size: int) -> dict[int, ExitReport]:
    """Add what a scheduler's launcher knows about ranks that exited without a report."""
    reports = output.exit_reports
    pattern = output.dialect.failure
    if pattern is None:
        return reports
    if code == 0:  # Unlike mpirun's, this exit code is reliable.
        return {rank: reports.get(rank, ExitReport(0)) for rank in range(size)}
    if output.first_failure is None or (rank := int(output.first_failure["rank"])) in reports:
        return reports
    cause = output.first_failure["cause"]
    signals = (
        number
        for number in signal.Signals
        if str(signal.strsignal(number)) in cause or cause == f"signal {number:d}"
    )
    number = signal.SIGKILL if cause == "Out Of Memory" else next(signals, None)
    if number is not None:
        lost = ExitReport(128 + number, f"killed by {number.name}")
    else:
        status = re.search(r"\d+", cause)
        lost = ExitReport(int(status[0]) if status else 1, "it exited without finishing the script")
    return {rank: lost, **reports}  # Its peers' errors are consequences.


def _run_once(job: Job, screen: Screen, dialect: Dialect) -> JobResult:
    output = _TaggedOutput(screen, dialect)
    timer = job.start_timer(screen, 0, _TERMINATE_TIMEOUT * shutdown_scale(job.size))

    def forward(number: int, _frame: object) -> None:
        is_first_stop = number in (signal.SIGINT, signal.SIGTERM) and timer.stop_signal is None
        if is_first_stop:
            timer.stop_signal = number
            timer.schedule(Step.TERMINATE, time.monotonic() + job.grace)
        if job.is_elastic:
            mpirun.send_signal(number)
        else:
            # On SIGINT or SIGTERM, mpirun would kill its ranks immediately. It forwards SIGUSR1,
            # however, which makes ranks with a Checkpointer save and terminates the others.
            _send(mpirun, signal.SIGUSR1 if is_first_stop else number, dialect)

    forwarded = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
    environment = {**job.environment, protocol.REMOTE: "1", EXPECTED_SIZE: str(job.size)}
    with started_launcher(job.command, environment, subprocess.DEVNULL, subprocess.PIPE) as mpirun:
        before = {number: signal.signal(number, forward) for number in forwarded}
        try:
            _forward_output(job, mpirun, output, timer, screen)
            code = mpirun.wait()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
    result = determine_result(
        JobObservations(
            job.size,
            _complete_reports(output, code, job.size),
            frozenset(output.ranks),
            code,
            output.mpirun_output.decode(errors="replace"),
            stop_signal=timer.stop_signal,
            timeout=job.timeout if timer.is_time_limit_first else None,
            may_lose_ranks=job.may_lose_ranks,
            is_elastic=job.is_elastic,
            crash=timer.crash,
            launcher=dialect.name,
        )
    )
    return replace(result, traceback="")  # A remote rank prints its traceback itself.


def _send(mpirun: "subprocess.Popen[bytes]", number: int, dialect: Dialect) -> None:
    """Signal the launcher. SIGINT and SIGTERM make it end the ranks."""
    first, *others = dialect.terminate if number in (signal.SIGINT, signal.SIGTERM) else (number,)
    mpirun.send_signal(first)
    for other in others:
        time.sleep(0.5)  # The kernel would merge two equal signals.
        mpirun.send_signal(other)


def _advance_timer(
    job: Job, mpirun: "subprocess.Popen[bytes]", output: "_TaggedOutput", timer: StopTimer
) -> None:
    """Tell the timer of failures, and send the signals that are due."""
    now = time.monotonic()
    if job.has_keepers:
        timer.observe_exits(now, output.exit_reports, output.statuses, output.disconnected)
    elif output.has_failed_rank and not job.may_lose_ranks:
        # MPICH's mpiexec lets the peers of a failed rank run on, unless that rank has used MPI.
        timer.schedule(Step.TERMINATE, now + shutdown.timeout(job.environment))
    if job.is_hung():  # mpirun may wait forever for a host that is cut off.
        timer.schedule(Step.TERMINATE, now + _TERMINATE_TIMEOUT * shutdown_scale(job.size))
    for step in timer.due_steps(now):
        if step is Step.TERMINATE_PEERS and timer.running and timer.stop_signal is None:
            mpirun.send_signal(keeper.PEER_FAILED)
        elif step is Step.KILL_PEERS:  # Only mpirun can kill remote ranks.
            timer.schedule(Step.TERMINATE, now)
        elif step is Step.TERMINATE:
            _send(mpirun, signal.SIGTERM, output.dialect)
        elif step is Step.KILL:
            mpirun.send_signal(signal.SIGKILL)
            with suppress(OSError):  # Its ssh processes may hold the streams open.
                os.killpg(mpirun.pid, signal.SIGKILL)


def _forward_output(
    job: Job,
    mpirun: "subprocess.Popen[bytes]",
    output: "_TaggedOutput",
    timer: StopTimer,
    screen: Screen,
) -> None:
    """Forward mpirun's output until it closes its streams, and signal it when the timer expires."""
    with selectors.DefaultSelector() as selector:
        for stream in (mpirun.stdout, mpirun.stderr):
            assert stream is not None
            selector.register(stream, selectors.EVENT_READ, bytearray())
        while selector.get_map():
            _advance_timer(job, mpirun, output, timer)
            screen.write_buffered()
            if screen.full:  # Stop reading, so that the slow reader blocks the ranks.
                time.sleep(_POLL_INTERVAL)
                continue
            for key, _ in selector.select(_POLL_INTERVAL if screen.blocked else 0.2):
                data = os.read(key.fd, 1 << 16)
                *lines, rest = (bytes(key.data) + data).split(b"\n")
                is_complete = rest and (not data or len(rest) > LONGEST_LINE)
                key.data[:] = b"" if is_complete else rest
                for line in [*lines, rest] if is_complete else lines:
                    output.add_line(line, key.fileobj is mpirun.stderr)
                if not data:
                    selector.unregister(key.fileobj)
    output.close()


class _TaggedOutput:
    """Demultiplexes mpirun's output into rank output, exit reports and mpirun's own messages."""

    def __init__(self, screen: Screen, dialect: Dialect) -> None:
        self.exit_reports: dict[int, ExitReport] = {}
        self.statuses: dict[int, int] = {}
        self.ranks: set[int] = set()
        #: The ranks that Open MPI aborts because a peer has exited.
        self.disconnected: set[int] = set()
        self.mpirun_output = b""
        self.first_failure: re.Match[str] | None = None
        self.has_failed_rank = False
        self._screen = screen
        self.dialect = dialect
        #: For a rank and stream, the start of a line that has not arrived completely.
        self._partial: dict[tuple[int, bool], bytes] = {}
        #: The ranks whose last line on stderr is blank and has not been shown. A rank writes a line
        #: break before its report, in case the script has left a line unfinished.
        self._blank: set[int] = set()

    def add_line(self, text: bytes, error: bool) -> None:
        """Handle one line from mpirun, which may contain partial lines of several ranks."""
        before, *pairs = self.dialect.tag.split(text)
        if before and not show_message(before, self._screen, self._take_report):
            self.mpirun_output = (self.mpirun_output + before + b"\n")[-(1 << 16) :]
            if self.dialect.name != "mpirun":
                self._screen.write_line(visible_part(before), error=error)
            if self.first_failure is None and self.dialect.failure is not None:
                self.first_failure = self.dialect.failure.search(before.decode(errors="replace"))
        pieces = list(zip(map(int, pairs[::2]), pairs[1::2], strict=True))
        for number, (rank, piece) in enumerate(pieces, 1):
            self.ranks.add(rank)
            line = self._partial.pop((rank, error), b"") + piece
            goes_on = number < len(pieces) or len(piece) == self.dialect.line_limit
            if goes_on and len(line) <= LONGEST_LINE:
                self._partial[rank, error] = line
            else:
                self._add_rank_line(rank, visible_part(line), error)

    def close(self) -> None:
        """Show the lines that the ranks have left unfinished."""
        for (rank, error), line in self._partial.items():
            self._add_rank_line(rank, visible_part(line), error)

    def _add_rank_line(self, rank: int, line: bytes, error: bool) -> None:
        if protocol.record_status(line, rank, self.statuses, self.exit_reports):
            self._blank.discard(rank)
            return
        if SOCKET_CLOSED.encode() in line:
            self.disconnected.add(rank)
        if line.startswith(protocol.REPORT_PREFIX):
            self._blank.discard(rank)
            # If the line is garbled, fall back to mpirun's exit code.
            with suppress(ValueError):
                report = protocol.decode_exit_report(line[len(protocol.REPORT_PREFIX) :])
                self.exit_reports.setdefault(rank, report)
                self.has_failed_rank |= report.code != 0
            return
        if error and rank in self._blank:
            self._blank.remove(rank)
            self._screen.write_line(b"", rank, error=True)
        if error and not line:
            self._blank.add(rank)
        else:
            self._screen.write_line(line, rank, error=error)

    def _take_report(self, rank: int) -> ExitReport | None:
        return self.exit_reports.pop(rank, None)
