"""Let torch's clipping functions see the gradients that one process would have.

Backward usually has reduced them already, and then torch's function runs as it is.
"""

import inspect
import math
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Protocol, cast

import torch

from hpc_dl.core.lazy import is_instance
from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.parameters import NamedParameters
from hpc_dl.world import current, is_initialized


class Synchronizer(Protocol):
    """The members of ``GradientSynchronizer`` that make gradients final for clipping."""

    number: int
    named: NamedParameters

    @property
    def may_have_local_gradients(self) -> bool: ...
    def reduce_before_clipping(self, changes: bool) -> bool: ...
    def note_clipped(self) -> None: ...


class Pipeline(Protocol):
    """The members of a pipeline that clip across its stages."""

    @property
    def module(self) -> torch.nn.Module: ...
    def parameters(self) -> Iterable[torch.Tensor]: ...
    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor: ...


#: The pipelines that have stages on several ranks.
divided_pipelines = weakref.WeakSet[Pipeline]()


def clip(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call ``clip_grad_norm_`` or ``clip_grad_value_`` once the gradients are final.

    Raises:
        UnsupportedError: A pipeline cannot compute the requested norm across its stages.
    """
    synchronizers = _synchronizers()
    if not divided_pipelines and not any(x.may_have_local_gradients for x in synchronizers):
        return function(*args, **kwargs)

    bound = inspect.signature(function).bind(*args, **kwargs)
    bound.apply_defaults()
    arguments = bound.arguments
    given = arguments["parameters"]
    parameters = [given] if isinstance(given, torch.Tensor) else list(given)
    arguments["parameters"] = parameters
    # Scripts read the norm with an infinite limit, and may do so on one rank alone.
    changes = arguments.get("max_norm") != math.inf
    reduced = reduce_local_gradients(parameters, changes)
    pipeline = _pipeline_of(parameters) if "max_norm" in arguments else None
    if pipeline is not None:
        result = _clip_stages(pipeline, arguments)
    elif changes:
        result = function(**arguments)
    else:  # torch's function multiplies the gradients by 1, which would count as a change.
        gradients = [p.grad for p in parameters if p.grad is not None]
        options = {key: arguments[key] for key in ("norm_type", "error_if_nonfinite", "foreach")}
        result = torch.nn.utils.get_total_norm(gradients, **options)
    for synchronizer in reduced:
        synchronizer.note_clipped()
    return result


def reduce_local_gradients(
    parameters: Iterable[torch.Tensor], changes: bool = True
) -> list[Synchronizer]:
    """Finish the reductions of some parameters, and return the synchronizers that had to.

    Args:
        changes: Whether the caller is about to change the gradients.
    """
    wanted = set(map(id, parameters))
    reduced = []
    for synchronizer in _synchronizers():
        has_some = any(id(p) in wanted for _, p in synchronizer.named)
        if has_some and synchronizer.reduce_before_clipping(changes):
            reduced.append(synchronizer)
    return reduced


def _synchronizers() -> list[Synchronizer]:
    """Return this job's synchronizers, in the same order on all ranks."""
    known = current().optimizers if is_initialized() else ()
    kind = "hpc_dl.torch.sync.synchronizer", "GradientSynchronizer"
    found = [cast(Synchronizer, x) for x in known if is_instance(x, *kind)]
    return sorted(found, key=lambda synchronizer: synchronizer.number)


def _pipeline_of(parameters: list[torch.Tensor]) -> Pipeline | None:
    """Return the pipeline whose other stages have a share in the norm of some parameters."""
    wanted = set(map(id, parameters))
    for pipeline in list(divided_pipelines):
        own = set(map(id, pipeline.module.parameters()))
        # A single tensor has its whole norm on this rank.
        if own & wanted and (len(wanted) > 1 or own == wanted):
            return pipeline
    return None


def _clip_stages(pipeline: Pipeline, arguments: dict[str, Any]) -> torch.Tensor:
    """Clip by the norm over all stages. Collective: every rank of the pipeline must call it."""
    given = {id(p) for p in arguments["parameters"] if p.grad is not None}
    needed = {id(p) for p in pipeline.parameters() if p.grad is not None}
    allowed = set(map(id, pipeline.module.parameters()))  # These include copies of tied weights.
    if float(arguments["norm_type"]) != 2 or not needed <= given <= allowed:
        raise UnsupportedError(
            "clip_grad_norm_ would see only this rank's stages of the pipeline. Across stages, it "
            "can take only the 2-norm of the whole model, so call model.clip_grad_norm_(max_norm) "
            "of the pipeline, or clip each tensor by itself"
        )
    norm = pipeline.clip_grad_norm_(float(arguments["max_norm"]))
    if arguments["error_if_nonfinite"] and not norm.isfinite():
        raise RuntimeError("the total norm of the gradients is non-finite, so it cannot be clipped")
    return norm
