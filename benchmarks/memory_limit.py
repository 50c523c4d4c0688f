"""Train a model that exceeds one process's memory limit on four ranks with that same limit.

    python benchmarks/memory_limit.py [--limit 1000] [--steps 4] [--markdown FILE]

The limit is ``RLIMIT_DATA`` (`ulimit -d`). It excludes shared memory, so the table also shows the
peak resident set size, which includes it.

The model is a GPT with 86 million parameters. With gradients and AdamW's moments it needs 1370 MB.
"""

import json
import re
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import click
import torch
from ddp import run_ranks
from printing import Results, markdown, show
from torch.nn.functional import cross_entropy

import hpc_dl.torch as hvd
from hpc_dl.jobs.models.gpt_torch import GPT, Sizes

SIZES = Sizes(vocabulary=256, context=16, layers=12, width=768, heads=12, tied=False)
BATCH, RANKS = 4, 4
ALONE, PIPELINE = "one process", "pipeline"
MB = 1 << 20
TEXT = b"She sells sea shells by the sea shore. " * 10


def batch(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return text windows, and the next character for each position."""
    text = torch.tensor(list(TEXT))
    places = torch.randint(
        len(text) - SIZES.context, (BATCH, 1), generator=torch.Generator().manual_seed(step)
    )
    pieces = text[places + torch.arange(SIZES.context + 1)]
    return pieces[:, :-1], pieces[:, 1:]


def loss_fn(logits: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the mean loss over all characters."""
    return cross_entropy(logits.flatten(0, 1), target.flatten())


def make_model() -> GPT:
    """Return the initial model of all peers."""
    torch.manual_seed(0)
    return GPT(SIZES)


def adam(model: torch.nn.Module) -> torch.optim.Optimizer:
    """Return an optimizer that needs no more memory than its state."""
    return torch.optim.AdamW(model.parameters(), lr=3e-4, foreach=False)


def learner(how: str) -> Callable[[torch.Tensor, torch.Tensor], torch.Tensor]:
    """Return a function that trains on a batch and returns the loss."""
    if how == PIPELINE:
        mesh = hvd.mesh(pipeline=hvd.size())
        stage = hvd.pipeline(make_model, microbatches=BATCH, example_inputs=batch(0)[0], mesh=mesh)
        own = adam(stage.module)

        def train(x: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
            own.zero_grad()
            loss = stage.step(x, target, loss_fn)
            own.step()
            return loss

        return train

    model = make_model()
    optimizer = adam(model)

    def learn(x: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        optimizer.zero_grad()
        loss = loss_fn(model(x), target)
        loss.backward()
        optimizer.step()
        return loss.detach()

    return learn


def rank_main(how: str, limit: int, steps: int, out: Path) -> None:
    """Train on this rank; rank 0 writes the losses and the peak resident set size per rank."""
    if limit:
        resource.setrlimit(resource.RLIMIT_DATA, (limit * MB, limit * MB))
    hvd.init()
    learn = learner(how)
    losses = [float(learn(*batch(step))) for step in range(steps)]
    peak = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
    assert peak is not None
    sizes = hvd.allgather_object(int(peak[1]) >> 10)
    if hvd.rank() == 0:
        out.write_text(json.dumps({"losses": losses, "peak": max(sizes)}))


def run_alone(limit: int, steps: int) -> list[str]:
    """Return the table row of a single process, which may run out of memory."""
    words = [f"--how={ALONE}", f"--limit={limit}", f"--steps={steps}", "--out=/dev/stdout"]
    command = [sys.executable, __file__, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == 0:
        return row_of(ALONE, limit, json.loads(done.stdout))
    if "allocate memory" not in done.stderr:
        sys.exit(done.stderr)
    return [ALONE, str(limit), "", "ends: cannot allocate memory"]


def row_of(name: str, limit: int, found: dict) -> list[str]:
    """Return a row of the table."""
    first, last = found["losses"][0], found["losses"][-1]
    return [name, str(limit or "none"), str(found["peak"]), f"{first:.4f} to {last:.4f}"]


@click.command()
@click.option(
    "--limit", default=1000, show_default=True, help="The memory limit per process, in MB."
)
@click.option("--steps", default=4, show_default=True)
@click.option("--markdown", "document", type=Path, help="Write the table to this file.")
@click.option("--how", hidden=True)
@click.option("--out", type=Path, hidden=True)
def main(limit: int, steps: int, document: Path | None, how: str | None, out: Path | None) -> None:
    """Train the model in one process and in several, and print a table."""
    if how is not None and out is not None:
        rank_main(how, limit, steps, out)
        return
    rows: list[list[str]] = []

    def add(row: list[str]) -> None:
        rows.append(row)
        click.echo(", ".join(filter(None, row)))

    add(run_alone(0, steps))
    add(run_alone(limit, steps))
    found = run_ranks(__file__, {"how": PIPELINE, "limit": limit, "steps": steps}, RANKS)
    add(row_of(f"{RANKS} ranks, {PIPELINE}", limit, found))
    columns = ("", "limit, MB", "used by a process, MB", f"loss in {steps} steps")
    table = Results("A model that is too large for one process", columns, rows)
    show(table)
    if document:
        document.write_text(markdown(table))


if __name__ == "__main__":
    main()
