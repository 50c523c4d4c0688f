"""Compare the samples/s of ``hvd.predict`` with a plain loop and with Accelerate.

    hpc-dl launch -n 2 benchmarks/inference.py [--samples 65536] [--rounds 5] [--folder DIR]

The models are cheap, so that the cost per batch shows: MLPs with 256 inputs and one hidden layer,
on batches of 64. The plain loop keeps its own share of the outputs, and communicates nothing.
Accelerate's loop calls ``gather_for_metrics`` after each batch, over Gloo. The methods take turns.
The CPU time includes all threads, and depends less on other load than the wall time.

The peak memory is that of a rank after writing 1,536 bytes per sample with ``to=``.
"""

import argparse
import contextlib
import os
import resource
import shutil
import socket
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
from printing import Results, show
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd

BATCH_SIZE = 64
#: The hidden units and the outputs of each model.
MODELS = ((512, 10), (512, 384), (8192, 10))


def store(function: Callable, dataset: object, out: Path) -> None:
    """Predict into a new directory, without a progress line."""
    with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
        hvd.predict(function, dataset, BATCH_SIZE, to=out)


def remove(out: Path) -> None:
    """Remove a result, so that the next prediction does not merely verify it."""
    if hvd.rank() == 0:
        shutil.rmtree(out, ignore_errors=True)
    hvd.barrier()


def peak_memory(samples: int, out: Path) -> Results:
    """Return the peak resident size after a prediction, and after one of ten times the data."""
    rows = []
    for count in (samples, 10 * samples):
        store(lambda x: x[:, None].float().expand(-1, 384), range(count), out)
        remove(out)
        peak = max(hvd.allgather_object(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss))
        rows.append([f"{count:,}", f"{count * 1536 / 1e6:,.0f}", f"{peak * 1024 / 1e6:,.0f}"])
    return Results("Peak memory with to=", ("samples", "outputs, MB", "peak of a rank, MB"), rows)


def start_accelerate():
    """Return an ``Accelerator`` for the ranks of this job."""
    from accelerate import Accelerator

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = hvd.broadcast_object(server.getsockname()[1])
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    os.environ.update(RANK=str(hvd.rank()), LOCAL_RANK=str(hvd.rank()), WORLD_SIZE=str(hvd.size()))
    torch.distributed.init_process_group("gloo")
    return Accelerator(cpu=True)


def methods_for(accelerator, samples: int, widths: tuple, out: Path) -> dict[str, Callable]:
    """Return the ways to predict with one of the `MODELS`."""
    hidden, outputs = widths
    torch.manual_seed(0)
    layers = torch.nn.Linear(256, hidden), torch.nn.ReLU(), torch.nn.Linear(hidden, outputs)
    model = torch.nn.Sequential(*layers).eval()
    dataset = TensorDataset(torch.randn(samples, 256), torch.arange(samples))
    each = samples // hvd.size()
    own = TensorDataset(*(x[hvd.rank() * each :][:each] for x in dataset.tensors))
    prepared = accelerator.prepare(DataLoader(dataset, BATCH_SIZE))

    def function(batch):
        return model(batch[0]), batch[1]

    def joined(batches):
        with torch.no_grad():
            return [torch.cat(column) for column in zip(*batches, strict=True)]

    return {
        "plain loop": lambda: joined(map(function, DataLoader(own, BATCH_SIZE))),
        "hvd.predict": lambda: hvd.predict(function, dataset, BATCH_SIZE),
        "hvd.predict(to=)": lambda: store(function, dataset, out),
        "Accelerate": lambda: joined(accelerator.gather_for_metrics(function(x)) for x in prepared),
    }


def throughput(accelerator, samples: int, widths: tuple, rounds: int, out: Path) -> Results:
    """Time each method on one of the `MODELS`."""
    hidden, outputs = widths
    samples //= max(1, hidden // 2048)
    methods = methods_for(accelerator, samples, widths, out)
    times = {name: [] for name in methods}
    for _ in range(1 + rounds):
        for name, method in methods.items():
            remove(out)
            wall = time.perf_counter()
            cpu = time.process_time()
            method()
            seconds = [time.perf_counter() - wall, time.process_time() - cpu]
            times[name].append(hvd.allreduce(torch.tensor(seconds), op=hvd.Max))
    remove(out)
    plain = torch.stack(times["plain loop"][1:])
    rows = []
    for name, measured in times.items():
        measured = torch.stack(measured[1:])  # The first round warms up.
        rate = samples / measured[:, 0].median()
        ratios = (plain / measured).median(0).values
        rows.append([name, f"{rate:,.0f}", *(f"{x:.2f}" for x in ratios)])
    columns = ("method", "samples/s", "against the plain loop", "by CPU time")
    return Results(f"{hidden} hidden units, {outputs} outputs, {hvd.size()} ranks", columns, rows)


def main() -> None:
    """Measure the memory first, since its peak never falls."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=65_536)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--folder", help="for the Parquet files; by default a temporary one")
    options = parser.parse_args()
    hvd.init()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        out = Path(hvd.broadcast_object(folder), "out")
        tables = [peak_memory(options.samples, out)]
        accelerator = start_accelerate()
        for widths in MODELS:
            tables.append(throughput(accelerator, options.samples, widths, options.rounds, out))
    if hvd.rank() == 0:
        for table in tables:
            show(table)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
