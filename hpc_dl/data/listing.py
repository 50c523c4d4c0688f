"""Listing of image datasets with one directory per class, and discovery of their splits."""

import logging
import os
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.text import shortened as shortened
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
    return DirectoryTree().images(Path(folder), classes, endings)


def list_files(
    folder: str | os.PathLike[str], unreadable: Callable[[str], None] | None = None
) -> Iterator[str]:
    """Yield the files in a directory at any depth; see `DirectoryTree.files`."""
    return DirectoryTree().files(Path(folder), unreadable)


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


class DirectoryTree:
    """Walks directories, and caches their entries, because a shared file system lists slowly."""

    def __init__(self) -> None:
        self._scan = cache(_scan)

    def files(self, folder: Path, unreadable: Callable[[str], None] | None = None) -> Iterator[str]:
        """Yield the files at any depth, by the rules and in the order of `list_images`.

        Args:
            folder: The directory.
            unreadable: Called with each subdirectory that cannot be read, instead of raising.

        Raises:
            DataError: A directory cannot be read.
        """
        return self._walk(str(folder), set(), unreadable)

    def images(
        self, root: Path, classes: Sequence[str] | None, endings: tuple[str, ...]
    ) -> Listing:
        """List the images under ``root/CLASS/...``; see `list_images`."""
        above = _ancestors(root)
        here, beside = self._entries(root, above)
        if not here:
            raise DataError(f"{root} has no subdirectories; it needs one per class")
        others = Counter({"files beside the directories": len(beside)} if beside else {})
        images: dict[str, list[str]] = {}
        for name in here:
            for path in self._walk(os.path.join(root, name), above):
                if path.lower().endswith(endings):
                    images.setdefault(name, []).append(os.path.relpath(path, root))
                else:
                    others[os.path.splitext(path)[1].lower() or "without an extension"] += 1
        noun = "images" if endings == ENDINGS else "files"
        empty = next((root / name for name in here if name not in images), None)
        if empty is not None and (classes is None or not images):
            raise DataError(
                f"{empty} has no {noun} ({', '.join(endings)}); fill or remove the directory"
            )
        classes = [decoded_name(name) for name in here] if classes is None else classes
        label_of = _labels_by_folder(root, list(images), classes)
        paths = [path for own in images.values() for path in own]
        labels = [label_of[name] for name, own in images.items() for _ in own]
        _log_summary(root, classes, labels, others, noun)
        return Listing(tuple(classes), tuple(paths), np.array(labels, np.int64))

    def _walk(
        self, folder: str, above: set[Path], unreadable: Callable[[str], None] | None = None
    ) -> Iterator[str]:
        """Yield the files in sorted order, those of a directory before its subdirectories."""
        above = above | _ancestors(folder)
        folders, files = self._entries(Path(folder), above)
        for name in files:
            yield os.path.join(folder, name)
        for name in folders:
            inner = os.path.join(folder, name)
            try:
                yield from self._walk(inner, above, unreadable)
            except DataError:
                if unreadable is None:
                    raise
                unreadable(inner)

    def _entries(self, folder: Path, above: set[Path]) -> tuple[list[str], list[str]]:
        """Return the names of directories and of files, without links to any of ``above``."""
        entries, files = self._scan(folder)
        folders = []
        for entry in entries:
            if entry.is_symlink() and Path(os.path.realpath(entry)) in above:
                log.warning(
                    "%s is not followed: it links to one of its parent directories", entry.path
                )
            else:
                folders.append(entry.name)
        return sorted(folders), files


def _scan(folder: Path) -> tuple[list[os.DirEntry[str]], list[str]]:
    """Return the subdirectories and the sorted file names of a directory, except hidden ones."""
    try:
        with os.scandir(folder) as entries:
            shown = [entry for entry in entries if not entry.name.startswith(".")]
    except OSError as error:
        raise DataError(
            f"{folder}: cannot be read ({error.strerror}); fix its permissions, or remove it"
        ) from error
    folders = []
    files = []
    for entry in shown:
        # DirEntry.is_dir raises for a link that cannot be resolved.
        is_folder = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
        if is_folder:
            folders.append(entry)
        else:
            files.append(entry.name)
    return folders, sorted(files)


def _ancestors(folder: str | Path) -> set[Path]:
    """Return the real paths of a directory and of all that contain it."""
    real = Path(os.path.realpath(folder))
    return {real, *real.parents}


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
