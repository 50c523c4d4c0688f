"""Where the time of all ranks goes, in the folder of a run: ``step-times.jsonl``.

Rank 0 adds a line every ten seconds or more, and at once when a rank is found to be slow or is so
no longer. Each line is a JSON object:

``time``
    seconds since 1970 at the end of the steps that the line is about
``step``, ``steps``
    steps since this start of the job, and how many of them the line is about
``data``, ``compute``, ``reduction``, ``waiting``, ``checkpoint``
    for each rank, the seconds of a mean step; `hpc_dl.core.step_clock` tells what belongs to which
``hosts``
    the host of each rank; only in the first line of a start, and when ranks have changed
``slow``
    the rank for which all others wait, as the fields of ``SlowRank``; null: none
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.step_clock import PARTS, StepTimes
from hpc_dl.observe.stragglers import SlowRank

FILE = "step-times.jsonl"
#: The end of the file in which the last line is searched: more than a line of 4,096 ranks has.
_TAIL_BYTES = 1 << 20


class RunFolder(NamedTuple):
    """Where a run is recorded, and by how many ranks."""

    path: Path
    size: int


#: Of the run of this process; the writer of heartbeats sets it.
run_folder: RunFolder | None = None


def record_into(path: Path, size: int) -> None:
    """Let rank 0 record the times of ``size`` ranks into the folder of a run."""
    global run_folder
    run_folder = RunFolder(path, size)


class Line(NamedTuple):
    """A line of the file."""

    time: float
    step: int
    steps: int
    ranks: tuple[StepTimes, ...]
    """A mean step of each rank."""
    slow: SlowRank | None = None
    hosts: tuple[str, ...] = ()
    """Empty: as in the line before."""

    def to_json(self) -> str:
        """Return it as it is written."""
        columns = {
            part: [float(f"{seconds:.3g}") for seconds in column]
            for part, column in zip(PARTS, list(zip(*self.ranks, strict=True))[1:], strict=True)
        }
        fields: dict[str, Any] = {"time": round(self.time, 3), "step": self.step}
        fields |= {"steps": self.steps, **columns}
        fields["slow"] = None if self.slow is None else self.slow._asdict()
        if self.hosts:
            fields["hosts"] = self.hosts
        return json.dumps(fields)


def parse(text: str | bytes) -> Line:
    """Return a line that ``Line.to_json`` has written.

    Raises:
        ValueError: it is no such line.
    """
    try:
        fields = json.loads(text)
        ranks = zip(*(fields[part] for part in PARTS), strict=True)
        slow = fields["slow"]
        return Line(
            fields["time"],
            fields["step"],
            fields["steps"],
            tuple(StepTimes(1, *rank) for rank in ranks),
            None if slow is None else SlowRank(**slow),
            tuple(fields.get("hosts", ())),
        )
    except (KeyError, TypeError) as error:
        raise ValueError(f"no line of {FILE}: {error!r}") from error


def append(folder: Path, line: Line) -> None:
    """Add a line; training continues if that fails, as on a full disk."""
    with suppress(OSError), (folder / FILE).open("a") as file:
        file.write(line.to_json() + "\n")


def read(folder: Path) -> list[Line]:
    """Return all lines of a run, with the hosts in each; () if it has none.

    Lines that were cut off, as on a full disk, are left out.
    """
    try:
        texts: Sequence[bytes] = (folder / FILE).read_bytes().splitlines()
    except OSError:
        return []
    lines: list[Line] = []
    for text in texts:
        with suppress(ValueError):
            line = parse(text)
            hosts = line.hosts or (lines[-1].hosts if lines else ())
            lines.append(line._replace(hosts=hosts))
    return lines


def read_last(folder: Path) -> Line | None:
    """Return the last line of a run, perhaps without hosts; None if there is none."""
    try:
        with (folder / FILE).open("rb") as file:
            file.seek(max(0, file.seek(0, 2) - _TAIL_BYTES))
            texts = file.read().splitlines()
    except OSError:
        return None
    for text in reversed(texts):
        with suppress(ValueError):
            return parse(text)
    return None
