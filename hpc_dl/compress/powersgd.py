"""PowerSGD: low-rank approximation of gradients by power iteration.

Vogels, Karimireddy, Jaggi: "PowerSGD: practical low-rank gradient compression", NeurIPS 2019.
``PowerSgd.factorise`` is their algorithm 1; the matrix operations are in ``low_rank``.
"""

import functools
import math
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np

from hpc_dl.compress import low_rank
from hpc_dl.compress.base import AllReduced, Floats, Reduction, Round, Segment, State, Step, Unit
from hpc_dl.compress.low_rank import MatrixOps
from hpc_dl.compress.numerics import is_finite
from hpc_dl.compress.random import generator, key_of
from hpc_dl.errors import OptionError


@dataclass(frozen=True)
class PowerSgd(AllReduced):
    """Each matrix M as a product P Qᵀ of two thin ones, which all-reduce can average.

    A parameter of more than two dimensions is reshaped to the matrix that is nearest to a square.
    Vectors, and matrices that would not shrink by half at least, are sent uncompressed, in the same
    buffer as P.

    Args:
        rank: columns of the thin matrices.
        iterations: power iterations in each step; each costs two more all-reduces.
        warm_start: begin each step with the Q of the step before, instead of a random one.
    """

    rank: int = 4
    iterations: int = 1
    warm_start: bool = True

    name: ClassVar[str] = "powersgd"
    summary: ClassVar[str] = "matrices of low rank, by power iteration"
    reduction: ClassVar[Reduction] = Reduction.MULTI_ROUND
    needs_feedback: ClassVar[bool] = True
    device_kernels: ClassVar[str] = "rounds.powersgd"

    def __post_init__(self) -> None:
        for option in ("rank", "iterations"):
            if getattr(self, option) < 1:
                raise OptionError(f"{option}={getattr(self, option)}; give a number from 1 on")

    def init(self, unit: Unit) -> State:
        """Draw each parameter's Q, stored transposed, from its name."""
        if not self.warm_start:
            return {}
        return {
            f"q.{matrix.segment.name}": self._random_q(matrix, matrix.segment.name)
            for matrix in layout_of(unit, self.rank).matrices
        }

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return four bytes for each value of P, Q and the uncompressed parameters."""
        layout = layout_of(unit, self.rank)
        return 4 * (layout.dense_size + self.iterations * (layout.p_size + layout.q_size))

    def rounds(
        self, x: Floats, out: Floats, residual: Floats | None, state: State, unit: Unit, step: Step
    ) -> Generator[Round, None, None]:
        """Average P, then Q; the result is P Qᵀ."""
        return self.rounds_with(MatrixOps(), x, out, residual, state, unit, step)

    def rounds_with(
        self, ops: MatrixOps, x: Any, out: Any, residual: Any, state: State, unit: Unit, step: Step
    ) -> Generator[Round, None, None]:
        """Do the work of ``rounds`` with the operations of ``ops``; ``state`` is on the host."""
        factors = yield from self.factorise(ops, x, state, unit, step)
        factors.expand(ops, x, out, residual)

    def factorise(
        self, ops: MatrixOps, x: Any, state: State, unit: Unit, step: Step
    ) -> Generator[Round, None, "Factors"]:
        """Yield the rounds, and return the average in factors; ``x`` stays as it is."""
        layout = layout_of(unit, self.rank)
        ms = [matrix.of(x) for matrix in layout.matrices]
        q_all = ops.from_host(self.initial_q(layout, state, step))
        qs, ps, dense = layout.qs(q_all), [], ops.empty(0)
        for iteration in range(self.iterations):
            dense_size = 0 if iteration else layout.dense_size
            p_all = ops.empty(layout.p_size + dense_size)
            p_part = p_all[: layout.p_size]
            if dense_size:
                dense = p_all[layout.p_size :]
                ops.join([x[start:stop] for start, stop in layout.dense], dense)
            for m, q, p in zip(ms, qs, layout.ps(p_part), strict=True):
                ops.multiply_m_q(m, q, p)  # P = M Q
            if len(p_all):
                yield Round(p_all, "average")
            ps = self._orthonormal(ops, layout, p_part)
            for m, q, p in zip(ms, qs, ps, strict=True):
                ops.multiply_p_m(p, m, q)  # Qᵀ = Pᵀ M
            if len(q_all):
                yield Round(q_all, "average")
        if self.warm_start:
            for matrix, q in zip(layout.matrices, layout.qs(ops.to_host(q_all)), strict=True):
                state[f"q.{matrix.segment.name}"] = q.copy()
        return Factors(layout, ps, q_all, dense)

    def _orthonormal(self, ops: MatrixOps, layout: "_FactorLayout", p_all: Any) -> list[Any]:
        """Return each P with orthonormal columns, transposed.

        One kernel on the host does this, so ranks that have averaged the same P continue with the
        same bytes, whatever their hardware.
        """
        rows = np.empty(len(p_all), np.float32)
        transposed = layout.transposed_ps(rows)
        for matrix, p, row in zip(
            layout.matrices, layout.ps(ops.to_host(p_all)), transposed, strict=True
        ):
            row[:] = p.T
            low_rank.orthonormalise(row, key_of("powersgd", matrix.segment.name))
        return layout.transposed_ps(ops.from_host(rows))

    def initial_q(self, layout: "_FactorLayout", state: State, step: Step) -> Floats:
        """Return the Q of all matrices with which a step begins."""
        q_all = np.empty(layout.q_size, np.float32)
        for matrix, out in zip(layout.matrices, layout.qs(q_all), strict=True):
            name = matrix.segment.name
            q = state.get(f"q.{name}") if self.warm_start else None
            if q is None or q.shape != out.shape:  # Saved with another rank.
                out[:] = self._random_q(matrix, name, step.seed, step.number)
                continue
            out[:] = q
            useless = np.logical_not(np.isfinite(q).all(axis=1) & q.any(axis=1))
            if useless.any():
                out[useless] = self._random_q(matrix, name, step.seed, step.number)[useless]
        return q_all

    def _random_q(self, matrix: "_Matrix", *key: int | str) -> Floats:
        shape = self.rank, matrix.width
        return generator("powersgd", *key).standard_normal(shape, np.float32)


class Factors(NamedTuple):
    """The average over the ranks: P and Q of each matrix, and the other parameters."""

    layout: "_FactorLayout"
    ps: list[Any]
    q_all: Any
    dense: Any

    def is_finite(self) -> bool:
        """Tell, on the host, whether the average surely is: no value of P is larger than 1."""
        return is_finite(self.dense) and is_finite(self.q_all * np.float32(2 * self.layout.rank))

    def expand(self, ops: MatrixOps, x: Any, out: Any, residual: Any) -> None:
        """Write P Qᵀ to ``out``, and M - P Qᵀ to ``residual`` if that is given."""
        layout = self.layout
        layout.scatter_dense(self.dense, out, residual)
        for matrix, p, q in zip(layout.matrices, self.ps, layout.qs(self.q_all), strict=True):
            error = None if residual is None else matrix.of(residual)
            ops.multiply_p_q(p, q, matrix.of(x), matrix.of(out), error)


class _Matrix(NamedTuple):
    """A parameter that is sent as P (height, rank) and Q (width, rank)."""

    segment: Segment
    height: int
    width: int

    def of(self, flat: Any) -> Any:
        """Return a view of this matrix in a flat array."""
        return flat[self.segment.offset : self.segment.stop].reshape(self.height, self.width)


class _FactorLayout(NamedTuple):
    """The matrices of a unit, and where their P and Q are in flat buffers."""

    rank: int
    matrices: tuple[_Matrix, ...]
    dense: tuple[tuple[int, int], ...]
    """The ranges of the parameters that are sent uncompressed."""

    @property
    def dense_size(self) -> int:
        return sum(stop - start for start, stop in self.dense)

    @property
    def p_size(self) -> int:
        return self.rank * sum(matrix.height for matrix in self.matrices)

    @property
    def q_size(self) -> int:
        return self.rank * sum(matrix.width for matrix in self.matrices)

    def ps(self, flat: Any) -> list[Any]:
        """Return views of each P, of shape (height, rank)."""
        return _views(flat, [(matrix.height, self.rank) for matrix in self.matrices])

    def transposed_ps(self, flat: Any) -> list[Any]:
        """Return views of each transposed P, of shape (rank, height)."""
        return _views(flat, [(self.rank, matrix.height) for matrix in self.matrices])

    def qs(self, flat: Any) -> list[Any]:
        """Return views of each Q, which is stored transposed, of shape (rank, width)."""
        return _views(flat, [(self.rank, matrix.width) for matrix in self.matrices])

    def scatter_dense(self, averages: Any, out: Any, residual: Any) -> None:
        """Write the averages of uncompressed parameters to ``out``; their residual is zero."""
        end = 0
        for a, b in self.dense:
            start, end = end, end + b - a
            out[a:b] = averages[start:end]
            if residual is not None:
                residual[a:b] = 0


def _views(flat: Any, shapes: list[tuple[int, int]]) -> list[Any]:
    views, end = [], 0
    for rows, columns in shapes:
        start, end = end, end + rows * columns
        views.append(flat[start:end].reshape(rows, columns))
    return views


@functools.lru_cache(maxsize=1024)
def layout_of(unit: Unit, rank: int) -> _FactorLayout:
    """Decide which parameters of a unit are factorized, and lay out their P and Q."""
    matrices, dense, end = [], [], 0
    for segment in unit.segments:
        if len(segment.shape) < 2 or segment.size == 0:
            continue
        height, width = _matrix_shape(segment.shape)
        if (height + width) * rank * 2 >= height * width:
            continue
        matrices.append(_Matrix(segment, height, width))
        dense.append((end, segment.offset))
        end = segment.stop
    dense.append((end, unit.size))
    ranges = tuple((start, stop) for start, stop in dense if start < stop)
    return _FactorLayout(rank, tuple(matrices), ranges)


def _matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """Return the shape nearest to a square, so that P and Q are small.

    Frameworks differ in where they put the output channels of a convolution.
    """
    cuts = [(math.prod(shape[:i]), math.prod(shape[i:])) for i in range(1, len(shape))]
    return min(cuts, key=sum)
