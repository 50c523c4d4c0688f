"""Reader for WebDataset tars, in which adjacent members with the same stem form a sample."""

import io
import logging
import os
import tarfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.data.compression import Position, open_stream, stream_errors
from hpc_dl.data.packed.index import verify_shard
from hpc_dl.data.packed.manifest import (
    EMPTY,
    Column,
    ColumnType,
    Shard,
    is_packed,
    read_manifest,
)
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing.columns import LABEL_NAMES, MOST_CLASSES, is_mask_name
from hpc_dl.data.packing.formats import find_files
from hpc_dl.data.packing.options import PackOptions, named_types, unknown_column
from hpc_dl.data.packing.readers.text import TOKENIZER_FILE
from hpc_dl.data.packing.source import Item, Skipped, Source, file_state, leave_out, make_part
from hpc_dl.data.packing.splits import (
    SPLITS,
    by_split,
    folder_splits,
    split_in,
    split_of,
    split_order,
)
from hpc_dl.data.packing.values import (
    IMAGE_ENDINGS,
    BrokenSampleError,
    naming_memory_errors,
    prepare_image,
    refuse_pickle,
    too_large,
)
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Endings -> the type that WebDataset decodes them as.
_TYPES: dict[str, ColumnType] = {
    **dict.fromkeys(IMAGE_ENDINGS, "image"),
    **dict.fromkeys(("cls", "cls2", "class"), "class"),
    **dict.fromkeys(("index", "inx", "id", "count"), "integer"),
    **dict.fromkeys(("txt", "text", "transcript"), "text"),
    **dict.fromkeys(("json", "jsn"), "json"),
    "npy": "array",
}
#: Suffixes -> the usual name of their column.
_NAMES = {**dict.fromkeys(IMAGE_ENDINGS, "image"), "cls": "label", "txt": "text"}
#: Details of a packed dataset that hold when it is packed again.
_INHERITED = ("tokenizer", "length", "classes")
#: The number of samples from which the columns are inferred.
_LOOKED_AT = 100


@dataclass(frozen=True)
class Suffixes:
    """Maps the suffixes of tar members to columns."""

    options: PackOptions
    known: tuple[Column, ...] = ()
    """The columns of a source that is already a packed dataset."""
    apart: bool = False
    """Whether samples have both ``jpg`` and ``png``, which are then two columns."""
    _found: dict[str, Column | None] = field(default_factory=dict, repr=False, compare=False)

    @cached_property
    def _chosen(self) -> tuple[Mapping[str, ColumnType | None], Mapping[str, ColumnType | None]]:
        return named_types(self.options.label), named_types(self.options.column)

    def __call__(self, suffix: str) -> Column:
        """Return the column of a suffix."""
        column = next((each for each in self.known if suffix in each.suffixes), None)
        column = self._guess(suffix) if column is None else column
        labels, others = self._chosen
        names = (column.name, suffix)
        kind = next((t for n, t in (*labels.items(), *others.items()) if n in names and t), None)
        label = any(name in labels for name in names) if labels else column.label
        kind = kind or ("mask" if label and column.type == "image" else column.type)
        classes = (self.options.class_names or column.classes) if kind == "class" else ()
        return Column(column.name, kind, (suffix,), label, classes)

    def kept(self, suffix: str) -> Column | None:
        """Return the column of a suffix, unless it is left out."""
        if suffix not in self._found:
            column, (labels, others) = self(suffix), self._chosen
            chosen = not others or {column.name, suffix} & {*labels, *others}
            self._found[suffix] = column if chosen else None
        return self._found[suffix]

    def _guess(self, suffix: str) -> Column:
        name, _, ending = suffix.rpartition(".")
        kind = _TYPES.get(ending, "bytes")
        if kind == "image" and self.apart:
            name = name or suffix
        name = (name or _NAMES.get(suffix, suffix)) if kind != "bytes" else suffix
        kind = "mask" if kind == "image" and is_mask_name(name) else kind
        return Column(name, kind, (suffix,), kind in ("class", "mask") or name in LABEL_NAMES)


@dataclass(frozen=True)
class TarReader:
    """Reads one tar file."""

    path: str
    suffixes: Suffixes
    packed: tuple[Path, Shard] | None = None
    """If the file belongs to a packed dataset, its directory and manifest entry."""
    folders: frozenset[str] | None = field(default=None, repr=False)
    """If the file holds several splits: the directories of the one to read."""
    assumed: bool = field(default=False, repr=False)
    """Whether nothing specifies the split, so that a directory of test samples is a surprise."""

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        seen: dict[str, tuple[str, ...]] = {}
        for (key, members), done in _groups(self.path, self.suffixes.options):
            folder = key.rpartition("/")[0]
            if self.folders is not None and folder not in self.folders:
                continue
            if self.assumed and {"val", "test"} & set(map(SPLITS.get, folder.lower().split("/"))):
                raise DataError(
                    f"{self.path}: {key} seems to be held out, but the first samples specify no "
                    "split; put each split into its own tar file, or pass --split train to pack "
                    "all samples for training"
                )
            if key in seen and self._names(members).isdisjoint(self._names(seen[key])):
                raise DataError(
                    f"{self.path}: the members of the sample {key} are not adjacent; create the "
                    "archive again with `tar --sort=name`"
                )
            seen[key] = tuple(members)
            try:
                yield Sample(key, self._convert(key, members)), done
            except BrokenSampleError as error:
                yield Skipped(str(error)), done
        # Otherwise corrupt bytes would get a valid checksum.
        if self.packed is not None and (wrong := verify_shard(*self.packed)):
            raise DataError(f"{wrong[0]}; copy it again, or pack its source")

    def _names(self, suffixes: Iterable[str]) -> set[str]:
        return {self.suffixes(suffix).name for suffix in suffixes}

    def _convert(self, key: str, members: Mapping[str, bytes]) -> dict[str, bytes]:
        converted, taken = {}, dict[tuple[str, str], str]()
        for suffix, content in members.items():
            if suffix == EMPTY and self.packed is not None:
                converted[suffix] = content
                continue
            if not suffix:
                leave_out("file", f"{self.path}: {key}", "no extension, so it is in no column")
                continue
            if (column := self.suffixes.kept(suffix)) is None:
                leave_out("column", suffix, "not selected by --column or --label", expected=True)
                continue
            where = f"{self.path}: {key}.{suffix}"
            refuse_pickle(suffix, where, content)
            if (other := taken.setdefault((column.name, column.type), suffix)) != suffix:
                raise DataError(
                    f"{where} and {key}.{other} both belong to the column {column.name}; choose "
                    "members by their suffixes with --column and --label"
                )
            if column.type in ("image", "mask"):
                options = self.suffixes.options
                # Keep the suffix, which identifies the column; decoders detect the format.
                content = prepare_image(content, where, options, column.type == "mask")[1]
            elif column.type == "class":
                content = _class_number(content, where, suffix)
            converted[suffix] = content
        if not converted:
            raise BrokenSampleError(f"{self.path}: {key} has no member of any column")
        return converted


def _class_number(content: bytes, where: str, suffix: str) -> bytes:
    with suppress(ValueError):
        if -1 <= (number := int(content.decode("utf-8-sig"))) < MOST_CLASSES:
            return b"%d" % number
    raise DataError(
        f"{where} holds {content[:40]!r}, which is not a class index; specify its type, such as "
        f"--label {suffix}:text or --label {suffix}:integer"
    )


class ArchiveMember(NamedTuple):
    """A file in an archive."""

    name: str
    size: int
    pieces: Iterator[bytes]
    """Its content, which must be read before the next member."""
    position: int
    """The number of bytes of the archive that have been read."""


def is_hidden(name: str) -> bool:
    """Return whether a member is a hidden file, or metadata of macOS or WebDataset."""
    top, file = name.partition("/")[0], name.rpartition("/")[2]
    return file.startswith(".") or top == "__MACOSX" or top[:2] == top[-2:] == "__"


def _groups(path: str, options: PackOptions) -> Iterator[tuple[Sample, int]]:
    """Yield the samples of a tar file as they are, each with the bytes that have been read."""
    key, members, done = "", dict[str, bytes](), 0
    for name, size, pieces, position in tar_members(path):
        if is_hidden(name):
            continue
        folder, slash, file = name.rpartition("/")
        stem, _, suffix = file.partition(".")
        if members and (folder + slash + stem != key or suffix.lower() in members):
            yield Sample(key, members), done
            members = {}
        key, done = folder + slash + stem, position
        if size > options.max_sample_size:
            raise DataError(too_large(f"{path}: {name}", size, options))
        with naming_memory_errors(f"{path}: {name}"):
            members[suffix.lower()] = b"".join(pieces)
    if members:
        yield Sample(key, members), done


def tar_members(path: str) -> Iterator[ArchiveMember]:
    """Yield the regular files in a tar archive.

    Raises:
        DataError: It is corrupt, or contains a link.
    """

    def pieces(member: tarfile.TarInfo) -> Iterator[bytes]:
        with stream_errors(path), _tar_errors(path, position):
            file = archive.extractfile(member)
            while file is not None and (piece := file.read(min(member.size, 1 << 24))):
                yield piece

    with (
        open_stream(path) as (stream, position),
        _tar_errors(path, position),
        tarfile.open(None, "r:", stream, tarinfo=_Header, ignore_zeros=True) as archive,
    ):
        plain = isinstance(stream, io.BufferedReader)
        while (member := archive.next()) is not None:
            archive.members.clear()  # type: ignore[attr-defined]
            if member.islnk() or member.issym():
                raise DataError(
                    f"{path}: {member.name} is a link; create the archive again with `tar "
                    "--dereference --hard-dereference`"
                )
            if member.isfile():
                name, end = member.name.removeprefix("./"), position() + plain * member.size
                yield ArchiveMember(name, member.size, pieces(member), end)


@contextmanager
def _tar_errors(path: str, position: Position) -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, _DamagedError) as error:
        raise DataError(
            f"{path} is truncated, damaged or not a tar file ({error}, at byte {position()}); "
            "copy or download it again"
        ) from error


class _DamagedError(Exception):
    """Corruption that ``tarfile`` would mistake for the end of the archive."""


class _Header(tarfile.TarInfo):
    """A header parser that accepts only blocks of zeros as the end of the archive."""

    @classmethod
    def fromtarfile(cls, archive: Any) -> Any:
        try:
            header = super().fromtarfile(archive)
        except tarfile.HeaderError as error:
            kind = type(error).__name__
            archive.ended = kind == "EOFHeaderError" or (
                kind != "InvalidHeaderError" and getattr(archive, "ended", False)
            )
            if archive.ended:
                raise
            raise _DamagedError(str(error).replace("empty header", "it has no end")) from error
        archive.ended = False
        return header


def open_tars(source: Path, options: PackOptions, listed: Sequence[str] | None = None) -> Source:
    """Find the tar files of all splits, and the columns of their first samples.

    Raises:
        DataError: There are none, or the first is damaged.
        OptionError: A column is named that the first samples do not have.
    """
    suffixes, details, packed = Suffixes(options), {}, {}
    if source.is_dir() and is_packed(source):
        manifest = read_manifest(source)
        suffixes = Suffixes(options, manifest.columns)
        details = {k: v for k, v in manifest.details.items() if k in _INHERITED}
        packed = {os.path.join(source, each.path): (source, each) for each in manifest.shards()}
        splits: dict[str, list[str]] = {}
        for name, shards in manifest.splits.items():
            splits.setdefault(options.split or name, []).extend(
                os.path.join(source, shard.path) for shard in shards
            )
    else:
        splits = by_split(source, find_files(source, "webdataset", listed), options.split)
    samples = []
    for files in splits.values():
        with closing(_groups(files[0], options)) as groups:  # type: ignore[type-var]
            samples += [sample for sample, _ in islice(groups, _LOOKED_AT)]
    first = [sample.members for sample in samples]
    apart = any(sum(suffix in IMAGE_ENDINGS for suffix in members) > 1 for members in first)
    suffixes = replace(suffixes, apart=apart, _found={})
    seen = [suffix for suffix in dict.fromkeys(s for members in first for s in members) if suffix]
    seen = [suffix for suffix in seen if suffix != EMPTY or not packed]
    names = {*seen, *(suffixes(suffix).name for suffix in seen)}
    options = options.spelled_as(names)
    suffixes = replace(suffixes, options=options, _found={})
    for name in named_types([*options.label, *options.column]):
        if name not in names:
            raise unknown_column(name, names)
    columns = [column for suffix in seen if (column := suffixes.kept(suffix))]
    if options.class_names and not any(column.type == "class" for column in columns):
        raise OptionError("--class-names needs a class column; select one with --label NAME:class")
    named = packed or options.split
    unnamed = {f for own in splits.values() for f in own if not named and not split_of(source, f)}
    hinted = any(split_in(name) for sample in samples for name in sample.key.split("/")[:-1])
    inner = _inner_splits(sorted(unnamed)) if hinted else {}
    parts = []
    for split, files in splits.items():
        for file in files:
            assumed = file in unnamed and not hinted
            for name, folders in inner.get(file, {split: None}).items():
                read = TarReader(file, suffixes, packed.get(file), folders, assumed)
                parts.append(make_part(name, read, file_state(file)[0], [file]))
    parts.sort(key=lambda part: 0 if packed else split_order(part.split))
    tokenizer = source / TOKENIZER_FILE if packed and (source / TOKENIZER_FILE).exists() else None
    return Source(columns, parts, details=details, column_of=suffixes, tokenizer_file=tokenizer)


def _inner_splits(files: Sequence[str]) -> dict[str, Mapping[str, frozenset[str] | None]]:
    """Return the directories of each split in each tar file, if directories specify splits."""
    if files:
        log.info("listing the members of the tar files, whose directories may be splits")
    folders = {
        file: {m.name.rpartition("/")[0] for m in tar_members(file) if not is_hidden(m.name)}
        for file in files
    }
    splits = folder_splits(set().union(*folders.values()))
    return {
        file: {
            split: frozenset(folder for folder in own if splits[folder] == split)
            for split in sorted({splits[folder] for folder in own})
        }
        for file, own in folders.items()
        if splits
    }
