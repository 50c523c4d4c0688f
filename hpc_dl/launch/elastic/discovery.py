"""Ask a script of the user which hosts there are, while an elastic job runs."""

import subprocess
import threading
from collections.abc import Callable, Mapping
from typing import Protocol

from hpc_dl.core.programs import run_program
from hpc_dl.errors import OptionError
from hpc_dl.launch.hostfile import read_hosts

#: Seconds between two calls of the script, and for which one may run.
INTERVAL, TIMEOUT = 3.0, 30.0


class HostSource(Protocol):
    """Knows which hosts a job has, while these change."""

    hosts: Mapping[str, int] | None
    """The slots of each host; None: there is no answer yet."""


class HostDiscovery:
    """Calls a script every few seconds on a thread of its own, and keeps its last good answer.

    Args:
        script: prints the hosts in the format of a host file.
        report: called with a warning when the script fails in another way than before.
    """

    def __init__(self, script: str, report: Callable[[str], object]):
        self.hosts: Mapping[str, int] | None = None
        """The slots of each host; None: there is no answer yet."""
        self._script, self._report = script, report
        self._problem = ""
        self._closing = threading.Event()
        threading.Thread(target=self._run, name="hpc_dl.discovery", daemon=True).start()

    def close(self) -> None:
        """Call the script no more."""
        self._closing.set()

    def _run(self) -> None:
        while not self._closing.is_set():
            self.ask()
            self._closing.wait(INTERVAL)

    def ask(self) -> None:
        """Call the script once."""
        try:
            done = run_program([self._script], TIMEOUT)
            problem = f"it ended with exit code {done.returncode}" if done.returncode else ""
            output = f"{done.stdout}{done.stderr}".strip()
            if not problem:
                if hosts := read_hosts(done.stdout.splitlines()):
                    self.hosts = hosts
                else:
                    problem = "it named no hosts"
        except subprocess.TimeoutExpired:
            problem, output = f"it was still running after {TIMEOUT:g} s", ""
        except (OSError, OptionError) as error:
            problem, output = str(error), ""
        if problem and problem != self._problem:
            known = "the hosts stay as they are" if self.hosts else "no hosts are known yet"
            said = f"; it printed: {output[-500:]}" if output else ""
            self._report(f"{self._script}: {problem}; {known}{said}")
        self._problem = problem
