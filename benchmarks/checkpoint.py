"""Benchmark the cost of a checkpoint, against PyTorch's own ways of saving.

    python benchmarks/checkpoint.py [--megabytes 512] [--ranks 2] [--repeats 7] [--folder DIR]
                                   [--threads 1]

Every rank holds the same model, as in data-parallel training. The peers save it in turn, and two
times are measured: how long training stalls, and how long it takes until everything is on disk.
Each peer writes a new checkpoint, and older ones are removed outside the timed part. Beyond what
torch does, the ``Checkpointer`` scans the parameters for NaN, and checksums and rereads its files.
``copy`` is one copy of the state in memory. The ``Checkpointer`` reuses its buffer, so its closest
peer is ``async_save`` with a reused stager and a cached plan. The first save of each is not timed.

Then a training loop runs for ``--loop`` seconds with checkpoints at the self-tuned interval, and is
compared with the same loop without checkpoints. It assumes a failure rate so high that only the
overhead cap limits the frequency of saves.
"""

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from printing import Results, markdown, show

TENSOR_BYTES = 8 << 20


class Taken(NamedTuple):
    """The durations of one save, in seconds."""

    stall: float
    complete: float


Peer = Callable[[Path], tuple[float, Callable[[], object]]]


def model_of(megabytes: int) -> torch.nn.Module:
    """Return a model with a given total size, which is identical on all ranks."""
    torch.manual_seed(0)
    count = max(1, (megabytes << 20) // TENSOR_BYTES)
    layers = [torch.nn.Linear(TENSOR_BYTES // 4096, 1024, bias=False) for _ in range(count)]
    return torch.nn.Sequential(*layers)


def save_with_torch(state: dict[str, torch.Tensor], folder: Path) -> None:
    """Save with ``torch.save`` on rank 0, and fsync the file as the ``Checkpointer`` does."""
    import hpc_dl.torch as hvd

    if hvd.rank() == 0:
        with open(folder / "state.pt", "wb") as file:
            torch.save(state, file)
            file.flush()
            os.fsync(file.fileno())
    hvd.barrier()


def peers_of(model: torch.nn.Module, folder: Path) -> dict[str, Callable[[], Taken]]:
    """Return a function for each peer that saves once."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

    from hpc_dl.checkpoint import Checkpointer

    state = model.state_dict()
    copies = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    steps = iter(range(10**9))

    def timed(begin: Callable[[], Callable[[], object]]) -> Taken:
        start = time.perf_counter()
        finish = begin()
        stall = time.perf_counter() - start
        finish()
        return Taken(stall, time.perf_counter() - start)

    def copy() -> Callable[[], object]:
        for name, tensor in state.items():
            copies[name].copy_(tensor)
        return lambda: None

    def ours(async_save: bool) -> Callable[[], Callable[[], object]]:
        checkpoint = Checkpointer(folder / f"ours-{async_save}", keep=None, async_save=async_save)
        checkpoint.track(model=model)

        def begin() -> Callable[[], object]:
            checkpoint.save(next(steps))
            return checkpoint.wait

        return begin

    def with_torch() -> Callable[[], object]:
        save_with_torch(state, folder)
        return lambda: None

    def with_dcp() -> Callable[[], object]:
        dcp.save({"state": state}, checkpoint_id=folder / f"dcp-{next(steps)}")
        return lambda: None

    def with_async_dcp() -> Callable[[], object]:
        future = dcp.async_save({"state": state}, checkpoint_id=folder / f"dcp-{next(steps)}")
        return future.result

    # These options serve GPUs, and saves in another process.
    stager = DefaultStager(
        StagingOptions(
            use_pinned_memory=False,
            use_shared_memory=False,
            use_async_staging=False,
            use_non_blocking_copy=False,
        )
    )
    planner = dcp.DefaultSavePlanner(enable_plan_caching=True)

    def with_reused_stager() -> Callable[[], object]:
        future = dcp.async_save(
            {"state": state},
            checkpoint_id=folder / f"dcp-{next(steps)}",
            async_stager=stager,
            planner=planner,
        )
        return future.result

    begins = {
        "copy": copy,
        "hpc_dl, asynchronous": ours(True),
        "hpc_dl, synchronous": ours(False),
        "torch.save on rank 0": with_torch,
        "torch dcp": with_dcp,
        "torch dcp, asynchronous": with_async_dcp,
        "torch dcp, reused stager": with_reused_stager,
    }
    return {name: lambda begin=begin: timed(begin) for name, begin in begins.items()}


def rank_main(options: argparse.Namespace) -> None:
    """Measure on this rank; rank 0 writes the results."""
    import torch.distributed as dist

    import hpc_dl.torch as hvd

    torch.set_num_threads(options.threads)
    hvd.init("mpi")
    folder = Path(options.folder).resolve()  # A file:// URL needs an absolute path.
    dist.init_process_group(
        "gloo", init_method=f"file://{folder / 'store'}", rank=hvd.rank(), world_size=hvd.size()
    )
    model = model_of(options.megabytes)
    peers = peers_of(model, folder)
    taken: dict[str, list[Taken]] = {name: [] for name in peers}
    for repeat in range(-1, options.repeats):
        for name, save in peers.items():
            hvd.barrier()
            measured = hvd.allgather_object(save())
            if repeat >= 0:  # the slowest rank is the one that the others wait for
                taken[name].append(Taken(*map(max, zip(*measured, strict=True))))
            if hvd.rank() == 0:
                for old in [*folder.glob("dcp-*"), *folder.glob("ours-*/step-*")]:
                    shutil.rmtree(old)
                (folder / "state.pt").unlink(missing_ok=True)
    overhead = None
    if options.loop:
        overhead = loop_overhead(model, folder, options.loop)
    if hvd.rank() == 0:
        Path(options.out).write_text(json.dumps({"taken": taken, "overhead": overhead}))
    dist.destroy_process_group()


def loop_overhead(model: torch.nn.Module, folder: Path, seconds: float) -> float:
    """Return the fraction by which checkpoints slow down a training loop."""
    import hpc_dl.torch as hvd
    from hpc_dl.checkpoint import Checkpointer

    x = torch.randn(512, 512)

    def step() -> None:
        for _ in range(20):
            x.copy_(torch.tanh(x @ x))
        hvd.allreduce(x[0])

    def run(for_seconds: float, after: Callable[[int], object]) -> float:
        """Return the seconds of a step."""
        start, steps = time.perf_counter(), 0
        while hvd.broadcast_object(time.perf_counter() - start < for_seconds):
            for _ in range(10):
                step()
                steps += 1
                after(steps)
        return (time.perf_counter() - start) / steps

    checkpoint = Checkpointer(folder / "loop", keep=1, node_failure_seconds=60)
    checkpoint.track(model=model)
    run(2, lambda _: None)
    before = run(seconds / 4, lambda _: None)
    checkpoint.save(0)
    with_saves = run(seconds, checkpoint.step)
    checkpoint.close()
    after = run(seconds / 4, lambda _: None)
    return 2 * with_saves / (before + after) - 1


def table(taken: dict[str, list[Taken]], megabytes: int, ranks: int) -> Results:
    """Return the table of all peers, with medians and quartiles."""
    stalls = {name: np.array([t[0] for t in runs]) for name, runs in taken.items()}
    whole = {name: np.array([t[1] for t in runs]) for name, runs in taken.items()}
    rows = []
    for name in taken:
        low, middle, high = np.percentile(stalls[name] * 1e3, [25, 50, 75])
        row = [name, f"{middle:.0f} ({low:.0f}-{high:.0f})"]
        row.append(f"{np.median(stalls[name] / stalls['copy']):.2f}")
        if name == "copy":
            rows.append([*row, "", "", ""])
            continue
        speed = megabytes * (1 << 20) / np.median(whole[name]) / 1e9
        relative = np.median(whole["torch.save on rank 0"] / whole[name])
        rows.append([*row, f"{np.median(whole[name]):.2f}", f"{speed:.2f}", f"{relative:.2f} x"])
    columns = ("peer", "stall, ms", "in copies", "until complete, s", "GB/s", "vs. torch.save")
    return Results(f"a model of {megabytes} MB on {ranks} ranks", columns, rows)


def main() -> None:
    """Launch the ranks and print what they measured."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=512)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--threads", type=int, default=1, help="torch's threads on each rank")
    parser.add_argument("--loop", type=float, default=60, help="seconds; 0 skips the loop")
    parser.add_argument(
        "--folder", help="where to save (default: a new directory in the current one)"
    )
    parser.add_argument("--out", help="(internal)")
    options = parser.parse_args()
    if options.out:
        rank_main(options)
        return
    from hpc_dl.launch.driver.request import Request, launch

    with tempfile.TemporaryDirectory(dir=options.folder or ".") as folder:
        out = Path(folder, "results.json")
        numbers = ("megabytes", "ranks", "repeats", "threads", "loop")
        request = Request(
            script=__file__,
            arguments=[
                *(word for n in numbers for word in (f"--{n}", str(getattr(options, n)))),
                *("--folder", folder, "--out", str(out)),
            ],
            ranks=options.ranks,
            environment={"OMP_NUM_THREADS": str(options.threads)},
        )
        code = launch(request, sys.stdout.buffer, sys.stderr.buffer).code
        if code:
            sys.exit(code)
        measured = json.loads(out.read_text())
    results = table(measured["taken"], options.megabytes, options.ranks)
    show(results)
    print(markdown(results))
    if options.loop:
        print(f"a loop with saves at the self-tuned interval takes {measured['overhead']:+.2%}")


if __name__ == "__main__":
    main()
