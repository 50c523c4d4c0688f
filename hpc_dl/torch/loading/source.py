"""The interface of the object that reads a loader's batches and keeps its position."""

from collections.abc import Callable, Generator, Mapping
from typing import Any, Protocol

from torch.utils import data

from hpc_dl.data.sampling.state import Position


class BatchSource(Protocol):
    """Implemented by `IndexedBatches` for map-style datasets, and by `StreamBatches`."""

    @property
    def position(self) -> Position:
        """The epoch of the next batch, and how much of it has been consumed."""

    @property
    def is_random(self) -> bool:
        """Whether torch's loader may begin each iteration with another batch."""

    def read(self, loader: data.DataLoader[Any], trains: bool) -> Generator[Any]:
        """Yield and count the remaining batches of the epoch; an error becomes a ``FailedBatch``.

        Args:
            loader: Holds the script's arguments.
            trains: Whether ``epochs()`` or ``endless()`` may train on this pass.
        """

    def bookmark(self) -> Callable[[], None]:
        """Return a function that returns to this position, even to the middle of a `read`."""

    def restart(self, epoch: int) -> None:
        """Move to the start of an epoch, even from within it."""

    def end_epoch(self, epoch: int) -> None:
        """Start the epoch after ``epoch``, unless it has already started."""

    def state_dict(self) -> dict[str, Any]:
        """Return the position. Within a `read`, it includes the current batch."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved position."""
