"""One task of an elastic job's ``srun`` step, which runs a rank whenever the launcher asks for one.

Usage: ``python -m hpc_dl.launch.slurm.agent STEP@ADDRESSES PYTHON_ARGUMENTS...``

A step has one agent for each slot of its node, and Slurm binds them like the tasks of an ordinary
job. A rank inherits the cores, memory and GPUs of its agent, and so does the rank that replaces it.
Slurm never sees a rank exit, so a failure affects no other rank.
"""

import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from hpc_dl.cluster.launcher_env import ROSTER_SECRET
from hpc_dl.core import connection
from hpc_dl.launch.processes import die_with_parent
from hpc_dl.launch.slurm.slingshot import job_vni_variables

#: Depending on its configuration, Slurm signals either all processes of a step or only its tasks.
_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


class Agent:
    """Runs one rank at a time, and reports its exit code to the launcher."""

    def __init__(self, link: socket.socket, command: Sequence[str]):
        self._link = link
        self._command = command
        self._rank: subprocess.Popen[bytes] | None = None

    def run(self) -> None:
        """Serve the launcher until it closes the connection, or Slurm ends the step."""
        signals, waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(waker)
        for number in (*_FORWARDED, signal.SIGQUIT, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)  # The pipe receives its number.
        is_ending = False
        try:
            while self._rank is not None or not is_ending:
                ready = select.select([self._link.fileno(), signals], [], [])[0]
                if signals in ready:
                    for received in os.read(signals, 256):
                        is_ending |= received == signal.SIGTERM
                        if received != signal.SIGCHLD and self._rank is not None:
                            self._rank.send_signal(received)
                else:
                    self._handle(connection.recv_json(self._link))
                if self._rank is not None and (code := self._rank.poll()) is not None:
                    self._kill_rank()
                    connection.send_json(self._link, code)
        except ConnectionError:
            pass  # The job has ended, or has released this slot.
        finally:
            self._kill_rank()

    def _handle(self, request: int | Mapping[str, str]) -> None:
        """Send the rank a signal, or start one with these variables."""
        if not isinstance(request, int):
            environment = {**os.environ, **job_vni_variables(os.environ), **request}
            agent = os.getpid()
            self._rank = subprocess.Popen(
                self._command,
                env=environment,
                process_group=0,
                preexec_fn=lambda: die_with_parent(agent, signal.SIGKILL),
            )
        elif self._rank is not None:
            self._rank.send_signal(request)

    def _kill_rank(self) -> None:
        """Kill the rank with its children, such as data loaders, which may hold GPU memory."""
        if self._rank is not None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._rank.pid, signal.SIGKILL)
            self._rank.wait()
            self._rank = None


def main(arguments: Sequence[str]) -> int:
    """Connect to the launcher and serve it; return the exit code."""
    step, _, addresses = arguments[0].partition("@")
    try:
        link = connection.connect_to_first(addresses, os.environ[ROSTER_SECRET])
        connection.send_json(link, [int(step), int(os.environ["SLURM_LOCALID"])])
    except OSError as error:
        host = socket.gethostname()
        print(f"hpc_dl: {host} cannot reach the launcher of its job ({error})", file=sys.stderr)
        return os.EX_UNAVAILABLE
    with link:
        Agent(link, [sys.executable, *arguments[1:]]).run()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
