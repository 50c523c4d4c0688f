"""Open a job's labeled images on all ranks, from class directories or a packed dataset."""

import logging
from pathlib import Path
from typing import NamedTuple

from hpc_dl import world
from hpc_dl.core import resources
from hpc_dl.data import Blocks, Images, PackedImages, image_folder, list_images, packed_images
from hpc_dl.data.listing import TRAIN, find_splits
from hpc_dl.data.packed.manifest import is_packed, read_manifest

log = logging.getLogger("hpc_dl")


class LabelledImages(NamedTuple):
    """The training and test images of a classifier."""

    train: Images
    test: Images | None = None
    names: tuple[str, ...] = ()
    """The class names."""
    blocks: Blocks | None = None
    """The shard layout of the training images, if they are packed."""


def default_workers(has_accelerator: bool) -> int:
    """Return how many threads decode images on each rank.

    With an accelerator the rank's cores have little else to do. More than 16 threads would mostly
    wait for the GIL.
    """
    return max(4, min(16, resources.cores() // world.local_size())) if has_accelerator else 4


def open_images(folder: str, size: int, seed: int, workers: int) -> LabelledImages:
    """Open the augmented training images and the test images. Collective: every rank must call it.

    Rank 0 logs the splits of a packed dataset.

    Args:
        folder: The dataset. Each node may have its own copy.
        size: The image height and width, in pixels.
        seed: The random seed for augmentation.
        workers: The number of decoding threads.

    Raises:
        DataError: The dataset has no labeled images, or a shard is missing.
    """
    if is_packed(folder):
        return _open_packed(folder, size, seed, workers)
    # There may be millions of files, so one rank lists them and all ranks use its order.
    found = None
    if world.rank() == 0:
        train, test = find_splits(folder)
        listing = list_images(train)
        found = (train.name, listing), test and (test.name, list_images(test, listing.names))
    (name, listing), for_test = world.broadcast_object(found)
    images = image_folder(
        Path(folder, name), size, augment=True, seed=seed, workers=workers, listing=listing
    )
    if for_test is None:
        return LabelledImages(images, None, images.names)
    name, listing = for_test
    tested = image_folder(Path(folder, name), size, workers=workers, listing=listing)
    return LabelledImages(images, tested, images.names)


def _open_packed(folder: str, size: int, seed: int, workers: int) -> LabelledImages:
    manifest = read_manifest(folder)
    split = next((name for name in TRAIN if name in manifest.splits), TRAIN[0])
    train = packed_images(folder, split, size, augment=True, seed=seed, workers=workers)
    others = [name for name in manifest.splits if name != split]
    test = None
    if manifest.test_split is not None:
        test = packed_images(folder, manifest.test_split, size, workers=workers)
        test = test if test.is_labelled() else None  # A competition's test split has no labels.
    if world.rank() == 0:
        for images in filter(None, (train, test)):
            images.data.reader.check()  # Fail now rather than hours into training.
            log.info("%s: %s", folder, _described(images))
        unused = [name for name in others if test is None or name != test.data.split]
        if unused:
            log.info("%s: not used: %s", folder, ", ".join(unused))
        if test is None:
            log.info("%s: no labeled test split", folder)
        if skipped := manifest.details.get("skipped"):
            first = "".join(
                f", such as {r}" for r in manifest.details.get("skipped_reasons", ())[:1]
            )
            log.info("%s: samples skipped during packing: %s%s", folder, skipped, first)
    return LabelledImages(train, test, train.names, train.data.job_blocks())


def _described(images: PackedImages) -> str:
    shards = len(images.data.reader.shards)
    return (
        f"{images.data.split}: {len(images)} images in {images.classes} "
        f"class{'' if images.classes == 1 else 'es'}, {shards} shard{'' if shards == 1 else 's'}"
    )
