"""Write timelines in the Trace Event Format, for Perfetto and chrome://tracing.

See Google, "Trace Event Format" (2016). Like Horovod's timeline, the file is a JSON array of
events. Each rank appears as a process with its own threads.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

from hpc_dl.core.files import replace_file
from hpc_dl.core.step_clock import TRAINING, EventLog

#: The first process ID of Horovod's own events. Lower IDs are ranks.
HOROVOD_PROCESS = 1_000_000
Event = dict[str, Any]


def rank_events(
    log: EventLog, rank: int, host: str, to_microseconds: Callable[[float], float]
) -> Iterator[Event]:
    """Yield the events of a rank, in the order in which they ended.

    Args:
        to_microseconds: Converts this rank's clock to the file's timestamps.
    """
    yield from _process(rank, f"rank {rank} on {host}")
    threads = {TRAINING: 0}
    yield from _thread(rank, 0, TRAINING)
    for name, begin, end, thread in log.events:
        if thread not in threads:
            threads[thread] = len(threads)
            yield from _thread(rank, threads[thread], thread)
        # Use integer microseconds. Chrome's viewer rounds each end separately, which can break
        # nesting.
        start = max(0, round(to_microseconds(begin)))  # A step may have begun before.
        place = {"name": name, "pid": rank, "tid": threads[thread], "ts": start}
        if begin == end:
            yield {**place, "ph": "i", "s": "p"}
        else:
            yield {**place, "ph": "X", "dur": max(0, round(to_microseconds(end)) - start)}


def horovod_events(path: Path, began: float) -> Iterator[Event]:
    """Yield the events of Horovod's own timeline, which covers all ranks.

    Args:
        path: Horovod's file, which may be truncated.
        began: The Unix time of the new file's time origin.
    """
    shift = 0.0
    for event in _parse(path.read_text(errors="replace")):
        started_at = event.get("args", {}).get("start_time_since_epoch_in_micros")
        if started_at is not None:  # in the first event
            shift = started_at - began * 1e6
        event["pid"] = HOROVOD_PROCESS + int(event.get("pid", 0))
        if event.get("ph") == "M":
            arguments = event.get("args", {})
            if event["name"] == "process_name":
                event["args"] = {"name": f"Horovod: {arguments.get('name', 'cycles')}"}
            elif event["name"] == "process_sort_index":
                event["args"] = {"sort_index": event["pid"]}
        if "ts" in event:
            event["ts"] += shift
        yield {"tid": 0, **event}


def _parse(text: str) -> list[Event]:
    """Parse a JSON array of events. If it is truncated, return the complete ones."""
    if not text.strip():
        return []
    try:
        events: list[Event] = json.loads(text)
    except ValueError:
        events = json.loads(text[: text.rindex("}", 0, text.rindex("{")) + 1] + "]")
    return events


def started(time: float) -> Event:
    """Return the metadata event that records the timeline's origin, given as a Unix time."""
    # Viewers support only a few metadata types. They show this one next to rank 0's name.
    label = f"from {datetime.fromtimestamp(time).astimezone():%Y-%m-%d %H:%M:%S}"
    arguments = {"labels": label, "start_time_since_epoch_in_micros": round(time * 1e6)}
    return {**_metadata("process_labels", 0, arguments), "ts": 0}


def encode(events: Iterable[Event]) -> bytes:
    """Serialize events for `write`, each followed by a comma."""
    return "".join(json.dumps(event) + ",\n" for event in events).encode()


def write(path: Path, parts: Iterable[bytes]) -> None:
    """Write a timeline from the encoded events of several ranks.

    Raises:
        OSError: The file cannot be written.
    """

    def content() -> Iterator[bytes]:
        before = b"[\n"
        for part in filter(None, parts):
            yield before
            yield memoryview(part)[:-2]  # type: ignore[misc]  # without the last comma
            before = b",\n"
        yield b"\n]\n"

    replace_file(path, content(), durable=False)


def _process(number: int, name: str) -> Iterator[Event]:
    yield _metadata("process_name", number, {"name": name})
    yield _metadata("process_sort_index", number, {"sort_index": number})


def _thread(process: int, number: int, name: str) -> Iterator[Event]:
    yield _metadata("thread_name", process, {"name": name}, number)
    yield _metadata("thread_sort_index", process, {"sort_index": number}, number)


def _metadata(name: str, process: int, arguments: Event, thread: int = 0) -> Event:
    return {"name": name, "ph": "M", "pid": process, "tid": thread, "args": arguments}
