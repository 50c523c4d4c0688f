"""Benchmark the time to a target loss for every strategy, with and without a straggler.

    python benchmarks/strategies.py --picture docs/pictures/strategies.png

Four ranks train a small network on handwritten digits with ``hpc_dl.torch``. They are threads of
one process, and each gradient takes a fixed time, mostly a sleep that simulates an accelerator. The
benchmark therefore compares how ranks wait for each other, not the speed of a network or a CPU.
Every strategy is tried with the same learning rates, and shown with the one that reaches the target
first.
"""

import math
import threading
import time
from functools import cache
from typing import NamedTuple

import click
import numpy as np
import torch
from printing import Results, show
from torch.nn.functional import cross_entropy

import hpc_dl.torch as hvd
from hpc_dl.comm import Communicator
from hpc_dl.data import digits
from hpc_dl.testing import run_threads

RANKS, BATCH = 4, 8
RATES = (0.15, 0.4)
#: Seconds over which the loss is averaged.
WINDOW = 0.15
CONTROL = "allreduce"
STRATEGIES = (
    CONTROL,
    "allreduce:delayed=1",
    "local_sgd:every=8",
    "post_local:start=20,every=8",
    "diloco:every=8,momentum=0.5",
    "fedavg:every=8,deadline=0.1",
    "easgd",
    "round_robin",
    "gossip:kind=dpsgd",
    "gossip:kind=sgp",
    "gossip:kind=adpsgd",
    "parameter_server:mode=sync",
    "parameter_server:mode=ssp",
    "parameter_server:mode=async",
    "downpour",
    "async_lock:unchecked=true",
    "hogwild",
)


class Point(NamedTuple):
    """Rank 0's test loss at one point in time."""

    seconds: float
    loss: float


#: For each strategy, a run with equal ranks and one with a straggler.
Runs = dict[str, list[list[Point]]]
LABELS = ("equal ranks", "one straggler")


@cache
def images() -> tuple[torch.Tensor, ...]:
    """Return the training images and labels, and then the test images and labels."""
    data, found = digits(), list[torch.Tensor]()
    for part in (data.train, data.test):
        pixels, labels = part.batch(np.arange(len(part)))
        found += [torch.as_tensor(pixels).float().flatten(1), torch.as_tensor(labels).long()]
    return tuple(found)


def train(
    strategy: str, lr: float, step_seconds: list[float], limit: float, goal: float
) -> list[Point]:
    """Train for ``limit`` seconds or until the target loss; each rank runs as fast as it can."""
    x, y, test_x, test_y = images()
    over = threading.Event()

    def on_rank(comm: Communicator) -> list[Point]:
        hvd.init(comm=comm)
        generator = torch.Generator().manual_seed(comm.rank)
        net = torch.nn.Sequential(
            torch.nn.Linear(x.shape[1], 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)
        )
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr, momentum=0.5),
            net.named_parameters(),
            strategy=strategy,
        )
        hvd.broadcast_parameters(net.state_dict())
        begin, points = time.monotonic(), list[Point]()
        while not over.is_set() and time.monotonic() < begin + limit:
            ready = time.monotonic() + step_seconds[comm.rank]
            chosen = torch.randint(len(x), (BATCH,), generator=generator)
            optimizer.zero_grad()
            cross_entropy(net(x[chosen]), y[chosen]).backward()
            time.sleep(max(0.0, ready - time.monotonic()))
            optimizer.step()
            if comm.rank == 0:
                with torch.no_grad():
                    loss = float(cross_entropy(net(test_x), test_y))
                points.append(Point(time.monotonic() - begin, loss))
                if reached(points, goal) is not None:
                    over.set()  # Stop all ranks, since this rank's loop ends here.
        if strategy == "allreduce":
            hvd.join()
        optimizer.finish()
        hvd.shutdown()
        return points

    torch.manual_seed(1)
    return run_threads(RANKS, on_rank)[0]


def reached(points: list[Point], goal: float) -> float | None:
    """Return when training reached the target, averaged over the last ``WINDOW`` seconds.

    A window of steps would penalize the strategies with longer steps.
    """
    end = points[-1].seconds
    recent = [point.loss for point in points if point.seconds > end - WINDOW]
    return end if end > WINDOW and sum(recent) <= goal * len(recent) else None


def best(strategy: str, step_seconds: list[float], limit: float, goal: float) -> list[Point]:
    """Return the run with the learning rate that reaches the loss first, or comes nearest."""

    def merit(points: list[Point]) -> tuple[float, float]:
        return reached(points, goal) or math.inf, np.nan_to_num(points[-1].loss, nan=math.inf)

    runs = (train(strategy, lr, step_seconds, limit, goal) for lr in RATES)
    return min(runs, key=merit)


def table(runs: Runs, goal: float) -> Results:
    """Return each strategy's time to the target, sorted by the time with a straggler."""
    times = {name: [reached(points, goal) for points in pair] for name, pair in runs.items()}
    control = times.get(CONTROL, [None, None])
    rows = []
    for name in sorted(times, key=lambda name: times[name][1] or math.inf):
        cells = [name]
        for seconds, beside in zip(times[name], control, strict=True):
            cells.append("-" if seconds is None else f"{seconds:.2f}")
            cells.append(f"{beside / seconds:.1f} x" if seconds and beside else "")
        rows.append(cells)
    columns = ("strategy", "equal ranks", "sooner", "one 4x slower", "sooner")
    return Results(f"seconds until the test loss is {goal:g}", columns, rows)


def draw(runs: Runs, goal: float, path: str) -> None:
    """Plot the loss over time, with one panel per strategy, in the order of the table."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot as plt

    names = [row[0] for row in table(runs, goal).rows]
    columns = 6
    figure, grid = plt.subplots(
        -(-(len(names) + 1) // columns),
        columns,
        figsize=(13, 7),
        sharex=True,
        sharey=True,
        squeeze=False,
        layout="constrained",
    )
    panels = grid.ravel()
    for panel, name in zip(panels, names, strict=False):
        control = runs.get(CONTROL, runs[name])[1]
        panel.plot(*zip(*control, strict=True), color="0.8", lw=3, label=f"{CONTROL}, one slow")
        for points, label in zip(runs[name], LABELS, strict=True):
            panel.plot(*zip(*points, strict=True), lw=1.3, label=label)
        panel.axhline(goal, color="0.5", lw=0.7, ls=":")
        panel.set_title(name, fontsize=8)
        panel.set_yscale("log")
        panel.set_ylim(0.8 * goal, 3)
    for panel in panels[len(names) :]:
        panel.axis("off")
    panels[len(names)].legend(*panels[0].get_legend_handles_labels(), loc="center", frameon=False)
    figure.supxlabel("seconds")
    figure.supylabel("loss on test images")
    figure.savefig(path, dpi=90)


@click.command()
@click.option("--seconds", default=5.0, show_default=True, help="The time limit of a run.")
@click.option("--step", default=0.01, show_default=True, help="Seconds that a gradient takes.")
@click.option("--loss", default=0.15, show_default=True, help="The target loss.")
@click.option("--picture", help="The file for the plot.")
@click.argument("strategies", nargs=-1)
def main(
    seconds: float, step: float, loss: float, picture: str | None, strategies: tuple[str, ...]
) -> None:
    """Compare STRATEGIES, by default all."""
    torch.set_num_threads(1)
    paces = [step] * RANKS, [step] * (RANKS - 1) + [4 * step]
    runs: Runs = {
        strategy: [best(strategy, pace, seconds, loss) for pace in paces]
        for strategy in strategies or STRATEGIES
    }
    show(table(runs, loss))
    if picture:
        draw(runs, loss, picture)


if __name__ == "__main__":
    main()
