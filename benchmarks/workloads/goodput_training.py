"""The elastic training script of ``goodput.py``: a small transformer, with injected faults.

Every rank appends the times of each step to its own file. They come from ``time.time`` around the
calls, and from nothing that hpc_dl measures.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from hpc_dl.tracing import set_flops

VOCABULARY, CONTEXT, WIDTH, LAYERS, BATCH = 256, 64, 128, 2, 32


class Progressions(Dataset[torch.Tensor]):
    """Arithmetic progressions modulo the vocabulary, from which a model can learn."""

    def __len__(self) -> int:
        return 1 << 20

    def __getitem__(self, index: int) -> torch.Tensor:
        return (index + (1 + index // VOCABULARY % 7) * torch.arange(CONTEXT + 1)) % VOCABULARY


class Model(nn.Module):
    """A causal transformer."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, VOCABULARY)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, LAYERS)
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each next token."""
        logits = self.head(self.layers(self.embedding(tokens[:, :-1]), self.mask, is_causal=True))
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def main(folder: Path) -> None:
    """Train until the plan's end, and inject each of its faults once."""
    plan = json.loads((folder / "plan.json").read_text())
    record = open(folder / f"{os.getpid()}.times", "a", buffering=1)  # noqa: SIM115

    def write(**values: Any) -> None:
        record.write(json.dumps(values) + "\n")

    def is_due(fault: str) -> bool:
        at, rank = plan[fault]
        if time.time() < at or hvd.size() < 2 or hvd.rank() != rank or (folder / fault).exists():
            return False
        (folder / fault).touch()
        write(fault=fault, time=time.time())
        return True

    torch.set_num_threads(1)
    hvd.init()
    torch.manual_seed(plan["seed"])
    model, data = Model(), Progressions()
    set_flops(6 * sum(p.numel() for p in model.parameters()) * BATCH * CONTEXT)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-4)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    sampler = ShardedSampler(len(data), hvd.rank(), hvd.size(), BATCH, seed=plan["seed"])
    loader = DataLoader(data, batch_sampler=sampler.batches)

    def train(step: int) -> None:
        begin = time.time()
        for tokens in sampler.count(loader):
            loaded = time.time()
            if is_due("kill"):
                os.kill(os.getpid(), signal.SIGKILL)
            if is_due("hang"):
                time.sleep(1e6)
            optimizer.zero_grad()
            loss = model(tokens) * (float("nan") if is_due("nan") else 1.0)
            loss.backward()
            computed = time.time()
            optimizer.step()
            step += 1
            hvd.report(loss=loss, step=step)
            is_late = torch.tensor(float(time.time() > plan["end"]))
            is_last = step % 10 == 0 and hvd.allreduce(is_late).item() > 0
            stepped = time.time()
            try:
                checkpoint.step(step, loss=loss)
            finally:  # A rollback leaves the loop here.
                times = begin, loaded, computed, stepped, time.time()
                write(step=step, times=times)
            begin = times[-1]
            if is_last:
                return

    with Checkpointer(
        folder / "run" / "checkpoints", every_seconds=plan["save"], on_divergence="rollback"
    ) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, sampler=sampler)
        checkpoint.run(train)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
