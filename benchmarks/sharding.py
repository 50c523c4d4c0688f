"""Benchmark optimizer state sharding (ZeRO): memory, and the time of reduction plus update.

    python benchmarks/sharding.py [--ranks 1,2,4] [--parameters 100] [--rounds 1]
                                  [--without FSDP2] [--markdown FILE] [--elastic 1]

The model is a chain of linear layers, and the optimizer is Adam. ``computation`` is forward and
backward alone; the rest of a step is the gradient reduction, the update and the all-gather of the
weights. All peers run in the same processes, and those with similar times alternate after every
step. Figures are medians of a few steps. With one backward pass per step, as here,
``shard="gradients"`` behaves like ``shard="optimizer"``.

Memory is that of one rank's tensors: the optimizer state, the peak size of the gradients, and the
reduction buffers. On 4 ranks the benchmark needs 20 GB.

The last table compares the results with the goals: a state of 1/n plus at most 5%; gradients of 1/n
plus the largest parameter, including buffers; and less time than without sharding and than the
alternatives.

With ``--elastic 1`` the job is fault-tolerant, and the only peer is sharding without replicas,
which users cannot select. A further table shows the cost of the replicas in memory and in CPU time
of the update, which other processes hardly affect.
"""

import argparse
import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from ddp import measure, measure_together, run_ranks
from printing import Results, markdown, show

import hpc_dl.torch as hvd
from hpc_dl.sync.zero import replicas as placement
from hpc_dl.torch.zero.gradient import ShardedGradient
from hpc_dl.torch.zero.reduction import ShardedReduction

WIDTH, BATCH = 2048, 16
#: The learning rate leaves the weights nearly unchanged.
Adam = partial(torch.optim.Adam, lr=1e-9)
COMPUTATION, WHOLE = "computation", "hpc_dl.torch"
OPTIMIZER = 'shard="optimizer"'
NO_COPIES = f"{OPTIMIZER}, no copies"
ZERO, FSDP = "ZeroRedundancyOptimizer", "FSDP2"
#: Peers whose difference is below the drift in a machine's speed; they alternate after every step.
CLOSE = (COMPUTATION, WHOLE, OPTIMIZER, NO_COPIES, f"{ZERO}, hpc_dl")
MB = 1 << 20
#: The number of warm-up steps, which plan and allocate, and of timed steps.
WARM_UP, REPEATS = 2, 3
#: The maximum time of reduction and update relative to no sharding, by number of ranks.
OF_WHOLE = {2: 0.8, 4: 0.6}


def new_model(millions: int) -> torch.nn.Sequential:
    """Return a model with ``millions`` million parameters, whose layers preserve magnitudes."""
    layers = max(1, round(millions * 1e6 / WIDTH**2))
    with torch.device("meta"):
        model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    model.to_empty(device="cpu")
    for parameter in model.parameters():
        # Not zeros, for which Adam's square root takes six times as long.
        torch.nn.init.constant_(parameter, 1 / WIDTH)
    return model


def stepper(model: torch.nn.Module, optimizer: torch.optim.Optimizer | None) -> Callable[[], None]:
    """Return a function that runs one step; without an optimizer, only forward and backward."""
    x = torch.randn(BATCH, WIDTH)

    def step() -> None:
        model.zero_grad()
        model(x).square().mean().backward()
        if optimizer is not None:
            optimizer.step()

    return step


def makers(millions: int, gloo: dist.ProcessGroup) -> dict[str, Callable[[], Callable[[], None]]]:
    """Return a factory for each peer that creates its training step function."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    ours = dist.group.WORLD

    def adapter(shard: str | None) -> Callable[[], None]:
        model = new_model(millions)
        options = {"named_parameters": model.named_parameters(), "shard": shard}
        return stepper(model, hvd.DistributedOptimizer(Adam(model.parameters()), **options))

    def zero(group: dist.ProcessGroup) -> Callable[[], None]:
        model = torch.nn.parallel.DistributedDataParallel(new_model(millions), process_group=group)
        own = ZeroRedundancyOptimizer(model.parameters(), Adam, process_group=group)
        return stepper(model, own)

    def fsdp(group: dist.ProcessGroup) -> Callable[[], None]:
        model, mesh = new_model(millions), DeviceMesh.from_group(group, "cpu")
        for layer in (*model, model):
            fully_shard(layer, mesh=mesh)
        return stepper(model, Adam(model.parameters()))

    found = {
        COMPUTATION: lambda: stepper(new_model(millions), None),
        WHOLE: lambda: adapter(None),
        OPTIMIZER: lambda: adapter("optimizer"),
    }
    if hvd.size() > 1:
        for name, group in (("gloo", gloo), ("hpc_dl", ours)):
            found[f"{ZERO}, {name}"] = lambda group=group: zero(group)
            found[f"{FSDP}, {name}"] = lambda group=group: fsdp(group)
    return found


def wrapped(model: torch.nn.Module, peer: str) -> Any:
    """Return an optimizer with or without ``shard="optimizer"``; see ``elastic_makers``."""
    shard = None if peer == WHOLE else "optimizer"
    place = (lambda nodes: ()) if peer == NO_COPIES else placement.place_replicas
    with mock.patch.object(placement, "place_replicas", place):
        options = {"named_parameters": model.named_parameters(), "shard": shard}
        return hvd.DistributedOptimizer(Adam(model.parameters()), **options)


def elastic_makers(millions: int) -> dict[str, Callable[[], Callable[[], None]]]:
    """Return the step factories of the peers in an elastic job."""

    def adapter(peer: str) -> Callable[[], None]:
        model = new_model(millions)
        return stepper(model, wrapped(model, peer))

    return {
        COMPUTATION: lambda: stepper(new_model(millions), None),
        **{peer: partial(adapter, peer) for peer in (WHOLE, OPTIMIZER, NO_COPIES)},
    }


def cost_of_update(millions: int, peer: str) -> tuple[float, float]:
    """Return the optimizer state's size in MB, and the CPU time of its update in ms."""
    model, taken = new_model(millions), list[float]()
    optimizer = wrapped(model, peer)
    optimizer.register_step_pre_hook(lambda *_: taken.append(-time.thread_time()))
    optimizer.register_step_post_hook(lambda *_: taken.append(taken.pop() + time.thread_time()))
    step = stepper(model, optimizer)
    for _ in range(WARM_UP + REPEATS):
        step()
    state = [x for entry in optimizer.state.values() for x in entry.values()]
    return sum(x.nbytes for x in state) / MB, float(np.median(taken[WARM_UP:])) * 1e3


def memory(millions: int, shard: str | None) -> dict[str, int]:
    """Return the bytes of optimizer state, peak gradients and reduction buffers."""
    model = new_model(millions)
    parameters = list(model.parameters())
    options = {"named_parameters": model.named_parameters(), "shard": shard}
    optimizer = hvd.DistributedOptimizer(Adam(parameters), **options)
    step, most, buffers = stepper(model, optimizer), 0, 0
    step()
    reduction = optimizer._synchronizer.reduction
    if reduction is not None:
        complete = reduction.complete

        def count(ready: list[torch.Tensor]) -> None:
            nonlocal most
            grads = [p.grad for p in parameters if p.grad is not None]
            own = {x.data_ptr(): x.nbytes for x in grads if not isinstance(x, ShardedGradient)}
            most = max(most, sum(own.values()))
            complete(ready)

        reduction.complete = count
        step()
        if isinstance(reduction, ShardedReduction):
            buffers = reduction.exchange.buffer_bytes
    states = [x for entry in optimizer.state.values() for x in entry.values()]
    pieces = getattr(getattr(optimizer, "_sharded", None), "_gradients", {})
    return {
        "state": sum(x.nbytes for x in states if isinstance(x, torch.Tensor)),
        "gradients": (most if reduction is not None else sum(p.grad.nbytes for p in parameters))
        + sum(x.nbytes for x in pieces.values()),
        "buffers": buffers,
    }


def rank_main(options: argparse.Namespace) -> None:
    """Measure on this rank; rank 0 writes the results."""
    torch.set_num_threads(1)
    hvd.init(None if options.elastic else "mpi")
    store = f"file://{options.out}.store"
    backend = "gloo" if options.elastic else "hpc_dl"
    dist.init_process_group(backend, store, rank=hvd.rank(), world_size=hvd.size())
    millions = options.parameters
    held = {str(shard): memory(millions, shard) for shard in (None, "optimizer")}
    updates = {}
    if options.elastic:
        peers = elastic_makers(millions)
        updates = {p: cost_of_update(millions, p) for p in (WHOLE, OPTIMIZER, NO_COPIES)}
    else:
        peers = makers(millions, dist.new_group(backend="gloo"))
    unwanted = tuple(filter(None, options.without.split(",")))
    peers = {name: make for name, make in peers.items() if not name.startswith(unwanted)}
    close = {name: make for name, make in peers.items() if name in CLOSE}
    others = {name: make for name, make in peers.items() if name not in CLOSE}
    seconds = measure(others, options.rounds, warm_up=WARM_UP, repeats=REPEATS)
    seconds |= measure_together(close, 1, WARM_UP, 2 * options.rounds * REPEATS)
    seconds = {name: seconds[name] for name in peers}
    if hvd.rank() == 0:
        found = {"memory": held, "seconds": seconds, "updates": updates}
        Path(options.out).write_text(json.dumps(found))
    dist.destroy_process_group()


def medians(results: dict[str, dict]) -> tuple[dict[str, float], dict[str, float]]:
    """Return each peer's ms/step, with and without the computation."""
    median = {peer: float(np.median(taken)) * 1e3 for peer, taken in results["seconds"].items()}
    return median, {peer: taken - median[COMPUTATION] for peer, taken in median.items()}


def goals(by_ranks: dict[int, dict[str, dict]]) -> Results:
    """Compare the results on several ranks with the goals; there are none for elastic jobs."""
    rows = []
    for ranks, results in by_ranks.items():
        _, rest = medians(results)
        if ranks == 1 or NO_COPIES in rest:
            continue
        whole = results["memory"]["None"]
        largest = (WIDTH + 1) * WIDTH * 4  # with its bias, whose gradient comes from the same call
        state, gradients = whole["state"], whole["gradients"] / ranks + largest
        others = {peer: taken for peer, taken in rest.items() if peer.startswith((ZERO, FSDP))}
        fastest = min(others, key=lambda peer: others[peer])
        held = results["memory"]["optimizer"]
        with_buffers = held["gradients"] + held["buffers"]
        found = [
            ("optimizer state, of 1/n", held["state"] / (state / ranks), 1.05),
            ("gradients and buffers, of 1/n + largest", with_buffers / gradients, 1.0),
            (f"time, of {WHOLE}", rest[OPTIMIZER] / rest[WHOLE], OF_WHOLE.get(ranks, 1.0)),
            (f"time, of {fastest}", rest[OPTIMIZER] / rest[fastest], 1.0),
        ]
        for what, ratio, goal in found:
            met = "yes" if ratio <= goal else "no"
            rows.append([f"{ranks} ranks: {what}", f"{ratio:.3f}", f"{goal:.2f}", met])
    return Results("Results and goals", ("", "ratio", "at most", "met"), rows)


def tables(by_ranks: dict[int, dict[str, dict]], millions: int) -> list[Results]:
    """Summarize the measurements; the first table is the one in benchmarks/README.md."""
    peers = dict.fromkeys(peer for results in by_ranks.values() for peer in results["seconds"])
    rows = []
    for peer in peers:
        cells = []
        for results in by_ranks.values():
            median, rest = medians(results)
            found = median if peer == COMPUTATION else rest
            cells.append(f"{found[peer]:.0f}" if peer in found else "")
        shard = {WHOLE: "None", OPTIMIZER: "optimizer"}.get(peer)
        for what in ("state", "gradients", "buffers") if shard else ():
            held = [results["memory"][shard][what] / MB for results in by_ranks.values()]
            cells.append(" / ".join(f"{size:.0f}" for size in held))
        rows.append([peer, *cells, *[""] * (len(by_ranks) + 3 - len(cells))])
    counts = [f"{ranks} rank{'s' * (ranks > 1)}" for ranks in by_ranks]
    title = (
        f"Adam on {millions} million parameters in linear layers of {WIDTH**2 * 4 / MB:.0f} MB: "
        "ms/step beyond forward and backward, and MB per rank"
    )
    columns = ("", "MB of state", "ms/update")
    updates = [
        Results(
            f"{count}, each shard on two of them: CPU time of the optimizer",
            columns,
            [[peer, f"{size:.0f}", f"{ms:.0f}"] for peer, (size, ms) in results["updates"].items()],
        )
        for count, results in zip(counts, by_ranks.values(), strict=True)
        if results["updates"]
    ]
    return [
        Results(title, ("", *counts, "optimizer", "gradients", "buffers"), rows),
        *(updates or [goals(by_ranks)]),
    ]


def main() -> None:
    """Launch the jobs and print what they measured."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", default="1,2,4")
    parser.add_argument("--parameters", type=int, default=100, help="millions")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--without", default="", help="peers to skip, such as FSDP2,Zero")
    parser.add_argument("--markdown", type=Path, help="write the tables to this file")
    parser.add_argument("--elastic", type=int, default=0, help="1 runs a fault-tolerant job")
    parser.add_argument("--out", help="(internal)")
    options = parser.parse_args()
    if options.out:
        rank_main(options)
        return
    ranks = [int(number) for number in options.ranks.split(",")]
    elastic = options.elastic
    names = ("parameters", "rounds", "elastic", "without")
    given = {name: getattr(options, name) for name in names}
    measured = {number: run_ranks(__file__, given, number, bool(elastic)) for number in ranks}
    found = tables(measured, options.parameters)
    for table in found:
        show(table)
    if options.markdown:
        options.markdown.write_text("\n".join(map(markdown, found)))


if __name__ == "__main__":
    main()
