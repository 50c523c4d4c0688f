"""Keep ``torch.compile`` from tracing the Python code of a process group."""

from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch

F = TypeVar("F", bound=Callable[..., Any])


def untraced(function: F) -> F:
    """Make Dynamo skip a function and everything that it calls.

    Dynamo intercepts every Python frame below a compiled module, including those that DDP's C++
    code enters. ``torch.compiler.disable`` prevents that too, but it imports Dynamo, which takes
    seconds, and adds microseconds to each call. It is the fallback, which torch 2.6 needs.
    """
    frames: Any = torch._C._dynamo.eval_frame
    try:
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
    except (AttributeError, TypeError):
        return cast(F, cast(Any, torch.compiler).disable(function))
    vars(function)["_torchdynamo_disable"] = True  # nor may Dynamo inline it into a caller
    return function
