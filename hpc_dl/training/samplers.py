"""The samplers of this process, for the packages that do not import ``hpc_dl.data``."""

import itertools
import weakref
from collections import Counter
from typing import Any, NamedTuple, Protocol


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
    is_shuffled: bool = False


class Sampler(Protocol):
    """The part of ``ShardedSampler`` that the checks for omissions read."""

    @property
    def size(self) -> int:
        """The number of ranks that share a global batch."""

    @property
    def epoch(self) -> int:
        """The current epoch."""

    @property
    def at_epoch_end(self) -> bool | None:
        """Whether the current batch is the last of its loop; None outside a loop."""

    def _use(self) -> SamplerUse: ...


class OrderState(Protocol):
    """The random state of a prepared loader, which checkpoints save with the global generators."""

    def read(self) -> Any:
        """Return the state."""

    def write(self, state: Any) -> None:
        """Set the state in place."""

    def seeded(self, seed: int) -> Any:
        """Return the state for a rank that the saved run did not have."""


#: The number of calls of ``optimizer.count_samples``, which take the place of ``sampler.weight``.
sample_counts = 0
#: A hash of the seed and the number of the batch in hand, and its epoch; see `note_batch`.
batch_in_hand = (0, 0)
#: The last step that a ``Checkpointer`` has counted, saved or restored.
_step = 0
#: The loaders of each kind that have been created since.
_created = Counter[object]()
_samplers = weakref.WeakValueDictionary[int, Sampler]()
_order_states = weakref.WeakValueDictionary[tuple[str, int], OrderState]()
_order_numbers = itertools.count()


def note_sample_count() -> None:
    """Record that the script weights its gradients with ``optimizer.count_samples``."""
    global sample_counts
    sample_counts += 1


def note_batch(batch: int, epoch: int) -> None:
    """Record the batch of a loader that counts its loops as epochs, for the replica guard.

    Ranks that hold the same batch of different epochs divide different orders among themselves.
    """
    global batch_in_hand
    batch_in_hand = batch, epoch


def note_step(step: int) -> None:
    """Record the step of the run, from which `number_loader` counts."""
    global _step
    if step != _step:
        _step = step
        _created.clear()


def number_loader(kind: object) -> tuple[int, int]:
    """Return the step of the run, and how many loaders of a kind it has created since.

    Unlike a count since the start of the process, this is the same in a resumed run.
    """
    _created[kind] += 1
    return _step, _created[kind] - 1


def register_sampler(sampler: Sampler) -> None:
    """Remember a sampler for as long as it exists."""
    _samplers[id(sampler)] = sampler


def register_order_state(kind: str, state: OrderState) -> None:
    """Have checkpoints include a loader's state for as long as it exists."""
    _order_states[kind, next(_order_numbers)] = state


def order_states() -> dict[str, OrderState]:
    """Return the registered states, by names that are the same in a resumed run.

    Those of a kind are numbered from the newest, because earlier trials may have left some.
    """
    found = {}
    counts = Counter[str]()
    for (kind, _), state in reversed(list(_order_states.items())):
        found[f"{kind}.{counts[kind]}"] = state
        counts[kind] += 1
    return found


def live_samplers() -> list[tuple[Sampler, SamplerUse]]:
    """Return the samplers that exist, each with its use so far."""
    return [(x, x._use()) for reference in _samplers.valuerefs() if (x := reference()) is not None]
