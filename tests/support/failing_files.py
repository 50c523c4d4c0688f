"""A file system that fails at a chosen operation, and a clock on which waiting costs nothing."""

import builtins
import errno
import io
import os
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

_CALLS = (
    *("open", "close", "write", "fsync", "fstat", "pread", "preadv", "stat", "listdir", "scandir"),
    *("mkdir", "rename", "unlink", "rmdir", "utime", "readlink", "symlink"),
)
_METHODS = ("read", "readall", "readinto", "write", "truncate", "close")
#: The calls that keep failing while a quota is full. Any call may be the first to report it.
_NEEDS_SPACE = ("create", "write", "fsync", "mkdir", "symlink")


class Operation(NamedTuple):
    """The n-th call of one kind on one path, which is the same in each run of a job."""

    call: str
    path: str
    number: int


class Fault(NamedTuple):
    """An error at one operation, and then on all ranks for some seconds of `Clock`."""

    at: Operation
    error: int
    seconds: float


class Clock:
    """A replacement for the ``time`` module whose ``sleep`` returns at once."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class FailingFiles:
    """Lists the operations below ``root``, and fails them as ``fault`` says."""

    def __init__(self, root: Path, clock: Clock, fault: Fault | None = None):
        self._root, self._clock, self._fault = str(root), clock, fault
        self.phase = ""
        self.operations: dict[Operation, str] = {}
        """The phase in which each operation took place."""
        self.has_failed = False
        self._end = 0.0
        self._counts = Counter[tuple[str, str]]()
        self._paths: dict[int, str] = {}
        self._stale: set[int] = set()
        self._lock = threading.RLock()

    @contextmanager
    def mounted(self) -> Iterator[None]:
        """Intercept the calls of all threads."""
        opener = self._opener(io.open)
        with ExitStack() as stack:
            for name in _CALLS:
                stack.enter_context(mock.patch.object(os, name, self._wrap(name)))
            for module in (io, builtins):
                stack.enter_context(mock.patch.object(module, "open", opener))
            yield

    def _check(self, call: str, file: Any) -> None:
        path = self._paths.get(file, "") if isinstance(file, int) else str(file)
        if not path.startswith(self._root):
            return
        path = re.sub(r"[0-9a-f]{16,}|tmp\w{8}", "*", path.removeprefix(self._root))
        with self._lock:
            self._counts[call, path] += 1
            operation, fault = Operation(call, path, self._counts[call, path]), self._fault
            self.operations[operation] = self.phase
            if fault is None:
                return
            if operation == fault.at:
                self.has_failed, self._end = True, self._clock.now + fault.seconds
            elif file not in self._stale:
                is_spared = fault.error == errno.EDQUOT and call not in _NEEDS_SPACE
                if self._clock.now >= self._end or is_spared:
                    return
            if fault.error == errno.ESTALE and isinstance(file, int):
                self._stale.add(file)  # It fails until the file is opened again.
        raise OSError(fault.error, os.strerror(fault.error))

    def _opened(self, descriptor: int, path: Any) -> None:
        self._paths[descriptor] = str(path)
        self._stale.discard(descriptor)

    def _close(self, descriptor: int, close: Callable[[], None]) -> None:
        try:
            self._check("close", descriptor)
        finally:  # Linux releases the descriptor even if it reports an error.
            self._paths.pop(descriptor, None)
            close()

    def _wrap(self, name: str) -> Callable[..., Any]:
        real = getattr(os, name)

        def call(*given: Any, **named: Any) -> Any:
            file = given[name == "symlink"] if given else ""
            if name == "close":
                return self._close(file, lambda: real(file))
            self._check("create" if name == "open" and given[1] & os.O_CREAT else name, file)
            result = None if name == "fsync" else real(*given, **named)
            if name == "open":
                self._opened(result, file)
            return result

        return call

    def _opener(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def method(name: str) -> Callable[..., Any]:
            def call(file: io.FileIO, *given: Any) -> Any:
                original = getattr(io.FileIO, name)
                if file.closed or (name == "close" and not file.closefd):
                    return original(file, *given)
                if name == "close":
                    return self._close(file.fileno(), lambda: original(file))
                self._check(name, file.fileno())
                return original(file, *given)

            return call

        raw_file = type("RawFile", (io.FileIO,), {name: method(name) for name in _METHODS})

        def open_file(file: Any, mode: str = "r", buffering: int = -1, *rest: Any, **named: Any):
            path = self._paths.get(file, "") if isinstance(file, int) else str(file)
            if not path.startswith(self._root) or "opener" in named:
                return real(file, mode, buffering, *rest, **named)
            if not isinstance(file, int):
                self._check("open" if "r" in mode else "create", file)
            raw = raw_file(file, mode.replace("t", ""), named.pop("closefd", True))
            if not isinstance(file, int):
                self._opened(raw.fileno(), file)
            if buffering == 0:
                return raw
            buffered = (io.BufferedReader if "r" in mode else io.BufferedWriter)(raw)
            return buffered if "b" in mode else io.TextIOWrapper(buffered, *rest, **named)

        return open_file
