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
from contextlib import suppress
from pathlib import Path
from typing import Any, List, Optional, Tuple

from hpc_dl.core.json_lines import append_line, parse_fields, read_log
from hpc_dl.runs.old_marks import write_marks
from hpc_dl.runs.start_events import BEGAN, CONTINUED, CRASHED, ENDED, LEFT, SUPERVISOR, Event

_FILE = re.compile(r"(\d+)\.([a-z]+)\.([a-z]+)\.jsonl")
_OPENING = (BEGAN, CONTINUED)
_FIRST_FILE = f"0.{BEGAN}.{SUPERVISOR}.jsonl"
_NONE = type(None)
#: The types of an event's fields.
_TYPES: Tuple[Any, ...] = (
    str,
    str,
    str,
    str,
    (int, _NONE),
    int,
    str,
    int,
    str,
    int,
    (float, _NONE),
    tuple,
    float,
)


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
        write_marks(folder, event)
    return is_first


def note(folder: Optional[Path], event: Event) -> bool:
    """Like `add`, but do nothing without a record, or if it cannot be written."""
    try:
        return folder is not None and add(folder, event)
    except OSError:
        return False


def has(folder: Optional[Path], kind: str, by: str = "") -> bool:
    """Return whether a record has an event of a kind, at the cost of one listing."""
    files = [] if folder is None else _list(folder)
    return any(found == kind and by in ("", reporter) for _, found, reporter, _ in files)


def read(folder: Path, *kinds: str) -> List[Event]:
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


def read_left(folder: Path) -> List[Event]:
    """Return the events of the ranks that have run the script to its end."""
    try:
        names = os.listdir(folder / LEFT)
    except OSError:
        return []
    events = (event for name in names for event in read_log(folder / LEFT / name, _decode))
    return [event for event in events if event.kind == LEFT]


def _list(folder: Path) -> List[Tuple[int, str, str, str]]:
    """Return the section, kind, reporter and name of each file. Listing revalidates NFS's cache."""
    names: List[str] = []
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
    if not all(isinstance(value, kind) for value, kind in zip(event, _TYPES)):
        raise TypeError("a field has the wrong type")
    return event
