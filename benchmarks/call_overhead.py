"""Benchmark the cost of three calls, against an earlier commit of this repository.

    python benchmarks/call_overhead.py allreduce|checkpoint|object [--against COMMIT] [--turns 12]

allreduce   The time of ``hvd.allreduce_`` on an ordinary CPU tensor of 4 KB, called back to back.
checkpoint  The CPU time that the calling thread spends in ``checkpoint.step(step, loss=loss)``,
            while it trains the transformer of ``host.py`` (292 tensors). It needs two GPUs, which
            may be mock ones.
object      The time of ``hvd.broadcast_object`` on an array of 100 MB, with its signature.

Each version runs in a job of its own, on 2 ranks under ``hpc-dl launch``. The jobs take turns, and
the ratios are those of neighboring turns. A turn's figure is the mean over its calls and the ranks,
so it includes periodic work, such as the scans of the parameters.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

import numpy as np
from printing import Results, show

SCRIPT = Path(__file__).resolve()
REPOSITORY = SCRIPT.parents[1]
RANKS, TIMEOUT_SECONDS = 2, 900
VERSIONS = ("before", "now")

#: Takes a turn, and returns the seconds per call.
Turn = Callable[[], float]


@contextmanager
def allreduce_turns(_folder: Path, calls: int = 1000) -> Iterator[Turn]:
    """Yield a function that times all-reduces."""
    import torch

    import hpc_dl.torch as hvd

    tensor = torch.ones(1024)

    def turn() -> float:
        start = time.perf_counter()
        for _ in range(calls):
            hvd.allreduce_(tensor)
        return (time.perf_counter() - start) / calls

    yield turn


@contextmanager
def checkpoint_turns(folder: Path, calls: int = 25) -> Iterator[Turn]:
    """Yield a function that trains, and times ``checkpoint.step()``."""
    import torch
    from host import Transformer, step_of

    import hpc_dl.torch as hvd
    from hpc_dl.checkpoint import Checkpointer

    torch.manual_seed(0)
    model = Transformer(64, 24).cuda()
    adam = torch.optim.AdamW(model.parameters(), fused=True)
    optimizer = hvd.DistributedOptimizer(adam, model.named_parameters())
    steps, seconds = count(1), list[float]()

    def report(loss: torch.Tensor) -> None:
        start = time.thread_time()
        checkpoint.step(next(steps), loss=loss)
        seconds.append(time.thread_time() - start)

    def turn() -> float:
        for _ in range(calls):
            step()
            torch.cuda.synchronize()
        return sum(seconds[-calls:]) / calls

    step = step_of(model, optimizer, False, report)
    with Checkpointer(folder, every_steps=10**9) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer).restore()
        yield turn


@contextmanager
def object_turns(_folder: Path, calls: int = 3) -> Iterator[Turn]:
    """Yield a function that times broadcasts of a large object, until all ranks have it."""
    import hpc_dl.torch as hvd

    state = {"weights": np.ones(25_000_000, np.float32)} if hvd.rank() == 0 else None

    def turn() -> float:
        start = time.perf_counter()
        for _ in range(calls):
            hvd.broadcast_object(state)
            hvd.barrier()
        return (time.perf_counter() - start) / calls

    yield turn


CALLS = {
    "allreduce": ("`hvd.allreduce_` of 4 KB", allreduce_turns),
    "checkpoint": ("CPU time of `checkpoint.step()`", checkpoint_turns),
    "object": ("`hvd.broadcast_object` of 100 MB", object_turns),
}


def run_rank(call: str, turns: int, folder: Path, version: str) -> None:
    """Take turns with the other job, through named pipes, and write this rank's times."""
    import hpc_dl.torch as hvd

    if not Path(hvd.__file__).is_relative_to(Path.cwd()):
        sys.exit(f"imported {hvd.__file__} instead of the package in {Path.cwd()}")
    hvd.init()
    pipes = {name: os.open(folder / f"{name}.{hvd.rank()}", os.O_RDWR) for name in VERSIONS}
    own = pipes.pop(version)
    (other,) = pipes.values()
    seconds = []
    with CALLS[call][1](folder / version) as turn:
        if version == VERSIONS[0]:
            os.write(own, b".")
        for _ in range(1 + turns):  # The first is a warm-up.
            os.read(own, 1)
            hvd.barrier()
            seconds.append(turn())
            os.write(other, b".")
        if version == VERSIONS[0]:  # Exiting now would slow down the other job's last turn.
            os.read(own, 1)
    (folder / f"{version}.{hvd.rank()}.json").write_text(json.dumps(seconds[1:]))


def measure(call: str, turns: int, commit: str) -> np.ndarray:
    """Return the seconds per call, by version and turn."""
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        folder = Path(temporary).resolve()
        archive = subprocess.check_output(["git", "archive", commit, "hpc_dl"], cwd=REPOSITORY)
        subprocess.run(["tar", "x"], input=archive, cwd=folder, check=True)
        stems = [f"{folder}/{version}.{rank}" for version in VERSIONS for rank in range(RANKS)]
        for stem in stems:
            os.mkfifo(stem)
        jobs = []
        for version, tree in zip(VERSIONS, (folder, REPOSITORY), strict=True):
            command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(RANKS), str(SCRIPT)]
            command += [call, "--turns", str(turns), "--task", str(folder), version]
            environment = {**os.environ, "PYTHONPATH": str(tree)}
            jobs.append(stack.enter_context(subprocess.Popen(command, cwd=tree, env=environment)))
            stack.callback(jobs[-1].terminate)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (codes := [job.poll() for job in jobs]) != [0] * len(jobs):
            if any(codes) or time.monotonic() > deadline:
                sys.exit(f"measuring {call} failed or timed out; exit codes {codes}")
            time.sleep(0.5)
        seconds = [json.loads(Path(f"{stem}.json").read_text()) for stem in stems]
    return np.reshape(seconds, (len(VERSIONS), RANKS, turns)).mean(axis=1)


def _quartiles(values: np.ndarray, digits: int) -> str:
    low, middle, high = (f"{x:.{digits}f}" for x in np.percentile(values, [25, 50, 75]))
    return f"{middle} ({low}-{high})"


def main() -> None:
    """Print both times and their ratio."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("call", choices=CALLS)
    parser.add_argument("--against", default="fe2643d", help="default: release 0.3.0")
    parser.add_argument("--turns", type=int, default=12)
    parser.add_argument("--task", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.task:
        run_rank(args.call, args.turns, Path(args.task[0]), args.task[1])
        return
    before, now = 1e6 * measure(args.call, args.turns, args.against)
    figures = _quartiles(before, 0), _quartiles(now, 0), _quartiles(now / before, 2)
    columns = "Call", f"{args.against}, µs", "Now, µs", "Ratio"
    show(Results("Medians and quartiles", columns, [[CALLS[args.call][0], *figures]]))


if __name__ == "__main__":
    main()
