"""The job of the manual's outputs: handwritten digits, with one rank that reads slowly."""

import time

import torch
from sklearn.datasets import load_digits

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

EPOCHS = 30


def read(samples):
    # The pause stands in for a file system, which is slower for the last rank.
    time.sleep(0.1 if hvd.rank() == 3 else 0.005)
    return torch.utils.data.default_collate(samples)


hvd.init()
images, labels = load_digits(return_X_y=True)
data = torch.utils.data.TensorDataset(torch.tensor(images).float() / 16, torch.tensor(labels))
loader = hvd.DataLoader(data, batch_size=16, shuffle=True, collate_fn=read)

torch.manual_seed(hvd.rank())
model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
hvd.broadcast_parameters(model.state_dict())
optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters(), lr=0.0005))

with Checkpointer("checkpoints") as checkpoint:
    step = checkpoint.track(model=model, optimizer=optimizer, loader=loader).restore() or 0
    for _ in loader.epochs(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(x), y)
            time.sleep(0.15)  # The pause stands in for a larger model.
            loss.backward()
            optimizer.step()
            step += 1
            hvd.report(loss=loss, step=step, of=EPOCHS * len(loader))
            checkpoint.step()
    checkpoint.save()
