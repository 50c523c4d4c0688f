"""Observe a rank's datasets, evaluations and files during the first start of a rehearsal.

The worker calls `observe_start` before the script. Only several ranks get an observer, and `checks`
compares what they have noted.
"""

import json
import os
import sys
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.rehearsal import datasets, patches, script, updates
from hpc_dl.checkpoint.rehearsal.backups import Backups
from hpc_dl.checkpoint.rehearsal.records import (
    PLAN,
    UNKNOWN,
    Dataset,
    Evaluation,
    Plan,
    WrittenFile,
    write_event,
)
from hpc_dl.cluster.launcher_env import process_group_size
from hpc_dl.core import file_events
from hpc_dl.core.file_events import FileEvent
from hpc_dl.errors import Interrupted
from hpc_dl.health import instrumentation
from hpc_dl.health.frames import is_library
from hpc_dl.health.instrumentation import observed
from hpc_dl.stopping.shutdown import at_clean_exit
from hpc_dl.world import CallSignature

#: Each further dataset costs a fork, and a script may create one in every epoch.
_MOST_DATASETS = 8
_PACKAGE = f"{Path(__file__).parents[2]}/"
#: These files only watch a write, so they are not its author.
_WATCHERS = (
    f"{Path(__file__).parent}/",
    file_events.__file__,
    instrumentation.__file__,
    os.path.dirname(os.__file__),
)


@dataclass(eq=False)
class _Loop:
    """One iteration over a loader, or one call of Keras' ``evaluate``."""

    line: str
    is_sharded: bool
    steps: int = 0
    gradients: object = None
    """The count of steps, and the state of the gradients, when it began."""
    digest: str = ""
    """The hash of Keras' arrays, which are sharded if it differs between ranks."""
    batches: int = 0
    is_combined: bool = False
    later_steps: int = 0
    files: set[str] = field(default_factory=set)


class Observer:
    """Notes what one rank reads, combines and writes."""

    def __init__(self, folder: Path, rank: int):
        self._folder = folder
        self._rank = rank
        self._process = os.getpid()
        self._writes = os.O_TRUNC | os.O_APPEND  # The audit hook outlives this module's globals.
        self._is_finalizing = sys.is_finalizing
        self._steps = 0
        self.gradients: Callable[[], object] = tuple
        """Identifies the gradients that exist. The recorder sets it."""
        self._loops = weakref.WeakKeyDictionary[object, _Loop]()
        self._running: list[_Loop] = []
        self._unsettled: list[_Loop] = []
        """The loops without training that have ended, and that a collective may yet follow."""
        self._followed: list[tuple[_Loop, _Loop]] = []
        """Each of those with a later loop that has read a batch before any collective."""
        self._datasets: list[Any] = []
        self._lines = Counter[str]()
        self._files: set[str] = set()

    def start(self) -> None:
        """Install the hooks."""
        instrumentation.watch_steps()
        instrumentation.watch_loaders()
        instrumentation.watch_files(self._on_file)
        sys.addaudithook(self._on_audit)
        observed.on_batch = self.add_batch
        observed.on_last_batch = self._on_last_batch
        patches.observe_collectives(self._on_collective)
        patches.observe_evaluate.install(self._on_evaluate)
        at_clean_exit(self._at_exit)

    def step(self) -> None:
        """Note that the script has reported a step."""
        self._steps += 1
        followed = [first for first, later in self._followed if later not in self._unsettled]
        for loop in list(self._unsettled):
            loop.later_steps += 1
            # The script may report the step before it combines the results of its validation.
            if loop in followed or loop.later_steps > 1:
                self._settle(loop, loop.is_combined and loop not in followed)
        self._followed.clear()

    def _note(self, kind: str, value: object) -> None:
        if os.getpid() == self._process or kind == "dataset":
            with suppress(FileNotFoundError):  # The rehearsal has ended.
                write_event(self._folder, self._rank, kind, value)

    # --- datasets and evaluations ---------------------------------------------------------

    def _has_trained(self, loop: _Loop) -> bool:
        """Return whether a step or a backward pass was taken. Clearing gradients is neither."""
        if observed.steps + self._steps != loop.steps:
            return True
        gradients = self.gradients()
        return bool(gradients) and gradients != loop.gradients

    def add_batch(self, iterator: Any, batch: object) -> None:
        """Note a batch from the iterator of a torch ``DataLoader``."""
        if (loop := self._loops.get(iterator)) is None:
            steps = observed.steps + self._steps
            is_sharded = datasets.is_sharded(iterator)
            loop = _Loop(script.current_line(), is_sharded, steps, self.gradients())
            self._loops[iterator] = loop
            self._running.append(loop)
            weakref.finalize(iterator, self._on_break, loop).atexit = False
            if is_divided := datasets.is_divided(iterator):
                self._note("divided", None)
            if loop.is_sharded or is_divided:
                self._note_dataset(datasets.dataset_of(iterator), loop.line)
        loop.batches += 1
        # If that loop trains, a later collective is for its loss, and not for the evaluation.
        self._followed += [(x, loop) for x in self._unsettled if not x.is_combined]

    def _note_dataset(self, dataset: Any, line: str) -> None:
        if len(self._datasets) < _MOST_DATASETS and not any(x is dataset for x in self._datasets):
            self._datasets.append(dataset)
            self._lines[line] += 1
            found = Dataset(line, self._lines[line], "")
            self._note("dataset", found)
            datasets.hash_samples(
                dataset, lambda x: self._note("dataset", found._replace(digest=x))
            )

    def _on_last_batch(self, iterator: Any) -> None:
        if (loop := self._loops.pop(iterator, None)) is not None:
            self._end(loop, may_evaluate=True)

    def _on_break(self, loop: _Loop) -> None:
        self._end(loop, may_evaluate=loop.batches > 1)  # A single batch is only a look.

    def _end(self, loop: _Loop, may_evaluate: bool) -> None:
        if loop in self._running:
            self._running.remove(loop)
            if may_evaluate and not self._has_trained(loop):
                self._unsettled.append(loop)

    def _on_evaluate(self, digest: str, is_combined: bool) -> None:
        """Note a call of Keras' ``evaluate``; ``digest`` is empty unless it has got arrays."""
        loop = _Loop(script.current_line(), True, digest=digest or UNKNOWN)
        if is_combined:
            self._settle(loop, is_combined)
        else:
            self._unsettled.append(loop)

    def _on_collective(self, call: CallSignature) -> None:
        is_of_loader = call.name.startswith("hvd.DataLoader")
        if not (is_of_loader or call.what.startswith(("barrier", "broadcast"))):
            for loop in self._running + self._unsettled:
                loop.is_combined = True

    def _settle(self, loop: _Loop, is_combined: bool) -> None:
        if loop in self._unsettled:
            self._unsettled.remove(loop)
        if loop.is_sharded:
            found = Evaluation(loop.line, is_combined, _unseen(), sorted(loop.files), loop.digest)
            self._note("evaluation", found)

    def _at_exit(self) -> None:
        for loop in [] if Interrupted.raised else list(self._unsettled):
            self._settle(loop, loop.is_combined)

    # --- files ----------------------------------------------------------------------------

    def _on_audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        # Ranks may update their own rows of a file that exists, so opening it is not enough.
        if event == "open" and arguments[2] & self._writes and not isinstance(arguments[0], int):
            self.note_file(arguments[0])

    def _on_file(self, event: FileEvent) -> None:
        if event.action == "write" and event.is_checkpoint:  # Native code may write it.
            self.note_file(event.path)

    def note_file(self, name: str | bytes | os.PathLike[str]) -> None:
        """Note that a file is being written."""
        if self._is_finalizing():
            return
        try:
            path = os.path.abspath(os.fsdecode(name))
        except OSError:  # The working directory has been removed.
            return
        if path.startswith(f"{self._folder}/") or is_library(path) or _is_own_write():
            return
        for loop in self._running + self._unsettled:
            loop.files.add(path)
        if path not in self._files:
            self._files.add(path)
            self._note("file", WrittenFile(path, script.current_line()))


def _is_own_write() -> bool:
    """Return whether hpc_dl has opened the file, rather than the script or another library."""
    files = script.calling_files()
    author = next((x for x in files if "-packages/" in x or not x.startswith(_WATCHERS)), "")
    return author.startswith(_PACKAGE) and not author.startswith(_WATCHERS)


def _unseen() -> str:
    """Return a library through which the script may combine values unobserved, if it has one."""
    if process_group_size():
        return "torch.distributed"
    if "mpi4py" in sys.modules:  # hpc_dl hides its own import.
        return "mpi4py"
    return ""


#: The observer of this process, if it has one.
running: Observer | None = None


def observe_start(folder: Path, rank: int, size: int) -> None:
    """Protect earlier files, and observe what the plan in ``folder`` asks for."""
    global running
    backups = Backups(folder.parent)
    backups.watch(scratch=folder)
    plan = Plan(*json.loads((folder / PLAN).read_text()))
    if plan.updates:
        updates.record_updates(folder, rank, plan.updates)
    elif size > 1 and plan.saves:
        running = Observer(folder, rank)
        running.start()

    def on_hdf5(name: str, is_shared: bool) -> None:
        backups.before_write(name)
        if running is not None and not is_shared:
            running.note_file(name)

    patches.observe_hdf5.install(on_hdf5)
