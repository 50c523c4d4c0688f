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
    if any(os.path.basename(file) == METADATA for file in files):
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


def by_split(source: Path, files: Sequence[str], forced: str | None) -> dict[str, list[str]]:
    """Return the files of each split, which a folder or a word in a file's name tells.

    If most of the bytes have no such name, all is ``train``; else such files are ``other``.
    """
    root = source if source.is_dir() else source.parent
    names = [forced or _split_of(os.path.relpath(file, root)) for file in files]
    sizes = [file_state(file)[0] for file in files]
    if 2 * sum(size for size, name in zip(sizes, names, strict=True) if name) < sum(sizes):
        return {"train": list(files)}
    splits: dict[str, list[str]] = {}
    for file, name in zip(files, names, strict=True):
        splits.setdefault(name or "other", []).append(file)
    if "other" in splits and not forced:
        log.warning(
            "the split `other` has the files whose names tell none: %s", shortened(splits["other"])
        )
    return {name: splits[name] for name in sorted(splits, key=split_order)}


def split_order(name: str) -> tuple[int, str]:
    """Sort splits as they are used."""
    return {"train": 0, "val": 1, "test": 2}.get(name, 3), name


def _split_of(path: str) -> str | None:
    *folders, name = path.lower().split(os.sep)
    words = [*folders, *reversed(re.split(r"[-_.\d]+", name))]
    return next((SPLITS[word] for word in words if word in SPLITS), None)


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
