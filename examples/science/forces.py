"""Train a graph network on energies and forces, with batches that are dealt by size.

hpc-dl launch -n 2 examples/science/forces.py
hpc-dl checkpoint export --to potential.safetensors checkpoints
python examples/science/predict.py potential.safetensors
"""

import argparse
import os

import torch
from potential import Potential, clusters, collate, describe, error_sums, losses

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--clusters", type=int, default=512, help="the size of the training set")
sizing = parser.add_mutually_exclusive_group()
sizing.add_argument("--batch-size", type=int, default=32, help="clusters per step, on all ranks")
sizing.add_argument("--budget", type=int, help="edges per rank and step, such as 6000")
options = parser.parse_args()

hvd.init()
device = hvd.device()
train, held_out = clusters(options.clusters, seed=0), clusters(100, seed=1)

# Time and memory grow with the edges. Every rank knows the cost of every sample.
costs = [sample.edges.shape[1] for sample in train]
if options.budget is None:
    batching = {"batch_size": options.batch_size, "global_batch": True, "remainder": "drop"}
else:
    batching = {"budget": options.budget, "remainder": "uneven"}
loader = hvd.DataLoader(train, shuffle=True, seed=0, collate_fn=collate, costs=costs, **batching)
# Each held-out cluster goes to exactly one rank; DistributedSampler would repeat some.
validation = hvd.DataLoader(held_out, batch_size=8, collate_fn=collate, remainder="uneven")

torch.manual_seed(0)
model = Potential().to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)


@torch.no_grad()
def validate() -> str:
    """Add up errors and counts over all ranks before dividing, as one process would."""
    model.eval()
    sums = torch.zeros(4, dtype=torch.float64, device=device)
    for batch in validation:
        sums += error_sums(model, batch.to(device))
    model.train()
    return describe(hvd.allreduce(sums, op=hvd.Sum))


directory = f"{os.environ.get('HPC_DL_RUN_DIR', '.')}/checkpoints"
with Checkpointer(directory, may_change=["--epochs", "--budget"]) as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer, sampler=loader).restore()
    for epoch in loader.epochs(options.epochs):
        for batch in loader:
            optimizer.zero_grad()
            loss = losses(model, batch.to(device)).mean()
            # The ranks have different numbers of clusters; the weight makes each count equally.
            (loss * loader.sampler.weight).backward()
            optimizer.step()
            checkpoint.step()
        errors = validate()
        if hvd.rank() == 0:
            print(f"epoch {epoch + 1}: {errors}", flush=True)
    checkpoint.save()
