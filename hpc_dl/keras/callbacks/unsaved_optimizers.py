"""Refuse optimizers whose state a resumed ``fit`` would lose.

A custom ``train_step`` may call an optimizer that is not part of the model, such as a global
variable. A restart cannot find it before that call, so it would start afresh.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from hpc_dl.checkpoint.parts.on_keras import has_custom_step, model_variables, saved_optimizers
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.keras.callbacks.patches import observing_optimizers
from hpc_dl.keras.optimizer import OptimizerWrapper
from hpc_dl.training.keras_api import (
    inner_optimizer,
    is_keras2,
    learning_rate_variable,
    optimized_variables,
    optimizer_variables,
)
from hpc_dl.world import current, is_initialized


class UnsavedOptimizers:
    """Watches the optimizers that train a model in one ``fit``, but are not saved with it."""

    def __init__(self, model: Any):
        self._model = model
        self._callbacks: Sequence[Any] = ()
        self._called: WeakSet[Any] = WeakSet()
        """The optimizers that the training step has called."""
        self._iterations: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """The step count of each unsaved optimizer when it was first found."""
        self._steps = 0
        self._is_in_step = False

    def observing(self) -> AbstractContextManager[None]:
        """Return the context for ``fit`` in which plain optimizers are found too."""
        # hvd.fit observes the calls itself, and distributes every optimizer that it finds.
        is_wrapped = hasattr(self._model.train_step, "weight")
        if NAME == "jax" or is_wrapped or not has_custom_step(self._model):
            return nullcontext()
        return observing_optimizers(self._note_call)

    def begin_training(self, callbacks: Sequence[Any]) -> None:
        """Note the step counts, so that the optimizers of earlier stages are not refused."""
        self._callbacks = callbacks
        self._iterations.clear()
        self._steps = 0
        self.check()

    def begin_step(self) -> None:
        """Attribute the next calls of optimizers to the training step, and not to callbacks."""
        self._is_in_step = True

    def end_step(self) -> None:
        """Check after steps 1, 2, 4, 8 and so on, because a check may wait for the device."""
        self._is_in_step = False
        self._steps += 1
        if self._steps.bit_count() == 1:
            self.check()

    def check(self) -> None:
        """Refuse an unsaved optimizer that has advanced since it was first found.

        One that the step creates and discards has no state to lose, and never advances again.

        Raises:
            OptionError: There is such an optimizer.
        """
        for optimizer in self._find():
            iterations = int(to_numpy(optimizer.iterations))
            if iterations > self._iterations.setdefault(optimizer, iterations):
                raise OptionError(
                    f"the {type(optimizer).__name__} that train_step calls is not part of the "
                    "model, so CheckpointCallback cannot restore its state. Keep it in an "
                    "attribute of the model, such as `model.second_optimizer = optimizer`. If "
                    "this fit() has saved a checkpoint, it lacks that state; use a new directory"
                )

    def _note_call(self, optimizer: Any, variables: Sequence[Any]) -> bool:
        if self._is_in_step:
            self._called.add(optimizer)
        return False

    def _find(self) -> list[Any]:
        if NAME == "jax":  # A stateless step cannot call such an optimizer.
            return []
        in_callbacks = {id(x) for callback in self._callbacks for x in vars(callback).values()}
        candidates = [x for x in self._called if id(x) not in in_callbacks]
        if is_initialized():
            wrappers = [x for x in current().optimizers if isinstance(x, OptimizerWrapper)]
            candidates += [x.optimizer for x in wrappers]
        saved = saved_optimizers(self._model).values()
        inner = {id(inner_optimizer(x)) for x in saved}
        candidates = [
            x
            for x in candidates
            if id(inner_optimizer(x)) not in inner and is_keras2(x) == is_keras2(self._model)
        ]
        if not candidates:
            return []
        variables = model_variables(self._model)
        weights = set(map(id, variables))
        # An optimizer inside a saved one is saved with its variables.
        known = weights | {id(v) for x in saved for v in optimizer_variables(x)}
        return [
            x
            for x in candidates
            if not weights.isdisjoint(map(id, optimized_variables(x, variables))) and _has_state(x)
            if not known.issuperset(map(id, optimizer_variables(inner_optimizer(x))))
        ]


def _has_state(optimizer: Any) -> bool:
    """Return whether an optimizer's update depends on earlier steps, unlike that of plain SGD."""
    has_slots = any(len(variable.shape) for variable in optimizer_variables(optimizer))
    is_scaled = inner_optimizer(optimizer) is not optimizer
    return has_slots or is_scaled or learning_rate_variable(optimizer) is None
