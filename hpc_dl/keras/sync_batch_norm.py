"""Synchronized batch normalization for Keras."""

from typing import Any

import keras
from keras import ops

from hpc_dl.comm import Op
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import adapter
from hpc_dl.world import global_process_set, is_initialized


@keras.saving.register_keras_serializable("hpc_dl")
class SyncBatchNormalization(keras.layers.BatchNormalization):
    """Batch normalization with statistics computed over the batches of all ranks.

    It has the weights and arguments of ``keras.layers.BatchNormalization``, and behaves like that
    layer during inference and on a single rank. The batch size may differ between ranks.
    """

    def __init__(self, fused: bool = False, **kwargs: Any):
        """Create the layer.

        Args:
            fused: Accepted for compatibility with Horovod; it must be False.
            **kwargs: Passed to ``keras.layers.BatchNormalization``.
        """
        if fused or fused is None:
            raise OptionError(
                f"fused={fused}; valid: False, because the fused kernel sees only one rank's batch"
            )
        super().__init__(**kwargs)

    def _moments(self, inputs: Any, mask: Any) -> tuple[Any, Any]:
        """Return the mean and variance of each channel over all ranks.

        This takes two all-reduces, of the values and then of their squared deviations from the
        mean, because a difference of large squares would lose the variance in float32.
        """
        if not is_initialized() or global_process_set.is_single():
            moments: tuple[Any, Any] = super()._moments(inputs, mask)
            return moments
        axes = [axis for axis in range(len(inputs.shape)) if axis != self.axis % len(inputs.shape)]
        weights = ops.ones_like(inputs)
        if mask is not None:
            weights = weights * ops.cast(ops.expand_dims(mask, -1), inputs.dtype)
        sums = ops.stack([ops.sum(inputs * weights, axes), ops.sum(weights, axes)])
        total, count = ops.unstack(adapter.allreduce(sums, op=Op.SUM))
        count = ops.maximum(count, 1)
        mean = total / count
        shape = [1] * len(inputs.shape)
        shape[self.axis] = -1
        squares = ops.square(inputs - ops.reshape(mean, shape)) * weights
        variance = adapter.allreduce(ops.sum(squares, axes), op=Op.SUM) / count
        return mean, variance
