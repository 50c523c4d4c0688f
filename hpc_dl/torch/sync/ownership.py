"""Decide which of several optimizers reduces the gradients of the parameters that they share.

The optimizer that was wrapped or cleared last claims the parameters, and suspends the others, whose
hooks then do nothing. Only optimizers that average in the same way, and have further parameters,
stay active: they take turns to reduce, after backward.
"""

import weakref
from collections.abc import Sequence
from typing import Protocol

from hpc_dl.comm import Op
from hpc_dl.errors import HpcDlError
from hpc_dl.sync.options import GradientOptions
from hpc_dl.torch.parameters import NamedParameters


class Synchronizer(Protocol):
    """The members of ``GradientSynchronizer`` that decide and transfer ownership."""

    named: NamedParameters
    options: GradientOptions
    passes: int

    @property
    def sharded(self) -> object: ...
    @property
    def combines(self) -> bool: ...
    @property
    def counts_samples(self) -> bool: ...
    def ownership(self) -> "Ownership": ...
    def has_gradients(self) -> bool: ...
    def finish_reduction(self) -> object: ...
    def release_gradients(self) -> None: ...


class Ownership:
    """One synchronizer's claim to parameters that other optimizers have too.

    All references are weak, so deleting an optimizer ends its claim.
    """

    def __init__(self, synchronizer: Synchronizer):
        self._reference = weakref.ref(synchronizer)
        self._claimant: weakref.ref[object] | None = None
        self.others = weakref.WeakSet[Synchronizer]()
        """The synchronizers that have some of the same parameters."""
        self.takes_turns = False
        """Whether no gradient is sent during backward, because another synchronizer reads it."""

    @property
    def _synchronizer(self) -> Synchronizer:
        synchronizer = self._reference()
        assert synchronizer is not None
        return synchronizer

    @property
    def claimant(self) -> object | None:
        """The synchronizer, or the optimizer with a strategy, that has suspended this one."""
        return None if self._claimant is None else self._claimant()

    def share_with(self, others: Sequence[Synchronizer]) -> None:
        """Replace the synchronizers that have some of the same parameters, and claim those."""
        for other in self.others:
            other.ownership().others.discard(self._synchronizer)
        self.others = weakref.WeakSet(others)
        for other in others:
            other.ownership().others.add(self._synchronizer)
        self.claim()

    def claim(self) -> None:
        """Make this synchronizer the one that reduces the next gradients of its parameters."""
        self._claimant = None
        self.takes_turns = False
        if not self.others:
            return
        synchronizer = self._synchronizer
        own = {id(p) for _, p in synchronizer.named}
        for other in self.others:
            theirs = other.ownership()
            has_more = any(p.requires_grad and id(p) not in own for _, p in other.named)
            if not has_more or not _average_alike(synchronizer, other):
                theirs.suspend(synchronizer)
            elif theirs.claimant in (None, synchronizer):
                self.takes_turns = True
                theirs.takes_turns = True

    def suspend(self, claimant: object) -> None:
        """Leave the gradients to another optimizer, until this one is used again.

        Raises:
            HpcDlError: A reduction is in progress.
        """
        if self.claimant is None:
            self._synchronizer.release_gradients()
        self._claimant = weakref.ref(claimant)

    def claim_for_step(self, recomputes: bool) -> None:
        """Claim the parameters with their gradients, if this synchronizer is suspended.

        Args:
            recomputes: Whether the step has a closure, which may compute the gradients.

        Raises:
            HpcDlError: The other optimizer has reduced the gradients in a different way.
        """
        claimant = self.claimant
        if claimant is None:
            return
        if self._synchronizer.combines:
            other = claimant if isinstance(claimant, type(self._synchronizer)) else None
            if other is not None and _average_alike(self._synchronizer, other):
                if other.ownership().claimant is None:
                    other.finish_reduction()  # It may have late gradients.
            elif not recomputes or (other is not None and other.has_gradients()):
                raise HpcDlError(
                    "these gradients were computed for another optimizer, which has some of the "
                    "same parameters, and is sharded or reduces with other options. Gradients "
                    "belong to the optimizer that was wrapped or cleared last, so call zero_grad() "
                    "of this optimizer before backward(), and give each optimizer its own backward "
                    "pass"
                )
        self.claim()


def _average_alike(one: Synchronizer, other: Synchronizer) -> bool:
    """Return whether either synchronizer may reduce gradients again after the other."""
    return (
        one.passes == other.passes
        and one.sharded is other.sharded is None
        and one.options.op is other.options.op is Op.AVERAGE
        and one.options.process_set is other.options.process_set
        and one.options.compression == other.options.compression
        and one.counts_samples == other.counts_samples
    )
