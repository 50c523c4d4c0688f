"""The interface of labeled image datasets, an in-memory dataset, and synthetic data."""

from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.sampling.order import Purpose, random_bits
from hpc_dl.errors import DataError, OptionError

Indices = NDArray[np.int64]
Pixels = NDArray[np.float32]
#: The number of distinct noise images. More would only add time that is not the model's.
DISTINCT = 64


class Batch(NamedTuple):
    """A batch of images, or of token sequences, with its labels."""

    images: Pixels | Indices
    """Normalized images (batch, channels, height, width), or tokens (batch, length)."""
    labels: NDArray[np.int64]
    """Zero-based class indices (batch,), or the next tokens (batch, length)."""


class Images(Protocol):
    """A dataset of labeled images that returns batches by index."""

    @property
    def classes(self) -> int:
        """The number of classes."""

    def __len__(self) -> int:
        """Return the number of images."""

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return the images at ``indices``; ``epoch`` seeds any random augmentation."""


@dataclass(frozen=True, eq=False)
class ArrayImages:
    """An in-memory dataset of labeled images.

    Args:
        images: Normalized images of shape (n, channels, height, width).
        labels: Class indices of shape (n,), from 0 to ``classes`` - 1.
        classes: The number of classes.
    """

    images: Pixels
    labels: NDArray[np.int64]
    classes: int

    def __post_init__(self) -> None:
        if self.images.ndim != 4 or self.labels.shape != self.images.shape[:1]:
            raise DataError(
                f"images have shape {self.images.shape} and labels have shape "
                f"{self.labels.shape}; expected (n, channels, height, width) and (n,)"
            )
        if len(self.labels) and not 0 <= self.labels.min() <= self.labels.max() < self.classes:
            raise DataError(
                f"labels run from {self.labels.min()} to {self.labels.max()}; with "
                f"{self.classes} classes they must be in 0..{self.classes - 1}"
            )

    def __len__(self) -> int:
        return len(self.labels)

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return a copy of the images at ``indices``."""
        return Batch(self.images[indices], self.labels[indices])


class Split(NamedTuple):
    """A training set and a test set."""

    train: ArrayImages
    test: ArrayImages


def normalised(pixels: NDArray[np.generic], mean: float, deviation: float, scale: float) -> Pixels:
    """Scale and standardize (n, height, width) pixels, and add a channel axis."""
    standard = pixels.astype(np.float32)
    standard /= scale
    standard -= mean
    standard /= deviation
    return standard[:, np.newaxis]


@dataclass(frozen=True, eq=False)
class SyntheticImages:
    """A dataset that repeats a few images of noise; see `synthetic_images`."""

    count: int
    classes: int
    images: Pixels
    labels: NDArray[np.int64]

    def __len__(self) -> int:
        return self.count

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return the images at ``indices``."""
        chosen = indices % len(self.labels)
        return Batch(self.images[chosen], self.labels[chosen])


def synthetic_images(
    count: int, size: int, classes: int = 1000, channels: int = 3, seed: int = 0
) -> SyntheticImages:
    """Create a dataset of noise for benchmarks; it repeats 64 images, so a model can memorize it.

    Args:
        count: The length of the dataset.
        size: Height and width, in pixels.
        classes: Labels run from 0 to ``classes`` - 1.
        channels: The number of color channels.
        seed: The seed of the noise.

    Raises:
        OptionError: ``count``, ``size``, ``classes`` or ``channels`` is less than 1.
    """
    for name, value in (
        ("count", count), ("size", size), ("classes", classes), ("channels", channels)
    ):  # fmt: skip
        if value < 1:
            raise OptionError(f"synthetic_images({name}={value}): must be at least 1")
    generator = np.random.Generator(random_bits(Purpose.SYNTHETIC, seed))
    distinct = min(count, DISTINCT)
    images = generator.standard_normal((distinct, channels, size, size), np.float32)
    labels = generator.integers(0, classes, distinct, np.int64)
    return SyntheticImages(count, classes, images, labels)
