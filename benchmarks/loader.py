"""Compare the batches/s of ``hvd.DataLoader`` and torch's loader. They take turns in one process.

Each sample is a JPEG that is decoded, cropped and flipped at random. An epoch includes the start
of its workers. The CPU time includes theirs, and depends less on other load than the wall time.

The first batch of a long epoch is timed in a fork, from the loader's creation on. Its memory is the
growth of the fork's peak resident size. A shuffled epoch needs memory in both loaders, so that of
10^9 samples is left out.
"""

import argparse
import io
import multiprocessing
import os
import random
import resource
import statistics
import time
import warnings

import numpy as np
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset, RandomSampler, SubsetRandomSampler

import hpc_dl.torch as hvd

BATCH_SIZE = 32


class Photos(Dataset):
    """JPEGs of ImageNet's typical size, with its usual augmentation."""

    def __init__(self, samples: int):
        pixels = np.random.default_rng(0).integers(0, 256, (94, 125, 3), np.uint8)
        file = io.BytesIO()
        Image.fromarray(pixels).resize((500, 375)).save(file, "JPEG", quality=90)
        self.content = file.getvalue()
        self.samples = samples

    def __len__(self) -> int:
        return self.samples

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        left = random.randrange(200)
        top = random.randrange(75)
        image = Image.open(io.BytesIO(self.content))
        box = (left, top, left + 300, top + 300)
        pixels = torch.from_numpy(
            np.array(image.resize((224, 224), Image.Resampling.BILINEAR, box))
        )
        return pixels.flip(1) if torch.rand(()) < 0.5 else pixels, index


def epoch_seconds(loader: DataLoader) -> tuple[float, float]:
    """Return the wall time and the CPU time of one epoch."""
    wall = time.perf_counter()
    cpu = sum(os.times()[:4])
    for _ in loader:
        pass
    return time.perf_counter() - wall, sum(os.times()[:4]) - cpu


def compare(title: str, data: Dataset, workers: int, rounds: int) -> None:
    """Print the medians of both loaders, and the quartiles of their ratio."""
    kinds = (hvd.DataLoader, DataLoader)
    loaders = [kind(data, BATCH_SIZE, shuffle=True, num_workers=workers) for kind in kinds]
    seconds = np.empty((rounds + 1, 2, 2))
    for number in range(rounds + 1):
        for which in (0, 1) if number % 2 else (1, 0):
            seconds[number, which] = epoch_seconds(loaders[which])
    rates = len(loaders[0]) / seconds[1:]  # The first round warms up.
    for column, unit in enumerate(("batches/s", "batches/CPU second")):
        ours, theirs = rates[:, :, column].T
        low, middle, high = statistics.quantiles(ours / theirs)
        print(
            f"{title}, {workers} workers, {unit}: {np.median(ours):.1f} against torch's "
            f"{np.median(theirs):.1f}, ratio {middle:.2f} ({low:.2f} to {high:.2f})"
        )


def first_batch(is_ours: bool, order: str, samples: int) -> tuple[float, float]:
    """Return the seconds and the MB that it takes to create a loader and to get its first batch."""
    data = range(samples)
    sampler = {
        "sequential": None,
        "with replacement": RandomSampler(data, replacement=True),
        "shuffled": RandomSampler(data),
        "custom": SubsetRandomSampler(data),
    }[order]
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    begin = time.perf_counter()
    next(iter((hvd.DataLoader if is_ours else DataLoader)(data, BATCH_SIZE, sampler=sampler)))
    seconds = time.perf_counter() - begin
    return seconds, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024


def compare_first_batches() -> None:
    """Print the time and the memory to the first batch of long epochs."""
    for order in ("sequential", "with replacement", "shuffled", "custom"):
        for power in (6, 7) if order in ("shuffled", "custom") else (6, 7, 9):
            results = []
            for is_ours in (True, False):
                with multiprocessing.get_context("fork").Pool(1) as pool:
                    seconds, size = pool.apply(first_batch, (is_ours, order, 10**power))
                results.append(f"{seconds:.3f} s and {size:.0f} MB")
            print(f"first batch of 10^{power}, {order}: {results[0]} against torch's {results[1]}")


def main() -> None:
    """Compare the loaders on images, and on the first batch of long epochs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--batches", type=int, default=8, help="of images in an epoch")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "This DataLoader will create")
    hvd.init()
    torch.set_num_threads(1)
    compare("images", Photos(options.batches * BATCH_SIZE), 4, options.rounds)
    compare_first_batches()


if __name__ == "__main__":
    main()
