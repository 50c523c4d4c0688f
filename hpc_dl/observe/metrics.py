"""Read and write a run's metrics as JSON Lines, and its summary as JSON."""

import errno
import json
import logging
import math
import os
import sys
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from io import FileIO
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple, Self, TypeGuard

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.files import replace_file
from hpc_dl.core.retries import retry, without_waiting
from hpc_dl.core.text import plural
from hpc_dl.errors import DataError, OptionError
from hpc_dl.observe.write_queue import write_queue

log = logging.getLogger("hpc_dl")

#: Keys that the recorder adds to a script's metrics.
_RECORD_KEYS = {"epoch", "step", "seconds", "steps_per_second", "non_finite"}
#: The file is decoded in batches of this size. A longer line than the maximum counts as damaged.
_BATCH_BYTES = 1 << 18
_MAX_LINE_BYTES = 1 << 23
#: These limits bound the memory of `StoredRecords`.
_MAX_RECORDS = 20_000_000
_MAX_NAMES = 100_000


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

    def keep(self, stored: "StoredRecords", count: int, later: Sequence[Mapping[str, Any]]) -> None:
        """Keep the first ``count`` records of the file, followed by ``later``."""
        if stored.damage:  # Truncating at the damage would lose later records if the disk is full.
            replace_file(self.path, map(_encode, chain(islice(stored, count), later)))
            self._drop_file()
            return
        size = stored.offset(count)

        def truncate(file: FileIO) -> None:
            file.truncate(size)

        self._use(truncate)
        for record in later:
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
    reader = _BatchReader(path)
    return [record for batch in reader for record in batch.records], reader.damage


class _Batch(NamedTuple):
    offset: int
    size: int
    records: list[dict[str, Any]]


class _BatchReader:
    """Streams the intact records of a file. Iterating raises ``DataError`` if it is unreadable."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lines = 0
        self._skipped = 0
        self._first_problem = ""

    @property
    def damage(self) -> str:
        """A warning about the lines that were skipped so far, or an empty string."""
        skipped = plural(self._skipped, "damaged line")
        return self._first_problem and f"{self._path}, {self._first_problem}; skipping {skipped}"

    def __iter__(self) -> Iterator[_Batch]:
        offset = 0
        while True:
            data = _read(self._path, offset, _BATCH_BYTES)
            is_last = len(data) < _BATCH_BYTES
            size = data.rfind(b"\n") + 1
            if not size and not is_last:
                size = self._length_of_line(offset)
                data = _read(self._path, offset, size) if size <= _MAX_LINE_BYTES else b""
                is_last = size <= _MAX_LINE_BYTES and not data.endswith(b"\n")
                if is_last:
                    return
            if size > _MAX_LINE_BYTES:
                self._skip(1, f"the line has {size:,} bytes")
                self._lines += 1
            elif size:
                yield _Batch(offset, size, self.decode(data[:size]))
            if is_last:
                return
            offset += size

    def _length_of_line(self, offset: int) -> int:
        length = 0
        while data := _read(self._path, offset + length, _MAX_LINE_BYTES):
            if end := data.find(b"\n") + 1:
                return length + end
            length += len(data)
        return length

    def decode(self, data: bytes) -> list[dict[str, Any]]:
        """Return the records in the next complete lines."""
        count = data.count(b"\n")
        with suppress(ValueError, RecursionError):  # One call takes a third of the time.
            whole: list[Any] = json.loads(b"[%s]" % data[:-1].replace(b"\n", b","))
            if len(whole) == count and set(map(type, whole)) <= {dict}:
                self._lines += count
                return whole
        records = []
        for number, found in enumerate(map(_decode, data.split(b"\n")[:-1]), 1):
            if isinstance(found, str):
                self._skip(number, found)
            else:
                records.append(found)
        self._lines += count
        return records

    def _skip(self, number: int, problem: str) -> None:
        self._first_problem = self._first_problem or f"line {self._lines + number}: {problem}"
        self._skipped += 1


def _read(path: Path, offset: int, size: int) -> bytes:
    def attempt() -> bytes:
        with open(path, "rb") as file:
            file.seek(offset)
            return file.read(size)

    try:
        with without_waiting():
            return retry(attempt, path)
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error


class StoredRecords:
    """The intact records of a metrics file, of which only the steps and one batch are in memory.

    Args:
        path: The file. If it does not exist, there are no records.
        visit: Is called with each batch of records, oldest first.

    Raises:
        DataError: The file cannot be read, or is too large. Reading a record may raise it too.
    """

    def __init__(
        self, path: Path, visit: Callable[[list[dict[str, Any]]], object] | None = None
    ) -> None:
        self._path = path
        self._latest: dict[str, Any] = {}
        #: The number of the first record of each batch, and its offset and size in the file.
        self._firsts: list[int] = []
        self._places: list[tuple[int, int]] = []
        self._cached = _Batch(0, 0, [])
        self._count = 0
        reader = _BatchReader(self._path)
        steps = array("d")
        self.has_one_count = True
        """Whether every record has a step, and the steps never decrease."""
        try:
            for batch in reader:
                self._add(batch, steps)
                if visit is not None:
                    visit(batch.records)
        except DataError as error:
            if self._count or not isinstance(error.__cause__, FileNotFoundError):
                raise
        self.damage = reader.damage
        """A warning about the lines that are skipped, or an empty string."""
        if not self.has_one_count:
            steps = array("d", _count_steps(self))
        self.steps: NDArray[np.float64] = np.frombuffer(steps, np.float64)
        """The `training_steps` of the records."""

    def _add(self, batch: _Batch, steps: "array[float]") -> None:
        if not batch.records:
            return
        self._firsts.append(self._count)
        self._places.append((batch.offset, batch.size))
        self._cached = batch
        self._count += len(batch.records)
        for record in batch.records:
            self._latest.update(record)
        if self._count > _MAX_RECORDS or len(self._latest) > _MAX_NAMES:
            raise DataError(
                f"{self._path}: is too large, with over {_MAX_RECORDS:,} records or "
                f"{_MAX_NAMES:,} metrics"
            )
        if self.has_one_count:
            given: list[Any] = [record.get("step") for record in batch.records]
            least = steps[-1] if steps else 0
            self.has_one_count = _is_one_count(given) and least <= given[0] <= given[-1] < 2**53
            if self.has_one_count:
                steps.fromlist(given)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for number in range(len(self._places)):
            yield from self._batch(number).records

    def __getitem__(self, number: int) -> dict[str, Any]:
        batch = bisect_right(self._firsts, number) - 1
        return self._batch(batch).records[number - self._firsts[batch]]

    def _batch(self, number: int) -> _Batch:
        offset, size = self._places[number]
        if self._cached.offset != offset:
            records = _BatchReader(self._path).decode(_read(self._path, offset, size))
            end = self._firsts[number + 1] if number + 1 < len(self._firsts) else self._count
            if len(records) != end - self._firsts[number]:
                raise DataError(f"{self._path}: has changed while it was read")
            self._cached = _Batch(offset, size, records)
        return self._cached

    def offset(self, number: int) -> int:
        """Return the size of the first ``number`` records of an undamaged file, in bytes."""
        if number == self._count:
            return sum(self._places[-1]) if self._places else 0
        batch = bisect_right(self._firsts, number) - 1
        offset, size = self._places[batch]
        lines = _read(self._path, offset, size).split(b"\n")[: number - self._firsts[batch]]
        return offset + sum(map(len, lines)) + len(lines)

    def latest(self, count: int) -> dict[str, Any]:
        """Return the last value of each key within the first ``count`` records."""
        stale = {name for number in range(count, self._count) for name in self[number]}
        found = {name: value for name, value in self._latest.items() if name not in stale}
        for number in reversed(range(count)):
            if not stale:
                break
            record = self[number]
            for name in stale & record.keys():
                found[name] = record[name]
                stale.remove(name)
        return {name: found[name] for name in self._latest if name in found}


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
    return given if _is_one_count(given) else list(_count_steps(records))


def _is_one_count(steps: list[Any]) -> bool:
    return set(map(type, steps)) == {int} and steps == sorted(steps)


def _count_steps(records: Iterable[Mapping[str, Any]]) -> Iterator[int]:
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
        yield current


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
