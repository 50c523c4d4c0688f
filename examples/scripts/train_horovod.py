"""A Horovod script for PyTorch, with hpc_dl's import and a Checkpointer.

hpc-dl launch -n 2 examples/scripts/train_horovod.py
"""

import torch

import hpc_dl.torch as hvd  # was: import horovod.torch as hvd
from hpc_dl.checkpoint import Checkpointer

hvd.init()
device = torch.device("cpu")
if torch.accelerator.is_available():
    index = hvd.local_rank() % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    device = torch.device(torch.accelerator.current_accelerator().type, index)
torch.manual_seed(hvd.rank())
model = torch.nn.Linear(16, 1).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * hvd.size())
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)

checkpoint = Checkpointer("checkpoints/horovod").track(model=model, optimizer=optimizer)
for step in range(checkpoint.restore() or 0, 200):
    x = torch.randn(32, 16, device=device)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(x), x.sum(dim=1, keepdim=True))
    loss.backward()
    optimizer.step()
    if step % 50 == 0:
        print(f"step {step}, rank {hvd.rank()} of {hvd.size()}: loss {loss.item():.4f}")
    checkpoint.step(step + 1)
checkpoint.save(200)
checkpoint.close()
