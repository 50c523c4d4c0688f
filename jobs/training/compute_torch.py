"""Mixed precision, fused optimizers and regional compilation for the PyTorch jobs."""

import inspect
import resource
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

import hpc_dl.torch as hvd

_AUTOCAST_TYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
#: Graphs that torch.compile may keep for one block class. ResNet-50 has blocks of 8 shapes, which
#: run in training and evaluation, on full and final batches; torch's own limit is 8.
_GRAPHS_PER_BLOCK = 64


def has_accelerator() -> bool:
    """Return whether this rank computes on an accelerator."""
    return hvd.device().type != "cpu"


def peak_memory() -> int:
    """Return the most bytes that this rank has used on its accelerator, or else on the host."""
    if has_accelerator():
        return int(getattr(torch, hvd.device().type).max_memory_allocated())
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def precisions() -> tuple[str, ...]:
    """Return the values of ``--precision`` that this rank's device supports."""
    supported = {
        "fp32": True,
        "tf32": False,
        "bf16": True,
        "fp16": True,
    }
    if has_accelerator():
        module = getattr(torch, hvd.device().type)
        supported["tf32"] = hasattr(module, "is_tf32_supported") and module.is_tf32_supported()
        supported["bf16"] = _has_native_bf16(module)
    return tuple(name for name, found in supported.items() if found)


def _has_native_bf16(module: Any) -> bool:
    """Return whether a device has bfloat16 hardware; a V100 emulates it, slower than float32."""
    if not hasattr(module, "is_bf16_supported"):  # the interface for out-of-tree accelerators
        return torch.bfloat16 in getattr(module, "get_amp_supported_dtype", tuple)()
    if "including_emulation" in inspect.signature(module.is_bf16_supported).parameters:
        return bool(module.is_bf16_supported(including_emulation=False))
    return bool(module.is_bf16_supported())


class MixedPrecision:
    """Applies autocast and loss scaling to a training step. Weights and gradients stay float32."""

    def __init__(self, precision: str, device: torch.device):
        """Select a precision; ``"tf32"`` applies to the whole process.

        Args:
            precision: One of `precisions`.
            device: The device of the model.
        """
        self._device, self._dtype = device, _AUTOCAST_TYPES.get(precision)
        self._scaler = torch.amp.GradScaler(device.type) if precision == "fp16" else None
        if precision == "tf32":
            torch.set_float32_matmul_precision("high")

    @property
    def scaler(self) -> Any:
        """The ``GradScaler`` in fp16, and None otherwise."""
        return self._scaler

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the context for a forward pass."""
        if self._dtype is None:
            return nullcontext()
        return torch.autocast(self._device.type, self._dtype)

    def prepare(self, optimizer: torch.optim.Optimizer) -> None:
        """Make an optimizer's state fit its fused kernels; call this after loading a checkpoint."""
        for group in optimizer.param_groups:
            if group.get("fused") and group.get("momentum") and self._scaler is not None:
                # Fused SGD leaves new buffers uninitialized if the scaler skips its first step.
                for p in group["params"]:
                    if optimizer.state[p].get("momentum_buffer") is None:
                        optimizer.state[p]["momentum_buffer"] = torch.zeros_like(p)
        if optimizer.defaults.get("fused"):
            for state in optimizer.state.values():
                if "step" in state:  # An optimizer that was not fused has saved it on the host.
                    state["step"] = state["step"].to(self._device)

    def backward(self, loss: Tensor) -> None:
        """Backpropagate a loss, scaled in fp16 so that small gradients do not underflow."""
        torch.autograd.backward(loss if self._scaler is None else self._scaler.scale(loss))

    def unscale(self, optimizer: torch.optim.Optimizer) -> None:
        """Remove the loss scale from the gradients; call this before clipping and `step`."""
        if self._scaler is not None:
            self._scaler.unscale_(optimizer)

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        """Take an optimizer step; in fp16 it is skipped if the gradients have overflowed."""
        if self._scaler is None:
            optimizer.step()
        else:
            self._scaler.step(optimizer)
            self._scaler.update()

    def scaler_state(self) -> list[float]:
        """Return the loss scale and the steps since it last changed; empty without a scaler."""
        if self._scaler is None:
            return []
        state = self._scaler.state_dict()
        return [state["scale"], state["_growth_tracker"]]

    def load_scaler_state(self, saved: Sequence[float]) -> None:
        """Load a `scaler_state`, if both this run and the one that saved it scale the loss."""
        if self._scaler is not None and saved:
            state = {"scale": saved[0], "_growth_tracker": int(saved[1])}
            self._scaler.load_state_dict({**self._scaler.state_dict(), **state})


def fused_options(kind: type[torch.optim.Optimizer], steps_locally: bool) -> dict[str, Any]:
    """Return the keyword arguments that select an optimizer's fused kernel on an accelerator.

    Besides being faster, the fused kernel skips an overflowed fp16 step without a host
    synchronization.

    Args:
        kind: The class of the optimizer.
        steps_locally: False if parameter servers take the steps, which they do on the host.
    """
    fuses = steps_locally and has_accelerator() and "fused" in inspect.signature(kind).parameters
    return {"fused": True} if fuses else {}


def place_convnet(model: nn.Module, device: torch.device, autotune: bool) -> nn.Module:
    """Move a convolutional network to a device; on an accelerator it becomes channels-last.

    Args:
        model: The network, which is changed in place.
        device: This rank's device.
        autotune: Let cuDNN time its algorithms for each new input shape. This pays off only if
            shapes repeat, and results may then differ in their last bits from run to run.
    """
    if device.type == "cpu":
        return model
    torch.backends.cudnn.benchmark = autotune
    placed: nn.Module = model.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    return placed


def compile_blocks(blocks: Iterable[nn.Module], static_shapes: bool = True) -> None:
    """Compile each block of a model by itself, in place (regional compilation).

    Blocks of the same class and shape share their compiled code, so this starts much faster than
    compiling the whole model. The names of parameters do not change.

    Args:
        blocks: The repeated layers of the model.
        static_shapes: Specialize on each input shape; False if the batch size keeps changing.
    """
    from torch._dynamo import config

    config.cache_size_limit = max(config.cache_size_limit, _GRAPHS_PER_BLOCK)
    dynamic = False if static_shapes else None
    for block in blocks:
        if isinstance(block, nn.Sequential):  # `compile` silently skips torch's own containers.
            block.forward = partial(torch.compile(_in_sequence, dynamic=dynamic), block)  # type: ignore[method-assign]
        else:
            block.compile(dynamic=dynamic)


def _in_sequence(layers: nn.Sequential, x: Tensor) -> Tensor:
    for layer in layers:
        x = layer(x)
    return x
