"""Spike detection for losses and gradient norms.

A jump relative to recent steps is not enough: late in training, one hard batch can have a hundred
times the loss of its neighbors. A spike must therefore also exceed the level at which the run
began. And it must not last: a loss term that is switched on raises the level for good, and skipping
batches would not lower it.
"""

from collections import deque

from hpc_dl.core.averages import mean, median

#: The number of recent steps that a value is compared with.
WINDOW = 100
#: The first steps of a run define its initial level, and are not judged.
WARMUP_STEPS = 10
#: The square of a larger value overflows float32, and so would Adam's second moment. Such a value
#: is judged even in the first steps.
_OVERFLOWS = 2.0**64
#: The number of later steps that tell a spike from a change of level.
FOLLOWING_STEPS = 8
#: The median of this many values is the level after a spike.
_SAMPLE = 3


class SpikeDetector:
    """Compares one rank's value in each step with its earlier values.

    Args:
        factor: A spike is more than this many times the largest recent magnitude.
        above_initial: It is also more than this many times the initial level.

    >>> detector = SpikeDetector(5)
    >>> any(detector.judge(step, 2 / step) for step in range(1, 300))
    False
    >>> detector.judge(300, 0.3), detector.judge(301, 9.0)
    (None, 0.3)
    """

    def __init__(self, factor: float, above_initial: float = 1.0):
        self._factor = factor
        self._above_initial = above_initial
        self._recent = deque[tuple[int, float]](maxlen=WINDOW)
        self.initial: float | None = None
        """The mean magnitude in the run's first steps, or None before it is known."""
        self._initial_step = 0
        self.highest = 0.0
        """The largest magnitude that `accept` has seen in the run."""

    def accept(self) -> None:
        """Record that the recent steps were healthy, so that a checkpoint may follow them."""
        self.highest = max([self.highest, *(seen for _, seen in self._recent)])

    def judge(self, step: int, value: float, floor: float = 0.0) -> float | None:
        """Record a finite value; if it has jumped, return the level that it was compared with.

        A recent level below ``floor`` counts as ``floor``.
        """
        initial = self.initial
        if initial is not None and value <= self._above_initial * initial:  # as in most steps
            self._recent.append((step, abs(value)))
            return None
        recent = [seen for _, seen in self._recent]
        self._recent.append((step, abs(value)))
        if initial is None:
            if len(recent) + 1 >= WARMUP_STEPS:
                self.initial, self._initial_step = mean([*recent, abs(value)]), step
            level = max(recent, default=0.0)
            return level if value > max(_OVERFLOWS, self._factor * level) else None
        # A restore leaves no recent steps, and the level may have grown since the run began.
        level = max(recent if len(recent) >= WARMUP_STEPS else [*recent, initial, self.highest])
        limit = max(self._factor * level, self._above_initial * initial)
        return level if limit > 0 and value > max(limit, self._factor * floor) else None

    def return_to(self, step: int) -> None:
        """Forget the steps after ``step``."""
        while self._recent and self._recent[-1][0] > step:
            self._recent.pop()
        if self._initial_step > step:
            self.initial = None
            self._initial_step = 0


class Jump:
    """A value that has jumped, and the later ones that show whether it was a spike.

    A spike, which may span several steps, ends as abruptly as it began, or else explodes further.
    After a change of level, the values stay or decline gradually.

    Args:
        step: The step of the jump.
        value: The value in that step.
        factor: The ratio that counts as abrupt.
        symptom: Describes the jump for the log.

    >>> spike, change = Jump(7, 90.0, 5), Jump(7, 90.0, 5)
    >>> [spike.follow(value) for value in (80.0, 1.0, 2.0)]
    [None, None, True]
    >>> [change.follow(90.0 * 0.7**n) for n in range(1, 9)][-2:]
    [None, False]
    """

    def __init__(self, step: int, value: float, factor: float, symptom: str = ""):
        self.step = step
        self.symptom = symptom
        self._values = [value]
        self._factor = factor
        self._steps = 0

    @property
    def is_recent(self) -> bool:
        """Whether too few values have followed to say that the jump lasts."""
        return len(self._values) <= _SAMPLE

    def follow(self, value: float | None) -> bool | None:
        """Add the next step's value, if any; return whether this is a spike, or None if unknown."""
        self._steps += 1
        if value is not None:
            self._values.append(value)
        if not self.is_recent:
            raised, level = min(self._values[:-_SAMPLE]), median(self._values[-_SAMPLE:])
            if raised > self._factor * level or level > self._factor**2 * self._values[0]:
                return True
        return self.is_recent if self._steps == FOLLOWING_STEPS else None
