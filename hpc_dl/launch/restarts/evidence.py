"""Collect the events of a start, and find out whether it has made progress."""

import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Container, List, Mapping, Optional

from hpc_dl.launch.restarts.files import file_size, modified, read_lines, read_text
from hpc_dl.runs import start_events, start_record
from hpc_dl.runs.old_marks import read_marks
from hpc_dl.runs.run_files import (
    HANGS,
    OOM_KILL,
    OUTCOME,
    PREDICTED,
    RECORD,
    REREAD,
    REWROTE,
    SAVES,
)
from hpc_dl.runs.start_events import FROM_SCRATCH, MONITOR, REFUSED, WORKER, Event

#: Seconds before the end of a job within which an out-of-memory kill may be its cause.
OOM_SECONDS = 300.0
#: Seconds for which `has_saved` searches.
SEARCH_SECONDS = 5.0
#: New files that do not count as a save: logs, figures, and files that a `Checkpointer` writes
#: before the manifest. No run resumes from a named checkpoint either.
_NO_SAVE = re.compile(
    r".*/_named/[^/]+/step-\d[^/]*/[^/]*|"
    r"(?!.*/manifest\.json$).*/((step-|lock\.)\d[^/]*/.*|room|log|events\.out\.[^/]*"
    r"|[^/]*\.(csv|err|jsonl?|log|out|pdf|png|pyc?|sbatch|toml|txt|ya?ml))"
)


def read_record(run: str, with_left: bool = False) -> List[Event]:
    """Return the events that the ranks and the job script of a run's last start have reported.

    Args:
        run: The run directory.
        with_left: Whether to include the end of each rank, which costs one read per node.
    """
    folder = Path(run, "slurm", RECORD)
    events = start_record.read(folder) + read_marks(folder)
    word, _, reason = read_text(str(folder.with_name(OUTCOME))).strip().partition(" ")
    if word == "finished" and os.path.exists(folder / "unobserved"):  # an old mark
        word = "unobserved"
    if word:
        events.append(Event(start_events.ENDED, start_events.SCRIPT, word, reason))
    return events + start_record.read_left(folder) if with_left else events


def hang_event(hang: Mapping[str, Any]) -> Event:
    """Convert a record of the monitor, as in `hpc_dl.health.records.Hang`, to an event."""
    hosts = list(set(hang["hosts"]))
    ranks = hang["members"] or hang["ranks"]
    return Event(
        start_events.HUNG,
        MONITOR,
        text=hang["message"],
        rank=ranks[0] if ranks else None,
        node=hosts[0] if len(hosts) == 1 else "",
        since=hang["began"],
        faulty=hang["faulty_hosts"],
        time=float(hang.get("time", "inf")),
    )


class Evidence:
    """The entries that the monitor and rank 0 add to the logs of a run during one start."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._hangs = os.path.join(run, HANGS)
        self._hangs_offset = file_size(self._hangs)
        self._oom_kill = os.path.join(run, OOM_KILL)
        self._earlier_kill = modified(self._oom_kill)
        self._saves = os.path.join(run, SAVES)
        self._saves_offset = file_size(self._saves)

    def hangs(self, sent: Optional[Mapping[str, Any]] = None) -> List[Event]:
        """Return the hangs for which the monitor has ended the job.

        Args:
            sent: The record that the monitor has sent to the launcher, if any.
        """
        events = []
        for entry in [sent or {}, *read_lines(self._hangs, self._hangs_offset)]:
            with suppress(KeyError, TypeError, ValueError):
                if entry["state"] == "ended":
                    events.append(hang_event(entry))
        return events

    def events(self) -> List[Event]:
        """Return the resume guard's findings, and a recent out-of-memory kill."""
        kinds = (FROM_SCRATCH, REFUSED)
        events = [Event(kind, WORKER, text=text) for kind in kinds for text in self._texts(kind)]
        at = modified(self._oom_kill)
        if at != self._earlier_kill and at / 1e9 >= time.time() - OOM_SECONDS:
            texts = [str(entry.get("message", "")) for entry in read_lines(self._oom_kill)]
            events += [Event(start_events.OOM_KILLED, MONITOR, text=text) for text in texts if text]
        return events

    def has_progress(self, since: int) -> Optional[bool]:
        """Return whether a restart would get further than this start, or None if that is unknown.

        Args:
            since: The start of the job, as a modification time in nanoseconds.
        """
        if self._texts(FROM_SCRATCH):
            return False
        if self._texts("saved") or self._texts(PREDICTED):
            return True
        return has_saved(self._run, since, set(self._texts(REWROTE)))

    def has_resumed(self) -> bool:
        """Return whether this start has read a file of the previous one, and not started over."""
        return bool(self._texts(REREAD)) and not self._texts(FROM_SCRATCH)

    def _texts(self, kind: str) -> List[str]:
        entries = read_lines(self._saves, self._saves_offset)
        return [str(entry.get("text")) for entry in entries if entry.get("event") == kind]


def may_be_save(path: str) -> bool:
    """Return whether a file may hold training state, unlike a log or a figure."""
    return not _NO_SAVE.fullmatch(path)


def has_saved(run: str, since: int, outputs: Container[str] = ()) -> Optional[bool]:
    """Return whether the run or working directory has a new file that may hold training state.

    No rank sees the writes of native libraries such as HDF5, or those of other processes. The
    result is None if the search runs out of time, as it may beside a large dataset.

    Args:
        run: The run directory.
        since: The start of the job, as a modification time in nanoseconds.
        outputs: The real paths of files that are known to hold no such state.
    """
    end = time.monotonic() + SEARCH_SECONDS
    logs = {os.path.realpath(f"/proc/self/fd/{number}") for number in (1, 2)}
    for top in (run, os.getcwd()):
        for folder, folders, files in os.walk(top):
            if "submit.json" in files and folder != run:  # another run
                folders.clear()
                continue
            folders[:] = [x for x in folders if x[0] != "." and x not in ("slurm", "health")]
            for name in files:
                path = os.path.join(folder, name)
                is_new = may_be_save(path) and path not in logs and modified(path) > since
                if is_new and os.path.realpath(path) not in outputs:
                    return True
                if time.monotonic() > end:
                    break
            if time.monotonic() > end:
                return None
            # Newest first, so that the job's outputs come before its dataset. Sorting a great many
            # directories would itself exceed the time.
            if len(folders) <= 1000:
                times = {name: modified(os.path.join(folder, name)) for name in folders}
                folders.sort(key=times.__getitem__, reverse=True)
    return False
