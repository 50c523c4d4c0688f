"""The coordinator's access to the run directory, on a thread, because a file system may hang."""

import json
import os
import queue
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpc_dl.core.files import replace_file
from hpc_dl.health.observers import JOB_OBSERVERS, Observers
from hpc_dl.health.records import ANSWER, COORDINATOR, FOLDER, REQUEST, Hang, append_hang
from hpc_dl.health.settings import RUN_SAMPLE, TICK

#: Seconds between calls of the job observers.
_OBSERVE_SECONDS = 5.0


class RunFiles:
    """Writes diagnoses and the observers' files, and looks for requests of ``hpc-dl stacks``.

    Args:
        run: The run directory, if the job has one. Only a diagnosis creates it.
        contact: The content of ``coordinator.json``.
        reports: Returns the latest values of the node observers, by host and name.
        warn: Prints a warning.
        chosen: If the run directory is only a default, the file that tells the launcher which
            one the script has chosen instead.
    """

    def __init__(
        self,
        run: Path | None,
        contact: Mapping[str, str],
        reports: Callable[[], Mapping[str, Mapping[str, Any]]],
        warn: Callable[[str], object],
        chosen: str | None = None,
    ) -> None:
        self.requests = queue.SimpleQueue[str]()
        """The names of the requests for stacks that have not been answered."""
        self.run = run
        self._chosen = chosen
        self._contact = contact
        self._reports = reports
        self._warn = warn
        self._observers = Observers(JOB_OBSERVERS, warn)
        self._tasks = queue.SimpleQueue[tuple[Callable[[Path], object], threading.Event]]()
        self._is_announced = self._is_closing = False
        self._thread = threading.Thread(target=self._work, name="hpc_dl.health", daemon=True)
        self._thread.start()

    def save(self, hang: Hang, stacks: str = "") -> threading.Event:
        """Record a hang and its stacks. The event is set when that is done or has failed."""

        def write(run: Path) -> None:
            if stacks:
                (run / FOLDER).mkdir(parents=True, exist_ok=True)
                replace_file(run / hang.stacks, [stacks.encode(errors="replace")], durable=False)
            append_hang(run, hang)

        return self._submit(write)

    def answer(self, name: str, text: str) -> None:
        """Answer a request for stacks."""
        content = [text.encode(errors="replace")]
        self._submit(lambda run: replace_file(run / FOLDER / (ANSWER + name), content))

    def close(self) -> None:
        """Let the observers write their last results, and remove ``coordinator.json``."""
        self._is_closing = True
        self._submit(lambda run: None)
        self._thread.join(2.0)

    def _submit(self, task: Callable[[Path], object]) -> threading.Event:
        done = threading.Event()
        self._tasks.put((task, done))
        return done

    def _work(self) -> None:
        observed = time.monotonic()
        if "address" in self._contact:  # The other nodes are waiting for it.
            self._poll()
        while not (self._is_closing and self._tasks.empty()):
            try:
                task, done = self._tasks.get(timeout=TICK)
            except queue.Empty:
                self._poll()
                if time.monotonic() >= observed + _OBSERVE_SECONDS:
                    observed = time.monotonic()
                    self._observe(final=False)
                continue
            try:
                if (run := self.run) is not None:
                    task(run)
            except OSError as error:
                self._warn(f"cannot write the diagnosis to {run}: {error.strerror}")
            done.set()
        self._withdraw_contact()
        self._observe(final=True)

    def _withdraw_contact(self) -> None:
        if self.run is not None and self._is_announced:
            self._is_announced = False
            with suppress(OSError):
                (self.run / FOLDER / COORDINATOR).unlink()
                (self.run / FOLDER).rmdir()

    def _follow_script(self) -> None:
        """Move to the run directory that the script has chosen, as a bundled job does."""
        if self._chosen is None:
            return
        reports = self._reports().values()
        named = next((name for one in reports for name in one.get(RUN_SAMPLE, {}).values()), None)
        if named is not None and Path(named) != self.run and os.path.isdir(named):
            with suppress(OSError):  # The launcher must find a hang, so tell it first.
                content = [os.fsencode(named)]
                chosen = Path(self._chosen)
                replace_file(chosen, content, mode=0o600, durable=False, several_writers=True)
                self._withdraw_contact()
                self.run = Path(named)

    def _poll(self) -> None:
        self._follow_script()
        if self.run is None:
            return
        folder = self.run / FOLDER
        with suppress(OSError):  # The run directory may not exist yet.
            if not self._is_announced:
                folder.mkdir(exist_ok=True)
                replace_file(folder / COORDINATOR, [json.dumps(self._contact).encode()], mode=0o600)
                self._is_announced = True
            for name in os.listdir(folder):
                if name.startswith(REQUEST):
                    (folder / name).unlink()
                    self.requests.put(name.removeprefix(REQUEST))

    def _observe(self, final: bool) -> None:
        run = self.run if self.run is not None and os.path.isdir(self.run) else None
        reports = self._reports()
        for name in self._observers.names:
            values = {host: found[name] for host, found in reports.items() if name in found}
            if values:
                self._observers.call(name, run, values, final)
