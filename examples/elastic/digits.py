"""Elastic training with Horovod's API: survive rank failures, and admit new ranks.

    hpc-dl launch -n 2 --elastic 1:2 examples/elastic/digits.py

Kill a rank while it runs, and the launcher starts a replacement. If all ranks fail, the same
command resumes from the last checkpoint, in the directory ``digits-run`` or the one that is given
as an argument.
"""

import sys

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import digits

EPOCHS, BATCH, RATE = 10, 32, 0.1

hvd.init()
device = hvd.device()  # this rank's GPU, or the CPU
torch.manual_seed(0)
train, test = digits()
images, labels = torch.from_numpy(train.images).flatten(1), torch.from_numpy(train.labels)
sampler = hvd.elastic.ElasticSampler(images)
loader = DataLoader(TensorDataset(images, labels), BATCH, sampler=sampler)

model = torch.nn.Linear(images.shape[1], 10).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=RATE * hvd.size())
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())


@hvd.elastic.run
def train_epochs(state):
    """Train; when the ranks change, this restarts from the last committed state."""
    while sampler.epoch < EPOCHS:
        for batch, (x, y) in enumerate(loader):
            optimizer.zero_grad()
            cross_entropy(model(x.to(device)), y.to(device)).backward()
            optimizer.step()
            sampler.record_batch(batch, BATCH)
            state.step += 1
            state.commit()
            checkpoint.step(state.step)
        sampler.set_epoch(sampler.epoch + 1)
        if hvd.rank() == 0:
            print(f"epoch {sampler.epoch} ends with world size {hvd.size()}", flush=True)


def follow_size():
    """Scale the learning rate with the number of ranks."""
    for group in optimizer.param_groups:
        group["lr"] = RATE * hvd.size()


state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, step=0)
state.register_reset_callbacks([follow_size])
checkpoint = Checkpointer(sys.argv[1] if len(sys.argv) > 1 else "digits-run")
checkpoint.track(model=model, optimizer=optimizer, sampler=sampler, state=state)
checkpoint.restore()
follow_size()  # The checkpoint has the rate for the ranks that saved it.
train_epochs(state)
checkpoint.save(state.step)
checkpoint.close()
if hvd.rank() == 0:
    predicted = model(torch.from_numpy(test.images).flatten(1).to(device)).argmax(1)
    correct = predicted.cpu() == torch.from_numpy(test.labels)
    print(f"accuracy {correct.float().mean():.3f}")
