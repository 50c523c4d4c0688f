"""``hpc-dl checkpoint``: list, verify, inspect, prune and export checkpoints."""

import json
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from hpc_dl.checkpoint.format.reader import CheckpointFiles, TensorInFiles
from hpc_dl.checkpoint.format.tensors import type_name, write_tensors
from hpc_dl.checkpoint.lock import Lock
from hpc_dl.checkpoint.model_metadata import model_metadata
from hpc_dl.checkpoint.node_local.nodes import node_folder
from hpc_dl.checkpoint.node_local.redundancy import LAYOUT_KEY
from hpc_dl.checkpoint.store import MANIFEST, Contents, Entry, Store
from hpc_dl.cli.output import console, plural
from hpc_dl.errors import CheckpointError, OptionError

#: DIR in all commands; it need not exist, so that the error is ours.
folder_argument = click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
step_option = click.option(
    "--step", type=int, help="Use the checkpoint of this step instead of the newest finite one."
)
local_option = click.option(
    "--node-local",
    type=click.Path(path_type=Path),
    metavar="LOCAL",
    help="Use this node's local checkpoints. LOCAL is the job's --checkpoint-local directory.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")


class _GroupWithAlias(click.Group):
    """Accepts ``list``, as the other commands spell it, for ``ls``."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, "ls" if cmd_name == "list" else cmd_name)


@click.group("checkpoint", cls=_GroupWithAlias)
def command() -> None:
    """List, verify, prune and export checkpoints.

    DIR is a run directory, a checkpoint directory, or a single checkpoint.

    \b
    Examples:
      hpc-dl checkpoint ls runs/digits
      hpc-dl checkpoint verify runs/digits
      hpc-dl checkpoint export --to model.safetensors runs/digits
    """


@command.command("ls")
@folder_argument
@local_option
@json_option
def list_command(folder: Path, node_local: Path | None, as_json: bool) -> None:
    """List the checkpoints of a run, newest first. Alias: list.

    \b
    Examples:
      hpc-dl checkpoint ls runs/digits
      hpc-dl checkpoint ls --json runs/digits
      hpc-dl checkpoint ls --node-local /dev/shm runs/digits
    """
    _, found = _open_store(node_folder(_root(folder), node_local) if node_local else folder)
    rows = [_summary(entry) for entry in found.complete]
    rows += [{"folder": str(f), "state": str(error)} for f, error in found.unreadable.items()]
    rows += [{"folder": str(f), "state": "unfinished"} for f in found.unfinished]
    if as_json:
        click.echo(json.dumps(rows, indent=2))
        return
    titles = {"step": "right", "saved": "left", "ranks": "right", "MB": "right"}
    table = Table(show_edge=False)
    for title, side in {**titles, "state": "left", "folder": "left"}.items():
        table.add_column(title, justify=side)  # type: ignore[arg-type]
    for row in rows:
        megabytes = f"{row['bytes'] / 1e6:.1f}" if "bytes" in row else ""
        cells = [row.get("step", ""), row.get("saved", ""), row.get("ranks", ""), megabytes]
        table.add_row(*map(str, cells), row["state"], row["folder"])
    console().print(table)


@command.command("verify")
@folder_argument
@json_option
def verify_command(folder: Path, as_json: bool) -> None:
    """Verify the checksums of all files. Fails if a file is corrupt or missing.

    \b
    Examples:
      hpc-dl checkpoint verify runs/digits
      hpc-dl checkpoint verify runs/digits/checkpoints/step-000000120.1
    """
    store, found = _open_store(folder)
    wrong = [str(error) for error in found.unreadable.values()]
    for entry in found.complete:
        shards: dict[str, list[int]] = {}  # A pack holds many, and is reported once.
        for number, file in enumerate(entry.manifest.files):
            shards.setdefault(file.name, []).append(number)
        for numbers in shards.values():
            try:
                store.verify(entry, numbers)
            except CheckpointError as error:
                wrong.append(str(error))
    checked = len(found.complete) + len(found.unreadable)
    if as_json:
        click.echo(json.dumps({"checkpoints": checked, "damaged": wrong}, indent=2))
    elif not wrong:
        click.echo(f"{plural(checked, 'checkpoint')}: every file matches its checksum")
    for message in wrong:
        click.secho(f"Error: {message}", fg="red", err=True)
    click.get_current_context().exit(bool(wrong))


@command.command("show")
@folder_argument
@step_option
@json_option
def show_command(folder: Path, step: int | None, as_json: bool) -> None:
    """Show the metadata and tensors of the newest checkpoint.

    \b
    Examples:
      hpc-dl checkpoint show runs/digits
      hpc-dl checkpoint show --step 120 runs/digits
    """
    _, entry = _find_entry(folder, step)
    manifest = entry.manifest
    files = CheckpointFiles(entry.folder, manifest)
    tensors = {path: (record.dtype, record.shape) for path, record in manifest.equal.items()}
    for path, tensor in files.tensors().values():
        tensors[path] = (type_name(tensor.dtype), tensor.shape)
    if as_json:
        facts = {**_summary(entry), **entry.manifest.facts, "tensors": tensors}
        click.echo(json.dumps(facts, indent=2))
        return
    out = console()
    facts = {key: value for key, value in entry.manifest.facts.items() if key != LAYOUT_KEY}
    for key, value in {**_summary(entry), **facts}.items():
        if value is not None:
            out.print(f"{key:10}{_format_fact(value)}", markup=False)
    table = Table(show_edge=False)
    for title in ("tensor", "type", "shape", "held by"):
        table.add_column(title)
    for path, (dtype, shape) in sorted(tensors.items()):
        whose = "ranks, sharded" if path in manifest.divided else "each rank"
        if path in manifest.equal:
            whose = "all ranks" if manifest.union is None else "some ranks"
        table.add_row(path, dtype, " x ".join(map(str, shape)), whose)
    out.print(table)


@command.command("prune")
@folder_argument
@click.option(
    "--keep",
    type=click.IntRange(min=0),
    required=True,
    help="Number of most recent checkpoints to keep; diverged ones do not count.",
)
@local_option
def prune_command(folder: Path, keep: int, node_local: Path | None) -> None:
    """Delete old checkpoints and the remains of interrupted saves.

    Refuses to run if the newest checkpoint is corrupt, or while a job is using the directory. A
    running job prunes its own checkpoints.

    \b
    Examples:
      hpc-dl checkpoint prune --keep 1 runs/digits
      hpc-dl checkpoint prune --keep 0 --node-local /dev/shm runs/digits
    """
    root = _root(folder)
    if (folder / MANIFEST).exists():
        raise OptionError(f"{folder} is one checkpoint; pass the directory that contains it")
    if keep == 0 and node_local is None:
        raise OptionError(
            "--keep 0 would remove all checkpoints; pass 1 or more, or delete the directory"
        )
    with Lock(root) as lock:
        store = Store(root, lock)
        if node_local is None:
            finite = [entry for entry in store.entries() if entry.manifest.divergence is None]
            for newest in finite[:1]:
                store.verify(newest)
        else:  # a node has only some of the files
            store = Store(node_folder(root, node_local))
        removed = store.prune(keep)
    for gone in removed:
        click.echo(f"removed {gone}")


@command.command("export")
@folder_argument
@click.option(
    "--to",
    "target",
    type=click.Path(path_type=Path),
    required=True,
    help="Output file, always in the safetensors format.",
)
@click.option(
    "--part",
    default="model",
    show_default=True,
    help="Tracked object to export, by its name in track().",
)
@step_option
def export_command(folder: Path, target: Path, part: str, step: int | None) -> None:
    """Export the weights to one safetensors file, keyed by their names in the model.

    \b
    Examples:
      hpc-dl checkpoint export --to model.safetensors runs/digits
      hpc-dl checkpoint export --to average.safetensors --part average runs/digits
    """
    store, entry = _find_entry(folder, step)
    store.verify(entry)
    found = CheckpointFiles(entry.folder, entry.manifest).tensors()
    chosen = {place[1:]: tensor for place, (_, tensor) in found.items() if place[0] == part}
    if not chosen:
        raise OptionError.unknown("part", part, {place[0] for place in found})
    weights = _weights(chosen)
    written = write_tensors(target, weights, model_metadata(store.root))
    size = f"{written.bytes / 1e6:.1f} MB"
    click.echo(f"{target}: {plural(len(weights), 'tensor')} of step {entry.step}, {size}")
    if target.suffix != ".safetensors":
        click.echo(
            f"Warning: {target} is in the safetensors format, regardless of its name. Read it "
            "with safetensors.torch.load_file, or rename it to end in .safetensors.",
            err=True,
        )


def _format_fact(value: object) -> str:
    """Format a value from a manifest without Python's brackets and quotes."""
    if isinstance(value, dict):
        value = [f"{key} {_format_fact(item)}" for key, item in value.items() if item is not None]
    return ", ".join(map(_format_fact, value)) if isinstance(value, list) else str(value)


def _weights(tensors: dict[tuple[str, ...], TensorInFiles]) -> dict[str, TensorInFiles]:
    """Return each weight by name, without the optimizer of a Keras model."""
    if all(place[0] in ("variables", "optimizer") and place[1:] for place in tensors):
        tensors = {place[1:]: x for place, x in tensors.items() if place[0] == "variables"}
    return {"/".join(place): x for place, x in tensors.items()}


def _root(folder: Path) -> Path:
    """Return the checkpoint directory that ``folder`` is, contains or is inside."""
    if (folder / MANIFEST).exists():
        return folder.parent
    root = folder / "checkpoints" if (folder / "checkpoints").is_dir() else folder
    if not root.is_dir():
        raise OptionError(
            f"there is no directory {folder}; pass a run directory or a checkpoint directory"
        )
    return root


def _open_store(folder: Path) -> tuple[Store, Contents]:
    """Open a checkpoint directory and list it; if ``folder`` is a checkpoint, list only that."""
    store = Store(_root(folder))
    found = store.contents()
    if (folder / MANIFEST).exists():
        found = Contents(
            [entry for entry in found.complete if entry.folder.samefile(folder)],
            {f: error for f, error in found.unreadable.items() if f.samefile(folder)},
            [],
        )
    if not any(found):
        raise CheckpointError(f"there are no checkpoints in {store.root}")
    return store, found


def _find_entry(folder: Path, step: int | None) -> tuple[Store, Entry]:
    """Return the checkpoint of ``step``, or the one that a job would resume from."""
    store, found = _open_store(folder)
    matching = [entry for entry in found.complete if step in (None, entry.step)]
    if matching:
        if (divergence := matching[0].manifest.divergence) is not None:
            click.echo(f"Warning: step {matching[0].step} has diverged: {divergence}", err=True)
        return store, min(matching, key=lambda entry: entry.manifest.divergence is not None)
    for error in found.unreadable.values():
        raise error
    raise OptionError.unknown("step", step, {entry.step for entry in found.complete})


def _summary(entry: Entry) -> dict[str, Any]:
    files = entry.manifest.files
    names = {file.name for file in files}  # The shards in a pack have its name.
    here = sum((entry.folder / name).exists() for name in names)
    state = "complete" if entry.manifest.divergence is None else "diverged"
    return {
        "step": entry.step,
        "saved": entry.manifest.created,
        "ranks": entry.manifest.size,
        "bytes": sum(file.bytes for file in files),
        "state": state if here == len(names) else f"{here} of {len(names)} files are here",
        "folder": str(entry.folder),
    }
