"""Recover the files that a killed job of 0.3.0 has left in its mirror, and convert its snapshot.

Such a job runs in a mirror of the project: a tree of copies and links below ``.hpc-dl/``, from
which a keeper process moves new files to the project. Its snapshot holds the keeper's code.
"""

import functools
import hashlib
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hpc_dl.launch.snapshot import manifest
from hpc_dl.launch.snapshot.activation import load_module

KEEPER = "hpc_dl_mirror_keeper.py"
#: The SHA-256 of the released modules. A run directory may come from anybody, and looking at its
#: status must not run other code.
_RELEASED = {
    "hpc_dl_mirror.py": "2e5375d9cd20ef4e2d824e01059b0febcb572daaf826e980a9a89c3e481d4392",
    KEEPER: "f114b3fa780262b2477fcda18723f3d8caa2af529d10112a803acb2f87f8dac7",
}


class MirroredSnapshot(manifest.Snapshot):
    """A snapshot of 0.3.0, which lists the files that its job has written in one file."""

    @functools.cached_property
    def written(self) -> set[str]:
        """The files that the job has written."""
        return set(os.fsdecode(manifest.read(f"{self.folder}/written") or b"").split("\0"))

    def is_own(self, path: str) -> bool:
        """Return whether the job has written a file."""
        return path in self.written


def convert(folder: str, replace: Callable[[str], Path]) -> None:
    """Give a snapshot of 0.3.0 the current layout, except for its programs.

    Args:
        folder: The snapshot.
        replace: Moves an entry of it out of the way, and returns its path.
    """
    old = MirroredSnapshot(folder)
    records = [("copy", path, checksum) for path, checksum in old.files.items()]
    # A link to a file now has a copy of its own, and one to a directory needs no record.
    for link, target in old.aliases.items():
        if target in old.files:
            copy = replace(manifest.FILES + link)
            copy.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # The job's check restores or reports a purged copy.
                shutil.copy2(old.copy_of(target), copy)
            records += [("copy", link, old.files[target]), ("alias", link, target)]
    records += [("watch", path, stamp) for path, stamp in old.watched.items()]
    records += [("closed", path, " ".join(suffixes)) for path, suffixes in old.closed.items()]
    replace(manifest.CLAIMS)
    for path in filter(None, old.written):
        manifest.store(old.marker_of(path), b"")
    replace(manifest.MANIFEST).write_bytes(manifest.encode(records))
    replace(manifest.CHANGES).write_bytes(manifest.encode([]))
    for name in (*_RELEASED, "hpc_dl_reader.py", "written"):
        replace(name)


def recover(run: Path, folder: Path, closes: bool = False) -> str:
    """Move the files of an ended job from its mirror to the project.

    Args:
        run: The directory of the run or task.
        folder: Its snapshot.
        closes: Whether to remove the mirror's copies too. Its links stay, because checkpoints may
            name them.

    Returns:
        A warning if files may remain in the mirror, and otherwise "".
    """
    pointer = run / "slurm" / "mirror"
    try:
        top = os.fsdecode(pointer.read_bytes())
        owner = Path(top, ".hpc-dl", "source").read_bytes()
    except OSError:  # There is no mirror, or it has been emptied.
        return ""
    try:
        # A renamed run owns its former mirror, but a copy must leave that of its original alone.
        if os.path.exists(owner) and not os.path.samefile(owner, folder):
            return ""
        for name, digest in _RELEASED.items():
            source = (folder / name).read_bytes()
            if hashlib.sha256(source).hexdigest() != digest:
                raise OSError(f"{folder / name} is damaged")
            module = load_module(name.removesuffix(".py"), folder / name, source)
        keeper = module.Keeper(top)
        keeper.snapshot.folder = str(folder)
        keeper.deliver()
        if left := keeper.undelivered():
            raise OSError(f"cannot write {manifest.name_paths(left)}")
        if closes:
            keeper.close(0)
    except OSError as error:
        return (
            f"files of a killed job may remain in {top} ({error}); move those that you need to "
            f"the project, and then remove {pointer}"
        )
    return ""
