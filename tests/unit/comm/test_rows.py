"""Rows that fit into the slots of the exchange of counts arrive with it."""

import numpy as np
import pytest

from hpc_dl.comm.small_collectives import SLOT_BYTES, Rows, allgather_slots, alltoall_slots
from hpc_dl.testing import run_threads

SIZE = 3


def rows_from(rank, count, shape, dtype):
    return np.random.default_rng([rank, count]).integers(1, 99, (count, *shape)).astype(dtype)


@pytest.mark.parametrize(
    ("shape", "dtype"), [((), "u1"), ((3,), "f2"), ((2, 2), "c8"), ((0,), "f4"), ((300,), "f4")]
)
def test_all_ranks_get_the_rows_or_none_does(shape, dtype):
    width = rows_from(0, 1, shape, dtype).nbytes
    most = SLOT_BYTES // max(width, 1)
    cases = [[0, 0, 0], [1, 1, 1], [0, 2, 1], [most] * 3, [1, most, 0], [0, 0, most + 1]]

    def check(comm):
        def alltoall(table):
            return np.stack(comm.alltoall(list(table)))

        for counts in cases:
            fits = max(counts) * width <= SLOT_BYTES
            parts = [rows_from(rank, count, shape, dtype) for rank, count in enumerate(counts)]
            got, gathered = allgather_slots(parts[comm.rank], SIZE, comm.allgather_into_array)
            assert got.tolist() == counts
            # Only rank 1 sends these parts, so the others cannot tell from their own rows.
            sent = parts if comm.rank == 1 else [part[:0] for part in parts]
            got, load, received = alltoall_slots(Rows.of_parts(sent), 7 + comm.rank, alltoall)
            assert got.tolist() == [0, counts[comm.rank], 0]
            if fits:
                np.testing.assert_array_equal(gathered, np.concatenate(parts), strict=True)
                np.testing.assert_array_equal(received, parts[comm.rank], strict=True)
                assert gathered.flags.owndata
            else:
                assert (gathered, received, load) == (None, None, 8)

    run_threads(SIZE, check)
