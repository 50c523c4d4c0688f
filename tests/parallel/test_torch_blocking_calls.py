"""A small blocking all-reduce runs in the calling thread, and behaves like one that is queued."""

import signal
import threading
import time

import pytest
import torch
from waiting import wait_until

import hpc_dl.torch as hvd
from hpc_dl.comm.stall import current_call
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.world import current

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(2, comm=("torch", "horovod", "mpi:node_size=1"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


@pytest.mark.parametrize(("length", "handoffs"), [(1024, 0), (1 << 16, 1)])
def test_only_a_large_tensor_goes_to_the_communication_thread(length, handoffs, monkeypatch):
    comm, submitted = current().comm, []
    submit = comm.submit
    monkeypatch.setattr(comm, "submit", lambda call: submitted.append(call) or submit(call))
    x = torch.ones(length, 2)
    hvd.allreduce_(x[:, 0], op=hvd.Sum)
    assert x.unique(dim=0).tolist() == [[hvd.size(), 1]]
    assert len(submitted) == handoffs


def test_it_does_not_overtake_an_asynchronous_call(tmp_path):
    started, x = hvd.broadcast_object(tmp_path / "started"), torch.ones(4)
    if hvd.rank() == 0:
        first = hvd.allreduce_async_(x, op=hvd.Sum)
        started.touch()
        hvd.allreduce_(x, op=hvd.Product)
        assert hvd.poll(first)
    else:  # These ranks use the other thread for each call.
        assert wait_until(started.exists, 60)
        hvd.allreduce_(x, op=hvd.Sum)
        hvd.synchronize(hvd.allreduce_async_(x, op=hvd.Product))
    assert x.tolist() == [hvd.size() ** hvd.size()] * 4


def test_mismatches_and_joined_ranks():
    with pytest.raises(MismatchError, match="65536"):
        hvd.allreduce_(torch.ones(1 << 16 if hvd.rank() else 1))
    if hvd.rank() == 0:
        assert hvd.allreduce_(torch.ones(1), op=hvd.Sum).item() == 1
    assert hvd.join() == 0


def test_a_signal_handler_runs_while_a_rank_is_late(tmp_path):
    handled, seen = hvd.broadcast_object(tmp_path / "handled"), []

    def handle(*_):
        seen.append(current_call())  # which a hang diagnosis reports
        with pytest.raises(UnsupportedError, match="signal handler"):
            hvd.allreduce_(torch.ones(1), name="stop")
        handled.touch()

    def send():
        assert wait_until(current_call, 60)
        time.sleep(0.05)  # Before the rank has begun to wait, the test would pass trivially.
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR2)

    previous = signal.signal(signal.SIGUSR2, handle)
    try:
        if hvd.rank() == 0:
            threading.Thread(target=send).start()
        else:
            assert wait_until(handled.exists, 60)
        assert hvd.allreduce_(torch.ones(1), name="loss", op=hvd.Sum).item() == hvd.size()
    finally:
        signal.signal(signal.SIGUSR2, previous)
    assert hvd.rank() or "allreduce 'loss'" in seen[0][1]
