"""Which iterations over a loader, or *passes*, move its position.

A loader has one position, but scripts also iterate over it to look at a batch, to compute
statistics or to evaluate. A pass begins at its first ``next()``, and a plain loop goes through::

    UNDECIDED -> TRAINING -> ended

Other loops take the remaining transitions:

| Event                           | From      | To                                               |
|---------------------------------|-----------|--------------------------------------------------|
| a pass begins                   |           | EXTRA within a TRAINING, ENDLESS or EXTRA pass,  |
|                                 |           | or after TRAINING in one epoch of ``epochs()``;  |
|                                 |           | it starts that epoch again                       |
|                                 |           | ENDLESS for ``endless()``, UNDECIDED otherwise   |
| another pass begins             | UNDECIDED | paused, and undone for the time being            |
| its ``next()``, or a step after | paused    | UNDECIDED, where it was                          |
| the other pass has ended        |           |                                                  |
| ``Checkpointer.step()``         | UNDECIDED | TRAINING                                         |
|                                 | paused    | ended, if another pass is running                |
|                                 | EXTRA     | ended after one batch, and else warned of        |
| the iterator is exhausted,      | TRAINING  | ended; the next pass begins a new epoch          |
| closed or dropped               | ENDLESS   | ended; the next pass continues                   |
|                                 | EXTRA     | ended and undone                                 |
|                                 | UNDECIDED | ended and undone after one batch, which is a     |
|                                 |           | *look*; otherwise as from TRAINING, but          |
|                                 |           | ``epochs()`` and ``restore()`` undo it           |
| ``restore()``, or a new epoch   | any       | ended, as if it were closed                      |
| of ``epochs()``                 |           |                                                  |

Only the methods of ``Passes`` change these states, and none of them communicates.
"""

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from hpc_dl.core.loaded_batches import FailedBatch
from hpc_dl.data.sampling.state import Position
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.ranks import warn
from hpc_dl.torch.loading.source import BatchSource

#: After this many looks in a row, the script seems to expect a new batch from each.
_MOST_LOOKS = 10

#: Returns the batches of a new pass, given whether the loader is known to be used for training.
Read = Callable[[bool], Generator[Any, None, None]]


class Role(Enum):
    """The purpose of a pass."""

    UNDECIDED = auto()
    """It moves the position, but no step has shown yet that it trains."""
    TRAINING = auto()
    ENDLESS = auto()
    """It is one epoch of an endless iterator."""
    EXTRA = auto()
    """It runs within or after the pass that trains this epoch."""


@dataclass(eq=False)
class Pass:
    """One iteration over a loader."""

    batches: Generator[Any, None, None]
    epoch: int
    undo: Callable[[], None]
    """Returns to the position from before the pass."""
    role: Role
    outer: "Pass | None" = None
    yielded: int = 0
    has_steps: bool = False
    """Whether ``Checkpointer.step`` was called during it."""
    is_complete: bool = False
    has_failed: bool = False
    """Whether its last item was a `FailedBatch` that has not been counted yet."""

    def __iter__(self) -> Iterator[Any]:
        for batch in self.batches:
            self.has_failed = isinstance(batch, FailedBatch)
            if not self.has_failed:
                self.yielded += 1
            yield batch

    def go_on(self) -> None:
        """Count a batch whose error the script has caught."""
        if self.has_failed:
            self.has_failed = False
            self.yielded += 1
            next(self.batches)


class Passes:
    """The passes over one loader.

    Args:
        source: Keeps the position.
    """

    def __init__(self, source: BatchSource):
        self._source = source
        self.running: Pass | None = None
        """The innermost pass."""
        self.epoch: int | None = None
        """The epoch that ``epochs()`` has yielded, while the script works on it."""
        self.is_tracked = False
        self._paused: tuple[Pass, Callable[[], None]] | None = None
        """A pass that another one has interrupted before any step, and the way back to it."""
        self._last: tuple[Pass, Position] | None = None
        """The last pass that has moved the position, and where it ended."""
        self._undo_untrained: Callable[[], None] | None = None
        self._looks = 0

    def __reduce__(self) -> tuple[Any, ...]:
        # Like torch's loader, ours can be copied without its iterators.
        return Passes, (self._source,), {"is_tracked": self.is_tracked}

    def begin(self, read: Read, between_epochs: Callable[[], None]) -> Pass:
        """Begin a pass. ``between_epochs`` is called first, unless it belongs to a running epoch.

        Raises:
            OptionError: The script has moved the sampler within ``epochs()``.
        """
        source = self._source
        outer = self.running
        if outer is not None and outer.role is Role.UNDECIDED:
            # Only later events tell a forgotten iterator from a loop that encloses this one.
            self._end_paused()
            self._paused = (outer, source.bookmark())
            self.running = None
            outer.undo()
            outer = None
        last = self._last_pass()
        has_trained = last is not None and last.has_steps
        inner = last if self.epoch is not None and has_trained else None
        trained = outer or inner
        if trained is None and self.epoch is None:
            between_epochs()
        undo = source.bookmark()
        if trained is not None:
            source.restart(trained.epoch)
        elif self.epoch is not None:
            if self._undo_untrained is not None:
                self._undo_untrained()
            if source.position.epoch != self.epoch:
                raise OptionError(
                    f"the sampler was moved to epoch {source.position.epoch} during epoch "
                    f"{self.epoch} of loader.epochs(), which sets the epoch itself; remove "
                    "set_epoch()"
                )
        elif last is not None:  # As in torch, a loop after `break` begins a new epoch.
            source.end_epoch(last.epoch)
        role = Role.UNDECIDED if trained is None else Role.EXTRA
        batches = read(has_trained or self.epoch is not None)
        self.running = Pass(batches, source.position.epoch, undo, role, outer)
        return self.running

    def begin_endless(self, read: Read) -> Pass:
        """Begin a pass that continues where the last step has left off."""
        self.end_all()
        self.rewind()
        source = self._source
        self.running = Pass(read(True), source.position.epoch, source.bookmark(), Role.ENDLESS)
        return self.running

    def end(self, own: Pass) -> None:
        """End a pass and those within it, unless it has ended already."""
        if self._paused is not None and self._paused[0] is own:
            self._end_paused()
        if not self.unwind_to(own):
            return
        own.batches.close()
        self.running = own.outer
        if own.role is Role.ENDLESS:
            return
        if own.role is Role.EXTRA:
            own.undo()
        elif own.role is Role.UNDECIDED and own.yielded <= 1 and not own.is_complete:
            own.undo()
            self._looks += 1
            if self._looks == _MOST_LOOKS and self._source.is_random:
                warn(
                    "next(iter(loader)) only looks at the next batch, so it returns the same one "
                    "each time. To get new batches, call next() on one iterator, loader.endless()"
                )
        else:
            self._looks = 0
            if own.role is Role.UNDECIDED:
                self._undo_untrained = self._undo_untrained or own.undo
                if self.is_tracked and self.epoch is None:
                    # A resumed run must not continue an evaluation that `break` has ended.
                    self._source.end_epoch(own.epoch)
            self._last = (own, self._source.position)

    def unwind_to(self, own: Pass) -> bool:
        """End the passes within ``own``; return False if that is not running."""
        found = self.running
        while found is not None and found is not own:
            found = found.outer
        while found is not None and self.running is not None and self.running is not own:
            self.end(self.running)
        return found is not None

    def return_to(self, own: Pass) -> None:
        """Continue a pass after others have interrupted it.

        Raises:
            OptionError: It has ended meanwhile.
        """
        if self._paused is not None and self._paused[0] is own:
            go_back = self._paused[1]
            self._paused = None
            self.end_all()
            go_back()
            self.running = own
            self._last = None
        elif not self.unwind_to(own):
            raise OptionError(
                "this iterator cannot continue, because restore(), a new epoch or another loop "
                "has moved its loader. Call iter(loader) again, or create a second loader"
            )

    def end_all(self) -> None:
        """End the running and paused passes."""
        self._end_paused()
        while self.running is not None:
            self.end(self.running)

    def rewind(self) -> None:
        """Undo the passes since the last step, such as one that computes the data's mean."""
        if self._last_pass() is not None and self._undo_untrained is not None:
            self._undo_untrained()
        self.forget()

    def forget(self) -> None:
        """Make the position final, so that the next pass begins at it."""
        self._last = None
        self._undo_untrained = None

    def end_extra(self) -> None:
        """End the passes whose position is not that of training, before a save."""
        while (own := self.running) is not None and own.role is Role.EXTRA and not own.has_steps:
            self.end(own)

    def step(self) -> Pass | None:
        """Attribute a step to a pass, and return that if it is running."""
        if self.running is None and self._paused is not None:
            last = self._last_pass()
            # Outside `epochs`, a complete pass is an epoch, after which a script may report a step.
            if self.epoch is not None or last is None or not last.is_complete:
                self.return_to(self._paused[0])
        self._end_paused()
        own = self.running
        while own is not None and own.outer is not None and own.yielded <= 1:
            self.end(own)  # The script has kept the iterator of a look.
            own = self.running
        if own is not None:
            own.go_on()
        stepped = own
        if own is None and self._last is not None and self.epoch is not None:
            stepped = self._last[0]  # The script reports one step for each epoch.
        if stepped is not None:
            stepped.has_steps = True
            if stepped.role is Role.UNDECIDED:
                stepped.role = Role.TRAINING
            elif stepped.role is Role.EXTRA:
                warn(
                    "checkpoint.step() was called in a second loop over the loader in one epoch. "
                    "That loop repeats the batches, and cannot resume exactly; train in one loop "
                    "for each epoch of loader.epochs()"
                )
        self._undo_untrained = None
        return own

    def _end_paused(self) -> None:
        if self._paused is not None:
            go_back = self._source.bookmark()
            self._paused[0].batches.close()
            self._paused = None
            go_back()

    def _last_pass(self) -> Pass | None:
        """Return the last pass, or forget it if the script has set the position since."""
        if self._last is not None and self._last[1] != self._source.position:
            self.forget()
        return None if self._last is None else self._last[0]
