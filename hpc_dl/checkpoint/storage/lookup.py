"""Find the checkpoints that a user means by a path, a step or a name. Nothing is written."""

from collections.abc import Callable
from pathlib import Path

from hpc_dl.checkpoint.format.manifest import FOLLOWS_KEY
from hpc_dl.checkpoint.store import MANIFEST, NAMED, Contents, Entry, Store, save_numbers
from hpc_dl.errors import CheckpointError, OptionError

#: The name of the checkpoint with the weights that Keras' ``fit`` swaps in after its last step.
END_OF_FIT = "end-of-fit"
#: The name of the checkpoint with a script's final state, if that may not be the state of a step.
END_OF_TRAINING = "end-of-training"


def checkpoint_directory(path: Path) -> Path:
    """Return the checkpoint directory that ``path`` is, contains or is inside.

    Raises:
        OptionError: There is no such directory.
    """
    if (path / MANIFEST).exists():
        return path.parents[2] if _is_named(path) else path.parent
    root = path / "checkpoints" if (path / "checkpoints").is_dir() else path
    if not root.is_dir():
        raise OptionError(
            f"there is no directory {path}; pass a run directory or a checkpoint directory"
        )
    return root


def _is_named(checkpoint: Path) -> bool:
    return len(checkpoint.parents) > 2 and checkpoint.parents[1].name == NAMED


def list_checkpoints(path: Path) -> tuple[Store, Contents]:
    """List the checkpoints of a run, the named ones last; if ``path`` is a checkpoint, only that.

    Raises:
        CheckpointError: There are none.
    """
    store = Store(checkpoint_directory(path))
    found = store.contents()
    _add_named(store, found)
    if (path / MANIFEST).exists():
        found = Contents(
            [entry for entry in found.complete if entry.folder.samefile(path)],
            {folder: error for folder, error in found.unreadable.items() if folder.samefile(path)},
            [],
        )
    if not any(found):
        raise CheckpointError(
            f"there are no checkpoints in {store.root}; pass the directory that the script gives "
            "its Checkpointer, or for a sweep the directory of one task"
        )
    return store, found


def _add_named(store: Store, found: Contents) -> None:
    for name in store.names():
        named = store.named(name).contents()
        found.complete.extend(named.complete)
        found.unreadable.update(named.unreadable)


def _matching(
    found: Contents, wanted: int | str | None, is_single: bool, for_weights: bool
) -> list[Entry]:
    """Return the checkpoints that `find_checkpoint` chooses from, in the order of preference."""
    if wanted is not None:
        return [entry for entry in found.complete if wanted in (entry.step, entry.name)]
    matching = [entry for entry in found.complete if entry.name is None or is_single]
    if not for_weights or is_single:
        return matching
    newest = next(iter(matching), None)
    return [entry for entry in found.complete if _is_result(entry, newest)] + matching


def _is_result(entry: Entry, newest: Entry | None) -> bool:
    """Return whether a training has ended with a named checkpoint, after its ``newest`` step."""
    if entry.name == END_OF_TRAINING:
        return newest is None or entry.manifest.facts.get(FOLLOWS_KEY, 0) >= newest.attempt
    return entry.name == END_OF_FIT and newest is not None and entry.step == newest.step


def _precedes(folder: Path, chosen: Entry, wanted: int | str | None, for_weights: bool) -> bool:
    """Return whether an unreadable checkpoint might have been preferred to the ``chosen`` one."""
    attempt, step = save_numbers(folder)
    if folder.parent == chosen.folder.parent:
        return attempt > chosen.attempt and wanted in (None, step, chosen.name)
    if not _is_named(folder):
        return wanted is None and step > chosen.step
    is_result = for_weights and folder.parent.name in (END_OF_FIT, END_OF_TRAINING)
    return wanted is None and is_result and step >= chosen.step


def step_of_name(root: Path, name: str) -> int | None:
    """Return the step of a named checkpoint, or None if a checkpoint directory has none."""
    store = Store(root)
    found = store.named(name).contents().complete if name in store.names() else []
    return found[0].step if found else None


def find_checkpoint(
    path: Path, wanted: int | str | None, warn: Callable[[str], None], for_weights: bool = False
) -> tuple[Store, Entry]:
    """Return the newest checkpoint that matches, preferring one with finite parameters.

    Args:
        path: A run directory, a checkpoint directory or a checkpoint.
        wanted: A step, a name, or None for the checkpoint that a job would resume from.
        warn: Is told if the newest one that matches has diverged.
        for_weights: By default, prefer the weights with which the training has ended.

    Raises:
        OptionError: None matches. The message lists the steps and names that exist.
        CheckpointError: There are none, or the newest one that may match cannot be read.
    """
    is_single = (path / MANIFEST).exists()
    store = Store(checkpoint_directory(path))
    if is_single:
        found = store.contents(among=lambda attempt, step: store.folder(step, attempt) == path)
    else:
        found = store.contents(
            until=lambda entry: entry.name is None and entry.manifest.divergence is None,
            among=lambda _, step: wanted in (None, step),
        )
        _add_named(store, found)
    if not (matching := _matching(found, wanted, is_single, for_weights)):
        store, found = list_checkpoints(path)  # An error lists all that exist.
        matching = _matching(found, wanted, is_single, for_weights)
    if matching:
        if (divergence := matching[0].manifest.divergence) is not None:
            warn(f"step {matching[0].step} has diverged: {divergence}")
        chosen = min(matching, key=lambda entry: entry.manifest.divergence is not None)
        for folder, error in found.unreadable.items():
            if _precedes(folder, chosen, wanted, for_weights):
                raise CheckpointError(
                    f"{error}. To use the older checkpoint of step {chosen.step}, pass its "
                    f"directory instead: {chosen.folder}"
                )
        return store, chosen
    for folder, error in found.unreadable.items():
        if not isinstance(wanted, str) or folder.parent.name == wanted:
            raise error
    names = store.names()
    steps = sorted({entry.step for entry in found.complete})
    if wanted is None:
        missing = "to resume from"
    else:
        missing = f"named {wanted!r}" if isinstance(wanted, str) else f"of step {wanted}"
    raise OptionError(
        f"{store.root} has no checkpoint {missing}. Names: {', '.join(names) or 'none'}; "
        f"steps: {', '.join(map(str, steps)) or 'none'}"
    )
