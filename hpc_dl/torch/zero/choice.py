"""Choose how gradients are reduced for an optimizer of which each rank has a part."""

from collections.abc import Collection, Mapping

import torch

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.errors import OptionError
from hpc_dl.torch.parameters import NamedParameters
from hpc_dl.torch.sync.bucket_layout import BucketOptions, described
from hpc_dl.torch.sync.buckets import BucketReduction
from hpc_dl.torch.sync.unfused import UnfusedReduction
from hpc_dl.torch.zero.parameters import ShardedParameters
from hpc_dl.torch.zero.reduction import ShardedReduction
from hpc_dl.world import Group


def sharded_reduction(
    named: NamedParameters, group: Group, options: BucketOptions, sharded: ShardedParameters
) -> UnfusedReduction:
    """Return the reduction that serves a compression; all ranks call this alike."""
    policy = options.policy
    formats = [policy.wire_format(*described(name, p)) for name, p in named]
    if isinstance(group.comm, ElasticCommunicator):
        return FullBucketReduction(named, group, options, sharded)
    if policy.auto is None and all(form.scheme is None for form in formats):
        return ShardedReduction(named, group, options, sharded)
    if sharded.keeps_rows_only:
        raise OptionError(
            "shard='gradients' goes with compression='none' and casts such as 'fp16': the others "
            "compress whole gradients. Use shard='optimizer', or another compression"
        )
    return FullBucketReduction(named, group, options, sharded)


class FullBucketReduction(BucketReduction):
    """All-reduces gradients, where compressors need whole ones, or ranks may be lost.

    After a loss the others reduce a step again, for which each keeps what it has computed.
    """

    def __init__(
        self,
        named: NamedParameters,
        group: Group,
        options: BucketOptions,
        sharded: ShardedParameters,
    ):
        """Compare the parameters over the ranks; all ranks call this alike."""
        super().__init__(named, group, options)
        self._sharded = sharded
        sharded.expect_whole_gradients()

    def reduce(self, hooked: Collection[torch.Tensor], incomplete: bool) -> bool:
        """Reduce all gradients, and give this rank's pieces their rows."""
        any_incomplete = super().reduce(hooked, incomplete)
        self._sharded.agreement.settle()
        self._sharded.follow_ranks()
        self._sharded.set_gradients({p: p.grad for p in hooked})
        return any_incomplete

    def add(self, results: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Add gradients that are reduced already."""
        super().add(results)
        self._sharded.set_gradients({p: p.grad for p in results})
