"""Time Muon's step on a mesh, beside torch's own algorithm on the same DTensors.

Run it with `hpc-dl launch -n 2 benchmarks/muon.py`.
"""

import copy
import time

import click
import numpy as np
import printing
import torch
from torch import nn
from torch.distributed.tensor import distribute_tensor

import hpc_dl.torch as hvd


def layers(count: int, width: int) -> nn.Module:
    """Return the matrices of some transformer layers."""
    torch.manual_seed(0)
    shapes = [(width, width)] * 4 + [(width, 4 * width), (4 * width, width)]
    return nn.Sequential(*(nn.Linear(*shape, bias=False) for shape in shapes * count))


@click.command()
@click.option("--depth", default=2, show_default=True, help="Number of transformer layers.")
@click.option("--width", default=256, show_default=True)
@click.option("--steps", default=5, show_default=True, help="Timed steps of each variant.")
def main(depth: int, width: int, steps: int) -> None:
    """Compare the time of the optimizer's step, and its result with that of one process."""
    hvd.init()
    alone = layers(depth, width).to(hvd.device())
    ours = list(hvd.parallelize(copy.deepcopy(alone)).parameters())
    # New parameters are not the model's, so torch's algorithm runs on them unchanged.
    theirs = [nn.Parameter(p.detach().clone()) for p in ours]
    for whole, p, q in zip(alone.parameters(), ours, theirs, strict=True):
        whole.grad = torch.randn_like(whole)
        p.grad = distribute_tensor(whole.grad, p.device_mesh, p.placements, src_data_rank=None)
        q.grad = p.grad.clone()
    variants = {
        "one process": list(alone.parameters()),
        "torch's Muon on DTensors": theirs,
        "hvd.parallelize": ours,
    }
    optimizers = [torch.optim.Muon(parameters, 0.02) for parameters in variants.values()]
    seconds = np.zeros((1 + steps, len(variants)))
    for step in range(len(seconds)):
        for way in np.roll(range(len(variants)), step):
            hvd.barrier()
            start = time.perf_counter()
            if way or hvd.rank() == 0:
                optimizers[way].step()
            if hvd.device().type != "cpu":
                torch.accelerator.synchronize()
            hvd.barrier()
            seconds[step, way] = time.perf_counter() - start
    rows = []
    for (name, parameters), times in zip(variants.items(), 1e3 * seconds[1:].T, strict=True):
        wholes = [getattr(p, "full_tensor", p.detach)() for p in parameters]
        pairs = zip(wholes, alone.parameters(), strict=True)
        error = max((x - y).abs().max().item() for x, y in pairs)
        spread = f"{np.median(times):.0f} ({times.min():.0f}-{times.max():.0f})"
        rows.append([name, spread, f"{error:.1e}"])
    if hvd.rank() == 0:
        title = f"Muon's step on {len(ours)} matrices of width {width}, with shard={hvd.size()}"
        columns = ("optimizer", "ms/step: median (range)", "largest difference from one process")
        printing.show(printing.Results(title, columns, rows))


if __name__ == "__main__":
    main()
