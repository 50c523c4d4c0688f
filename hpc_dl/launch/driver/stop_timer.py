"""Time the end of a job after a failure, a hang, a stop signal or its time limit.

After a failure, the order is torchrun's. The failed ranks shut down first, while their peers are
still there to take part in a save. Then the others get SIGTERM, and time for their handlers.
"""

import enum
import math
import os
from collections.abc import Callable, Container, Iterator, Mapping

from hpc_dl.core.text import plural
from hpc_dl.launch.protocol import ExitReport
from hpc_dl.stopping import shutdown

#: Seconds after which the user is told why a failed job has not ended yet.
_NOTICE_DELAY = 5.0
#: Seconds to wait for news of the rank whose exit has made another fail.
_CAUSE_TIMEOUT = 2.0
_NOTICE = "a rank has failed; waiting for threads, exit handlers and signal handlers"


class Step(enum.Enum):
    """A step towards the end of a job. Steps that are due together are taken in this order."""

    #: Have the keepers terminate the peers of a failed rank, and later kill those that remain.
    TERMINATE_PEERS = enum.auto()
    KILL_PEERS = enum.auto()
    #: Tell the user why that takes long.
    NOTICE = enum.auto()
    #: Have the ranks print their stacks, if they can be reached.
    TIME_LIMIT = enum.auto()
    #: Terminate the whole job, including mpirun, and later kill it.
    TERMINATE = enum.auto()
    KILL = enum.auto()


class StopTimer:
    """The state machine that tells a launcher when to take each `Step`.

    A step is taken at most once, and schedules its successor. An event can bring a step forward,
    but never postpones it.

    Args:
        size: The number of ranks.
        timeout: Seconds for the failed ranks to shut down, and again for the others.
        traceback_delay: Seconds between the time limit and SIGTERM.
        kill_delay: Seconds between SIGTERM and SIGKILL.
        say: Shows a message to the user.
    """

    def __init__(
        self,
        size: int,
        timeout: float,
        traceback_delay: float,
        kill_delay: float,
        say: Callable[[str], None],
    ) -> None:
        self.taken: set[Step] = set()
        #: The first signal with which the user has asked the job to stop.
        self.stop_signal: int | None = None
        #: The first rank to fail and its exit status, if it could not report the failure itself.
        self._first_failure = math.inf
        self._early_exits: set[int] = set()
        self.crash: tuple[int, int] | None = None
        #: Whether the job has reached its time limit before it had any other reason to end.
        self.is_time_limit_first = False
        #: The number of ranks whose keepers have not reported an exit.
        self.running = size
        self._size = size
        self._timeout = timeout
        self._say = say
        self._due = dict.fromkeys(Step, math.inf)
        self._successors = {
            Step.TERMINATE_PEERS: (Step.KILL_PEERS, timeout),
            Step.TIME_LIMIT: (Step.TERMINATE, traceback_delay),
            Step.TERMINATE: (Step.KILL, kill_delay),
        }

    @property
    def is_ending(self) -> bool:
        """Whether the job's termination has been scheduled."""
        return self._due[Step.TERMINATE] < math.inf

    def schedule(self, step: Step, at: float) -> None:
        """Make a step due no later than the given time."""
        self._due[step] = min(self._due[step], at)

    def observe_exits(
        self,
        now: float,
        reports: Mapping[int, ExitReport],
        statuses: Mapping[int, int],
        disconnected: Container[int] = (),
    ) -> None:
        """Follow ranks with keepers, given all reports and exit statuses in order of arrival.

        MPI has aborted the ranks in ``disconnected`` because a peer had exited. They count as the
        cause only if nothing is known of that peer.
        """
        self.running = self._size - len(statuses)
        if Step.TERMINATE_PEERS not in self.taken:
            awaited = [rank for rank, report in reports.items() if report.code]
            if awaited:
                self._first_failure = min(self._first_failure, now)
            if now <= self._first_failure + _CAUSE_TIMEOUT:
                self._early_exits.update(statuses)
            abnormal = []
            aborted = []
            for rank, status in statuses.items():
                if status and rank in disconnected and rank not in reports:
                    aborted.append((rank, status))
                elif status > 0 and rank not in reports and rank not in self._early_exits:
                    continue  # It has given up on the failed rank, whose shutdown is slow.
                elif status:
                    abnormal.append((rank, status))
            crashes = [entry for entry in abnormal if entry[0] not in reports]
            if len(reports) < self._size:  # The others may wait for one that abandoned an epoch.
                stopped = {rank for rank, report in reports.items() if report.resumable}
                crashes += [x for x in abnormal if x[0] in stopped and x[1] == os.EX_TEMPFAIL]
            self.crash = None
            # A peer's "connection closed" can overtake the status of the crash that caused it.
            if crashes and crashes[0] == abnormal[0]:
                self.crash = crashes[0]
            if not (awaited or crashes):
                if aborted:
                    self.crash = aborted[0]
                    self.schedule(Step.TERMINATE_PEERS, now + _CAUSE_TIMEOUT)
                    return
                # A rank that aborts after its script has ended is no reason to disturb the others.
                if not (abnormal and len(reports) == self._size):
                    return
                self.crash = abnormal[0]
                awaited = list(reports)
            # The margin lets a failed rank enforce its own time limit, and say so.
            delay = 0 if statuses.keys() >= set(awaited) else self._timeout + 1
            self.schedule(Step.TERMINATE_PEERS, now + delay)
            self.schedule(Step.NOTICE, now + _NOTICE_DELAY)
        if not self.running:  # Only the keepers are left.
            self.schedule(Step.KILL_PEERS, now)

    def due_steps(self, now: float) -> Iterator[Step]:
        """Yield the steps that the launcher has to take now."""
        for step in Step:
            if step in self.taken or now < self._due[step]:
                continue
            self.taken.add(step)
            if step is Step.TIME_LIMIT:
                self.is_time_limit_first = not self.is_ending
            elif step is Step.NOTICE and self.running:
                self._say(_NOTICE)
            elif step is Step.KILL_PEERS and self.running:
                self._say(shutdown.overdue_message(plural(self.running, "rank"), self._timeout))
            if step in self._successors:
                successor, delay = self._successors[step]
                self.schedule(successor, now + delay)
            yield step
