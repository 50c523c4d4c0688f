"""Learning rate schedule and warm-up callbacks.

Goyal et al., "Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour", 2017: section 2.2
for the warm-up, section 3 for momentum correction.
"""

import math
from collections.abc import Callable
from typing import Any

from keras import ops

from hpc_dl.comm.elastic.communicator import agreed_size
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.keras.callbacks.coordination import ModelCallback
from hpc_dl.training.keras_api import inner_optimizer, is_legacy_optimizer, learning_rate_variable
from hpc_dl.world import current, rank

#: The attributes in which Keras optimizers keep velocities that include the learning rate.
_VELOCITIES = ("momentums", "_momentums")


def size() -> int:
    """Return the world size that all ranks have agreed on, so that their learning rates match."""
    return agreed_size(current().comm)


class LearningRateScheduleCallback(ModelCallback):
    """Set the learning rate to ``initial_lr * multiplier(epoch)`` in a range of epochs."""

    def __init__(
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
    ):
        """Create the callback.

        Args:
            initial_lr: The base learning rate.
            multiplier: A function of the epoch, or a number ``m`` for
                ``m ** (epoch - start_epoch)``.
            start_epoch: The first epoch of the schedule.
            end_epoch: The first epoch after the schedule, or None for no end.
            staircase: Change the rate once per epoch. If False, it changes with every batch and the
                multiplier receives ``epoch + batch / steps_per_epoch``.
            momentum_correction: Rescale the optimizer's momentum when the rate changes.
            steps_per_epoch: The number of batches per epoch. Defaults to Keras' count.
        """
        super().__init__()
        if initial_lr is None:
            raise OptionError(
                "initial_lr is required: it is the learning rate that the multiplier scales"
            )
        self.initial_lr = initial_lr
        self.staircase = staircase
        self.start_epoch = start_epoch
        self.end_epoch = end_epoch
        self.momentum_correction = momentum_correction
        self.steps_per_epoch = steps_per_epoch
        self.multiplier: Callable[[float], float]
        if callable(multiplier):
            self.multiplier = multiplier
        else:
            base = float(multiplier)
            self.multiplier = lambda epoch: base ** (epoch - start_epoch)
        self._epoch = 0
        self._counts_steps = False
        self.first_batch = 0
        """The batches of this epoch that an earlier ``fit`` has run; see ``CheckpointCallback``."""

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Determine how many batches an epoch has."""
        self.first_batch = 0
        if not self.staircase and (self._counts_steps or not self.steps_per_epoch):
            steps = (self.params or {}).get("steps")
            if not steps:
                raise OptionError(
                    "Keras does not know how many batches an epoch of this dataset has; pass "
                    f"steps_per_epoch to {type(self).__name__}, or to model.fit()"
                )
            self.steps_per_epoch, self._counts_steps = int(steps), True

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Record the current epoch, on which the multiplier depends."""
        self._epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Update the learning rate; with ``staircase``, only in the first batch of an epoch."""
        if self._epoch < self.start_epoch:
            return
        if self.end_epoch is not None and self._epoch >= self.end_epoch:
            return
        if self.staircase and batch == 0:
            self._set(self.initial_lr * self.multiplier(self._epoch))
        elif not self.staircase:
            epoch = self._epoch + (self.first_batch + batch) / self._epoch_length()
            self._set(self.initial_lr * self.multiplier(epoch))

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Put the learning rate into the logs, as ``lr``."""
        if logs is not None:
            logs["lr"] = self._get()

    def _epoch_length(self) -> int:
        assert self.steps_per_epoch is not None
        return self.steps_per_epoch + (self.first_batch if self._counts_steps else 0)

    def _get(self) -> float:
        optimizer = self.model.optimizer
        rate = optimizer.learning_rate
        # A legacy optimizer returns its schedule, rather than the current value.
        return float(to_numpy(rate(optimizer.iterations) if callable(rate) else rate))

    def _set(self, new: float) -> None:
        optimizer = self.model.optimizer
        rate = learning_rate_variable(optimizer)
        if rate is None:
            raise OptionError(
                "the optimizer was created with a LearningRateSchedule, which this callback "
                "cannot change; create it with a constant learning rate, or remove the callback"
            )
        # On JAX the rate is an output of the last step, so reading it would wait for the device.
        old = rate.value if NAME == "jax" else self._get()
        rate.assign(new)
        if self.momentum_correction and NAME == "jax":
            _scale_velocities(optimizer, ops.where(old > 0, rate.value / old, 1))
        elif self.momentum_correction and old > 0 and new != old:
            _scale_velocities(optimizer, new / old)


def _scale_velocities(optimizer: Any, ratio: Any) -> None:
    """Scale velocities as if the learning rate had always been the new one."""
    optimizer = inner_optimizer(optimizer)
    if is_legacy_optimizer(optimizer):
        velocities = [slots.get("momentum") for slots in optimizer._slots.values()]
    elif getattr(optimizer, "momentum", 0):
        velocities = [v for name in _VELOCITIES for v in getattr(optimizer, name, None) or ()]
    else:
        return
    for velocity in velocities:
        if velocity is not None:
            velocity.assign(velocity * ratio)


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """Increase the learning rate linearly from ``initial_lr / size`` to ``initial_lr``.

    At the fractional epoch ``e``, counted at the end of each batch, the rate is
    ``initial_lr / size * (1 + e * (size - 1) / warmup_epochs)``. With ``steps_per_execution`` above
    1, it changes once per execution.

    It is meant for a batch that grows with the ranks, so ``hvd.fit`` requires an explicit
    ``global_batch=`` with it.
    """

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: float = 5,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ):
        """Create the callback.

        Args:
            initial_lr: The target learning rate, usually that of one rank times the number of
                ranks.
            warmup_epochs: The length of the warm-up in epochs. It may be fractional; 0 disables it.
            momentum_correction: Rescale the optimizer's momentum when the rate changes.
            steps_per_epoch: The number of batches per epoch. Defaults to Keras' count.
            verbose: If 1, rank 0 prints a line at the end of the warm-up.
        """
        if not 0 <= warmup_epochs < math.inf:
            raise OptionError(
                f"warmup_epochs={warmup_epochs}; valid: a finite number of epochs, 0 or more"
            )

        def multiplier(epoch: float) -> float:
            done = min(epoch + 1.0 / self._epoch_length(), warmup_epochs)
            return (1.0 + done * (size() - 1) / warmup_epochs) / size()

        super().__init__(
            initial_lr,
            multiplier,
            end_epoch=math.ceil(warmup_epochs),
            staircase=False,
            momentum_correction=momentum_correction,
            steps_per_epoch=steps_per_epoch,
        )
        self.verbose = verbose

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Put the learning rate into the logs, and print a line at the end of the warm-up."""
        if self.end_epoch == epoch + 1:
            self._set(self.initial_lr)  # The last execution started below the target.
        super().on_epoch_end(epoch, logs)
        if self.verbose and self.end_epoch == epoch + 1 and rank() == 0:
            print(f"\nEpoch {epoch + 1}: finished gradual learning rate warmup to {self._get():g}.")
