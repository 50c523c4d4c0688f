"""A slow rank gets less of each step, and what is learned stays the same."""

import time

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.data import ShardedSampler, permutation

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="system"),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]

#: Seconds for each sample, of which the last rank needs four times as many.
BATCH, STEPS, SECONDS = 16, 20, 5e-4


def model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Linear(4, 1).double()


def test_balance_gives_a_slow_rank_less_of_the_same_steps():
    hvd.init()
    whole, is_slow = BATCH * hvd.size(), hvd.rank() == hvd.size() - 1
    x = torch.randn(whole * STEPS, 4, generator=torch.Generator().manual_seed(1)).double()
    net, alone = model(), model()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(net.parameters(), 0.1), net.named_parameters()
    )
    sampler = ShardedSampler(len(x), hvd.rank(), hvd.size(), BATCH, balance="speed:smallest=2")
    loader = DataLoader(TensorDataset(x), batch_sampler=sampler.batches)
    while sampler.epoch == 0 or not all(
        # All ranks must leave together, also one whose own share has stayed as it was.
        hvd.allgather_object(hvd.size() == 1 or (sampler.own_batch_size < BATCH) == is_slow)
    ):
        assert sampler.epoch < 30, "the slow rank alone should have fewer samples by now"
        for (batch,) in sampler.count(loader):
            optimizer.zero_grad()
            time.sleep(len(batch) * SECONDS * (4 if is_slow else 1))
            optimizer.count_samples(len(batch))
            net(batch).square().mean().backward()
            optimizer.step()
    one = torch.optim.SGD(alone.parameters(), 0.1)
    for epoch in range(sampler.epoch):
        for numbers in np.split(permutation(len(x), 0, epoch), STEPS):
            one.zero_grad()
            alone(x[numbers]).square().mean().backward()
            one.step()
    torch.testing.assert_close(net.state_dict(), alone.state_dict(), rtol=0, atol=1e-12)
