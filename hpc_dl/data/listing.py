"""Listing of image datasets with one directory per class, and discovery of their splits."""

import logging
import os
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")
#: The file extensions that Pillow reads.
ENDINGS = (
    ".avif", ".bmp", ".dib", ".gif", ".jfif", ".jp2", ".jpe", ".jpeg", ".jpg", ".pbm", ".pfm",
    ".pgm", ".png", ".pnm", ".ppm", ".tga", ".tif", ".tiff", ".webp",
)  # fmt: skip
#: Case-insensitive names of split directories, in order of preference.
TRAIN = ("train", "training")
TEST = ("val", "valid", "validation", "test", "testing")


class Listing(NamedTuple):
    """The image files in a directory. Ranks that share a listing agree on all sample indices."""

    names: tuple[str, ...]
    """Sorted names of the class directories. Labels are indices into them."""
    paths: tuple[str, ...]
    """Image paths, relative to the directory."""
    labels: NDArray[np.int64]


def list_images(
    folder: str | os.PathLike[str],
    classes: Sequence[str] | None = None,
    endings: tuple[str, ...] = ENDINGS,
) -> Listing:
    """List the images under ``folder/CLASS/...`` and log their number.

    Hidden files and directories are skipped. Symbolic links are followed unless they form a cycle.

    Args:
        folder: Directory with one subdirectory per class.
        classes: Class names from another listing, to reuse its labels. Some classes may have no
            images here. Defaults to the sorted subdirectories.
        endings: File extensions to list, in lower case and with the dot.

    Raises:
        DataError: There are no class directories, or one is empty, unreadable or not in
            ``classes``.
    """
    root = Path(folder)
    found = _Folders(root, endings)
    noun = "images" if endings == ENDINGS else "files"
    here = found.classes()
    images = {name: [os.path.relpath(path, root) for path in found.images(name)] for name in here}
    filled = [name for name in here if images[name]]
    empty = next((root / name for name in here if not images[name]), None)
    if empty is not None and (classes is None or not filled):
        raise DataError(
            f"{empty} has no {noun} ({', '.join(endings)}); fill or remove the directory"
        )
    classes = [decoded_name(name) for name in here] if classes is None else classes
    label_of = _labels_by_folder(root, filled, classes)
    paths = [path for name in filled for path in images[name]]
    labels = [label_of[name] for name in filled for _ in images[name]]
    _log_summary(root, classes, labels, found.others, noun)
    return Listing(tuple(classes), tuple(paths), np.array(labels, np.int64))


def list_files(
    folder: str | os.PathLike[str], unreadable: Callable[[str], None] | None = None
) -> Iterator[str]:
    """Yield the files in a directory at any depth, by the rules and in the order of `list_images`.

    Args:
        folder: The directory.
        unreadable: Called with each subdirectory that cannot be read, instead of raising an error.

    Raises:
        DataError: A directory cannot be read.
    """
    return _Folders(Path(folder), ("",), unreadable).images("")


def list_folders(folder: str | os.PathLike[str]) -> list[str]:
    """Return the sorted names of the subdirectories that are not hidden.

    Raises:
        DataError: It cannot be read.
    """
    return [name for name in _folders(folder) if not name.startswith(".")]


def normalise_name(name: str) -> str:
    """Normalize a class name to Unicode NFC."""
    return unicodedata.normalize("NFC", decoded_name(name))


def decoded_name(name: str) -> str:
    """Return a file name as a UTF-8 locale shows it, even if Python runs in an ASCII locale."""
    try:
        return name if name.isascii() else name.encode(errors="surrogateescape").decode()
    except UnicodeError:  # not UTF-8
        return name


def file_system_name(name: str) -> str:
    """Return text as a file name that Python can open, even in an ASCII locale."""
    try:
        os.fsencode(name)
    except UnicodeError:
        return os.fsdecode(name.encode(errors="replace"))
    return name


def _labels_by_folder(root: Path, here: Sequence[str], classes: Sequence[str]) -> dict[str, int]:
    """Return the label of each directory."""
    exact = {name: label for label, name in enumerate(classes)}
    alike = {normalise_name(name): label for label, name in enumerate(classes)}
    labels = {name: exact.get(decoded_name(name), alike.get(normalise_name(name))) for name in here}
    unknown = [name for name, label in labels.items() if label is None]
    if unknown:
        raise DataError(
            f"{root} has classes that the training images do not have: {shortened(unknown)}; the "
            f"training classes are {shortened(classes)}; use the same class directories in both"
        )
    return {name: label for name, label in labels.items() if label is not None}


def _log_summary(
    root: Path, classes: Sequence[str], labels: list[int], others: Counter[str], noun: str
) -> None:
    there = set(labels)
    without = [name for label, name in enumerate(classes) if label not in there]
    text = f"{len(labels)} {noun} in {len(there)} class{'' if len(there) == 1 else 'es'}"
    if without:
        text += f"; none of {shortened(without)}"
    if others:
        text += f"; left out: {shortened([f'{n} {what}' for what, n in others.most_common()])}"
    log.info("%s: %s", root, text)


def shortened(names: Sequence[str], most: int = 5) -> str:
    """Join the first few names, and say how many are omitted."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more


class _Folders:
    """Walks the directories of a dataset."""

    def __init__(
        self, root: Path, endings: tuple[str, ...], unreadable: Callable[[str], None] | None = None
    ):
        self._root, self._endings, self._unreadable = root, endings, unreadable
        #: Real paths of the directory and of all that contain it.
        self._above = {Path(os.path.realpath(root)), *Path(os.path.realpath(root)).parents}
        self.others: Counter[str] = Counter()
        """The number of files that are not images, by extension."""

    def classes(self) -> tuple[str, ...]:
        """Return the directories of the classes, sorted."""
        folders, files = self._entries(self._root, self._above)
        if not folders:
            raise DataError(f"{self._root} has no subdirectories; it needs one per class")
        if files:
            self.others["files beside the directories"] = len(files)
        return tuple(folders)

    def images(self, name: str) -> Iterator[str]:
        """Yield a class's images in sorted order, with files before subdirectories."""
        return self._images(os.path.join(self._root, name), self._above)

    def _images(self, folder: str, above: set[Path]) -> Iterator[str]:
        real = Path(os.path.realpath(folder))
        above = above | {real, *real.parents}
        folders, files = self._entries(folder, above)
        for name in files:
            if name.lower().endswith(self._endings):
                yield os.path.join(folder, name)
            else:
                self.others[os.path.splitext(name)[1].lower() or "without an extension"] += 1
        for name in folders:
            yield from self._images(os.path.join(folder, name), above)

    def _entries(self, folder: str | Path, above: set[Path]) -> tuple[list[str], list[str]]:
        """Return the names of directories and of files, sorted."""
        try:
            with os.scandir(folder) as entries:
                shown = [entry for entry in entries if not entry.name.startswith(".")]
        except OSError as error:
            if self._unreadable is not None and Path(folder) != self._root:
                self._unreadable(str(folder))
                return [], []
            raise DataError(
                f"{folder}: cannot be read ({error.strerror}); fix its permissions, or remove it"
            ) from error
        folders, files = list[str](), list[str]()
        for entry in shown:
            if not os.path.isdir(entry) if entry.is_symlink() else not entry.is_dir():
                files.append(entry.name)
            elif entry.is_symlink() and Path(os.path.realpath(entry)) in above:
                log.warning(
                    "%s is not followed: it links to one of its parent directories", entry.path
                )
            else:
                folders.append(entry.name)
        return sorted(folders), sorted(files)


class SplitFolders(NamedTuple):
    """The training and test directories of a dataset."""

    train: Path
    test: Path | None


def find_splits(folder: str | os.PathLike[str]) -> SplitFolders:
    """Find a dataset's training and test directories.

    Raises:
        DataError: There is no training directory.
    """
    names = _folders(folder)
    there = {name.lower(): Path(folder, name) for name in names}
    train = next((there[name] for name in TRAIN if name in there), None)
    if train is None:
        raise DataError(
            f"{folder} has no directory train/ with one directory of images for each class; it has "
            f"{', '.join(names[:5]) or 'no directories'}{' ...' if len(names) > 5 else ''}"
        )
    classes = {normalise_name(name) for name in _folders(train)}
    for name in TEST:
        # The test/ of competitions has no labels, and perhaps one directory for all images.
        if name in there and (
            name == "val" or classes & set(map(normalise_name, _folders(there[name])))
        ):
            return SplitFolders(train, there[name])
    log.info("%s: no test images in %s", folder, ", ".join(f"{name}/" for name in TEST))
    return SplitFolders(train, None)


def _folders(folder: str | os.PathLike[str]) -> list[str]:
    try:
        with os.scandir(folder) as entries:
            names = [entry.name for entry in entries if entry.is_dir()]
    except OSError as error:
        raise DataError(f"{folder}: cannot be read ({error.strerror})") from error
    return sorted(names)
