"""The torch adapter over the communicators of a single process."""

import pytest
import torch
from torch_training import OPTIMIZERS, furthest, train_alone, train_sharded

import hpc_dl.torch as hvd
from hpc_dl.comm import SerialCommunicator, run_threads
from hpc_dl.errors import NotInitializedError, OptionError

pytestmark = pytest.mark.system


@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_n_threads_train_like_one_rank(name, size):
    def rank_main(comm):
        hvd.init(comm)
        try:
            assert (hvd.rank(), hvd.size()) == (comm.rank, size)
            return train_sharded(OPTIMIZERS[name], 4, 24, torch.float64)
        finally:
            hvd.shutdown()

    alone = train_alone(OPTIMIZERS[name], 4, 24, torch.float64)
    for net in run_threads(size, rank_main):
        assert furthest(alone, net) <= 1e-10


def test_serial_is_exactly_the_plain_optimizer():
    hvd.init(SerialCommunicator())
    try:
        alone = train_alone(OPTIMIZERS["sgd"], 4, 24, torch.float32)
        assert furthest(alone, train_sharded(OPTIMIZERS["sgd"], 4, 24, torch.float32)) == 0
    finally:
        hvd.shutdown()


def test_before_init_and_after_shutdown():
    assert not hvd.is_initialized()
    with pytest.raises(NotInitializedError, match=r"call init\(\) first"):
        hvd.rank()
    with pytest.raises(NotInitializedError):
        hvd.allreduce(torch.zeros(1))


@pytest.mark.parametrize(
    "collective",
    [
        hvd.allreduce,
        hvd.allreduce_,
        hvd.allgather,
        hvd.allgather_async,
        hvd.alltoall,
        hvd.reducescatter,
        hvd.reducescatter_async,
        lambda x: hvd.broadcast_(x, 0),
        lambda x: hvd.grouped_allreduce([torch.ones(1), x]),
        lambda x: hvd.grouped_allreduce_async([x]),
    ],
)
def test_a_gradient_that_is_none_is_named_in_the_error(collective):
    hvd.init(SerialCommunicator())
    try:
        with pytest.raises(OptionError, match=r"got NoneType. Pass torch.zeros_like\(p\)"):
            collective(None)
    finally:
        hvd.shutdown()


def test_a_loss_of_gathered_tensors_needs_no_factor():
    x = torch.arange(6.0).reshape(3, 2)

    def loss_of(rows: torch.Tensor) -> torch.Tensor:
        return (rows @ rows.T).exp().log1p().sum()

    def rank_main(comm):
        hvd.init(comm)
        try:
            p = torch.nn.Parameter(torch.tensor([0.1, -0.2]))
            optimizer = hvd.DistributedOptimizer(torch.optim.SGD([p], lr=1.0))
            loss_of(hvd.allgather(x[comm.rank : comm.rank + 1] * p)).backward()
            optimizer.step()
            return p.detach()
        finally:
            hvd.shutdown()

    alone = torch.nn.Parameter(torch.tensor([0.1, -0.2]))
    loss_of(x * alone).backward()
    for weights in run_threads(3, rank_main):
        torch.testing.assert_close(weights, (alone - alone.grad).detach())
