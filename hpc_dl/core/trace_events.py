"""Single events of this rank, kept in memory while a time line is being written."""

import threading
import time
from typing import NamedTuple

#: The thread that trains, in time lines: the main one, wherever the end of a step is reported.
TRAINING = "training"
_names = {"MainThread": TRAINING}


class Event(NamedTuple):
    """What a thread did for some time."""

    name: str
    begin: float
    """Of ``time.perf_counter``."""
    end: float
    """Equal to ``begin`` for a moment."""
    thread: str


class EventLog:
    """The events of this rank since the log was made."""

    def __init__(self, most: int = 1_000_000, mark_steps: bool = False) -> None:
        """Begin without any.

        Args:
            most: further events are left out.
            mark_steps: also keep the moment at which each step begins.
        """
        self.events: list[Event] = []
        self.left_out = 0
        """How many events came after ``most``."""
        self._most, self._mark_steps, self._steps = most, mark_steps, 0

    def add(self, name: str, begin: float, end: float | None = None, thread: str = "") -> None:
        """Keep an event.

        Args:
            begin, end: of ``time.perf_counter``; by default it ends now.
            thread: by default the calling one.
        """
        if len(self.events) >= self._most:
            self.left_out += 1
            return
        end = time.perf_counter() if end is None else end
        thread = thread or threading.current_thread().name
        self.events.append(Event(name, begin, end, _names.get(thread, thread)))

    def add_step(self, begin: float | None, reduction: float, end: float) -> None:
        """Keep a step, and the reduction at its end; the first one of a training has no begin."""
        self._steps += 1
        self.add("reduction", reduction, end, TRAINING)
        if begin is not None:
            if self._mark_steps:
                self.add("CYCLE_START", begin, begin, TRAINING)
            self.add(f"step {self._steps}", begin, end, TRAINING)
