"""Horovod's elastic API for Keras, available as ``hvd.elastic``."""

from collections.abc import Collection
from typing import Any

import keras

from hpc_dl.checkpoint.format.tree import Flat, flatten, unflatten
from hpc_dl.checkpoint.parts import Part, part_of
from hpc_dl.checkpoint.parts.base import replicated_objects, state_for_new_rank
from hpc_dl.checkpoint.saving.snapshot import HostBuffer
from hpc_dl.errors import OptionError
from hpc_dl.keras.callbacks.broadcast import is_built
from hpc_dl.keras.callbacks.coordination import ModelCallback
from hpc_dl.keras.model_broadcast import broadcast_model
from hpc_dl.world import allgather_object, rank, size
from hpc_dl.world.elastic import HostsUpdatedInterrupt, ObjectState, State, run

__all__ = [
    "CommitStateCallback",
    "HostsUpdatedInterrupt",
    "KerasState",
    "ObjectState",
    "State",
    "TensorFlowKerasState",
    "UpdateBatchStateCallback",
    "UpdateEpochStateCallback",
    "run",
]


class TensorFlowKerasState(ObjectState):
    """The state of a Keras training run, which ``run`` synchronizes across the ranks.

    It includes the optimizers, adapted layer state such as vocabularies, and per-rank state.

    Args:
        model: A built Keras model.
        optimizer: The optimizer, if the model was not compiled with it.
        backend: Ignored; accepted for compatibility with Horovod.
        **kwargs: Plain values, such as the epoch number. They become attributes.

    Raises:
        OptionError: The model has not been built.
    """

    def __init__(
        self,
        model: keras.Model,
        optimizer: keras.optimizers.Optimizer | None = None,
        backend: object = None,
        **kwargs: Any,
    ):
        if not is_built(model):
            raise OptionError(
                f"model {model.name!r} has no variables yet; first call its build(input_shape), "
                "or call the model on some data"
            )
        super().__init__(**kwargs)
        self.model = model
        self.backend = backend
        self.optimizer = getattr(model, "optimizer", None) if optimizer is None else optimizer
        self._buffer = HostBuffer()
        self._commits = -1
        """Identifies the ranks that have the newest state; -1 before the first ``sync``."""
        self._saved_model = self._copy_model()

    def save(self) -> None:
        if self._commits >= 0:
            self._commits += 1
        self._saved_model = self._copy_model()
        super().save()

    def restore(self) -> None:
        # Copy, because TensorFlow may adopt an array as the memory of a variable.
        tensors = {path: array.copy() for path, array in self._saved_model.tensors.items()}
        state, of_rank, parts = unflatten(self._saved_model.structure, tensors)
        part = self._part()
        part.load(state)
        for optimizer, saved in zip(replicated_objects(part), parts, strict=True):
            optimizer.load_state_here(saved)
        part.load_rank_states([of_rank], 0, 1)
        super().restore()

    def sync(self) -> None:
        commits = allgather_object(self._commits)
        broadcast_model(self.model, 0, optimizers=[self.optimizer])
        self.hand_over(())
        if len(set(commits)) > 1:
            # New ranks, and ranks that rolled back further, have no state for this commit.
            part = self._part()
            states = allgather_object(part.rank_state())
            newest = [s for s, number in zip(states, commits, strict=True) if number == commits[0]]
            part.load_rank_states(newest, rank(), size())
        super().sync()
        self._commits = max(commits[0], 0)
        self._saved_model = self._copy_model()

    def _part(self) -> Part:
        compiled = getattr(self.model, "optimizer", None)
        other = {} if self.optimizer is compiled else {"optimizer": self.optimizer}
        return part_of("", {"model": self.model, **other})

    def _copy_model(self) -> Flat:
        part = self._part()
        parts = [optimizer.state_here() for optimizer in replicated_objects(part)]
        return self._buffer.copy(flatten((state_for_new_rank(part), part.rank_state(), parts)))

    @property
    def is_divided(self) -> bool:
        return bool(replicated_objects(self._part()))

    def hand_over(self, leaving: Collection[int]) -> None:
        for optimizer in replicated_objects(self._part()):
            optimizer.follow_ranks(leaving)


class KerasState(TensorFlowKerasState):
    """The state of a Keras training run; see ``TensorFlowKerasState``."""

    def __init__(
        self, model: keras.Model, optimizer: keras.optimizers.Optimizer | None = None, **kwargs: Any
    ):
        super().__init__(model, optimizer, **kwargs)


class _StateCallback(ModelCallback):
    """Base class of the callbacks that update a ``KerasState`` on all ranks."""

    of_all_ranks = True

    def __init__(self, state: ObjectState):
        super().__init__()
        self.state = state


class CommitStateCallback(_StateCallback):
    """Commit the state every few batches and after each epoch.

    Place it after the callbacks that change the state.
    """

    def __init__(self, state: ObjectState, batches_per_commit: int = 1):
        """Create the callback.

        Args:
            state: A ``KerasState``.
            batches_per_commit: The number of batches between commits.
        """
        super().__init__(state)
        if batches_per_commit < 1:
            raise OptionError(f"batches_per_commit={batches_per_commit}; valid: 1 or more")
        self.batches_per_commit = batches_per_commit
        self._committed = 0

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Restart the batch count."""
        self._committed = 0

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Commit the state every ``batches_per_commit`` batches."""
        if batch + 1 - self._committed >= self.batches_per_commit:
            self._committed = batch + 1
            self.state.commit()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Commit the state."""
        self.state.commit()


class UpdateBatchStateCallback(_StateCallback):
    """Track the number of completed batches of the current epoch in ``state.batch``.

    After a reset, the epoch runs only its remaining batches, provided that Keras knows the number
    of steps per epoch.
    """

    def __init__(self, state: ObjectState):
        super().__init__(state)
        self._before = 0

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Record how many batches of this epoch were already completed."""
        self._before = self.state.batch

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Count the batches that were executed together, and end the epoch if it is complete."""
        self.state.batch = self._before + batch + 1
        steps = (self.params or {}).get("steps")
        if self._before and steps and self.state.batch >= steps and self.coordinator is not None:
            self.coordinator.end_epoch()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Reset ``state.batch`` to 0."""
        self.state.batch = 0


class UpdateEpochStateCallback(_StateCallback):
    """Track the number of completed epochs in ``state.epoch``, across calls of ``fit``."""

    def __init__(self, state: ObjectState):
        super().__init__(state)
        self._before: int = state.epoch
        self._first: int | None = None

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Record how many epochs were already completed."""
        self._before = self.state.epoch
        self._first = None

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Record Keras' first epoch number: 0, or ``initial_epoch``."""
        self._first = epoch if self._first is None else self._first

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Update ``state.epoch`` to the number of completed epochs."""
        self.state.epoch = self._before + epoch - (self._first or 0) + 1
