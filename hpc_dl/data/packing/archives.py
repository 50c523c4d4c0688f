"""Archives of a directory tree, which are extracted and then packed like that directory.

WebDataset shards are archives too, but they are read as streams; see `readers.webdataset`.
"""

import lzma
import os
import re
import shutil
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path

from hpc_dl.data.listing import file_system_name
from hpc_dl.data.packed.manifest import is_packed
from hpc_dl.data.packing.formats import LABEL_FORMATS, TABLE_FORMATS, detect_format, format_of
from hpc_dl.data.packing.media import is_media
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.webdataset import ArchiveMember, is_hidden, tar_members
from hpc_dl.data.packing.source import file_state, leave_out
from hpc_dl.data.packing.splits import split_in
from hpc_dl.data.packing.workers import Progress
from hpc_dl.errors import DataError

#: The layout of an archive is detected from this many members.
_LOOKED_AT = 200
_EXTENSION = re.compile(r"\.(zip|tgz|tar(\.\w+)?)$", re.IGNORECASE)
#: The name of one of several numbered archives. ImageNet's n01440764.tar holds a class instead.
_NUMBERED = re.compile(r"(?!n\d{8}$).*\d")
_UTF8_FLAG = 0x800


def is_archive(file: str) -> bool:
    """Return whether a file is named like a tar or zip archive."""
    return bool(_EXTENSION.search(file))


def needs_extraction(source: Path, listed: Sequence[str], options: PackOptions) -> bool:
    """Return whether the data of a source is in archives that are not WebDataset shards.

    Raises:
        DataError: An archive is corrupt or ambiguous.
    """
    archives = [file for file in listed if is_archive(file)]
    if not archives or options.format == "webdataset" or is_packed(source):
        return False
    format = options.format
    if format is None or not any(format_of(file) == format for file in listed):
        format = detect_format(source, options.tokenizer is not None, listed)
    if format == "webdataset":
        return options.format is not None or _holds_tree(archives[0], options)
    # A label file may be stored beside archives of the files that it lists.
    if format not in LABEL_FORMATS or any(map(is_media, listed)):
        return False
    return any(
        any(map(is_media, _first_names(archive))) and _holds_tree(archive, options)
        for archive in archives[:10]
    )


def _holds_tree(archive: str, options: PackOptions) -> bool:
    """Return whether an archive holds a directory tree, as opposed to WebDataset samples.

    Raises:
        DataError: It is corrupt, or both readings are plausible.
    """
    if archive.lower().endswith(".zip"):
        return True
    names = _first_names(archive)
    samples: dict[str, list[str]] = {}
    for name in names:
        folder, _, file = name.rpartition("/")
        stem, _, suffix = file.partition(".")
        samples.setdefault(f"{folder}/{stem}", []).append(suffix)
    media = [name for name in names if is_media(name)]
    if 10 * len(media) >= 9 * len(names):
        for key, suffixes in samples.items():
            if sum(bool(re.match(r"\d+\.", suffix)) for suffix in suffixes) > 1:
                one, other = (f"{key.lstrip('/')}.{suffix}" for suffix in suffixes[:2])
                raise DataError(
                    f"{archive} is ambiguous: WebDataset groups files by their names up to the "
                    f"first dot, so {one} and {other} would be one sample. Pass --format images "
                    "or --format files for one sample per file, or --format webdataset to group "
                    "them"
                )
    single = [f"{key}.{suffixes[0]}" for key, suffixes in samples.items() if len(suffixes) == 1]
    known = [name for name in single if format_of(name)]
    if 2 * len(known) <= len(samples) and not any(map(_is_table, known)):
        return False
    if options.tokenizer is not None or any(map(_is_table, known)) or _has_folders(archive, names):
        return True
    return bool(media) and not _NUMBERED.fullmatch(_stem(archive))


def extract(
    source: Path, listed: Sequence[str], target: Path, progress: Progress | None = None
) -> None:
    """Reproduce a source in ``target``, with its archives extracted and links to its other files.

    Raises:
        DataError: An archive is corrupt.
    """
    root = source if source.is_dir() else source.parent
    archives = [file for file in listed if is_archive(file)]
    done, total = 0, sum(file_state(archive)[0] for archive in archives)
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    for file in listed:
        if not is_archive(file):
            link = target / os.path.relpath(file, root)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(file)
    for archive in archives:
        folder = (target / os.path.relpath(archive, root)).parent / _folder(archive, source)
        changed = file_state(archive)[1]
        for name, _, content, position in _members(archive):
            if ".." in name.split("/"):
                leave_out("file", f"{archive}: {name}", "its path leads out of the archive")
            elif not _write(folder / file_system_name(name), content, changed):
                leave_out("file", f"{archive}: {name}", "an earlier file has the same path")
            if progress is not None:
                progress("extracting", done + position, total)
        done += file_state(archive)[0]


def _write(path: Path, content: Iterable[bytes], changed: int) -> bool:
    """Write a new file; return False if its path is taken."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path, "xb") as file:
            file.writelines(content)
    except (FileExistsError, NotADirectoryError):
        return False
    os.utime(path, ns=(changed, changed))  # so that a resumed pack finds the source unchanged
    return True


def _folder(archive: str, source: Path) -> str:
    """Return the directory for the members of an archive, whose name may be a split or a class."""
    stem, names = _stem(archive), _first_names(archive)
    if split := split_in(stem):
        # The members of train_val.zip or train.csv.zip specify their own splits.
        own = any(
            split_in(name.partition("/")[0]) for name in names if "/" in name or _is_table(name)
        )
        return "" if own else split
    merged = not source.is_dir() or _NUMBERED.fullmatch(stem) or any(map(_is_table, names))
    return "" if merged or any("/" in name for name in names) else stem


def _stem(archive: str) -> str:
    return _EXTENSION.sub("", os.path.basename(archive))


def _is_table(name: str) -> bool:
    return format_of(name) in (*TABLE_FORMATS, "hdf5", "webdataset")


def _has_folders(archive: str, names: Sequence[str]) -> bool:
    """Return whether members are in directories, other than one named after a numbered shard."""
    return bool({name.rpartition("/")[0] for name in names} - {"", _stem(archive)})


def _first_names(archive: str) -> list[str]:
    with closing(_members(archive)) as members:  # type: ignore[type-var]
        names = (member.name for member in members if not is_hidden(member.name))
        return list(islice(names, _LOOKED_AT))


def _members(archive: str) -> Iterator[ArchiveMember]:
    """Yield the files of an archive with normalized relative paths."""
    read = _zip_members if archive.lower().endswith(".zip") else tar_members
    for member in read(archive):
        name = "/".join(part for part in member.name.split("/") if part not in ("", "."))
        if name and not name.startswith("__MACOSX/"):
            yield member._replace(name=name)


def _zip_members(path: str) -> Iterator[ArchiveMember]:
    def pieces(member: zipfile.ZipInfo) -> Iterator[bytes]:
        with _zip_errors(path), archive.open(member) as file:
            while piece := file.read(1 << 20):
                yield piece

    with _zip_errors(path), zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            name = member.filename.replace("\\", "/")
            if not member.flag_bits & _UTF8_FLAG:
                with suppress(UnicodeError):  # macOS writes UTF-8 without setting the flag
                    name = name.encode("cp437").decode()
            if not name.endswith("/"):
                yield ArchiveMember(name, member.file_size, pieces(member), member.header_offset)


@contextmanager
def _zip_errors(path: str) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:  # encrypted, or compressed with Deflate64
        raise DataError(f"{path} cannot be read ({error}); extract it with unzip first") from error
    except (zipfile.BadZipFile, zlib.error, lzma.LZMAError, EOFError, OSError) as error:
        raise DataError(
            f"{path} is truncated, damaged or unreadable ({error}); copy or download it again"
        ) from error
