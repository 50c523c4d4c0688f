"""1-bit Adam and 1-bit LAMB for both Keras backends; ``hpc_dl.torch.onebit`` explains them.

The optimizer's step counter decides inside the graph whether the variance is frozen, and the
reduction reads the same counter.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import keras
from keras import ops

from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.compress.policy import shared_momentum
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import Tensor, dense, to_numpy
from hpc_dl.sync.parameters import unwrap_variable


class SharedMomentum(keras.optimizers.Optimizer):
    """Base class of the 1-bit optimizers. Unless distributed, it computes the momentum locally."""

    def __init__(
        self,
        learning_rate: float
        | keras.optimizers.schedules.LearningRateSchedule
        | Callable[[], float] = 1e-3,
        *,
        freeze_step: int,
        beta_1: float = 0.9,
        beta_2: float = 0.999,
        epsilon: float = 1e-7,
        floor: float = 0.1,
        compression: str | Mapping[str, Any] = "onebit",
        **options: Any,
    ):
        super().__init__(learning_rate=learning_rate, **options)
        self.floor = floor
        self.freeze_step = freeze_step
        self.beta_1 = beta_1
        self.beta_2 = beta_2
        self.epsilon = epsilon
        if not (0 <= beta_2 < 1 and floor >= 0):
            raise OptionError(f"beta_2={beta_2}, floor={floor}; valid: 0 <= beta_2 < 1, floor >= 0")
        if not isinstance(compression, str | Mapping):
            raise OptionError(
                f"compression={compression!r}: pass a name such as 'onebit', name:key=value or a "
                "mapping, so that it can be saved with the model"
            )
        self.compression = compression if isinstance(compression, str) else dict(compression)
        self._received: frozenset[int] = frozenset()
        self.policy()

    def policy(self) -> Policy:
        """Return the compression policy with which ``DistributedOptimizer`` averages gradients.

        Raises:
            OptionError: An option is invalid.
        """
        return shared_momentum(self.compression, self.beta_1, self.freeze_step)

    def receive_momentum(self, variables: Sequence[keras.Variable]) -> None:
        """Treat the gradients of these variables as momentum after ``freeze_step``."""
        self._received = frozenset(id(unwrap_variable(variable)) for variable in variables)

    def momenta(self, variables: Sequence[keras.Variable]) -> list[Array]:
        """Return the momentum of each variable as an array; an empty list before the first step."""
        if not self.built or not int(to_numpy(self.iterations)):
            return []
        known = {
            id(unwrap_variable(v)): m
            for v, m in zip(self._trainable_variables, self._m, strict=True)
        }
        return [to_numpy(known[id(unwrap_variable(variable))]) for variable in variables]

    def build(self, variables: Sequence[keras.Variable]) -> None:
        """Create the momentum and variance slots."""
        if not self.built:
            super().build(variables)
            self._m, self._v = self._add_slots(variables, "momentum", "velocity")

    def _add_slots(self, variables: Sequence[keras.Variable], *names: str) -> list[list[Any]]:
        """Return a list of slots for each name, as ``add_optimizer_variables`` in newer Keras."""
        slots: list[list[Any]] = [[] for _ in names]
        for variable in variables:
            has_slots = not getattr(variable, "overwrite_with_gradient", False)
            for name, kept in zip(names, slots, strict=True):
                kept.append(self.add_variable_from_reference(variable, name) if has_slots else None)
        return slots

    def update_step(
        self, gradient: Tensor, variable: keras.Variable, learning_rate: Tensor
    ) -> None:
        """Update one variable."""
        index, kind = self._get_variable_index(variable), variable.dtype
        m, v, before = self._m[index], self._v[index], ops.convert_to_tensor(self._m[index])
        gradient = ops.cast(dense(gradient), kind)
        frozen = ops.greater_equal(self.iterations, self.freeze_step)
        momentum = before + (gradient - before) * (1 - self.beta_1)
        if id(unwrap_variable(variable)) in self._received:
            momentum = ops.where(frozen, gradient, momentum)
        variance = ops.where(frozen, v, v + (ops.square(gradient) - v) * (1 - self.beta_2))
        self.assign(m, momentum)
        self.assign(v, variance)

        seen = ops.minimum(self.iterations + 1, self.freeze_step)
        deviation, eps = self._deviation(variance, seen)
        # Compression raises small momenta to the magnitude of their neighbors, hence the floor. An
        # element whose deviation is zero is not updated.
        least = self.floor * ops.sqrt(ops.mean(ops.square(deviation)))
        floored = ops.where(frozen, ops.maximum(deviation, least), deviation)
        unbiased = momentum / _bias_correction(self.beta_1, self.iterations + 1, kind)
        direction = ops.where(floored == 0, 0, unbiased / (floored + eps))
        deviation = deviation + eps
        scale = self._scale(index, variable, direction, (before, momentum), variance, deviation)
        self.assign_sub(variable, ops.cast(learning_rate, kind) * scale * direction)

    def _deviation(self, variance: Any, steps: Any) -> tuple[Any, Any]:
        """Return the bias-corrected standard deviation and epsilon.

        Keras' Adam also applies the bias correction to epsilon.
        """
        bias = ops.sqrt(_bias_correction(self.beta_2, steps, variance.dtype))
        return ops.sqrt(variance) / bias, self.epsilon / bias

    def _scale(
        self,
        index: int,
        variable: Any,
        direction: Any,
        momenta: tuple[Any, Any],
        variance: Any,
        deviation: Any,
    ) -> Any:
        """Return the factor by which a variable's update is scaled."""
        return 1

    def get_config(self) -> dict[str, Any]:
        """Return the optimizer's configuration."""
        return {
            **super().get_config(),
            "freeze_step": self.freeze_step,
            "beta_1": self.beta_1,
            "beta_2": self.beta_2,
            "epsilon": self.epsilon,
            "floor": self.floor,
            "compression": self.compression,
        }


@keras.saving.register_keras_serializable(package="hpc_dl")
class OneBitAdam(SharedMomentum):
    """1-bit Adam: after a warm-up, the ranks average compressed momentum instead of gradients.

    During the warm-up it is plain Adam; afterwards the variance is frozen. Wrap it in
    ``DistributedOptimizer`` without another compression. See Tang et al., "1-bit Adam", ICML 2021.

    Args:
        learning_rate: A number or a schedule.
        freeze_step: The number of warm-up steps. The paper uses 15 to 20% of all steps, and at
            least until the learning rate peaks.
        beta_1: The decay rate of the momentum.
        beta_2: The decay rate of the variance.
        epsilon: Added to the standard deviation for numerical stability.
        floor: A lower bound on the frozen standard deviation, relative to its root mean square over
            the variable. The paper uses 0, which can diverge if inputs are often zero.
        compression: The compression of the momentum, as a spec or a mapping.
        **options: Options of all Keras optimizers, such as ``weight_decay``.

    Raises:
        OptionError: An option is invalid.

    >>> import hpc_dl.keras as hvd
    >>> hvd.init()
    >>> optimizer = hvd.DistributedOptimizer(hvd.OneBitAdam(1e-3, freeze_step=100))
    >>> hvd.shutdown()
    """

    def __init__(self, *args: Any, name: str = "onebit_adam", **options: Any):
        super().__init__(*args, name=name, **options)


@keras.saving.register_keras_serializable(package="hpc_dl")
class OneBitLamb(SharedMomentum):
    """1-bit LAMB: after a warm-up, the ranks average compressed momentum instead of gradients.

    During the warm-up, each variable's update is scaled by its trust ratio. Afterwards the running
    average of that ratio is frozen and multiplied by the largest ratio of the frozen to the current
    standard deviation, which is estimated from consecutive momenta. Weight decay is applied outside
    the trust ratio, as in all Keras optimizers. See Li et al., "1-bit LAMB", 2021.

    It takes the arguments of ``OneBitAdam`` and the following ones.

    Args:
        ratio_range: The lower and upper bound of the trust ratio.
        ratio_beta: The decay rate of the trust ratio's running average.
        factor_range: The lower and upper bound of the factor on the frozen ratio.
        factor_change: The largest relative change of that factor in one step.

    Raises:
        OptionError: An option is invalid.
    """

    def __init__(
        self,
        *args: Any,
        ratio_range: Sequence[float] = (0.01, 10.0),
        ratio_beta: float = 0.9,
        factor_range: Sequence[float] = (0.5, 4.0),
        factor_change: float = 0.1,
        name: str = "onebit_lamb",
        **options: Any,
    ):
        super().__init__(*args, name=name, **options)
        self.ratio_range, self.ratio_beta = tuple(ratio_range), ratio_beta
        self.factor_range, self.factor_change = tuple(factor_range), factor_change

    def build(self, variables: Sequence[keras.Variable]) -> None:
        """Create the slots for momentum, variances, trust ratios and their factors."""
        if not self.built:
            super().build(variables)
            (self._fresh,) = self._add_slots(variables, "fresh_velocity")
            self._ratios = [self._number(v, "ratio") for v in variables]
            self._factors = [self._number(v, "factor") for v in variables]

    def _number(self, variable: Any, name: str) -> Any:
        return self.add_variable((), initializer="ones", dtype=variable.dtype, name=name)

    def _scale(
        self,
        index: int,
        variable: Any,
        direction: Any,
        momenta: tuple[Any, Any],
        variance: Any,
        deviation: Any,
    ) -> Any:
        frozen = ops.greater_equal(self.iterations, self.freeze_step)
        average, last = self._ratios[index], self._factors[index]
        trust = _trust_ratio(variable, direction, self.ratio_range)
        moved = average + (trust - average) * (1 - self.ratio_beta)
        moved = ops.where(ops.equal(self.iterations, 0), trust, moved)
        frozen_ratio = ops.where(frozen, average, moved)
        self.assign(average, frozen_ratio)

        before, now = momenta
        gradient = (now - self.beta_1 * before) / (1 - self.beta_1)
        fresh = self._fresh[index]
        estimate = fresh + (1 - self.beta_2) * (ops.square(gradient) - fresh)
        estimate = ops.where(frozen, estimate, variance)
        self.assign(fresh, estimate)
        fresh_deviation, eps = self._deviation(estimate, self.iterations + 1)
        ratios = deviation / (fresh_deviation + eps)
        change = self.factor_change
        factor = ops.max(ops.where(variance == 0, 0, ratios))
        factor = ops.clip(factor, last * (1 - change), last * (1 + change))
        factor = ops.clip(factor, *self.factor_range)
        factor = ops.where(frozen, factor, ops.ones_like(factor))
        self.assign(last, factor)
        return ops.where(frozen, frozen_ratio * factor, trust)

    def get_config(self) -> dict[str, Any]:
        """Return the optimizer's configuration."""
        return {
            **super().get_config(),
            "ratio_range": list(self.ratio_range),
            "ratio_beta": self.ratio_beta,
            "factor_range": list(self.factor_range),
            "factor_change": self.factor_change,
        }


def _bias_correction(beta: float, steps: Any, kind: Any) -> Any:
    """Return the bias correction of a moving average that started at 0."""
    return 1 - ops.power(ops.cast(beta, kind), ops.cast(steps, kind))


def _trust_ratio(variable: Any, direction: Any, bounds: Sequence[float]) -> Any:
    """Return LAMB's trust ratio, or 1 if either norm is zero."""
    norm, change = (ops.sqrt(ops.sum(ops.square(x))) for x in (variable, direction))
    exists = ops.logical_and(norm > 0, change > 0)
    ratio = ops.clip(norm / ops.where(exists, change, ops.ones_like(change)), *bounds)
    return ops.where(exists, ratio, ops.ones_like(ratio))
