"""The communicator of one process passes the suite."""

from collections.abc import Iterator

import numpy as np
import pytest

from hpc_dl.comm import Communicator, PointToPoint, SerialCommunicator
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.protocol import Array
from hpc_dl.testing.conformance import CommunicatorConformance
from hpc_dl.world import Group


class TestSerial(CommunicatorConformance):
    @pytest.fixture
    def comm(self) -> Iterator[Communicator]:
        comm = SerialCommunicator()
        yield comm
        comm.close()


def test_has_no_messages() -> None:
    """Strategies check for messages by this type."""
    assert not isinstance(SerialCommunicator(), PointToPoint)


def test_scale_of_a_half_is_not_rounded_to_a_half() -> None:
    """1e-5 as a float16 is off by 2 %."""
    x = SerialCommunicator().allreduce(np.full(3, 1000, np.float16), scale=1e-5)
    np.testing.assert_array_equal(x, np.float16(0.01))


class FirstRelease(BaseCommunicator):
    """Written when ``allgather_into_array`` was called ``exchange``."""

    name = "first"
    _allreduce = SerialCommunicator._allreduce
    _allgather = SerialCommunicator._allgather
    _broadcast = SerialCommunicator._broadcast
    _alltoall = SerialCommunicator._alltoall
    _barrier = SerialCommunicator._barrier

    def _exchange(self, row: Array) -> Array:
        return row.reshape(1, -1)

    def split(self, color: int | None, key: int = 0) -> "FirstRelease | None":
        return FirstRelease(0, 1)


class Counting(SerialCommunicator):
    """Overrides the method by its old name."""

    calls = 0

    def _exchange(self, row: Array) -> Array:
        self.calls += 1
        return super()._exchange(row)


class Wrapped:
    """Has the methods of the protocol as the first release had them, and no base class."""

    def __init__(self) -> None:
        self._comm = SerialCommunicator()

    def exchange(self, row: Array) -> Array:
        return self._comm.allgather_into_array(row)


def test_exchange_still_works_as_the_name_of_allgather_into_array() -> None:
    row = np.arange(3)
    counting = Counting()
    for comm in (FirstRelease(0, 1), counting, SerialCommunicator()):
        assert comm.allgather_into_array(row).tolist() == [[0, 1, 2]]
        assert comm.allgather_into_array(row).tolist() == [[0, 1, 2]]
        assert comm._exchange(row).tolist() == [[0, 1, 2]]
    assert counting.calls == 3
    wrapped = Group(Wrapped()).comm
    assert wrapped.allgather_into_array(row).tolist() == [[0, 1, 2]]
