"""Convert between the events of a start and the marker files of releases up to 0.6.0.

Both directions are needed. A submitted run keeps the supervisor of its release, which reads only
marks. And a run directory or a container of such a release has only marks for this supervisor,
which imports this module under Python 3.6.
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import List

from hpc_dl.core.json_lines import parse_object, read_log
from hpc_dl.runs.run_files import OUTCOME
from hpc_dl.runs.start_events import (
    ASKED,
    BEGAN,
    CONTINUED,
    CRASHED,
    ENDED,
    LEFT,
    RANK,
    SAVED,
    STOPPED,
    UNHANDLED,
    WORKER,
    Event,
)

#: Beside the marks: the first failure's exit code, as a symbolic link, and its report.
FAILURE = "failure"
ERROR = "error"
#: The kinds of events whose marks are empty files of the same name.
_PLAIN = (ASKED, UNHANDLED, SAVED, STOPPED)


def write_marks(folder: Path, event: Event) -> None:
    """Leave the marks for an event; raises ``OSError`` if the outcome cannot be written."""
    if event.kind == ENDED and event.by != RANK:
        folder.with_name(OUTCOME).write_text(event.why.replace("unobserved", "finished"))
    with suppress(OSError):  # The first supervisors create no directory for marks.
        if event.kind in _PLAIN:
            (folder / event.kind).touch()
        elif event.kind == CONTINUED:
            _remove(folder / SAVED)
        elif event.kind == LEFT:
            (folder / f"{event.rank}-of-{event.size}").touch()
        elif event.kind == CRASHED:
            _write_crash(folder, event)
        elif event.why in ("srun", "unobserved"):
            (folder / event.why).touch()
        elif event[:2] == (ENDED, RANK):
            _remove(folder / ASKED, folder / "training")
        elif event[:2] == (BEGAN, RANK):
            _remove(folder.with_name(FAILURE), folder.with_name(ERROR), folder / STOPPED)
            if event.why == "relaunched" or not (folder / "launched").exists():
                (folder / "launched").write_text(f"{event.time:.3f}")
            (folder / "training").touch()
            (folder / "attached").touch()


def _write_crash(folder: Path, event: Event) -> None:
    if event.code:
        with suppress(FileExistsError):
            os.symlink(str(event.code), folder.with_name(FAILURE))
    if event.rank is not None:
        report = dict(event._asdict(), summary=event.text, stopped=event.why == "stopped")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with open(os.open(folder.with_name(ERROR), flags, 0o600), "w") as file:
            json.dump(report, file)


def _remove(*paths: Path) -> None:
    for path in paths:
        with suppress(OSError):
            path.unlink()


def read_marks(folder: Path) -> List[Event]:
    """Return the events that the marks in a record's directory stand for."""
    names: List[str] = []
    with suppress(OSError):
        names = os.listdir(folder)
    events = [Event(BEGAN, WORKER, "srun")] if "srun" in names else []
    if "attached" in names:
        launched = 0.0
        with suppress(OSError, ValueError):
            launched = float((folder / "launched").read_text())
        events.append(Event(BEGAN, RANK, time=launched))
        if "training" not in names:
            events.append(Event(ENDED, RANK, "finished"))
    events += [Event(kind, WORKER) for kind in _PLAIN if kind in names]
    for rank, _, size in (name.partition("-of-") for name in names):
        if rank.isdigit() and size.isdigit():
            events.append(Event(LEFT, WORKER, rank=int(rank), size=int(size)))
    crash = Event(CRASHED, WORKER)
    with suppress(OSError, ValueError):
        crash = crash._replace(code=int(os.readlink(folder.with_name(FAILURE))))
    for report in read_log(folder.with_name(ERROR), parse_object)[:1]:
        known = {x: report[x] for x in ("rank", "node", "error", "shutdown") if x in report}
        why = "stopped" if report.get("stopped") else ""
        crash = crash._replace(why=why, text=report.get("summary", ""), **known)
    return events if crash == Event(CRASHED, WORKER) else [*events, crash]
