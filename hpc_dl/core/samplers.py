"""The samplers of this process, for the packages that do not import ``hpc_dl.data``."""

import weakref
from typing import NamedTuple, Protocol


class SamplerUse(NamedTuple):
    """How a script uses a sampler, from which a ``Checkpointer`` tells what the script omits."""

    counted: int
    """The number of steps that this process has counted."""
    global_batch: float
    """The samples in a step of all ranks, or the sum of their budgets."""
    has_budget: bool
    is_mid_epoch: bool
    """Whether a loop over the sampler is under way, and has batches left."""
    is_managed: bool
    """Whether the script has saved the position, or has skipped to one."""
    has_uneven_steps: bool


class Sampler(Protocol):
    """The part of ``ShardedSampler`` that the checks for omissions read."""

    @property
    def size(self) -> int:
        """The number of ranks that share a global batch."""

    def _use(self) -> SamplerUse: ...


#: Whether this process continues a run of release 0.5.0, in which all instances of
#: ``hvd.DataLoader`` with a default seed drew the same random numbers.
has_unsalted_seeds = False
_samplers = weakref.WeakValueDictionary[int, Sampler]()


def register_sampler(sampler: Sampler) -> None:
    """Remember a sampler for as long as it exists."""
    _samplers[id(sampler)] = sampler


def live_samplers() -> list[tuple[Sampler, SamplerUse]]:
    """Return the samplers that exist, each with its use so far."""
    return [(x, x._use()) for reference in _samplers.valuerefs() if (x := reference()) is not None]
