"""Benchmark a step that saves to a slow file system, against torch's ``async_save``.

    hpc-dl launch -n 2 benchmarks/slow_file_system.py [--delay 1] [--step 0.5] [--rounds 5]

Each ``mkdir`` and ``fsync`` takes ``--delay`` seconds, as on a busy metadata server. A step starts
an asynchronous save, and then sleeps for ``--step`` seconds. The peers take turns, and the table
has the medians of the slowest rank. The model is small, because mock GPUs say nothing about the
speed of a copy. The first save of each peer is not timed.
"""

import argparse
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from printing import Results, show

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

#: Starts to save a step, and returns a function that waits for the save.
Save = Callable[[int], Callable[[], object]]


def delayed(function: Callable[..., Any], seconds: float) -> Callable[..., Any]:
    """Return a slower version of a file operation."""

    def call(*arguments: Any, **options: Any) -> Any:
        time.sleep(seconds)
        return function(*arguments, **options)

    return call


def time_step(save: Save, step: int, options: argparse.Namespace) -> tuple[float, float]:
    """Return the seconds of the slowest rank in the call that saves, and in the whole step."""
    hvd.barrier()
    with (
        patch("os.mkdir", delayed(os.mkdir, options.delay)),
        patch("os.fsync", delayed(os.fsync, options.delay)),
    ):
        start = time.perf_counter()
        wait = save(step)
        stall = time.perf_counter() - start
        time.sleep(options.step)
        total = time.perf_counter() - start
    wait()
    stalls, totals = zip(*hvd.allgather_object((stall, total)), strict=True)
    return max(stalls), max(totals)


def measure(folder: Path, options: argparse.Namespace) -> Results:
    """Time the steps of both peers in alternating rounds."""
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    group = dist.new_group(backend="gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(256, 256).to(hvd.device())
    with Checkpointer(folder / "hpc_dl").track(model=model) as checkpoint:

        def ours(step: int) -> Callable[[], object]:
            checkpoint.save(step)
            return checkpoint.wait

        def theirs(step: int) -> Callable[[], object]:
            path = folder / f"torch-{step}"
            future: Any = dcp.async_save(
                model.state_dict(), checkpoint_id=path, process_group=group
            )
            return lambda: future.result()

        peers: dict[str, Save] = {"Checkpointer": ours, "async_save": theirs}
        times: dict[str, list[tuple[float, float]]] = {name: [] for name in peers}
        for save in peers.values():
            save(1)()
        for step in range(2, options.rounds + 2):
            for name, save in peers.items():
                times[name].append(time_step(save, step, options))
    reference = statistics.median(total for _, total in times["async_save"])
    rows = []
    for name, taken in times.items():
        stall, total = map(statistics.median, zip(*taken, strict=True))
        rows.append([name, f"{stall:.3f}", f"{total:.3f}", f"{total / reference:.2f}"])
    title = f"{hvd.size()} ranks on {hvd.device().type}, {options.delay:g} s per mkdir and fsync"
    return Results(title, ("peer", "stall, seconds", "step, seconds", "ratio of steps"), rows)


def main() -> None:
    """Run the benchmark in a temporary directory."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--delay", type=float, default=1.0, help="seconds per mkdir and fsync")
    parser.add_argument("--step", type=float, default=0.5, help="seconds of a step without a save")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    hvd.init()
    folder = Path(hvd.broadcast_object(tempfile.mkdtemp(dir=".") if hvd.rank() == 0 else None))
    try:
        results = measure(folder, options)
    finally:
        if hvd.rank() == 0:
            shutil.rmtree(folder)
    if hvd.rank() == 0:
        show(results)


if __name__ == "__main__":
    main()
