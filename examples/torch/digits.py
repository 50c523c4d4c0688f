"""Classify handwritten digits, with validation, early stopping, a log and the best model.

The commented lines are what differs from one process. The run resumes where it has stopped, also
on another number of ranks:

    hpc-dl launch -n 2 examples/torch/digits.py
"""

import argparse
import json
import os
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset, random_split

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, load

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=8)
parser.add_argument("--output", type=Path, default=os.environ.get("HPC_DL_RUN_DIR", "runs/torch"))
args = parser.parse_args()

hvd.init()  # connect the ranks, and select this rank's GPU
device = hvd.device()
args.output.mkdir(parents=True, exist_ok=True)

torch.manual_seed(0)  # one seed for the split
digits = load_digits()
data = TensorDataset(torch.tensor(digits.data / 16).float(), torch.tensor(digits.target))
train_data, validation_data, test_data = random_split(data, [1152, 285, 360])
# The ranks divide each batch of 64.
loader = hvd.DataLoader(train_data, 64, shuffle=True, global_batch=True)

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.2), nn.Linear(128, 10)).to(device)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
optimizer = hvd.DistributedOptimizer(optimizer)  # average the gradients
hvd.broadcast_parameters(model.state_dict())  # start from the same weights
torch.manual_seed(1 + hvd.rank())  # and draw other dropout masks than the other ranks


def is_correct(batch):
    x, y = batch
    return model(x.to(device)).argmax(dim=1) == y.to(device)


def accuracy_on(dataset):
    """Return the accuracy on a whole dataset. The ranks divide it, so all must call this."""
    model.eval()
    correct = hvd.predict(is_correct, dataset, batch_size=64)
    model.train()
    return correct.float().mean().item()


progress = {"best": 0.0, "waited": 0, "history": []}  # everything that outlives an epoch
with Checkpointer(args.output / "checkpoints") as checkpoint:  # save and resume
    checkpoint.track(model=model, optimizer=optimizer, loader=loader, progress=progress).restore()
    for epoch in loader.epochs(args.epochs):  # the epochs that remain
        if progress["waited"] >= 3:  # tested first, so that a stopped run stays stopped
            break
        for x, y in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
            (loss * loader.sampler.weight).backward()  # the ranks' shares may differ in size
            optimizer.step()
            checkpoint.step()
        accuracy = accuracy_on(validation_data)
        progress["history"].append(accuracy)
        progress["waited"] += 1
        if accuracy > progress["best"]:
            progress.update(best=accuracy, waited=0)
            checkpoint.save(name="best")
        if hvd.rank() == 0:  # only one rank writes
            print(f"epoch {epoch + 1}: validation accuracy {accuracy:.4f}")
            (args.output / "history.json").write_text(json.dumps(progress["history"]))

load(args.output / "checkpoints", name="best", model=model)
accuracy = accuracy_on(test_data)
if hvd.rank() == 0:
    print(f"test accuracy {accuracy:.4f}")
