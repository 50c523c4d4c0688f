"""The monitor's files in the ``health`` subdirectory of a run."""

import json
from pathlib import Path
from typing import Literal, NamedTuple

from hpc_dl.core.json_lines import append_line, parse_fields, read_log
from hpc_dl.runs.run_files import HANGS

FOLDER = "health"
#: Exists while the job is monitored. It holds the coordinator's address and secret, if the nodes
#: cannot get them from a launcher.
COORDINATOR = "coordinator.json"
#: ``hpc-dl stacks`` creates ``request-NAME``, and the coordinator answers with ``answer-NAME``.
REQUEST = "request-"
ANSWER = "answer-"

Kind = Literal["rank", "mismatch", "link", "node", "unknown"]
State = Literal["stalled", "resumed", "evicted", "ended"]


class Hang(NamedTuple):
    """The diagnosis of a job that has stopped making progress."""

    message: str
    """One line that names the odd rank, its host and its source line."""
    kind: Kind = "unknown"
    ranks: tuple[int, ...] = ()
    """The ranks at fault, if they are known."""
    members: tuple[int, ...] = ()
    """Their member numbers, which differ from the ranks once an elastic job has changed."""
    hosts: tuple[str, ...] = ()
    """Their hosts, or the ends of a dead link."""
    faulty_hosts: tuple[str, ...] = ()
    """The hosts that are themselves at fault, rather than the script on them."""
    began: float = 0.0
    """The Unix time of the last progress, which identifies the hang."""
    time: float = 0.0
    """The Unix time of this record."""
    state: State = "stalled"
    """``resumed`` withdraws the diagnosis: the job has continued by itself."""
    stacks: str = ""
    """The file with all stacks, relative to the run directory."""
    job: str = ""
    """Slurm's job id and restart count, as in ``4711.0``."""


def append_hang(run: Path, hang: Hang) -> None:
    """Add a record to the run's log of hangs, and sync it to disk; may raise ``OSError``."""
    (run / FOLDER).mkdir(parents=True, exist_ok=True)
    append_line(run / HANGS, json.dumps(hang._asdict()), durable=True)


def read_hangs(run: Path) -> list[Hang]:
    """Return the latest record of each hang of a run, oldest first. Damaged lines are skipped."""
    return list({hang.began: hang for hang in read_log(run / HANGS, _parse)}.values())


def _parse(line: bytes) -> Hang:
    hang = parse_fields(Hang, line)
    return hang._replace(
        message=str(hang.message),
        ranks=tuple(hang.ranks),
        members=tuple(hang.members),
        hosts=tuple(hang.hosts),
        faulty_hosts=tuple(hang.faulty_hosts),
        began=float(hang.began),
        time=float(hang.time),
    )
