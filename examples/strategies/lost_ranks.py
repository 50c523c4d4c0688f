"""Survive rank failures, and train on the samples that the failed ranks had left in the epoch.

    hpc-dl launch -n 3 --servers 2 examples/strategies/lost_ranks.py

Kill a rank or a server while it runs. It also runs without ``--servers``, but is then not
fault-tolerant.
"""

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.data import ShardedSampler, digits

EPOCHS, BATCH = 3, 32

hvd.init()
device = hvd.device()  # this rank's GPU, or the CPU
torch.manual_seed(0)
train = digits().train
images = torch.from_numpy(train.images).flatten(1)
data = TensorDataset(images, torch.from_numpy(train.labels))
sampler = ShardedSampler(len(data), hvd.rank(), hvd.size(), BATCH)
loader = DataLoader(data, BATCH, sampler=sampler)

model = torch.nn.Linear(images.shape[1], 10).to(device)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1),
    model.named_parameters(),
    strategy="parameter_server",  # With two or more servers, add ":replicas=1".
)
for epoch in range(EPOCHS):
    while sampler.epoch == epoch:
        for x, y in sampler.count(loader):
            optimizer.zero_grad()
            loss = cross_entropy(model(x.to(device)), y.to(device))
            loss.backward()
            optimizer.step()
        lost = optimizer.finish()
        if lost:  # The epoch continues with their remaining samples.
            sampler.reshard(hvd.rank(), hvd.size(), lost)
    if hvd.rank() == 0:
        print(f"epoch {epoch + 1}: loss {loss.item():.3f} on {hvd.size()} ranks")
