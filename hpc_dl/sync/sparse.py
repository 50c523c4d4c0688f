"""Reduce sparse gradients by all-gathering the rows that each rank has touched."""

from collections.abc import Sequence

import numpy as np

from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.protocol import Array
from hpc_dl.compress.rows import RowFormat, SparseRows, sum_rows
from hpc_dl.errors import UnsupportedError
from hpc_dl.sync.traffic import Traffic


def reduce_rows(
    comm: Communicator,
    rows: SparseRows,
    form: RowFormat,
    op: Op = Op.AVERAGE,
    keeps_repeats: bool = False,
) -> tuple[SparseRows, Traffic]:
    """Sum or average sparse rows across ranks, which may pass different rows. Collective.

    Args:
        keeps_repeats: Concatenate the rows, instead of summing those with the same index,
            unless they come from a lookup that the whole batch shares.

    Returns:
        The combined rows, bit-identical on all ranks, and this rank's traffic.
    """
    payload = form.encode(rows)
    parts = [form.decode(part) for part in comm.allgather(payload)]
    numbers, values = zip(*parts, strict=True)
    combine = SparseRows if keeps_repeats and not _is_shared_lookup(numbers) else sum_rows
    total = combine(np.concatenate(numbers), np.concatenate(values))
    combined = total.values / comm.size if op is Op.AVERAGE else total.values
    others = comm.size - 1
    traffic = Traffic(
        0, others * len(payload), 0.0, others * len(rows.numbers) * form.plain_row_bytes
    )
    return SparseRows(total.numbers, combined.astype(form.dtype, copy=False)), traffic


def _is_shared_lookup(numbers: Sequence[Array]) -> bool:
    """Return whether all ranks have looked up the same rows, each once.

    A position embedding does that for all samples together, so one process has each row once too.
    """
    first = numbers[0]
    return all(np.array_equal(x, first) for x in numbers) and len(np.unique(first)) == len(first)


def check_sparse_op(op: Op, name: str) -> None:
    """Raise ``UnsupportedError`` unless ``op`` is AVERAGE or SUM, which ignore absent rows."""
    if op not in (Op.AVERAGE, Op.SUM):
        raise UnsupportedError(
            f"sparse gradients ({name!r}) can be averaged or summed, not {op.value}; pass "
            "sparse_as_dense=True"
        )
