"""An ImageNet-style dataset with one directory per class, decoded on demand."""

import logging
import os
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.image_decoding import centre_crop, decode_image, random_crop, require_pillow
from hpc_dl.data.images import Batch, Indices, Pixels
from hpc_dl.data.listing import Listing, list_images
from hpc_dl.data.sampling.order import Purpose, random_bits
from hpc_dl.errors import DataError, OptionError

if TYPE_CHECKING:
    from PIL import Image

log = logging.getLogger("hpc_dl")

#: The value of Pillow's ``Resampling.BILINEAR``.
BILINEAR = 2

#: Mean and deviation of ImageNet's red, green and blue, scaled to 0..1.
MEAN = np.array([0.485, 0.456, 0.406], np.float32)
DEVIATION = np.array([0.229, 0.224, 0.225], np.float32)

#: This many images, plus 1%, may be undecodable before the dataset counts as corrupt.
BROKEN = 10


class DecodedImages(ABC):
    """Labeled images that a thread pool decodes, crops and normalizes on demand."""

    size: int
    augment: bool
    seed: int
    workers: int

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of images."""

    @abstractmethod
    def _decode(self, index: int) -> "tuple[Image.Image, int] | DataError":
        """Return an image and its label, or the error that prevents decoding it."""

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Decode images into a normalized float32 batch of shape (batch, 3, size, size).

        With augmentation, an image that cannot be decoded is replaced, label included, by the next
        one that can, and a warning names the file.

        Raises:
            DataError: Too many images cannot be decoded, or any without augmentation.
        """

        def load(index: np.int64) -> tuple[Pixels, int]:
            pixels, label = self._load(int(index), epoch)
            standard = (pixels.astype(np.float32) / np.float32(255) - MEAN) / DEVIATION
            return np.ascontiguousarray(standard.transpose(2, 0, 1)), label

        if not len(indices):
            return Batch(np.empty((0, 3, self.size, self.size), np.float32), np.empty(0, np.int64))
        images, labels = zip(*self._threads.map(load, indices), strict=True)
        return Batch(np.stack(images), np.array(labels, np.int64))

    def raw_batch(
        self, indices: Indices, epoch: int = 0
    ) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
        """Decode the same images as `batch`, but leave their normalization to the GPU.

        Returns:
            uint8 pixels of shape (batch, size, size, 3), and the labels.

        Raises:
            DataError: Too many images cannot be decoded, or any without augmentation.
        """
        pixels = np.empty((len(indices), self.size, self.size, 3), np.uint8)
        labels = np.empty(len(indices), np.int64)

        def load(row: int) -> None:
            pixels[row], labels[row] = self._load(int(indices[row]), epoch)

        list(self._threads.map(load, range(len(indices))))
        return pixels, labels

    @cached_property
    def _broken(self) -> set[int]:
        return set()

    @cached_property
    def _threads(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(self.workers, thread_name_prefix="decode")

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name != "_threads"}

    def _load(self, index: int, epoch: int) -> tuple[NDArray[np.uint8], int]:
        """Return an image and its label, or the next intact image if this one is corrupt."""
        found = index
        while True:
            decoded = self._decode(found)
            if not isinstance(decoded, DataError):
                return self._crop(decoded[0], index, epoch), decoded[1]
            self._add_broken(found, decoded)
            found = (found + 1) % len(self)

    def _add_broken(self, index: int, error: DataError) -> None:
        if not self.augment:
            raise DataError(
                f"{error}. Another image in its place would falsify an evaluation. "
                "`hpc-dl data pack` leaves out the files that it cannot read"
            ) from error
        known = index in self._broken
        self._broken.add(index)
        if len(self._broken) > min(BROKEN + len(self) // 100, len(self) - 1):
            raise DataError(
                f"{error}. So far, {len(self._broken)} of {len(self)} images could not be decoded"
            ) from error
        if not known:
            log.warning("%s. The next image is used instead", error)

    def _crop(self, image: "Image.Image", index: int, epoch: int) -> NDArray[np.uint8]:
        box, mirrored = centre_crop(*image.size), False
        if self.augment:
            generator = np.random.Generator(random_bits(Purpose.AUGMENT, self.seed, epoch, index))
            box = random_crop(*image.size, generator)
            mirrored = bool(generator.random() < 0.5)
        pixels = np.asarray(image.resize((self.size, self.size), BILINEAR, box=box), np.uint8)
        return pixels[:, ::-1] if mirrored else pixels


@dataclass(frozen=True, eq=False)
class ImageFolder(DecodedImages):
    """Labeled image files; see `image_folder`."""

    folder: Path
    listing: Listing
    size: int
    augment: bool
    seed: int
    workers: int

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the class directories; a label is an index into them."""
        return self.listing.names

    @property
    def labels(self) -> NDArray[np.int64]:
        """The label of each image."""
        return self.listing.labels

    @property
    def classes(self) -> int:
        """The number of classes."""
        return len(self.names)

    def __len__(self) -> int:
        return len(self.listing.paths)

    def _decode(self, index: int) -> "tuple[Image.Image, int] | DataError":
        try:
            return decode_image(self.folder / self.listing.paths[index]), int(self.labels[index])
        except DataError as error:
            return error


def image_folder(
    folder: str | os.PathLike[str],
    size: int = 224,
    *,
    augment: bool = False,
    seed: int = 0,
    workers: int = 4,
    listing: Listing | None = None,
) -> ImageFolder:
    """Open the images under ``folder/CLASS/...`` as a dataset that decodes them on demand.

    All images are scaled to 8 bits; ``hpc-dl data pack`` keeps the values of scientific ones.
    Reading a file that cannot be decoded raises an error. With ``augment=True``, as in training,
    the next image takes its place, unless the number of such files exceeds 10 plus 1% of all.

    Args:
        folder: A directory with one subdirectory per class; their sorted names define the labels.
        size: Height and width of the returned images, in pixels.
        augment: If True, apply a random resized crop and a random horizontal flip, determined by
            the seed, the epoch and the image's index. If False, take a center crop of 7/8 of the
            shorter side.
        seed: The seed of the augmentation.
        workers: The number of decoding threads.
        listing: The result of ``list_images``, from any rank. By default, it is called now. To
            number the classes of a validation set as in the training set, pass
            ``listing=list_images("FOLDER/val", train.names)``.

    Returns:
        A dataset of float32 images of shape (3, size, size), with ImageNet's normalization.

    Raises:
        DataError: There are no class directories, or one of them has no images.
        MissingComponentError: Pillow is not installed.
        OptionError: ``size`` or ``workers`` is less than 1.
    """
    if size < 1 or workers < 1:
        raise OptionError(f"image_folder(size={size}, workers={workers}): both must be at least 1")
    require_pillow()
    found = list_images(folder) if listing is None else listing
    return ImageFolder(Path(folder), found, size, augment, seed, workers)
