"""Explain the failures of ``hpc-dl launch``, and check its hosts.

The rules are those of Slurm jobs, and come from `hpc_dl.launch.restarts`.
"""

import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from hpc_dl.core.launcher_env import HANG_TIMEOUT, STEP_TIMEOUT
from hpc_dl.core.programs import run_program
from hpc_dl.core.verdict import VerdictListener
from hpc_dl.health.devices import device_problems
from hpc_dl.health.memory import REMEDY
from hpc_dl.health.memory_usage import oom_kills
from hpc_dl.health.records import read_hangs
from hpc_dl.health.settings import chosen_run
from hpc_dl.launch.driver.hostfile import read_hosts
from hpc_dl.launch.driver.hosts import RemoteShell, ssh_command
from hpc_dl.launch.driver.job_result import JobResult
from hpc_dl.launch.driver.monitoring import run_directory
from hpc_dl.launch.restarts.diagnosis import (
    CHECK_TIMEOUT,
    Crash,
    Evidence,
    Failure,
    explain_abort,
    explain_failure,
    find_faulty_nodes,
    hang_failure,
)
from hpc_dl.launch.restarts.ending import DEVICE_ERROR, HANG, HUNG, OUT_OF_MEMORY, RAN_TO_END

#: Seconds between two looks at the monitor's records.
_POLL_INTERVAL = 1.0
#: The variables and options with which the monitor ends a hung job.
_TIMEOUTS = {HANG_TIMEOUT: "--hang-timeout", STEP_TIMEOUT: "--step-timeout"}
_KILLED = 128 + signal.SIGKILL
#: The exit code of ssh if it cannot connect, and the number of hosts to check at once.
_SSH_FAILED = 255
_PARALLEL_CHECKS = 64


class LaunchAttempt:
    """Collects the evidence about one start of a job.

    Args:
        environ: The ranks' environment, which names the run directory and the timeouts.
        is_local: Whether the ranks run on this machine.
    """

    def __init__(self, environ: Mapping[str, str], is_local: bool) -> None:
        self._environ, self._began = environ, time.time()
        self._evidence = Evidence(run_directory(environ))
        self._kills = oom_kills() if is_local else None
        self._is_hung = False
        self._next_poll = 0.0
        self.timeouts = [
            option for name, option in _TIMEOUTS.items() if environ.get(name, "") not in ("", "0")
        ]
        """The options with which the monitor may end this start."""
        self._verdict = VerdictListener() if self.timeouts else None
        self.variables = self._verdict.variables if self._verdict else {}
        """The environment variables with which the monitor reports that to the launcher."""

    def close(self) -> None:
        """Stop listening for the monitor."""
        if self._verdict is not None:
            self._verdict.close()

    def is_hung(self) -> bool:
        """Return whether the monitor has ended the job. This is cheap enough for a polling loop."""
        if not self._is_hung and time.monotonic() >= self._next_poll:
            self._is_hung = self._hang() is not None
            self._next_poll = time.monotonic() + _POLL_INTERVAL
        return self._is_hung

    def _hang(self) -> Failure | None:
        if self._verdict is not None and (record := self._verdict.poll()):
            return hang_failure(record)
        # The coordinator is on another machine if the user's mpirun options have put rank 0 there.
        if chosen := chosen_run(self._environ):  # It may hold the hangs of earlier launches.
            for hang in read_hangs(Path(chosen)):
                if hang.state == "ended" and hang.time >= self._began:
                    return hang_failure(hang._asdict())
        return self._evidence.hang()

    def explain(self, result: JobResult, output: Iterable[bytes]) -> JobResult:
        """Return a job's result with its root cause, if that is not an error in the script.

        Args:
            result: The result according to the ranks and mpirun.
            output: The last lines of the job's output.
        """
        if result.code in (0, os.EX_TEMPFAIL) or result.interrupted:
            return result
        if self._evidence.saves("refused"):
            return replace(result, is_final=True)
        explained = self._find_root_cause(result, output)
        if result.is_final:
            message = f"{RAN_TO_END}: {explained.message}"
            return replace(explained, message=message, is_final=True)
        # A restart would overwrite the final model, which rank 0 has saved.
        return replace(explained, is_final=result.is_rank_0_done and explained.failure is not None)

    def _find_root_cause(self, result: JobResult, output: Iterable[bytes]) -> JobResult:
        if hang := self._hang():  # The ranks' errors are consequences of the kill.
            options = " or ".join(self.timeouts) or _TIMEOUTS[HANG_TIMEOUT]
            message = f"{hang.message}; all ranks were terminated ({options})"
            return JobResult(HUNG, message, hang.rank, failure=hang)
        oom_kill = self._evidence.oom_kill()
        was_killed = result.code == _KILLED or result.error
        if not oom_kill and was_killed and self._kills is not None and oom_kills() > self._kills:
            is_known = result.failed_rank is not None and not result.error
            victim = f"rank {result.failed_rank}" if is_known else "one of the job's processes"
            oom_kill = f"out of memory on {socket.gethostname()}: the kernel killed {victim}"
        log = b"\n".join(output).decode(errors="replace") + "\n" + result.mpirun_output
        failure = explain_failure(result.error, log, oom_kill, rank=result.failed_rank)
        if failure is None and not result.is_final:
            failure = self._abort_after_save(result, log)
        if failure is None:
            return result
        if failure.cause == OUT_OF_MEMORY:
            return replace(result, code=_KILLED, message=f"{oom_kill}\n{REMEDY}", failure=failure)
        if not result.error or failure.cause == HANG:  # The message would lack the cause.
            result = replace(result, message=f"{failure.message}\n{result.message}")
        return replace(result, failure=failure)

    def _abort_after_save(self, result: JobResult, log: str) -> Failure | None:
        abort = explain_abort(Crash(result.code, result.failed_rank), result.error, log)
        return abort if abort and self._evidence.has_progress(int(self._began * 1e9)) else None


def locate(failure: Failure, hosts: Sequence[str], is_elastic: bool) -> Failure:
    """Return a failure with the names under which the user has listed the hosts.

    These may be aliases of the names that the hosts have for themselves. Ranks fill the hosts in
    order, except in an elastic job.
    """
    by_rank = [name for name, slots in read_hosts(hosts).items() for _ in range(slots)]
    if is_elastic or failure.rank is None or failure.rank >= len(by_rank):
        return failure
    host = by_rank[failure.rank]
    faulty = [host if name == failure.node else name for name in failure.faulty]
    return failure._replace(node=host, faulty=faulty)


def find_faulty_hosts(
    failure: Failure,
    hosts: Sequence[str],
    run: str,
    shell: RemoteShell = ssh_command,
    environment: Mapping[str, str] | None = None,
) -> dict[str, str]:
    """Check the health of a job's hosts, and return those at fault, each with the reason.

    Args:
        failure: The hang or device error that has ended the job.
        hosts: The names of the hosts; empty for this machine.
        run: The run directory.
        shell: Returns the command that runs a shell command on a host.
        environment: The environment of that command; by default this process's.
    """
    assert failure.cause in (HANG, DEVICE_ERROR)
    if hosts:
        check = partial(_check_host, shell=shell, environment=environment)
        with ThreadPoolExecutor(_PARALLEL_CHECKS) as pool:
            found = dict(zip(hosts, pool.map(check, hosts), strict=True))
    else:
        problems = device_problems() if failure.cause == DEVICE_ERROR else []
        found = {socket.gethostname(): "; ".join(problems)}
    unhealthy = {host: problem for host, problem in found.items() if problem}
    return find_faulty_nodes(failure, unhealthy, list(found), run)


def _check_host(
    host: str, shell: RemoteShell = ssh_command, environment: Mapping[str, str] | None = None
) -> str:
    """Return the problems of a host's devices, or "" if there are none."""
    check = f"cd {shlex.quote(os.getcwd())}; {shlex.quote(sys.executable)} -m hpc_dl.health.devices"
    try:
        done = run_program(shell(host, check), CHECK_TIMEOUT, environment)
    except subprocess.TimeoutExpired:
        return f"it did not complete the health check within {CHECK_TIMEOUT:g} s"
    except OSError as error:
        print(f"hpc-dl launch: cannot check the health of {host}: {error}", file=sys.stderr)
        return ""
    if done.returncode == os.EX_UNAVAILABLE:
        return "; ".join(line.partition(": ")[2] for line in done.stdout.splitlines())
    return "it is unreachable" if done.returncode == _SSH_FAILED else ""
