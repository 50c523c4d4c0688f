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
|                                 | EXTRA     | ended and undone; continuing it is an error      |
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
from typing import Any, NamedTuple

from hpc_dl.core.step_clock import clock
from hpc_dl.data.sampling.state import Position
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.ranks import warn
from hpc_dl.torch.loading.source import BatchSource
from hpc_dl.training.loaded_batches import FailedBatch

#: After this many looks in a row, the script seems to expect a new batch from each.
_MOST_LOOKS = 10
#: One iteration of a training loop may count as several steps, as that of a GAN does.
_STEPS_PER_ITERATION = 4
_ONLY_LOOKS = (
    "next(iter(loader)) only looks at the next batch, and does not use it up. To get new batches, "
    "call next() on one iterator, `batches = loader.endless()`. To get the same, keep the batch"
)

#: Returns the batches of a new pass, given whether ``epochs()`` or ``endless()`` may train on it.
Read = Callable[[bool], Generator[Any]]


class Role(Enum):
    """The purpose of a pass."""

    UNDECIDED = auto()
    """It moves the position, but no step has shown yet that it trains."""
    TRAINING = auto()
    ENDLESS = auto()
    """It is one epoch of an endless iterator."""
    EXTRA = auto()
    """It runs within or after the pass that trains this epoch."""


class Loop(NamedTuple):
    """Identifies the pass that has trained an epoch."""

    epoch: int
    number: int
    """How many passes the script had begun before it within ``epochs()``, in that epoch."""


@dataclass(eq=False)
class Pass:
    """One iteration over a loader."""

    batches: Generator[Any]
    epoch: int
    undo: Callable[[], None]
    """Returns to the position from before the pass."""
    role: Role
    outer: "Pass | None" = None
    number: int = 0
    yielded: int = 0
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
        self.begun = 0
        """The number of passes since any tracked loader's ``epochs()`` has yielded."""
        self.has_iterator = False
        """Whether the script has called ``iter()`` since then. ``zip`` may never use the result."""
        self.trained: Loop | None = None
        """The last pass that a step was attributed to."""
        self.ended: Loop | None = None
        """The pass that the saved run had ended, until this run has taken a step after it."""
        self.is_tracked = False
        self.restored: Position | None = None
        """The position in the middle of a loop that was restored, until a step continues it."""
        self._paused: tuple[Pass, Callable[[], None]] | None = None
        """A pass that another one has interrupted before any step, and the way back to it."""
        self._last: tuple[Pass, Position] | None = None
        """The last pass that has moved the position, and where it ended."""
        self._undo_untrained: Callable[[], None] | None = None
        self._looks = 0
        self._steps = 0
        self._looks_in_steps: tuple[int, int] = 0, 0
        """How many consecutive iterations have had a look, and the count of steps at the last."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Like torch's loader, ours can be copied without its iterators.
        return Passes, (self._source,), {"is_tracked": self.is_tracked}

    def begin(
        self,
        read: Read,
        between_epochs: Callable[[], None],
        requested_epoch: Callable[[], int | None],
    ) -> Pass:
        """Begin a pass. ``between_epochs`` is called first, unless it belongs to a running epoch.

        Outside ``epochs()``, ``requested_epoch`` then returns the epoch that the script has set.

        Raises:
            OptionError: The script has moved the sampler within ``epochs()``, or trains on looks.
        """
        if self._looks_in_steps[0] >= _MOST_LOOKS:
            raise OptionError(f"each step gets the same batch, because {_ONLY_LOOKS}")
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
        trained = None if outer is None else outer.epoch
        if self.ended is not None:
            trained = self.ended.epoch
        elif trained is None and self.trained is not None and self.trained.epoch == self.epoch:
            trained = self.epoch
        if trained is None and self.epoch is None:
            between_epochs()
        undo = source.bookmark()
        if trained is not None:
            source.restart(trained)
        elif self.epoch is not None:
            if self._undo_untrained is not None:
                self._undo_untrained()
            if source.position.epoch != self.epoch:
                raise OptionError(
                    f"the sampler was moved to epoch {source.position.epoch} during epoch "
                    f"{self.epoch} of loader.epochs(), which sets the epoch itself; remove "
                    "set_epoch()"
                )
        elif (epoch := requested_epoch()) is not None:
            source.restart(epoch)
        elif last is not None:  # As in torch, a loop after `break` begins a new epoch.
            source.end_epoch(last.epoch)
        role = Role.UNDECIDED if trained is None else Role.EXTRA
        batches = read(trained is None and self.epoch is not None)
        self.running = Pass(batches, source.position.epoch, undo, role, outer, self.begun)
        self.begun += 1
        return self.running

    def skips_next(self) -> bool:
        """Return whether the next pass is the one that the saved run had ended, and count it."""
        if self.ended is None or self.ended.number != self.begun:
            return False
        self.end_all()
        self._source.end_epoch(self.ended.epoch)  # `set_epoch` may have returned to it.
        self.begun += 1
        return True

    def begin_endless(self, read: Read) -> Pass:
        """Begin a pass that continues where the last step has left off."""
        self.end_all()
        self.rewind()
        self.ended = None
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
        is_look = own.role is not Role.TRAINING and own.yielded <= 1 and not own.is_complete
        if is_look and self._source.is_random:
            self._count_look(own)
        if is_look or own.role is Role.EXTRA:
            own.undo()
        else:
            self._looks = 0
            self._looks_in_steps = 0, 0
            if own.role is Role.UNDECIDED:
                self._undo_untrained = self._undo_untrained or own.undo
                if self.is_tracked and self.epoch is None:
                    # A resumed run must not continue an evaluation that `break` has ended.
                    self._source.end_epoch(own.epoch)
            self._last = (own, self._source.position)

    def _count_look(self, own: Pass) -> None:
        steps = self._steps + clock.times().steps
        looks, last = self._looks_in_steps
        if steps != last:
            self._looks_in_steps = (looks + 1 if steps - last <= _STEPS_PER_ITERATION else 1), steps
        self._looks += own.role is not Role.EXTRA
        if self._looks == _MOST_LOOKS:
            warn(_ONLY_LOOKS)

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
            if own.role is Role.EXTRA:
                raise OptionError(
                    "a second loop over the loader in one epoch repeats its batches, so it cannot "
                    "continue after checkpoint.step() or save(). Train in one loop for each epoch "
                    "of loader.epochs(), or create a second loader"
                )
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

    @property
    def is_exhausted(self) -> bool:
        """Whether the last pass that has moved the position has reached the end of its epoch."""
        last = self._last_pass()
        return last is not None and last.is_complete

    def finish_epoch(self) -> None:
        """End the epoch of a training loop that was left early, as the next pass would.

        A checkpoint does not record the pass, so a resumed run would continue it instead.
        """
        if self.running is not None or self._paused is not None:
            return
        last = self._last_pass()
        if last is not None and last.role is Role.TRAINING:
            self._source.end_epoch(last.epoch)
        elif self.has_iterator and self.restored == self._source.position:
            self._source.end_epoch(self.restored.epoch)

    def end_extra(self) -> None:
        """End the passes whose position is not that of training."""
        while self.running is not None and self.running.role is Role.EXTRA:
            self.end(self.running)

    def settle(self) -> None:
        """Leave only the pass running that a step may belong to."""
        if self.running is None and self._paused is not None:
            last = self._last_pass()
            # Outside `epochs`, a complete pass is an epoch, after which a script may report a step.
            if self.epoch is not None or last is None or not last.is_complete:
                self.return_to(self._paused[0])
        self._end_paused()
        self.end_extra()

    def step(self, is_in_any_loop: bool) -> None:
        """Attribute a step to a pass, after `settle`."""
        self._steps += 1
        own = self.running
        if own is not None:
            self.restored = None
        if self.ended is not None:
            self.trained = self.ended
            self.ended = None
        if own is not None:
            own.go_on()
            if own.role is Role.UNDECIDED:
                own.role = Role.TRAINING
        elif not is_in_any_loop:
            own = self._last_pass()  # The script reports one step for each epoch.
        elif self.epoch is not None and self._undo_untrained is not None:
            self.rewind()  # The loop that trains on this loader is still to come.
        if own is not None:
            self.trained = Loop(own.epoch, own.number)
        self._undo_untrained = None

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
