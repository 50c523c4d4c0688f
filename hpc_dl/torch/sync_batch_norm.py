"""Synchronized batch normalization over the batches of all ranks.

The layer makes one all-reduce in each direction. PyTorch all-gathers the statistics of every rank.
Here they are summed in float64 instead, which is as accurate, sends the same few bytes at any world
size, and lets a rank that has called ``join()`` take part with zeros.
"""

import functools
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.compiler import is_dynamo_compiling
from torch.nn.modules.batchnorm import _BatchNorm

from hpc_dl.comm import Op
from hpc_dl.torch.batch_statistics import moments_on_cpu
from hpc_dl.torch.collectives import allreduce, allreduce_
from hpc_dl.torch.patches import constant_when_compiled
from hpc_dl.training.dynamo import inlined
from hpc_dl.training.shares import in_hand
from hpc_dl.world import ProcessSet, global_process_set, is_initialized
from hpc_dl.world.collectives import GradientCollectives, sum_in_step

Tensor = torch.Tensor
_FUSED_KERNELS = ("stats", "elemt", "backward_reduce", "backward_elemt")


class Moments(NamedTuple):
    """The statistics of the batches of all ranks."""

    mean: Tensor
    variance: Tensor
    """The biased variance."""
    samples: Tensor
    """The number of values per channel."""


class SyncBatchNorm(_BatchNorm):
    """Batch normalization with the mean and variance of the batches of all ranks.

    The layer has the same parameters and buffers as ``torch.nn.BatchNorm*d``, and behaves like it
    in evaluation mode and on a single rank. The input has shape ``(N, C, ...)``. All dimensions but
    ``C`` may differ between ranks, and a batch may be empty. Ranks that have called ``join()``
    contribute no samples, and nor does the filler that a loader gives to a rank without one.

    The layer makes one all-reduce in forward and one in backward. On CPUs, forward makes a second
    one if a mean is so large that the first has lost digits of the variance. On an accelerator the
    layer never waits for the device, and uses the fused kernels of ``torch.nn.SyncBatchNorm`` where
    they exist. Unlike that class, it has derivatives of any order; a backward pass with
    ``create_graph=True`` makes two more all-reduces.

    Args:
        num_features: the number of channels, ``C``.
        eps: added to the variance for numerical stability.
        momentum: the weight of a batch in the running statistics; None gives a cumulative average.
        affine: whether the layer has a learnable scale and shift.
        track_running_stats: whether to keep running statistics for evaluation.
        process_set: the ranks whose batches are combined.
    """

    def __init__(
        self,
        num_features: int,
        eps: float = 1e-5,
        momentum: float | None = 0.1,
        affine: bool = True,
        track_running_stats: bool = True,
        process_set: ProcessSet = global_process_set,
    ):
        super().__init__(num_features, eps, momentum, affine, track_running_stats)
        self.process_set = process_set

    @inlined
    def _check_input_dim(self, input: torch.Tensor) -> None:
        if input.dim() < 2:
            raise ValueError(
                f"SyncBatchNorm needs an input of 2 dimensions or more, got {input.dim()}"
            )

    @inlined
    def _check_channels_and_dtype(self, input: torch.Tensor) -> None:
        # Unlike `F.batch_norm`, the kernels check nothing, and would read beyond the weights.
        by_channel = self.running_mean if self.weight is None else self.weight
        if by_channel is not None and input.shape[1] != by_channel.shape[0]:
            raise ValueError(
                f"SyncBatchNorm needs {by_channel.shape[0]} channels in dimension 1, got an input "
                f"of shape {tuple(input.shape)}"
            )
        if not input.is_floating_point():
            raise ValueError(f"SyncBatchNorm needs a floating-point input, got {input.dtype}")

    @inlined
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalize ``input``. In training mode, every rank of the process set must call it."""
        self._check_input_dim(input)
        use_batch = self.training or self.running_mean is None
        if not use_batch or not is_initialized() or self.process_set.size() == 1:
            return _BatchNorm.forward(self, input)
        # An open validation iterator does not hide the share of a training batch.
        if in_hand.is_whole and not (in_hand.is_divided and torch.is_grad_enabled()):
            return _BatchNorm.forward(self, input)
        self._check_channels_and_dtype(input)
        if in_hand.is_filler:
            # Any finite output will do. The empty batch takes part in both all-reduces.
            output = torch.nn.functional.layer_norm(input.detach(), input.shape[1:])
            return (output + self._forward_on_ranks(input[:0]).sum()).to(input.dtype)
        return self._forward_on_ranks(input)

    def _forward_on_ranks(self, input: Tensor) -> Tensor:
        if input.is_cpu and not is_dynamo_compiling():
            return self._forward_on_cpu(input)
        if input.is_cpu or has_float64(input.device):
            output, moments = normalize(input, self.weight, self.bias, self.eps, self.process_set)
        else:
            moments = _differentiable_moments(input, self.process_set)
            scale = torch.rsqrt(moments.variance + self.eps)
            shift = -moments.mean * scale
            if self.weight is not None:
                scale = scale * self.weight
                shift = shift * self.weight
            if self.bias is not None:
                shift = shift + self.bias
            output = (input * _by_channel(scale, input) + _by_channel(shift, input)).to(input.dtype)
        if self.training and self.track_running_stats:
            self._track(*(moment.detach() for moment in moments))
        return output

    def _forward_on_cpu(self, x: Tensor) -> Tensor:
        dtype = _wide(x)
        wide = _dense(_cast(x, dtype))
        moments = moments_on_cpu(wide.detach(), self.eps, self.process_set)
        samples = float(moments[-1])
        mean, variance = _cast(torch.from_numpy(moments[:-1].reshape(2, -1)), dtype).unbind()
        weight, bias = (p if p is None else _cast(p, dtype) for p in (self.weight, self.bias))
        apply: Any = _NormalizeOnCpu.apply
        output: Tensor = apply(
            wide, weight, bias, mean, variance, samples, self.eps, self.process_set
        )
        if self.training and self.track_running_stats:
            assert self.running_mean is not None
            assert self.running_var is not None
            assert self.num_batches_tracked is not None
            self.num_batches_tracked.add_(1)
            if samples:
                factor = (
                    1 / int(self.num_batches_tracked) if self.momentum is None else self.momentum
                )
                unbiased = variance * (samples / max(samples - 1, 1))
                self.running_mean.lerp_(_cast(mean, self.running_mean.dtype), factor)
                self.running_var.lerp_(_cast(unbiased, self.running_var.dtype), factor)
        return _cast(output, x.dtype)

    def _track(self, mean: Tensor, variance: Tensor, samples: Tensor) -> None:
        assert self.running_mean is not None
        assert self.running_var is not None
        assert self.num_batches_tracked is not None
        self.num_batches_tracked.add_(1)
        factor = samples.clamp(max=1)  # If all batches are empty, the statistics stay as they are.
        factor = (
            factor / self.num_batches_tracked if self.momentum is None else factor * self.momentum
        )
        unbiased = variance * (samples / (samples - 1).clamp_(min=1))
        dtype = self.running_mean.dtype
        factor = factor.to(dtype)
        self.running_mean.lerp_(mean.to(dtype), factor)
        self.running_var.lerp_(unbiased.to(dtype), factor)

    @classmethod
    def convert_sync_batchnorm(
        cls, module: torch.nn.Module, process_set: ProcessSet = global_process_set
    ) -> torch.nn.Module:
        """Replace every ``BatchNorm*d`` layer of a module with a ``SyncBatchNorm``.

        The new layers share the parameters and buffers of the old ones, so an existing optimizer
        keeps training them.

        Args:
            module: the model to convert in place, or a single layer.
            process_set: the ranks whose batches are combined.

        Returns:
            The converted module.
        """
        if isinstance(module, _BatchNorm) and not isinstance(module, cls):
            new = cls(
                module.num_features,
                module.eps,
                module.momentum,
                module.affine,
                module.track_running_stats,
                process_set,
            )
            # Share the parameters, so that an existing optimizer keeps training them.
            new._parameters.update(module._parameters)
            new._buffers.update(module._buffers)
            new.training = module.training
            return new
        for name, child in module.named_children():
            setattr(module, name, cls.convert_sync_batchnorm(child, process_set))
        return module


_synchronized_classes: dict[type[_BatchNorm], type[SyncBatchNorm]] = {}


def synchronized_class(kind: type[_BatchNorm]) -> type[SyncBatchNorm]:
    """Return a subclass of a batch norm, with its name and the forward of `SyncBatchNorm`."""

    def reduce(layer: SyncBatchNorm, protocol: int) -> tuple[Any, ...]:
        return restore_synchronized, (kind,), layer.__getstate__()  # type: ignore[no-untyped-call]

    if kind not in _synchronized_classes:
        members = {
            "process_set": global_process_set,
            "_check_input_dim": kind._check_input_dim,
            "__reduce_ex__": reduce,  # pickle cannot find this class by its name.
        }
        _synchronized_classes[kind] = type(kind.__name__, (SyncBatchNorm, kind), members)
    return _synchronized_classes[kind]


def restore_synchronized(kind: type[_BatchNorm]) -> SyncBatchNorm:
    """Create an empty layer of a `synchronized_class`. Pickled models name this function."""
    return object.__new__(synchronized_class(kind))


def _differentiable_moments(x: Tensor, group: ProcessSet) -> Moments:
    """Return the differentiable statistics of all ranks, without float64.

    This takes two all-reduces, of the values and then of their squared deviations, because a
    difference of large squares would lose the variance in float32.
    """
    wide = x.to(_wide(x))
    sums = torch.cat([wide.sum(_axes(x)), wide.new_full((1,), x.numel() // x.shape[1])])
    sums = allreduce(sums, op=Op.SUM, process_set=group)
    samples = sums[-1].detach()
    mean = sums[:-1] / samples.clamp(min=1)
    squares = (wide - _by_channel(mean, x)).square().sum(_axes(x))
    squares = allreduce(squares, op=Op.SUM, process_set=group)
    return Moments(mean, squares / samples.clamp(min=1), samples)


# --- CPUs ---------------------------------------------------------------------------------

# Here a layer's time goes into dispatching operators. So the batch passes through few kernels, and
# NumPy computes with the statistics. The all-reduces equal those of a compiled layer, because some
# ranks may run compiled code while others have fallen back to eager code.


def _cast(x: Tensor, dtype: torch.dtype) -> Tensor:
    return x if x.dtype is dtype else x.to(dtype)


class _NormalizeOnCpu(torch.autograd.Function):
    """Like ``_Normalize``, with the kernels of plain batch norm, for tensors of one dtype."""

    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        mean: Tensor,
        variance: Tensor,
        samples: float,
        eps: float,
        group: ProcessSet,
    ) -> Tensor:
        ctx.save_for_backward(x, weight, mean, variance)
        ctx.samples = samples
        ctx.eps = float(eps)  # A NumPy float64 would promote the arrays of backward.
        ctx.group = group
        if not x.numel():
            return torch.empty_like(x)
        return torch.native_batch_norm(x, weight, bias, mean, variance, False, 0.0, eps)[0]

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight, mean, variance = ctx.saved_tensors
        needs_input, needs_weight, needs_bias = ctx.needs_input_grad[:3]
        grad_input: Tensor | None = None
        if torch.is_grad_enabled():  # create_graph=True
            grad_input, grad_weight, grad_bias = _differentiable_gradients(
                grad, x, weight, ctx.eps, ctx.group
            )
            grads = grad_weight if needs_weight else None, grad_bias if needs_bias else None
            return grad_input, *grads, None, None, None, None, None
        if x.numel():
            _, grad_weight, grad_bias = torch.ops.aten.native_batch_norm_backward.default(
                _dense(grad),
                x,
                weight,
                mean,
                variance,
                None,
                None,
                False,
                ctx.eps,
                [False, True, True],
            )
        else:
            grad_weight = torch.zeros_like(mean)
            grad_bias = torch.zeros_like(mean)
        if needs_input:
            with np.errstate(all="ignore"):
                std = np.sqrt(variance.numpy() + ctx.eps)
                sums = np.concatenate([grad_bias.numpy(), grad_weight.numpy() * std])
                GradientCollectives.record(ctx.group.process_set_id)
                sum_in_step(ctx.group.group(), sums, "batch norm")
                scale = 1 / std if weight is None else weight.detach().numpy() / std
                shift, slope = sums.reshape(2, -1) * (scale / -max(ctx.samples, 1))
                slope /= std
            # The terms from the statistics are an affine function of the normalized input.
            if x.numel():
                affine = torch.from_numpy(slope), torch.from_numpy(shift)
                grad_input = torch.native_batch_norm(
                    x, *affine, mean, variance, False, 0.0, ctx.eps
                )[0]
                grad_input.addcmul_(grad, _by_channel(torch.from_numpy(scale), x))
            else:
                grad_input = torch.empty_like(x)
        grads = grad_weight if needs_weight else None, grad_bias if needs_bias else None
        return grad_input, *grads, None, None, None, None, None


# --- accelerators and compiled code -------------------------------------------------------


@constant_when_compiled
def has_float64(device: torch.device) -> bool:
    """Return whether a device computes in float64; some integrated and consumer GPUs do not."""
    return _tries_float64(device)


@functools.cache
def _tries_float64(device: torch.device) -> bool:
    try:
        torch.ones(1, dtype=torch.float64, device=device).square()
    except (RuntimeError, TypeError):
        return False
    return True


@functools.cache
def has_fused_kernels(device_type: str) -> bool:
    """Return whether a device has the kernels of ``torch.nn.SyncBatchNorm``."""
    key = torch._C._dispatch_key_for_device(device_type)
    has_kernel: Any = torch._C._dispatch_has_kernel_for_dispatch_key
    return all(has_kernel(f"aten::batch_norm_{name}", key) for name in _FUSED_KERNELS)


def _is_fused(x: Tensor) -> bool:
    """Return whether to use the fused kernels; the compiler fuses the plain operators itself."""
    return not is_dynamo_compiling() and has_fused_kernels(x.device.type)


def normalize(
    x: Tensor, weight: Tensor | None, bias: Tensor | None, eps: float, group: ProcessSet
) -> tuple[Tensor, Moments]:
    """Normalize a batch with the statistics of all ranks. Collective: every rank must call it."""
    x = _dense(x)
    moments = _moments(x.detach(), eps, group)
    apply: Any = _Normalize.apply
    return apply(x, weight, bias, moments, eps, group), moments


def _moments(x: Tensor, eps: float, group: ProcessSet) -> Moments:
    channels = x.shape[1]
    if x.is_cpu:  # A graph cannot branch on the sums, but an operator can.
        from hpc_dl.torch.operators import ops

        moments = ops.batch_norm_moments(x.to(_wide(x)), eps, group.process_set_id)
        return Moments(moments[:channels], moments[channels:-1], moments[-1])
    if x.numel():
        if _is_fused(x):
            eps = eps or 1e-30  # Without any, the kernel returns 0 for a constant channel.
            mean, invstd = torch.batch_norm_stats(x, eps)
            variance = invstd.double().pow_(-2).sub_(eps)
        else:
            variance, mean = torch.var_mean(x.to(_wide(x)), _axes(x), correction=0)
        mean = mean.double()
        sums = torch.cat([mean, variance.double().addcmul_(mean, mean), mean.new_ones(1)])
        sums.mul_(x.numel() // channels)
    else:
        sums = x.new_zeros(2 * channels + 1, dtype=torch.float64)
    allreduce_(sums, op=Op.SUM, process_set=group)
    samples = sums[-1]
    mean, squares = (sums[:-1] / samples.clamp(min=1)).view(2, channels)
    return Moments(mean, torch.addcmul(squares, mean, mean, value=-1).clamp_(min=0), samples)


class _Normalize(torch.autograd.Function):
    """Normalizes with given moments; backward accounts for their dependence on every batch."""

    @staticmethod
    @inlined
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        moments: Moments,
        eps: float,
        group: ProcessSet,
    ) -> Tensor:
        mean = moments.mean.to(_wide(x))
        invstd = (moments.variance + eps).rsqrt_().to(mean.dtype)
        ctx.save_for_backward(x, weight, mean, invstd)
        ctx.samples = moments.samples
        ctx.eps = eps
        ctx.group = group
        if not x.numel():
            return torch.empty_like(x)
        if _is_fused(x):
            return torch.batch_norm_elemt(x, weight, bias, mean, invstd, eps)
        scale = invstd if weight is None else invstd * weight
        y = (x - _by_channel(mean, x)).mul_(_by_channel(scale, x))
        if bias is not None:
            y.add_(_by_channel(bias, x))
        # In torch 2.11, a compiled function gets zero gradients if it returns a tensor that it has
        # changed in place (pytorch/pytorch#180642). Inductor removes the copy.
        return y.to(x.dtype, copy=is_dynamo_compiling())

    @staticmethod
    @inlined
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight, mean, invstd = ctx.saved_tensors
        needs_input, needs_weight, needs_bias = ctx.needs_input_grad[:3]
        grad_input: Tensor | None = None
        if not is_dynamo_compiling() and torch.is_grad_enabled():  # create_graph=True
            grad_input, grad_weight, grad_bias = _differentiable_gradients(
                grad, x, weight, ctx.eps, ctx.group
            )
            grads = grad_weight if needs_weight else None, grad_bias if needs_bias else None
            return grad_input, *grads, None, None, None
        grad, is_fused = _dense(grad), x.numel() > 0 and _is_fused(x)
        if is_fused:
            sum_dy, sum_dy_xmu, grad_weight, grad_bias = torch.batch_norm_backward_reduce(
                grad, x, mean, invstd, weight, needs_input, needs_weight, needs_bias
            )
        else:
            centered = x - _by_channel(mean, x)
            sum_dy, sum_dy_xmu = (
                grad.sum(_axes(x), dtype=mean.dtype),
                (grad * centered).sum(_axes(x)),
            )
            grad_weight, grad_bias = sum_dy_xmu * invstd, sum_dy
        if needs_input:
            sums = _sum_gradients(torch.cat([sum_dy, sum_dy_xmu]), ctx.group)
            mean_dy, mean_dy_xmu = sums.div_(ctx.samples).view(2, -1)
            if is_fused:
                # The kernel divides by an int32 count, which thousands of ranks would overflow.
                one = x.new_ones(1, dtype=torch.int32)
                weight = None if weight is None else weight.to(mean.dtype)
                grad_input = torch.batch_norm_backward_elemt(
                    grad, x, mean, invstd, weight, mean_dy, mean_dy_xmu, one
                )
            else:
                scale = invstd if weight is None else invstd * weight
                projection = centered.mul_(_by_channel(mean_dy_xmu * invstd.square(), x))
                grad_input = (grad - _by_channel(mean_dy, x)).sub_(projection)
                grad_input = grad_input.mul_(_by_channel(scale, x)).to(x.dtype)
        grads = grad_weight if needs_weight else None, grad_bias if needs_bias else None
        return grad_input, *grads, None, None, None


def _differentiable_gradients(
    grad: Tensor, x: Tensor, weight: Tensor | None, eps: float, group: ProcessSet
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of the input, the weight and the bias, with a graph of their own."""
    moments = _differentiable_moments(x, group)
    invstd = _by_channel(torch.rsqrt(moments.variance + eps), x)
    normalized, grad = (x - _by_channel(moments.mean, x)) * invstd, grad.to(_wide(x))
    grad_bias, grad_weight = grad.sum(_axes(x)), (grad * normalized).sum(_axes(x))
    sums = allreduce(torch.stack([grad_bias, grad_weight]), op=Op.SUM, process_set=group)
    mean, projection = (_by_channel(each / moments.samples.clamp(min=1), x) for each in sums)
    scale = invstd if weight is None else invstd * _by_channel(weight, x)
    return ((grad - mean - normalized * projection) * scale).to(x.dtype), grad_weight, grad_bias


def _sum_gradients(sums: Tensor, group: ProcessSet) -> Tensor:
    """Sum over the ranks; a step that repeats the last one needs no agreement for it."""
    if is_dynamo_compiling():
        from hpc_dl.torch.operators import ops

        sums = ops.sum_in_step(sums, "batch norm", group.process_set_id)
    else:
        GradientCollectives.record(group.process_set_id)
        sum_in_step(group.group(), sums, "batch norm")
    return sums


def _dense(x: Tensor) -> Tensor:
    """Return ``x`` in a memory format that the kernels accept, keeping channels-last."""
    # With a generator here, Dynamo fails in torch 2.14.
    channels_last = torch.channels_last_3d if x.ndim == 5 else torch.channels_last
    return x if x.is_contiguous(memory_format=channels_last) else x.contiguous()


def _wide(x: Tensor) -> torch.dtype:
    return torch.promote_types(x.dtype, torch.float32)


def _axes(x: Tensor) -> list[int]:
    return [0, *range(2, x.ndim)]


def _by_channel(values: Tensor, x: Tensor) -> Tensor:
    return values.view(-1, *[1] * (x.ndim - 2))
