"""Optimizer state and gradient sharding (ZeRO-1 and 2): ``DistributedOptimizer(shard=...)``.

A step passes through four modules:

1. ``reduction`` sends each bucket of gradients as soon as backward has completed it.
2. ``reduce_scatter`` moves the bucket, and leaves each rank the gradients of its shards.
3. ``optimizer`` runs the user's optimizer on these shards, which ``parameters`` keeps.
4. ``weights`` all-gathers the updated shards.

Between steps 2 and 3, scripts find the proxies of ``gradient`` in ``p.grad``.
"""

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
        OptionError: ``shard`` has an unknown value, or conflicts with another option.
        UnsupportedError: The state of this optimizer cannot be sharded.
    """
    if shard not in SHARDED:
        raise OptionError.unknown("shard", shard, SHARDED)
    kind = type(optimizer).__name__
    if options.op not in (Op.AVERAGE, Op.SUM) or isinstance(optimizer, SharedMomentum):
        what = kind if isinstance(optimizer, SharedMomentum) else f"op={options.op.value}"
        raise OptionError(
            f"shard={shard!r} is not supported with {what}, which needs full gradients on every "
            "rank; remove one of the two"
        )
    if not isinstance(options.compression, Policy):
        raise OptionError(
            f"shard={shard!r} is not supported with a Horovod-style compressor class; pass a name "
            "such as 'fp16' (hpc-dl compress list)"
        )
    if not options.process_set.included() or options.process_set.is_single():
        return None
    group, names = options.process_set.group(), {p: name for name, p in named}
    scope, needs_parameters = find_sharding(
        optimizer, type(optimizer), optimizer.param_groups, group
    )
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
