"""Host the health monitor's coordinator in the process that starts a job's ranks."""

import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpc_dl.cluster.launcher_env import NEW_RUN_DIR, RUN_DIR
from hpc_dl.health.coordinator import Coordinator
from hpc_dl.health.records import Hang
from hpc_dl.launch.restarts.diagnosis import describe_exclusions, find_faulty_nodes, hang_failure
from hpc_dl.launch.restarts.evidence import hang_event
from hpc_dl.launch.restarts.policy import record_restart
from hpc_dl.runs.identity import chosen_run
from hpc_dl.runs.run_files import EXCLUDED

if TYPE_CHECKING:  # It imports NumPy, which the command line does not need.
    from hpc_dl.comm.tcp.roster import Roster


def run_directory(environ: Mapping[str, str]) -> str:
    """Return the run directory of ranks with this environment, which may not exist yet.

    Without one, return a path under which nothing can be read or written.
    """
    return environ.get(RUN_DIR) or environ.get(NEW_RUN_DIR) or os.devnull


def start_coordinator(
    environ: Mapping[str, str], size: int, report: Callable[[str], object], **options: Any
) -> Coordinator | None:
    """Start a `Coordinator`, or warn and return None: a job must not fail for lack of one."""
    try:
        return Coordinator(environ, size, **options)
    except OSError as error:
        report(f"hangs will not be diagnosed, because the monitor cannot start: {error}")
        return None


class HangEvictor:
    """Evicts the hung ranks of a fault-tolerant job from its roster.

    Args:
        roster: The job's membership service.
        size: The initial number of workers.
        report: Shows a line to the user.
        is_paused: Returns whether the ranks are waiting for more ranks, which is not a hang.
    """

    def __init__(
        self,
        roster: "Roster",
        size: int,
        report: Callable[[str], object],
        is_paused: Callable[[], bool] | None = None,
    ) -> None:
        self._roster = roster
        self._report = report
        self.evicted: deque[Hang] = deque()
        """The evictions that have not been passed to `record` yet."""
        options = {"hosts": roster.hosts, "secret": roster.secret, "is_paused": is_paused}
        self._coordinator = start_coordinator(
            os.environ, size, report, evict=self._evict, **options
        )
        self.variables = self._coordinator.variables() if self._coordinator else {}
        """The environment variables with which the nodes' monitors find the coordinator."""

    @property
    def ended(self) -> Hang | None:
        """The hang for which all ranks were killed, because no eviction could resolve it."""
        return self._coordinator.ended if self._coordinator else None

    def close(self) -> None:
        """Stop the coordinator."""
        if self._coordinator is not None:
            self._coordinator.close()

    def _evict(self, hang: Hang) -> None:
        self.evicted.append(hang)
        for number in hang.members:
            self._roster.process_ended(number, "it hung, and was evicted")

    def record(self, hang: Hang, host: str = "", hosts: Sequence[str] = ()) -> list[str]:
        """Add an eviction to the run's restarts, and return the hosts that are at fault.

        Args:
            hang: An item of `evicted`.
            host: The host of the evicted ranks, if they have a single one.
            hosts: The job's hosts, if it can do without one of them.
        """
        failure = hang_failure(hang_event(hang._asdict()))
        if host:  # Its name in the user's list may be an alias.
            named = [host if name == failure.node else name for name in failure.faulty]
            failure = failure._replace(node=host, faulty=named)
        run = chosen_run(os.environ) or run_directory(os.environ)
        faulty = find_faulty_nodes(failure, {}, hosts, run)
        ranks = ", ".join(map(str, hang.members))
        action = f"evicted rank {ranks}{describe_exclusions(faulty)}"
        failure = failure._replace(message=f"{failure.message}; {action}")
        record_restart(run, failure, "evict", faulty)
        if faulty:
            self._report(action)
            self._exclude_from_requeues(list(faulty))
        return list(faulty)

    def _exclude_from_requeues(self, nodes: list[str]) -> None:
        if (folder := Path(run_directory(os.environ), "slurm")).is_dir():
            try:
                with (folder / EXCLUDED).open("a") as file:
                    file.writelines(f"{node}\n" for node in nodes)
            except OSError as error:
                self._report(f"cannot write {folder / 'excluded'}: {error.strerror}")
