"""Samples of different sizes: what ``ShardedSampler(costs=..., budget=...)`` gains and costs.

python benchmarks/sizes.py [--samples N] [waiting] [sampler] [example]

waiting: a rank's time is taken to be the sum of its costs, which are log-normal. The share of a
step spent waiting is 1 - mean / max over the ranks. No split can do better than the largest sample
of a global batch, which gives the bound.

sampler: one rank's CPU time per step, for reading a batch's indices and counting it.

example: the network of examples/science on 4 ranks. The samplers take turns, an epoch at a time.
With fewer cores than ranks, a waiting rank lends its core to the others, which hides the gain; so
the CPU time of each step's slowest rank in forward and backward is given too.
"""

import argparse
import functools
import itertools
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import numpy as np
from printing import Results, show

from hpc_dl.data import ShardedSampler
from hpc_dl.data.sampling import order
from hpc_dl.data.sampling.batch_split import Division
from hpc_dl.data.sampling.costs import Costs, Dealer

PARTS, RANKS, SIGMAS = ("waiting", "sampler", "example"), (8, 64, 8192), (0.5, 0.75, 1.0)
#: The mean number of samples per rank, and the ranks of a node.
BATCH, NODE = 8, 8


def log_normal(count: int, sigma: float) -> np.ndarray:
    costs = np.random.default_rng(0).standard_normal(count, np.float32)
    costs *= sigma
    return np.exp(costs, out=costs)


def waiting() -> Results:
    rows = []
    for sigma, size in itertools.product(SIGMAS, RANKS):
        per_step, steps = BATCH * size, max(16, 16_000 // size)
        values = log_normal(steps * per_step, sigma)
        costs, division = Costs(values), Division(0, size, per_step, "uneven")
        dealers = [Dealer(costs, None, division, x) for x in ((), [r // NODE for r in range(size)])]
        longest = np.zeros(4)
        for batch in np.arange(len(values)).reshape(steps, per_step):
            own = costs.of(batch)
            splits = [np.arange(per_step) % size, *(dealer.ranks(batch) for dealer in dealers)]
            in_turn, dealt, by_node = (np.bincount(ranks, own).max() for ranks in splits)
            longest += in_turn, dealt, max(own.max(), own.sum() / size), by_node
        shares = 1 - values.sum(dtype=np.float64) / size / longest
        rows.append([str(sigma), f"{size:,}", *(f"{max(0, share):.1%}" for share in shares)])
    columns = ("Sigma", "Ranks", "Without costs", "With costs", "Bound", f"Within nodes of {NODE}")
    return Results(f"Share of a step spent waiting, {BATCH} samples per rank", columns, rows)


def step_milliseconds(sampler: ShardedSampler, steps: int) -> str:
    loop = sampler.count(sampler.batches)
    next(loop)  # shuffles
    began = time.process_time()
    done = sum(1 for _ in itertools.islice(loop, steps))
    return f"{(time.process_time() - began) / done * 1e3:.2f}"


def sampler_time(samples: int) -> Results:
    values = log_normal(samples, 0.5)
    began = time.process_time()
    costs, checked = Costs(values), time.process_time()
    budget, rows = BATCH * float(values.mean()), []
    # Few samples exceed a budget of 8 mean samples, but they would be refused.
    fitting = Costs(np.minimum(values, np.float32(0.999 * budget)))
    # All samplers have the same order, so it is shuffled once.
    with mock.patch.object(order, "permutation", functools.cache(order.permutation)):
        shuffling = time.process_time()
        order.permutation(samples, 0, 0)
        shuffled = time.process_time()
        for size in RANKS:
            create = functools.partial(ShardedSampler, samples, 0, size, remainder="drop")
            steps = max(20, 16_000 // size)
            samplers = (
                create(BATCH),
                create(BATCH, costs=costs),
                create(costs=fitting, budget=budget),
            )
            rows.append([f"{size:,}", *(step_milliseconds(x, steps) for x in samplers)])
    title = (
        f"ms per step, {samples:,} samples (once: {checked - began:.1f} s to check the costs; per "
        f"epoch: {shuffled - shuffling:.1f} s to shuffle, also without costs)"
    )
    return Results(title, ("Ranks", "Without costs", "With costs", "With a budget"), rows)


def example_on_rank(rounds: int = 3) -> None:
    import torch
    from torch.utils.data import DataLoader, DistributedSampler

    import hpc_dl.torch as hvd

    sys.path.insert(0, str(Path(__file__).parents[1] / "examples" / "science"))
    from potential import Potential, clusters, collate, losses

    hvd.init()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rank, size, data, model = hvd.rank(), hvd.size(), clusters(1024, seed=0), Potential()
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters(), 0.001))
    plain = DistributedSampler(data, size, rank)
    dealt = ShardedSampler(len(data), rank, size, BATCH, costs=[x.edges.shape[1] for x in data])
    loaders = {
        "DistributedSampler": DataLoader(data, BATCH, sampler=plain, collate_fn=collate),
        "costs=": DataLoader(data, batch_sampler=dealt.batches, collate_fn=collate),
    }
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in loaders}
    for epoch, (name, loader) in itertools.product(range(1 + rounds), loaders.items()):
        plain.set_epoch(epoch)
        is_dealt, computing = name == "costs=", []
        hvd.barrier()
        began = time.perf_counter()
        for batch in dealt.count(loader) if is_dealt else loader:
            optimizer.zero_grad()
            start = time.thread_time()
            (losses(model, batch).mean() * (dealt.weight if is_dealt else 1)).backward()
            computing.append(time.thread_time() - start)
            optimizer.step()
        seconds = time.perf_counter() - began
        slowest = np.max(hvd.allgather_object(computing), axis=0).mean()
        if epoch:  # The first is a warm-up.
            times[name].append((seconds / len(computing), slowest))
    if rank == 0:
        medians = {name: np.median(x, axis=0) for name, x in times.items()}
        base = medians["DistributedSampler"]
        rows = [
            [
                name,
                *(text for i in (0, 1) for text in (f"{x[i] * 1e3:.1f}", f"{base[i] / x[i]:.2f}")),
            ]
            for name, x in medians.items()
        ]
        columns = ("Sampler", "ms/step", "Speedup", "Slowest rank's CPU, ms", "Speedup")
        title = f"examples/science on {size} ranks"
        show(Results(title, columns, rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}; by default all")
    parser.add_argument("--samples", type=int, default=100_000_000)
    parser.add_argument("--ranks", type=int, default=4, help="of the example")
    parser.add_argument("--on-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown parts: {', '.join(unknown)}")
    if options.on_rank:
        example_on_rank()
        return
    parts = options.parts or PARTS
    if "waiting" in parts:
        show(waiting())
    if "sampler" in parts:
        show(sampler_time(options.samples))
    if "example" in parts:
        launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(options.ranks)]
        subprocess.run([*launch, __file__, "--on-rank"], check=True, timeout=600)


if __name__ == "__main__":
    main()
