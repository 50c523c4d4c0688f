"""Learn a job's pace, and decide when it has stalled and when it has hung.

`StallDetector` measures the time without any progress, of which activity is a part. `WaitDetector`
ignores activity, because an endless retry loop is as active as a validation.
"""

import math
from collections import deque

#: The shortest pause that is diagnosed, in seconds: during training, and before its first step.
STALL_SECONDS = 8.0
START_SECONDS = 60.0
#: A pause is unusual once it is this many times as long as the longest recent one.
_FACTOR = 2.0
#: The longest pause that can become usual, and the seconds after which a pause is forgotten.
_LONGEST_USUAL = 300.0
_MEMORY = 3600.0
#: Work in the background takes a few samples to show, so shorter timeouts are raised to this.
MIN_TIMEOUT = 5.0
#: The shortest wait for a busy rank that is reported, in seconds.
WAIT_SECONDS = 60.0
#: A later wait is reported once it is this many times as long as the last reported one.
_WAIT_FACTOR = 4.0


class StallDetector:
    """Tracks the time since a job's last progress. All times are those of the caller's clock.

    Args:
        timeout: Seconds without progress after which the job has hung, or 0 for never.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = max(timeout, MIN_TIMEOUT) if timeout else math.inf
        self.last_progress = 0.0
        self._has_started = False
        #: The end and the length of the pauses after which training went on, longest first.
        self._pauses = deque[tuple[float, float]]()
        self._next_survey: float | None = None

    def record_progress(self, when: float, has_started: bool = False) -> None:
        """Record that some rank has made progress."""
        if when > self.last_progress:
            if self._has_started:
                pause = min(when - self.last_progress, _LONGEST_USUAL)
                while self._pauses and self._pauses[-1][1] <= pause:
                    self._pauses.pop()
                self._pauses.append((when, pause))
                while self._pauses[0][0] < when - _MEMORY:
                    self._pauses.popleft()
            self.restart(when)
        self._has_started |= has_started

    def restart(self, now: float) -> None:
        """Count from now on, without learning from the pause."""
        self.last_progress, self._next_survey = now, None

    @property
    def threshold(self) -> float:
        """The seconds without progress after which the job is diagnosed."""
        usual = self._pauses[0][1] if self._pauses else 0.0
        learned = max(STALL_SECONDS, _FACTOR * usual) if self._has_started else START_SECONDS
        return min(learned, self.timeout)

    def is_survey_due(self, now: float) -> bool:
        """Return whether the ranks' stacks should be taken."""
        return now >= (self._next_survey or self.last_progress + self.threshold)

    def record_survey(self, now: float) -> None:
        """Schedule the next survey for when the pause has quadrupled, or for the timeout."""
        idle = now - self.last_progress
        due = min(4 * idle, self.timeout) if idle < self.timeout else 4 * idle
        self._next_survey = self.last_progress + due

    def survey_again(self, when: float) -> None:
        """Schedule the next survey."""
        self._next_survey = when

    def has_hung(self, now: float) -> bool:
        """Return whether the timeout has expired."""
        return now - self.last_progress >= self.timeout


class WaitDetector:
    """Decides when to report a wait for busy ranks, and when the step timeout has expired.

    Args:
        timeout: The step timeout in seconds, or 0 for none.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = max(timeout, MIN_TIMEOUT) if timeout else math.inf
        self._threshold = WAIT_SECONDS
        self._reported = -math.inf
        #: The times before which a wait does not count, for reports and for the timeout.
        self._excused = 0.0
        self._restarted = 0.0

    def excuse(self, now: float) -> None:
        """Report a wait only if it goes on for long enough from now."""
        self._excused = now

    def restart(self, now: float) -> None:
        """Count the timeout, too, from now on."""
        self.excuse(now)
        self._restarted = now

    def observe(self, since: float, now: float) -> bool:
        """Follow the wait that began at ``since``, and return whether it should be reported."""
        began = max(since, self._excused)
        if began <= self._reported:
            self._threshold = max(self._threshold, _WAIT_FACTOR * (now - began))
            return False
        return now - began >= self._threshold

    def record_report(self, since: float, now: float) -> None:
        """Record that the wait that began at ``since`` has been reported."""
        self._reported = now
        self.observe(since, now)

    def has_expired(self, last_step: float, now: float) -> bool:
        """Return whether the step timeout has expired."""
        return now - max(last_step, self._restarted) >= self.timeout
