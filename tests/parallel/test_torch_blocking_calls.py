"""Blocking all-reduces keep their order among asynchronous calls and signal handlers."""

import signal
import threading
import time
from contextlib import contextmanager, suppress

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


def test_a_blocking_call_does_not_overtake_an_asynchronous_call(tmp_path):
    started, x = hvd.broadcast_object(tmp_path / "started"), torch.ones(4)
    if hvd.rank() == 0:
        first = hvd.allreduce_async_(x, op=hvd.Sum)
        started.touch()
        hvd.allreduce_(x, op=hvd.Product)
        assert hvd.poll(first)
    else:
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


@contextmanager
def signal_while_rank_0_waits(handler, tmp_path):
    """Run ``handler`` within rank 0's next collective, which the other ranks enter only then."""
    handled = hvd.broadcast_object(tmp_path / "handled")

    def handle(*_):
        call = current_call()  # which a hang diagnosis reports
        handled.touch()
        assert "allreduce 'loss'" in call[1]
        handler()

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
        yield
    finally:
        signal.signal(signal.SIGUSR2, previous)


def test_a_handlers_collective_follows_an_allreduce_in_place(tmp_path):
    loss, votes = torch.ones(1), torch.full((1,), 10.0)

    def vote():
        hvd.allreduce_(votes, name="stop", op=hvd.Sum)

    with signal_while_rank_0_waits(vote, tmp_path):
        hvd.allreduce_(loss, name="loss", op=hvd.Sum)
    if hvd.rank():
        vote()
    assert (loss.item(), votes.item()) == (hvd.size(), 10 * hvd.size())


def test_an_interrupted_allreduce_in_place_completes(tmp_path):
    def interrupt():
        raise KeyboardInterrupt

    loss = torch.ones(1)
    with signal_while_rank_0_waits(interrupt, tmp_path), suppress(KeyboardInterrupt):
        hvd.allreduce_(loss, name="loss", op=hvd.Sum)
    hvd.barrier()
    assert loss.item() == hvd.size()


def test_a_handler_cannot_nest_a_collective_in_one_of_its_own_thread(tmp_path):
    if current().comm.name != "mpi":
        pytest.skip("Other libraries may wait in C, where no handler runs.")

    def vote():
        with pytest.raises(UnsupportedError, match="signal handler"):
            hvd.allreduce_(torch.ones(1), name="stop")

    with signal_while_rank_0_waits(vote, tmp_path):
        assert hvd.allreduce(torch.ones(1), name="loss", op=hvd.Sum).item() == hvd.size()
