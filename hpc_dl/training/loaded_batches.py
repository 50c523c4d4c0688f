"""Wrappers that ``hvd.DataLoader`` passes through torch's loader in place of a batch.

The sampler that counts the batches and the rehearsal that hashes them see these, and import no
framework.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn


class NotedBatch(NamedTuple):
    """A batch with a note from the worker that has read it. torch pins the items of a tuple."""

    batch: Any
    note: Any


@dataclass
class FailedBatch:
    """The error of a sample or of ``collate_fn``. Unlike an exception, it ends no generator.

    A loop that counts batches yields it twice: before it is counted, and after. The loader asks
    for the second only if the script goes on, so a run that saves and ends retries the batch.
    """

    reraise: Callable[[], NoReturn]
