"""What the ranks of a node need of each other before they share memory."""

from typing import Protocol


class NodeGroup(Protocol):
    """Some ranks that can reach the same memory; all of them call the methods alike."""

    rank: int
    size: int

    def broadcast(self, text: bytes) -> bytes:
        """Return the text of rank 0."""

    def all(self, succeeded: bool) -> bool:
        """Tell whether all ranks have succeeded, once all of them have called this."""


class Store(Protocol):
    """Values that processes give each other by name, as a ``Store`` of ``torch.distributed``."""

    def set(self, key: str, value: str) -> None: ...
    def get(self, key: str) -> bytes:
        """Return a value, once there is one."""

    def add(self, key: str, amount: int) -> int:
        """Add to a number, and return the sum."""


class StoreGroup:
    """Ranks that meet in a store."""

    def __init__(self, store: Store, label: str, rank: int, size: int):
        """Take part in the group that no other of this store shares the ``label`` with."""
        self.rank, self.size = rank, size
        self._store, self._label, self._calls = store, label, 0

    def broadcast(self, text: bytes) -> bytes:
        key = self._next_key()
        if self.rank == 0:
            self._store.set(key, text.decode())
            return text
        return self._store.get(key)

    def all(self, succeeded: bool) -> bool:
        key = self._next_key()
        self._store.add(f"{key}/failed", not succeeded)
        if self._store.add(f"{key}/arrived", 1) == self.size:
            self._store.set(key, str(self._store.add(f"{key}/failed", 0)))
        return int(self._store.get(key)) == 0

    def _next_key(self) -> str:
        self._calls += 1
        return f"{self._label}/{self._calls}"
