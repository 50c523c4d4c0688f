"""The format of ``members.jsonl``, which records the world size of an elastic job over time."""

import time
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.json_lines import parse_fields, read_log
from hpc_dl.core.text import plural

FILE = "members.jsonl"


class SizeChange(NamedTuple):
    """A change of the world size."""

    time: float
    """Unix time."""
    ranks: int
    """The new world size."""
    step: int
    """Completed training steps, as last reported by the ranks."""
    reason: str

    def describe(self) -> str:
        """Format the change with its time of day."""
        return f"{time.strftime('%H:%M:%S', time.localtime(self.time))} {self}"

    def __str__(self) -> str:
        after = f" after step {self.step}" if self.step else ""
        return f"{plural(self.ranks, 'rank')}{after}: {self.reason}"


def read_size_changes(folder: Path) -> list[SizeChange]:
    """Return a run's size changes, oldest first. The list is empty for a non-elastic job."""
    return read_log(folder / FILE, lambda line: parse_fields(SizeChange, line))
