"""Saves on a disk with a fault, and the checks afterwards."""

import errno
import os
import shutil
import tempfile
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from checkpoints import KEEP, RANKS, fork, save, state
from disk import Fault, FaultyDisk

from hpc_dl.checkpoint.format.tree import unflatten
from hpc_dl.checkpoint.store import Store
from hpc_dl.core import retries
from hpc_dl.core.files import PART
from hpc_dl.errors import CheckpointError

KINDS = ("killed before", "killed after", "power cut", "torn", errno.ENOSPC, errno.EIO)
#: Exit code of a save that failed with the error it may fail with.
REFUSED = 9


def restored(root: Path) -> int:
    """Return the step of the newest intact checkpoint, 0: none; its state must be right."""
    store = Store(root)
    for entry in store.entries():
        try:
            store.verify(entry)
            states = [unflatten(*flat) for flat in store.read_ranks(entry)]
        except CheckpointError:
            continue
        np.testing.assert_equal(states, [state(entry.step, rank) for rank in range(RANKS)])
        return entry.step
    return 0


def check(root: Path, allowed: tuple[int, ...]) -> None:
    """Check that the right steps can be restored, and that the next save removes leftovers."""
    step = restored(root)
    assert step in allowed, f"step {step} was restored, not one of {allowed}"
    save(root, 9)
    assert restored(root) == 9
    contents = Store(root).contents()
    assert len(contents.complete) <= KEEP
    assert not contents.unfinished, f"left behind: {contents.unfinished}"
    assert not list(root.rglob("*" + PART))
    assert len(list(root.glob("lock*"))) == 1


def hit(root: Path, fault: Fault | None) -> tuple[int, int]:
    """Save step 3 in a process of its own, on a disk with a fault.

    Returns:
        The process's exit code (negative: the signal that ended it), and the number of changes.
    """
    reader, writer = os.pipe()
    stash = root.parent / "stash"
    stash.mkdir()
    child = fork()
    if child == 0:
        code = 1
        try:
            retries.RETRY_SECONDS = 0.0  # This disk stays full, so waiting would not help.
            disk = FaultyDisk(fault, stash)
            with disk.mounted():
                try:
                    save(root, 3)
                    code = 0
                except CheckpointError:
                    code = REFUSED
            os.write(writer, disk.changes.to_bytes(4, "little"))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    os.close(writer)
    with open(reader, "rb") as pipe:
        changes = int.from_bytes(pipe.read(), "little")
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), changes


class Ground(NamedTuple):
    """A folder with checkpoints of steps 1 and 2, of which each fault gets a copy."""

    folder: Path

    @classmethod
    def make(cls, folder: Path) -> "Ground":
        for step in (1, 2):
            save(folder / "checkpoints", step, keep=2)
        return cls(folder)

    def changes(self) -> int:
        """Count the changes to the disk in an undisturbed save."""
        return self.on_copy(lambda root: hit(root, None))[1]

    def on_copy(self, do: Callable[[Path], Any]) -> Any:
        """Call ``do`` with a copy."""
        with tempfile.TemporaryDirectory(dir=self.folder.parent) as copy:
            root = Path(copy, "checkpoints")
            shutil.copytree(self.folder / "checkpoints", root)
            return do(root)

    def survives(self, fault: Fault) -> None:
        """Check what must hold after a save with a fault; the older checkpoints are untouched."""

        def do(root: Path) -> None:
            code, _ = hit(root, fault)
            if isinstance(fault.kind, int):
                assert code in (0, REFUSED), f"a save that failed with {fault} ended with {code}"
                assert not list(root.rglob("shard*" + PART)) or fault.kind == errno.EIO
            else:
                assert code == -9, f"{fault} did not happen: exit code {code}"
            check(root, (3,) if code == 0 else (2, 3))

        self.on_copy(do)

    def damages(self) -> Iterator[tuple[str, Callable[[Path], object], tuple[int, ...]]]:
        """Yield how a file of the newest checkpoint can be damaged, and what may be restored."""
        newest = Store(self.folder / "checkpoints").entries()[0].folder
        for path in sorted(newest.iterdir()):
            place, size = path.relative_to(self.folder / "checkpoints"), path.stat().st_size
            for name, damage in damages_of(size).items():

                def do(root: Path, place: Path = place, damage: Any = damage) -> object:
                    return damage(root / place)

                # What the manifest loses may say nothing, such as a line's end.
                harmless = path.name == "manifest.json" and name != "removed"
                yield f"{path.name}: {name}", do, (1, 2) if harmless else (1,)


def damages_of(size: int) -> dict[str, Callable[[Path], object]]:
    """Return what can happen to a file of so many bytes, by name."""

    def flip(bit: int) -> Callable[[Path], None]:
        def do(path: Path) -> None:
            content = bytearray(path.read_bytes())
            content[bit // 8] ^= 1 << bit % 8
            path.write_bytes(content)

        return do

    def keep(length: int, then: bytes = b"") -> Callable[[Path], object]:
        return lambda path: path.write_bytes(path.read_bytes()[:length] + then)

    cuts = {f"cut at {length}": keep(length) for length in (0, 7, 8, 100, size // 2, size - 1)}
    flips = {f"bit {bit}": flip(bit) for bit in range(0, 8 * size, 8 * size // 40)}
    torn = {"second half lost": keep(size // 2, bytes(size - size // 2))}
    return {"removed": Path.unlink, "longer": keep(size, b"x"), **torn, **cuts, **flips}
