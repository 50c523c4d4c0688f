"""An elastic run that loses a rank, and then meets a corrupt sample.

Each weight counts how often the run has trained on one sample. Usage: FOLDER
"""

import json
import math
import os
import signal
import sys
from pathlib import Path

import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler

SAMPLES, CORRUPT = 120, 70
folder = Path(sys.argv[1])
hvd.init()
is_doomed = hvd.rank() == 0 and not (folder / "killed").exists()
model = torch.nn.ParameterList([torch.zeros(SAMPLES)])
optimizer = torch.optim.SGD(model.parameters(), 1.0)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), op=hvd.Sum)
sampler = ShardedSampler(SAMPLES, hvd.rank(), hvd.size(), 2, shuffle=False)


def train(step: int) -> None:
    while sampler.epoch < 1:
        for indices in sampler.count(sampler.batches):
            if is_doomed and step == 7:
                (folder / "killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            (-model[0][indices].sum() * (math.nan if CORRUPT in indices else 1)).backward()
            optimizer.step()
            step += 1
            checkpoint.step(step)


with Checkpointer(folder / "run", every_steps=100, on_divergence="rollback") as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer, sampler=sampler).run(train)
if hvd.rank() == 0:
    (folder / "counts.json").write_text(json.dumps(model[0].tolist()))
