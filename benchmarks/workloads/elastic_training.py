"""The training script of ``elastic.py``, whose steps mostly sleep to simulate an accelerator.

After each step, every rank appends a line to its own file with the time, the step number and the
world size. Repeated steps keep their numbers.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

#: The number of parameters, which is small because all ranks share the CPUs.
WIDTH = 256
#: The state is so small that frequent saves cost nothing, which is the best case for a restart.
SAVE_SECONDS = 1.0


class Steps:
    """Runs and records the steps of one rank."""

    def __init__(self, folder: Path, seconds: float):
        import torch

        torch.set_num_threads(1)
        torch.manual_seed(1)
        self.seconds = seconds
        self.model = torch.nn.Sequential(
            torch.nn.Linear(WIDTH, WIDTH), torch.nn.ReLU(), torch.nn.Linear(WIDTH, 1)
        )
        self.optimizer: Any = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9)
        self._inputs = torch.randn(8, WIDTH)
        self._record = open(folder / f"{os.getpid()}.steps", "a", buffering=1)  # noqa: SIM115

    def make(self) -> None:
        """Run a step of fixed duration, including its communication."""
        ready = time.monotonic() + self.seconds
        self.optimizer.zero_grad()
        loss = self.model(self._inputs).square().mean()
        time.sleep(max(0.0, ready - time.monotonic()))
        loss.backward()
        self.optimizer.step()

    def record(self, number: int, size: int) -> None:
        """Record a complete step."""
        self._record.write(f"{time.time():.4f} {number} {size}\n")


def train(steps: Steps, folder: Path) -> None:
    """Train with a Checkpointer, whether ranks are replaced or the job restarts."""
    import hpc_dl.torch as hvd
    from hpc_dl.checkpoint import Checkpointer

    hvd.init()
    steps.optimizer = hvd.DistributedOptimizer(steps.optimizer, steps.model.named_parameters())
    hvd.broadcast_parameters(steps.model.state_dict())
    with Checkpointer(folder / "checkpoints", every_seconds=SAVE_SECONDS) as checkpoint:
        checkpoint.track(model=steps.model, optimizer=steps.optimizer)
        number = checkpoint.restore() or 0
        while True:
            steps.make()
            number += 1
            steps.record(number, hvd.size())
            checkpoint.step(number)


def train_with_horovod(steps: Steps, folder: Path) -> None:
    """Train as Horovod's documentation shows, with a commit after each step."""
    import horovod.torch as hvd

    hvd.init()
    steps.optimizer = hvd.DistributedOptimizer(steps.optimizer, steps.model.named_parameters())

    @hvd.elastic.run
    def loop(state: Any) -> None:
        while True:
            steps.make()
            state.number += 1
            steps.record(state.number, hvd.size())
            state.commit()

    loop(hvd.elastic.TorchState(steps.model, steps.optimizer, number=0))


LOOPS: dict[str, Callable[[Steps, Path], None]] = {
    "hpc_dl": train,
    "horovod": train_with_horovod,
}


@click.command()
@click.argument("loop", type=click.Choice(list(LOOPS)))
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--step", default=0.1, help="Seconds per step.")
@click.option("--node-after", default=0.0, help="Seconds from a failure until a node is available.")
def main(loop: str, folder: Path, step: float, node_after: float) -> None:
    """Train until the process is killed."""
    if int(os.environ.get("HPC_DL_RANK", 0)) >= int(os.environ.get("HPC_DL_EXPECTED_SIZE", 1)):
        ready = (folder / "lost").stat().st_mtime + node_after
        time.sleep(max(0.0, ready - time.time()))
    LOOPS[loop](Steps(folder, step), folder)


if __name__ == "__main__":
    main()
