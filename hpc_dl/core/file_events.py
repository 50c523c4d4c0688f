"""Observe the files that this process opens, renames and removes, through Python's audit hook."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any, Literal, NamedTuple

Action = Literal["read", "write", "rename", "remove"]
_AUDITED = frozenset(("open", "os.rename", "os.remove"))


class FileEvent(NamedTuple):
    """A file operation that is about to happen, and that may still fail."""

    action: Action
    path: str
    """The absolute path, with symbolic links unresolved. For a rename, the destination."""
    source: str = ""
    """The absolute source of a rename."""
    is_checkpoint: bool = False
    """Whether the operation is part of a known function that saves or loads checkpoints."""


class _ThreadState(threading.local):
    in_checkpoint = False
    in_callback = False


thread = _ThreadState()
_file_callbacks: list[Callable[[FileEvent], None]] = []
os.register_at_fork(after_in_child=_file_callbacks.clear)


def subscribe(callback: Callable[[FileEvent], None]) -> None:
    """Call ``callback`` before each file operation of this process, on the thread that does it.

    Its own operations are left out, and an exception from it prevents the operation.
    """
    _add_audit_hook()
    _file_callbacks.append(callback)


@contextmanager
def unwatched_files() -> Iterator[None]:
    """Hide this thread's file operations from all callbacks, because they are not the script's."""
    was_hidden = thread.in_callback
    thread.in_callback = True
    try:
        yield
    finally:
        thread.in_callback = was_hidden


@cache
def _add_audit_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...], audited: frozenset[str] = _AUDITED) -> None:
    # This runs for every id() call, too, and after the module's globals are gone at exit.
    if event not in audited or not _file_callbacks or isinstance(arguments[0], int):
        return
    if event == "os.rename":
        source, path, source_folder, folder = arguments
        report("rename", _relative_to(path, folder), _relative_to(source, source_folder))
    elif event == "os.remove":
        report("remove", _relative_to(*arguments))
    elif not arguments[2] & (os.O_APPEND | os.O_DIRECTORY):
        path = os.fsdecode(arguments[0])
        if not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            if not path.endswith(".py"):
                report("read", path)
        elif not os.path.isdir(path):  # tempfile passes its directory to open().
            report("write", path)


def _relative_to(path: str | bytes | os.PathLike[str], descriptor: int) -> str:
    """Resolve the ``dir_fd`` argument of a function of `os`."""
    if descriptor >= 0:
        with suppress(OSError):
            return os.path.join(os.readlink(f"/proc/self/fd/{descriptor}"), os.fsdecode(path))
    return os.fsdecode(path)


def report(action: Action, path: str, source: str = "") -> None:
    """Pass a file operation to the callbacks."""
    if not _file_callbacks or thread.in_callback or "__pycache__/" in path:
        return
    try:
        path = os.path.abspath(path)
        source = source and os.path.abspath(source)
    except OSError:  # The working directory has been removed, so the operation will fail.
        return
    thread.in_callback = True
    try:
        for callback in _file_callbacks:
            callback(FileEvent(action, path, source, thread.in_checkpoint))
    finally:
        thread.in_callback = False
