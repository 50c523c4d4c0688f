"""Compare the batches/s of ``hvd.DataLoader`` and torch's loader. They take turns in one process.

Each sample is a JPEG that is decoded, cropped and flipped at random. An epoch includes the start
of its workers. The CPU time includes theirs, and depends less on other load than the wall time.
"""

import argparse
import io
import os
import random
import statistics
import time
import warnings

import numpy as np
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset, TensorDataset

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


def main() -> None:
    """Compare the loaders on images, and on tensors in memory, which show the cost per batch."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--batches", type=int, default=8, help="of images in an epoch")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "This DataLoader will create")
    hvd.init()
    torch.set_num_threads(1)
    compare("images", Photos(options.batches * BATCH_SIZE), 4, options.rounds)
    compare("tensors", TensorDataset(torch.zeros(400 * BATCH_SIZE, 64)), 0, options.rounds)


if __name__ == "__main__":
    main()
