"""Benchmark training steps with hpc_dl.torch, plain horovod.torch and DDP over Gloo.

    python benchmarks/adapter.py [--ranks 2] [--rounds 5] [--models digits,resnet50,small-layers]
                                 [--families horovod,mpi,gloo]

The models are on GPUs if there are any; use ``--families horovod`` there.

In each round, every peer in turn warms up and trains at least ten timed steps, so drift in the
machine's speed affects all peers equally. Each turn is a new job, because a heap that an earlier
turn has used hides page faults. hpc_dl has its defaults, DDP its fastest options, and Horovod
several cycle times, with and without ``groups``. All peers get the malloc settings of hpc_dl.

``alone`` is the plain optimizer without any reduction, which is the lower bound. ``small-layers``
has 300 layers of 16 x 16, and measures the cost per parameter rather than per byte. The cost of the
replica guard is measured separately.
"""

import argparse
import json
import os
import resource
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from plain_horovod import YIELD, hpc_dl_over, plain_horovod
from printing import Results, show


class Size(NamedTuple):
    """A model's input shape, its batch size per rank, and the steps per round."""

    shape: tuple[int, ...]
    classes: int
    batch: int
    steps: int


class Turn(NamedTuple):
    """The means of a step in one job."""

    seconds: float
    page_faults: float


SIZES = {
    "digits": Size((1, 8, 8), 10, 32, 50),
    "resnet50": Size((3, 32, 32), 10, 16, 10),
    "small-layers": Size((16,), 16, 8, 20),
}
ALONE = "alone"
GUARD = "replica guard"
DDP = "DDP over gloo"
OURS = {"hpc_dl over mpi": "mpi", "hpc_dl over horovod": "horovod"}
#: Horovod's cycle time in milliseconds, and its ``groups``. The first entry has its defaults.
HOROVOD = {
    "horovod.torch": (1.0, None),
    "horovod.torch, 5 ms": (5.0, None),
    "horovod.torch, one group": (1.0, 1),
    "horovod.torch, one group, 0.1 ms": (0.1, 1),
}
FAMILIES = {"mpi": ["hpc_dl over mpi"], "horovod": ["hpc_dl over horovod", *HOROVOD], "gloo": [DDP]}
#: DDP and hpc_dl lay their buckets out again after the first step, and the heap then settles.
WARM_UP_STEPS = 3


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


def fastest_ddp(model: torch.nn.Module) -> torch.nn.Module:
    """Wrap a model in DDP with its fastest options. The other peers broadcast no buffers either."""
    return torch.nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=True, batched_grad_copy=True, forward_sync_buffers=False
    )


@contextmanager
def distributed(
    peer: str, model: torch.nn.Module, store: str
) -> Iterator[tuple[torch.nn.Module, torch.optim.Optimizer]]:
    """Yield a peer's model and optimizer while its library runs."""
    from mpi4py import MPI

    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    named = list(model.named_parameters())
    if peer in OURS:
        with hpc_dl_over(OURS[peer]) as hvd:
            # The guard's checks become exponentially rarer, so it is timed separately.
            yield model, hvd.DistributedOptimizer(optimizer, named, guard=False)
    elif peer in HOROVOD:
        cycle_ms, groups = HOROVOD[peer]
        with plain_horovod(cycle_ms) as horovod:
            yield model, horovod.DistributedOptimizer(optimizer, named, groups=groups)
    elif peer == DDP:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        world = MPI.COMM_WORLD
        torch.distributed.init_process_group(
            "gloo", init_method=f"file://{store}", rank=world.rank, world_size=world.size
        )
        yield fastest_ddp(model), optimizer
        torch.distributed.destroy_process_group()
    else:
        yield model, optimizer


def time_steps(model: torch.nn.Module, optimizer: torch.optim.Optimizer, size: Size) -> Turn:
    """Measure the steps that follow the warm-up."""
    from mpi4py import MPI

    device = next(model.parameters()).device
    x = torch.randn(size.batch, *size.shape, device=device)
    y = torch.randint(size.classes, (size.batch,), device=device)

    def train(steps: int) -> None:
        for _ in range(steps):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        torch.get_device_module(device).synchronize()
        MPI.COMM_WORLD.Barrier()

    train(WARM_UP_STEPS)
    faults = -resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    start = time.perf_counter()
    train(size.steps)
    seconds = time.perf_counter() - start
    faults += resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    return Turn(seconds / size.steps, faults / size.steps)


def guard_seconds(model: torch.nn.Module, repeats: int) -> float:
    """Return the median seconds of one comparison of the replicas."""
    import hpc_dl.torch as hvd
    from hpc_dl.arrays import host_view
    from hpc_dl.sync.replica_guard import check_replicas
    from hpc_dl.world import current

    taken = []
    for _ in range(repeats):
        hvd.barrier()
        start = time.perf_counter()
        named = ((n, host_view(p.detach())) for n, p in model.named_parameters())
        check_replicas(current().comm, named, when=1)
        taken.append(time.perf_counter() - start)
    return float(np.median(taken))


def table(title: str, turns: dict[str, list[Turn]]) -> Results:
    """Compare each peer with DDP and with Horovod's fastest setting, round by round."""
    seconds = {peer: [turn.seconds for turn in taken] for peer, taken in turns.items()}
    references = []
    if "horovod.torch" in seconds:
        references.append(min(HOROVOD, key=lambda peer: np.median(seconds[peer])))
    if DDP in seconds:
        references.append(DDP)
    rows = []
    for peer, taken in seconds.items():
        low, middle, high = np.percentile(taken, [25, 50, 75]) * 1e3
        faults = np.median([turn.page_faults for turn in turns[peer]])
        row = [peer, f"{middle:.1f} ({low:.1f}-{high:.1f})", f"{faults:,.0f}"]
        for other in references:
            low, middle, high = np.percentile(np.divide(taken, seconds[other]), [25, 50, 75])
            row.append(f"{middle:.2f} ({low:.2f}-{high:.2f})")
        rows.append(row)
    columns = ("peer", "ms/step", "page faults/step", *(f"/ {other}" for other in references))
    return Results(title, columns, rows)


def rank_main(options: argparse.Namespace) -> None:
    """Measure one turn on this rank; rank 0 writes the result."""
    from mpi4py import MPI

    from hpc_dl.core.heap import keep_free_heap

    torch.set_num_threads(1)
    model = model_of(options.models)
    keep_free_heap(sum(p.nbytes for p in model.parameters()))
    if torch.cuda.is_available():
        local_rank = MPI.COMM_WORLD.Split_type(MPI.COMM_TYPE_SHARED).rank
        torch.cuda.set_device(local_rank % torch.cuda.device_count())
        model.cuda()
    if options.peer == GUARD:
        with hpc_dl_over("mpi"):
            turn = Turn(guard_seconds(model.cpu(), options.rounds), 0.0)
    else:
        with distributed(options.peer, model, f"{options.folder}/store") as (wrapped, optimizer):
            turn = time_steps(wrapped, optimizer, SIZES[options.models])
    if MPI.COMM_WORLD.rank == 0:
        Path(options.folder, "turn.json").write_text(json.dumps(turn))


def take_turn(peer: str, model: str, options: argparse.Namespace) -> Turn:
    """Run one peer on one model in a new job."""
    from hpc_dl.launch.driver.request import Request, launch

    with tempfile.TemporaryDirectory() as folder:
        turn = ["--peer", peer, "--models", model, "--folder", folder]
        request = Request(
            script=__file__,
            arguments=[*turn, "--rounds", str(options.rounds)],
            ranks=options.ranks,
            timeout=600,
            # One thread, because each rank has one core on a fully occupied node.
            environment={"OMP_NUM_THREADS": "1", **YIELD},
        )
        if code := launch(request, sys.stdout.buffer, sys.stderr.buffer).code:
            sys.exit(code)
        return Turn(*json.loads(Path(folder, "turn.json").read_text()))


def main() -> None:
    """Let the peers take turns, and print a table for each model."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", "--repeats", type=int, default=5)
    parser.add_argument("--models", default=",".join(SIZES))
    parser.add_argument("--families", default=",".join(FAMILIES))
    for hidden in ("--peer", "--folder"):
        parser.add_argument(hidden, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.folder:
        rank_main(options)
        return
    peers = [ALONE]
    for family in options.families.split(","):
        peers += FAMILIES[family]
    for name in options.models.split(","):
        turns: dict[str, list[Turn]] = {peer: [] for peer in peers}
        for number in range(options.rounds):
            shift = number % len(peers)
            for peer in peers[shift:] + peers[:shift]:
                turns[peer].append(take_turn(peer, name, options))
        show(table(f"{name} on {options.ranks} ranks: medians (quartiles)", turns), width=160)
        guard = take_turn(GUARD, name, options).seconds
        print(f"one check of the replica guard takes {guard * 1e3:.1f} ms", flush=True)


if __name__ == "__main__":
    main()
