"""Folders of images: with a folder for each class, with masks, or without labels."""

import logging
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from hpc_dl.data.image_decoding import require_pillow
from hpc_dl.data.listing import (
    ENDINGS,
    list_files,
    list_folders,
    list_images,
    normalise_name,
    shortened,
)
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import BLOCK, Sample
from hpc_dl.data.packing.formats import SPLITS, log_left_out, split_in, split_order
from hpc_dl.data.packing.options import Options
from hpc_dl.data.packing.source import Item, Part, Skipped, Source, deal, digest_of, file_state
from hpc_dl.data.packing.values import (
    IMAGE_ENDINGS,
    BrokenSampleError,
    prepare_image,
    read_file,
)
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Names of two folders that hold the same files, as images and as masks.
_IMAGES, _MASKS = ("images", "imgs", "image", "img"), ("masks", "mask", "annotations", "labels")
#: So many images are resized to learn the size of the shards.
_TRIED = 32
#: Threads that ask for the sizes of files, as a shared file system is slow to answer each.
_THREADS = 16


class Entry(NamedTuple):
    """The files of a sample."""

    path: str
    """Relative to the folder of its split."""
    label: int | None = None
    mask: str | None = None
    """Empty if it should have one and has none."""


class ImageReader(NamedTuple):
    """Reads the samples of one shard."""

    folder: str
    entries: Sequence[Entry]
    options: Options

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        done = 0
        for entry in self.entries:
            path, found = os.path.join(self.folder, entry.path), None
            try:
                content = read_file(path)
                done += len(content)
                ending, content, size = prepare_image(content, path, self.options)
                members = {ending: content}
                if entry.label is not None:
                    members["cls"] = b"%d" % entry.label
                if entry.mask is not None:
                    members |= self._mask(entry.mask, path, size)
                found = Sample(os.path.splitext(entry.path)[0], members)
            except BrokenSampleError as error:
                yield Skipped(str(error)), done
            else:
                yield found, done

    def _mask(self, path: str, image: str, size: tuple[int, int]) -> dict[str, bytes]:
        if not path:
            raise BrokenSampleError(f"{image}: has no mask of the same name")
        ending, content, own = prepare_image(read_file(path), path, self.options, mask=True)
        if own != size:
            raise BrokenSampleError(
                f"{path}: has {own[0]} x {own[1]} pixels, and its image {size[0]} x {size[1]}"
            )
        return {f"mask.{ending}": content}


def open_folders(source: Path, options: Options) -> Source:
    """Find the images of all splits, and deal them to shards.

    Raises:
        DataError: there are none, or the splits have different classes.
        OptionError: the folder of the masks does not exist.
    """
    require_pillow()
    if not source.is_dir():
        raise DataError(f"{source} is one image; give the folder with all of them")
    if options.masks is not None and not options.masks.is_dir():
        raise OptionError(f"--masks {options.masks} is no folder; give the one with the masks")
    root, masks = _pair(source, options.masks)
    classes: tuple[str, ...] = ()
    parts: list[Part] = []
    masked = False
    for split, folder in _split_folders(root, masks).items():
        images, own = _pair(folder, masks and masks / folder.relative_to(root))
        if own is not None and own.is_dir():
            entries, masked = _with_masks(images, own), True
        elif not masks and not masked and _has_classes(images, split, classes, first=not parts):
            listing = list_images(images, classes or None)
            classes = listing.names
            entries = list(map(Entry, listing.paths, listing.labels.tolist()))
        else:
            inner = [name for name in list_folders(images) if name.lower() in _IMAGES]
            images = images / inner[0] if masked and inner else images
            entries = list(map(Entry, _images_in(images)))
            if classes or masked or masks:
                split += "-unlabelled"
                log.warning("%s has no labels; its images become the split %s", folder, split)
        if not entries and not parts:
            raise DataError(f"{images} has no images ({', '.join(ENDINGS)}); give another folder")
        parts += _parts(split, str(images), entries, options)
    columns = [Column("image", "image", IMAGE_ENDINGS)]
    if classes:
        columns.append(Column("label", "class", ("cls",), True, classes))
    if masked:
        columns.append(Column("mask", "mask", tuple(f"mask.{e}" for e in IMAGE_ENDINGS), True))
    elif options.masks is not None:
        raise DataError(f"--masks {masks} must have the folders that {root} has; it has none")
    return Source(columns, parts, parts_are_shards=True)


def _pair(folder: Path, masks: Path | None) -> tuple[Path, Path | None]:
    """Return the folders of the images and of their masks."""
    there = {name.lower(): folder / name for name in list_folders(folder)}
    images = next((there[name] for name in _IMAGES if name in there), None)
    if images is None or (masks is not None and masks.parent != folder):
        return folder, masks
    for found in [masks] if masks else [there[name] for name in _MASKS if name in there]:
        if any(file.lower().endswith(ENDINGS) for file in list_files(found)):
            return images, found
        raise DataError(
            f"{found} has no images, so it has no masks for {images}; labels in text files cannot "
            f"be packed from a folder: list them in a metadata.jsonl, or give {images} alone"
        )
    return folder, masks


def _split_folders(root: Path, masks: Path | None) -> dict[str, Path]:
    """Return the folder of each split, the one for training first."""
    names = [name for name in list_folders(root) if root / name != masks]
    known = [name for name in names if name.lower() in SPLITS]
    training = [name for name in known if SPLITS[name.lower()] == "train"]
    # CIFAR and COCO have a class "train": it has images where the others have them, too.
    if not known or (len(names) > len(known) and not training) or _is_a_class(root, names, known):
        known = _named_by_words(root, names)
    if not known:
        return {"train": root}
    splits: dict[str, Path] = {}
    for name in known:
        split = str(split_in(name))
        taken = split in splits or (name != split and split in known)
        splits[name if taken else split] = root / name
    if others := [f"{name}/" for name in names if name not in known]:
        log.warning("%s: left out, as no split is named so: %s", root, shortened(others))
    return {split: splits[split] for split in sorted(splits, key=split_order)}


def _named_by_words(root: Path, names: Sequence[str]) -> list[str]:
    """Return folders such as ``train2017`` and ``val2017``, if no other one has images."""
    known = [name for name in names if split_in(name)]
    splits = set(map(split_in, known))
    if "train" not in splits or not 1 < len(splits) == len(known):
        return []
    others = (file for name in names if name not in known for file in list_files(root / name))
    return [] if any(file.lower().endswith(ENDINGS) for file in others) else known


def _is_a_class(root: Path, names: Sequence[str], known: Sequence[str]) -> bool:
    """Tell whether ``train/`` is the class of railway trains, beside other classes."""
    return len(known) == 1 and len(names) > 1 and not list_folders(root / known[0])


def _has_classes(folder: Path, split: str, classes: Sequence[str], first: bool) -> bool:
    names = list_folders(folder)
    if first or not names or not classes:
        return first and bool(names)
    # The test/ of competitions has no labels, and perhaps one folder for all images.
    alike = {*map(normalise_name, names)} & {*map(normalise_name, classes)}
    return bool(alike) or (split == "val" and any(name.lower() not in _IMAGES for name in names))


def _images_in(folder: Path, without: Path | None = None) -> list[str]:
    """Return the images at any depth, relative to the folder."""
    files = [f for f in list_files(folder) if not without or not f.startswith(f"{without}/")]
    log_left_out(folder, [file for file in files if not file.lower().endswith(ENDINGS)])
    return [os.path.relpath(file, folder) for file in files if file.lower().endswith(ENDINGS)]


def _with_masks(images: Path, masks: Path) -> list[Entry]:
    """Return the images, each with the mask that has its path but for the ending."""
    by_stem = {os.path.splitext(name)[0]: str(masks / name) for name in _images_in(masks)}
    entries = []
    for name in _images_in(images, without=masks):
        stem = os.path.splitext(name)[0]
        entries.append(Entry(name, mask=by_stem.get(stem) or by_stem.get(f"{stem}_mask", "")))
    if entries and not any(entry.mask for entry in entries):
        raise DataError(
            f"no image in {images} has a mask in {masks}; the mask of {entries[0].path} must have "
            "that name, with any ending, or with _mask before the ending"
        )
    return entries


def _parts(split: str, folder: str, entries: Sequence[Entry], options: Options) -> list[Part]:
    paths = [os.path.join(folder, entry.path) for entry in entries]
    with ThreadPoolExecutor(_THREADS) as threads:
        chunks = (paths[begin : begin + 1000] for begin in range(0, len(paths), 1000))
        found = threads.map(lambda chunk: list(map(file_state, chunk)), chunks)
        states = [state for chunk in found for state in chunk]
    masks = {entry.mask: file_state(entry.mask) for entry in entries if entry.mask}
    size = float(sum(size for size, _ in (*states, *masks.values())))
    if options.resize is not None:  # shards of a tenth of the size keep the tasks short
        size *= max(0.1, _shrinkage(folder, entries, options))
    parts = []
    for numbers in deal(len(entries), size + 3.5 * BLOCK * len(entries), options):
        chosen, own = [entries[n] for n in numbers], [states[n] for n in numbers]
        files = [entry.mask for entry in chosen if entry.mask]
        state = digest_of(own + [masks[file] for file in files])
        files = [paths[n] for n in numbers] + files
        read = ImageReader(folder, chosen, options)
        parts.append(Part(split, read, sum(size for size, _ in own), files, state))
    return parts


def _shrinkage(folder: str, entries: Sequence[Entry], options: Options) -> float:
    """Return the part of their bytes that images from all over a split keep."""
    tried = list(islice(entries, 0, None, max(1, len(entries) // _TRIED)))
    items = list(ImageReader(folder, tried, options)())
    after = sum(len(m) for s, _ in items if isinstance(s, Sample) for m in s.members.values())
    masks = sum(file_state(entry.mask)[0] for entry in tried if entry.mask)
    return after / max(1, items[-1][1] + masks) if items else 1.0
