"""Tell the format of a source, find its files, and the split that each belongs to."""

import logging
import os
import re
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from hpc_dl.data.listing import ENDINGS, TEST, TRAIN, list_files, shortened
from hpc_dl.data.mnist import find_pair
from hpc_dl.data.packed.manifest import is_packed
from hpc_dl.data.packing.options import FORMATS
from hpc_dl.data.packing.source import file_state
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")

_COMPRESSED = ("", ".gz", ".bz2", ".xz", ".zst")
_JSON_LINES = (".jsonl", ".ndjson", ".jsonlines")
FILE_ENDINGS = {
    "images": ENDINGS,
    "webdataset": (".tgz", *(f".tar{end}" for end in _COMPRESSED)),
    "parquet": (".parquet", ".parq", ".pq"),
    "jsonl": (
        *(name + end for name in _JSON_LINES for end in _COMPRESSED),
        *(f".json{end}" for end in _COMPRESSED[1:]),
    ),
    "text": (".txt", ".text", ".md", ".rst", ".tex", ".tokens", ".raw"),
}
#: The table that Hugging Face's folders of images have in place of folders for classes.
METADATA = "metadata.jsonl"
#: Names in paths -> the split.
SPLITS = {
    **dict.fromkeys(TRAIN, "train"),
    **{name: "test" if name.startswith("test") else "val" for name in (*TEST, "dev")},
}
#: So many files of a folder tell its format.
_LOOKED_AT = 2000


def detect_format(source: Path, tokenized: bool) -> str:
    """Return the format of a file or a folder.

    Raises:
        DataError: it has no file of a known format.
    """
    if source.is_dir() and is_packed(source):
        return "webdataset"
    if source.is_dir() and _is_mnist(source):
        return "mnist"
    files = list(islice(list_files(source), _LOOKED_AT)) if source.is_dir() else [str(source)]
    if not files:
        raise DataError(f"{source} is empty; give the folder or the file with the data")
    # In a large folder it comes after the images that were looked at.
    folders = set(map(os.path.dirname, files)) if source.is_dir() else ()
    if any(os.path.isfile(os.path.join(folder, METADATA)) for folder in folders):
        return "jsonl"
    counts, sizes = Counter[str](), Counter[str]()
    for file in files:
        if kind := _format_of(file):
            counts[kind] += 1
            sizes[kind] += file_state(file)[0]
    # Images are often smaller than the archive or the list of labels that lies beside them.
    if counts["images"] > len(files) / 3 and counts["images"] > 2 and not tokenized:
        return "images"
    if tokenized:
        del sizes["images"]
    if len(sizes) > 1 and counts["text"] <= 2:  # a README and a licence
        del sizes["text"]
    if sizes:
        return sizes.most_common(1)[0][0]
    if all(file.lower().endswith(".json") for file in files):
        return "jsonl"
    if tokenized:
        return "text"
    if any("-ubyte" in file for file in files):
        return "mnist"
    raise DataError(
        f"{source} has no file of a format that can be packed, but {_endings(files)}. The formats "
        f"are {', '.join(FORMATS)}; convert it, unpack it, or name its format with --format"
    )


def find_files(source: Path, format: str) -> list[str]:
    """Return the files of a format in a folder, or the one that is given; log those left out.

    Raises:
        DataError: there is none.
    """
    if not source.is_dir():
        return [str(source)]
    files = list(list_files(source))
    if format == "jsonl" and (found := [f for f in files if os.path.basename(f) == METADATA]):
        _warn_without_metadata(files, found)
        return found
    found = [file for file in files if _format_of(file) == format]
    if format == "jsonl" and not found:
        found = [file for file in files if file.lower().endswith(".json")]
    if not found:
        raise DataError(
            f"{source} has no files that end with {shortened(FILE_ENDINGS[format])}, but "
            f"{_endings(files) or 'none at all'}; give another folder, a file, or another --format"
        )
    log_left_out(source, set(files) - set(found))
    return found


def log_left_out(source: Path, files: set[str] | Sequence[str]) -> None:
    """Say which kinds of files are not packed."""
    if files:
        log.info("%s: left out: %s", source, _endings(sorted(files)))


def by_split(
    source: Path, files: Sequence[str], forced: str | None, by_majority: bool = False
) -> dict[str, list[str]]:
    """Return the files of each split, which a folder or a word in a file's name tells.

    Files without such a name are ``train``; if others are named so, they are ``other``.

    Args:
        source: the folder of the files, or the only one.
        files: their paths.
        forced: the split of all.
        by_majority: if most bytes have no such name, all is ``train``. For documents, whose names
            have these words by chance.
    """
    root = source if source.is_dir() else source.parent
    names = [forced or _split_of(os.path.relpath(file, root)) for file in files]
    if by_majority:
        sizes = [file_state(file)[0] for file in files]
        if 2 * sum(size for size, name in zip(sizes, names, strict=True) if name) < sum(sizes):
            if held := [f for f, name in zip(files, names, strict=True) if name in ("val", "test")]:
                log.warning(
                    "most names tell no split, so all files are `train`, even %s; for splits, move "
                    "the files into the folders train/, val/ and test/",
                    shortened(held),
                )
            return {"train": list(files)}
    splits: dict[str, list[str]] = {}
    rest = "other" if "train" in names else "train"
    for file, name in zip(files, names, strict=True):
        splits.setdefault(name or rest, []).append(file)
    if "other" in splits and not forced:
        log.warning(
            "the split `other` has the files whose names tell none: %s", shortened(splits["other"])
        )
    _warn_of_configurations(root, files)
    return {name: splits[name] for name in sorted(splits, key=split_order)}


def split_order(name: str) -> tuple[int, str]:
    """Sort splits as they are used."""
    return {"train": 0, "val": 1, "test": 2}.get(name, 3), name


def split_in(name: str) -> str | None:
    """Return the split that a word in the name of a file or a folder tells; the last one counts.

    >>> split_in("val2017"), split_in("split=train"), split_in("contest")
    ('val', 'train', None)
    """
    words = reversed(re.split(r"[-_.=\d]+", name.lower()))
    return next((SPLITS[word] for word in words if word in SPLITS), None)


def _split_of(path: str) -> str | None:
    *folders, name = path.lower().split(os.sep)
    found = [*map(SPLITS.get, folders), *map(split_in, [name, *reversed(folders)])]
    return next(filter(None, found), None)


def _warn_of_configurations(root: Path, files: Sequence[str]) -> None:
    """Name folders that each have splits: on Hugging Face's hub these are different data sets."""
    paths = (os.path.relpath(file, root).partition(os.sep) for file in files)
    folders = {top for top, _, below in paths if _split_of(below) and not split_in(top)}
    if len(folders) > 1:
        log.warning(
            "the folders %s are packed as one data set; if they are different ones, such as "
            "languages or versions, give one of them as the source",
            shortened(sorted(folders)),
        )


def _warn_without_metadata(files: Sequence[str], tables: Sequence[str]) -> None:
    described = tuple(os.path.join(os.path.dirname(table), "") for table in tables)
    images = (f for f in files if f.lower().endswith(ENDINGS) and not f.startswith(described))
    if folders := sorted(set(map(os.path.dirname, images))):
        log.warning(
            "no %s in %s: images there are left out, unless another one names them",
            *(METADATA, shortened(folders)),
        )


def _format_of(file: str) -> str | None:
    name = file.lower()
    return next((kind for kind, endings in FILE_ENDINGS.items() if name.endswith(endings)), None)


def _is_mnist(folder: Path) -> bool:
    try:
        find_pair(folder, "train")
    except DataError:
        return False
    return True


def _endings(files: Sequence[str]) -> str:
    counts = Counter(os.path.splitext(file)[1].lower() or "without an ending" for file in files)
    return shortened([f"{count} {ending}" for ending, count in counts.most_common()])
