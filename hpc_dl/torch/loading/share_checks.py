"""Check that a loop accounts for the ranks' shares of its batches. No check communicates.

Each depends only on the length of the whole batch and on calls that all ranks make, so all raise.
"""

from collections.abc import Callable, Generator
from contextlib import closing
from typing import Any, NamedTuple

import torch

from hpc_dl import world
from hpc_dl.core.step_clock import clock
from hpc_dl.data.sampling.sampler import ddp_version
from hpc_dl.errors import OptionError
from hpc_dl.health.instrumentation import observed
from hpc_dl.torch.loading.ranks import is_shared
from hpc_dl.torch.sync.synchronizer import GradientSynchronizer
from hpc_dl.training import samplers
from hpc_dl.training.loaded_batches import FailedBatch
from hpc_dl.training.shares import Share, SharedPass

_REMEDY = (
    "Write `loss = hvd.batch_mean(loss)`, or hvd.batch_sum for a sum. With hvd.DataLoader, you can "
    "also multiply a mean by loader.sampler.weight"
)
IGNORED_SHARES = (
    "the ranks had unequal shares of a batch, but the loop has averaged their gradients without "
    f"weights, so some samples count more than others. {_REMEDY}"
)
_IGNORED_FILLERS = (
    "a batch had fewer samples than there are ranks, so some ranks got a filler, which the loop "
    f"has counted like a sample. {_REMEDY}. To evaluate, use hvd.predict"
)
_OTHER_RANKS = (
    "the loader's size= is not that of the job. Multiply the loss by loader.sampler.weight instead"
)


class CheckedPass(SharedPass):
    """A pass that refuses a loop which ignores unequal shares or fillers."""

    def __init__(self) -> None:
        super().__init__()
        self._sample_counts = samplers.sample_counts
        self._training = _count_training()
        self._calls = _count_calls()
        self._reductions: tuple[int, int] | None = None
        """The result of `_count_reductions` before the batch in hand, if its shares are unequal."""
        self._has_fillers = False

    @property
    def has_trained(self) -> bool:
        """Whether anything suggests that the script has trained since the pass began."""
        return self.has_loss or _count_training() != self._training

    @property
    def is_evaluation(self) -> bool:
        """Whether the loop neither trains nor communicates, so that a rank may skip a batch."""
        if not self.batches:
            return not torch.is_grad_enabled()
        return not (self.is_weighted or self.has_trained) and self._calls == _count_calls()

    def expect_weights(self, share: Share) -> None:
        """Have `check_weights` examine what the script does with the next batch."""
        self._has_fillers = share.has_fillers
        if share.split is not None and torch.is_grad_enabled():
            self._reductions = _count_reductions()

    @property
    def has_ignored_shares(self) -> bool:
        """Whether the script has trained on the batch in hand without its unequal weights."""
        if self._reductions is None or self.is_weighted:
            return False
        has_counts = samplers.sample_counts != self._sample_counts
        return not has_counts and self._reductions != _count_reductions()

    def check_weights(self) -> None:
        """Raise ``OptionError`` if the script has finished a batch without its weight."""
        has_ignored_fillers = self._has_fillers and not self.is_weighted
        has_ignored_shares = self.has_ignored_shares
        self._reductions = None
        self._has_fillers = False
        if has_ignored_fillers:
            raise OptionError(_IGNORED_FILLERS)
        if has_ignored_shares:
            raise OptionError(IGNORED_SHARES)


def _count_reductions() -> tuple[int, int]:
    """Return numbers that grow only if the ranks train a model together."""
    return clock.times().steps, ddp_version()


def _count_training() -> tuple[int, ...]:
    """Return numbers that change with any update, and with gradients that await one."""
    optimizers = world.current().optimizers if world.is_initialized() else ()
    found = [x for x in optimizers if isinstance(x, GradientSynchronizer)]
    # The step clock leaves out the first reduction.
    passes = sum(x.accumulated_passes() + x._has_reduced for x in found)
    return *_count_reductions(), observed.steps, passes


def _count_calls() -> int:
    return world.current().group.calls if world.is_initialized() else 0


class ShareRules(NamedTuple):
    """How an ``hvd.DataLoader`` finds and checks this rank's share of each batch."""

    share: Callable[[], Share]
    """Returns the share of the batch that was just read."""
    on_weighted: Callable[[], None] = lambda: None
    """Called once the script is known to account for the shares."""
    fills: bool = False
    """Whether the last batch is that of one process, with fillers if it is too short."""
    checks_weight: bool = False


STREAM_RULES = ShareRules(lambda: Share(1.0, needs_count="a stream forms its own batches"))


def with_shares(
    batches: Generator[Any],
    rules: ShareRules,
    size: Callable[[], int],
    counts_steps: Callable[[], bool],
) -> Generator[Any]:
    """Yield the batches of an ``hvd.DataLoader``, and publish this rank's share of each.

    Args:
        size: Returns the loader's number of shards, which may change in an elastic job.
        counts_steps: Returns whether the loop is known to count training steps.
    """
    own = CheckedPass()
    try:
        with closing(batches):
            for batch in batches:
                if isinstance(batch, FailedBatch) or size() == 1:
                    own.close()
                    yield batch
                    continue
                share = rules.share()
                if not is_shared(size()):
                    share = share._replace(refusal=_OTHER_RANKS)
                needs_fillers = rules.fills and share.has_fillers
                if needs_fillers and not counts_steps() and own.is_evaluation:
                    if not share.weight:  # An evaluation counts each sample once.
                        continue
                elif needs_fillers or rules.checks_weight:
                    own.expect_weights(share._replace(has_fillers=needs_fillers))
                own.take(share, torch.is_grad_enabled())
                yield batch
                own.check_weights()
                if own.is_weighted:
                    rules.on_weighted()
    finally:
        own.close()
