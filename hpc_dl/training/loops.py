"""The training loops of a script: which of its tracked loaders and samplers a step belongs to."""

import weakref
from collections.abc import Callable, Iterable
from numbers import Integral
from typing import Any

from hpc_dl.core.collective_calls import calls
from hpc_dl.errors import OptionError


class Loops:
    """Follows the loops over the loaders and samplers that one ``Checkpointer`` tracks.

    An epoch of ``loader.epochs()`` may consist of several loops. A run that resumes within a later
    one executes the earlier ones again, so the checkpoint must record that these have ended.
    """

    def __init__(self) -> None:
        # The loaders refer to this object, and a cycle would keep their workers alive.
        self._loaders = weakref.WeakSet[Any]()
        self._samplers = weakref.WeakSet[Any]()
        self._stepped = weakref.WeakSet[Any]()
        """The loaders and samplers whose loops were running at the last step of this epoch."""
        self._ended = weakref.WeakSet[Any]()
        """Those of the earlier loops of this epoch."""
        self.is_unfinished = False
        """Whether the last step belongs to a ``loader.epochs()`` that has not run out."""
        self.is_over = False
        """Whether the restored run has ended with a ``break``, so that no epoch remains."""
        self.on_end: weakref.WeakMethod[Callable[[], None]] | None = None
        """Saves when the ``loader.epochs()`` of the last step has run out."""

    def track(self, loaders: Iterable[Any], samplers: Iterable[Any] = ()) -> None:
        """Follow further instances of ``hvd.DataLoader`` and ``ShardedSampler``."""
        self._samplers.update(samplers)
        for loader in loaders:
            self._loaders.add(loader)
            loader._loops = self

    def counting_epochs(self) -> list[Any]:
        """Return the loaders whose ``epochs()`` has yielded the epoch that the script works on."""
        return [x for x in self._loaders if x._passes.epoch is not None]

    def _running(self) -> set[Any]:
        return {x for x in (*self._loaders, *self._samplers) if x.at_epoch_end is not None}

    def step(self) -> None:
        """Attribute a step to the running loops."""
        calls.count += 1  # A step is collective, although most do not communicate.
        for loader in self._loaders:
            loader._passes.settle()
        self.is_unfinished = bool(self.counting_epochs())
        running = self._running()
        if running:
            if running.isdisjoint(self._stepped):
                self._ended |= self._stepped
            self._stepped = weakref.WeakSet(running)
        for loader in self._loaders:
            if loader._passes.ended is not None:
                self._ended.add(loader)
            loader._passes.step(is_in_any_loop=bool(running))

    def has_ended(self, loader: Any) -> bool:
        """Return whether a later loop of the same epoch has followed that over ``loader``."""
        running = self._running()
        if not running or loader in running or not self.counting_epochs():
            return False
        return loader in self._ended or (
            loader in self._stepped and running.isdisjoint(self._stepped)
        )

    def end_training(self) -> None:
        """Report that a ``loader.epochs()`` has run out. Collective if it has taken steps."""
        # It may be an evaluation within the training loop, even on a single rank.
        if self.is_unfinished and not (self.counting_epochs() or self._running()):
            self.is_unfinished = False
            if self.on_end is not None and (save := self.on_end()) is not None:
                save()

    def begin_epoch(self) -> None:
        """Number the passes anew, so that a resumed run can recognize one that has ended."""
        for loader in self._loaders:
            loader._passes.begun = 0
            loader._passes.has_iterator = False

    def finish_followers(self) -> None:
        """End the epochs of the loaders that have trained beside the one that counts the epochs."""
        for loader in self._loaders:
            if loader._passes.epoch is None and not loader._counts_epochs:
                loader._passes.finish_epoch()

    def finish_exhausted(self) -> None:
        """End the epochs of all loaders of the last step if one has run out, as in ``zip``."""
        restored = [x for x in self._loaders if x._passes.restored is not None]
        last = [x for x in self._loaders if x in self._stepped] if self._stepped else restored
        is_counted = any(x._passes.epoch is not None for x in last)
        if is_counted and not self._running() and any(x._passes.is_exhausted for x in last):
            for loader in last:
                loader._passes.finish_epoch()

    def end_epoch(self) -> None:
        """Forget the loops of an epoch."""
        self._stepped.clear()
        self._ended.clear()
        for loader in self._loaders:
            loader._passes.ended = None

    def check_first_step(self) -> None:
        """Check that a restart continues the count of epochs, instead of training all again.

        Raises:
            OptionError: It would not, or this start has not.
        """
        if any(x._counts_epochs for x in self._loaders):
            return
        for loader in self._loaders:
            epoch = loader._epoch_set
            is_training = loader._passes.trained is not None
            if is_training and isinstance(epoch, Integral) and epoch < loader._loaded_epoch:
                raise OptionError(
                    f"set_epoch({epoch}) goes back from the restored epoch {loader._loaded_epoch}, "
                    "so each restart would repeat epochs. Write `for epoch in "
                    "loader.epochs(epochs)` instead of `for epoch in range(epochs)`"
                )
        has_pass = any(x._passes.trained is not None for x in self._loaders)
        if has_pass and not any(x._epoch_set is not None for x in self._loaders):
            raise OptionError(
                "this step trains on a tracked hvd.DataLoader, but the loop does not take its "
                "epochs from it, so each restart would train all of them again. Write `for epoch "
                "in loader.epochs(epochs)` instead of `for epoch in range(epochs)`. A loop that "
                "counts steps takes its batches from `batches = loader.endless()`. One that "
                "tracks its own epoch passes it to loader.sampler.set_epoch(), or to its stream's"
            )
