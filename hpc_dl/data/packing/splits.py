"""Infer the split and the class of a file from its name and the directories that contain it."""

import logging
import os
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from hpc_dl.data.listing import TEST, TRAIN, shortened
from hpc_dl.data.packing.source import file_state

log = logging.getLogger("hpc_dl")

#: Names in paths -> the split.
SPLITS = {
    **dict.fromkeys(TRAIN, "train"),
    **{name: "test" if name.startswith("test") else "val" for name in (*TEST, "dev")},
}
_SPLIT = re.compile("|".join(sorted(SPLITS, key=len, reverse=True)))
#: A word that names a split, as in ``train``, ``TrainData``, ``test set`` or ``train (1)``.
_SPLIT_WORD = re.compile(rf" ?({_SPLIT.pattern})(?: ?(?:data|set|images|labels))*[ (]*")


def by_split(
    source: Path, files: Sequence[str], forced: str | None, by_majority: bool = False
) -> dict[str, list[str]]:
    """Group files by the split that a directory or a word in the file name specifies.

    Files without such a name are ``train``; if others are named so, they are ``other``.

    Args:
        source: The directory of the files, or the only one.
        files: Their paths.
        forced: The split of all.
        by_majority: If most bytes have no such name, all is ``train``. For documents, whose names
            have these words by chance.
    """
    root = source if source.is_dir() else source.parent
    paths = [os.path.relpath(file, root) for file in files]
    paired = paired_splits(paths)
    names = [forced or _split_of(path) or paired.get(path) for path in paths]
    if by_majority:
        sizes = [file_state(file)[0] for file in files]
        if 2 * sum(size for size, name in zip(sizes, names, strict=True) if name) < sum(sizes):
            if held := [f for f, name in zip(files, names, strict=True) if name in ("val", "test")]:
                log.warning(
                    "most file names specify no split, so all files go into `train`, including %s; "
                    "for splits, move the files into the directories train/, val/ and test/",
                    shortened(held),
                )
            return {"train": list(files)}
    splits: dict[str, list[str]] = {}
    rest = "other" if "train" in names else "train"
    for file, name in zip(files, names, strict=True):
        splits.setdefault(name or rest, []).append(file)
    if "other" in splits and not forced:
        log.warning(
            "files whose names specify no split go into `other`: %s", shortened(splits["other"])
        )
    _warn_of_configurations(paths)
    return {name: splits[name] for name in sorted(splits, key=split_order)}


def split_order(name: str) -> tuple[int, str]:
    """Return a sort key for the order train, val, test, others."""
    return {"train": 0, "val": 1, "test": 2}.get(name, 3), name


def split_in(name: str) -> str | None:
    """Return the split that a word in a file or directory name specifies; the last one wins.

    >>> split_in("val2017"), split_in("split=train"), split_in("contest")
    ('val', 'train', None)
    """
    words = reversed(re.split(r"[-_.=\d]+", name.lower()))
    return next((SPLITS[match[1]] for match in map(_SPLIT_WORD.fullmatch, words) if match), None)


def paired_splits(names: Iterable[str]) -> dict[str, str]:
    """Return the splits of names that differ only in ``train`` versus a held-out split.

    Such a pair is unambiguous even without separators, or among names that specify no split.

    >>> paired_splits(["fraudTrain.csv", "fraudTest.csv", "latest.csv"])
    {'fraudTrain.csv': 'train', 'fraudTest.csv': 'test'}
    """
    groups: dict[tuple[str, str], dict[str, str]] = {}
    for name in names:
        for match in _SPLIT.finditer(lower := name.lower()):
            rest = lower[: match.start()], lower[match.end() :]
            groups.setdefault(rest, {})[name] = SPLITS[match[0]]
    return {
        name: split
        for group in groups.values()
        if {*group.values()} > {"train"}
        for name, split in group.items()
    }


def sibling_splits(names: Collection[str]) -> dict[str, str]:
    """Return the splits that the longer names of sibling directories specify, if any.

    A word in a name counts only if the siblings confirm it, because ``test_tube`` may be a class.
    """
    found = {name: split for name in names if (split := split_in(name))}
    if len(found) == len(names) and {*found.values()} > {"train"}:
        return found
    return paired_splits(names)


def split_of(source: Path, file: str) -> str | None:
    """Return the split that the path of a file specifies, within the source."""
    return _split_of(os.path.relpath(file, source if source.is_dir() else source.parent))


def folder_splits(folders: Iterable[str]) -> dict[str, str]:
    """Return the split of each directory of samples; nothing if none of them is held out.

    A name such as ``test`` counts at any depth. For longer names, see `sibling_splits`.

    >>> folder_splits(["cat/train", "cat/valid"])
    {'cat/train': 'train', 'cat/valid': 'val'}
    >>> folder_splits(["bullet_train", "cat", "test_tube"])
    {}
    """
    paths = {folder: tuple(folder.lower().split("/")) for folder in folders}
    siblings: dict[tuple[str, ...], set[str]] = {}
    for names in paths.values():
        for depth, name in enumerate(names):
            siblings.setdefault(names[:depth], set()).add(name)
    by_word = {parent: sibling_splits(names) for parent, names in siblings.items()}
    found: dict[str, str | None] = {}
    for folder, names in paths.items():
        splits = [
            by_word[names[:depth]].get(name) or SPLITS.get(name.rstrip("0123456789_-"))
            for depth, name in enumerate(names)
        ]
        # The outermost name wins, except that "train" may also be a class: train/test/ is held out.
        named = [split for split in splits if split]
        found[folder] = next((s for s in named if s != "train"), named[0] if named else None)
    if not {"val", "test"} & set(found.values()):
        return {}
    rest = "other" if "train" in found.values() else "train"
    return {folder: split or rest for folder, split in found.items()}


def class_folders(
    files: Sequence[str], is_skipped: Callable[[str], object] = split_in
) -> dict[str, str]:
    """Return the class of each file, if all are in directories that could be classes.

    The class is the first directory below the common one for which ``is_skipped`` is false.

    >>> class_folders(["/data/train/cat/1.npy", "/data/test/dog/1.npy"])
    {'/data/train/cat/1.npy': 'cat', '/data/test/dog/1.npy': 'dog'}
    """
    folders = set(map(os.path.dirname, files))
    root, names = os.path.commonpath(folders) if folders else "", {}
    for folder in folders:
        parts = os.path.relpath(folder, root).split(os.sep)
        names[folder] = next((part for part in parts if not is_skipped(part)), ".")
    if "." in names.values() or len(set(names.values())) < 2:
        return {}
    return {file: names[os.path.dirname(file)] for file in files}


def _split_of(path: str) -> str | None:
    *folders, name = path.lower().split(os.sep)
    found = [*map(SPLITS.get, folders), *map(split_in, [name, *reversed(folders)])]
    return next(filter(None, found), None)


def _warn_of_configurations(paths: Sequence[str]) -> None:
    """Warn if several directories have splits: on the Hugging Face Hub, each is a dataset."""
    parts = (path.partition(os.sep) for path in paths)
    folders = {top for top, _, below in parts if _split_of(below) and not split_in(top)}
    if len(folders) > 1:
        log.warning(
            "the directories %s are packed as one dataset; if they are different ones, such as "
            "languages or versions, pass one of them as the source",
            shortened(sorted(folders)),
        )
