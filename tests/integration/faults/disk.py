"""A disk that fails at a chosen moment: what writes checkpoints calls it instead of ``os``."""

import errno
import os
import shutil
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, NoReturn
from unittest import mock

#: The calls that change a disk.
CHANGES = ("open", "write", "fsync", "rename", "mkdir", "unlink", "rmdir", "utime")


class Fault(NamedTuple):
    """What happens at the ``at``-th change, counted from 0.

    ``kind`` is "killed before", "killed after", "power cut" (all that no fsync has covered is
    lost), "torn" (names stay, such data are lost), or the number of an error: EIO comes once,
    ENOSPC stays.
    """

    kind: str | int
    at: int

    @property
    def name(self) -> str:
        """Its kind in a word."""
        return self.kind if isinstance(self.kind, str) else errno.errorcode[self.kind]


class FaultyDisk:
    """Passes calls on to ``os``, and counts those that change the disk.

    For power cuts it remembers how to undo what no fsync has made last.
    """

    def __init__(self, fault: Fault | None, stash: Path):
        self.changes = 0
        self._fault = fault
        self._stash = stash
        self._paths: dict[int, Path] = {}
        self._dirty: dict[Path, int] = {}
        self._undo: list[tuple[Path, Callable[[], object]]] = []

    @contextmanager
    def mounted(self) -> Iterator[None]:
        """Let checkpoints be written to this disk."""
        with (
            mock.patch("hpc_dl.core.files.os", self),
            mock.patch("hpc_dl.checkpoint.format.files.os", self),
        ):
            yield

    def __getattr__(self, name: str) -> Any:
        call = getattr(os, name)
        return (
            (lambda *given, **named: self._change(name, given, named)) if name in CHANGES else call
        )

    def _change(self, name: str, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        now, self.changes = self.changes, self.changes + 1
        kind, at = self._fault or Fault("none", -1)
        if isinstance(kind, int):
            full = kind == errno.ENOSPC and name in ("open", "write", "mkdir")
            if now == at or (now > at and full):
                raise OSError(kind, os.strerror(kind), str(given[0]))
        elif now == at and kind == "killed before":
            self._die()
        inverse = self._inverse(name, *given)
        try:
            result = getattr(os, name)(*given, **named)
            self._remember(name, given, result, inverse)
            return result
        finally:
            if now == at and isinstance(kind, str):
                self._lose(kind)

    def _lose(self, kind: str) -> NoReturn:
        """Lose what a power cut would, and die."""
        try:
            if kind == "power cut":
                for _, undo in reversed(self._undo):
                    undo()
            if kind in ("power cut", "torn"):
                for path, synced in self._dirty.items():
                    if path.exists():
                        os.truncate(path, synced)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        self._die()

    def _die(self) -> NoReturn:
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("SIGKILL came back")

    def _remember(
        self, name: str, given: tuple[Any, ...], result: Any, inverse: Callable[[], object] | None
    ) -> None:
        """Note how a change is undone, or what an fsync makes last."""
        if name == "open":
            self._paths[result] = Path(given[0])
        if name == "write":
            self._dirty.setdefault(self._paths[given[0]], 0)
        elif name == "fsync":
            path = self._paths[given[0]]
            self._dirty.pop(path, None)
            self._undo = [(folder, undo) for folder, undo in self._undo if folder != path]
        elif inverse is not None:
            path = Path(given[1] if name == "rename" else given[0])
            self._undo.append((path.parent, inverse))
            if name == "rename" and given[0] in self._dirty:
                self._dirty[path] = self._dirty.pop(given[0])

    def _inverse(self, name: str, *given: Any) -> Callable[[], object] | None:
        """Return what undoes a change of names that is about to be made."""
        if name in ("write", "fsync", "utime") or (name == "open" and os.path.exists(given[0])):
            return None
        path, target = Path(given[0]), Path(given[1]) if name == "rename" else None
        if name == "open":
            return lambda: os.unlink(path)
        if name == "mkdir":
            return lambda: shutil.rmtree(path)
        if name == "rmdir":
            return lambda: os.mkdir(path)
        kept = self._stash / os.urandom(8).hex()
        lost = target or path
        if lost.is_file():
            os.link(lost, kept)

        def undo() -> None:
            if target is not None:
                os.rename(target, path)
            if kept.exists() and lost.parent.exists():  # else the folder is gone for good
                os.link(kept, lost)

        return undo
