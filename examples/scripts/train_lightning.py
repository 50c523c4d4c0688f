"""A LightningModule and a Trainer.

hpc-dl launch -n 2 examples/scripts/train_lightning.py --devices 2
"""

import argparse

import lightning as L  # noqa: N812
import torch
from torch.utils.data import DataLoader, TensorDataset

from hpc_dl.lightning import CheckpointCallback


class Regression(L.LightningModule):
    """One layer that learns to sum its inputs."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(16, 1)

    def training_step(self, batch, batch_idx):
        """Return the loss of a batch."""
        (x,) = batch
        loss = torch.nn.functional.mse_loss(self.layer(x), x.sum(dim=1, keepdim=True))
        if self.global_step % 50 == 0:
            place = f"rank {self.global_rank} of {self.trainer.world_size}"
            print(f"step {self.global_step}, {place}: loss {loss.item():.4f}")
        return loss

    def configure_optimizers(self):
        """Return the optimizer."""
        return torch.optim.SGD(self.parameters(), lr=0.01)


parser = argparse.ArgumentParser()
parser.add_argument("--devices", type=int, default=1, help="ranks on each node")
parser.add_argument("--num-nodes", type=int, default=1)
options = parser.parse_args()

L.seed_everything(0)
data = DataLoader(TensorDataset(torch.randn(1280, 16)), batch_size=32)
trainer = L.Trainer(
    devices=options.devices,
    num_nodes=options.num_nodes,
    max_epochs=10,
    callbacks=[
        CheckpointCallback("checkpoints/lightning", may_change=["--devices", "--num-nodes"])
    ],
    enable_checkpointing=False,
    enable_progress_bar=False,
    logger=False,
)
trainer.fit(Regression(), data)
