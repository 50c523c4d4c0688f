"""The mean and variance of the batches of all ranks on CPUs, for eager and compiled code."""

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.world import ProcessSet
from hpc_dl.world.collectives import allreduce_now

#: The largest ratio of the mean square to the variance at which a difference of float64 sums gives
#: that variance nearly to the precision of a dtype.
_MAX_CANCELLATION = {torch.float32: 2.0**29, torch.float64: 2.0**8}


def moments_on_cpu(x: torch.Tensor, eps: float, group: ProcessSet) -> Array:
    """Return the means, the biased variances and the sample count of all ranks, concatenated.

    Collective. It takes one all-reduce, and a second one if that has lost digits of a variance.

    Args:
        x: This rank's batch of shape ``(N, C, ...)``, in float32 or float64.
    """
    channels = x.shape[1]
    count = x.numel() // channels
    with np.errstate(all="ignore"):  # A warning that is raised on one rank would hang the others.
        own_mean, deviations = _own_moments(x, count) if count else np.zeros((2, channels))
        total = own_mean * count
        moments: Array = np.concatenate([total, deviations + total * own_mean, [count]])
        allreduce_now(moments, Op.SUM, 1.0, None, group)
        samples = max(moments[-1], 1)
        mean, squares = moments[:-1].reshape(2, channels) / samples
        variance = squares - mean * mean
        # All ranks have the same sums, and so decide alike.
        if (squares > (variance + eps) * _MAX_CANCELLATION[x.dtype]).any():
            variance = deviations + count * (own_mean - mean) ** 2
            allreduce_now(variance, Op.SUM, 1 / samples, None, group)
        moments[:channels] = mean
        np.maximum(variance, 0, out=moments[channels:-1])
    return moments


def _own_moments(x: torch.Tensor, count: int) -> tuple[Array, Array]:
    """Return this rank's means and its sums of squared deviations, in float64."""
    # These passes are several times as fast as `torch.var_mean`.
    axes = [0, *range(2, x.ndim)]
    rounded = x.sum(axes, keepdim=True).numpy() / count
    centered = x - torch.from_numpy(rounded)
    # Differences between the ranks' means are part of the variance, so a mean needs more digits.
    residual = centered.sum(axes).numpy().astype(np.float64)
    squares = centered.mul_(centered).sum(axes).numpy()
    correction = residual / count
    return rounded.reshape(-1) + correction, squares - correction * residual
