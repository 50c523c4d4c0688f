"""The file in the folder of a run that records how many ranks an elastic job had."""

import contextlib
import json
import time
from pathlib import Path
from typing import NamedTuple

FILE = "members.jsonl"


class SizeChange(NamedTuple):
    """A change of the number of ranks."""

    time: float
    """Seconds since 1970."""
    ranks: int
    """From then on."""
    step: int
    """Complete training steps, as far as the ranks have counted them."""
    reason: str

    def describe(self) -> str:
        """Return the change with the time of day."""
        return f"{time.strftime('%H:%M:%S', time.localtime(self.time))} {self}"

    def __str__(self) -> str:
        after = f" after step {self.step}" if self.step else ""
        return f"{self.ranks} rank{'s' * (self.ranks != 1)}{after}: {self.reason}"


def read_size_changes(folder: Path) -> list[SizeChange]:
    """Return the changes of a run, the last one last; none if the job was not elastic."""
    changes = []
    with contextlib.suppress(OSError):
        for line in (folder / FILE).read_text().splitlines():
            with contextlib.suppress(ValueError, TypeError):  # it is being written
                changes.append(SizeChange(**json.loads(line)))
    return changes
