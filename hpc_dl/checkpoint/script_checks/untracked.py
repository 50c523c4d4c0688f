"""Find the optimizers and schedulers that a script uses, but that its checkpoints lack.

A tracked object of the script's own may hold any of them, and a script may create one anew in each
step, or move it to its position itself. A save therefore only warns. The error follows once the
script relies on the missing state. No check communicates: all ranks find the same.
"""

import sys
import weakref
from collections.abc import Iterator, Mapping
from typing import Any, Protocol, runtime_checkable

from hpc_dl.checkpoint.format.containers import items_of
from hpc_dl.checkpoint.script_checks.accumulation import OptimizerWatch
from hpc_dl.checkpoint.script_checks.patches import observe_schedulers
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.errors import CheckpointError
from hpc_dl.health.instrumentation import observed
from hpc_dl.world import current, is_initialized

#: Ends an error that comes after a save, whose checkpoint lacks the state of an additional object.
NEW_DIRECTORY = (
    "Earlier checkpoints lack it, so use a new directory; hpc_dl.checkpoint.load() can give that "
    "run their weights. To continue here with its initial state, accept the change of the script"
)


@runtime_checkable
class WrapsOptimizer(Protocol):
    """The gradient synchronizer of a ``DistributedOptimizer`` for torch."""

    def wrapped_optimizers(self) -> tuple[Any, Any] | None:
        """Return the wrapped optimizer and the original, or None if the former was deleted."""


def wrappers() -> list[WrapsOptimizer]:
    """Return the synchronizers of this process's wrapped torch optimizers."""
    synchronizers = current().optimizers if is_initialized() else ()
    return [x for x in synchronizers if isinstance(x, WrapsOptimizer)]


class UntrackedOptimizers:
    """Raises if an optimizer of tracked parameters carries unsaved state from step to step."""

    def __init__(self, tracked: TrackedObjects):
        self._tracked = tracked
        self._suspects = weakref.WeakKeyDictionary[Any, tuple[OptimizerWatch, str]]()
        """The optimizers that had unsaved state at a step or a save, each with its message."""

    @property
    def has_suspects(self) -> bool:
        """Whether `check` has anything to do."""
        return bool(self._suspects)

    def search(self, state: Any = None) -> list[str]:
        """Begin to watch the optimizers that are not saved, and return a message for each.

        Args:
            state: The result of ``tracked.state()``, if tracked objects may hold an optimizer.
        """
        messages = []
        for optimizer, parameter in self._untracked():
            if _count_dicts_with("param_groups", state) > len(self._tracked.optimizers()):
                break
            message = (
                f"the {type(optimizer).__name__} that trains {parameter!r} is not tracked, so a "
                "resumed run would continue without its state. Add "
                "checkpoint.track(optimizer=optimizer) before restore(), with one name for each "
                "optimizer, including those of later stages. If it is wrapped, pass the result of "
                "DistributedOptimizer"
            )
            messages.append(message)
            if optimizer not in self._suspects:
                self._suspects[optimizer] = OptimizerWatch(optimizer), message
        return messages

    def check(self, has_checkpoints: bool) -> None:
        """Raise `CheckpointError` if one of them has used its state in another update."""
        updated = [x for x, (watch, _) in self._suspects.items() if watch.has_updated]
        untracked = [optimizer for optimizer, _ in self._untracked()] if updated else []
        for optimizer in updated:
            watch, message = self._suspects.pop(optimizer)
            watch.handle.remove()
            if optimizer in untracked:  # Otherwise the script has tracked it since.
                raise CheckpointError(f"{message}. {NEW_DIRECTORY}" if has_checkpoints else message)

    def _untracked(self) -> Iterator[tuple[Any, str]]:
        """Yield each optimizer whose state is not tracked, and a tracked parameter of it."""
        saved = list(self._tracked.optimizers().values())
        pairs = [pair for x in wrappers() if (pair := x.wrapped_optimizers()) is not None]
        # Loading the optimizer from before wrapping does not restore the wrapped one.
        given = {id(argument) for _, argument in pairs}
        covered = {id(p) for x in saved if id(x) not in given for p in parameters_of(x)}
        names = {id(p): name for name, p in reversed(list(self._tracked.named_parameters()))}
        wrapped = [optimizer for optimizer, _ in pairs]
        stepped = [reference() for reference in observed.optimizers.copy().values()]
        for optimizer in wrapped + stepped:
            is_replaced = optimizer in wrapped and any(
                share_parameters(optimizer, x) for x in saved
            )
            trained = [id(p) for p in parameters_of(optimizer) if p.requires_grad]
            missing = [key for key in trained if key in names and key not in covered]
            if missing and (is_replaced or _has_state(optimizer)):
                covered.update(missing)  # Its inner optimizers need no message of their own.
                yield optimizer, names[missing[0]]


def _has_state(optimizer: Any) -> bool:
    """Return whether an optimizer has state to lose, which plain SGD does not."""
    entries = (getattr(optimizer, "state", None) or {}).values()
    return any(not isinstance(entry, dict) or len(entry) > 0 for entry in entries)


def has_scheduler(optimizer: Any) -> bool:
    """Return whether one of torch's schedulers has been created for an optimizer.

    Schedulers have no hook, but mark the optimizer's ``step``. ``initial_lr`` proves nothing,
    because hand-written schedules use that key too.
    """
    layers = optimizer, getattr(optimizer, "_given", None), getattr(optimizer, "optimizer", None)
    return any(hasattr(getattr(x, "step", None), "_wrapped_by_lr_sched") for x in layers)


class UntrackedSchedulers:
    """Raises if an untracked scheduler of a tracked optimizer is behind after a restore."""

    def __init__(self, tracked: TrackedObjects):
        self._tracked = tracked
        self._optimizers: list[str] = []
        """The optimizers that had a scheduler before the restore, but no tracked one."""
        self._seen = weakref.WeakKeyDictionary[Any, str]()
        """The schedulers that have stepped, each with its key in `positions`."""
        self._new = weakref.WeakSet[Any]()
        """The schedulers that the script has created after the restore."""
        self._expected: dict[str, int] = {}
        """The restored `positions` that have not been compared yet."""
        self.has_trained = False
        """Whether a step has followed the restore. Until then, a script may replay its schedule."""

    def start(self) -> None:
        """Begin to watch, before the first restore."""
        # A scheduler that is created later may be given the step, as `last_epoch`.
        optimizers = self._tracked.optimizers()
        self._optimizers = [name for name, x in optimizers.items() if has_scheduler(x)]
        self._optimizers = self._uncovered()
        if self._optimizers:
            _listeners.add(self)
            observe_schedulers.install(_before_scheduler_step)

    def _uncovered(self) -> list[str]:
        optimizers = self._tracked.optimizers()
        saved = [getattr(x, "optimizer", None) for x in self._tracked.schedulers().values()]
        if None in saved:
            return []
        return [
            name
            for name in self._optimizers
            if name in optimizers and not any(share_parameters(optimizers[name], x) for x in saved)
        ]

    def search(self, state: Any) -> Iterator[str]:
        """Yield a message for each optimizer whose scheduler is not in ``tracked.state()``."""
        for name in self._uncovered():
            if _count_dicts_with("_last_lr", state) <= len(self._tracked.schedulers()):
                yield (
                    f"the learning rate scheduler of {name!r} is not tracked, so a resumed run "
                    "fails unless the script replays the schedule. Add "
                    "checkpoint.track(scheduler=scheduler) before restore()"
                )

    def positions(self) -> dict[str, int]:
        """Return the lowest ``last_epoch`` for each optimizer and class of scheduler."""
        found: dict[str, int] = {}
        for scheduler, key in self._seen.items():
            found[key] = min(found.get(key, sys.maxsize), int(scheduler.last_epoch))
        return found | self._expected

    def after_restore(self, positions: Mapping[str, int]) -> None:
        """Expect the `positions` of the checkpoint."""
        self._expected = dict(positions)
        self.has_trained = False

    def before_step(self, scheduler: Any, has_epoch: bool) -> None:
        """Check the position of a scheduler that steps; ``has_epoch`` if the call gives it."""
        if scheduler.last_epoch < 0:
            self._new.add(scheduler)
        # Its next rate follows from the restored one, at any position.
        is_stateless = type(scheduler) is sys.modules["torch.optim.lr_scheduler"].ExponentialLR
        if is_stateless or scheduler in self._new:
            return
        if scheduler not in self._seen:
            optimizers = self._tracked.optimizers()
            for name in self._uncovered():
                if share_parameters(optimizers[name], scheduler.optimizer):
                    self._seen[scheduler] = f"{type(scheduler).__name__} of {name!r}"
        key = self._seen.get(scheduler, "")
        if not (self.has_trained and key in self._expected):
            return
        if not has_epoch and scheduler.last_epoch < self._expected[key]:
            raise CheckpointError(
                f"the {key} is not tracked, and has started again: it had taken "
                f"{self._expected[key]} steps at the checkpoint. To continue this run, set "
                "scheduler.last_epoch from the step that restore() returns. Otherwise add "
                f"checkpoint.track(scheduler=scheduler) before restore(). {NEW_DIRECTORY}"
            )
        del self._expected[key]


_listeners = weakref.WeakSet[UntrackedSchedulers]()


def _before_scheduler_step(scheduler: Any, has_epoch: bool) -> None:
    for listener in list(_listeners):
        listener.before_step(scheduler, has_epoch)


def share_parameters(first: Any, second: Any) -> bool:
    """Return whether two optimizers have a parameter in common."""
    return not set(map(id, parameters_of(first))).isdisjoint(map(id, parameters_of(second)))


def parameters_of(optimizer: Any) -> list[Any]:
    """Return an optimizer's parameters; under ZeRO, both its shards and the model's."""
    groups = [group["params"] for group in getattr(optimizer, "param_groups", ())]
    if hasattr(optimizer, "whole_parameters"):
        groups += optimizer.whole_parameters()
    return [p for group in groups for p in group]


def _count_dicts_with(key: str, state: Any) -> int:
    """Count the outermost dicts in a nested state that have a key."""
    if isinstance(state, dict) and key in state:
        return 1
    return sum(_count_dicts_with(key, value) for _, value in items_of(state) or ())
