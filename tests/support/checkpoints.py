"""Checkpoints for tests, made as a job makes them."""

import os
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

import numpy as np

from hpc_dl.arrays import TensorShard
from hpc_dl.checkpoint.format.manifest import facts
from hpc_dl.checkpoint.ranks.coordination import Ranks
from hpc_dl.checkpoint.saving.save import Destination, Retention
from hpc_dl.checkpoint.saving.writer import Writer
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import CheckpointError

#: With one checkpoint that stays, nothing but the new one is there once it has counted.
RANKS, KEEP = 2, 1
FACTS = facts()


def fork() -> int:
    """Fork; Python 3.12 warns of threads, which the child of a test does not touch."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def state(step: int, rank: int) -> dict[str, Any]:
    """Return the state after a step: a tensor that is large, two that are not, one per rank."""
    large = np.arange(step, step + 20_000, dtype=np.float32)
    own = np.array([step, rank])
    return {"step": step, "w": large, "b": np.full(3, step), "x": np.arange(step, 99), "own": own}


def saved_state(step: int, rank: int) -> dict[str, Any]:
    """Return the same as it is saved: after each third step every rank has a part of ``x``."""
    found = state(step, rank)
    if step % 3 == 0:
        whole = found["x"]
        begin, end = (len(whole) * number // RANKS for number in (rank, rank + 1))
        found["x"] = TensorShard(whole[begin:end], (begin,), whole.shape)
    return found


class Turns(Ranks):
    """Ranks that are threads, of which one runs at a time, always in the same order.

    Each of the others runs while rank 0 waits for its value, and only then. So the changes to a
    disk come in the same order each time.
    """

    concurrent = False

    def __init__(self, rank: int, to_ranks: "list[SimpleQueue[Any]]", to_first: "SimpleQueue[Any]"):
        self.rank, self.size = rank, len(to_ranks)
        self._to_ranks, self._to_first = to_ranks, to_first
        self._broadcast: Any = None

    def gather(self, value: Any) -> list[Any]:
        if self.rank:
            self._to_first.put(value)
            return []
        return [value, *map(self._run, self._to_ranks[1:])]

    def _run(self, other: "SimpleQueue[Any]") -> Any:
        other.put(self._broadcast)
        return self._to_first.get()

    def broadcast(self, value: Any = None) -> Any:
        if self.rank:
            return self._to_ranks[self.rank].get()
        self._broadcast = value
        return value

    def close(self) -> None:
        self.gather(None)


def in_turn(job: Callable[[Ranks], None], size: int = RANKS) -> None:
    """Run ``job`` on ranks that take turns; an error of the checkpoint is raised once."""
    to_ranks: list[SimpleQueue[Any]] = [SimpleQueue() for _ in range(size)]
    to_first: SimpleQueue[Any] = SimpleQueue()

    def run(rank: int) -> None:
        ranks = Turns(rank, to_ranks, to_first)
        if rank:
            ranks.broadcast()  # its first turn
        try:
            job(ranks)
        finally:
            ranks.close()

    def other(rank: int) -> None:
        with suppress(CheckpointError):
            run(rank)

    threads = [Thread(target=other, args=(rank,)) for rank in range(1, size)]
    for thread in threads:
        thread.start()
    try:
        run(0)
    finally:
        for thread in threads:
            thread.join()


def save(root: Path, step: int, keep: int = KEEP) -> None:
    """Save as a job does."""
    with Lock(root, heartbeat=1e6) as lock:  # so that no heartbeat changes the disk

        def job(ranks: Ranks) -> None:
            store = Store(root, None if ranks.rank else lock)
            destination = Destination(store, ranks, FACTS)
            writer = Writer(destination, Retention(keep, None), background=False)
            writer.save_now(step, lambda: saved_state(step, ranks.rank))

        in_turn(job)
