"""Aborting device collectives; test_elastic_devices.py runs them on an accelerator."""

import threading
from types import SimpleNamespace

import pytest

from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.torch import fault_tolerant as recoverable_collectives
from hpc_dl.comm.torch.fault_tolerant import RecoverableCollectives
from hpc_dl.errors import HpcDlError

pytestmark = pytest.mark.system


def test_a_call_that_blocks_the_host_is_left_behind() -> None:
    """NCCL blocks while it connects, and waits there for a rank that is stopped or cut off."""
    devices, ends = RecoverableCollectives(2, lambda error: error), threading.Event()

    def connect() -> None:
        devices.interrupt("a rank is lost")
        ends.wait(60)

    with pytest.raises(PeerFailedError, match="a rank is lost"):
        devices.connect(connect)
    devices.abandon()
    ends.set()


def test_a_group_that_connects_after_the_loss_is_aborted() -> None:
    devices, aborted = RecoverableCollectives(2, lambda error: error), threading.Event()

    def connect() -> SimpleNamespace:
        devices.interrupt("a rank is lost")
        has_left.wait(60)
        return SimpleNamespace(abort=aborted.set)

    has_left = threading.Event()
    with pytest.raises(PeerFailedError, match="a rank is lost"):
        devices.connect(connect)
    devices.abandon()
    has_left.set()
    assert aborted.wait(10)


@pytest.mark.parametrize("method", ["abort", "_abort"])
def test_a_gpu_that_cannot_be_freed_is_an_error(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with Intel's backend; the methods are those of different versions of torch."""
    monkeypatch.setattr(recoverable_collectives, "_ABORT_TIMEOUT", 0.1)
    ends = threading.Event()
    devices = RecoverableCollectives(2, lambda error: error)
    devices.connect(lambda: SimpleNamespace(**{method: ends.wait}))
    devices.interrupt("a rank is lost")
    with pytest.raises(PeerFailedError, match="a rank is lost"):
        devices.connect(object)
    with pytest.raises(HpcDlError, match=r"cannot abort its collectives.*--max-restarts"):
        devices.abandon()
    ends.set()
