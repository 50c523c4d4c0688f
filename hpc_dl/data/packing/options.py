"""The options of ``hpc-dl data pack``, and their validation for each source format."""

import codecs
from collections.abc import Iterable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import cast, get_args

from hpc_dl.data.packed.manifest import ColumnType
from hpc_dl.errors import OptionError

#: The options that each kind of source takes, besides those that all take.
_COLUMNS = {"label", "column", "class_names"}
_TOKENS = {"tokenizer", "end_token", "length"}
_TABLE = _COLUMNS | _TOKENS | {"resize", "quality", "pixels", "split"}
_ARRAYS = _COLUMNS | {"samples", "split"}
FORMATS = {
    "images": {"masks", "resize", "quality", "pixels", "split"},
    "files": {"masks", "encoding", "split"},
    "mnist": {"class_names", "resize"},
    "webdataset": _COLUMNS | {"resize", "quality", "split"},
    "csv": _TABLE | {"encoding", "delimiter", "decimal", "header"},
    "parquet": _TABLE,
    "arrow": _TABLE,
    "jsonl": _TABLE | {"encoding"},
    "numpy": _ARRAYS | {"masks"},
    "hdf5": _ARRAYS,
    "zarr": _ARRAYS,
    "text": _TOKENS | {"split", "encoding"},
}
_FOR_ALL = {"format", "shard_size", "seed", "shuffle", "max_sample_size"}
#: The number of fields that `PackOptions` had in the first release.
_RELEASED_FIELDS = 15


@dataclass(frozen=True)
class PackOptions:
    """The options of ``hpc-dl data pack`` that decide what is written; its help explains them."""

    format: str | None = None
    label: tuple[str, ...] = ()
    column: tuple[str, ...] = ()
    class_names: tuple[str, ...] = ()
    masks: Path | None = None
    split: str | None = None
    resize: int | None = None
    quality: int = 90
    tokenizer: str | None = None
    end_token: str | None = None
    length: int = 1024
    encoding: str = "utf-8"
    shard_size: int = 100_000_000
    seed: int = 0
    shuffle: bool = True
    delimiter: str | None = None
    decimal: str | None = None
    header: int | None = None
    samples: str | None = None
    pixels: str | None = None
    max_sample_size: int = 1_000_000_000

    def __repr__(self) -> str:
        # Fingerprints of packed datasets contain this, so newer fields appear only if they are set.
        shown = [
            f"{each.name}={getattr(self, each.name)!r}"
            for number, each in enumerate(fields(self))
            if number < _RELEASED_FIELDS or getattr(self, each.name) != each.default
        ]
        return f"Options({', '.join(shown)})"

    def check(self, format: str) -> None:
        """Check that every option that was set is valid and applies to ``format``.

        Raises:
            OptionError: An option is invalid or would have no effect.
        """
        if format not in FORMATS:
            raise OptionError.unknown("format", format, FORMATS)
        given = {each.name for each in fields(self) if getattr(self, each.name) != each.default}
        for name in sorted(given - _FOR_ALL - FORMATS[format]):
            others = ", ".join(kind for kind, names in FORMATS.items() if name in names)
            raise OptionError(
                f"{flag(name)} is for the formats {others}, but the source is read as {format}; "
                "omit it, or pass --format"
            )
        needs = {"quality": "resize", "length": "tokenizer", "end_token": "tokenizer"}
        for name, needed in needs.items():
            if name in given and needed not in given:
                raise OptionError(f"{flag(name)} has no effect without {flag(needed)}; pass both")
        if self.pixels == "raw" and self.resize is not None:
            raise OptionError("--pixels raw stores images unchanged; omit it or --resize")
        if self.split is not None and not self.split.replace("-", "").replace("_", "").isalnum():
            raise OptionError(f"--split {self.split!r}: use only letters, digits, - and _")
        try:
            codecs.lookup(self.encoding)
            "".encode(self.encoding)
        except LookupError:
            raise OptionError(
                f"--encoding {self.encoding!r} is unknown; use one such as utf-8 or cp1252"
            ) from None

    @property
    def part_bytes(self) -> int:
        """Bytes of a file that a worker reads as one task."""
        return max(1, self.shard_size // 4)


def flag(name: str) -> str:
    """Return the command-line flag for a field of `PackOptions`."""
    return "--" + name.replace("_", "-")


def named_types(given: Iterable[str]) -> dict[str, ColumnType | None]:
    """Parse ``NAME`` or ``NAME:TYPE``; a name may have a colon, too."""
    found: dict[str, ColumnType | None] = {}
    for text in given:
        name, _, kind = text.rpartition(":")
        if name and kind in get_args(ColumnType):
            found[name] = cast(ColumnType, kind)
        else:
            found[text] = None
    return found


def unknown_column(name: str, known: Iterable[str]) -> OptionError:
    """Return the error for a ``NAME`` or ``NAME:TYPE`` that is not a column."""
    known = list(known)
    column, _, kind = name.rpartition(":")
    if column in known:
        return OptionError.unknown("type", kind, get_args(ColumnType))
    return OptionError.unknown("column", name, known)
