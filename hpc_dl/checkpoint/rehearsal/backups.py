"""Leave the files that predate a rehearsal as they were.

The script writes where it always does. A rank copies an earlier file just before the script first
changes it, and the command puts the copies back when the rehearsal ends.
"""

import fcntl
import glob
import os
import shutil
import stat
import sys
from pathlib import Path
from typing import Any

from hpc_dl.core.file_events import FileEvent, unwatched_files
from hpc_dl.errors import LaunchError
from hpc_dl.health.instrumentation import watch_files

#: The kernel's files look like regular ones.
_NOT_FILES = ("/proc/", "/sys/")


class Backups:
    """The copies of earlier files, for the rehearsal whose temporary directory is ``root``.

    They lie beside that directory, so that they outlast it if they cannot be put back.
    """

    def __init__(self, root: Path):
        self._root = root
        self._folder = root.with_name(f"{root.name}-backups")
        self._copies = self._folder / "files"
        self._lock = self._folder / "lock"

    def create(self) -> None:
        """Create the directory. The files that exist by now count as earlier ones."""
        self._folder.mkdir(mode=0o700)
        self._lock.touch()

    def restore(self) -> list[Path]:
        """Put back the files that have changed, return their paths, and remove the copies.

        Raises:
            LaunchError: A file cannot be put back. The others are, and the copies stay.
        """
        restored = []
        failures = []
        for copy in _files_in(self._copies):
            path = "/" / copy.relative_to(self._copies)
            if os.path.lexists(path) and _version(path) == _version(copy):
                continue
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                # Otherwise, writing in place preserves the file's owner and its hard links.
                if copy.is_symlink() or path.is_symlink():
                    path.unlink(missing_ok=True)
                shutil.copyfile(copy, path, follow_symlinks=False)
                if path.lstat().st_uid == os.geteuid():
                    shutil.copystat(copy, path, follow_symlinks=False)
                restored.append(path)
            except OSError as error:
                failures.append(f"{path} ({error.strerror})")
        if failures:
            raise LaunchError(
                f"The rehearsal has changed {', '.join(failures)}, and cannot undo that. Copy the "
                f"earlier contents back from {self._copies}"
            )
        shutil.rmtree(self._folder)
        return restored

    def watch(self, scratch: Path) -> None:
        """Copy earlier files before this process changes them; ``scratch`` holds partial copies."""
        self._scratch = scratch
        self._began = self._lock.stat().st_mtime_ns
        writes = os.O_WRONLY | os.O_RDWR  # The audit hook outlives this module's globals.
        is_finalizing = sys.is_finalizing

        # `watch_files` leaves out appending, truncating and forked children.
        def on_audit(event: str, arguments: tuple[Any, ...]) -> None:
            changes = (event == "open" and arguments[2] & writes) or event == "os.truncate"
            if changes and not isinstance(arguments[0], int) and not is_finalizing():
                self.before_write(arguments[0])

        sys.addaudithook(on_audit)
        watch_files(self._on_file)

    def before_write(self, name: str | bytes | os.PathLike[str]) -> None:
        """Copy the file that is about to be opened for writing, if it is an earlier one."""
        if os.path.isfile(name):
            self._keep(Path(os.path.realpath(os.fsdecode(name))))

    def _on_file(self, event: FileEvent) -> None:
        if event.action == "write":
            self.before_write(event.path)
            if event.is_checkpoint and event.path.endswith(".index"):  # TensorFlow's format
                for shard in glob.glob(glob.escape(event.path.removesuffix("index")) + "data-*"):
                    self.before_write(shard)
        if event.action != "read":  # A file may also be replaced, which does not follow a link.
            for name in filter(None, [event.path, event.source]):
                path = Path(os.path.realpath(os.path.dirname(name)), os.path.basename(name))
                for file in _files_in(path) if name == event.source else [path]:
                    self._keep(file)

    def _keep(self, path: Path) -> None:
        if path.is_relative_to(self._root) or path.is_relative_to(self._folder):
            return
        copy = self._copies / path.relative_to("/")
        if str(path).startswith(_NOT_FILES) or not self._is_earlier(path):
            return
        with unwatched_files(), self._lock.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # No rank may write while another one copies.
            if os.path.lexists(copy):
                return
            try:
                partial = shutil.copy2(path, self._scratch / "backup", follow_symlinks=False)
                copy.parent.mkdir(parents=True, exist_ok=True)
                os.replace(partial, copy)
            except OSError as error:
                raise LaunchError(
                    f"the script is about to change {path}, and the rehearsal cannot copy it first "
                    f"({error}); move that file away, or set TMPDIR to a directory with room for it"
                ) from error

    def _is_earlier(self, path: Path) -> bool:
        try:
            status = path.lstat()
        except OSError:
            return False
        is_file = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
        # An archive may have set a modification time in the future.
        return is_file and min(status.st_mtime_ns, status.st_ctime_ns) <= self._began


def _files_in(path: Path) -> list[Path]:
    """Return the files and symbolic links in a directory tree, or the path if it is one of them."""
    if path.is_symlink() or path.is_file():
        return [path]
    return [file for x in sorted(path.iterdir()) for file in _files_in(x)] if path.is_dir() else []


def _version(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_size, status.st_mtime_ns
