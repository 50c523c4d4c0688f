"""Benchmark the step time of a compiled transformer on two hosts, beside compiled DDP.

    python benchmarks/compiled.py [--rate 1gbit] [--rounds 5] [--tokens 512] [--eager]

The hosts are network namespaces of this machine (as root; network_hosts.py), with one rank
and one core each. The model has 6 blocks of width 512, 20 million parameters in all, and Inductor
compiles it as a whole, unless ``--eager`` is given. DDP runs over Gloo, with bucket views.

The variants take turns, because a machine's speed drifts. Figures are medians with their quartiles,
and ratios are taken within a round. The CPU time of communication is given in two ways: as the
extra time over a step without it, and as the time of the background threads, which varies less but
omits the training thread's hooks and copies. Both are means over the ranks.
"""

import argparse
import json
import os
import sys
import tempfile
import time
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from printing import Results, show
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.launch.driver.request import Request, launch

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

BLOCKS, WIDTH, HEADS, WORDS, LENGTH = 6, 512, 8, 1024, 128
WARM, STEPS = 3, 2
DDP, OURS = "DDP", "DistributedOptimizer"
UNSPLIT, ALONE = f"{OURS}, optimize_ddp=False", "no communication"


class Block(nn.Module):
    """Causal self-attention and an MLP, each after a layer norm."""

    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Transform a batch of sequences."""
        q, k, v = self.qkv(x).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        mixed = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


def transformer() -> nn.Module:
    """Build the model, with the same weights on all ranks."""

    def forward(self: Any, tokens: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.blocks(self.words(tokens[:, :-1])))
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())

    # Dynamo caches graphs by code object, so the variants would otherwise share one.
    own = types.FunctionType(forward.__code__.replace(), globals())
    torch.manual_seed(0)
    model = type("Transformer", (nn.Module,), {"forward": own})()
    model.words = nn.Embedding(WORDS, WIDTH)
    model.blocks = nn.Sequential(*(Block() for _ in range(BLOCKS)))
    model.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WORDS))
    return model


def prepare(variant: str, count: int, eager: bool) -> Callable[[], float]:
    """Build a new model, and return a function that trains it on ``count`` tokens."""
    model = transformer()
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.01)
    if variant == DDP:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    elif variant != ALONE:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    compiled = model if eager else torch.compile(model)
    data = torch.Generator().manual_seed(hvd.rank())
    tokens = torch.randint(WORDS, (count // LENGTH, LENGTH + 1), generator=data)

    def step() -> float:
        optimizer.zero_grad()
        loss = compiled(tokens)
        loss.backward()
        optimizer.step()
        return loss.item()

    begin = time.perf_counter()
    with torch._dynamo.config.patch(optimize_ddp=variant != UNSPLIT):
        for _ in range(WARM):
            step()
    if hvd.rank() == 0:
        print(f"{variant}: warmed up in {time.perf_counter() - begin:.0f} s", flush=True)
    return step


def clocks() -> np.ndarray:
    """Return the wall time, and the CPU times of the process and of this thread."""
    return np.array([time.perf_counter(), time.process_time(), time.thread_time()])


def spread(values: np.ndarray, digits: int) -> str:
    """Format the median and the quartiles."""
    low, middle, high = (f"{x:.{digits}f}" for x in np.percentile(values, (25, 50, 75)))
    return f"{middle} ({low}-{high})"


def rank_main(options: argparse.Namespace) -> None:
    """Measure on this rank; rank 0 writes each variant's step and CPU times and last loss."""
    hvd.init("mpi")
    cores = sorted(os.sched_getaffinity(0))
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), {cores[hvd.rank() % len(cores)]})
    os.environ.update(MASTER_ADDR=options.address, MASTER_PORT="29517", GLOO_SOCKET_IFNAME="eth0")
    torch.distributed.init_process_group("gloo", rank=hvd.rank(), world_size=hvd.size())
    variants = (DDP, OURS, ALONE) if options.eager else (DDP, OURS, UNSPLIT, ALONE)
    steps = {variant: prepare(variant, options.tokens, options.eager) for variant in variants}
    seconds, cpu, background = ({variant: list[float]() for variant in steps} for _ in range(3))
    losses = {}
    for _ in range(options.rounds):
        for variant, step in steps.items():
            hvd.barrier()
            begin = clocks()
            for _ in range(STEPS):
                losses[variant] = step()
            wall, process, thread = np.transpose(hvd.allgather_object(clocks() - begin)) / STEPS
            seconds[variant].append(wall.max())
            cpu[variant].append(process.mean())
            background[variant].append((process - thread).mean())
    torch.distributed.destroy_process_group()
    if hvd.rank() == 0:
        options.out.write_text(json.dumps([seconds, cpu, background, losses]))


def main() -> None:
    """Launch the job, and print what it measured."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rate", default="1gbit", help="link rate (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each variant")
    parser.add_argument("--tokens", type=int, default=512, help="tokens per rank and step")
    parser.add_argument("--eager", action="store_true", help="do not compile the model")
    parser.add_argument("--address", help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.out:
        rank_main(options)
        return
    with Hosts(2, options.rate) as hosts, tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "results.json")
        request = Request(
            script=__file__,
            arguments=[*sys.argv[1:], f"--out={out}", f"--address={hosts.address(0)}"],
            ranks=2,
            mpirun_options=hosts.mpirun_options(1),
            environment={"OMP_NUM_THREADS": "1"},
        )
        if code := launch(request, sys.stdout.buffer, sys.stderr.buffer).code:
            sys.exit(code)
        seconds, cpu, background, losses = json.loads(out.read_text())
    extra = {variant: np.subtract(used, cpu[ALONE]) for variant, used in cpu.items()}
    figures = {"step": seconds, "extra CPU": extra, "background CPU": background}
    rows = []
    for name, times in figures.items():
        rows.append([f"{name}, ms", *(spread(np.multiply(x, 1e3), 0) for x in times.values())])
        rows.append(["  of DDP's", *(spread(np.divide(x, times[DDP]), 2) for x in times.values())])
    rows.append(["last loss", *("" if name == ALONE else f"{x:.4f}" for name, x in losses.items())])
    model = "an eager transformer" if options.eager else "a compiled transformer"
    title = f"{model}, {options.tokens} tokens per rank, links of {options.rate}"
    show(Results(title, ("", *seconds), rows))


if __name__ == "__main__":
    main()
