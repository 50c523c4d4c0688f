"""`DataLoader`: torch's loader, sharded over the ranks and resumable at any batch.

A loader has one position, but scripts also iterate over it for other purposes than training. This
file decides which iterations, or *passes*, move the position.
"""

import inspect
import logging
import sys
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from torch.utils import data

from hpc_dl import world
from hpc_dl.core.omissions import warn_of_omission
from hpc_dl.core.skip_list import SkipList
from hpc_dl.data.sampling.sampler import ShardedSampler
from hpc_dl.data.sampling.state import Position
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.indexed import IndexedBatches
from hpc_dl.torch.loading.stream import StreamBatches

log = logging.getLogger("hpc_dl")
T_co = TypeVar("T_co", covariant=True)

_SHARDING_OPTIONS = set(inspect.signature(ShardedSampler).parameters)
_SHARDING_OPTIONS -= {"samples", "batch_size", "shuffle"}
#: After this many looks in a row, the script seems to expect a new batch from each.
_MOST_LOOKS = 10


@dataclass(eq=False)
class _Pass:
    """One iteration over a loader."""

    batches: Generator[Any, None, None]
    epoch: int
    undo: Callable[[], None]
    """Returns to the position from before the pass."""
    is_extra: bool
    """Whether it runs within or after the pass that trains this epoch."""
    outer: "_Pass | None"
    yielded: int = 0
    trains: bool = False
    """Whether ``Checkpointer.step`` was called during it."""
    is_complete: bool = False


class DataLoader(data.DataLoader[T_co]):
    """A ``torch.utils.data.DataLoader`` that shards the data and resumes with the next batch.

    Every rank must create it, with the whole dataset, after ``hvd.init()``. An ``IterableDataset``
    has to shard itself. Each batch is read and collated under its own seed for torch, NumPy and
    ``random``, so augmentation repeats after a resume and leaves the model's random numbers alone.

    For a map-style dataset, ``loader.sampler`` is the ``ShardedSampler`` that holds the position.

    >>> loader = hvd.DataLoader(data, batch_size=32, shuffle=True)  # doctest: +SKIP
    >>> checkpoint.track(loader=loader).restore()  # doctest: +SKIP
    >>> for epoch in loader.epochs(90):  # doctest: +SKIP
    ...     for x, y in loader:
    ...         train_a_step(x, y)
    ...         checkpoint.step()

    Args:
        dataset: A map-style dataset, or an ``IterableDataset``.
        *args: The arguments of torch's loader. ``batch_size`` is that of one rank.
        **kwargs: Those of torch's loader, and the options of ``ShardedSampler``. ``remainder``
            defaults to ``"pad"``, so that all ranks get equally many batches; evaluate with
            ``"uneven"``. ``seed`` defaults to the seed that rank 0 has given to ``generator`` or
            to ``torch.manual_seed``. ``rank`` and ``size`` default to those of the job; with
            another ``size``, the ranks are not compared, and ``seed`` defaults to 0.

    Raises:
        OptionError: The ranks differ in the length of the dataset, the options or the order of a
            custom sampler, or that order cannot be repeated.
    """

    #: Tells a ``Checkpointer`` that `load_state_dict` handles a change of the world size.
    _first_rank_suffices = True

    def __init__(self, dataset: data.Dataset[T_co], *args: Any, **kwargs: Any):
        given = {name: kwargs.pop(name) for name in sorted(_SHARDING_OPTIONS & kwargs.keys())}
        options = {name: value for name, value in given.items() if value is not None}
        if not kwargs.pop("in_order", True):
            _warn("in_order=False is ignored, because a resumed run must know which batches it had")
        super().__init__(dataset, *args, **kwargs)
        self._source: IndexedBatches | StreamBatches
        if isinstance(dataset, data.IterableDataset):
            self._source = StreamBatches(self, options)
        else:
            self._source = IndexedBatches(self, options)
            # torch refuses the assignment, because its own iterators would not follow it.
            vars(self)["sampler"] = self._source.position
        self._sampler = self._source.position
        self._running: _Pass | None = None
        self._paused: tuple[_Pass, Callable[[], None]] | None = None
        """A pass that another one has interrupted before any step, and the way back to it."""
        self._last: tuple[_Pass, Position] | None = None
        """The last pass that has moved the position, and where it ended."""
        self._undo_untrained: Callable[[], None] | None = None
        self._epoch: int | None = None
        """The epoch that `epochs` has yielded, while the script works on it."""
        self._stage_end = 0
        self._deferred: list[Callable[[], object]] = []
        self._is_tracked = False
        self._restored_epoch = 0
        self._looks = 0

    def __len__(self) -> int:
        """Return the number of this rank's batches in a whole epoch, also after a resume."""
        if isinstance(self._sampler, ShardedSampler):
            return len(self._sampler.batches)
        return super().__len__()

    def __getstate__(self) -> dict[str, Any]:
        # Like torch's loader, this one can be copied without its iterators.
        passes = dict.fromkeys(("_running", "_paused", "_last", "_undo_untrained", "_epoch"))
        return {**vars(self), **passes, "_deferred": []}

    def epochs(self, stop: int) -> Iterator[int]:
        """Yield the epochs that remain of ``range(stop)``, beginning with the restored one.

        The epochs of all stages are numbered together: after ``epochs(3)``, ``epochs(5)`` yields 3
        and 4. Iterations without ``checkpoint.step()``, such as an evaluation on the training data,
        use up no epoch.

        Raises:
            OptionError: An earlier stage has already reached ``stop``.
        """
        self._end_passes()
        self._rewind()
        first = self._sampler.epoch
        if 0 < stop <= min(first, self._stage_end):
            raise OptionError(
                f"loader.epochs({stop}) would train nothing, because an earlier loop has reached "
                f"epoch {first}. Create a new loader for each stage, or pass the total of all "
                f"stages, as in loader.epochs({first + stop})"
            )
        if self._stage_end and first < stop and _rank() == 0:
            log.info("loader.epochs(%d) continues with epoch %d", stop, first)
        self._stage_end = stop
        while (epoch := self._sampler.epoch) < stop:
            self._run_deferred()
            self._epoch = epoch
            try:
                yield epoch
                if self._epoch is not None:  # Otherwise the script has restored another position.
                    self._end_passes()
                    self._sampler._end_epoch(epoch)
                    if self._sampler.epoch <= epoch:
                        self._sampler._restart(epoch + 1)
            finally:
                self._epoch = None
                self._last = None
                self._undo_untrained = None

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        """Yield this rank's remaining batches of the epoch."""
        own = self._begin_pass()
        # An iterator in a global variable is closed only after Python has cleared the modules.
        is_finalizing = sys.is_finalizing
        try:
            for batch in own.batches:
                own.yielded += 1
                yield batch
                if self._running is not own:
                    self._return_to(own)
            own.is_complete = True
        finally:
            if not is_finalizing():
                self._end_pass(own)

    # --- passes ---------------------------------------------------------------------------

    def _begin_pass(self) -> _Pass:
        sampler = self._sampler
        outer = self._running
        if outer is not None and not outer.trains and not outer.is_extra:
            # Only later events tell a forgotten iterator from a loop that encloses this one.
            self._end_paused()
            self._paused = (outer, sampler._bookmark())
            self._running = None
            outer.undo()
            outer = None
        last = self._last_pass()
        trained = outer or (last if self._epoch is not None and last and last.trains else None)
        # After `epochs` has ended, one rank alone may look at a batch, as for an export.
        if trained is None and self._epoch is None and not self._stage_end:
            self._run_deferred()
        undo = sampler._bookmark()
        if trained is not None:
            sampler._restart(trained.epoch)
        elif self._epoch is not None:
            if self._undo_untrained is not None:
                self._undo_untrained()
            if sampler.epoch != self._epoch:
                raise OptionError(
                    f"the sampler was moved to epoch {sampler.epoch} during epoch {self._epoch} of "
                    "loader.epochs(), which sets the epoch itself; remove set_epoch()"
                )
        elif last is not None:  # As in torch, a loop after `break` begins a new epoch.
            sampler._end_epoch(last.epoch)
        batches = self._source.read(self)
        self._running = _Pass(batches, sampler._position.epoch, undo, trained is not None, outer)
        return self._running

    def _end_pass(self, own: _Pass) -> None:
        if self._paused is not None and self._paused[0] is own:
            self._end_paused()
        if not self._unwind_to(own):
            return
        own.batches.close()
        self._running = own.outer
        if own.is_extra:
            own.undo()
        elif own.yielded <= 1 and not own.trains and not own.is_complete:
            own.undo()
            self._looks += 1
            if self._looks == _MOST_LOOKS and self._source.is_shuffled:
                _warn(
                    "next(iter(loader)) only looks at the next batch, so it returns the same one "
                    "each time. To get new batches, keep one iterator and call next() on that"
                )
        else:
            self._looks = 0
            if not own.trains:
                self._undo_untrained = self._undo_untrained or own.undo
                if self._is_tracked and self._epoch is None:
                    # A resumed run must not continue an evaluation that `break` has ended.
                    self._sampler._end_epoch(own.epoch)
            self._last = (own, self._sampler._position)

    def _unwind_to(self, own: _Pass) -> bool:
        """End the passes within ``own``; return False if that is not running."""
        found = self._running
        while found is not None and found is not own:
            found = found.outer
        while found is not None and self._running is not None and self._running is not own:
            self._end_pass(self._running)
        return found is not None

    def _return_to(self, own: _Pass) -> None:
        """Continue a pass after others have interrupted it."""
        if self._paused is not None and self._paused[0] is own:
            go_back = self._paused[1]
            self._paused = None
            self._end_passes()
            go_back()
            self._running = own
            self._last = None
        elif not self._unwind_to(own):
            raise OptionError(
                "this iterator cannot continue, because restore(), a new epoch or another loop "
                "has moved its loader. Call iter(loader) again, or create a second loader"
            )

    def _end_paused(self) -> None:
        if self._paused is not None:
            go_back = self._sampler._bookmark()
            self._paused[0].batches.close()
            self._paused = None
            go_back()

    def _end_passes(self) -> None:
        self._end_paused()
        while self._running is not None:
            self._end_pass(self._running)

    def _last_pass(self) -> _Pass | None:
        """Return the last pass, or forget it if the script has set the position since."""
        if self._last is not None and self._last[1] != self._sampler._position:
            self._last = None
            self._undo_untrained = None
        return None if self._last is None else self._last[0]

    def _rewind(self) -> None:
        """Undo the passes since the last step, such as one that computes the data's mean."""
        if self._last_pass() is not None and self._undo_untrained is not None:
            self._undo_untrained()
        self._last = None
        self._undo_untrained = None

    def _run_deferred(self) -> None:
        while self._deferred:
            self._deferred.pop(0)()

    # --- what a Checkpointer calls --------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the position. Within a loop, it includes the current batch."""
        return self._sampler.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved position, which may be that of a ``ShardedSampler``."""
        self._end_passes()
        self._rewind()
        self._epoch = None
        self._stage_end = 0
        self._source.load_state_dict(state)
        self._restored_epoch = state["epoch"]

    def _before_restore(self) -> None:
        self._is_tracked = True
        self._end_passes()
        self._rewind()

    def _before_save(self) -> None:
        while (own := self._running) is not None and own.is_extra and not own.trains:
            self._end_pass(own)  # Its position is not that of training.

    def _before_step(self) -> None:
        if self._running is None and self._paused is not None:
            last = self._last_pass()
            # Outside `epochs`, a complete pass is an epoch, after which a script may report a step.
            if self._epoch is not None or last is None or not last.is_complete:
                self._return_to(self._paused[0])
        self._end_paused()
        own = self._running
        while own is not None and own.is_extra and own.outer is not None and own.yielded <= 1:
            self._end_pass(own)  # The script has kept the iterator of a look.
            own = self._running
        if own is not None:
            own.trains = True
            # This is no warning, because a loop that ends after a number of steps is correct.
            if self._restored_epoch and self._epoch is None and _rank() == 0:
                log.info(
                    "the loader continues in epoch %d. A loop that counts epochs must be `for "
                    "epoch in loader.epochs(epochs)`, or each restart trains all again",
                    self._restored_epoch,
                )
            self._restored_epoch = 0
            if own.is_extra:
                _warn(
                    "checkpoint.step() was called in a second loop over the loader in one epoch. "
                    "That loop repeats the batches, and cannot resume exactly; train in one loop "
                    "for each epoch of loader.epochs()"
                )
        elif self._last is not None and self._epoch is not None:
            self._last[0].trains = True  # The script reports one step for each epoch.
        self._undo_untrained = None

    @property
    def at_epoch_end(self) -> bool | None:
        """Whether the current batch is the last of its epoch; None outside a loop."""
        return self._sampler.at_epoch_end

    def defer(self, call: Callable[[], object]) -> None:
        """Schedule a function to be called when the next epoch starts."""
        self._deferred.append(call)

    def use_skip_list(self, skip_list: SkipList, name: str) -> None:
        """Drop the batches that a rollback has blamed; see ``ShardedSampler.use_skip_list``."""
        self._sampler.use_skip_list(skip_list, name)

    def follow_members(
        self, members: Sequence[int], own: int, trained: Collection[int] | None = None
    ) -> None:
        """Follow the ranks of an elastic job; see ``ShardedSampler.follow_members``."""
        if isinstance(self._sampler, ShardedSampler):
            self._sampler.follow_members(members, own, trained)


def _rank() -> int:
    return world.rank() if world.is_initialized() else 0


def _warn(message: str) -> None:
    warn_of_omission("position", message, _rank())
