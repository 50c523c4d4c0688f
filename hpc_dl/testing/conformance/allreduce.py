"""Conformance tests of all-reduce for every op, dtype and shape, and of ``allocate``."""

import math
import warnings
from fractions import Fraction

import numpy as np
import pytest

from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.protocol import Array
from hpc_dl.errors import UnsupportedError
from hpc_dl.testing.conformance.suite import (
    ALL,
    BOOL,
    COMPLEX,
    FLOATS,
    HALVES,
    INTEGERS,
    REAL,
    SHAPES,
    Dtype,
    OnRanks,
    Suite,
    around,
    assert_same_everywhere,
    expected,
    inputs,
    noise,
    values,
)
from hpc_dl.testing.same import assert_same_bytes

REDUCTIONS = (
    [(op, dtype) for op in (Op.SUM, Op.MIN, Op.MAX, Op.PRODUCT) for dtype in REAL]
    + [(op, dtype) for op in (Op.SUM, Op.PRODUCT) for dtype in COMPLEX]
    + [(op, BOOL) for op in (Op.MIN, Op.MAX)]
)


class AllreduceConformance(Suite):
    """Tests of ``allreduce`` on ordinary memory."""

    @pytest.mark.parametrize(("op", "dtype"), REDUCTIONS, ids=lambda p: str(p))
    def test_allreduce(self, on_ranks: OnRanks, op: Op, dtype: Dtype) -> None:
        def check(comm: Communicator) -> None:
            for shape in SHAPES:
                x = inputs(op, shape, dtype, comm.rank, comm.size)
                result = comm.allreduce(x, op)
                assert result is x
                np.testing.assert_array_equal(x, expected(op, shape, dtype, comm.size))
                assert x.dtype == dtype
                assert x.shape == shape

        on_ranks(check)

    @pytest.mark.parametrize("dtype", FLOATS, ids=str)
    def test_average_and_scale(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        def check(comm: Communicator) -> None:
            tolerance = 4 * np.finfo(dtype).eps
            for shape in SHAPES:
                mean = expected(Op.AVERAGE, shape, dtype, comm.size)
                for op, scale, factor in (
                    (Op.AVERAGE, 1.0, 1.0),
                    (Op.AVERAGE, 0.3, 0.3),
                    (Op.SUM, 0.7, 0.7 * comm.size),
                ):
                    x = comm.allreduce(values(shape, dtype, comm.rank), op, scale)
                    np.testing.assert_allclose(x, mean * factor, tolerance, tolerance)

        on_ranks(check)

    def test_op_by_name(self, on_ranks: OnRanks) -> None:
        def check(comm: Communicator) -> None:
            for op, total in (
                ("max", comm.size - 1),
                ("average", (comm.size - 1) / 2),
                ("sum", comm.size * (comm.size - 1) / 2),
            ):
                x = comm.allreduce(np.full(3, float(comm.rank)), op)  # type: ignore[arg-type]
                np.testing.assert_allclose(x, total)

        on_ranks(check)

    @pytest.mark.parametrize("dtype", [np.dtype(np.float32), *ALL[2:5]], ids=str)
    def test_around_thresholds(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        def check(comm: Communicator) -> None:
            thresholds = self.thresholds if dtype == np.float32 else self.thresholds[:2]
            for length in around(thresholds, dtype):
                x = comm.allreduce(values((length,), dtype, comm.rank))
                np.testing.assert_array_equal(x, expected(Op.SUM, (length,), dtype, comm.size))

        on_ranks(check)

    def test_large_average(self, on_ranks: OnRanks) -> None:
        def check(comm: Communicator) -> None:
            for length in around(self.thresholds, FLOATS[0])[-2:]:
                x = comm.allreduce(values((length,), FLOATS[0], comm.rank), Op.AVERAGE)
                mean = expected(Op.AVERAGE, (length,), FLOATS[0], comm.size)
                np.testing.assert_allclose(x, mean, 1e-6)

        on_ranks(check)

    @pytest.mark.parametrize("dtype", FLOATS, ids=str)
    def test_same_bits_everywhere_and_each_time(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        def check(comm: Communicator) -> None:
            for length in (1, 1001, *around(self.thresholds[:2], dtype)):
                first = comm.allreduce(noise(length, dtype, comm.rank))
                again = comm.allreduce(noise(length, dtype, comm.rank))
                if comm.size < 3 or not self.fuses:
                    assert_same_bytes(first, again)
                assert_same_everywhere(comm, first)
                exact = sum(noise(length, dtype, r).astype(np.float64) for r in range(comm.size))
                np.testing.assert_allclose(
                    first, exact, comm.size * np.finfo(dtype).eps, comm.size * np.finfo(dtype).eps
                )

        on_ranks(check)

    def test_integers_are_exact(self, on_ranks: OnRanks) -> None:
        """The values need 60 bits, so no algorithm may convert them to floats."""

        def check(comm: Communicator) -> None:
            for length in (5, *around(self.thresholds[:1], np.dtype(np.int64))):
                x = comm.allreduce(np.arange(length, dtype=np.int64) + (1 << 55) + comm.rank)
                ranks = comm.size * (comm.size - 1) // 2
                np.testing.assert_array_equal(
                    x, comm.size * (np.arange(length, dtype=np.int64) + (1 << 55)) + ranks
                )

        on_ranks(check)

    @pytest.mark.parametrize("dtype", INTEGERS, ids=str)
    def test_averages_and_factors_of_integers_are_rounded_towards_zero(
        self, on_ranks: OnRanks, dtype: Dtype
    ) -> None:
        def check(comm: Communicator) -> None:
            mine = np.arange(comm.size, dtype=dtype) * 2 + dtype.type(comm.rank)
            if dtype.kind == "i":
                mine[0] = -comm.rank
            total = comm.allreduce(mine.astype(np.int64)).tolist()
            average = [math.trunc(Fraction(n, comm.size)) for n in total]
            assert comm.allreduce(mine.copy(), Op.AVERAGE).tolist() == average
            part = comm.reduce_scatter(mine, Op.AVERAGE)
            assert part.tolist() == average[comm.rank : comm.rank + 1]
            halves = [math.trunc(n / 2) for n in total]
            assert comm.allreduce_async(mine.copy(), Op.SUM, 0.5).wait().tolist() == halves
            if dtype.itemsize < 8:  # The sum may be too large for the type, the average is not.
                most = np.full(comm.size, np.iinfo(dtype).max, dtype)
                assert (comm.allreduce_async(most.copy(), Op.AVERAGE).wait() == most).all()
                assert (comm.reduce_scatter(most, Op.AVERAGE) == most[:1]).all()

        on_ranks(check)

    @pytest.mark.parametrize("dtype", INTEGERS, ids=str)
    def test_integers_wrap_as_in_numpy(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        """Integer sums wrap around as in NumPy, although MPI's 8- and 16-bit sums may saturate."""

        def check(comm: Communicator) -> None:
            for length in (5, 1000, *around(self.thresholds[:1], dtype)):
                down = (np.arange(length) % 50).astype(dtype)
                everyone = [dtype.type(np.iinfo(dtype).max - r) - down for r in range(comm.size)]
                for op, ufunc in ((Op.SUM, np.add), (Op.PRODUCT, np.multiply)):
                    x = comm.allreduce(everyone[comm.rank].copy(), op)
                    np.testing.assert_array_equal(x, ufunc.reduce(everyone, dtype=dtype))

        on_ranks(check)

    @pytest.mark.parametrize("length", [3, 70_000])
    def test_not_finite(self, on_ranks: OnRanks, length: int) -> None:
        def check(comm: Communicator) -> None:
            x = np.ones(length, np.float32)
            if comm.rank == comm.size - 1:
                x[:2] = np.nan, np.inf
            ops = [Op.SUM, Op.AVERAGE] + ([Op.MIN, Op.MAX] if self.spreads_nan else [])
            for op in ops:
                result = comm.allreduce(x.copy(), op)
                assert np.isnan(result[0])
                assert_same_everywhere(comm, result)
            assert comm.allreduce(x.copy())[1] == np.inf

        on_ranks(check)

    @pytest.mark.parametrize("length", [3, 70_000])
    def test_overflow_is_infinite_without_a_warning(self, on_ranks: OnRanks, length: int) -> None:
        def check(comm: Communicator) -> None:
            x = np.full(length, np.finfo(np.float32).max)
            comm.allreduce(x)
            assert np.isinf(x).all() == (comm.size > 1)

        with warnings.catch_warnings():
            warnings.simplefilter("error")
            on_ranks(check)

    def test_rows_of_a_larger_array(self, on_ranks: OnRanks) -> None:
        """A slice of rows is contiguous, and the other rows must not change."""

        def check(comm: Communicator) -> None:
            whole = np.full((5, 4), float(comm.rank))
            comm.allreduce(whole[1:3])
            total = comm.size * (comm.size - 1) / 2
            assert whole[1:3].tolist() == [[total] * 4] * 2
            assert (whole[[0, 3, 4]] == comm.rank).all()

        on_ranks(check)

    def test_adasum(self, on_ranks: OnRanks) -> None:
        """Adasum matches Maleki et al., "Scaling distributed training with adaptive summation"."""

        def pair(a: Array, b: Array) -> Array:
            dot = a @ b
            return np.asarray((1 - dot / (2 * (a @ a))) * a + (1 - dot / (2 * (b @ b))) * b)

        def check(comm: Communicator) -> None:
            if comm.size & (comm.size - 1):
                with pytest.raises(UnsupportedError, match="power of two"):
                    comm.allreduce(np.ones(3), Op.ADASUM)
                return
            everyone = [noise(1000, np.dtype(np.float64), r) + 0.5 for r in range(comm.size)]
            x = comm.allreduce(everyone[comm.rank].copy(), Op.ADASUM)
            while len(everyone) > 1:
                everyone = [pair(a, b) for a, b in zip(everyone[::2], everyone[1::2], strict=True)]
            np.testing.assert_allclose(x, everyone[0], 1e-10)

        if not self.adasum:
            pytest.skip("this communicator has no Adasum")
        on_ranks(check)


def _allocated(comm: Communicator, shape: tuple[int, ...], dtype: Dtype) -> Array:
    """Return this rank's values in memory from ``allocate``."""
    size = int(np.prod(shape))
    x = comm.allocate(size * dtype.itemsize).view(dtype)[:size].reshape(shape)
    x[...] = values(shape, dtype, comm.rank)
    return x


class AllocatedConformance(Suite):
    """Tests of ``allocate``, ``owns``, and ``allreduce`` on allocated memory."""

    def test_allocated_memory_is_zeroed_and_owned(self, on_ranks: OnRanks) -> None:
        def check(comm: Communicator) -> None:
            for nbytes in (0, 1, 4096, 100_001):
                memory = comm.allocate(nbytes)
                assert memory.dtype == np.uint8
                assert memory.shape == (nbytes,)
                assert not memory.any()
                assert memory.flags.writeable
            assert not comm.owns(np.zeros(8))

        on_ranks(check)

    @pytest.mark.parametrize("dtype", [d for d in ALL if d != BOOL], ids=str)
    def test_allreduce_allocated(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        def check(comm: Communicator) -> None:
            for shape in SHAPES:
                x = _allocated(comm, shape, dtype)
                comm.allreduce(x)
                np.testing.assert_array_equal(x, expected(Op.SUM, shape, dtype, comm.size))

        on_ranks(check)

    def test_allocated_around_thresholds(self, on_ranks: OnRanks) -> None:
        def check(comm: Communicator) -> None:
            small = around(self.thresholds[:2], FLOATS[0])
            for length in (*small, *around(self.thresholds[2:], FLOATS[0])[-1:]):
                x = _allocated(comm, (length,), FLOATS[0])
                for op in (Op.SUM, Op.MAX) if length in small else (Op.SUM,):
                    x[:] = values((length,), FLOATS[0], comm.rank)
                    comm.allreduce(x, op)
                    want = expected(op, (length,), FLOATS[0], comm.size)
                    np.testing.assert_array_equal(x, want)

        on_ranks(check)

    def test_allocated_parts(self, on_ranks: OnRanks) -> None:
        """Reduce some slices of an allocation, like buckets; the others must not change."""

        def check(comm: Communicator) -> None:
            bounds = [(0, 3), (3, 20_003), (20_003, 60_000), (70_000, 70_001)]
            x = _allocated(comm, (90_000,), FLOATS[0])
            want = x.copy()
            for lo, hi in reversed(bounds):
                comm.allreduce(x[lo:hi])
                want[lo:hi] = expected(Op.SUM, (90_000,), FLOATS[0], comm.size)[lo:hi]
            np.testing.assert_array_equal(x, want)

        on_ranks(check)

    def test_repeated_average_of_allocated_memory(self, on_ranks: OnRanks) -> None:
        """Allocated memory can be written, reduced and read repeatedly, as in a training loop."""

        def check(comm: Communicator) -> None:
            x = comm.allocate(400_000).view(np.float32)
            for step in range(5):
                x[:] = noise(len(x), FLOATS[0], comm.rank + step * comm.size)
                comm.allreduce(x, Op.AVERAGE)
                ranks = range(step * comm.size, (step + 1) * comm.size)
                mean = sum(noise(len(x), FLOATS[0], r).astype(np.float64) for r in ranks)
                np.testing.assert_allclose(x, np.asarray(mean) / comm.size, 1e-5, 1e-6)
                assert_same_everywhere(comm, x)

        on_ranks(check)

    def test_allocated_in_other_collectives(self, on_ranks: OnRanks) -> None:
        def check(comm: Communicator) -> None:
            x = _allocated(comm, (30, 2), FLOATS[1])
            gathered = comm.allgather(x)
            for rank, part in enumerate(gathered):
                np.testing.assert_array_equal(part, values((30, 2), FLOATS[1], rank))
            comm.broadcast(x, comm.size - 1)
            np.testing.assert_array_equal(x, values((30, 2), FLOATS[1], comm.size - 1))

        on_ranks(check)


#: Lengths of arrays of 16-bit floats.
LENGTHS = (1, 37, 9000)


def _spacing(dtype: Dtype, x: Array) -> Array:
    """Return the distance between adjacent values of ``dtype`` at ``x``."""
    digits = {"float16": 10, "bfloat16": 7}[dtype.name]
    exponent = np.floor(np.log2(np.maximum(np.abs(x), 2.0**-14)))
    return np.asarray(2.0 ** (exponent - digits))


class HalvesConformance(Suite):
    """Tests of ``allreduce`` and ``reduce_scatter`` on float16 and bfloat16."""

    @pytest.mark.parametrize("allocated", [False, True], ids=["ordinary", "allocated"])
    def test_average_does_not_overflow(self, on_ranks: OnRanks, allocated: bool) -> None:
        """The sum of two inputs overflows float16, but their average does not."""

        def check(comm: Communicator) -> None:
            for length in (*LENGTHS, *around(self.thresholds[:1], HALVES[0])):
                x = np.full(length, 60000, np.float16)
                if allocated:
                    memory = comm.allocate(x.nbytes).view(np.float16)
                    memory[:] = x
                    x = memory
                comm.allreduce(x, Op.AVERAGE)
                np.testing.assert_array_equal(x, np.float16(60000))

        on_ranks(check)

    @pytest.mark.parametrize("dtype", HALVES, ids=str)
    def test_sum_is_as_exact_as_declared(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        def check(comm: Communicator) -> None:
            roundings = comm.size if self.half_roundings is None else self.half_roundings
            for length in (*LENGTHS, *around(self.thresholds[:1], dtype)):
                everyone = [noise(length, dtype, r).astype(np.float64) for r in range(comm.size)]
                exact, largest = sum(everyone), sum(map(np.abs, everyone))
                x = comm.allreduce(noise(length, dtype, comm.rank))
                bound = (roundings / 2 + 0.01) * _spacing(dtype, np.asarray(largest))
                assert (np.abs(x.astype(np.float64) - exact) <= bound).all()
                assert_same_everywhere(comm, x)

        on_ranks(check)

    @pytest.mark.parametrize("dtype", HALVES, ids=str)
    def test_small_terms_are_not_lost(self, on_ranks: OnRanks, dtype: Dtype) -> None:
        """A 16-bit accumulator would drop the small terms, which are below half an ulp."""

        def check(comm: Communicator) -> None:
            small = 1 / 4096 if dtype.name == "float16" else 1 / 512
            x = np.full((9000,), 1.0 if comm.rank == 0 else small).astype(dtype)
            shard = comm.reduce_scatter(x)
            comm.allreduce(x)
            total = (1.0 + (comm.size - 1) * small) * np.ones(1)
            np.testing.assert_array_equal(x, total.astype(np.float32).astype(dtype)[0])
            np.testing.assert_array_equal(shard, x[: len(shard)])

        if self.half_roundings != 1:
            pytest.skip("sums of 16-bit floats are rounded more than once here, as declared")
        on_ranks(check)
