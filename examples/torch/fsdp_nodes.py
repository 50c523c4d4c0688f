"""Train a small GPT with hybrid sharding (HSDP), so that parameters never cross the network.

It learns to write Python from the modules of the standard library, byte by byte, and resumes from
its newest checkpoint on any number of ranks and nodes.

    hpc-dl launch -n 2 examples/torch/fsdp_nodes.py
    hpc-dl launch -n 4 examples/torch/fsdp_nodes.py --node-size 2 --compression fp8
"""

import argparse
import pathlib
import string

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer


class Block(nn.Module):
    """A transformer block: causal self-attention and an MLP."""

    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(2))
        self.attend, self.project = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x):
        """Apply attention and the MLP, each with a residual connection."""
        rows, length, width = x.shape
        parts = self.attend(self.norms[0](x)).view(rows, length, 3, self.heads, -1)
        found = F.scaled_dot_product_attention(*parts.permute(2, 0, 3, 1, 4), is_causal=True)
        x = x + self.project(found.transpose(1, 2).reshape(rows, length, width))
        return x + self.down(F.gelu(self.up(self.norms[1](x))))


class GPT(nn.Module):
    """Predicts the next byte."""

    def __init__(self, width, depth, length):
        super().__init__()
        self.bytes, self.places = nn.Embedding(256, width), nn.Embedding(length, width)
        self.blocks = nn.ModuleList(Block(width, heads=4) for _ in range(depth))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, 256, bias=False)

    def forward(self, text):
        """Return the logits of the next byte at each position."""
        x = self.bytes(text) + self.places.weight[: text.shape[1]]
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


def main():
    """Parse the options and train."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint-dir", type=pathlib.Path, default="checkpoints/fsdp_nodes")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--depth", type=int, default=2)
    parser.add_argument("--length", type=int, default=64)
    parser.add_argument("--compression", default="none", help="gradient compression between nodes")
    parser.add_argument("--node-size", type=int, default=0, help="treat this many ranks as a node")
    args = parser.parse_args()

    hvd.init()
    device = hvd.device()  # this rank's GPU, or the CPU
    torch.manual_seed(0)
    files = sorted(pathlib.Path(string.__file__).parent.glob("*.py"))
    text = torch.from_numpy(np.frombuffer(b"".join(f.read_bytes() for f in files), np.uint8).copy())

    model = GPT(args.width, args.depth, args.length).to(device)
    mesh = hvd.node_mesh(node_size=args.node_size)
    state = hvd.shard_in_node(model, args.compression, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

    may_change = ["--steps", "--node-size"]
    with Checkpointer(args.checkpoint_dir, every_steps=50, may_change=may_change) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, reduction=state)
        for step in range(checkpoint.restore() or 0, args.steps):
            generator = torch.Generator().manual_seed(step * hvd.size() + hvd.rank())
            starts = torch.randint(len(text) - args.length, (16, 1), generator=generator)
            rows = text[starts + torch.arange(args.length + 1)].long().to(device)
            optimizer.zero_grad()
            scores = model(rows[:, :-1])
            loss = F.cross_entropy(scores.flatten(0, 1), rows[:, 1:].flatten())
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            if step % 50 == 0 or step == args.steps - 1:
                mean = hvd.allreduce(loss.detach(), name="loss").item()
                if hvd.rank() == 0:
                    print(f"step {step}, {mesh}: loss {mean:.3f}", flush=True)
            checkpoint.step(step + 1)
        checkpoint.save(args.steps)


if __name__ == "__main__":
    main()
