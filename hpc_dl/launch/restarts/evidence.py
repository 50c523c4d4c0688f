"""Collect the events of a start, and what its script has reported about resuming."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, List, Mapping, NamedTuple, Optional

from hpc_dl.launch.restarts.files import file_size, modified, read_lines, read_text
from hpc_dl.runs import start_events, start_record
from hpc_dl.runs.old_marks import read_marks
from hpc_dl.runs.run_files import HANGS, OOM_KILL, OUTCOME, RECORD, RESUMES, SAVED, SAVES, TRAINED
from hpc_dl.runs.start_events import MONITOR, Event

#: Seconds before the end of a job within which an out-of-memory kill may be its cause.
OOM_SECONDS = 300.0


class Reports(NamedTuple):
    """The script's reports in one start, from `hpc_dl.runs.resuming`."""

    has_trained: bool = False
    resumes: bool = False
    has_saved: bool = False

    @property
    def has_progress(self) -> bool:
        """Whether a script that resumes has got further. Its own save code may go unobserved."""
        return self.has_saved or (self.has_trained and not self.resumes)


def read_reports(run: str, offset: int) -> Reports:
    """Return the reports that follow an offset in a run's `SAVES`."""
    with suppress(OSError):  # An NFS client caches the absence of a file until then.
        os.listdir(run)
    events = [entry.get("event") for entry in read_lines(os.path.join(run, SAVES), offset)]
    return Reports(TRAINED in events, RESUMES in events, SAVED in events)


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
        self.saves_offset = file_size(os.path.join(run, SAVES))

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

    def oom_kills(self) -> List[Event]:
        """Return a recent out-of-memory kill, if there was one."""
        at = modified(self._oom_kill)
        if at == self._earlier_kill or at / 1e9 < time.time() - OOM_SECONDS:
            return []
        texts = [str(entry.get("message", "")) for entry in read_lines(self._oom_kill)]
        return [Event(start_events.OOM_KILLED, MONITOR, text=text) for text in texts if text]

    def reports(self) -> Reports:
        """Return what the script has reported so far."""
        return read_reports(self._run, self.saves_offset)
