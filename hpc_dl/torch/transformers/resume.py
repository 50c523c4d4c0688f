"""Make the Trainer continue from one of its checkpoints as if it had not been interrupted.

The Trainer restores the model, optimizer, scheduler and RNGs itself. It derives its position in the
data from the step count, starts the epoch again and skips batches. That yields the same batches
only if the samplers and the RNGs are as they were at the start of the epoch. So each rank adds a
small file to the checkpoint with the true position and the state that the epoch started from.
"""

import json
import logging
import math
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import EarlyStoppingCallback
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import has_length

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.format.files import write_durably
from hpc_dl.checkpoint.format.tensors import type_name, type_of
from hpc_dl.checkpoint.format.tree import flatten, unflatten
from hpc_dl.checkpoint.saving.snapshot import host_array
from hpc_dl.errors import CheckpointError
from hpc_dl.runs.experiment import how_to_accept
from hpc_dl.runs.identity import read_object
from hpc_dl.torch.transformers.adapters import check_trained, load_trained
from hpc_dl.torch.transformers.checkpoints import is_whole_archive
from hpc_dl.torch.transformers.patches import skip_rng_state, unwrap_epochs, wrap_epochs
from hpc_dl.training.omissions import RESIZE_REFUSED

log = logging.getLogger("hpc_dl")

#: Packages whose samplers keep no state besides an epoch number or a generator.
_KNOWN_SAMPLERS = ("torch.", "accelerate.", "transformers.", "hpc_dl.")
#: The number of steps after each start in which the data loader's use of the RNGs is observed.
_OBSERVED_STEPS = 4
#: The name in ``may_change`` that accepts another global batch.
_GLOBAL_BATCH = "global_batch"

_RANDOM_DATA = (
    "the dataset or the collator draws from a global RNG, so the rest of this epoch gets different "
    "random numbers"
)


@dataclass
class DataPosition:
    """A rank's position in its training data."""

    epoch: int = 0
    batches: int = 0
    """The batches of this epoch that have been trained on."""
    batching: list[int] = field(default_factory=list)
    """The world size, batch size and gradient accumulation steps."""
    global_batch: int = 0
    """The samples of a step, or 0 if unknown. Tensor-parallel ranks share theirs."""
    rng: Any = None
    """The state of the global RNGs at the start of the epoch."""
    samplers: Any = None
    """The state of the samplers at the start of the epoch."""
    inexact: list[str] = field(default_factory=list)
    """Reasons why a run that resumes here will differ from an uninterrupted one."""


class Resumption:
    """Saves and restores the state that the Trainer's checkpoints omit, for one ``train()`` call.

    Args:
        trainer: A Trainer that has loaded its checkpoint, if any, and is about to train.
        checkpoint: The directory that it resumes from.
    """

    def __init__(self, trainer: Any, checkpoint: str | None):
        self._trainer = trainer
        self._args = trainer.args
        self._state = trainer.state
        self._loader = trainer.callback_handler.train_dataloader
        self._length = len(self._loader) if has_length(self._loader) else None
        accumulation = self._args.gradient_accumulation_steps
        batching = [self._args.world_size, self._args.train_batch_size, accumulation]
        self._position = DataPosition(batching=batching)
        if hasattr(trainer, "get_total_train_batch_size"):
            self._position.global_batch = trainer.get_total_train_batch_size(self._args)
        self._saved: DataPosition | None = None
        """The loaded position, until the first epoch starts from it."""
        self._first_step = self._state.global_step
        self._has_begun = False
        self._rng_after_step: Any = None
        self._loader_uses_rng = self._is_finished = self._resumed_within_epoch = False
        self._checkpoint, self._warned = checkpoint, set[str]()
        self._initial_attributes = self._unsaved_attributes()
        self.release()
        check_trained(trainer)
        if checkpoint is not None:
            load_trained(trainer, Path(checkpoint))
            self._restore_callbacks()
            self._resume(Path(checkpoint))
            generators = Path(checkpoint, f"rng_state_{self._args.process_index}.pth")
            if generators.exists() and not is_whole_archive(generators):
                log.warning("%s is damaged: its rank gets new random numbers", generators)
                skip_rng_state(trainer)

    @property
    def is_last_batch(self) -> bool:
        """Whether the epoch is known to end with the step that has just been taken."""
        return self._length is not None and self._position.batches >= self._length

    def release(self) -> None:
        """Restore the Trainer's own epoch loop."""
        unwrap_epochs(self._trainer)

    # --- following the training ------------------------------------------------------------

    def begin_epoch(self) -> None:
        """Record the state that the epoch starts from, or return to the saved one."""
        saved, self._saved, self._has_begun = self._saved, None, True
        if saved is None:
            self._record_start()
            return
        self._position.rng = saved.rng
        self._position.samplers = saved.samplers
        if saved.samplers is not None:
            set_sampler_states(self._loader, saved.samplers)
        if saved.rng is not None:  # The Trainer loads the checkpoint's RNG state after skipping.
            set_global_rng_state(saved.rng)
        if saved.batches:  # The callbacks have now seen this epoch begin twice.
            self._restore_callbacks()

    def _record_start(self) -> None:
        self._position.rng = global_rng_state()
        try:
            self._position.samplers = sampler_states(self._loader)
        except CheckpointError as error:
            self._position.inexact = [f"the sampler's state could not be saved: {error}"]

    def end_batch(self) -> None:
        """Count a batch."""
        self._position.batches += 1

    def end_epoch(self) -> None:
        """Move to the start of the next epoch."""
        self._position.epoch, self._position.batches = self._position.epoch + 1, 0
        self._rng_after_step = None

    def before_fetch(self) -> None:
        """Note the RNG state before the next batches are fetched."""
        if not self._has_begun and self._first_step:  # eval_on_start evaluates after every resume.
            self._restore_callbacks()
        elif (
            self._position.batches and self._state.global_step <= self._first_step + _OBSERVED_STEPS
        ):
            self._rng_after_step = global_rng_state()

    def after_fetch(self) -> None:
        """Note whether fetching the batches has drawn random numbers."""
        before, self._rng_after_step = self._rng_after_step, None
        if before is not None and before != global_rng_state():
            self._loader_uses_rng = True
            if self._resumed_within_epoch:
                self._warn([_RANDOM_DATA])

    def _warn(self, causes: list[str]) -> None:
        for cause in causes:
            if cause not in self._warned and self._args.process_index == 0:
                log.warning("the run does not resume exactly from %s: %s", self._checkpoint, cause)
            self._warned.add(cause)

    # --- saving ----------------------------------------------------------------------------

    def save(self, checkpoint: Path) -> None:
        """Add this rank's position to a checkpoint that the Trainer has just written."""
        position = self._position
        inexact = []
        if self.is_last_batch:
            position = replace(position, epoch=position.epoch + 1, batches=0)
            inexact.append("the checkpoint was saved before its epoch's on_epoch_end hooks ran")
        if not position.batches:
            self._record_start()
            position = replace(position, rng=self._position.rng, samplers=self._position.samplers)
        elif self._loader_uses_rng:
            inexact.append(_RANDOM_DATA)
        now = self._unsaved_attributes()
        inexact += [
            f"{name} changes during training and is not saved; make the callback an ExportableState"
            for name, value in self._initial_attributes.items()
            if now.get(name) != value
        ]
        text = json.dumps(asdict(replace(position, inexact=position.inexact + inexact)))
        try:
            write_durably(self._file(checkpoint), [text.encode()])
        except CheckpointError as error:  # The Trainer's own files suffice to continue.
            log.warning("%s", error)

    def _file(self, checkpoint: Path) -> Path:
        return checkpoint / f"data_position_{self._args.process_index}.json"

    def _unsaved_attributes(self) -> dict[str, str]:
        """Return the numeric attributes of the user's callbacks that the Trainer does not save."""
        return {
            f"{type(callback).__name__}.{name}": repr(value)
            for callback in self._trainer.callback_handler.callbacks
            if not isinstance(callback, ExportableState)
            and not type(callback).__module__.startswith(("transformers.", "hpc_dl."))
            for name, value in vars(callback).items()
            if isinstance(value, int | float)
        }

    # --- restoring -------------------------------------------------------------------------

    def _restore_callbacks(self) -> None:
        """Restore the callbacks' attributes in place.

        ``restore_callback_states_from_checkpoint`` is off by default, and replaces the objects.
        """
        by_name = defaultdict[str, list[Any]](list)
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                by_name[type(callback).__name__].append(callback)
        for name, callbacks in by_name.items():
            # The Trainer's next save fails on a callback that the checkpoint does not have.
            saved = self._state.stateful_callbacks.setdefault(name, {})
            # With several callbacks of one class, every save appends to the list.
            states = saved[-len(callbacks) :] if isinstance(saved, list) else [saved]
            for callback, state in zip(callbacks, states, strict=False):
                for attribute, value in json.loads(json.dumps(state.get("attributes", {}))).items():
                    setattr(callback, attribute, value)

    def check_batch(self, checkpoint: Path, may_change: Sequence[str]) -> None:
        """Check that the steps of a checkpoint had the same size as those to come. Collective.

        The Trainer derives the epoch, the next batch and the end of training from the step count.

        Raises:
            CheckpointError: They had another size. Raised on every rank.
        """
        args = self._args
        if args.ignore_data_skip or args.auto_find_batch_size or _GLOBAL_BATCH in may_change:
            return
        refusal = self._batch_refusal(checkpoint) if args.process_index == 0 else ""
        if refusal := hvd.broadcast_object(refusal):
            raise CheckpointError(refusal)

    def _batch_refusal(self, checkpoint: Path) -> str:
        saved = self._read_position(checkpoint)
        if saved is None:
            return ""
        before, now = _global_batches(saved, self._position)
        # A larger batch lowers the limit of steps, so that an interrupted run may look finished.
        limit = read_object(checkpoint / "trainer_state.json").get("max_steps", 0)
        if before == now or self._has_ended(max(limit, self._state.max_steps)):
            return ""
        is_resized = saved.batching[0] != self._args.world_size
        cause = RESIZE_REFUSED if is_resized else "the batch size has changed"
        return (
            f"{cause}: the global batch was {before} and is now {now}, so the Trainer would lose "
            "its place in the data and in its schedule. Keep the global batch: multiply "
            f"per_device_train_batch_size or gradient_accumulation_steps by {Fraction(before, now)}"
            f". To continue at the old step number instead, {how_to_accept([_GLOBAL_BATCH])}"
        )

    def _read_position(self, checkpoint: Path) -> DataPosition | None:
        try:
            return DataPosition(**json.loads(self._file(checkpoint).read_text()))
        except (OSError, ValueError, TypeError):
            return None

    def _resume(self, checkpoint: Path) -> None:
        position = self._position
        position.epoch, position.batches = self._trainers_position()
        if self._has_ended(self._state.max_steps):
            self._is_finished = True
            causes = [] if self._wrap_epochs() else ["training had ended, but takes another step"]
        elif self._args.ignore_data_skip:
            position.batches = 0
            causes = ["ignore_data_skip=True starts the epoch from its first batch"]
        else:
            causes = self._return_to(checkpoint)
        self._resumed_within_epoch = position.batches > 0
        self._warn(causes)

    def _trainers_position(self) -> tuple[int, int]:
        """Return the epoch and the batch that the Trainer derives from the step count."""
        step = self._state.global_step
        accumulation = self._args.gradient_accumulation_steps
        if self._length is None:
            return 0, step * accumulation
        epoch, steps = divmod(step, max(1, -(-self._length // accumulation)))
        return epoch, steps * accumulation

    def _has_ended(self, max_steps: int) -> bool:
        return self._state.global_step >= max_steps or any(
            isinstance(callback, EarlyStoppingCallback)
            and callback.early_stopping_patience_counter >= callback.early_stopping_patience > 0
            for callback in self._trainer.callback_handler.callbacks
        )

    def _return_to(self, checkpoint: Path) -> list[str]:
        """Prepare to continue at the saved position; return why that may not be exact."""
        position = self._position
        saved = self._read_position(checkpoint)
        # Ranks that skipped different numbers of batches would deadlock.
        if not all(hvd.allgather_object(saved is not None and saved.batching == position.batching)):
            if saved is not None and saved.batching != position.batching:
                before, now = _global_batches(saved, position)
                if before != now:
                    return ["the global batch has changed, so samples are repeated or skipped"]
                # The Trainer's default sampler derives its order from the epoch alone.
                if any(hasattr(x, "set_epoch") for _, x in _samplers(self._loader)):
                    return saved.inexact + self._loader_causes(saved)
            return ["it does not record the order of the samples, which may therefore change"]
        assert saved is not None
        if (saved.epoch, saved.batches) != (position.epoch, position.batches):
            if self._length is not None:
                return [
                    "epochs have ended early or changed length, so samples are skipped or repeated"
                ]
            if not self._wrap_epochs():
                return [
                    "this version of Transformers resumes an IterableDataset only in its first "
                    "pass, so samples are skipped or repeated; upgrade it"
                ]
            position.epoch, position.batches = saved.epoch, saved.batches
        self._saved = saved
        return saved.inexact + self._loader_causes(saved)

    def _loader_causes(self, saved: DataPosition) -> list[str]:
        causes = [
            f"if the sampler {name} keeps state between epochs, that is lost; give it set_epoch() "
            "or state_dict()"
            for name in (opaque_samplers(self._loader) if saved.epoch else ())
        ]
        if getattr(self._loader, "persistent_workers", False):
            causes.append("persistent data loader workers are seeded again, which shifts the RNG")
        elif getattr(self._loader, "num_workers", 0) and saved.batches:
            causes.append(
                "if the data loader's workers draw random numbers, the rest of this epoch gets "
                "different ones"
            )
        return causes

    def _wrap_epochs(self) -> bool:
        """Make the Trainer's epochs start at our position; return whether that is possible."""
        start: dict[str, int] = {}

        def run_from_position(run_epoch: Callable[..., None], **arguments: Any) -> None:
            if self._is_finished:
                self._trainer.control.should_training_stop = True
                return
            if not start:
                start["epochs_trained"] = self._position.epoch
                start["steps_trained_in_current_epoch"] = self._position.batches
            run_epoch(**{**arguments, **start, "epoch": self._position.epoch})

        return wrap_epochs(self._trainer, run_from_position)


def _global_batches(saved: DataPosition, own: DataPosition) -> tuple[int, int]:
    """Return the global batch of each position, as far as both record it."""
    if saved.global_batch and own.global_batch:
        return saved.global_batch, own.global_batch
    return math.prod(saved.batching), math.prod(own.batching)


# --- the state that determines the order of an epoch's samples ---------------------------


def global_rng_state() -> Any:
    """Return the states of the host's global RNGs, as JSON."""
    return _encode([random.getstate(), np.random.get_state(), torch.get_rng_state()])


def set_global_rng_state(encoded: Any) -> None:
    """Load a result of `global_rng_state`."""
    python, numpy, cpu = _decode(encoded)
    random.setstate(python)
    np.random.set_state(numpy)
    torch.set_rng_state(cpu)


def sampler_states(loader: Any) -> Any:
    """Return the states of a loader's samplers and generators, as JSON.

    Raises:
        CheckpointError: A sampler's ``state_dict`` holds objects that cannot be saved.
    """
    return _encode(
        {
            path: x.get_state() if isinstance(x, torch.Generator) else x.state_dict()
            for path, x in _stateful(loader)
        }
    )


def set_sampler_states(loader: Any, encoded: Any) -> None:
    """Load a result of `sampler_states`."""
    states: Mapping[str, Any] = _decode(encoded)
    for path, x in _stateful(loader):
        if path in states:
            if isinstance(x, torch.Generator):
                x.set_state(states[path])
            else:
                x.load_state_dict(states[path])


def opaque_samplers(loader: Any) -> list[str]:
    """Return the names of custom samplers that offer no way to return to an epoch."""
    return [
        type(sampler).__name__
        for _, sampler in _samplers(loader)
        if not f"{type(sampler).__module__}.".startswith((*_KNOWN_SAMPLERS, "builtins."))
        and not any(hasattr(sampler, name) for name in ("set_epoch", "state_dict", "generator"))
    ]


def _samplers(owner: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the chain of samplers inside a loader, outermost first."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(owner, name, None)) is not None:
            yield f"{path}{name}", inner
            yield from _samplers(inner, f"{path}{name}.")
            return


def _stateful(loader: Any) -> Iterator[tuple[str, Any]]:
    for path, owner in [("loader", loader), *_samplers(loader)]:
        if isinstance(generator := getattr(owner, "generator", None), torch.Generator):
            yield f"{path}.generator", generator
        if owner is not loader and hasattr(owner, "load_state_dict"):
            yield path, owner


def _encode(state: Any) -> Any:
    structure, tensors, _ = flatten(state)
    arrays = {path: host_array(tensor) for path, tensor in tensors.items()}
    stored = {path: [type_name(a.dtype), a.shape, a.tobytes().hex()] for path, a in arrays.items()}
    return [structure, stored]


def _decode(encoded: Any) -> Any:
    structure, stored = encoded
    arrays = {
        path: np.frombuffer(bytearray.fromhex(data), type_of(dtype)).reshape(shape)
        for path, (dtype, shape, data) in stored.items()
    }
    return unflatten(structure, arrays)
