"""The options of ``hpc-dl data pack``, and their validation for each source format."""

import codecs
from collections.abc import Iterable
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import cast, get_args

from hpc_dl.data.packed.manifest import ColumnType
from hpc_dl.errors import OptionError

#: The options that each kind of source takes, besides those that all take.
_COLUMNS = {"label", "column", "class_names"}
_TOKENS = {"tokenizer", "end_token", "length"}
#: The options that apply only to conversations.
_CHAT = {"prompt_column", "completion_column", "role", "chat_template", "packing"}
_TABLE = _COLUMNS | _TOKENS | _CHAT | {"resize", "quality", "pixels", "split"}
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
_FOR_ALL = {"format", "shard_size", "seed", "shuffle", "max_sample_size", "legacy_tokens"}
#: The roles of messages that chat templates know.
ROLES = ("system", "user", "assistant", "tool", "developer")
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
    prompt_column: tuple[str, ...] = ()
    completion_column: str | None = None
    role: tuple[str, ...] = ()
    chat_template: str | None = None
    packing: str | None = None
    legacy_tokens: bool = field(default=False, repr=False)
    """Select columns and tokenize as the first releases did, to resume what they have begun."""

    def __repr__(self) -> str:
        # Fingerprints of packed datasets contain this, so newer fields appear only if they are set.
        shown = [
            f"{each.name}={getattr(self, each.name)!r}"
            for number, each in enumerate(fields(self))
            if each.repr and (number < _RELEASED_FIELDS or getattr(self, each.name) != each.default)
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
        needs |= dict.fromkeys(sorted(_CHAT), "tokenizer")
        for name, needed in needs.items():
            if name in given and needed not in given:
                raise OptionError(f"{flag(name)} has no effect without {flag(needed)}; pass both")
        self.check_columns()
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

    def check_columns(self) -> None:
        """Check the options that select the columns and roles of conversations.

        Raises:
            OptionError: They are incomplete or contradict each other.
        """
        if bool(self.prompt_column) != bool(self.completion_column):
            raise OptionError("--prompt-column and --completion-column need each other; pass both")
        if self.prompt_column and (self.column or self.label):
            other = "--column" if self.column else "--label"
            raise OptionError(f"--prompt-column selects the columns itself; omit it or {other}")
        for text in self.role:
            if text.rpartition("=")[2] not in ROLES or "=" not in text:
                raise OptionError(
                    f"--role {text}: pass NAME=ROLE, where ROLE is one of {', '.join(ROLES)}"
                )

    def check_documents(self, path: str) -> None:
        """Reject the options for conversations, since ``path`` has none.

        Raises:
            OptionError: One of them is set.
        """
        for name in sorted(_CHAT):
            if getattr(self, name):
                raise OptionError(
                    f"{flag(name)} applies only to conversations, but {path} is not read as such; "
                    "omit it, or select their columns"
                )

    def spelled_as(self, columns: Iterable[str]) -> "PackOptions":
        """Return these options with the names of columns in the case that the source uses.

        A name that matches no column, or several, stays as it is, for `unknown_column` to reject.
        """
        known = set(columns)
        completion = self.completion_column

        def spelled(name: str) -> str:
            matches = _in_any_case(name, known)
            return matches[0] if len(matches) == 1 else name

        def with_type(text: str) -> str:
            [name] = named_types([text])
            return spelled(name) + text.removeprefix(name)

        return replace(
            self,
            label=tuple(map(with_type, self.label)),
            column=tuple(map(with_type, self.column)),
            prompt_column=tuple(map(spelled, self.prompt_column)),
            completion_column=None if completion is None else spelled(completion),
        )

    @property
    def roles(self) -> dict[str, str]:
        """The values of ``--role``, by lowercase name."""
        pairs = (text.rpartition("=") for text in self.role)
        return {name.strip().lower(): role for name, _, role in pairs}

    @property
    def packs_examples(self) -> bool:
        """Whether several conversations share a sequence."""
        return self.packing != "none"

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
    if len(matches := _in_any_case(name, known)) > 1:
        return OptionError(
            f"the column name {name!r} matches {' and '.join(map(repr, matches))}, which differ "
            "only in case; pass one of them exactly"
        )
    column, _, kind = name.rpartition(":")
    if _in_any_case(column, known):
        return OptionError.unknown("type", kind, get_args(ColumnType))
    return OptionError.unknown("column", name, known)


def _in_any_case(name: str, known: Iterable[str]) -> list[str]:
    return sorted({each for each in known if each.lower() == name.lower()})
