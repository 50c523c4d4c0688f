"""Compare an epoch of a prepared loader with that of torch's loader with a ``DistributedSampler``.

Run it with ``hpc-dl launch -n 2``. The two take turns, without workers, and each rank reads batches
of 32 samples that cost almost nothing, so the result shows the overhead of the loaders. The CPU
time of all ranks depends less on other load than the wall time does.
"""

import argparse
import statistics
import time

import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, TensorDataset

import hpc_dl.torch as hvd

BATCH_SIZE = 32


class Rows(Dataset):
    """A dataset class of the script's own, which is read sample by sample."""

    def __init__(self, rows: torch.Tensor):
        self.rows = rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return self.rows[index], index


def epoch_seconds(loader: DataLoader, optimizer: torch.optim.Optimizer) -> torch.Tensor:
    """Return the wall time and the CPU time of one epoch, as means over the ranks."""
    hvd.barrier()
    wall = time.perf_counter()
    cpu = time.process_time()
    for number, _ in enumerate(loader):
        if number == 0:  # A divided loop has to train.
            optimizer.step()
    return hvd.allreduce(torch.tensor([time.perf_counter() - wall, time.process_time() - cpu]))


def compare(title: str, data: Dataset, rounds: int) -> None:
    """Print the median and the quartiles of the prepared loader's time over torch's."""
    whole = DataLoader(data, BATCH_SIZE * hvd.size(), shuffle=True)
    model, prepared = hvd.prepare(torch.nn.Linear(1, 1), whole)
    optimizer = torch.optim.SGD(model.parameters())
    sharded = DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data, hvd.size(), hvd.rank()))
    loaders = (prepared, sharded)
    seconds = torch.empty(rounds + 1, 2, 2)
    for number in range(rounds + 1):
        for which in (0, 1) if number % 2 else (1, 0):
            seconds[number, which] = epoch_seconds(loaders[which], optimizer)
    for column, unit in enumerate(("wall time", "CPU time")):
        ours, theirs = seconds[1:, :, column].T  # The first round warms up.
        low, middle, high = statistics.quantiles((ours / theirs).tolist())
        if hvd.rank() == 0:
            print(
                f"{title}, {unit}: {ours.median() * 1e3:.1f} ms against torch's "
                f"{theirs.median() * 1e3:.1f} ms, ratio {middle:.2f} ({low:.2f} to {high:.2f})"
            )


def main() -> None:
    """Compare the loaders on a small and a large dataset of each kind."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    hvd.init()
    torch.set_num_threads(1)
    for batches in (16, 1024):
        rows = torch.zeros(batches * BATCH_SIZE * hvd.size(), 16)
        compare(f"dataset class of {len(rows)}", Rows(rows), options.rounds)
        compare(f"TensorDataset of {len(rows)}", TensorDataset(rows), options.rounds)


if __name__ == "__main__":
    main()
