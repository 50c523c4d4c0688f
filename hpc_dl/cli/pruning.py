"""Prune the checkpoints of any number of runs, for ``hpc-dl checkpoint prune``."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from hpc_dl.checkpoint.node_local.nodes import node_folder
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.checkpoint.storage.lookup import checkpoint_directory
from hpc_dl.checkpoint.store import MANIFEST, Store
from hpc_dl.cli.run_selection import RunStates, is_run, select_runs
from hpc_dl.core.text import plural
from hpc_dl.errors import CheckpointError, OptionError


def prune_runs(names: Sequence[str], keep: int, node_local: Path | None) -> bool:
    """Prune the runs that `select_runs` finds, and say why any is skipped.

    Returns:
        Whether any run could be pruned, and none had an error.

    Raises:
        OptionError: A name is that of a single checkpoint, or of nothing.
    """
    for name in names:
        if os.path.exists(Path(name, MANIFEST)):
            raise OptionError(f"{name} is one checkpoint; pass the directory that contains it")
    states = RunStates()
    pruned = removed = errors = 0
    for run in select_runs(names):
        try:
            if reason := _reason_to_skip(run, states, node_local is not None):
                click.echo(f"skipped {run}: {reason}", err=True)
                continue
            for folder in _prune(checkpoint_directory(run), keep, node_local):
                click.echo(f"removed {folder}")
                removed += 1
            pruned += 1
        except (CheckpointError, OSError) as error:
            click.secho(f"Error: {error}", fg="red", err=True)
            errors += 1
    click.echo(f"removed {plural(removed, 'checkpoint')} of {plural(pruned, 'run')}", err=True)
    return pruned > 0 and not errors


def _reason_to_skip(run: Path, states: RunStates, is_node_local: bool) -> str:
    if not run.exists():
        return "it has not started"
    # A node's copies belong to whoever has made them, and may be all that there is.
    if is_node_local:
        return ""
    if run.stat().st_uid != os.getuid() or checkpoint_directory(run).stat().st_uid != os.getuid():
        return "it belongs to another user"
    # The lock alone would miss a job that has not opened its checkpoints yet.
    if is_run(run) and states.of(run) == "running":
        return "its job is running"
    store = Store(checkpoint_directory(run))
    if not (any(store.contents()) or store.names()):
        return (
            f"there are no checkpoints in {store.root}; pass the directory that the script gives "
            "its Checkpointer"
        )
    return ""


def _prune(root: Path, keep: int, node_local: Path | None) -> list[Path]:
    with Lock(root) as lock:
        if node_local is not None:  # A node has only some of the files, so none can be verified.
            return Store(node_folder(root, node_local), is_node_local=True).prune(keep)
        store = Store(root, lock)
        finite = [entry for entry in store.entries() if entry.manifest.divergence is None]
        for newest in finite[:1]:
            store.verify(newest)
        return store.prune(keep)
