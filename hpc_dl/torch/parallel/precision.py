"""Let weights of a lower precision work with inputs that keep their dtypes.

FSDP would round all inputs, including regression targets and coordinates.
"""

import functools
import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from hpc_dl.comm.base import warn_once
from hpc_dl.training.dynamo import inlined
from hpc_dl.world import rank

#: The layers of torch whose inputs must have the dtype of their weights even under autocast.
_NOT_AUTOCAST = (
    *(nn.LayerNorm, nn.GroupNorm, nn.RMSNorm, nn.modules.batchnorm._NormBase),
    *(nn.RNNBase, nn.RNNCellBase, nn.Bilinear, nn.EmbeddingBag),
)
#: These operators would update a converted copy of their running statistics.
_HAVE_STATISTICS = ("batch_norm", "instance_norm")


def run_under_autocast(model: nn.Module, device: torch.device, dtype: torch.dtype) -> None:
    """Run a model under autocast, which rounds the operands of matrix products and no others."""
    forward = model.forward

    @functools.wraps(forward)
    def under_autocast(*args: Any, **kwargs: Any) -> Any:
        with torch.autocast(device.type, dtype, cache_enabled=False):
            return forward(*args, **kwargs)

    model.forward = under_autocast
    for layer in model.modules():
        if isinstance(layer, _NOT_AUTOCAST) and list(layer.parameters(recurse=False)):
            layer.forward = _casting(layer.forward, dtype)  # type: ignore[method-assign]


def cast_outside_blocks(model: nn.Module, blocks: Sequence[nn.Module], dtype: torch.dtype) -> None:
    """Round the images or audio of a Transformers model where they meet a layer's weights."""
    if getattr(model, "main_input_name", "input_ids") == "input_ids":
        return
    inside = {layer for block in blocks for layer in block.modules()}  # FSDP casts their inputs.
    kinds: tuple[type[nn.Module], ...] = (nn.Linear, nn.modules.conv._ConvNd, *_NOT_AUTOCAST)
    for layer in set(model.modules()) - inside:
        if isinstance(layer, kinds) and list(layer.parameters()):
            layer.forward = _casting(layer.forward, dtype)


def match_running_statistics(model: nn.Module) -> None:
    """Give batch normalization its weights in the dtype of its statistics, as its kernels require.

    FSDP rounds the weights but no buffers. Rounded statistics would lose their small updates.
    """
    for layer in model.modules():
        if isinstance(layer, nn.modules.batchnorm._NormBase) and layer.affine:
            layer.forward = _with_matching_weights(layer)


@inlined
def _with_matching_weights(layer: Any) -> Callable[..., Any]:
    forward = layer.forward

    @functools.wraps(forward)
    def with_matching_weights(*args: Any, **kwargs: Any) -> Any:
        # Dynamo does not let code under activation checkpointing modify a module.
        if torch.compiler.is_compiling() or layer.running_mean is None:
            return forward(*args, **kwargs)
        weights = {name: p for name, p in layer._parameters.items() if p is not None}
        layer._parameters.update({n: p.to(layer.running_mean.dtype) for n, p in weights.items()})
        try:
            return forward(*args, **kwargs)
        finally:
            layer._parameters.update(weights)

    return with_matching_weights


@inlined
def _casting(forward: Callable[..., Any], dtype: torch.dtype) -> Callable[..., Any]:
    def cast(x: torch.Tensor) -> torch.Tensor:
        return x.to(dtype) if x.is_floating_point() else x

    @functools.wraps(forward)
    def with_cast_inputs(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = tree_map_only(torch.Tensor, cast, (args, kwargs))
        return forward(*args, **kwargs)

    return with_cast_inputs


class DtypeFallback(TorchFunctionMode):
    """Converts the operands of an operator that rejects their dtypes, as ``torch.lerp`` may.

    Some models rely on all tensors having the same dtype. The mode costs time in every operator, so
    it stays on only if the first forward pass in training or in evaluation has needed it.
    """

    def __init__(self, device: torch.device):
        self._device = device
        self._is_needed = False

    def attach(self, model: nn.Module, recomputed: Sequence[nn.Module]) -> None:
        """Cover a model's forward pass, and the blocks that its backward pass runs again."""
        for module in (*recomputed, model):
            module.forward = self._covered(module)

    @inlined
    def _covered(self, module: nn.Module) -> Callable[..., Any]:
        forward, modes_tried = module.forward, set[bool]()

        @functools.wraps(forward)
        def with_fallback(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                return forward(*args, **kwargs)
            is_first = module.training not in modes_tried
            modes_tried.add(module.training)
            with self if is_first or self._is_needed else nullcontext():
                return forward(*args, **kwargs)

        return with_fallback

    @inlined
    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        try:
            return func(*args, **kwargs)
        except RuntimeError as error:
            # Operators check dtypes before they write anything, so the first call had no effect.
            return self._call_converted(func, args, kwargs, error)

    def _call_converted(
        self, func: Any, args: Sequence[Any], kwargs: dict[str, Any], error: RuntimeError
    ) -> Any:
        """Call an operator in float32 or its destination's dtype, if ``error`` is about dtypes."""
        name = getattr(func, "__name__", "")
        tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)]
        dtypes = {x.dtype for x in tensors if x.is_floating_point()}
        is_mixed = len(dtypes) > 1 and re.search("type", str(error), re.IGNORECASE)
        is_banned = "unsafe to autocast" in str(error)  # binary_cross_entropy on a GPU
        if not (is_mixed or is_banned) or name in _HAVE_STATISTICS or kwargs.get("out") is not None:
            raise error
        is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        dtype = tensors[0].dtype if is_in_place else torch.float32
        context = torch.autocast(self._device.type, enabled=False) if is_banned else nullcontext()
        with context:
            result = _casting(func, dtype)(*args, **kwargs)
        self._is_needed = True
        warn_once(
            rank(),
            f"{name}() rejects its operands under parallelize(dtype=...), so they are converted to "
            f"{dtype}, which slows down the forward pass. Cast them in the model, or pass "
            "cast_inputs=True to round all inputs, including targets",
        )
        return result
