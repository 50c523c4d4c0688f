"""Patches of the Trainer's internals.

Each one affects only the Trainer that has a `CheckpointCallback`.
"""

import inspect
from collections.abc import Callable
from typing import Any

from transformers import Trainer

from hpc_dl.errors import UnsupportedError

#: The arguments of ``Trainer._run_epoch`` that say where it starts; older versions lack it.
_POSITION_ARGUMENTS = {"epoch", "epochs_trained", "steps_trained_in_current_epoch"}


def running_trainer() -> tuple[Any, str | None]:
    """Return the Trainer that is calling, and the checkpoint that it resumes from.

    Callbacks are given neither, so they are taken from the frame of the training loop.
    """
    frame = inspect.currentframe()
    while frame is not None:
        found = frame.f_locals
        if isinstance(found.get("self"), Trainer) and "resume_from_checkpoint" in found:
            return found["self"], found["resume_from_checkpoint"] or None
        frame = frame.f_back
    raise UnsupportedError("CheckpointCallback works only in transformers.Trainer.train()")


def constructed_trainer() -> Any:
    """Return the Trainer whose constructor is calling, or None."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return None if frame is None else frame.f_locals["self"]


def move_to_end(trainer: Any, callback: Any) -> bool:
    """Make a callback run last, and return whether that changed the order.

    The handler is iterating over the old list, so appending to it repeats the current event for
    this callback after the others.
    """
    handler = trainer.callback_handler
    if handler.callbacks[-1] is callback:
        return False
    dispatching = handler.callbacks
    handler.callbacks = [*(other for other in dispatching if other is not callback), callback]
    dispatching.append(callback)
    return True


def wrap_epochs(trainer: Any, wrapper: Callable[..., None]) -> bool:
    """Run each epoch as ``wrapper(original, **arguments)``; return False if that is unsupported."""
    run_epoch = getattr(trainer, "_run_epoch", None)
    if run_epoch is None or not {*inspect.signature(run_epoch).parameters} >= _POSITION_ARGUMENTS:
        return False
    trainer._run_epoch = lambda **arguments: wrapper(run_epoch, **arguments)
    return True


def skip_rng_state(trainer: Any) -> None:
    """Keep the Trainer from loading its RNG state in the resume that is under way."""
    trainer._load_rng_state = lambda checkpoint: None


def unwrap_epochs(trainer: Any) -> None:
    """Undo `wrap_epochs` and `skip_rng_state`."""
    vars(trainer).pop("_run_epoch", None)
    vars(trainer).pop("_load_rng_state", None)
