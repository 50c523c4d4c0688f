"""A hurried port with three typical mistakes, for the manual's rehearsal with findings."""

import torch
from torch.utils.data import TensorDataset, random_split

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

hvd.init()
torch.manual_seed(0)
inputs = torch.randn(1280, 64)
data, held_out = random_split(TensorDataset(inputs, (inputs.sum(dim=1) > 0).long()), [1024, 256])
loader = hvd.DataLoader(data, batch_size=32, shuffle=True)
validation = hvd.DataLoader(held_out, batch_size=32)

model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2))
hvd.broadcast_parameters(model.state_dict())
optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters(), lr=0.003))
torch.manual_seed(1 + hvd.rank())

best = 0.0  # Mistake: this is not tracked.
with Checkpointer("checkpoints") as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer, loader=loader).restore()
    for _ in loader.epochs(3):
        for x, y in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            checkpoint.step()
        correct = 0
        total = 0
        with torch.no_grad():
            for x, y in validation:  # Mistake: each rank counts only its own share.
                correct += (model(x).argmax(dim=1) == y).sum().item()
                total += len(y)
        if correct / total > best:
            best = correct / total
            torch.save(model.state_dict(), "best.pt")  # Mistake: every rank writes.
    checkpoint.save()
