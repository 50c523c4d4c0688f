"""Optimizers of which each rank has a part: ``DistributedOptimizer(..., shard="optimizer")``."""

from typing import Any

from hpc_dl.errors import OptionError
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.keras.patches import check_before_saving
from hpc_dl.keras.zero.accumulation import RowAccumulation
from hpc_dl.keras.zero.joined import JoinedRank
from hpc_dl.keras.zero.replicas import ElasticUpdates
from hpc_dl.keras.zero.scope import is_elementwise
from hpc_dl.keras.zero.slots import WholeState
from hpc_dl.keras.zero.updates import ShardedUpdates, can_scatter
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.parameters import LocalVariables
from hpc_dl.sync.zero.partition import SHARDED
from hpc_dl.sync.zero.replicas import warn_of_whole_gradients

__all__ = ["JoinedRank", "RowAccumulation", "ShardedUpdates", "WholeState", "shard_optimizer"]


def shard_optimizer(
    optimizer: Any, options: GradientOptions, local: LocalVariables, shard: str, label: str
) -> ShardedUpdates | None:
    """Divide the state of an optimizer among the ranks.

    Args:
        local: the variables that each rank trains by itself.
        label: names the optimizer in error messages.

    Returns:
        None where there is one rank.

    Raises:
        OptionError: another value of ``shard``, or an option that excludes it.
        UnsupportedError: the state of this optimizer cannot be divided.
    """
    if shard not in SHARDED:
        raise OptionError.unknown("shard", shard, SHARDED)
    if shard == "gradients" and not can_scatter(options):
        raise OptionError(
            "shard='gradients' goes with op=Average or Sum, and with compression='none' and casts "
            "such as 'fp16': the others need whole gradients. Use shard='optimizer'"
        )
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    kind = type(inner).__name__
    if isinstance(inner, SharedMomentum):
        raise OptionError(
            f"shard={shard!r} does not go with {kind}, whose momentum each rank needs as a whole; "
            "leave one of them out"
        )
    if hasattr(inner, "optimizers"):
        raise OptionError(
            f"shard={shard!r} does not go with {kind}, which holds several optimizers; use one for "
            "all variables, or leave shard out"
        )
    is_divided = options.process_set.included() and not options.process_set.is_single()
    is_elastic = is_divided and options.process_set.group().is_elastic
    if (
        inner.global_clipnorm
        and inner.gradient_accumulation_steps
        and (is_elastic or shard == "optimizer")
    ):
        raise OptionError(
            f"shard={shard!r}: {kind} would clip by the norm of gradients that it has accumulated "
            "(global_clipnorm and gradient_accumulation_steps), and of these each rank has a part; "
            "give DistributedOptimizer backward_passes_per_step instead, or outside of elastic "
            "jobs shard='gradients'"
        )
    if not is_divided:
        return None
    arguments = inner, options, is_elementwise(inner), local.__contains__, label
    check_before_saving()
    if not is_elastic:
        return ShardedUpdates(*arguments, shard)
    warn_of_whole_gradients(shard, options.process_set.group())
    return ElasticUpdates(*arguments)
