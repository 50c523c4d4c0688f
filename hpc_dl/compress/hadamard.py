"""The Hadamard transform of blocks, and compressed sensing with it for ``sketch``.

A block of 1024 values is multiplied by random signs and by a Hadamard matrix, and a random subset
of the rows is kept. This yields +-1 projections for ten additions per entry (Ailon and Chazelle,
"Approximate nearest neighbors and the fast Johnson-Lindenstrauss transform", STOC 2006). The
transform treats a block as a 32 x 32 matrix, processes columns and then rows, and leaves the result
transposed. It is therefore its own transpose, and 1024 times its own inverse.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import Floats
from hpc_dl.compress.random import hash_of, hashed
from hpc_dl.core.compiled import Kernel, called_by_loops

BLOCK = 1024
SIDE = 32
#: Bits of a magnitude that are compared to find the largest entries: the exponent and 8 more.
_BITS = 16
#: The maximum number of conjugate gradient steps for fitting the selected entries.
SOLVER_STEPS = 8
#: Squared residual, relative to the squared projections, that counts as zero.
TOLERANCE = 1e-12


def parities() -> Floats:
    """Return 1 for each number below 1024 with an even number of one bits, -1 for the others."""
    solution = np.ones(1, np.float32)
    while len(solution) < BLOCK:
        solution = np.concatenate((solution, -solution))
    return solution


@called_by_loops
def _transform(a: Any, b: Any) -> None:
    """Write the transform of ``a`` to ``b``; ``a`` is overwritten."""
    butterflies(a, b)
    for i in range(SIDE):
        for j in range(i):
            b[i * SIDE + j], b[j * SIDE + i] = b[j * SIDE + i], b[i * SIDE + j]


@called_by_loops
def butterflies(a: Any, b: Any) -> None:
    """Write the transform of ``a`` to ``b`` without transposing it; ``a`` is overwritten."""
    for _ in range(2):
        _two_stages(a, b)
        _two_stages(b, a)
    _two_stages(a, b)


@called_by_loops
def _two_stages(a: Any, b: Any) -> None:
    """Apply two stages in Pease's order, in which every stage is the same long, vectorized loop."""
    quarter = BLOCK // 4
    for j in range(quarter):
        even_sum = a[j] + a[j + 2 * quarter]
        even_difference = a[j] - a[j + 2 * quarter]
        odd_sum = a[j + quarter] + a[j + 3 * quarter]
        odd_difference = a[j + quarter] - a[j + 3 * quarter]
        b[4 * j] = even_sum + odd_sum
        b[4 * j + 1] = even_sum - odd_sum
        b[4 * j + 2] = even_difference + odd_difference
        b[4 * j + 3] = even_difference - odd_difference


def _encode(x: Any, key: int, rows: Any, out: Any) -> None:
    size, kept = len(x), len(rows)
    a, b = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    for number in range(len(out) // kept):
        start = number * BLOCK
        count = min(BLOCK, size - start)
        given = x[start : start + count]
        for j in range(count):
            a[j] = -given[j] if hash_of(key, start + j) & np.uint32(1) else given[j]
        a[count:] = 0
        _transform(a, b)
        measured = out[number * kept : number * kept + kept]
        for j in range(kept):
            measured[j] = b[rows[j]]


def transform(blocks: Floats) -> Floats:
    """Return the Hadamard transform of each row of 1024 values."""
    a = blocks.reshape(-1, SIDE, SIDE)
    for _ in range(2):
        half = SIDE // 2
        while half:
            pairs = a.reshape(len(a), -1, 2, half, SIDE)
            a = np.stack((pairs[:, :, 0] + pairs[:, :, 1], pairs[:, :, 0] - pairs[:, :, 1]), 2)
            half //= 2
        a = a.reshape(-1, SIDE, SIDE).swapaxes(1, 2)
    # The kernel transposes only once.
    return np.ascontiguousarray(a.swapaxes(1, 2)).reshape(-1, BLOCK)


def signs(key: int, blocks: int) -> Floats:
    """Return 1 or -1 for each entry of each block."""
    bits = hashed(key, np.arange(blocks * BLOCK, dtype=np.uint32)) & np.uint32(1)
    return np.asarray(1 - 2 * bits.astype(np.float32), np.float32).reshape(-1, BLOCK)


def _encode_reference(x: Floats, key: int, rows: NDArray[np.int64], out: Floats) -> None:
    blocks = len(out) // len(rows)
    padded = np.zeros((blocks, BLOCK), np.float32)
    padded.reshape(-1)[: len(x)] = x * signs(key, blocks).reshape(-1)[: len(x)]
    out[:] = transform(padded)[:, rows].reshape(-1)


#: (x, key, rows, out): project each block of ``x`` to as many numbers as there are rows.
encode = Kernel(_encode, _encode_reference)


def _recover(
    y: Any,
    key: int,
    rows: Any,
    fitted: int,
    keep: int,
    steps: int,
    parity: Any,
    out: Any,
    sums: Any,
) -> None:
    size, kept = len(out), len(rows)
    a, b = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    sign, z, best = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32), np.empty(BLOCK)
    magnitudes = np.empty(BLOCK, np.uint32)
    support = np.empty(keep, np.int64)
    columns, lines = np.empty((keep, kept)), np.empty((kept, keep))
    measured, residual, image = np.empty(kept), np.empty(kept), np.empty(kept)
    solution, slope, direction = np.empty(keep), np.empty(keep), np.empty(keep)
    share = np.float32(1) / np.float32(fitted)
    for number in range(len(y) // kept):
        start = number * BLOCK
        for j in range(BLOCK):
            odd = hash_of(key, start + j) & np.uint32(1)
            sign[j] = np.float32(1) - np.float32(2) * np.float32(odd)
        best[:] = 0
        smallest = 0.0
        for j in range(kept):
            measured[j] = y[number * kept + j]
            residual[j] = measured[j]
        for j in range(fitted):
            smallest += measured[j] * measured[j]
        done = TOLERANCE * smallest
        product = 0.0
        square = 0.0
        for _ in range(steps):
            # Transform the residual back.
            a[:] = 0
            for j in range(fitted):
                a[rows[j]] = np.float32(residual[j])
            _transform(a, b)
            # Find the largest entries by bisection, since counting is vectorized.
            for j in range(BLOCK):
                z[j] = np.float32(best[j]) + sign[j] * b[j] * share
            bits = z.view(np.uint32)
            for j in range(BLOCK):
                magnitudes[j] = bits[j] & np.uint32(0x7FFFFFFF)
            bound = np.uint32(0)
            for bit in range(_BITS):
                trial = bound | np.uint32(1) << np.uint32(30 - bit)
                above = np.uint32(0)
                for j in range(BLOCK):
                    above = np.uint32(above + np.uint32(magnitudes[j] >= trial))
                if above >= keep:
                    bound = trial
            bound = max(bound, np.uint32(1))  # Zeros are never selected.
            count = 0
            for j in range(BLOCK):
                if magnitudes[j] >= bound:
                    if count == keep:
                        break
                    support[count] = j
                    count += 1
            for t in range(count):
                place = support[t]
                transposed = place % SIDE * SIDE + place // SIDE
                for j in range(kept):
                    entry = np.float64(sign[place] * parity[rows[j] & transposed])
                    columns[t, j] = entry
                    lines[j, t] = entry
            # Least squares on these entries by conjugate gradients.
            solution[:] = 0
            slope[:] = 0
            for j in range(kept):
                residual[j] = measured[j]
            for j in range(fitted):
                for t in range(count):
                    slope[t] += lines[j, t] * residual[j]
            direction[:] = slope
            slope_square = 0.0
            for t in range(count):
                slope_square += slope[t] * slope[t]
            target = TOLERANCE * slope_square
            for _again in range(SOLVER_STEPS):
                if not slope_square > target:
                    break
                image[:] = 0
                for t in range(count):
                    column, weight = columns[t], direction[t]
                    for j in range(kept):
                        image[j] += weight * column[j]
                length = 0.0
                for j in range(fitted):
                    length += image[j] * image[j]
                step_size = slope_square / length
                for t in range(count):
                    solution[t] += step_size * direction[t]
                for j in range(kept):
                    residual[j] -= step_size * image[j]
                slope[:] = 0
                for j in range(fitted):
                    for t in range(count):
                        slope[t] += lines[j, t] * residual[j]
                before, slope_square = slope_square, 0.0
                for t in range(count):
                    slope_square += slope[t] * slope[t]
                for t in range(count):
                    direction[t] = slope[t] + slope_square / before * direction[t]
            norm = 0.0
            for j in range(fitted):
                norm += residual[j] * residual[j]
            if not norm < smallest:
                break
            smallest = norm
            best[:] = 0
            for t in range(count):
                best[support[t]] = solution[t]
            product = 0.0
            square = 0.0
            for j in range(fitted, kept):
                guess = measured[j] - residual[j]
                product += measured[j] * guess
                square += guess * guess
            if norm <= done:
                break
        for j in range(min(BLOCK, size - start)):
            out[start + j] = best[j]
        sums[0] += product
        sums[1] += square


def _recover_reference(
    y: Floats,
    key: int,
    rows: NDArray[np.int64],
    fitted: int,
    keep: int,
    steps: int,
    parity: Floats,
    out: Floats,
    sums: NDArray[np.float64],
) -> None:
    every = signs(key, len(y) // len(rows))
    for number, measured in enumerate(y.reshape(-1, len(rows)).astype(np.float64)):
        sign, best = every[number], np.zeros(BLOCK)
        residual, guess = measured.copy(), np.zeros_like(measured)
        smallest = float(residual[:fitted] @ residual[:fitted])
        done = TOLERANCE * smallest
        for _ in range(steps):
            back = np.zeros(BLOCK, np.float32)
            back[rows[:fitted]] = residual[:fitted]
            z = best.astype(np.float32) + sign * transform(back[None])[0] / np.float32(fitted)
            ranks = np.abs(z).view(np.uint32) >> np.uint32(31 - _BITS)
            bound = np.partition(ranks, BLOCK - keep)[BLOCK - keep]
            support = np.flatnonzero((ranks >= bound) & (z != 0))[:keep]
            transposed = support % SIDE * SIDE + support // SIDE
            matrix = (sign[support] * parity[rows[:, None] & transposed]).astype(np.float64)
            solution = _least_squares(matrix[:fitted], measured[:fitted])
            residual = measured - matrix @ solution
            norm = float(residual[:fitted] @ residual[:fitted])
            if not norm < smallest:
                break
            smallest, guess, best = norm, measured - residual, np.zeros(BLOCK)
            best[support] = solution
            if norm <= done:
                break
        stop = min(len(out), (number + 1) * BLOCK)
        out[number * BLOCK : stop] = best[: stop - number * BLOCK]
        check = guess[fitted:]
        sums += check @ measured[fitted:], check @ check


def _least_squares(matrix: NDArray[np.float64], y: NDArray[np.float64]) -> NDArray[np.float64]:
    """Solve by conjugate gradients, in as many steps as the kernel."""
    solution, residual = np.zeros(matrix.shape[1]), y.copy()
    slope = matrix.T @ residual
    direction, slope_square = slope, slope @ slope
    target = TOLERANCE * slope_square
    for _ in range(SOLVER_STEPS):
        if not slope_square > target:
            break
        image = matrix @ direction
        step_size = slope_square / (image @ image)
        solution, residual = solution + step_size * direction, residual - step_size * image
        slope = matrix.T @ residual
        before, slope_square = slope_square, slope @ slope
        direction = slope + slope_square / before * direction
    return solution


#: (y, key, rows, fitted, keep, steps, parity, out, sums): recover blocks of ``keep`` entries from
#: their projections ``y``. The first ``fitted`` projections of each block are fitted, and the
#: others are held out for validation: ``sums`` accumulates their products with the projections of
#: the recovered block, and the squares of the latter. The reference agrees up to rounding.
recover = Kernel(_recover, _recover_reference)
