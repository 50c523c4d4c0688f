"""Linear sketches, which can be all-reduced and from which the large entries can be recovered.

In the count sketch, each run of entries is added, with random signs, at a random position of each
table. Runs allow long loops with few memory accesses. Two entries of different runs still collide
with probability 1/width, since a run may start anywhere in the table, which wraps around. In
memory, each table is extended by one run.
"""

import functools
from abc import ABC, abstractmethod
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress import hadamard
from hpc_dl.compress.base import AllReduced, Array, Floats, Reduction, Round, State, Step, Unit
from hpc_dl.compress.numerics import is_finite
from hpc_dl.compress.random import hash_of, hashed, key_of
from hpc_dl.compress.topk import check_ratio, count_of, select_largest
from hpc_dl.core.compiled import Kernel
from hpc_dl.errors import OptionError

KINDS = ("count", "projection")
#: The size of a sketch per entry that can be recovered.
NUMBERS_PER_ENTRY = {"count": 50, "projection": 5}
#: Longest run of entries that is hashed as one.
MAX_RUN = 64
#: The number of tables over which the median is taken.
MEDIAN_TABLES = 5
Words = NDArray[np.uint32]
#: The tables of a count sketch: those for the median, and one to validate the recovered entries.
TABLES = MEDIAN_TABLES + 1


@dataclass(frozen=True)
class Sketch(AllReduced):
    """All-reduce a linear sketch of the gradient, and recover the largest entries from it.

    ``count`` is a count sketch with five tables, which keeps the entries with the largest medians
    (Charikar, Chen, Farach-Colton, ICALP 2002; for gradients: Ivkin et al., NeurIPS 2019, and
    Rothchild et al., "FetchSGD", ICML 2020). ``projection`` is compressed sensing of each block of
    1024, with random +-1 projections and hard thresholding pursuit, which is iterative hard
    thresholding with a least-squares fit in each step (Foucart, SIAM J. Numer. Anal., 2011).

    Part of each sketch is held out to validate the recovered entries. These are scaled to be
    closest to the gradient, so that error feedback converges even if few entries can be recovered.
    Entries beyond 1e36 may overflow, which counts as a non-finite gradient.

    Args:
        kind: ``count`` or ``projection``.
        ratio: The size of the sketch, relative to the gradient.
        keep: The fraction of the entries to recover, at most ``ratio``. 0 selects as many as the
            sketch allows: 1/50 of its size with ``count``, and 1/5 with ``projection``.
        recovery_steps: The maximum number of pursuit steps, for ``projection`` only.
    """

    kind: str = "count"
    ratio: float = 0.05
    keep: float = 0.0
    recovery_steps: int = 5

    name: ClassVar[str] = "sketch"
    summary: ClassVar[str] = "linear sketch, of which the largest entries are recovered"
    reduction: ClassVar[Reduction] = Reduction.LINEAR
    needs_feedback: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise OptionError.unknown("kind", self.kind, KINDS)
        check_ratio(self.ratio)
        if not 0 <= self.keep <= self.ratio:
            raise OptionError(
                f"keep={self.keep}; give the fraction of the entries to recover, not more than "
                f"ratio={self.ratio}, or 0 for as many as possible"
            )
        if self.recovery_steps < 1:
            raise OptionError(f"recovery_steps={self.recovery_steps}; give a number of at least 1")

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the payload size: four bytes per element of the sketch."""
        return 4 * self._sketch(unit.size, 0).length

    def rounds(
        self, x: Floats, out: Floats, residual: Floats | None, state: State, unit: Unit, step: Step
    ) -> Generator[Round]:
        """Average the sketches, and recover the same entries on all ranks."""
        sketch = self._sketch(len(x), key_of("sketch", step.seed, unit.label, step.number))
        buffer = sketch.encode(x)
        own = buffer.copy()
        yield Round(buffer, "average")
        if is_finite(buffer):
            # All ranks must estimate the threshold from the same sample.
            scale = sketch.recover(buffer, out, step._replace(rank=0))
            out *= np.float32(min(1.0, max(0.0, scale)))
        else:
            out.fill(np.nan)
        if residual is not None:
            np.subtract(x, out, out=residual)
            # The ranks' differences from their average would add up without bound. Removing those
            # that the sketches show leaves the mean of the residuals unchanged.
            sketch.subtract(own - buffer, residual)

    def _sketch(self, size: int, key: int) -> "_Linear":
        keep = self.keep or self.ratio / NUMBERS_PER_ENTRY[self.kind]
        if self.kind == "count":
            return _Count(size, key, self.ratio, keep)
        return _Projection(size, key, self.ratio, keep, self.recovery_steps)


class _Linear(ABC):
    """A linear sketch of a gradient, whose random numbers are derived from its key."""

    length: int

    @abstractmethod
    def encode(self, x: Floats) -> Floats:
        """Return the sketch."""

    @abstractmethod
    def recover(self, sketch: Floats, out: Floats, step: Step) -> float:
        """Recover the gradient into ``out``, and return the scale that best fits the sketch."""

    @abstractmethod
    def subtract(self, sketch: Floats, out: Floats) -> None:
        """Subtract a least-squares estimate of a sketched array, which is linear in the sketch."""


class _Count(_Linear):
    def __init__(self, size: int, key: int, ratio: float, keep: float):
        self.width = max(1, round(size * ratio / TABLES))
        self.length = TABLES * self.width
        self._run, self._count, self._key = min(MAX_RUN, self.width), count_of(size, keep), key
        self._size = size

    @functools.cached_property
    def _starts(self) -> NDArray[np.int64]:
        runs = np.arange(-(-self._size // self._run), dtype=np.uint32)
        keys = (key_of(self._key, table) for table in range(TABLES))
        return np.stack([run_starts(key, runs, self.width) for key in keys])

    def encode(self, x: Floats) -> Floats:
        tables = np.zeros((TABLES, self.width + self._run), np.float32)
        encode(x, self._starts, self._key, self._run, tables)
        tables[:, : self._run] += tables[:, self.width :]
        return np.ascontiguousarray(tables[:, : self.width]).reshape(-1)

    def recover(self, sketch: Floats, out: Floats, step: Step) -> float:
        rings, starts = sketch.reshape(TABLES, self.width), self._starts
        tables = np.concatenate((rings, rings[:, : self._run]), axis=1)
        estimate(tables, starts, self._key, self._run, out)
        chosen = select_largest(out, None, self._count, True, step)
        out.fill(0)
        out[chosen.indices] = chosen.values
        last = TABLES - 1
        check = table_estimates(
            tables[last], starts[last], self._key, self._run, chosen.indices, last
        )
        values = chosen.values.astype(np.float64)
        return _factor(np.dot(values, check), np.dot(values, values))

    def subtract(self, sketch: Floats, out: Floats) -> None:
        shares = sketch[: self.width] * np.float32(self.width / self._size)
        table = np.concatenate((shares, shares[: self._run]))
        subtract(table, self._starts[0], self._key, self._run, out)


class _Projection(_Linear):
    def __init__(self, size: int, key: int, ratio: float, keep: float, steps: int):
        rows = max(2, round(hadamard.BLOCK * ratio))
        self.length = -(-size // hadamard.BLOCK) * rows
        self._keep, self._key, self._steps = count_of(hadamard.BLOCK, keep), key, steps
        order = np.argsort(
            hashed(key_of(key, "rows"), np.arange(hadamard.BLOCK, dtype=np.uint32)), kind="stable"
        )
        self._rows = order[:rows]
        self._fitted = rows - max(1, rows // 8)

    def encode(self, x: Floats) -> Floats:
        sketch = np.empty(self.length, np.float32)
        hadamard.encode(x, self._key, self._rows, sketch)
        return sketch

    def recover(self, sketch: Floats, out: Floats, step: Step) -> float:
        sums = np.zeros(2)
        hadamard.recover(
            sketch,
            self._key,
            self._rows,
            self._fitted,
            self._keep,
            self._steps,
            hadamard.parities(),
            out,
            sums,
        )
        return _factor(sums[0], sums[1])

    def subtract(self, sketch: Floats, out: Floats) -> None:
        blocks = np.zeros((self.length // len(self._rows), hadamard.BLOCK), np.float32)
        blocks[:, self._rows] = sketch.reshape(len(blocks), -1) / hadamard.BLOCK
        values = hadamard.transform(blocks) * hadamard.signs(self._key, len(blocks))
        out -= values.reshape(-1)[: len(out)]


def _factor(product: float, square: float) -> float:
    return float(product / square) if square > 0 else 0.0


def run_starts(key: int, runs: Words, width: int) -> NDArray[np.int64]:
    """Return the index at which each run begins in a table with this key."""
    return (hashed(key, runs).astype(np.uint64) * np.uint64(width) >> np.uint64(32)).astype(
        np.int64
    )


def signs(key: int, entries: Words, table: int) -> Floats:
    """Return 1 or -1 for each entry in a table."""
    bits = hashed(key, entries) >> np.uint32(table) & np.uint32(1)
    return np.asarray(1 - 2 * bits.astype(np.float32), np.float32)


def _encode(x: Any, starts: Any, key: int, run: int, tables: Any) -> None:
    size, bits = len(x), x.view(np.uint32)
    words, flipped = np.empty(run, np.uint32), np.empty(run, np.uint32)
    values = flipped.view(np.float32)
    for number in range(starts.shape[1]):
        begin = number * run
        count = min(run, size - begin)
        given = bits[begin : begin + count]
        for j in range(count):
            words[j] = hash_of(key, begin + j)
        for table in range(len(tables)):
            start = starts[table, number]
            part = tables[table][start : start + count]
            up = np.uint32(31) - np.uint32(table)
            for j in range(count):
                flipped[j] = given[j] ^ ((words[j] << up) & np.uint32(0x80000000))
            for j in range(count):
                part[j] += values[j]


def _encode_reference(
    x: Floats, starts: NDArray[np.int64], key: int, run: int, tables: Floats
) -> None:
    entries = np.arange(len(x), dtype=np.uint32)
    for table, memory in enumerate(tables):
        where = (starts[table][:, None] + np.arange(run)).reshape(-1)[: len(x)]
        np.add.at(memory, where, x * signs(key, entries, table))


#: (x, starts, key, run, tables): add each run of ``x``, at ``starts[table]``, to each table.
encode = Kernel(_encode, _encode_reference)


def _estimate(tables: Any, starts: Any, key: int, run: int, out: Any) -> None:
    size = len(out)
    words, flipped = np.empty(run, np.uint32), np.empty((MEDIAN_TABLES, run), np.uint32)
    one, two, three = (
        flipped[0].view(np.float32),
        flipped[1].view(np.float32),
        flipped[2].view(np.float32),
    )
    four, five = flipped[3].view(np.float32), flipped[4].view(np.float32)
    for number in range(starts.shape[1]):
        begin = number * run
        count = min(run, size - begin)
        for j in range(count):
            words[j] = hash_of(key, begin + j)
        for table in range(MEDIAN_TABLES):
            start = starts[table, number]
            part = tables[table][start : start + count].view(np.uint32)
            mine = flipped[table]
            up = np.uint32(31) - np.uint32(table)
            for j in range(count):
                mine[j] = part[j] ^ ((words[j] << up) & np.uint32(0x80000000))
        found = out[begin : begin + count]
        for j in range(count):
            a, b, c, d, e = one[j], two[j], three[j], four[j], five[j]
            low = max(min(a, b), min(c, d))
            high = min(max(a, b), max(c, d))
            found[j] = max(min(e, low), min(max(e, low), high))


def _estimate_reference(
    tables: Floats, starts: NDArray[np.int64], key: int, run: int, out: Floats
) -> None:
    entries = np.arange(len(out), dtype=np.uint32)
    each = [
        table_estimates(tables[t], starts[t], key, run, entries, t) for t in range(MEDIAN_TABLES)
    ]
    out[:] = np.median(each, axis=0)


#: (tables, starts, key, run, out): estimate all entries by the median of the first tables.
estimate = Kernel(_estimate, _estimate_reference)


def _subtract(table: Any, starts: Any, key: int, run: int, out: Any) -> None:
    for number in range(len(starts)):
        begin = number * run
        values = out[begin : begin + run]
        part = table[starts[number] :]
        for j in range(len(values)):
            values[j] -= -part[j] if hash_of(key, begin + j) & np.uint32(1) else part[j]


def _subtract_reference(
    table: Floats, starts: NDArray[np.int64], key: int, run: int, out: Floats
) -> None:
    out -= table_estimates(table, starts, key, run, np.arange(len(out)), 0)


#: (table, starts, key, run, out): subtract the first table's estimate from each entry.
subtract = Kernel(_subtract, _subtract_reference)


def table_estimates(
    memory: Floats, starts: NDArray[np.int64], key: int, run: int, entries: Array, table: int
) -> Floats:
    """Return the estimates of some entries from one table."""
    found: Floats = memory[starts[entries // run] + entries % run]
    return found * signs(key, entries.astype(np.uint32), table)
