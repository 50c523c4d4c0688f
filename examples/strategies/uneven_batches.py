"""Train locally on different numbers of batches per rank, and end with a single model.

hpc-dl launch -n 2 examples/strategies/uneven_batches.py
hpc-dl launch -n 2 examples/strategies/uneven_batches.py parameter_server:mode=async
"""

import sys

import torch

import hpc_dl.torch as hvd

hvd.init()
device = hvd.device()  # this rank's GPU, or the CPU
torch.manual_seed(0)
model = torch.nn.Linear(4, 1).to(device)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1),
    model.named_parameters(),
    strategy=sys.argv[1] if len(sys.argv) > 1 else "local_sgd:every=4",
)
torch.manual_seed(1 + hvd.rank())  # Each rank draws its own data.

# Rank r has 6 r + 10 batches. Its batch size, which differs by rank, is its weight in averages.
samples, batches = 8 * (hvd.rank() + 1), 6 * hvd.rank() + 10
optimizer.count_samples(samples)
for _ in range(batches):
    optimizer.zero_grad()
    x = torch.randn(samples, 4, device=device)
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()

# The first rank to arrive here serves the others until they have finished too.
optimizer.finish()
weights = [round(w, 6) for w in model.weight.flatten().tolist()]
traffic = optimizer.traffic()
print(f"rank {hvd.rank()}: {batches} batches, {traffic.bytes_sent} bytes, {weights}", flush=True)
