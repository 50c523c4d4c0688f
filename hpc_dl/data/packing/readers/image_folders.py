"""Reader for directories with one file per sample: by class, with masks, or unlabeled."""

import logging
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, pairwise
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.text_encoding import PASS_ENCODING, encoding_of
from hpc_dl.data.image_decoding import require_pillow
from hpc_dl.data.listing import DirectoryTree, decoded_name, list_folders, normalise_name, shortened
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import BLOCK, Sample
from hpc_dl.data.packing.media import (
    ARRAY,
    AUDIO,
    DOCUMENT,
    IMAGE,
    OTHER,
    VIDEO,
    Medium,
    ending_of,
    medium_of,
)
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.source import (
    Item,
    Reader,
    Skipped,
    Source,
    SourcePart,
    deal,
    digest_of,
    file_state,
    file_states,
    leave_out,
)
from hpc_dl.data.packing.splits import SPLITS, folder_splits, sibling_splits, split_in, split_order
from hpc_dl.data.packing.values import (
    IMAGE_ENDINGS,
    BrokenSampleError,
    choose_pixels,
    image_column,
    prepare_array,
    prepare_image,
    read_file,
    refuse_pickle,
)
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Names of two directories that hold the same files, as images and as masks.
_IMAGES = ("images", "imgs", "image", "img")
_MASKS = ("masks", "mask", "annotations", "labels")
#: What may follow the name of an image in the name of its mask. CamVid uses ``_L``.
_MASK_SUFFIXES = ("", "_mask", "_L")
#: Directories that probably hold masks. ``mask`` is not among them, as it is also a class.
_MASK_FOLDER = re.compile(
    r"masks|annotations|trimaps|segmentation.*|gt(fine|coarse)?|ground.?truths?", re.IGNORECASE
)
#: The number of images that are resized to estimate the shard size.
_TRIED = 32


class Entry(NamedTuple):
    """The files of a sample."""

    path: str
    """Relative to the directory of its split."""
    label: int | None = None
    mask: str | None = None
    """Empty if it should have one and has none."""


class ImageReader(NamedTuple):
    """Reads the samples of one shard."""

    folder: str
    entries: Sequence[Entry]
    options: PackOptions

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        done = 0
        for entry in self.entries:
            path, found = os.path.join(self.folder, entry.path), None
            try:
                content = read_file(path, self.options)
                done += len(content)
                ending, content, size = prepare_image(content, path, self.options)
                members = {ending: content}
                if entry.label is not None:
                    members["cls"] = b"%d" % entry.label
                if entry.mask is not None:
                    members |= self._mask(entry.mask, path, size)
                found = Sample(_key(entry), members)
            except BrokenSampleError as error:
                yield Skipped(str(error)), done
            else:
                yield found, done

    def _mask(self, path: str, image: str, size: tuple[int, int]) -> dict[str, bytes]:
        if not path:
            raise BrokenSampleError(f"{image}: has no mask of the same name")
        content = read_file(path, self.options)
        ending, content, own = prepare_image(content, path, self.options, mask=True)
        if own != size:
            raise BrokenSampleError(
                f"{path}: has {own[0]} x {own[1]} pixels, and its image {size[0]} x {size[1]}"
            )
        return {f"mask.{ending}": content}


class FileReader(NamedTuple):
    """Reads the samples of one shard, from files other than images."""

    folder: str
    entries: Sequence[Entry]
    options: PackOptions
    medium: Medium

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        done = 0
        for entry in self.entries:
            path = os.path.join(self.folder, entry.path)
            try:
                members = {ending_of(path): self._content(path)}
                done += len(members[ending_of(path)])
                if entry.label is not None:
                    members["cls"] = b"%d" % entry.label
                if entry.mask == "":
                    raise BrokenSampleError(f"{path}: has no mask of the same name")
                if entry.mask is not None:
                    members[f"mask.{ending_of(entry.mask)}"] = self._content(entry.mask)
            except BrokenSampleError as error:
                yield Skipped(str(error)), done
            else:
                yield Sample(_key(entry), members), done

    def _content(self, path: str) -> bytes:
        content = read_file(path, self.options)
        if self.medium == ARRAY:
            return prepare_array(content, path)
        if self.medium == DOCUMENT:
            encoding = encoding_of(content, self.options.encoding)
            try:
                return content.decode(encoding).encode()
            except UnicodeError as error:
                raise BrokenSampleError(f"{path}: is not in {encoding}; {PASS_ENCODING}") from error
        if not content:
            raise BrokenSampleError(f"{path}: is empty")
        refuse_pickle(ending_of(path), path, content)
        return content


def _key(entry: Entry) -> str:
    return decoded_name(os.path.splitext(entry.path)[0])


def main_medium(source: Path, listed: Sequence[str]) -> Medium:
    """Return the kind of file that ``--format files`` packs: the most common one but images.

    Raises:
        DataError: There is none.
    """
    endings = Counter(ending_of(f) for f in listed if not f.lower().endswith(IMAGE.endings))
    del endings[""]
    if not endings:
        raise DataError(f"{source} has only images or files without an extension; omit --format")
    medium = medium_of(listed, (AUDIO, VIDEO, ARRAY))
    ending = endings.most_common(1)[0][0]
    if medium == OTHER or ending not in ("txt", "json", "lab", *(e[1:] for e in medium.endings)):
        return DOCUMENT if ending == "txt" else OTHER._replace(endings=(f".{ending}",))
    return medium  # perhaps with a transcript beside each file


def open_folders(
    source: Path, options: PackOptions, medium: Medium = IMAGE, tree: DirectoryTree | None = None
) -> Source:
    """Find the files of all splits, and assign them to shards.

    Raises:
        DataError: There are none, the splits have different classes, or the layout is ambiguous.
        OptionError: The directory of the masks does not exist.
    """
    if medium == IMAGE:
        require_pillow()
    if not source.is_dir():
        raise DataError(f"{source} is a single sample; pass the directory with all of them")
    if options.masks is not None and not options.masks.is_dir():
        raise OptionError(f"--masks {options.masks} is not a directory; pass the masks' directory")
    layout = _Layout(tree or DirectoryTree(), medium, options)
    layout.read(source)
    if medium == IMAGE:
        _, folder, entries = layout.splits[0]
        options = choose_pixels([os.path.join(folder, entry.path) for entry in entries], options)
    parts = [
        part
        for split, folder, entries in layout.splits
        for part in _parts(options.split or split, str(folder), entries, options, medium)
    ]
    endings = IMAGE_ENDINGS if medium == IMAGE else tuple(each[1:] for each in medium.endings)
    columns = [Column(medium.name, medium.type, endings)]
    if layout.classes:
        columns.append(Column("label", "class", ("cls",), True, layout.classes))
    if layout.masked:
        suffixes = tuple(f"mask.{ending}" for ending in endings)
        columns.append(Column("mask", "mask" if medium == IMAGE else medium.type, suffixes, True))
    columns = [image_column(c, options) if c.type in ("image", "mask") else c for c in columns]
    # Splits that --split merges still have to be shuffled together.
    return Source(columns, parts, parts_are_shards=not options.split or len(layout.splits) == 1)


class _Layout:
    """Interprets the directories of a source as splits, classes and masks."""

    def __init__(self, tree: DirectoryTree, medium: Medium, options: PackOptions):
        self._tree = tree
        self._medium = medium
        self._options = options
        self.classes: tuple[str, ...] = ()
        self.masked = False
        self.splits: list[tuple[str, Path, list[Entry]]] = []
        """The name, directory and samples of each split, starting with the training split."""

    def read(self, source: Path) -> None:
        root, masks = self._pair(self._unwrapped(source), self._options.masks)
        beside = {} if masks else self._mask_folders(root)
        folders = self._split_folders(root, masks, beside)
        for split, folder in folders.items():
            own = masks / folder.relative_to(root) if masks else beside.get(folder)
            self._add(split, folder, own)
        if self._medium == IMAGE and not self.masked:
            for _, folder, entries in self.splits:
                if paired := _with_adjacent_masks(folder, entries):
                    entries[:] = paired
                    self.masked = True
                else:
                    _warn_of_masks(folder, entries)
        if self._options.masks is not None and not self.masked:
            raise DataError(f"--masks {masks} must have the same subdirectories as {root}")
        if folders == {"train": root}:  # as in CLASS/train/ and CLASS/test/
            _, folder, entries = self.splits[0]
            inner = folder_splits({os.path.dirname(entry.path) for entry in entries})
            if inner and not self._options.split:
                _check_classes_below_splits(folder, inner)
                self.splits = [
                    (split, folder, [e for e in entries if inner[os.path.dirname(e.path)] == split])
                    for split in sorted(set(inner.values()), key=split_order)
                ]
            elif not self._options.split:
                _refuse_split_names(folder, entries)

    def _add(self, split: str, folder: Path, masks: Path | None) -> None:
        files, own = self._pair(folder if masks else self._unwrapped(folder), masks)
        if own is not None and own.is_dir():
            entries, self.masked = self._with_masks(files, own), True
        elif not masks and not self.masked and self._has_classes(files, split):
            classes = self.classes or [decoded_name(name) for name in self._filled(files)]
            for name in list_folders(files):
                if not self.classes and not any(self._tree.files(files / name)):
                    leave_out("folder", str(files / name), "it is empty, so it is not a class")
            listing = self._tree.images(files, classes, self._medium.endings)
            self.classes = listing.names
            entries = list(map(Entry, listing.paths, listing.labels.tolist()))
        else:
            inner = [name for name in list_folders(files) if name.lower() in _IMAGES]
            files = files / inner[0] if self.masked and inner else files
            entries = list(map(Entry, self._files_in(files)))
            if self.classes or self.masked or masks:
                split += "-unlabelled"
                log.warning("%s has no labels; its files become the split %s", folder, split)
        if not entries and not self.splits:
            kinds = f"{self._medium.name} files ({', '.join(self._medium.endings)})"
            raise DataError(f"{files} has no {kinds}; pass another directory")
        self.splits.append((split, files, entries))

    def _is_sample(self, file: str) -> bool:
        return file.lower().endswith(self._medium.endings)

    def _has_samples(self, folder: Path) -> bool:
        return any(map(self._is_sample, self._tree.files(folder)))

    def _filled(self, folder: Path) -> list[str]:
        """Return the subdirectories that contain samples."""
        return [name for name in list_folders(folder) if self._has_samples(folder / name)]

    def _unwrapped(self, folder: Path) -> Path:
        """Descend through directories that only wrap the data, as those from archives do."""
        while self._pair(folder, self._options.masks)[1] is None:
            names = self._filled(folder)
            if len(names) != 1 or normalise_name(names[0]) in map(normalise_name, self.classes):
                break
            name, inner = names[0].lower(), folder / names[0]
            is_split = name in SPLITS and SPLITS[name] != split_in(folder.name)
            is_wrapper = name in (*_IMAGES, folder.name.lower()) and not self.splits
            if is_split or not (is_wrapper or self._filled(inner)):
                break
            if any(map(self._is_sample, os.listdir(folder))):
                break
            folder = inner
        return folder

    def _pair(self, folder: Path, masks: Path | None) -> tuple[Path, Path | None]:
        """Return the directories of the images and of their masks."""
        there = {name.lower(): folder / name for name in list_folders(folder)}
        images = next((there[name] for name in _IMAGES if name in there), None)
        if images is None or (masks is not None and masks.parent != folder):
            return folder, masks
        for found in [masks] if masks else [there[name] for name in _MASKS if name in there]:
            if self._has_samples(found):
                return images, found
            raise DataError(
                f"{found} has no masks for {images}, and its label files are in no supported "
                f"format; list the labels in a metadata.csv, or pass {images} alone"
            )
        return folder, masks

    def _mask_folders(self, root: Path) -> dict[Path, Path]:
        """Map split directories to their masks, as ``train_images/`` to ``train_masks/``."""
        there = {name.lower(): root / name for name in list_folders(root)}
        found: dict[Path, Path] = {}
        for name, masks in there.items():
            match = re.fullmatch(rf"(.+?)([-_ ]?)(?:{'|'.join(_MASKS)})", name)
            if match and split_in(match[1]) and self._has_samples(masks):
                choices = [match[1], *(match[1] + match[2] + word for word in _IMAGES)]
                found |= {there[each]: masks for each in choices if each in there}
        return found

    def _split_folders(
        self, root: Path, masks: Path | None, beside: Mapping[Path, Path]
    ) -> dict[str, Path]:
        """Return the directory of each split, starting with the training split."""
        names = [n for n in self._filled(root) if root / n not in (masks, *beside.values())]
        by_word = sibling_splits(names)
        known = [name for name in names if name.lower() in SPLITS]
        others = [name for name in names if name not in known]
        held_out = [name for name in known if SPLITS[name.lower()] != "train"]
        # CIFAR and COCO have a class "train", which directly contains images like the others.
        is_class = len(known) == 1 and not list_folders(root / known[0])
        if not known or (others and (is_class or held_out == known)):
            if by_word or beside:  # train2017 and val2017, or train and train_masks
                known = [name for name in names if name in by_word or split_in(name)]
            elif held_out and not self._options.split:
                raise DataError(
                    f"{root} is ambiguous: {held_out[0]}/ may be a split, or a class like "
                    f"{others[0]}/. For a split, move the training data into train/; for a class, "
                    "pass --split train"
                )
            else:
                return {"train": root}
        known += [name for name in names if name not in known and split_in(name)]
        folders: dict[str, Path] = {}
        for name in known:
            split = split_in(name) or by_word[name]
            taken = split in folders or (name != split and split in known)
            folders[decoded_name(name) if taken else split] = root / name
        return {split: folders[split] for split in sorted(folders, key=split_order)}

    def _has_classes(self, folder: Path, split: str) -> bool:
        names = self._filled(folder)
        if not names or not self.classes:
            if len(names) == 1 and any(map(self._is_sample, os.listdir(folder))):
                return False
            return len(names) > bool(self.splits)
        # The test/ of competitions has no labels, and perhaps one directory for all images.
        alike = {*map(normalise_name, names)} & {*map(normalise_name, self.classes)}
        return bool(alike) or (split == "val" and any(n.lower() not in _IMAGES for n in names))

    def _files_in(self, folder: Path, without: Path | None = None) -> list[str]:
        """Return the samples at any depth, relative to the directory."""
        return [
            os.path.relpath(file, folder)
            for file in self._tree.files(folder)
            if self._is_sample(file) and not (without and file.startswith(f"{without}/"))
        ]

    def _with_masks(self, images: Path, masks: Path) -> list[Entry]:
        """Return the images, each with the mask that has the same path up to the extension."""
        by_stem = {os.path.splitext(name)[0]: str(masks / name) for name in self._files_in(masks)}
        entries = []
        for name in self._files_in(images, without=masks):
            stem = os.path.splitext(name)[0]
            found = (by_stem[stem + end] for end in _MASK_SUFFIXES if stem + end in by_stem)
            entries.append(Entry(name, mask=next(found, "")))
        if entries and not any(entry.mask for entry in entries):
            raise DataError(
                f"no image in {images} has a mask in {masks}; the mask of {entries[0].path} must "
                "have that name, with any extension, or with _mask before the extension"
            )
        return entries


def _with_adjacent_masks(folder: Path, entries: Sequence[Entry]) -> list[Entry]:
    """Pair ``A.png`` with ``A_mask.png``, or ``CLASS/images/A.png`` with ``CLASS/masks/A.png``.

    Returns nothing unless most images have a mask.
    """
    if not any("mask" in entry.path for entry in entries):
        return []
    masks = {}
    images = []
    for entry in entries:
        stem = os.path.splitext(entry.path)[0]
        if "/masks/" in stem or re.search(r"_mask(_\d+)?$", stem):
            name = stem.replace("/masks/", "/images/").removesuffix("_mask")
            masks[name] = os.path.join(folder, entry.path)
        else:
            images.append((stem, entry))
    paired = [entry._replace(mask=masks.get(stem, "")) for stem, entry in images]
    return paired if 2 * sum(bool(entry.mask) for entry in paired) > len(paired) else []


def _warn_of_masks(folder: Path, entries: Sequence[Entry]) -> None:
    """Warn if some of the images that become samples are probably masks."""
    for path in sorted({os.path.dirname(entry.path) for entry in entries}):
        if any(map(_MASK_FOLDER.fullmatch, path.split("/"))):
            log.warning(
                "the files in %s are packed as samples; if they are masks, pass the directory of "
                "the images as the source, and that of the masks with --masks",
                folder / path,
            )
            return


def _check_classes_below_splits(root: Path, splits: Mapping[str, str]) -> None:
    """Refuse ``A/train/B/`` with ``A/test/B/``, where either A or B may be the class."""
    below: dict[str, dict[str, set[str]]] = {}
    for path, split in splits.items():
        top, *names = path.split("/")
        inner = next((name for parent, name in pairwise(names) if split_in(parent)), None)
        if inner is not None and inner.lower() not in (*_IMAGES, *_MASKS):
            below.setdefault(top, {}).setdefault(split, set()).add(inner)
    for top, own in sorted(below.items()):
        if len(own) > 1 and len(shared := set.intersection(*own.values())) > 1:
            raise DataError(
                f"{root} is ambiguous: {top}/ may be a class, or a dataset with the classes "
                f"{shortened(sorted(shared))}. For a dataset, pass {root / top} as the source; for "
                f"a class, arrange the files as train/{top}/ and test/{top}/"
            )


def _refuse_split_names(folder: Path, entries: Sequence[Entry]) -> None:
    """Raise if the file names, such as ``train_1.jpg`` and ``test_1.jpg``, all specify splits."""
    splits = set()
    for entry in entries:
        splits.add(split_in(os.path.basename(entry.path)))
        if None in splits:
            return
    if len(splits) > 1:
        raise DataError(
            f"the file names in {folder} mention several splits, which would all be trained on. "
            "To keep them apart, move the files into the directories train/, val/ and test/; to "
            "pack them as one, pass --split train"
        )


def _parts(
    split: str, folder: str, entries: Sequence[Entry], options: PackOptions, medium: Medium
) -> list[SourcePart]:
    paths = [os.path.join(folder, entry.path) for entry in entries]
    states = file_states(paths)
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
        read: Reader = ImageReader(folder, chosen, options)
        if medium != IMAGE:
            read = FileReader(folder, chosen, options, medium)
        parts.append(SourcePart(split, read, sum(size for size, _ in own), files, state))
    return parts


def _shrinkage(folder: str, entries: Sequence[Entry], options: PackOptions) -> float:
    """Estimate the fraction of a split's bytes that remains after resizing."""
    tried = list(islice(entries, 0, None, max(1, len(entries) // _TRIED)))
    items = list(ImageReader(folder, tried, options)())
    after = sum(len(m) for s, _ in items if isinstance(s, Sample) for m in s.members.values())
    masks = sum(file_state(entry.mask)[0] for entry in tried if entry.mask)
    return after / max(1, items[-1][1] + masks) if items else 1.0
