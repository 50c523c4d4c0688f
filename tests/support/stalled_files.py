"""A file system that does not answer, to find out whether training waits for it."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from failing_files import Clock, FailingFiles

#: Seconds after which a stalled operation concludes that training is waiting for it.
TIMEOUT = 30.0


class StalledFiles(FailingFiles):
    """Holds up other threads' operations below ``root``, and lists those of the main thread."""

    def __init__(self, root: Path):
        super().__init__(root, Clock())
        self.waited_for: list[str] = []
        """The operations that the main thread has made or waited for during a stall."""
        self._answers = threading.Event()
        self._answers.set()

    def stall(self) -> None:
        """Stop answering."""
        self._answers.clear()

    def recover(self) -> None:
        """Answer again."""
        self._answers.set()

    @contextmanager
    def stalled(self) -> Iterator[None]:
        """Do not answer within the block."""
        self.stall()
        try:
            yield
        finally:
            self.recover()

    def _check(self, call: str, file: Any) -> None:
        path = self._paths.get(file, "") if isinstance(file, int) else str(file)
        if not path.startswith(self._root):
            return
        operation = f"{call} {path.removeprefix(self._root)}"
        if threading.current_thread() is threading.main_thread():
            if not self._answers.is_set():
                self.waited_for.append(operation)
        elif not self._answers.wait(TIMEOUT):
            self.waited_for.append(f"{operation}, on another thread")
            self.recover()
