"""Read and write a run's metrics as JSON Lines, and its summary as JSON."""

import errno
import json
import logging
import math
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from io import FileIO
from itertools import islice
from pathlib import Path
from typing import Any, Self, TypeGuard

import numpy as np

from hpc_dl.core.files import replace_file
from hpc_dl.core.retries import retry, without_waiting
from hpc_dl.core.text import plural
from hpc_dl.errors import DataError, OptionError
from hpc_dl.observe.write_queue import write_queue

log = logging.getLogger("hpc_dl")

#: Keys that the recorder adds to a script's metrics.
_RECORD_KEYS = {"epoch", "step", "seconds", "steps_per_second", "non_finite"}


class MetricsWriter:
    """Appends records to a JSON Lines file.

    Each line is a single unbuffered write, so it survives a crash of the process. A partial line
    left by a machine failure is removed when the file is next opened. After an error that may
    pass, the file is opened again and the operation is repeated once, without a pause.

    >>> with MetricsWriter("metrics.jsonl") as metrics:  # doctest: +SKIP
    ...     metrics.write({"epoch": 1, "loss": 0.25})
    """

    def __init__(self, path: str | os.PathLike[str]):
        """Open ``path`` for appending.

        Raises:
            DataError: The file cannot be opened.
        """
        self.path = Path(path)
        self._file: FileIO | None = None
        self._is_closed = False
        try:
            self._use(lambda _: None)
        except OSError as error:
            raise DataError(f"{path}: cannot be opened for appending ({error.strerror})") from error

    def write(self, values: Mapping[str, Any]) -> None:
        """Append a record. NaN and infinities become null.

        Raises:
            OptionError: A value is not JSON-serializable.
            OSError: The line could not be written completely, for example on a full disk.
        """
        line = _encode(values)
        self._use(lambda file: _append(file, line))

    def write_after(self, before: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> None:
        """Make the file hold the records ``before``, followed by ``values``.

        A resumed run thereby drops the records made after its checkpoint, and restores lines that a
        machine failure has lost.

        Raises:
            OptionError: A value is not JSON-serializable.
        """
        self.rewind([*before, values], len(before))

    def rewind(self, records: Sequence[Mapping[str, Any]], unchanged: int) -> None:
        """Make ``records`` the contents of the file.

        Args:
            records: All records, oldest first.
            unchanged: How many lines at the start of the file to keep instead of rewriting them.
                Those that are missing or damaged are written from ``records``.
        """
        kept: list[int] = []

        def truncate(file: FileIO) -> None:
            file.seek(0)
            with open(file.fileno(), "rb", closefd=False) as buffered:
                lines = [line for line in islice(buffered, unchanged) if line.endswith(b"\n")]
            if any(isinstance(_decode(line), str) for line in lines):
                # Truncating at the damage would lose the later records if the disk is full.
                replace_file(self.path, map(_encode, records))
                self._drop_file()
                kept[:] = [len(records)]
            else:
                file.truncate(sum(map(len, lines)))
                kept[:] = [len(lines)]

        self._use(truncate)
        for record in records[kept[0] :]:
            self.write(record)

    def close(self) -> None:
        """Sync the file to disk and close it. Closing twice has no effect."""
        file, self._file, self._is_closed = self._file, None, True
        if file is not None:
            with file:
                os.fsync(file.fileno())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _use(self, operation: Callable[[FileIO], None]) -> None:
        if self._is_closed:
            raise ValueError(f"{self.path} is closed")

        def attempt() -> None:
            try:
                if self._file is None:
                    self._file = open(self.path, "ab+", buffering=0)  # noqa: SIM115
                    _remove_incomplete_line(self._file)
                operation(self._file)
            except OSError:
                self._drop_file()
                raise

        with without_waiting():
            retry(attempt, self.path)

    def _drop_file(self) -> None:
        """Close the descriptor, so that the next operation opens the file again."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                file.close()


def _append(file: FileIO, line: bytes) -> None:
    written = file.write(line) or 0
    if written < len(line):  # Remove the partial line, or it would corrupt the next one.
        file.truncate(file.tell() - written)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _remove_incomplete_line(file: FileIO) -> None:
    end = file.seek(0, os.SEEK_END)
    content = b""
    start = end
    while start and b"\n" not in content:
        begin = max(0, start - 4096)
        file.seek(begin)
        content, start = file.read(start - begin), begin
    file.truncate(start + content.rfind(b"\n") + 1)


def _encode(values: Mapping[str, Any]) -> bytes:
    return json.dumps(to_json(values), allow_nan=False).encode() + b"\n"


def _decode(line: bytes) -> dict[str, Any] | str:
    """Return the record in a line, or else what is wrong with it."""
    try:
        record = json.loads(line)
    except ValueError as error:
        return f"invalid JSON ({error})"
    except RecursionError:
        return "the JSON is nested too deeply"
    return record if isinstance(record, dict) else f"expected a JSON object, found {line[:40]!r}"


def read_metrics(path: str | os.PathLike[str]) -> list[dict[str, Any]]:
    """Read the records of a `MetricsWriter`, ignoring an incomplete last line.

    Damaged lines, such as the zeros that a node failure can leave, are skipped with a warning.

    Raises:
        DataError: The file cannot be read.
    """
    write_queue.flush()  # A script may read what it has just reported.
    records, damage = read_intact(Path(path))
    if damage:
        log.warning("%s", damage)
    return records


def read_intact(path: Path) -> tuple[list[dict[str, Any]], str]:
    """Like `read_metrics`, but also return the warning, if any, instead of logging it."""
    try:
        with without_waiting():
            lines = retry(path.read_bytes, path).split(b"\n")[:-1]
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error
    with suppress(ValueError, RecursionError):  # One call of the parser takes a third of the time.
        whole = json.loads(b"[" + b",".join(lines) + b"]")
        if len(whole) == len(lines) and set(map(type, whole)) <= {dict}:
            return whole, ""
    decoded = list(map(_decode, lines))
    records = [record for record in decoded if isinstance(record, dict)]
    for number, problem in enumerate(decoded, 1):
        if isinstance(problem, str):
            skipped = plural(len(lines) - len(records), "damaged line")
            return records, f"{path}, line {number}: {problem}; skipping {skipped}"
    return records, ""


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a metric is a finite number."""
    return isinstance(value, int | float) and abs(value) <= sys.float_info.max


def training_steps(records: Sequence[Mapping[str, Any]]) -> list[int]:
    """Return the training step at which each record was written.

    This is the record's ``step``, except for metrics with their own count, such as an accuracy
    that is numbered by epoch between losses that are numbered by step.

    >>> loss, accuracy = {"loss": 0.5}, {"accuracy": 0.9}
    >>> training_steps([loss | {"step": 50}, accuracy | {"step": 1}, loss | {"step": 51}])
    [50, 50, 51]
    """
    given: list[Any] = [record.get("step") for record in records]
    if set(map(type, given)) == {int} and given == sorted(given):  # There is only one count.
        return given
    steps: list[int] = []
    current = 0
    epoch = None
    last: dict[frozenset[str], int] = {}
    for record in records:
        step = int(record["step"]) if is_number(record.get("step")) else 0
        names = frozenset(record.keys() - _RECORD_KEYS)
        is_own = record.get("epoch") == epoch and last.get(names, -1) < step < current
        if not is_own:
            if step < current:
                last.clear()
            current, epoch = step, record.get("epoch")
        last[names] = step
        steps.append(current)
    return steps


def steps_over_epochs(steps: Iterable[int]) -> list[int]:
    """Return steps counted across epochs, for a script that may restart its count in each.

    >>> steps_over_epochs([10, 20, 30, 10]), steps_over_epochs([0, 1, 0, 1])
    ([10, 20, 30, 40], [0, 1, 2, 3])
    """
    found, earlier, last = list[int](), 0, 0
    for step in steps:
        if step < last:
            earlier += last
            if step == 0:  # The steps are counted from 0.
                earlier += 1
        found.append(earlier + step)
        last = step
    return found


def to_json(value: Any, name: str = "value") -> Any:
    """Convert a value to JSON types. NaN and infinities, which JSON lacks, become None.

    Args:
        value: A number, string, path, None, single-element array or tensor, or a mapping or list of
            these.
        name: The value's name in error messages.

    Raises:
        OptionError: The value has another type.

    >>> to_json({"loss": float("nan"), "epoch": 3})
    {'loss': None, 'epoch': 3}
    """
    if value is None or isinstance(value, str | bool | int):
        return value
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    if isinstance(value, np.generic):
        return to_json(value.item(), name)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return {str(key): to_json(item, f"{name}.{key}") for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_json(item, f"{name}[{i}]") for i, item in enumerate(value)]
    return to_json(_single_number(value, name), name)


def _single_number(value: Any, name: str) -> Any:
    """Return the value of a single-element array or tensor."""
    shape = getattr(value, "shape", None)
    if shape is not None and math.prod(shape) == 1:
        return np.asarray(value.detach().cpu() if hasattr(value, "detach") else value).item()
    described = type(value).__name__ if shape is None else f"an array of shape {tuple(shape)}"
    raise OptionError(
        f"{name} is {described}; expected a number, a string, None, a single-element array, or a "
        "mapping or list of these"
    )


def write_summary(path: str | os.PathLike[str], values: Mapping[str, Any]) -> None:
    """Write ``values`` to a JSON file atomically.

    Args:
        path: The file, such as ``summary.json``.
        values: Numbers, strings, None, and mappings and lists of these.

    Raises:
        OptionError: A value is not JSON-serializable.
        DataError: The file cannot be written.
    """
    path = Path(path)
    text = json.dumps(to_json(values), indent=2, allow_nan=False) + "\n"
    try:
        retry(lambda: replace_file(path, [text.encode()], several_writers=True), path)
    except OSError as error:
        raise DataError(f"{path}: cannot be written ({error.strerror})") from error
