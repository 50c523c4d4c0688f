"""The launcher of fault-tolerant jobs: elastic jobs, and jobs with parameter servers.

``python -m hpc_dl.launch.members`` replaces mpirun for such jobs, and runs their membership service
(`Roster`). Its exit code is 0 if a worker finished and none failed.
"""

import os
import signal
import sys
import time
from collections import deque
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import click

from hpc_dl.cluster.launcher_env import DEFAULT_ELASTIC_TIMEOUT, RUN_DIR
from hpc_dl.comm.tcp.roster import Roster
from hpc_dl.core.processes import is_stopped
from hpc_dl.core.resources import raise_open_file_limit
from hpc_dl.core.size_limits import IGNORE_SIZE_LIMITS, check_elastic, check_servers
from hpc_dl.errors import HpcDlError, LaunchError
from hpc_dl.launch.driver.hostfile import read_hosts
from hpc_dl.launch.driver.monitoring import HangEvictor
from hpc_dl.launch.elastic.controller import SIGNAL_CODES, ElasticSupervisor, report
from hpc_dl.launch.elastic.discovery import HostDiscovery, HostSource
from hpc_dl.launch.elastic.slots import ElasticPlan, parse_limits
from hpc_dl.launch.elastic.starters import (
    SERVER_MODULE,
    JobProcesses,
    LocalStarter,
    MemberStarter,
    Process,
    SlurmStarter,
    SshStarter,
    StartedProcess,
    Starter,
    site_interface,
)
from hpc_dl.launch.slurm.members import SlurmNodes, StepStarter

WORKER_MODULE = ("-m", "hpc_dl.launch.worker")
#: Signals that ask a job to end, or to save and end. The workers handle them.
FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_POLL_INTERVAL = 0.05
#: Seconds for servers to exit on their own after the last worker.
_SERVER_TIMEOUT = 10.0
#: Open files that this process needs besides those for each member.
_OTHER_FILES = 128


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.option("--workers", type=int, required=True, help="Number of workers.")
@click.option("--servers", type=int, required=True, help="Number of parameter servers.")
@click.option("--hosts", default="", help="Remote hosts, as name:ranks,name:ranks.")
@click.option("--export", "exported", multiple=True, help="Variable to pass on to remote ranks.")
@click.option(
    "--srun",
    is_flag=True,
    help="Start the processes with srun, in a heterogeneous or elastic Slurm job.",
)
@click.option("--node-ranks", type=int, default=1, help="Slots per node of an elastic Slurm job.")
@click.option("--worker-cpus", type=int, default=0, help="Cores per worker, for srun.")
@click.option("--server-cpus", type=int, default=0, help="Cores per server, for srun.")
@click.option("--srun-arg", "srun_args", multiple=True, help="Additional argument for srun.")
@click.option("--output", help="Ignored, for mpirun compatibility. Remote output is always tagged.")
@click.option("--elastic", metavar="MIN:MAX", help="Range of the number of workers.")
@click.option(
    "--elastic-timeout",
    type=float,
    default=DEFAULT_ELASTIC_TIMEOUT,
    help="Seconds to wait with fewer than MIN workers.",
)
@click.option("--spares", type=int, default=0, help="Number of standby workers.")
@click.option("--discover", help="Script that prints the available hosts.")
@click.argument("script", nargs=-1, type=click.UNPROCESSED)
def main(
    workers: int,
    servers: int,
    hosts: str,
    exported: tuple[str, ...],
    srun: bool,
    node_ranks: int,
    worker_cpus: int,
    server_cpus: int,
    srun_args: tuple[str, ...],
    output: str | None,
    elastic: str | None,
    elastic_timeout: float,
    spares: int,
    discover: str | None,
    script: tuple[str, ...],
) -> None:
    """Run a fault-tolerant job. SCRIPT is passed to ``hpc_dl.launch.worker``."""
    # Servers also start through the worker module, which assigns their numbers under Slurm.
    python = [sys.executable, *WORKER_MODULE]
    exported = (*exported, IGNORE_SIZE_LIMITS)
    supervisor: JobSupervisor | ElasticSupervisor
    elastic_starter: MemberStarter
    files_each = 1  # The connection to the roster.
    if srun and elastic:
        files_each += 1  # The connection to an agent.
    elif hosts or discover:
        files_each += 2  # The pipes from ssh.
    with ExitStack() as stack:
        try:
            if elastic:
                plan = ElasticPlan(parse_limits(elastic), workers, spares, elastic_timeout)
                os.environ.update(plan.variables())
                slots: Mapping[str, int] = {"": workers + spares}
                found: HostSource | None = None
                elastic_starter = LocalStarter()
                if hosts or discover:
                    slots = read_hosts(hosts.split(","))
                    elastic_starter = SshStarter([], [*exported, *plan.variables()])
                if discover:
                    found = HostDiscovery(discover, report)
                if srun:
                    found = SlurmNodes(node_ranks, Path(os.environ[RUN_DIR]), report)
                    slots = found.hosts or {}
                    steps = StepStarter(found, worker_cpus, srun_args, report)
                    elastic_starter = stack.enter_context(closing(steps))
                per_node = max([0, *slots.values()])  # 0 until hosts have been discovered
                check_elastic(workers, -(-workers // per_node) if per_node else 1, report)
                raise_file_limit(workers + spares, files_each)
                command = [*python, *script]
                supervisor = ElasticSupervisor(plan, command, elastic_starter, slots, found, True)
            else:
                check_servers(workers, quiet=True)
                raise_file_limit(workers + servers, files_each)
                job = JobProcesses(workers, servers, [*python, *script], [*python, *SERVER_MODULE])
                starter: Starter = LocalStarter()
                if srun:
                    starter = SlurmStarter((worker_cpus, server_cpus), srun_args)
                elif hosts:
                    starter = SshStarter(hosts.split(","), exported)
                supervisor = JobSupervisor(job, starter, True)
        except HpcDlError as error:
            report(str(error))
            sys.exit(2)
        for number in FORWARDED_SIGNALS:
            signal.signal(number, supervisor.handle_signal)
        sys.exit(supervisor.wait())


def raise_file_limit(members: int, files_each: int) -> None:
    """Raise the soft limit on open files, which members inherit even through srun.

    Raises:
        LaunchError: The hard limit is too low for this many members.
    """
    needed = members * files_each + _OTHER_FILES
    if (limit := raise_open_file_limit(needed)) < needed:
        raise LaunchError(
            f"the launcher needs {needed} open files for {members} processes, and the limit is "
            f"{limit} (`ulimit -Hn`). Ask the administrators to raise it, or run without --elastic "
            "and --servers"
        )


class JobSupervisor:
    """Starts the processes of a job, reports their exits to the roster, and waits for the end.

    With ``evicts_hung``, it hosts the monitor's coordinator, and the job survives hung ranks.
    """

    def __init__(self, job: JobProcesses, starter: Starter, evicts_hung: bool = False):
        self._workers = job.workers
        self._signals: deque[int] = deque()
        self._started: list[StartedProcess] = []
        #: Members whose exit has been reported to the roster.
        self._reported: set[int] = set()
        self._roster = Roster(
            job.workers,
            job.servers,
            remote=starter.everywhere,
            kill_member=self._kill_member,
            is_stopped=self._is_stopped,
            interface=site_interface(),
        )
        self._evictor = HangEvictor(self._roster, job.workers, report) if evicts_hung else None
        if self._evictor is not None:
            job = replace(job, variables=self._evictor.variables)
        self._started = starter.start(job, self._roster)

    def handle_signal(self, number: int, _frame: object) -> None:
        """Queue a signal, which `wait` forwards to the workers."""
        self._signals.append(number)

    def wait(self) -> int:
        """Wait until every process has exited or is lost, and return the job's exit code."""
        deadline, workers = float("inf"), set(range(self._workers))
        while running := self._running():
            while self._signals:
                self._forward_signal(self._signals.popleft())
            while self._evictor is not None and self._evictor.evicted:
                self._evictor.record(self._evictor.evicted.popleft())
            active = workers - self._roster.finished - self._roster.lost.keys()
            if not active or min(started.members.start for started in running) >= self._workers:
                timeout = _SERVER_TIMEOUT if self._connected_workers else 0.0
                deadline = min(deadline, time.monotonic() + timeout)
            if time.monotonic() > deadline:
                for started in running:
                    started.process.kill()
            time.sleep(_POLL_INTERVAL)
        self._roster.close()
        if self._evictor is not None:
            self._evictor.close()
        for reader in (reader for started in self._started for reader in started.readers):
            reader.join(_SERVER_TIMEOUT)
        return self._exit_code(workers)

    def _running(self) -> list[StartedProcess]:
        """Return the running processes that are not lost; report the others to the roster."""
        running = []
        for started in self._started:
            code = started.process.poll()
            if code is None and not all(n in self._roster.lost for n in started.members):
                running.append(started)
            elif code or (code == 0 and self._connected_workers):
                for number in set(started.members) - self._reported:
                    self._reported.add(number)
                    self._report_exit(number, code)
        return running

    def _report_exit(self, number: int, code: int) -> None:
        """Report an exited member to the roster as either lost or failed."""
        roster = self._roster
        known = number in roster.finished or number in roster.lost
        if 0 < code < SIGNAL_CODES and code != os.EX_UNAVAILABLE and not known:
            roster.end(f"member {number} has failed with exit code {code}")
        else:
            roster.process_ended(number, f"it ended with exit code {code}")

    def _exit_code(self, workers: set[int]) -> int:
        """Return the exit code of a job whose processes have ended."""
        codes = {s.process.poll() for s in self._started if s.members.start in workers}
        if self._roster.finished & workers and not self._roster.end_reason:
            return 0
        if codes == {0} and not self._connected_workers:
            return 0  # the script never used the communicator
        lost = {number: why for number, why in self._roster.lost.items() if number in workers}
        failed = {code for code in codes if code is not None and code > 0}
        if len(lost) == self._workers:
            why = "; ".join(f"{number}: {reason}" for number, reason in lost.items())
            print(f"all workers were lost ({why})", file=sys.stderr)
        # EX_UNAVAILABLE is the code of workers that were ended because another one failed.
        return min(failed - {os.EX_UNAVAILABLE}, default=1)

    def _forward_signal(self, number: int) -> None:
        """Forward a signal to the workers. A Checkpointer counts it and a duplicate as one."""
        if len(self._connected_workers) == self._workers:
            self._roster.signal(number)  # reaches other machines too: ssh forwards no signals
            return
        for started in self._started:
            if started.members.start < self._workers:
                started.process.send_signal(number)

    @property
    def _connected_workers(self) -> set[int]:
        """The workers that have ever connected to the roster."""
        return self._roster.connected & set(range(self._workers))

    def _process_of(self, number: int) -> Process | None:
        """Return the process of a member, unless it shares one with others."""
        return next((s.process for s in self._started if list(s.members) == [number]), None)

    def _kill_member(self, number: int) -> None:
        """Kill the process of an evicted member."""
        if (process := self._process_of(number)) is not None:
            process.kill()

    def _is_stopped(self, number: int) -> bool:
        """Return whether a member's process exists, and SIGSTOP or a debugger has stopped it."""
        process = self._process_of(number)
        return process is not None and is_stopped(process.pid)


if __name__ == "__main__":
    main()
