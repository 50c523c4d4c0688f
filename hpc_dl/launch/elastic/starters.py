"""Start the processes of a fault-tolerant job locally, over ssh or with Slurm.

No secret or other variable is ever on a command line, which all users of a machine can read.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import IO, NamedTuple, Protocol

from hpc_dl.cluster.launcher_env import (
    EXPECTED_SIZE,
    LOCAL_RANK,
    LOCAL_SIZE,
    RANK,
    RANK_BASE,
    ROSTER,
    ROSTER_SECRET,
)
from hpc_dl.comm.tcp.roster import Roster
from hpc_dl.launch import protocol
from hpc_dl.launch.driver.hosts import SSH_VARIABLE as SSH_VARIABLE
from hpc_dl.launch.driver.hosts import ssh_command

SERVER_MODULE = ("-m", "hpc_dl.strategies.server.process")
#: Takes the variables from stdin, and runs its arguments. With ``command``, a variable that the
#: shell has made read-only, such as ``UID``, keeps its value instead of ending the shell.
_READ_VARIABLES = ("/bin/sh", "-c", 'eval "$(cat)"; exec "$@" </dev/null', "sh")
_EXPORT = "command export {} 2>/dev/null\n"
#: Holds the variables whose names a shell rejects, such as ``a.b``, for the program that follows.
_PACKED = "HPC_DL_LAUNCH_PACKED"
_UNPACK = (
    f"import json, os, sys; os.environ.update(json.loads(os.environ.pop({_PACKED!r}))); "
    "os.execvp(sys.argv[1], sys.argv[1:])"
)


@dataclass(frozen=True)
class JobProcesses:
    """The processes of a job: workers numbered from 0, followed by servers.

    Without a server command, all members that are started later are workers.
    """

    workers: int
    servers: int
    worker_command: Sequence[str]
    server_command: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    """Environment variables for all members, on any host."""

    def command(self, number: int) -> Sequence[str]:
        """Return the command of one member."""
        is_server = number >= self.workers and self.server_command
        return self.server_command if is_server else self.worker_command


class Location(NamedTuple):
    """The host and local rank of a member."""

    host: str
    """The host name, or "" for this machine."""
    local_rank: int | None = None
    """The index on that host, or None for a server."""
    local_size: int = 1
    """The number of workers on the host."""

    def variables(self) -> dict[str, str]:
        """Return the environment variables with a worker's local rank and local size."""
        if self.local_rank is None:
            return {}
        return {LOCAL_RANK: str(self.local_rank), LOCAL_SIZE: str(self.local_size)}


class Process(Protocol):
    """The part of ``subprocess.Popen`` that supervisors use."""

    @property
    def pid(self) -> int:
        """The id of the process on this machine."""

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""

    def send_signal(self, number: int, /) -> None:
        """Send the process a signal."""

    def kill(self) -> None:
        """Send the process SIGKILL."""


@dataclass(frozen=True)
class StartedProcess:
    """A process that runs one or more members of the job.

    Args:
        process: The process on this machine.
        members: The member numbers.
        readers: The threads that forward the members' output.
    """

    process: Process
    members: range
    readers: tuple[threading.Thread, ...] = ()


class Starter(Protocol):
    """Starts all processes of a job at once."""

    everywhere: bool
    """Whether any process runs on another machine."""

    def start(self, job: JobProcesses, roster: Roster) -> list[StartedProcess]:
        """Start the processes with the roster's address and secret in their environment."""


class MemberStarter(Protocol):
    """Starts the members of a job one at a time."""

    everywhere: bool
    """Whether any member runs on another machine."""

    def start_member(
        self, job: JobProcesses, roster: Roster, number: int, where: Location
    ) -> StartedProcess:
        """Start one member of the job."""


def site_interface() -> str:
    """Return the network device that job scripts export for the site's ``interface``, or ""."""
    name = os.environ.get("GLOO_SOCKET_IFNAME", "")
    return "" if name == "lo" else name  # Loopback reaches no other machine.


def _common_variables(job: JobProcesses, roster: Roster) -> dict[str, str]:
    return {**job.variables, ROSTER: roster.address, EXPECTED_SIZE: str(job.workers)}


def member_variables(
    job: JobProcesses, roster: Roster, number: int, where: Location
) -> dict[str, str]:
    """Return the environment variables that a member needs to connect, except the secret."""
    return {**_common_variables(job, roster), **where.variables(), RANK: str(number)}


class LocalStarter:
    """Starts each member as a child process."""

    everywhere = False

    def start(self, job: JobProcesses, roster: Roster) -> list[StartedProcess]:
        """See `Starter`."""
        return [
            self.start_member(job, roster, number, Location("", number, job.workers))
            for number in range(job.workers + job.servers)
        ]

    def start_member(
        self, job: JobProcesses, roster: Roster, number: int, where: Location
    ) -> StartedProcess:
        """See `MemberStarter`."""
        variables = {**member_variables(job, roster, number, where), ROSTER_SECRET: roster.secret}
        process = subprocess.Popen(job.command(number), env={**os.environ, **variables})
        return StartedProcess(process, range(number, number + 1))


class SshStarter:
    """Starts each member over an ssh connection, and tags its output as Open MPI does.

    Args:
        hosts: Entries of the form ``name:ranks``. Servers are assigned to hosts round-robin.
        exported: The names of environment variables to pass on to the members.
    """

    everywhere = True

    def __init__(self, hosts: Sequence[str], exported: Sequence[str]):
        #: The host of each worker.
        self._worker_hosts: list[str] = []
        for host in hosts:
            name, _, count = host.partition(":")
            self._worker_hosts += [name] * int(count or 1)
        self._names = list(dict.fromkeys(self._worker_hosts))
        self._exported = exported

    def start(self, job: JobProcesses, roster: Roster) -> list[StartedProcess]:
        """See `Starter`."""
        started = []
        for number in range(job.workers + job.servers):
            if number < job.workers:
                host = self._worker_hosts[number]
                local_rank = self._worker_hosts[:number].count(host)
                where = Location(host, local_rank, self._worker_hosts.count(host))
            else:
                where = Location(self._names[(number - job.workers) % len(self._names)])
            started.append(self.start_member(job, roster, number, where))
        return started

    def start_member(
        self, job: JobProcesses, roster: Roster, number: int, where: Location
    ) -> StartedProcess:
        """See `MemberStarter`."""
        variables = {
            **{name: os.environ[name] for name in self._exported if name in os.environ},
            **member_variables(job, roster, number, where),
            ROSTER_SECRET: roster.secret,
            protocol.REMOTE: "1",
            "PYTHONUNBUFFERED": "1",
        }
        process = _start_over_ssh(where.host, job.command(number), variables)
        readers = tuple(
            threading.Thread(
                target=_tag_lines,
                args=(pipe, own.buffer, b"[1,%d]<%s>: " % (number, name)),
                daemon=True,
            )
            for pipe, own, name in (
                (process.stdout, sys.stdout, b"stdout"),
                (process.stderr, sys.stderr, b"stderr"),
            )
        )
        for reader in readers:
            reader.start()
        return StartedProcess(process, range(number, number + 1), readers)


def _start_over_ssh(
    host: str, command: Sequence[str], variables: Mapping[str, str]
) -> "subprocess.Popen[bytes]":
    """Run a command on a host in the current directory, passing its variables on stdin."""
    plain = {n: value for n, value in variables.items() if re.fullmatch(r"(?a)[^\W\d]\w*", n)}
    if packed := {name: value for name, value in variables.items() if name not in plain}:
        plain[_PACKED] = json.dumps(packed)
        command = [sys.executable, "-P", "-c", _UNPACK, *command]
    script = "".join(_EXPORT.format(shlex.quote(f"{n}={value}")) for n, value in plain.items())
    remote = f"cd {shlex.quote(os.getcwd())} && exec {shlex.join([*_READ_VARIABLES, *command])}"
    words = ssh_command(host, remote)
    if os.path.basename(words[0]) == "ssh":
        # A terminal would echo the variables, and would not pass on the end of stdin.
        words = [word for word in words if word not in ("-t", "-tt")]
    process = subprocess.Popen(
        words,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    # ssh reads nothing until it has connected, and the variables may exceed the pipe's buffer.
    threading.Thread(target=_feed, args=(process.stdin, os.fsencode(script)), daemon=True).start()
    return process


def _feed(pipe: IO[bytes], data: bytes) -> None:
    with suppress(BrokenPipeError), pipe:  # If ssh has failed, its exit code will show that.
        pipe.write(data)


def _tag_lines(pipe: IO[bytes], out: IO[bytes], tag: bytes) -> None:
    """Forward lines with a tag, except the empty line that a rank writes before its report."""
    empty = b""
    with pipe:
        for line in pipe:
            if line == b"\n" and not empty:
                empty = tag + line
                continue
            out.write((b"" if line.startswith(protocol.REPORT_PREFIX) else empty) + tag + line)
            out.flush()
            empty = b""


class _ServerStep(subprocess.Popen[bytes]):
    """The srun of a heterogeneous job's first component.

    If srun itself is killed, the controller is asked to kill its step, and Slurm 26.05 then cancels
    the whole job. On SIGTERM, srun kills its tasks without the controller.
    """

    def kill(self) -> None:
        self.terminate()
        try:
            self.wait(10.0)
        except subprocess.TimeoutExpired:  # A node does not answer.
            super().kill()


class SlurmStarter:
    """Starts a heterogeneous Slurm job's servers and workers as steps in components 0 and 1.

    Args:
        cores: Cores per worker and per server, or 0 for Slurm's default.
        options: Additional options for srun.
    """

    everywhere = True

    def __init__(self, cores: tuple[int, int], options: Sequence[str]):
        self._cores = cores
        self._options = options

    def start(self, job: JobProcesses, roster: Roster) -> list[StartedProcess]:
        """See `Starter`."""
        total = job.workers + job.servers
        workers = self._start_step(job, roster, range(job.workers), 1, self._cores[0])
        servers = self._start_step(job, roster, range(job.workers, total), 0, self._cores[1])
        return [workers, servers]

    def _start_step(
        self, job: JobProcesses, roster: Roster, members: range, part: int, cores: int
    ) -> StartedProcess:
        variables = {
            **_common_variables(job, roster),
            ROSTER_SECRET: roster.secret,
            RANK_BASE: str(members.start),
        }
        # Slurm must not end the other members when one is lost.
        keep_running = ("--no-kill", "--kill-on-bad-exit=0", "--wait=0")
        options = [f"--het-group={part}", "--mpi=none", *keep_running]
        if cores:  # srun does not inherit this from the job.
            options.append(f"--cpus-per-task={cores}")
        command = ["srun", *options, *self._options, *job.command(members.start)]
        environment = {**os.environ, **variables}
        if part == 0:
            return StartedProcess(_ServerStep(command, env=environment), members)
        return StartedProcess(subprocess.Popen(command, env=environment), members)
