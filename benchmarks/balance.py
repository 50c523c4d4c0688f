"""Benchmark load balancing: the time to a target loss with a straggler, against equal batches.

    python benchmarks/balance.py [--case work] [--batch 64] [--plain-malloc]

Real ranks train a small network on handwritten digits, with the same global batch in each step:

* ``work``: two ranks, each on its own core. The straggler computes each gradient four times.
* ``sleep``: four ranks, which sleep for each sample to simulate an accelerator. The straggler
  sleeps four times as long.

Both cases then run without a straggler, where balancing must cost nothing.

The theoretical speedups are 2.5 and 3.25: the fast one of two ranks gets 4/5 of the samples, and
each fast one of four gets 4/13. The two runs alternate after each epoch, because a machine's speed
drifts. Computing the test loss is not timed. The command fails if a target is missed.

The result of ``work`` varies by 10% between runs.
"""

import argparse
import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from ddp import run_ranks
from printing import Results, show
from torch.nn.functional import cross_entropy

import hpc_dl.torch as hvd
from hpc_dl.data import ShardedSampler, digits
from hpc_dl.jobs.models.digits_torch import digits_cnn

SLOWNESS = 4
HOW = {"equal batches": None, "balance": "speed"}
#: The loss on the test images that ends a run.
GOAL = 0.15


class Case(NamedTuple):
    """A job in which one rank may be a straggler."""

    ranks: int
    batch: int
    """The batch size per rank without balancing."""
    rate: float
    """The learning rate, chosen so that a run takes about 200 steps."""
    sleep: float
    """The seconds of sleep per sample; with 0 the rank computes instead."""
    most: float
    """The theoretical speedup of balancing with a straggler."""
    target: float


CASES = {
    "work": Case(2, 128, 0.04, 0.0, 2.5, 2.2),
    "sleep": Case(4, 64, 0.15, 7.5e-4, 3.25, 2.8),
}
#: The target without a straggler: no slower, within the noise between runs.
EQUAL_TARGET = 0.97
#: Otherwise glibc returns the activations of a large batch to the system after each step, and the
#: next step's page faults make it disproportionately slow. This applies to both runs.
KEEP_MEMORY = {"MALLOC_TRIM_THRESHOLD_": str(1 << 30), "MALLOC_MMAP_THRESHOLD_": str(32 << 20)}


def slow_down(
    case: Case, slowness: int, net: torch.nn.Module
) -> Callable[[torch.Tensor, torch.Tensor], None]:
    """Return the extra work that this rank does for each batch."""
    factor = slowness if hvd.rank() == hvd.size() - 1 else 1
    if case.sleep:
        return lambda x, y: time.sleep(case.sleep * factor * len(x))
    twin = digits_cnn()
    twin.load_state_dict(net.state_dict())

    def repeat(x: torch.Tensor, y: torch.Tensor) -> None:
        for _ in range(factor - 1):
            cross_entropy(twin(x), y).backward()

    return repeat


def train(case: Case, slowness: int, balance: str | None, data: Any) -> Iterator[float]:
    """Train until the loss is low enough; yield the seconds of each epoch."""
    torch.manual_seed(1)
    net: torch.nn.Module = digits_cnn()
    if case.sleep:  # Its time is negligible.
        net = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 64), torch.nn.ReLU())
        net.append(torch.nn.Linear(64, 10))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(net.parameters(), case.rate), net.named_parameters()
    )
    hvd.broadcast_parameters(net.state_dict())
    test_x, test_y = map(torch.from_numpy, data.test.batch(np.arange(len(data.test))))
    more = slow_down(case, slowness, net)
    sampler = ShardedSampler(
        len(data.train), hvd.rank(), hvd.size(), case.batch, remainder="drop", balance=balance
    )
    loss = math.inf
    while loss > GOAL:
        hvd.barrier()
        begin = time.perf_counter()
        for batch in sampler.count(sampler.batches):
            x, y = map(torch.from_numpy, data.train.batch(np.array(batch)))
            optimizer.zero_grad()
            more(x, y)
            (cross_entropy(net(x), y) * sampler.weight).backward()
            optimizer.step()
        yield time.perf_counter() - begin
        with torch.no_grad():
            loss = float(hvd.broadcast(cross_entropy(net(test_x), test_y), 0))


def rank_main(options: argparse.Namespace) -> None:
    """Measure on this rank; rank 0 writes the results."""
    torch.set_num_threads(1)
    hvd.init("mpi")
    case, cores = CASES[options.case], sorted(os.sched_getaffinity(0))
    case = case._replace(batch=options.batch or case.batch)
    if not case.sleep and len(cores) >= hvd.size():
        os.sched_setaffinity(0, {cores[hvd.rank()]})
    data, found = digits(), dict[str, dict[str, list[float]]]()
    next(train(case, SLOWNESS, None, data))  # The first steps of a process load libraries.
    for name, slowness in (("one slow", SLOWNESS), ("equal", 1)):
        turns = [*zip_longest(*(train(case, slowness, how, data) for how in HOW.values()))]
        found[name] = {how: [t[i] for t in turns if t[i] is not None] for i, how in enumerate(HOW)}
    if hvd.rank() == 0:
        Path(options.out).write_text(json.dumps(found))


def main() -> None:
    """Launch the jobs, print what they measured, and compare it with the targets."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--case", choices=list(CASES), help="run only this case")
    parser.add_argument(
        "--batch", type=int, default=0, help="batch size per rank, instead of the case's"
    )
    parser.add_argument(
        "--plain-malloc", action="store_true", help="keep glibc's default malloc settings"
    )
    parser.add_argument("--out", help="(internal)")
    options = parser.parse_args()
    if options.out:
        rank_main(options)
        return
    if not options.plain_malloc:
        os.environ.update(KEEP_MEMORY)
    rows, missed = [], []
    for name, case in CASES.items():
        if options.case not in (None, name):
            continue
        found = run_ranks(__file__, {"case": name, "batch": options.batch}, case.ranks)
        limits = {"one slow": (case.target, case.most), "equal": (EQUAL_TARGET, 1.0)}
        for ranks, (target, most) in limits.items():
            runs = found[ranks]
            seconds = [sum(runs[how]) for how in HOW]
            cells = [f"{sum(runs[how]):.1f} ({len(runs[how])} epochs)" for how in HOW]
            sooner, label = seconds[0] / seconds[1], f"{case.ranks} ranks, {name}, {ranks}"
            rows.append([label, *cells, f"{sooner:.2f}", f"{target:.2f}", f"{most:.2f}"])
            if sooner < target:
                missed.append(label)
    columns = ("", *HOW, "speedup", "target", "at most")
    show(Results(f"seconds until the test loss is {GOAL:g}", columns, rows))
    if missed:
        sys.exit(f"missed: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
