"""Write the snapshot of a run directory, and describe how the project differs from it."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hpc_dl.errors import OptionError
from hpc_dl.launch.snapshot import check, earlier_runs, manifest, reader
from hpc_dl.launch.snapshot.manifest import checksum, read
from hpc_dl.launch.snapshot.selection import SelectedFiles

#: The snapshot's place in a run directory.
FOLDER = Path("slurm", "snapshot")
#: The list of copies in a snapshot of 0.2.0, which has no manifest.
_INDEX = "index"
#: A snapshot holds the code that reads it, so that an upgrade does not affect its run.
_PROGRAMS = {"hpc_dl_manifest.py": manifest, "hpc_dl_check.py": check, "sitecustomize.py": reader}


def write(chosen: SelectedFiles, folder: Path) -> None:
    """Copy files into a new snapshot, which only its owner can read."""
    folder.mkdir(mode=0o700)
    records = [("commit", "hash", chosen.commit), ("commit", "branch", chosen.branch)]
    paths = sorted({*chosen.files, *chosen.aliases})
    for path in paths:
        copy = f"{folder / manifest.FILES}{path}"
        os.makedirs(os.path.dirname(copy), exist_ok=True)
        with suppress(FileNotFoundError):  # It has just been removed.
            shutil.copy2(path, copy)  # Caches recognize a file by its modification time.
            records.append(("copy", str(path), checksum(read(copy))))
    watched = sorted(map(str, chosen.watched.difference(paths)))
    records += [("watch", path, manifest.stamp(path)) for path in watched]
    records += [("alias", str(link), str(target)) for link, target in chosen.aliases.items()]
    records += [("closed", str(path), suffixes) for path, suffixes in chosen.closed.items()]
    (folder / manifest.MANIFEST).write_bytes(manifest.encode(records))
    (folder / manifest.CHANGES).write_bytes(manifest.encode([]))
    for name, module in _PROGRAMS.items():
        shutil.copyfile(str(module.__file__), folder / name)


def retire(run: Path, warn: Callable[[str], object] = lambda text: None) -> None:
    """Prepare for replacing or removing a run's snapshot, without which no mirror can be emptied.

    Raises:
        OptionError: Files of a killed job remain in a mirror.
    """
    for folder in (run, *run.glob("[0-9]*")):
        if problem := earlier_runs.recover(folder, run / FOLDER, closes=True):
            raise OptionError(problem)
    if (run / FOLDER / earlier_runs.KEEPER).exists():
        warn(
            "the job now runs in the project itself instead of below .hpc-dl/; Lightning's "
            "ModelCheckpoint forgets its best checkpoints if that changes its dirpath"
        )


def migrate(run: Path, replace: Callable[[Path], Path], warn: Callable[[str], object]) -> None:
    """Convert a snapshot of 0.3.0, whose mirror only that release's job script can provide.

    Args:
        run: The run directory, which is about to get a new job script.
        replace: Moves a file of the run out of the way, and returns its path.
        warn: Receives a warning if the snapshot is converted.

    Raises:
        OptionError: Files of a killed job remain in a mirror.
    """
    if not (run / FOLDER / earlier_runs.KEEPER).exists():
        return
    retire(run, warn)
    earlier_runs.convert(str(run / FOLDER), lambda name: replace(FOLDER / name))
    for name, module in _PROGRAMS.items():
        shutil.copyfile(str(module.__file__), replace(FOLDER / name))


def relocate(run: Path, replace: Callable[[Path], Path], moved: Callable[[str], str]) -> None:
    """Make a snapshot stand for the files of a project that was moved or copied.

    Args:
        run: The run directory.
        replace: Moves a file of the run out of the way, and returns its path.
        moved: Returns the present place of an absolute path.
    """
    old = run / FOLDER
    new = replace(FOLDER.with_name("relocated"))
    new.mkdir(mode=0o700)
    for file in old.rglob("*"):
        top, _, rest = str(file.relative_to(old)).partition(os.sep)
        if top in (manifest.MANIFEST, manifest.CHANGES, _INDEX):
            words = os.fsdecode(file.read_bytes()).split("\0")
            text = "\0".join(moved(word) if os.path.isabs(word) else word for word in words)
            (new / top).write_bytes(os.fsencode(text))
        elif file.is_file():
            if top in (manifest.FILES, manifest.CLAIMS):
                rest = moved(os.sep + rest).removeprefix(os.sep)
            (new / top / rest).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(file, new / top / rest)
    new.rename(replace(FOLDER))


def _load(run: Path) -> manifest.Snapshot:
    if (run / FOLDER / earlier_runs.KEEPER).exists():
        return earlier_runs.MirroredSnapshot(str(run / FOLDER))
    return manifest.Snapshot(str(run / FOLDER))


def describe_changes(run: Path) -> str:
    """Name the files that differ from a run's snapshot; "" if none does or there is no snapshot."""
    with suppress(OSError):
        return manifest.have_changed(_load(run).find_changes())
    with suppress(OSError):
        paths = filter(None, os.fsdecode((run / FOLDER / _INDEX).read_bytes()).split("\0"))
        copies = f"{run / FOLDER / manifest.FILES}"
        return manifest.have_changed([x for x in paths if read(copies + x) not in (None, read(x))])
    return ""


def describe_gaps(run: Path, is_active: bool) -> list[str]:
    """Name the files that a run's jobs have found changed, or will find so.

    Args:
        run: The run directory.
        is_active: Whether a job is queued or running. Later changes do not concern an ended one.
    """
    lines: list[str] = []
    with suppress(OSError):
        snapshot = _load(run)
        lines += snapshot.notes()
        if is_active:
            is_mirrored = isinstance(snapshot, earlier_runs.MirroredSnapshot)
            lines += snapshot.notices([] if is_mirrored else snapshot.find_changes())
    return list(dict.fromkeys(lines))
