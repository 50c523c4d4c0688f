"""Compact encodings of membership updates, and the job size above which they are relayed.

Each update is encoded once, and its size depends on what has changed, not on the size of the job.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from hpc_dl.comm.protocol import MembershipView

#: In a job with more members, one member per node relays the updates to the others.
DIRECT_MEMBERS = 64


def is_relayed(members: int) -> bool:
    """Return whether a job of this size uses relays between the roster and its members."""
    return members > DIRECT_MEMBERS


def diff_views(old: MembershipView, new: MembershipView) -> list[Any]:
    """Return the number of ``new``, and the members removed from and appended to each field."""
    return [new.number, *map(_diff, old[1:], new[1:])]


def _diff(old: Sequence[int], new: Sequence[int]) -> list[list[int]]:
    present = set(new)
    kept = tuple(number for number in old if number in present)
    if new[: len(kept)] != kept:  # reordered
        return [list(old), list(new)]
    return [[number for number in old if number not in present], list(new[len(kept) :])]


def patch_view(old: MembershipView, difference: Sequence[Any]) -> MembershipView:
    """Apply the result of ``diff_views``.

    >>> old, new = MembershipView(3, (0, 1, 2)), MembershipView(5, (0, 2, 3), lost=(1,))
    >>> patch_view(old, diff_views(old, new)) == new
    True
    """
    fields = []
    for members, (removed, appended) in zip(old[1:], difference[1:], strict=True):
        gone = set(removed)
        kept = tuple(number for number in members if number not in gone) if gone else members
        fields.append(kept + tuple(appended))
    return MembershipView(difference[0], *fields)


def encode_runs(values: Mapping[int, Any]) -> list[list[Any]]:
    """Run-length encode the values of a rendezvous, which are the same on most members.

    >>> encode_runs({0: "a", 1: "a", 2: "b", 4: "b"})
    [[0, 2, 'a'], [2, 3, 'b'], [4, 5, 'b']]
    """
    runs: list[list[Any]] = []
    last = None
    for number, value in values.items():
        text = repr(value)  # Unlike ==, this distinguishes 1 from 1.0 and True.
        if text == last and runs[-1][1] == number:
            runs[-1][1] += 1
        else:
            runs.append([number, number + 1, value])
        last = text
    return runs


def decode_runs(runs: Sequence[Sequence[Any]]) -> dict[int, Any]:
    """Invert ``encode_runs``."""
    return {number: value for start, stop, value in runs for number in range(start, stop)}
