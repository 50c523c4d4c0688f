"""Find the optimizers and schedulers that a script uses, but that its checkpoints lack.

A tracked object of the script's own may hold any of them. The state that is being saved therefore
decides whether one is missing, rather than the arguments of ``track``.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

from hpc_dl.checkpoint.format.containers import items_of
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.health.instrumentation import observed
from hpc_dl.world import current, is_initialized


@runtime_checkable
class WrapsOptimizer(Protocol):
    """The gradient synchronizer of a ``DistributedOptimizer`` for torch."""

    @property
    def has_replicas(self) -> bool:
        """Whether all ranks should have the same whole model, and the guard checks that."""

    def wrapped_optimizers(self) -> tuple[Any, Any] | None:
        """Return the wrapped optimizer and the original, or None if the former was deleted."""


def wrappers() -> list[WrapsOptimizer]:
    """Return the synchronizers of this process's wrapped torch optimizers."""
    synchronizers = current().optimizers if is_initialized() else ()
    return [x for x in synchronizers if isinstance(x, WrapsOptimizer)]


def untracked_optimizers(tracked: TrackedObjects, state: Any, resumes: bool) -> Iterator[str]:
    """Yield a warning for each optimizer of tracked parameters that no tracked optimizer has.

    Args:
        state: The result of ``tracked.state()``.
        resumes: Whether the script calls ``restore``. If not, it may want only the weights.
    """
    saved = list(tracked.optimizers().values())
    if not saved and not resumes:
        return
    pairs = [pair for x in wrappers() if (pair := x.wrapped_optimizers()) is not None]
    # Loading the optimizer from before wrapping does not restore the wrapped one.
    given = {id(argument) for _, argument in pairs}
    covered = {id(p) for x in saved if id(x) not in given for p in parameters_of(x)}
    names = {id(p): name for name, p in reversed(list(tracked.named_parameters()))}
    wrapped = [optimizer for optimizer, _ in pairs]
    stepped = [reference() for reference in observed.optimizers.copy().values()]
    with_state = [x for x in wrapped + stepped if _has_state(x)]
    for optimizer in (wrapped if saved else []) + with_state:
        trained = [id(p) for p in parameters_of(optimizer) if p.requires_grad]
        missing = [key for key in trained if key in names and key not in covered]
        if missing and _count_dicts_with("param_groups", state) <= len(saved):
            covered.update(missing)  # Its inner optimizers need no warning of their own.
            yield (
                f"the {type(optimizer).__name__} that trains {names[missing[0]]!r} is not tracked, "
                "so a resumed run continues without its state. Add "
                "checkpoint.track(optimizer=optimizer) before restore(), with one name for each "
                "optimizer. If it is wrapped, pass the result of DistributedOptimizer"
            )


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


def untracked_schedulers(
    tracked: TrackedObjects, state: Any, scheduled: Sequence[str]
) -> Iterator[str]:
    """Yield a warning for each of the ``scheduled`` optimizers that has no tracked scheduler."""
    kind = getattr(sys.modules.get("torch.optim.lr_scheduler"), "LRScheduler", ())
    saved = [thing for thing in tracked.objects() if isinstance(thing, kind)]
    if not scheduled or not all(hasattr(x, "optimizer") for x in saved):
        return
    covered = {id(p) for x in saved for p in parameters_of(x.optimizer)}
    for name, optimizer in tracked.optimizers().items():
        is_missing = name in scheduled and covered.isdisjoint(map(id, parameters_of(optimizer)))
        if is_missing and _count_dicts_with("_last_lr", state) <= len(saved):
            yield (
                f"the learning rate scheduler of {name!r} is not tracked, so a resumed run starts "
                "its schedule again. Add checkpoint.track(scheduler=scheduler) before restore()"
            )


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
