"""Keep the best models that a resumed ``ModelCheckpoint`` may still refer to.

That callback deletes its best file as soon as it has a better one. After a failure, it returns to
the state of the last save, which names the deleted file, and the repeated epoch may score lower.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from hpc_dl.torch.lightning.package import is_a
from hpc_dl.torch.lightning.patches import Patches

#: A save may be under way or fail, and a rollback may return to the one before the last.
_SAVES = 3


class BestFiles:
    """Postpones the removal of a best model for as long as one of the latest saves names it."""

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._named = deque[set[str]](maxlen=_SAVES)
        self._postponed: dict[str, Callable[[], None]] = {}

    def _callbacks(self) -> list[Any]:
        return [x for x in self._trainer.callbacks if is_a(x, "ModelCheckpoint") and x.monitor]

    def _current(self) -> set[str]:
        return {path for callback in self._callbacks() for path in callback.best_k_models}

    def watch(self, patches: Patches) -> None:
        """Wrap the callbacks' removal of files."""
        for callback in self._callbacks():
            patches.wrap(callback, "_remove_checkpoint", self._remove)

    def _remove(self, original: Callable[[Any, str], None], trainer: Any, path: str) -> None:
        self._postponed[path] = partial(original, trainer, path)
        self._remove_unnamed()

    def note_checkpoint(self) -> None:
        """Record that the callbacks' current state is being saved, or has been restored."""
        self._named.append(self._current())
        self._remove_unnamed()

    def finish(self) -> None:
        """Remove the superseded files, after the final save is complete."""
        self._named.clear()
        self._remove_unnamed()

    def _remove_unnamed(self) -> None:
        for path in self._postponed.keys() - self._current().union(*self._named):
            self._postponed.pop(path)()
