"""Read and write ``step-times.jsonl``, the per-rank breakdown of a run's step time.

Rank 0 appends a line at most every ten seconds, and immediately when a straggler is detected or
recovers. Each line is a JSON object:

``time``
    The Unix time at the end of the steps that the line covers.
``step``, ``steps``
    The steps since the job's latest start, and how many of them the line covers.
``data``, ``compute``, ``reduction``, ``waiting``, ``checkpoint``
    Each rank's mean seconds per step in that phase, as defined in `hpc_dl.core.step_clock`.
``hosts``
    Each rank's host. Present only in a start's first line and after a membership change.
``slow``
    The fields of the straggler's `SlowRank`, or null.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.json_lines import append_line, read_log, read_tails
from hpc_dl.core.step_clock import PARTS, StepTimes
from hpc_dl.observe.stragglers import SlowRank

FILE = "step-times.jsonl"


class StepTimesDirectory(NamedTuple):
    """A run directory and the world size of its job."""

    path: Path
    size: int


#: This process's run directory, set by the heartbeat writer.
run_folder: StepTimesDirectory | None = None


def record_into(path: Path, size: int) -> None:
    """Set the run directory in which rank 0 records the step times of ``size`` ranks."""
    global run_folder
    run_folder = StepTimesDirectory(path, size)


class Line(NamedTuple):
    """One line of ``step-times.jsonl``."""

    time: float
    step: int
    steps: int
    ranks: tuple[StepTimes, ...]
    """Each rank's mean step."""
    slow: SlowRank | None = None
    hosts: tuple[str, ...] = ()
    """Each rank's host; empty if unchanged since the previous line."""

    def to_json(self) -> str:
        """Serialize the line as JSON."""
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
    """Parse the output of `Line.to_json`.

    Raises:
        ValueError: The text is not a valid line.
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
        raise ValueError(f"invalid line in {FILE}: {error!r}") from error


def append(folder: Path, line: Line) -> None:
    """Append a line, ignoring errors such as a full disk."""
    with suppress(OSError):
        append_line(folder / FILE, line.to_json())


def read(folder: Path) -> list[Line]:
    """Return all of a run's step-time lines, with the hosts filled in."""
    lines: list[Line] = []
    for line in read_log(folder / FILE, parse):
        hosts = line.hosts or (lines[-1].hosts if lines else ())
        lines.append(line._replace(hosts=hosts))
    return lines


def read_last(folder: Path) -> Line | None:
    """Return a run's last step-time line, which may lack hosts, or None if there is none."""
    return next((lines[-1] for lines, _ in read_tails(folder / FILE, parse) if lines), None)
