"""Detect the format of a source, and find the files of that format."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from hpc_dl.core.text_encoding import encoding_of
from hpc_dl.data.compression import open_stream
from hpc_dl.data.listing import ENDINGS, DirectoryTree, list_folders, normalise_name, shortened
from hpc_dl.data.mnist import find_pair
from hpc_dl.data.packed.manifest import is_packed
from hpc_dl.data.packing.media import AUDIO, VIDEO, is_media, medium_of
from hpc_dl.data.packing.options import FORMATS, PackOptions
from hpc_dl.data.packing.source import file_state, leave_out
from hpc_dl.data.packing.splits import split_of
from hpc_dl.data.text.files import COMPRESSED, JSON_LINES, starts_like_json
from hpc_dl.errors import DataError, OptionError


def _compressed(*endings: str) -> tuple[str, ...]:
    return tuple(ending + last for ending in endings for last in ("", *COMPRESSED))


FILE_ENDINGS = {
    "images": ENDINGS,
    "files": (*AUDIO.endings, *VIDEO.endings),
    "webdataset": (".tgz", ".zip", *_compressed(".tar")),
    "parquet": (".parquet", ".parq", ".pq"),
    "arrow": (".arrow", ".arrows", ".feather", ".ipc"),
    "csv": _compressed(".csv", ".tsv", ".tab"),
    "jsonl": JSON_LINES,
    "numpy": (".npy", ".npz"),
    "hdf5": (".h5", ".hdf5", ".hdf", ".he5", ".nc", ".nc4"),
    "text": _compressed(".txt", ".text", ".md", ".rst", ".tex", ".tokens", ".raw"),
}
#: The label file of a Hugging Face image directory.
METADATA = "metadata.jsonl"
TABLE_FORMATS = ("csv", "jsonl", "parquet", "arrow")
#: Formats of the tables that may list the files beside them.
LABEL_FORMATS = ("csv", "jsonl", "parquet")
_ZARR_MARKERS = ("zarr.json", ".zgroup", ".zarray")
#: The format is detected from this many files, and this many tables are examined for file names.
_LOOKED_AT = 2000
_SNIFFED = 50
#: Bytes at the start of a table that show whether it lists files.
_HEAD = 1 << 14


def list_source(source: Path, tree: DirectoryTree) -> list[str]:
    """Return all files of a source except hidden ones, and report unreadable directories."""
    if not source.is_dir():
        return [str(source)]
    return list(tree.files(source, lambda folder: leave_out("folder", folder, "it cannot be read")))


def detect_format(source: Path, tokenized: bool, listed: Sequence[str] | None = None) -> str:
    """Return the format of a file or a directory. All archives count as ``webdataset``.

    Args:
        source: The file or directory.
        tokenized: Whether a tokenizer was given.
        listed: The result of `list_source`, if it is known.

    Raises:
        DataError: No file has a known format, or there are label files in several formats.
    """
    if source.is_dir() and is_packed(source):
        return "webdataset"
    if source.is_dir() and _is_mnist(source):
        return "mnist"
    listed = list_source(source, DirectoryTree()) if listed is None else listed
    if _zarr_stores(source, listed):
        return "zarr"
    if not listed:
        raise DataError(f"{source} is empty; pass the directory or file with the data")
    tables = {str(format_of(table)): table for table in _label_tables(source, listed)}
    if len(tables) > 1:
        choices = ", ".join(f"--format {kind} for {table}" for kind, table in tables.items())
        raise DataError(f"{source} has label files in several formats; choose one: {choices}")
    if tables:
        return next(iter(tables))
    files = listed[:: -(-len(listed) // _LOOKED_AT)]
    counts, sizes = Counter[str](), Counter[str]()
    for file in files:
        if kind := format_of(file):
            counts[kind] += 1
            sizes[kind] += file_state(file)[0]
    # Images are often smaller than the archive or the table that is stored beside them.
    for kind in () if tokenized else ("files", "images"):
        if _are_many(counts[kind], len(files)):
            return kind
    if tokenized:
        del sizes["images"], sizes["files"], sizes["numpy"], sizes["hdf5"]
    if len(sizes) > 1 and counts["text"] <= 2:  # a README and a license
        del sizes["text"]
    documents = [file for file in files if file.lower().endswith(".json")]
    if documents and all(is_documentation(file) for file in set(files) - set(documents)):
        return "jsonl"
    if sizes:
        return sizes.most_common(1)[0][0]
    if tokenized:
        return "text"
    if any("-ubyte" in file for file in files):
        return "mnist"
    raise DataError(
        f"{source} has no file in a format that can be packed (found {_endings(listed)}). The "
        f"formats are {', '.join(FORMATS)}; convert the data, or specify its format with --format"
    )


def find_files(source: Path, format: str, listed: Sequence[str] | None = None) -> list[str]:
    """Return the files of a format in a directory, or the given file.

    Raises:
        DataError: There are none.
    """
    if not source.is_dir():
        return [str(source)]
    files = list_source(source, DirectoryTree()) if listed is None else listed
    if format == "zarr":
        return _zarr_stores(source, files) or [str(source)]
    found = _label_tables(source, files, format) if format in LABEL_FORMATS else []
    found = found or [file for file in files if format_of(file) == format]
    if format == "jsonl" and not found:
        found = [file for file in files if file.lower().endswith(".json")]
    if not found:
        raise DataError(
            f"{source} has no files that end with {shortened(FILE_ENDINGS[format])} (found "
            f"{_endings(files) or 'no files'}); pass another path or another --format"
        )
    return found


def check_media_used(source: Path, listed: Sequence[str], used: set[str], format: str) -> None:
    """Refuse to pack only the table of a directory that would otherwise count as one of media.

    Raises:
        DataError: No row refers to any of the media files.
    """
    media = [file for file in listed if is_media(file)]
    if format in LABEL_FORMATS and _are_many(len(media), len(listed)) and used.isdisjoint(media):
        medium = medium_of(media)
        raise DataError(
            f"{source} has a table and {len(media)} {medium.name} files, but no column holds their "
            "paths. If one holds their names without the extension, pass --column "
            f"NAME:{medium.type}, and --label or --column for each other column to keep. To pack "
            f"only the table, pass --format {format}, and for only the files, --format "
            f"{format_of(media[0])}"
        )


def _are_many(count: int, total: int) -> bool:
    """Return whether some files of a directory are enough to decide its format."""
    return count > max(2, total / 3)


def report_unused(listed: Sequence[str], used: set[str], format: str) -> None:
    """Report the files of a source that no part reads. ``used`` may contain directories."""
    unused = [file for file in listed if file not in used]
    for file in unused:
        if not used.isdisjoint(map(str, Path(file).parents)):
            continue
        if is_documentation(file):
            leave_out("file", file, "documentation", expected=True)
        elif format in LABEL_FORMATS and is_media(file):
            leave_out("file", file, "no row of a table refers to it")
        else:
            ending = os.path.splitext(file)[1].lower() or "no extension"
            leave_out("file", file, f"{ending}, not part of the {format} layout")


def format_of(file: str) -> str | None:
    """Return the format that the extension of a file indicates."""
    name = file.lower()
    return next((kind for kind, endings in FILE_ENDINGS.items() if name.endswith(endings)), None)


def text_format(file: Path, options: PackOptions) -> str:
    """Return the format in which to tokenize a file: that of a table, or ``text``.

    Raises:
        OptionError: It looks like JSON, but its name does not say so.
    """
    if options.format is not None:
        return options.format
    format = "jsonl" if file.suffix.lower() == ".json" else format_of(str(file))
    if format in TABLE_FORMATS:
        return format
    if starts_like_json(file, options.encoding):
        raise OptionError(
            f"{file} looks like JSON; pass --format jsonl to read its rows, or --format text to "
            "treat it as prose"
        )
    return "text"


def is_documentation(file: str) -> bool:
    """Return whether a file has a name such as README or LICENSE."""
    name = os.path.basename(file).lower()
    return name.startswith(("readme", "license", "licence", "copying", "citation", "changelog"))


def _label_tables(source: Path, files: Sequence[str], format: str | None = None) -> list[str]:
    """Return the tables that list the images or other media files of a directory."""
    if not source.is_dir():
        return []
    endings = sum((FILE_ENDINGS[kind] for kind in ([format] if format else LABEL_FORMATS)), ())
    tables = [file for file in files if file.lower().endswith(endings)]
    if not tables:
        return []
    media = [normalise_name(os.path.basename(f)) for f in files if is_media(f)]
    names = {*media, *(os.path.splitext(name)[0] for name in media)}

    def stem(table: str) -> str:
        return os.path.basename(table).lower().partition(".")[0]

    def lists_files(table: str) -> bool:
        if format_of(table) == "parquet":
            return bool(names) and stem(table) in ("metadata", "labels", "annotations")
        return _lists_files(table, names)

    metadata = [table for table in tables if stem(table) == "metadata"]
    if any(map(lists_files, metadata)):
        return metadata
    # Kaggle's sample_submission.csv lists the test images with dummy labels.
    others = sorted((t for t in tables if "submission" not in stem(t)), key=lambda t: t.count("/"))
    found = [table for table in others[:_SNIFFED] if names and lists_files(table)]
    if len(found) == _SNIFFED:
        found = others
    # A table for all files, such as Common Voice's validated.tsv, repeats those of the splits.
    splits = {table: split_of(source, table) for table in sorted(found)}
    return [t for t, split in splits.items() if split or "train" not in splits.values()]


def _lists_files(table: str, names: set[str]) -> bool:
    """Return whether most of the first lines of a text table contain one of some file names."""
    with open_stream(table) as (file, _):
        head = file.read(_HEAD)
    text = normalise_name(head.decode(encoding_of(head), "replace"))
    if re.search(r"file_names?\b", text) and os.path.basename(table).startswith("metadata."):
        return True
    rows = [re.split(r'[,;\t|"/\\]', line) for line in text.splitlines()]
    rows = [row for row in rows if any(row)]
    found = {cell.strip() for row in rows for cell in row} & names
    return bool(found) and 2 * len(found) >= min(len(rows) - 1, len(names) // 2)


def is_zarr(folder: str | os.PathLike[str]) -> bool:
    """Return whether a directory is a Zarr array or group."""
    return any(os.path.isfile(os.path.join(folder, marker)) for marker in _ZARR_MARKERS)


def _zarr_stores(source: Path, files: Sequence[str]) -> list[str]:
    if not source.is_dir() or is_zarr(source):
        return [str(source)] if source.is_dir() else []
    folders = {str(source / name) for name in list_folders(source)}
    for file in files:
        if (at := file.find(".zarr/", len(str(source)))) >= 0:
            folders.add(file[: at + len(".zarr")])
    stores = set(filter(is_zarr, folders))
    return sorted(store for store in stores if stores.isdisjoint(map(str, Path(store).parents)))


def _is_mnist(folder: Path) -> bool:
    try:
        find_pair(folder, "train")
    except DataError:
        return False
    return True


def _endings(files: Sequence[str]) -> str:
    counts = Counter(os.path.splitext(file)[1].lower() or "without an extension" for file in files)
    return shortened([f"{count} {ending}" for ending, count in counts.most_common()])
