"""Read the record of a run's restarts, which ``hpc-dl launch`` and the Slurm supervisor keep."""

from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.json_lines import parse_fields, read_log
from hpc_dl.runs.run_files import RESTARTS, record_or_summary


class Restart(NamedTuple):
    """A start that did not finish, or the eviction of a hung rank.

    Args:
        time: The Unix time at which it was handled.
        cause: ``hang``, ``device error``, ``out of memory``, ``node failure``,
            ``launch failure``, ``error`` or ``stop``.
        action: ``restart``, ``requeue``, ``evict`` or ``end``.
        message: One line that gives the cause and the action.
        node: The node on which the failure began, if it is known.
        rank: The rank with which it began, if it is known.
        since: The Unix time of the last progress before a hang.
        excluded: The nodes that the run avoids from now on, each with the reason.
    """

    time: float
    cause: str
    action: str
    message: str
    node: str
    rank: int | None
    since: float | None
    excluded: dict[str, str]


def read_restarts(run: Path) -> list[Restart]:
    """Return the restarts of a run, oldest first. Damaged lines are skipped."""
    return read_log(Path(record_or_summary(str(run / RESTARTS))), _parse)


def _parse(line: bytes) -> Restart:
    entry = parse_fields(Restart, line)
    return entry._replace(time=float(entry.time), message=str(entry.message))
