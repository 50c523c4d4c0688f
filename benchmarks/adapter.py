"""Benchmark training steps with hpc_dl.torch, plain horovod.torch and DDP over Gloo.

    python benchmarks/adapter.py [--ranks 2] [--repeats 9] [--models digits,resnet50,small-layers]
                                 [--families horovod,mpi,gloo]

The models are on GPUs if there are any; use ``--families horovod`` there.

Each repetition trains a few steps with every peer in turn, so that drift in the machine's speed
affects all of them equally. ``alone`` is the plain optimizer without any reduction, which is the
lower bound. ``small-layers`` has 300 layers of 16 x 16, and measures the cost per parameter rather
than per byte.

Horovod's thread wakes every millisecond and spins in MPI, which slows everything else in its
process, and Gloo has threads too. Each library therefore runs in its own jobs, which alternate.
Every job includes ``alone``, which shows the cost of these threads. The cost of the replica guard
is printed as well.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from rich.console import Console
from rich.table import Table


class Size(NamedTuple):
    """A model's input shape, its batch size per rank, and the steps per repetition."""

    shape: tuple[int, ...]
    classes: int
    batch: int
    steps: int


SIZES = {
    "digits": Size((1, 8, 8), 10, 32, 40),
    "resnet50": Size((3, 32, 32), 10, 16, 2),
    "small-layers": Size((16,), 16, 8, 10),
}
#: The libraries, each of which runs in its own jobs.
FAMILIES = ("horovod", "mpi", "gloo")
DDP = "DDP over gloo"
#: The number of times that the jobs alternate.
ROUNDS = 2


def model_of(name: str) -> torch.nn.Module:
    """Build a model whose initial parameters are identical in every call."""
    from hpc_dl.jobs.models.digits_torch import digits_cnn
    from hpc_dl.jobs.models.resnet50_torch import resnet50

    torch.manual_seed(0)
    if name == "small-layers":
        layers = [torch.nn.Linear(16, 16) for _ in range(300)]
        for layer in layers:
            torch.nn.init.orthogonal_(layer.weight)  # Otherwise the gradients vanish.
        return torch.nn.Sequential(*layers)
    return digits_cnn() if name == "digits" else resnet50(classes=SIZES[name].classes)


def peers_of(name: str, family: str) -> dict[str, Callable[[], None]]:
    """Return a function for each peer that runs one training step."""
    import hpc_dl.torch as hvd

    def stepper(wrap: Callable[..., torch.optim.Optimizer] | None, model: torch.nn.Module):
        model.to(hvd.device())
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
        if wrap is not None:
            named = list(model.named_parameters())
            optimizer = wrap(optimizer, named_parameters=named)
        size = SIZES[name]
        x, y = torch.randn(size.batch, *size.shape), torch.randint(size.classes, (size.batch,))
        x, y = x.to(hvd.device()), y.to(hvd.device())

        def step() -> None:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()

        return step

    peers = {"alone": stepper(None, model_of(name))}
    if family == "gloo":
        ddp = torch.nn.parallel.DistributedDataParallel(model_of(name))
        return peers | {DDP: stepper(None, ddp)}
    ours = stepper(hvd.DistributedOptimizer, model_of(name))
    if family == "horovod":
        import horovod.torch as horovod

        peers["horovod.torch"] = stepper(horovod.DistributedOptimizer, model_of(name))
    return peers | {f"hpc_dl over {family}": ours}


def measure(name: str, family: str, repeats: int) -> dict[str, list[float]]:
    """Return each peer's seconds per step, for each repetition."""
    import hpc_dl.torch as hvd

    peers, steps = peers_of(name, family), SIZES[name].steps
    seconds: dict[str, list[float]] = {peer: [] for peer in peers}
    for repeat in range(-2, repeats):
        order = list(peers)
        shift = repeat % len(order)
        for peer in order[shift:] + order[:shift]:
            hvd.barrier()
            start = time.perf_counter()
            for _ in range(steps):
                peers[peer]()
            torch.get_device_module(hvd.device()).synchronize()
            hvd.barrier()
            if repeat >= 0:
                seconds[peer].append((time.perf_counter() - start) / steps)
    return seconds


def guard_seconds(name: str, repeats: int) -> float:
    """Return the median seconds of one comparison of the replicas."""
    import hpc_dl.torch as hvd
    from hpc_dl.arrays import host_view
    from hpc_dl.sync.replica_guard import check_replicas
    from hpc_dl.world import current

    model, taken = model_of(name), []
    for _ in range(repeats):
        hvd.barrier()
        start = time.perf_counter()
        named = ((n, host_view(p.detach())) for n, p in model.named_parameters())
        check_replicas(current().comm, named, when=1)
        taken.append(time.perf_counter() - start)
    return float(np.median(taken))


def rank_main(models: list[str], family: str, repeats: int, out: str) -> None:
    """Measure on this rank; rank 0 writes the results."""
    import hpc_dl.torch as hvd

    torch.set_num_threads(1)
    hvd.init("horovod" if family == "horovod" else "mpi")
    if family == "gloo":
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.distributed.init_process_group(
            "gloo", init_method=f"file://{out}.gloo", rank=hvd.rank(), world_size=hvd.size()
        )
    results = {
        name: {"seconds": measure(name, family, repeats), "guard": guard_seconds(name, repeats)}
        for name in models
    }
    if hvd.rank() == 0:
        Path(out).write_text(json.dumps({"size": hvd.size(), "models": results}))
    if family == "gloo":
        torch.distributed.destroy_process_group()


def over_alone(seconds: dict[str, list[float]], peer: str) -> np.ndarray:
    """Return the ratio of a peer's time to that of ``alone``, for each repetition."""
    return np.array(seconds[peer]) / np.array(seconds["alone"])


def show(results: dict[str, list[dict]], ranks: int, console: Console) -> None:
    """Print one table from the jobs of each family."""
    table = Table(title=f"training steps on {ranks} ranks, medians (quartiles)")
    for column in ("model", "peer", "samples/s", "ms/step", "vs. alone", "vs. horovod.torch"):
        table.add_column(column, justify="left" if column in ("model", "peer") else "right")
    for name in next(iter(results.values()))[0]:
        merged = {
            (family, peer): np.concatenate([job[name]["seconds"][peer] for job in jobs])
            for family, jobs in results.items()
            for peer in jobs[0][name]["seconds"]
        }
        relative = {
            (family, peer): np.concatenate([over_alone(job[name]["seconds"], peer) for job in jobs])
            for family, jobs in results.items()
            for peer in jobs[0][name]["seconds"]
        }
        reference = np.median(merged.get(("horovod", "horovod.torch"), np.nan)) * 1e3
        for (family, peer), taken in merged.items():
            low, middle, high = np.percentile(taken * 1e3, [25, 50, 75])
            ratio = float(np.median(relative[family, peer]))
            table.add_row(
                name,
                f"{peer} ({family} job)" if peer == "alone" else peer,
                f"{SIZES[name].batch * ranks / middle * 1e3:.0f}",
                f"{middle:.2f} ({low:.2f}-{high:.2f})",
                f"{ratio:.3f}",
                "" if np.isnan(reference) else f"{reference / middle:.2f} x as fast",
            )
    console.print(table)
    for name in results["horovod"][0] if "horovod" in results else ():
        turns = [job[name]["seconds"] for job in results["horovod"]]
        ratios = [np.divide(turn["hpc_dl over horovod"], turn["horovod.torch"]) for turn in turns]
        low, middle, high = np.percentile(ratios, [25, 50, 75])
        console.print(
            f"{name}: a step over Horovod takes {middle:.2f} ({low:.2f}-{high:.2f}) of the time of "
            "horovod.torch in the same repetition"
        )
    for name in results["mpi"][0] if "mpi" in results else ():
        jobs = [job[name] for job in results["mpi"]]
        share = np.median([j["guard"] / np.median(j["seconds"]["hpc_dl over mpi"]) for j in jobs])
        console.print(
            f"{name}: one comparison of the replicas takes {share:.2f} of a step; 14 in 10,000 "
            f"steps are {14 * share / 10_000:.4%} of the time"
        )


def run_job(options: argparse.Namespace, family: str) -> dict:
    """Launch the ranks of one job and return what they measured."""
    from hpc_dl.launch.driver.request import Request, launch

    with tempfile.TemporaryDirectory() as folder:
        out = str(Path(folder, "results.json"))
        request = Request(
            script=__file__,
            arguments=[
                *("--models", options.models, "--repeats", str(options.repeats)),
                *("--family", family, "--out", out),
            ],
            ranks=options.ranks,
            # One thread, because each rank has one core on a fully occupied node.
            environment={"OMP_NUM_THREADS": "1"},
        )
        code = launch(request, sys.stdout.buffer, sys.stderr.buffer).code
        if code:
            sys.exit(code)
        results: dict = json.loads(Path(out).read_text())["models"]
        return results


def main() -> None:
    """Launch the jobs and print what they measured."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--models", default=",".join(SIZES))
    parser.add_argument("--families", default=",".join(FAMILIES))
    parser.add_argument("--family", choices=FAMILIES, help="(internal)")
    parser.add_argument("--out", help="(internal)")
    options = parser.parse_args()
    if options.out:
        rank_main(options.models.split(","), options.family, options.repeats, options.out)
        return
    results: dict[str, list[dict]] = {family: [] for family in options.families.split(",")}
    for _ in range(ROUNDS):
        for family in results:
            results[family].append(run_job(options, family))
    show(results, options.ranks, Console(width=110))


if __name__ == "__main__":
    main()
