"""Collectives in shared memory among ranks that met in a store; here the ranks are threads."""

import mmap
import os
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from hpc_dl.comm import Op
from hpc_dl.comm.shm.collectives import NodeCollectives
from hpc_dl.comm.shm.mapped_files import FILE_BYTES, BufferFile
from hpc_dl.comm.shm.memory import StoreGroup
from hpc_dl.errors import HpcDlError


class Store:
    """A store in this process."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        self._sums: defaultdict[str, int] = defaultdict(int)
        self._changed = threading.Condition()

    def set(self, key: str, value: str) -> None:
        with self._changed:
            self._values[key] = value
            self._changed.notify_all()

    def get(self, key: str) -> bytes:
        with self._changed:
            self._changed.wait_for(lambda: key in self._values)
            return self._values[key].encode()

    def add(self, key: str, amount: int) -> int:
        with self._changed:
            self._sums[key] += amount
            return self._sums[key]


def run[T](size: int, function: Callable[[NodeCollectives], T], timeout: float = 60) -> list[T]:
    store = Store()

    def rank_main(rank: int) -> T:
        return function(NodeCollectives(StoreGroup(store, "test", rank, size), timeout=timeout))

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(rank_main, range(size)))


@pytest.mark.parametrize("size", [1, 3])
def test_arrays_of_any_size_and_type(size: int) -> None:
    def check(comm: NodeCollectives) -> None:
        for count in (0, 5, 20_000, 300_001):
            for dtype in (np.float32, np.float16, np.int64):
                x = np.full(count, comm.rank + 1, dtype)
                comm.allreduce(x, Op.SUM, 2.0 if dtype != np.int64 else 1.0)
                total = size * (size + 1) // 2 * (2 if dtype != np.int64 else 1)
                assert (x == total).all()
                rows = np.zeros((size, count), dtype)
                comm.allgather(np.full(count, comm.rank, dtype), list(rows))
                assert (rows == np.arange(size)[:, None]).all()
                comm.reduce_scatter(list(rows), x, Op.MAX, 1.0)
                assert (x == comm.rank).all()
                comm.broadcast(x, size - 1)
                assert (x == size - 1).all()

    run(size, check)


@pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="this Python was built without it")
def test_arrays_in_files_are_reduced_where_they_lie() -> None:
    def check(comm: NodeCollectives) -> None:
        descriptor = os.memfd_create("test")
        os.ftruncate(descriptor, FILE_BYTES)
        x = np.frombuffer(mmap.mmap(descriptor, FILE_BYTES), np.float32)
        file = BufferFile(descriptor)
        for given in (file, file, None if comm.rank == 0 else file):  # not all ranks may have one
            x[:] = comm.rank + 1
            comm.allreduce(x, Op.SUM, 1.0, given)
            assert (x == 6).all()
        os.close(descriptor)

    run(3, check)


def test_a_rank_that_does_not_come_is_named() -> None:
    def check(comm: NodeCollectives) -> str:
        if comm.rank == 1:
            return ""
        with pytest.raises(HpcDlError) as raised:
            comm.allreduce(np.zeros(10, np.float32), Op.SUM, 1.0)
        with pytest.raises(HpcDlError, match="make a new one"):
            comm.allreduce(np.zeros(10, np.float32), Op.SUM, 1.0)
        return str(raised.value)

    assert "rank 1 of the 2 on this node" in run(2, check, timeout=0.1)[0]


def test_a_rank_that_has_ended_is_not_waited_for() -> None:
    def check(comm: NodeCollectives) -> None:
        x = np.ones(100_000, np.float32)
        comm.allreduce(x, Op.SUM, 1.0)
        assert (x == 3).all()
        if comm.rank == 1:
            comm.close()
        else:
            with pytest.raises(HpcDlError, match=r"rank 1 of the 3 on this node exited"):
                comm.allreduce(x, Op.SUM, 1.0)

    run(3, check)
