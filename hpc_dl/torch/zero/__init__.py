"""Optimizer state and gradient sharding (ZeRO-1 and 2): ``DistributedOptimizer(shard=...)``."""

import torch

from hpc_dl.comm import Op
from hpc_dl.compress import Policy
from hpc_dl.errors import OptionError
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.zero.partition import SHARDED
from hpc_dl.sync.zero.replicas import warn_of_whole_gradients
from hpc_dl.torch.onebit import SharedMomentum
from hpc_dl.torch.parameters import NamedParameters
from hpc_dl.torch.zero.optimizer import ShardedOptimizer, WholeOptimizer
from hpc_dl.torch.zero.parameters import ShardedParameters, StateOfRows
from hpc_dl.torch.zero.replicas import ElasticParameters
from hpc_dl.torch.zero.scope import find_sharding

__all__ = ["ShardedOptimizer", "WholeOptimizer", "sharded_parameters"]


def sharded_parameters(
    optimizer: torch.optim.Optimizer, named: NamedParameters, options: GradientOptions, shard: str
) -> ShardedParameters | None:
    """Shard the parameters of an optimizer. Collective: every rank must call it.

    Returns:
        None if there is only one rank.

    Raises:
        OptionError: another value of ``shard``, or an option that excludes it.
        UnsupportedError: the state of this optimizer cannot be sharded.
    """
    if shard not in SHARDED:
        raise OptionError.unknown("shard", shard, SHARDED)
    kind = type(optimizer).__name__
    if options.op not in (Op.AVERAGE, Op.SUM) or isinstance(optimizer, SharedMomentum):
        what = kind if isinstance(optimizer, SharedMomentum) else f"op={options.op.value}"
        raise OptionError(
            f"shard={shard!r} does not go with {what}, for which each rank needs whole gradients; "
            "leave one of them out"
        )
    if not isinstance(options.compression, Policy):
        raise OptionError(
            f"shard={shard!r} does not go with a class of Horovod's kind as compression; give a "
            "name such as 'fp16' (hpc-dl compress list)"
        )
    if not options.process_set.included() or options.process_set.is_single():
        return None
    scope, needs_parameters = find_sharding(optimizer, type(optimizer), optimizer.param_groups)
    group, names = options.process_set.group(), {p: name for name, p in named}
    parameters: ShardedParameters
    state = StateOfRows(optimizer.state)
    if group.is_elastic:
        parameters = ElasticParameters(group, scope, names, state)
        warn_of_whole_gradients(shard, group)
    else:
        parameters = ShardedParameters(group, scope, names, shard == "gradients")
    state.sharded = parameters
    if needs_parameters:
        parameters.check_every_rank_owns(optimizer.param_groups, type(optimizer))
    parameters.take(optimizer.param_groups, state)
    vars(optimizer)["state"] = state
    return parameters
