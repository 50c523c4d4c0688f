"""Host discovery for elastic jobs: polls a user's script for the available hosts."""

import subprocess
import threading
from collections.abc import Callable, Mapping
from typing import Protocol

from hpc_dl.core.programs import run_program
from hpc_dl.errors import OptionError
from hpc_dl.launch.driver.hostfile import read_hosts

#: Seconds between runs of the script, and the time limit of each run.
INTERVAL = 3.0
TIMEOUT = 30.0


class HostSource(Protocol):
    """A source of an elastic job's changing host list."""

    hosts: Mapping[str, int] | None
    """The number of slots on each host, or None before the first answer."""


class HostDiscovery:
    """Runs a discovery script periodically on a thread, and keeps its last valid answer.

    Args:
        script: A program that prints the hosts in hostfile format.
        report: Called with a warning whenever the script fails in a new way.
    """

    def __init__(self, script: str, report: Callable[[str], object]):
        self.hosts: Mapping[str, int] | None = None
        """The number of slots on each host, or None before the first answer."""
        self._script = script
        self._report = report
        self._problem = ""
        self._closing = threading.Event()
        threading.Thread(target=self._run, name="hpc_dl.discovery", daemon=True).start()

    def close(self) -> None:
        """Stop polling."""
        self._closing.set()

    def _run(self) -> None:
        while not self._closing.is_set():
            self.ask()
            self._closing.wait(INTERVAL)

    def ask(self) -> None:
        """Run the script once."""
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
