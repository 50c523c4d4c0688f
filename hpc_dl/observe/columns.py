"""Collect the numbers of a run's records by metric, in arrays instead of dictionaries."""

import math
from array import array
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.observe.divergence import non_finite
from hpc_dl.observe.metrics import StoredRecords, is_number

#: Records beyond these limits count only for the last values. A value takes 12 bytes.
MAX_VALUES = 12_000_000
MAX_RECORDS = 3_000_000
Floats = NDArray[np.float64]


class Columns:
    """The finite values of each metric, with the numbers of their records."""

    def __init__(self) -> None:
        self.count = 0
        """The number of records that the columns cover."""
        self.steps: Floats = np.zeros(0)
        """The training step of each of these records."""
        self.problems: list[str] = []
        """Says which lines or records are left out."""
        self.texts: set[str] = set()
        """The keys whose value is a string in some record."""
        self._seen = 0
        self._size = 0
        self._rows: dict[str, array[int]] = defaultdict(lambda: array("i"))
        self._values: dict[str, array[float]] = defaultdict(lambda: array("d"))
        self._last: dict[str, tuple[int, float | str]] = {}

    def add(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Add the next records."""
        has_room = self._size < MAX_VALUES and self._seen < MAX_RECORDS
        kinds: dict[tuple[str, ...], list[int]] = defaultdict(list)
        for number, names in enumerate(map(tuple, records)):
            kinds[names].append(number)
        # Records with the same keys form a table, which is transposed without a loop in Python.
        for names, numbers in kinds.items():
            table = [records[number].values() for number in numbers]
            rows = array("i", [self._seen + number for number in numbers])
            is_finite = True
            for name, values in zip(names, zip(*table, strict=True), strict=True):
                if _are_numbers(values):
                    self._extend(name, rows, values, has_room)
                    continue
                is_finite = False
                if str in map(type, values):
                    self.texts.add(name)
                if kept := [n for n, value in enumerate(values) if is_number(value)]:
                    own = array("i", [rows[n] for n in kept])
                    self._extend(name, own, [values[n] for n in kept], has_room)
            for number in () if is_finite else numbers:
                for name, text in non_finite(records[number]).items():
                    self._set_last(name, self._seen + number, text)
        self._seen += len(records)
        if has_room:
            self.count = self._seen

    def _extend(self, name: str, rows: "array[int]", values: Sequence[float], keep: bool) -> None:
        self._set_last(name, rows[-1], values[-1])
        if keep:
            self._rows[name].extend(rows)
            self._values[name].fromlist(list(values))
            self._size += len(rows)

    def _set_last(self, name: str, row: int, value: float | str) -> None:
        if name not in self._last or self._last[name][0] <= row:
            self._last[name] = row, value

    @property
    def names(self) -> list[str]:
        """The metrics that have a finite value."""
        return list(self._rows)

    @property
    def last(self) -> dict[str, float | str]:
        """The last value of each metric; ``nan``, ``inf`` or ``-inf`` if it is not finite."""
        return {name: value for name, (_, value) in self._last.items()}

    def sparse(self, name: str) -> tuple[NDArray[np.intc], Floats]:
        """Return the ascending numbers of the records that have a metric, and its values."""
        rows = np.frombuffer(self._rows.get(name, b""), np.intc)
        values = np.frombuffer(self._values.get(name, b""), np.float64)
        if (rows[:-1] < rows[1:]).all():
            return rows, values
        order = rows.argsort(kind="stable")
        return rows[order], values[order]

    def dense(self, name: str) -> Floats:
        """Return a metric's value in every record, or NaN where it has none."""
        rows, values = self.sparse(name)
        found = np.full(self.count, np.nan)
        found[rows] = values
        return found


def _are_numbers(values: Sequence[Any]) -> bool:
    try:
        return math.isfinite(sum(values, 0.0))
    except (TypeError, OverflowError):
        return False


def read_columns(path: Path) -> Columns:
    """Read a metrics file, which need not exist.

    Raises:
        DataError: The file cannot be read, or is too large.
    """
    columns = Columns()
    stored = StoredRecords(path, columns.add)
    columns.steps = stored.steps[: columns.count]
    if stored.damage:
        columns.problems.append(stored.damage)
    if columns.count < len(stored):
        columns.problems.append(
            f"{path} is too large, so curves end after {columns.count:,} of {len(stored):,} records"
        )
    return columns
