"""One rank of ``test_real_ranks``: start, restore, train and save, and write down the counts."""

import json
import sys
import threading
from pathlib import Path
from unittest import mock

import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.torch import communicator, store
from hpc_dl.comm.torch.tree import Tree
from hpc_dl.sync.step_monitor import StepMonitor
from scale.harness import CountingStore, measured

STEPS, BATCH = 4, 96


def new_model():
    """Return a model whose gradients are small enough for the tree; NCCL would carry them."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def train_step(model, optimizer, step, rank=0, size=1):
    x = torch.randn(BATCH, 32, generator=torch.Generator().manual_seed(step))[rank::size]
    optimizer.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()
    optimizer.step()


def main(directory):
    # The code paths of a large job, and no monitor, which runs by the clock.
    store.MAX_RANKS_OF_LOCAL_STORE = 16
    StepMonitor.end_step = lambda self: None
    stores, gather = [], communicator.gather

    def counted_gather(job, label, text):
        stores.append(CountingStore(job.store))
        return gather(job._replace(store=stores[-1]), label, text)

    with mock.patch.object(communicator, "gather", counted_gather), measured() as start:
        hvd.init("torch")
    counts = {
        "nodes": hvd.cross_size(),
        "store_operations": sum(each.operations.total() for each in stores),
        "sockets_at_start": start.sockets,
        "threads_at_start": start.threads,
    }
    model, optimizer = new_model()
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    with measured() as job:
        checkpointer = Checkpointer(directory / "checkpoints", every_steps=STEPS)
        checkpointer.track(model=model, optimizer=optimizer)
        with measured(directory / "checkpoints" / "step-") as restore:
            first = checkpointer.restore() or 0
        for step in range(first, first + STEPS):
            with mock.patch.object(
                Tree, "allreduce", autospec=True, side_effect=Tree.allreduce
            ) as calls:
                train_step(model, optimizer, step, hvd.rank(), hvd.size())
        checkpointer.save(first + STEPS)
        checkpointer.wait()
    counts |= {
        "first_step": first,
        "allreduce_bytes": [call.args[1].nbytes for call in calls.call_args_list],
        "opens": restore.files["open"],
        "sockets": start.sockets + job.sockets,
        "threads": threading.active_count() - 1,
        "weights": torch.nn.utils.parameters_to_vector(model.parameters()).tolist(),
    }
    (directory / f"{hvd.size()}-{hvd.rank()}.json").write_text(json.dumps(counts))
    checkpointer.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
