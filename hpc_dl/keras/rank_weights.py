"""The weight of each rank in a training step of ``hvd.fit``, on TensorFlow and torch.

A rank's loss estimates that of the whole batch, and counts in proportion to the rank's rows. Its
weight is 1 if all shares are equal, and 0 if it has only a filler row. The optimizer multiplies the
gradients by that weight before it averages them.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

import keras
from keras import ops

from hpc_dl.comm import Op
from hpc_dl.keras.backend import NAME, Tensor, adapter, is_sparse

#: The name scope of a loss' collectives, by which the warning about XLA recognizes them.
LOSS_SCOPE = "WholeBatchLoss"


@dataclass
class WeightedStep:
    """A training step that is running or being traced."""

    model: Any
    weight: Any
    """A number on torch. On TensorFlow a variable, so that a nested ``tf.function`` can read it."""
    is_even: bool
    """Whether all ranks are known to have a weight of 1."""
    is_divided: bool
    """Whether the ranks' rows form a batch of one process."""
    is_synchronous: bool
    """Whether the ranks take this step together. Under a strategy, they may not."""
    is_builtin: bool
    """Whether the model has Keras' own ``train_step`` and ``compute_loss``."""
    sums_gradients: bool
    """Whether the optimizer adds the ranks' gradients, instead of averaging them."""
    batch: Any
    """This rank's share of the batch."""
    findings: dict[Any, Any]
    """The shapes of this model's losses, as inferred in earlier steps."""
    inner_losses: list[tuple[Tensor, Tensor]] | None = None
    """During such an inference, the predictions and the result of each Keras loss."""
    loss: Any = None
    """The innermost Keras loss that is being computed."""
    may_postpone: bool = False
    """Whether the divisor of the loss can be reduced later, outside a step that XLA compiles."""
    divisor: Tensor = None
    """This rank's divisor, if its reduction has been postponed."""

    def weight_like(self, x: Tensor) -> Any:
        """Return the weight as a factor for a tensor."""
        return self.weight if NAME == "torch" else ops.cast(self.weight.read_value(), x.dtype)

    def inverse_like(self, x: Tensor) -> Any:
        """Return the reciprocal of the weight, or 0 on a rank with only a filler row."""
        if NAME == "torch":
            return 1 / self.weight if self.weight else 0.0
        return ops.cast(ops.divide_no_nan(1.0, self.weight.read_value()), x.dtype)

    def is_real_like(self, x: Tensor) -> Any:
        """Return 1, or 0 on a rank with only a filler row."""
        return float(self.weight > 0) if NAME == "torch" else ops.sign(self.weight_like(x))

    def relative(self, divisor: Tensor) -> Tensor:
        """Return this rank's divisor of a loss, relative to the ranks' average. Collective."""
        own = ops.stop_gradient(divisor) * self.is_real_like(divisor)
        with keras.name_scope(LOSS_SCOPE):
            average = adapter.allreduce(own, op=Op.AVERAGE)
        # A regularizer still has its gradient if all tokens are masked.
        fallback = self.weight_like(divisor) * ops.cast(average == 0, "float32")
        return ops.divide_no_nan(own, average) + fallback

    def communicate(self, collective: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
        """Apply a differentiable collective, whose backward pass adds the ranks' gradients.

        The optimizer weights the gradients only afterwards. So each rank must contribute a weighted
        gradient to that sum, and take its own weight out of the result.
        """
        result = collective(scale_gradient(x, self.inverse_like(x)))
        return scale_gradient(result, self.weight_like(result))


_current: ContextVar[WeightedStep | None] = ContextVar("step", default=None)


def current_step() -> WeightedStep | None:
    """Return the training step of ``hvd.fit`` that this thread is in, if any."""
    return _current.get()


@contextmanager
def running(step: WeightedStep | None) -> Iterator[None]:
    """Make a step the current one."""
    token = _current.set(step)
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def postponing_divisor() -> Iterator[WeightedStep | None]:
    """Yield a copy of the current step, in which a loss may leave its divisor to the caller."""
    step = current_step()
    if step is not None:
        step = replace(step, may_postpone=step.is_builtin)
    with running(step):
        yield step


def needs_weights() -> bool:
    """Return whether the ranks' gradients may have different weights in the current step."""
    step = current_step()
    return step is not None and not step.is_even


def weigh(gradients: Sequence[Any]) -> list[Any]:
    """Multiply this rank's gradients by its weight in the current step."""
    step = current_step()
    if step is None or step.is_even:
        return list(gradients)
    weighted: list[Any] = []
    for gradient in gradients:
        if gradient is None:
            weighted.append(None)
        elif NAME == "tensorflow" and is_sparse(gradient):
            values = gradient.values * step.weight_like(gradient)
            weighted.append(type(gradient)(values, gradient.indices, gradient.dense_shape))
        else:
            weighted.append(gradient * step.weight_like(gradient))
    return weighted


def scale_gradient(x: Tensor, factor: Any) -> Tensor:
    """Return ``x``, with a gradient that is multiplied by a factor."""
    constant = ops.stop_gradient(x)
    return constant + (x - constant) * factor
