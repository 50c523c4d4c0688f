"""Synchronous saves and restores of a model with AdamW, beside ``torch.save`` and torch's DCP.

Every save is durable, and removes the previous one. A restore includes opening the `Checkpointer`,
and finds the files in the page cache. Only hpc_dl verifies checksums and scans for NaN.
"""

import itertools
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import hpc_dl.torch as hvd
from call_rows import OURS, Row, Variants
from hpc_dl.checkpoint import Checkpointer


class Training:
    """Blocks of linear layers, each of which has eight tensors with its optimizer state."""

    def __init__(self, blocks: int, layers: int, width: int):
        torch.manual_seed(0)
        # In one flat list, torch's load_state_dict would take quadratic time, and hide the rest.
        self.model = torch.nn.Sequential(
            *(
                torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
                for _ in range(blocks)
            )
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        for p in self.model.parameters():
            moments = {"exp_avg": p.detach() / 2, "exp_avg_sq": p.detach() ** 2}
            self.optimizer.state[p] = {"step": torch.tensor(1.0), **moments}
        self._steps = itertools.count(1)

    def state(self) -> dict:
        """Return the state as a script passes it to torch."""
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def open(self) -> Checkpointer:
        """Return a checkpointer that tracks the state."""
        checkpoint = Checkpointer("files/ours", keep=1, async_save=False)
        return checkpoint.track(model=self.model, optimizer=self.optimizer)

    def save(self, checkpoint: Checkpointer) -> None:
        """Save the next step."""
        checkpoint.save(next(self._steps))

    def restore(self) -> None:
        """Resume as a new start does."""
        with self.open() as checkpoint:
            checkpoint.restore()

    def torch_save(self) -> None:
        """Replace the file of rank 0."""
        if hvd.rank() == 0:
            with open("files/new.pt", "wb") as file:
                torch.save(self.state(), file)
                file.flush()
                os.fsync(file.fileno())
            os.rename("files/new.pt", "files/state.pt")

    def torch_load(self) -> None:
        """Load the file on every rank. The optimizer's state stays mapped, and is not read yet."""
        state = torch.load("files/state.pt", mmap=True)
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])

    def dcp_save(self) -> None:
        """Replace DCP's checkpoint."""
        dcp.save(self.state(), checkpoint_id="files/new")
        if hvd.rank() == 0:
            shutil.rmtree("files/dcp", ignore_errors=True)
            os.rename("files/new", "files/dcp")

    def dcp_load(self) -> None:
        """Load DCP's checkpoint in place."""
        dcp.load(self.state(), checkpoint_id="files/dcp")


@contextmanager
def variants(sizes: tuple[int, int, int], with_dcp: bool, restores: bool) -> Iterator[Variants]:
    """Yield the ways to save or to restore a state, and remove the files afterwards."""
    training = Training(*sizes)
    save = training.dcp_save if with_dcp else training.torch_save
    with training.open() as checkpoint:
        checkpoint.restore()
        if restores:
            training.save(checkpoint)
            save()
        else:
            yield {
                OURS: partial(training.save, checkpoint),
                "DCP" if with_dcp else "torch.save": save,
            }
    if restores:
        peer = {"DCP": training.dcp_load} if with_dcp else {"torch.load": training.torch_load}
        yield {OURS: training.restore, **peer}
    hvd.barrier()
    if hvd.rank() == 0:
        shutil.rmtree("files")
    hvd.barrier()


def rows() -> Iterator[Row]:
    """Yield the rows of this area."""
    torch.set_num_threads(1)
    hvd.init()
    store = dist.FileStore(str(Path("store").absolute()), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    for name, sizes, with_dcp, goals in (
        ("400 small tensors", (5, 10, 64), False, (None, None)),
        ("16,000 small tensors", (40, 50, 64), False, (1.0, 1.0)),
        ("800 MB", (4, 4, 2048), True, (0.7, 1.2)),
    ):
        yield Row(f"saving {name}", partial(variants, sizes, with_dcp, False), goals[0], calls=1)
        yield Row(f"restoring {name}", partial(variants, sizes, with_dcp, True), goals[1], calls=1)
    dist.destroy_process_group()
