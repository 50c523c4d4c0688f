"""Accelerate, in a script for `accelerate launch`.

hpc-dl launch -n 2 examples/scripts/train_accelerate.py
"""

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

# With this sampler, a resumed epoch keeps its order.
accelerator = Accelerator(dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True))
torch.manual_seed(0)
model = torch.nn.Linear(16, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = DataLoader(TensorDataset(torch.randn(1280, 16)), batch_size=32, shuffle=True)
model, optimizer, data = accelerator.prepare(model, optimizer, data)

hvd.init()  # for the Checkpointer, which resumes
checkpoint = Checkpointer("checkpoints/accelerate").track(model=model, optimizer=optimizer)
step = checkpoint.restore() or 0
for epoch in range(step // len(data), 10):
    data.set_epoch(epoch)
    for (x,) in accelerator.skip_first_batches(data, step % len(data)):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), x.sum(dim=1, keepdim=True))
        accelerator.backward(loss)
        optimizer.step()
        if step % 50 == 0:
            place = f"rank {accelerator.process_index} of {accelerator.num_processes}"
            print(f"step {step}, {place}: loss {loss.item():.4f}")
        step += 1
        checkpoint.step(step)
checkpoint.save(step)
checkpoint.close()
accelerator.end_training()
