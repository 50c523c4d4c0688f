"""This rank's share of the batch in hand, which ``batch_mean`` and batch normalization read.

A share belongs to a *pass*, which is one iteration over a loader, and ends with it. Of the passes
that are open, the one that has yielded last decides. So the share of a training batch applies again
after a nested validation, and ``next(iter(loader))`` leaves none behind.
"""

import sys
from typing import NamedTuple

_TWO_LOADERS = "two loaders have yielded batches that the ranks divide differently"


class Share(NamedTuple):
    """A rank's part of a batch that the ranks divide."""

    weight: float
    """Proportional to the rank's number of samples, and 0 for a filler."""
    split: object = None
    """Equal for batches that are divided alike, and None if all ranks have equal shares."""
    has_fillers: bool = False
    """Whether the batch has fewer samples than there are ranks."""
    needs_count: str = ""
    """The reason why ``weight`` is unknown, if it is."""
    refusal: str = ""
    """The reason why the job's ranks cannot combine their shares, if they cannot."""


class InHand:
    """A summary of the open passes, as plain attributes that Dynamo can trace."""

    is_divided = False
    """Whether any pass has a divided batch. The last of them gives the fields of `Share` below."""
    is_whole = False
    """Whether the last batch is one that all ranks have in full."""
    weight = 1.0
    is_filler = False
    needs_count = ""
    refusal = ""
    is_weighted = False
    """Set when the script accounts for the shares, and cleared when the passes have noted that."""
    has_loss = False
    """Set and cleared with `is_weighted`, if the value that was weighted has a gradient."""


in_hand = InHand()
#: The passes that have a batch in hand, in the order in which they have yielded it.
_open: list["SharedPass"] = []


class SharedPass:
    """Publishes the shares of one iteration over a loader."""

    def __init__(self) -> None:
        _note_weighting()
        # An iterator in a global variable is closed only after Python has cleared the modules.
        self._is_finalizing = sys.is_finalizing
        self.batches = 0
        self._share: Share | None = None
        self._is_weighted = False
        self._has_loss = False
        self._awaits_loss = False
        self._may_be_peek = False

    @property
    def is_weighted(self) -> bool:
        """Whether the script has accounted for the shares since the first batch."""
        _note_weighting()
        return self._is_weighted

    @property
    def has_loss(self) -> bool:
        """Whether the script has combined a value that has a gradient since the first batch."""
        _note_weighting()
        return self._has_loss

    def take(self, share: Share | None, may_train: bool, is_last: bool = False) -> None:
        """Record the batch that the pass is about to yield.

        Args:
            share: None for a whole batch.
            may_train: Whether gradients are enabled, so that the batch may enter a loss.
            is_last: Whether the pass is known to have no further batch.
        """
        _note_weighting()
        self.batches += 1
        self._share = share
        self._awaits_loss = may_train
        self._may_be_peek = self.batches == 1 and not is_last
        if self in _open:
            _open.remove(self)
        _open.append(self)
        _summarize()

    def close(self) -> None:
        """End the pass, so that the share of an enclosing one applies again."""
        if self._is_finalizing():
            return
        _note_weighting()
        if self in _open:
            _open.remove(self)
            _summarize()


def _note_weighting() -> None:
    if in_hand.is_weighted:
        in_hand.is_weighted = False
        for each in _open:
            each._is_weighted = True
            each._has_loss |= in_hand.has_loss
            each._awaits_loss = False
        in_hand.has_loss = False


def _summarize() -> None:
    divided = [(each, each._share) for each in _open if each._share is not None]
    in_hand.is_divided = bool(divided)
    in_hand.is_whole = bool(_open) and _open[-1]._share is None
    last, share = divided.pop() if divided else (None, Share(1.0))
    in_hand.weight = float(share.weight)
    in_hand.is_filler = not share.weight
    in_hand.needs_count = share.needs_count
    in_hand.refusal = share.refusal
    if last is None or not last._awaits_loss:
        return
    for other, other_share in divided:
        # A script may keep the iterator of a peek. A second loader shows in its next step.
        if not other._awaits_loss or other._may_be_peek or other_share.split == share.split:
            continue
        in_hand.needs_count = _TWO_LOADERS
        if share.has_fillers or other_share.has_fillers:
            in_hand.refusal = (
                f"{_TWO_LOADERS}, and one has fewer samples than there are ranks. Call batch_mean "
                "on each loader's loss before you take the other's batch, or pass drop_last=True"
            )
