"""Refuse what a Keras optimizer cannot do on several ranks."""

from collections.abc import Sequence
from types import FrameType
from typing import Any

import keras

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras.backend import is_sparse
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.sync.options import Gradient


def check_momentum(optimizer: Any) -> None:
    """Refuse to scale or accumulate the momentum of an optimizer that shares it.

    Raises:
        OptionError: Keras would do so between the reduction and the optimizer.
    """
    inner = getattr(optimizer, "inner_optimizer", None)
    if isinstance(inner, SharedMomentum):
        raise OptionError(
            f"{type(inner).__name__} in a LossScaleOptimizer: the momentum that the ranks share "
            "would change with the scale; use the policy mixed_bfloat16, which needs none"
        )
    if isinstance(optimizer, SharedMomentum) and optimizer.gradient_accumulation_steps:
        raise OptionError(
            f"{type(optimizer).__name__} with gradient_accumulation_steps="
            f"{optimizer.gradient_accumulation_steps} would accumulate momentum; give "
            "DistributedOptimizer backward_passes_per_step instead"
        )


def check_layouts() -> None:
    """Refuse to reduce gradients that Keras reduces.

    Raises:
        UnsupportedError: Keras has divided the variables over all ranks.
    """
    if isinstance(keras.distribution.distribution(), keras.distribution.ModelParallel):
        raise UnsupportedError(
            "keras.distribution.ModelParallel divides this model over the ranks and reduces its "
            "gradients; pass the plain optimizer to compile(), without DistributedOptimizer"
        )


def check_dense(optimizer: SharedMomentum, gradients: Sequence[Gradient]) -> None:
    """Refuse sparse gradients where momentum is shared.

    Raises:
        UnsupportedError: names the first one.
    """
    sparse = next((g.name for g in gradients if is_sparse(g.value)), None)
    if sparse is not None:
        raise UnsupportedError(
            f"{type(optimizer).__name__} got a sparse gradient ({sparse!r}), whose momentum is "
            "dense all the same; give DistributedOptimizer sparse_as_dense=True"
        )


def check_caller(optimizer: Any, frame: FrameType | None) -> None:
    """Refuse a distributed optimizer inside a ``LossScaleOptimizer``.

    That looks for overflow in this rank's gradients only, so the ranks would disagree whether to
    call the optimizer at all.

    Args:
        frame: of the function that called ``apply``.

    Raises:
        UnsupportedError: explains how to wrap them.
    """
    while frame is not None:
        caller = frame.f_locals.get("self")
        if (
            isinstance(caller, keras.optimizers.LossScaleOptimizer)
            and caller.inner_optimizer is optimizer
        ):
            raise UnsupportedError(
                "this DistributedOptimizer is inside a LossScaleOptimizer, which each rank steps "
                "or skips by its own gradients. Wrap the other way round: "
                "DistributedOptimizer(keras.optimizers.LossScaleOptimizer(optimizer)); with "
                "model.fit() the callback BroadcastGlobalVariablesCallback does it for you"
            )
        frame = frame.f_back
