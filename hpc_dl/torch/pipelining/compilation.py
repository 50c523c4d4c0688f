"""Compile the blocks of a distributed model one by one, and nothing around them.

FSDP's hooks, the skipping of other stages' layers and the weighting of the loss all happen between
the blocks, in Python that Dynamo must not capture. So a model that the script has compiled is
unwrapped before it is split, and its blocks are compiled afterwards with the script's settings.
Only ``forward`` is replaced, so the names of parameters do not change, and equal blocks share their
compiled code.
"""

import functools
import warnings
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.pipelining.patches import Compiler, in_own_frame, remove_compiler
from hpc_dl.torch.pipelining.probe import is_cache
from hpc_dl.torch.pipelining.schedules import ScheduleSpec
from hpc_dl.training.compiled_names import uncompiled

#: The compiler of each module that is to be compiled, by the module's name.
type Compilers = Mapping[str, Compiler]
#: The graphs that blocks with parameters of the same shapes may have: one per class, for training
#: and evaluation, and for static and dynamic shapes. Torch's own limit is 8.
MOST_GRAPHS = 64


def whole_graph(function: Callable[..., Any]) -> Callable[..., Any]:
    """Compile a function for ``parallelize(compile=True)``.

    Without ``fullgraph``, a graph break under activation checkpointing, or one graph too many,
    would silently leave the block to eager mode.
    """
    return torch.compile(function, fullgraph=True)


def unwrap(model: nn.Module) -> tuple[nn.Module, dict[str, Compiler]]:
    """Undo ``torch.compile`` on a model and its modules, in place, and return their compilers.

    Raises:
        OptionError: a wrapper has hooks, which would be lost.
    """
    compilers: dict[str, Compiler] = {}

    def visit(name: str, given: nn.Module) -> nn.Module:
        module: nn.Module = given
        if (compiler := remove_compiler(given)) is not None:
            compilers[name] = compiler
            if (module := uncompiled(given)) is not given:
                if given._forward_hooks or given._forward_pre_hooks or given._backward_hooks:
                    raise OptionError(
                        f"{name or 'the model'} has hooks on the wrapper that torch.compile "
                        "returned, which is removed to compile the blocks one by one; register "
                        "them on the module before compiling it"
                    )
                return visit(name, module)
        for key, child in list(module._modules.items()):
            if child is None:
                continue
            plain = visit(f"{name}.{key}" if name else key, child)
            if plain is not child:
                module._modules[key] = plain
        return module

    return visit("", model), compilers


def can_compile(schedule: ScheduleSpec, compilers: Compilers) -> bool:
    """Return whether there is something to compile, and the schedule allows it.

    A model that the script has compiled runs in eager mode otherwise, with a warning.

    Raises:
        OptionError: ``compile=True`` was given, and the schedule does not allow it.
    """
    if not compilers or not schedule.splits_backward:
        return bool(compilers)
    reason = (
        f"schedule={schedule.name!r} computes the gradients of inputs and weights separately, "
        "which a compiled block cannot; use '1f1b', 'gpipe' or 'interleaved', or do not compile"
    )
    if whole_graph in compilers.values():
        raise OptionError(reason)
    warnings.warn(f"the model runs in eager mode: {reason}", stacklevel=1)
    return False


def compile_blocks(
    model: nn.Module, blocks: Iterable[nn.Module], compilers: Compilers, feature: str
) -> None:
    """Compile each block that is, or is inside, a module in ``compilers``, and those within blocks.

    Args:
        feature: the call that an error names.
    """
    if not compilers:
        return
    blocks, seen = set(blocks), set[nn.Module]()

    def visit(name: str, module: nn.Module, compiler: Compiler | None, is_inside: bool) -> None:
        if module in seen:
            return
        seen.add(module)
        compiler = compilers.get(name, compiler)
        is_inside = is_inside or module in blocks
        if is_inside and compiler is not None:
            module.forward = _compiled(module, compiler, name, feature)
            return
        for key, child in module.named_children():
            visit(f"{name}.{key}" if name else key, child, compiler, is_inside)

    visit("", model, None, False)


def _compiled(block: nn.Module, compiler: Compiler, name: str, feature: str) -> Callable[..., Any]:
    from torch._dynamo import config, exc  # slow to import

    # Dynamo would skip the frame of `forward` itself if that is one of our wrappers, or belongs to
    # a container such as `nn.Sequential`.
    forward, kind = block.forward, tuple(p.shape for p in block.parameters())
    compiled = compiler(in_own_frame(forward, kind))
    limit = max(config.cache_size_limit, MOST_GRAPHS)
    settings = {
        "cache_size_limit": limit,
        # Transformers adds its hooks for router logits late, and a graph would omit them silently.
        "skip_nnmodule_hook_guards": False,
        # Tensor parallelism keeps a list of inputs, and clears it before a block returns.
        "skip_fwd_side_effects_in_bwd_under_checkpoint": True,
    }

    @functools.wraps(forward)
    def run(*args: Any, **kwargs: Any) -> Any:
        if any(map(is_cache, (*args, *kwargs.values()))):
            return forward(*args, **kwargs)  # Each layer would need graphs for its own cache entry.
        try:
            with config.patch(settings):
                return compiled(*args, **kwargs)
        except exc.FailOnRecompileLimitHit:
            reason = (
                f"the blocks need more than {limit} graphs. TORCH_LOGS=recompiles shows what "
                "varies; if it is the batches, pad them to a few shapes"
            )
        except exc.TorchDynamoException as error:
            if config.verbose:
                raise
            reason = f"{_summary(error)}. Change that code (TORCHDYNAMO_VERBOSE=1 shows details)"
        raise UnsupportedError(f"{feature} cannot compile {name!r}: {reason}, or do not compile")

    return run


def _summary(error: Exception) -> str:
    """Return the first line of Dynamo's error, with the place in the model's code."""
    lines = str(getattr(error, "inner_exception", error)).strip().splitlines()
    frames = getattr(error, "real_stack", None) or ()
    place = "".join(f" ({frame.filename}, line {frame.lineno})" for frame in frames[-1:])
    return f"{lines[0].rstrip('.') if lines else type(error).__name__}{place}"
