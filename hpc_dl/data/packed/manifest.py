"""The manifest of a packed dataset: its columns, class names, splits and shards.

It is written last, so a directory that has one is complete.
"""

import json
import os
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import accumulate
from pathlib import Path, PurePosixPath
from typing import Any, Literal, get_args

from hpc_dl.core.files import LARGEST_MANIFEST, read_bounded, replace_file
from hpc_dl.core.retries import retry
from hpc_dl.data.listing import TEST
from hpc_dl.errors import DataError, OptionError


def home_shards(shard_sample_counts: Sequence[int], node: int, nodes: int) -> range:
    """Return the shards that a node stages if its disk cannot hold the full dataset.

    A shard on the border between two parts belongs to both nodes.

    Args:
        shard_sample_counts: The samples of each shard of one split.
        node: From 0, in the order of the ranks.
        nodes: How many there are.

    Raises:
        OptionError: There is no such node.

    >>> [home_shards([10, 10, 10], node, 2) for node in range(2)]
    [range(0, 2), range(1, 3)]
    """
    if not 0 <= node < nodes:
        raise OptionError(f"home_shards(node={node}, nodes={nodes}): expected 0 <= node < nodes")
    starts = [0, *accumulate(shard_sample_counts)]
    first, end = starts[-1] * node // nodes, -(-starts[-1] * (node + 1) // nodes)
    if first == end:
        return range(0)
    return range(bisect_right(starts, first) - 1, bisect_left(starts, end))


MANIFEST = "packed.json"
#: The subdirectory in which an unfinished pack keeps its state.
UNFINISHED = ".packing"
#: The suffix of the only member of a sample that has no value in any column.
EMPTY = "empty"
FORMAT = "hpc_dl packed data set"
VERSION = 1

#: How the members of a column are stored:
#:
#: * ``image``: a file that Pillow reads; ``mask``: such a file, whose pixel values are labels;
#: * ``class``: the number of a class in decimal digits, or -1 for none;
#: * ``integer``, ``float``: a JSON number; ``json``: any JSON value; ``text``: UTF-8;
#: * ``array``, ``tokens``: a ``.npy`` file without objects; ``bytes``: anything else.
ColumnType = Literal[
    "image", "mask", "class", "integer", "float", "text", "json", "array", "tokens", "bytes"
]


@dataclass(frozen=True)
class Column:
    """One field of a packed dataset. A sample without a value has no tar member for it."""

    name: str
    type: ColumnType
    suffixes: tuple[str, ...]
    """Possible suffixes of the tar members, such as ``jpg`` or ``mask.png``."""
    label: bool = False
    """Whether the column is a prediction target."""
    classes: tuple[str, ...] = ()
    """Class names by index, for columns of type ``class``."""

    def suffix_in(self, members: Mapping[str, object]) -> str | None:
        """Return the suffix of this column's member in a sample; None if it has none."""
        for suffix in self.suffixes:
            if suffix in members:
                return suffix
        return None


@dataclass(frozen=True)
class Shard:
    """A tar file and its index. Paths are relative; checksums are XXH3-128 in hex digits."""

    path: str
    samples: int
    bytes: int
    checksum: str
    index: str
    index_bytes: int
    index_checksum: str


@dataclass(frozen=True)
class DatasetManifest:
    """The metadata of a packed dataset."""

    columns: tuple[Column, ...]
    splits: Mapping[str, tuple[Shard, ...]]
    """By name: ``train``, ``val``, ``test``, or what the source calls them."""
    details: Mapping[str, Any] = field(default_factory=dict)
    """Provenance, such as ``source``, ``resize``, ``tokenizer`` and ``skipped``."""

    @property
    def labels(self) -> tuple[Column, ...]:
        """The columns that a model predicts."""
        return tuple(column for column in self.columns if column.label)

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names of the first label that has some."""
        return next((column.classes for column in self.labels if column.classes), ())

    @property
    def test_split(self) -> str | None:
        """The name of the split to evaluate on: ``val`` rather than ``test``."""
        return next((name for name in TEST if name in self.splits), None)

    def shards(self, split: str | None = None) -> tuple[Shard, ...]:
        """Return the shards of a split in order, or of all splits if ``split`` is None.

        Raises:
            OptionError: There is no such split.
        """
        if split is None:
            return tuple(shard for shards in self.splits.values() for shard in shards)
        if split not in self.splits:
            raise OptionError.unknown("split", split, self.splits)
        return self.splits[split]

    def samples(self, split: str | None = None) -> int:
        """Return the number of samples in a split, or in all splits if ``split`` is None."""
        return sum(shard.samples for shard in self.shards(split))


def is_packed(folder: str | os.PathLike[str]) -> bool:
    """Return whether a directory is a packed dataset, complete or not."""
    return any(os.path.exists(os.path.join(folder, name)) for name in (MANIFEST, UNFINISHED))


def read_manifest(folder: str | os.PathLike[str]) -> DatasetManifest:
    """Read the manifest of a packed dataset.

    Raises:
        DataError: The directory is not a complete packed dataset, or the manifest is corrupt or too
            new.
    """
    path = Path(folder, MANIFEST)
    try:
        content = retry(lambda: read_bounded(path, LARGEST_MANIFEST), path)
    except (FileNotFoundError, NotADirectoryError):
        raise DataError(_why_no_manifest(Path(folder))) from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error
    try:
        stored = json.loads(content)
        if stored["format"] != FORMAT:
            raise ValueError(f"its format is {stored['format']!r}")
        if stored["version"] <= VERSION:
            return _parse(stored)
    except MemoryError as error:
        raise DataError(
            f"{path} ({len(content):,} bytes) does not fit in memory; request more memory, or "
            "copy the dataset again if the file is damaged"
        ) from error
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        reason = f"it lacks {error}" if isinstance(error, KeyError) else error
        raise DataError(f"{path} is damaged ({reason}); copy or pack the dataset again") from error
    raise DataError(
        f"{path} has format version {stored['version']}, but this hpc_dl reads only up to "
        f"{VERSION}; upgrade hpc_dl"
    )


def write_manifest(folder: Path, manifest: DatasetManifest) -> None:
    """Write the manifest atomically; may raise ``OSError``."""
    stored = {"format": FORMAT, "version": VERSION, **asdict(manifest)}
    replace_file(folder / MANIFEST, [json.dumps(stored, indent=1).encode(), b"\n"])


def _why_no_manifest(folder: Path) -> str:
    if (folder / UNFINISHED).exists():
        return (
            f"{folder} is not completely packed; wait for `hpc-dl data pack`, or rerun the same "
            "command to resume it"
        )
    if not folder.exists():
        return f"{folder} does not exist; pass the directory that `hpc-dl data pack` has written"
    return (
        f"{folder} is not a packed dataset: it has no {MANIFEST}; pass the directory that "
        "`hpc-dl data pack SOURCE OUT` has written"
    )


def _parse(stored: dict[str, Any]) -> DatasetManifest:
    columns = tuple(
        Column(one["name"], one["type"], tuple(one["suffixes"]), one["label"], (*one["classes"],))
        for one in stored["columns"]
    )
    for column in columns:
        if not all(isinstance(text, str) for text in (column.name, *column.suffixes)):
            raise ValueError(f"the name or a suffix of column {column.name!r} is not a string")
        if column.type not in get_args(ColumnType):
            raise ValueError(f"column {column.name!r} has the unknown type {column.type!r}")
    for name in stored["splits"]:
        if "/" in name or "\0" in name:  # files are named after it
            raise ValueError(f"{name!r} is not a valid split name")
    splits = {name: tuple(map(_parse_shard, shards)) for name, shards in stored["splits"].items()}
    manifest = DatasetManifest(columns, splits, dict(stored["details"]))
    if manifest.samples() >= 2**63:
        raise ValueError("it has too many samples")
    return manifest


def _parse_shard(stored: dict[str, Any]) -> Shard:
    shard = Shard(**stored)
    for path in map(PurePosixPath, (shard.path, shard.index)):
        if path.is_absolute() or ".." in path.parts or not path.parts:
            raise ValueError(f"{str(path)!r} is outside the dataset")
    if b"\0" in os.fsencode(shard.path + shard.index):
        raise ValueError(f"the path of {shard.path!r} or its index contains NUL")
    for number in (shard.samples, shard.bytes, shard.index_bytes):
        if not isinstance(number, int) or number < 1:
            raise ValueError(f"{shard.path} has {number!r} as a size")
    return shard
