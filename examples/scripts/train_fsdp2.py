"""FSDP2: each rank holds a shard of every layer.

hpc-dl launch -n 2 examples/scripts/train_fsdp2.py
"""

import os

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

device = "cpu"
if torch.accelerator.is_available():
    device = torch.accelerator.current_accelerator().type
    index = int(os.environ["LOCAL_RANK"]) % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
dist.init_process_group(dist.get_default_backend_for_device(device))
rank, size = dist.get_rank(), dist.get_world_size()

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
model.to(device)
mesh = init_device_mesh(device, (size,))
for layer in (*model, model):
    if any(True for _ in layer.parameters()):
        fully_shard(layer, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

hvd.init()
checkpoint = Checkpointer("checkpoints/fsdp2").track(model=model, optimizer=optimizer)
torch.manual_seed(rank)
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
