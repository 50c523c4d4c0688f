"""The record of one start of a Slurm job: the typed events that its processes report.

The record is a directory of JSON lines, because appends from several nodes overwrite each other on
NFS. An event is stored as ``SECTION.KIND.REPORTER.jsonl``, which only the first process to report
it can create, so the number of files does not depend on the number of ranks. Each beginning opens a
new section, which orders the trainings of a start without comparing the clocks of nodes. Only
`LEFT` is needed from every rank, and has one file per node.

The supervisor imports this module under Python 3.6.
"""

import json
import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.json_lines import append_line, parse_fields, read_log

#: Who reports an event. A `RANK` has attached itself, and `SCRIPT` is the job script.
SUPERVISOR = "supervisor"
WORKER = "worker"
SHELL = "shell"
RANK = "rank"
SCRIPT = "script"
MONITOR = "monitor"

#: The reporter has begun. A `RANK` thereby begins a training.
BEGAN = "began"
#: A handler of the script has been given the stop request. It may leave without another event.
ASKED = "asked"
#: Rank 0 has no handler for the stop request.
UNHANDLED = "unhandled"
#: A program has saved in order to stop. This stands in for exit code 75, which a wrapper may hide.
SAVED = "saved"
#: Training goes on after that, as when a shell script starts a stopped program again.
CONTINUED = "continued"
#: A script has exited on the stop request.
STOPPED = "stopped"
#: The first rank to fail has done so.
CRASHED = "crashed"
#: The reporter has ended without an error of its own.
ENDED = "ended"
#: One rank has run the script to its end.
LEFT = "left"
#: The following kinds come from the logs of the run, which ``hpc-dl launch`` has too. The monitor
#: has killed a hung job, or seen the kernel kill a process for lack of memory.
HUNG = "hung"
OOM_KILLED = "oom-killed"
#: The script has started over. It was stopped before it could overwrite a checkpoint, or went on.
REFUSED = "refused"
FROM_SCRATCH = "from scratch"

_FILE = re.compile(r"(\d+)\.([a-z]+)\.([a-z]+)\.jsonl")
_OPENING = (BEGAN, CONTINUED)
_FIRST_FILE = f"0.{BEGAN}.{SUPERVISOR}.jsonl"
_NONE = type(None)


class Event(NamedTuple):
    """Something that has happened in a start.

    Args:
        kind: What has happened, such as `BEGAN`.
        by: The reporter, such as `WORKER`.
        why: For `BEGAN`, ``srun`` if srun vouches for the exit code, or ``relaunched`` after a
            restart by torchrun. For `SAVED`, ``time`` if the time limit was near. For `CRASHED`,
            ``stopped`` if the script had received a stop signal, or ``idle`` if the process may be
            a server beside the training. For `ENDED`, one of ``finished``, ``saved``, ``stopped``,
            ``unobserved`` (finished, unless it has missed a signal), and the job script's
            ``unfit``, ``requeue`` and ``end``.
        text: One line for the user.
        rank: The rank that it concerns.
        size: For `LEFT`, the world size.
        node: The node of that rank.
        code: For `CRASHED`, the exit code, or 0 if the job can survive the rank.
        error: For `CRASHED`, the traceback.
        shutdown: For `CRASHED`, the seconds that the rank may take to exit.
        since: For `HUNG`, the Unix time of the last progress.
        faulty: For `HUNG`, the nodes that are unreachable or blocked in I/O.
        time: The Unix time.
    """

    kind: str
    by: str = ""
    why: str = ""
    text: str = ""
    rank: int | None = None
    size: int = 0
    node: str = ""
    code: int = 0
    error: str = ""
    shutdown: int = 0
    since: float | None = None
    faulty: Sequence[str] = ()
    time: float = 0.0


_TYPES = (str, str, str, str, (int, _NONE), int, str, int, str, int, (float, _NONE), tuple, float)


def create(folder: Path) -> None:
    """Create the empty record of a new start; may raise ``OSError``."""
    folder.mkdir()
    _write_once(folder / _FIRST_FILE, Event(BEGAN, SUPERVISOR, time=time.time()))


def add(folder: Path, event: Event) -> bool:
    """Add an event to a record, and return whether no other process has reported it first.

    Raises:
        OSError: The record cannot be written.
    """
    event = event._replace(time=time.time())
    files = _list(folder)
    is_old = _FIRST_FILE not in [name for _, _, _, name in files]
    is_first = True
    if event.kind != LEFT and (files or os.path.isdir(folder)):
        section = max((number for number, _, _, _ in files), default=0) + (event.kind in _OPENING)
        is_first = _write_once(folder / f"{section}.{event.kind}.{event.by}.jsonl", event)
    elif not is_old:
        (folder / LEFT).mkdir(exist_ok=True)
        append_line(folder / LEFT / f"{event.node}.jsonl", _encode(event), mode=0o600)
    if is_old and is_first:  # A job that an earlier release has queued keeps its supervisor.
        from hpc_dl.core.old_marks import write_marks

        write_marks(folder, event)
    return is_first


def note(folder: Path | None, event: Event) -> bool:
    """Like `add`, but do nothing without a record, or if it cannot be written."""
    try:
        return folder is not None and add(folder, event)
    except OSError:
        return False


def has(folder: Path | None, kind: str, by: str = "") -> bool:
    """Return whether a record has an event of a kind, at the cost of one listing."""
    files = [] if folder is None else _list(folder)
    return any(found == kind and by in ("", reporter) for _, found, reporter, _ in files)


def read(folder: Path, *kinds: str) -> list[Event]:
    """Return the events of some kinds, or of all but `LEFT`, in the order in which they happened.

    Torn and foreign lines are skipped. The file's name still tells the kind of the lost event, so a
    failure or a stop never goes unnoticed, whereas an `ENDED` without its ``why`` means nothing.
    """
    found = []
    for section, kind, by, name in _list(folder):
        if kind in kinds or not kinds:
            lines = [one for one in read_log(folder / name, _decode) if one[:2] == (kind, by)]
            event = lines[0] if lines else Event(kind, by, code=int(kind == CRASHED))
            found.append(((section, kind not in _OPENING, event.time, name), event))
    return [event for _, event in sorted(found)]


def read_left(folder: Path) -> list[Event]:
    """Return the events of the ranks that have run the script to its end."""
    try:
        names = os.listdir(folder / LEFT)
    except OSError:
        return []
    events = (event for name in names for event in read_log(folder / LEFT / name, _decode))
    return [event for event in events if event.kind == LEFT]


def select(events: Sequence[Event], kind: str, *by: str) -> list[Event]:
    """Return the events of a kind, from some reporters or from any."""
    return [event for event in events if event.kind == kind and (event.by in by or not by)]


def after_last(events: Sequence[Event], kind: str, *by: str) -> Sequence[Event]:
    """Return the events that follow the last one of a kind, or all if there is none."""
    places = [place for place, event in enumerate(events) if select([event], kind, *by)]
    return events[places[-1] + 1 :] if places else events


def last_training(events: Sequence[Event]) -> Sequence[Event]:
    """Return the events since the last training has begun, or all if no rank has attached."""
    return after_last(events, BEGAN, RANK)


def final_saves(events: Sequence[Event]) -> list[Event]:
    """Return the saves in order to stop that no later training has continued."""
    return select(after_last(events, CONTINUED), SAVED)


def launch_time(events: Sequence[Event]) -> float:
    """Return the Unix time since which a hang counts, which torchrun's restarts move on."""
    trainings = select(events, BEGAN, RANK)
    launches = trainings[:1] + [event for event in trainings if event.why == "relaunched"]
    return launches[-1].time if launches else 0.0


def _list(folder: Path) -> list[tuple[int, str, str, str]]:
    """Return the section, kind, reporter and name of each file. Listing revalidates NFS's cache."""
    names: list[str] = []
    with suppress(OSError):
        names = os.listdir(folder)
    matches = filter(None, map(_FILE.fullmatch, names))
    return [(int(found[1]), found[2], found[3], found[0]) for found in matches]


def _write_once(path: Path, event: Event) -> bool:
    try:  # The file is private, because errors may quote secrets.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    with open(descriptor, "w") as file:
        file.write(_encode(event) + "\n")
        if event.kind == ENDED:
            file.flush()
            os.fsync(descriptor)
    return True


def _encode(event: Event) -> str:
    blank = Event("")
    return json.dumps({name: x for name, x in event._asdict().items() if x != getattr(blank, name)})


def _decode(line: bytes) -> Event:
    event = parse_fields(Event, line)
    if not all(map(isinstance, event, _TYPES)):
        raise TypeError("a field has the wrong type")
    return event
