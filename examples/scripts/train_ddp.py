"""DistributedDataParallel, in a script for torchrun.

hpc-dl launch -n 2 examples/scripts/train_ddp.py
"""

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

device = torch.device("cpu")
if torch.accelerator.is_available():
    index = int(os.environ["LOCAL_RANK"]) % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    device = torch.device(torch.accelerator.current_accelerator().type, index)
dist.init_process_group(dist.get_default_backend_for_device(device))
rank, size = dist.get_rank(), dist.get_world_size()

torch.manual_seed(rank)
model = DistributedDataParallel(torch.nn.Linear(16, 1).to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * size)

hvd.init()
checkpoint = Checkpointer("checkpoints/ddp").track(model=model, optimizer=optimizer)
for step in range(checkpoint.restore() or 0, 200):
    x = torch.randn(32, 16, device=device)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(x), x.sum(dim=1, keepdim=True))
    loss.backward()
    optimizer.step()
    if step % 50 == 0:
        print(f"step {step}, rank {rank} of {size}: loss {loss.item():.4f}")
    checkpoint.step(step + 1)
checkpoint.save(200)
checkpoint.close()
dist.destroy_process_group()
