"""Detect the orders of calls that can hang NCCL, although they complete on the simulator."""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import NamedTuple

from simulator import _C

#: Calls that are launched together: the key that both sides give a transfer -> its description.
Batch = dict[str, str]


def report(text: str) -> None:
    """Fail the running test, or the process when it exits."""
    _C.note("hazard", text, 0)


class _Call(NamedTuple):
    stamp: _C.Stamp
    description: str


class ThreadOrder:
    """Reports calls on different communicators from threads that nothing orders.

    Their order is then left to chance, and may differ between the ranks.
    """

    def __init__(self) -> None:
        self._latest: dict[str, _Call] = {}

    def issue(self, group: str, description: str) -> None:
        """Note that this thread issues a call."""
        for other, call in list(self._latest.items()):
            if other != group and not _C.follows(call.stamp):
                report(
                    f"unordered threads use different communicators: {description} "
                    f"and {call.description}"
                )
                self.forget(other)
        self._latest[group] = _Call(_C.issue_collective(), description)

    def forget(self, group: str) -> None:
        """Ignore the earlier calls of a group."""
        self._latest.pop(group, None)


class PeerOrder:
    """Compares the order of this rank's calls with that of one peer.

    A call occupies its stream until the peer's matching call runs, as NCCL does not buffer large
    messages. Two ranks therefore deadlock if the oldest unmatched call of each waits for a later
    call of the other. A *scope* is a set of calls that run in order: those of one stream, or the
    collectives of all communicators, which NCCL requires in the same order on all ranks.
    """

    def __init__(self) -> None:
        self._unmatched: dict[str, tuple[deque[Batch], deque[Batch]]] = defaultdict(
            lambda: (deque(), deque())
        )
        #: Keys of the calls that were reported.
        self.deadlocked: set[str] = set()

    def add(self, scope: str, batch: Batch, *, own: bool) -> None:
        """Note a batch of this rank, or of the peer."""
        ours, theirs = self._unmatched[scope]
        if rest := {key: text for key, text in batch.items() if key not in self.deadlocked}:
            (ours if own else theirs).append(rest)
        while ours and theirs:
            for key in ours[0].keys() & theirs[0].keys():
                del ours[0][key], theirs[0][key]
            if ours[0] and theirs[0]:
                report(
                    f"ranks issue calls in different orders: {', '.join(ours[0].values())} waits "
                    f"for a peer that first waits in {', '.join(theirs[0].values())}"
                )
                self.deadlocked.update(ours[0], theirs[0])
            self._remove(lambda key: key in self.deadlocked)

    def forget(self, group: str) -> None:
        """Drop the unmatched calls of a group that was aborted."""
        self._remove(lambda key: key.startswith(f"{group}/"))

    def _remove(self, is_obsolete: Callable[[str], bool]) -> None:
        for batches in (side for sides in self._unmatched.values() for side in sides):
            kept = [{k: text for k, text in each.items() if not is_obsolete(k)} for each in batches]
            batches.clear()
            batches.extend(filter(None, kept))
