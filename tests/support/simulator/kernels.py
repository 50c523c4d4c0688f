"""Operators that have no suitable CPU kernel, written in terms of others."""

import torch
from torch import Tensor

_library = torch.library.Library("aten", "IMPL")


def native_dropout(x: Tensor, p: float, train: bool | None) -> tuple[Tensor, Tensor]:
    """Draw from the device's generator, which the CPU's kernel cannot be handed."""
    if train is False:
        return x.clone(), torch.ones_like(x, dtype=torch.bool)
    noise = torch.empty_like(x).bernoulli_(1 - p)
    return x * (noise / (1 - p) if p < 1 else noise), noise.bool()


# --- the kernels of SyncBatchNorm, which exist only for GPUs -------------------------------------


def _widened(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _other_dims(x: Tensor) -> list[int]:
    return [0, *range(2, x.ndim)]


def _per_channel(values: Tensor, x: Tensor) -> Tensor:
    return values.view(-1, *[1] * (x.ndim - 2))


def batch_norm_stats(x: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    variance, mean = torch.var_mean(_widened(x), _other_dims(x), correction=0)
    return mean, (variance + eps).rsqrt()


def batch_norm_gather_stats_with_counts(
    x: Tensor,
    means: Tensor,
    invstds: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    momentum: float,
    eps: float,
    counts: Tensor,
) -> tuple[Tensor, Tensor]:
    counts = counts.to(means.dtype).view(-1, 1)
    total = counts.sum()
    mean = (counts * means).sum(0) / total
    # As in CUDA, a rank without samples (count and invstd are 0) turns the result into NaN.
    squares = (counts * (invstds.pow(-2) - eps + (means - mean).square())).sum(0)
    if running_mean is not None:
        running_mean.copy_((1 - momentum) * running_mean + momentum * mean)
    if running_var is not None:
        running_var.copy_((1 - momentum) * running_var + momentum * squares / (total - 1))
    return mean, (squares / total + eps).rsqrt()


def batch_norm_elemt(
    x: Tensor, weight: Tensor | None, bias: Tensor | None, mean: Tensor, invstd: Tensor, eps: float
) -> Tensor:
    scale = invstd if weight is None else invstd * weight
    y = (x - _per_channel(mean, x)) * _per_channel(scale, x)
    return (y if bias is None else y + _per_channel(bias, x)).to(x.dtype)


def batch_norm_backward_reduce(
    grad: Tensor,
    x: Tensor,
    mean: Tensor,
    invstd: Tensor,
    weight: Tensor | None,
    for_input: bool,
    for_weight: bool,
    for_bias: bool,
) -> tuple[Tensor | None, ...]:
    sum_dy = _widened(grad).sum(_other_dims(x))
    sum_dy_xmu = (grad * (x - _per_channel(mean, x))).sum(_other_dims(x))
    dtype = mean.dtype if weight is None else weight.dtype
    return (
        sum_dy if for_input else None,
        sum_dy_xmu if for_input else None,
        (sum_dy_xmu * invstd).to(dtype) if for_weight else None,
        sum_dy.to(dtype, copy=True) if for_bias else None,
    )


def batch_norm_backward_elemt(
    grad: Tensor,
    x: Tensor,
    mean: Tensor,
    invstd: Tensor,
    weight: Tensor | None,
    sum_dy: Tensor,
    sum_dy_xmu: Tensor,
    counts: Tensor,
) -> Tensor:
    if counts.dtype != torch.int32:
        raise RuntimeError(f"expected scalar type Int but found {counts.dtype}")
    total = counts.sum()
    slope = _per_channel(invstd.square() * sum_dy_xmu / total, x)
    centered = grad - _per_channel(sum_dy / total, x) - (x - _per_channel(mean, x)) * slope
    return (centered * _per_channel(invstd if weight is None else invstd * weight, x)).to(x.dtype)


def register() -> None:
    """Register these kernels for the device."""
    for kernel in (
        native_dropout,
        batch_norm_stats,
        batch_norm_gather_stats_with_counts,
        batch_norm_elemt,
        batch_norm_backward_reduce,
        batch_norm_backward_elemt,
    ):
        _library.impl(kernel.__name__, kernel, "PrivateUse1")
