"""Labeled images from a packed dataset, with the same interface as ``image_folder``."""

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from hpc_dl.data.image_folder import DecodedImages
from hpc_dl.data.packed.dataset import KEY, PackedDataset, UndecodableError
from hpc_dl.data.packed.manifest import read_manifest
from hpc_dl.errors import DataError, OptionError

if TYPE_CHECKING:
    from PIL import Image


@dataclass(frozen=True, eq=False)
class PackedImages(DecodedImages):
    """Labeled images from a packed dataset; see `packed_images`."""

    data: PackedDataset
    names: tuple[str, ...]
    """Class names. Labels are indices into them."""
    size: int
    augment: bool
    seed: int
    workers: int

    @property
    def classes(self) -> int:
        """The number of classes."""
        return len(self.names)

    def __len__(self) -> int:
        return len(self.data)

    def is_labelled(self) -> bool:
        """Return whether the images have labels, judging by the first and the last one."""
        if not len(self):
            return False
        labels = PackedDataset(self.data.folder, self.data.split, columns=self.data.columns[2:])
        return any(label not in (None, -1) for i in (0, -1) for label in labels[i].values())

    def _decode(self, index: int) -> "tuple[Image.Image, int] | DataError":
        try:
            key, image, label = self.data[index]
        except UndecodableError as error:
            return error
        if image is not None and label is not None and 0 <= label < self.classes:
            return image, label
        self.data.reader.verify_shard_of(index)
        lacks = "image" if image is None else "class"
        return DataError(
            f"{self.data.reader.path_of(index)}: {key} (sample {index}) has no {lacks}"
        )


def _listed(sample: dict[str, Any]) -> list[Any]:
    """Return a sample's values as a list, which keeps PIL images from becoming arrays."""
    return list(sample.values())


def packed_images(
    folder: str | os.PathLike[str],
    split: str = "train",
    size: int = 224,
    *,
    augment: bool = False,
    seed: int = 0,
    workers: int = 4,
) -> PackedImages:
    """Open a split's first image column, with its first label column that has classes.

    The other arguments and the batches are the same as for ``image_folder``.

    Raises:
        DataError: The directory is not a packed dataset, or has no such columns.
        OptionError: The split does not exist, or ``size`` or ``workers`` is less than 1.
    """
    if size < 1 or workers < 1:
        raise OptionError(f"packed_images(size={size}, workers={workers}): both must be at least 1")
    manifest = read_manifest(folder)
    images = [column for column in manifest.columns if column.type == "image" and not column.label]
    labels = [column for column in manifest.labels if column.classes]
    if not images or not labels:
        there = ", ".join(f"{column.name} ({column.type})" for column in manifest.columns)
        raise DataError(
            f"{folder} has no {'label with classes' if images else 'images'}; its columns are "
            f"{there}. Pack a dataset with images and class labels"
        )
    columns = KEY, images[0].name, labels[0].name
    data = PackedDataset(folder, split, columns=columns, transform=_listed)
    return PackedImages(data, labels[0].classes, size, augment, seed, workers)
