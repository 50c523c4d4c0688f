"""Trainer hooks for rollbacks: record each loss, skip a step, and save loadable weights."""

import functools
import inspect
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.torch.patches import with_attribute
from hpc_dl.torch.transformers.adapters import save_trained
from hpc_dl.training.compiled_names import uncompiled


def checkpoint_folder(trainer: Any) -> Path:
    """Return the directory in which the Trainer saves its current step."""
    return Path(trainer._get_output_dir(trainer._trial), f"checkpoint-{trainer.state.global_step}")


class TrainerSteps:
    """Wraps ``training_step`` and ``_save_checkpoint`` of one Trainer until `close`."""

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._train: Callable[..., torch.Tensor] = trainer.training_step
        self._wrapped, self._skipping = ExitStack(), ExitStack()
        self._wrapped.enter_context(with_attribute(trainer, "training_step", self._training_step))
        self._save: Callable[..., Any] = trainer._save_checkpoint
        self._wrapped.enter_context(
            with_attribute(trainer, "_save_checkpoint", self._save_checkpoint)
        )
        self._loss: torch.Tensor | None = None
        self._last = torch.zeros((), device=trainer.args.device)

    def _training_step(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        if (rehearsal := current_rehearsal()) is not None:
            rehearsal.batch([args[1:], kwargs])  # The first argument is the model.
        loss = self._train(*args, **kwargs)
        self._last = loss.detach()
        self._loss = self._last if self._loss is None else self._loss + self._last
        return loss

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        """Save the weights under the model's own names.

        Transformers 5 saves some models under their old names, which its Trainer then ignores.
        """
        # This comes first, because the Trainer's last file marks the checkpoint as complete.
        save_trained(self._trainer, checkpoint_folder(self._trainer))
        model = uncompiled(self._trainer.model)
        save = getattr(model, "save_pretrained", None)
        if save is None or "save_original_format" not in inspect.signature(save).parameters:
            return self._save(*args, **kwargs)
        save = functools.partial(save, save_original_format=False)
        with with_attribute(model, "save_pretrained", save):
            return self._save(*args, **kwargs)

    def skip(self) -> None:
        """Make the current step compute nothing. It is logged with the previous loss."""
        trainer, norm = self._trainer, torch.zeros_like(self._last)
        for owner, name, result in (
            (trainer, "training_step", self._last),
            (trainer.accelerator, "clip_grad_norm_", norm),
            (trainer.optimizer, "step", None),
        ):
            self._skipping.enter_context(with_attribute(owner, name, _returning(result)))

    def end_step(self) -> torch.Tensor | None:
        """Return the loss of the step that has just ended, or None if it was skipped."""
        self._skipping.close()
        loss, self._loss = self._loss, None
        return loss

    def close(self) -> None:
        """Restore the Trainer's own methods."""
        self._skipping.close()
        self._wrapped.close()


def _returning(result: Any) -> Callable[..., Any]:
    def method(*args: Any, **kwargs: Any) -> Any:
        return result

    # An LR scheduler warns about an optimizer whose ``step`` it has not wrapped.
    vars(method)["_wrapped_by_lr_sched"] = True
    return method
