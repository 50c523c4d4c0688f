"""Observe what a rank's losses divide by under plain ``model.fit``, on TensorFlow and torch.

The optimizer averages the ranks' gradients. That gives the mean over the tokens of the global batch
only as long as all ranks have equally many.
"""

from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from hpc_dl.keras.backend import NAME, Tensor, outside_graph


class Divisors:
    """The sum of the divisors of a model's masked or weighted means, on the device."""

    def __init__(self) -> None:
        self.is_used = False
        """Whether a step has computed such a mean, or traced one."""
        self._has_observed = False
        self._is_observing = False
        self._total: Any = 0.0
        if NAME == "tensorflow":
            import tensorflow as tf

            with outside_graph():
                self._total = tf.Variable(0.0, trainable=False, name="loss_divisors")

    def observe_next_step(self, model: Any) -> None:
        """Add the divisors of the next step. Call this from ``on_train_batch_begin``."""
        train = getattr(model, "train_function", None)
        if train is None or self._is_observing or (self._has_observed and not self.is_used):
            return

        def observe_and_train(*arguments: Any) -> Any:
            model.train_function = train
            self._is_observing = False
            self._has_observed = True
            token = _observer.set(self)
            try:
                return train(*arguments)
            finally:
                _observer.reset(token)

        self._is_observing = True
        model.train_function = observe_and_train

    def add(self, divisor: Tensor) -> None:
        """Add a scalar of float32, without waiting for the device."""
        self.is_used = True
        if NAME == "tensorflow":
            self._total.assign_add(divisor)
        else:
            self._total = self._total + divisor.detach()

    def read(self) -> float:
        """Return the sum, which waits for the device if there is one."""
        return float(self._total) if self.is_used else 0.0

    def reset(self) -> None:
        """Begin a new sum. The model may have been compiled again."""
        self._has_observed = self._is_observing = False
        if NAME == "tensorflow":
            self._total.assign(0.0)
        else:
            self._total = 0.0


_observer: ContextVar[Divisors | None] = ContextVar("divisors", default=None)
#: A traced step keeps adding to its variable in later calls of ``fit``.
_of_models: WeakKeyDictionary[Any, Divisors] = WeakKeyDictionary()


def divisors_of(model: Any) -> Divisors:
    """Return the sum that belongs to a model."""
    if model not in _of_models:
        _of_models[model] = Divisors()
    return _of_models[model]


def observed_divisors() -> Divisors | None:
    """Return the sum of the step that this thread is in, if that step is observed."""
    return _observer.get()
