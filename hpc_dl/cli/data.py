"""``hpc-dl data``: pack, list, verify and inspect datasets."""

import io
import json
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
import numpy as np
from rich.table import Table
from rich.text import Text

from hpc_dl.cli.data_output import column_text, printable, progress
from hpc_dl.cli.data_pack import pack_command
from hpc_dl.cli.output import console
from hpc_dl.core.text import plural, size_text
from hpc_dl.data.image_decoding import require_pillow
from hpc_dl.data.packed.index import ShardFile, verify_shard
from hpc_dl.data.packed.manifest import Column, DatasetManifest, read_manifest
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing.summary import describe_omissions
from hpc_dl.errors import DataError, OptionError

#: DIR in all commands; it need not exist, so that the error is ours.
_folder = click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
_json = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
#: The default number of samples to show, and the maximum length of a value.
_SAMPLES = 5
_CHARACTERS = 100


@click.group("data")
def command() -> None:
    """Pack datasets into shards, and inspect or verify them.

    \b
    Examples:
      hpc-dl data pack imagenet/ packed
      hpc-dl data ls packed
      hpc-dl data verify packed
      hpc-dl data show packed 0 1
    """


command.add_command(pack_command)


@command.command("ls")
@_folder
@click.option("--shards", is_flag=True, help="List each shard.")
@_json
def list_command(folder: Path, shards: bool, as_json: bool) -> None:
    """List the splits, columns and classes of a packed dataset.

    \b
    Examples:
      hpc-dl data ls packed
      hpc-dl data ls --shards packed
    """
    manifest = read_manifest(folder)
    if as_json:
        click.echo(json.dumps(asdict(manifest), indent=2))
        return
    table = Table("split", show_edge=False)
    for title in ("samples", "size", "shard" if shards else "shards"):
        table.add_column(title, justify="right")
    for name, own in manifest.splits.items():
        for some in [[shard] for shard in own] if shards else [list(own)]:
            samples, size = sum(s.samples for s in some), sum(s.bytes for s in some)
            last = some[0].path if shards else f"{len(some):,}"
            table.add_row(*map(Text, (name, f"{samples:,}", size_text(size), last)))
    console().print(table)
    for number, column in enumerate(manifest.columns):
        click.echo(f"{'' if number else 'columns':10}{column_text(column)}")
    for name, value in manifest.details.items():
        if isinstance(value, dict):
            value = ", ".join(f"{key} {each}" for key, each in value.items())
        if name == "skipped_reasons":
            click.echo("\n".join(f"{'':10}{printable(reason)}" for reason in value))
        elif name == "left_out":
            for group in value:
                click.echo(printable(f"{'left out':10}{describe_omissions(group)}"))
        elif name != "fingerprint" and value is not None:
            click.echo(printable(f"{name:10}{value}"))


@command.command("verify")
@_folder
@_json
def verify_command(folder: Path, as_json: bool) -> None:
    """Verify the checksums of all files. Fails if a file is corrupt or missing.

    \b
    Examples:
      hpc-dl data verify packed
    """
    shards = read_manifest(folder).shards()
    done, total = 0, sum(shard.bytes + shard.index_bytes for shard in shards)
    with progress() as show:

        def report(count: int) -> None:
            nonlocal done
            done += count
            show("verifying", done, total)

        wrong = [message for shard in shards for message in verify_shard(folder, shard, report)]
    if as_json:
        click.echo(json.dumps({"shards": len(shards), "damaged": wrong}, indent=2))
    elif not wrong:
        click.echo(f"{plural(len(shards), 'shard')}: every file matches its checksum")
    if wrong:
        raise DataError("\n".join([*wrong, "Copy these files again, or pack the dataset again"]))


@command.command("show")
@_folder
@click.argument("numbers", metavar="[NUMBER]...", nargs=-1, type=click.IntRange(min=0))
@click.option("--split", metavar="NAME", help="Split to read. Default: the first one.")
@click.option(
    "--save",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Also write the samples' files to DIR.",
)
@_json
def show_command(
    folder: Path, numbers: tuple[int, ...], split: str | None, save: Path | None, as_json: bool
) -> None:
    """Show samples by index, or the first five.

    \b
    Examples:
      hpc-dl data show packed
      hpc-dl data show packed 0 1000 --split val --save samples
    """
    manifest = read_manifest(folder)
    split = next(iter(manifest.splits), "train") if split is None else split
    shown: list[dict[str, Any]] = []
    for number in numbers or range(min(_SAMPLES, manifest.samples(split))):
        sample = _read(folder, manifest, split, number)
        shown.append(
            {"number": number, "key": sample.key, "columns": dict(_values(manifest, sample))}
        )
        if save is not None:
            _save(save, f"{split}-{number}", sample)
    if as_json:
        click.echo(json.dumps(shown, indent=2))
        return
    width = max((len(column.name) for column in manifest.columns), default=0)
    for each in shown:
        click.echo(printable(f"{split} {each['number']}: {each['key']}"))
        for name, value in each["columns"].items():
            cut = value[:_CHARACTERS] + (" ..." if value[_CHARACTERS:] else "")
            click.echo(printable(f"  {name:{width}}  {cut}"))


def _read(folder: Path, manifest: DatasetManifest, split: str, number: int) -> Sample:
    rest = number
    for shard in manifest.shards(split):
        if rest < shard.samples:
            with ShardFile(folder, shard) as file:
                return file.read(rest)
        rest -= shard.samples
    raise OptionError(
        f"{split} has no sample {number}; valid indices are 0 to {manifest.samples(split) - 1}"
    )


def _values(manifest: DatasetManifest, sample: Sample) -> Iterator[tuple[str, str]]:
    for column in manifest.columns:
        if (suffix := column.suffix_in(sample.members)) is not None:
            try:
                yield column.name, _describe(column, sample.members[suffix])
            except (ValueError, OSError, EOFError) as error:
                yield column.name, f"cannot be decoded ({error})"


def _describe(column: Column, content: bytes) -> str:
    if column.type in ("image", "mask"):
        require_pillow()
        from PIL import Image

        with Image.open(io.BytesIO(content)) as image:
            kind = f"{image.format}, {image.width} x {image.height}, {image.mode}"
        return f"{kind}, {size_text(len(content))}"
    if column.type in ("array", "tokens"):
        array = np.load(io.BytesIO(content), allow_pickle=False)
        first = " ".join(map(str, array.flat[:12])) + (" ..." if array.size > 12 else "")
        return f"{array.dtype} {list(array.shape)}: {first}"
    if column.type == "class" and 0 <= int(content) < len(column.classes):
        return f"{int(content)} ({column.classes[int(content)]})"
    return size_text(len(content)) if column.type == "bytes" else content.decode(errors="replace")


def _save(folder: Path, name: str, sample: Sample) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for suffix, content in sample.members.items():
            (folder / f"{name}.{suffix}".replace("/", "_")).write_bytes(content)
    except OSError as error:
        raise DataError(f"--save {folder}: cannot be written ({error.strerror})") from error
