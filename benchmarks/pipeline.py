"""Measure the pipeline bubble of each schedule, and compare it with theory.

    hpc-dl launch -n 4 benchmarks/pipeline.py

Layers sleep to simulate an accelerator, twice as long in backward as in forward, so ranks that
share a few cores do not delay each other. A stage is idle whenever its layers are not sleeping.
With one equal stage per rank, the idle fraction is at least (p - 1) / (m + p - 1) for p stages and
m micro-batches.
"""

import time
from typing import Any

import click
import torch
from printing import Results, show

import hpc_dl.torch as hvd

STEPS = 2
#: Schedule -> stages on each rank.
SCHEDULES = {"gpipe": 1, "1f1b": 1, "interleaved": 2}


class Sleep(torch.autograd.Function):
    """A simulated accelerator operation."""

    @staticmethod
    def forward(context: Any, x: torch.Tensor, seconds: float) -> torch.Tensor:
        context.seconds = seconds
        time.sleep(seconds)
        return x.clone()

    @staticmethod
    def backward(context: Any, *gradients: Any) -> Any:
        time.sleep(2 * context.seconds)
        return gradients[0], None


class Layer(torch.nn.Linear):
    """A layer with half of a rank's work per micro-batch."""

    def __init__(self, seconds: float):
        super().__init__(8, 8)
        self.seconds = seconds

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return Sleep.apply(super().forward(x), self.seconds)  # type: ignore[no-any-return]


def idle_share(stages: int, microbatches: int, schedule: str, seconds: float) -> float:
    """Return the fraction of a step in which the average rank is idle."""
    mesh = hvd.mesh(pipeline=stages)
    x = torch.randn(microbatches, 8)
    model = torch.nn.Sequential(*(Layer(seconds / 2) for _ in range(2 * stages)))
    stage = hvd.pipeline(
        model,
        [str(2 * i // SCHEDULES[schedule]) for i in range(1, SCHEDULES[schedule] * stages)],
        microbatches,
        schedule,
        example_inputs=x,
        mesh=mesh,
    )
    stage.step(x, x, torch.nn.functional.mse_loss)  # connects the ranks
    hvd.barrier()
    began = time.perf_counter()
    for _ in range(STEPS):
        stage.step(x, x, torch.nn.functional.mse_loss)
    hvd.barrier()
    return 1 - 3 * seconds * microbatches * STEPS / (time.perf_counter() - began)


@click.command()
@click.option(
    "--milliseconds", default=100, show_default=True, help="The duration of a stage's forward pass."
)
def main(milliseconds: int) -> None:
    """Print a table."""
    hvd.init()
    rows = []
    for stages in (n for n in (2, 4) if hvd.size() % n == 0):
        for microbatches in (stages, 4 * stages):
            bound = (stages - 1) / (microbatches + stages - 1)
            shares = [
                idle_share(stages, microbatches, schedule, milliseconds / 1000)
                for schedule in SCHEDULES
            ]
            rows.append([str(stages), str(microbatches), *(f"{x:.0%}" for x in (bound, *shares))])
    if hvd.rank() == 0:
        columns = ("ranks in a pipeline", "micro-batches", "(p-1)/(m+p-1)", *SCHEDULES)
        show(Results("Idle share of a step", columns, rows))


if __name__ == "__main__":
    main()
