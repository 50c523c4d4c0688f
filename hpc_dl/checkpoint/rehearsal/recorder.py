"""Record a rank's steps during a rehearsal, and tell it when to save and to stop."""

import functools
import json
import os
import shutil
import time
import weakref
from pathlib import Path

from hpc_dl.checkpoint.coordination import all_maxima, job_group
from hpc_dl.checkpoint.rehearsal.fingerprints import fingerprint, leaves
from hpc_dl.checkpoint.rehearsal.heap import find_untracked
from hpc_dl.checkpoint.rehearsal.records import (
    PLAN,
    RUN,
    Plan,
    Step,
    copy_run,
    saved_runs,
    write_event,
)
from hpc_dl.checkpoint.tracked import TrackedObjects
from hpc_dl.core import omissions
from hpc_dl.core.arrays import TensorShard
from hpc_dl.errors import Interrupted
from hpc_dl.world import current, is_initialized


class Recorder:
    """Follows the `Plan` in a directory. All checkpointers of a process share one recorder."""

    def __init__(self, folder: Path):
        self._folder, self._run = folder, folder.parent / RUN
        self._plan = Plan(*json.loads((folder / PLAN).read_text()))
        self._count, self._began = 0, 0.0
        self._owner: object = None
        self._number = 0
        self._reported: set[str] = set()
        self._tracked = weakref.WeakSet[TrackedObjects]()
        self.has_steps = False
        """Whether the script reports its steps. Until it does, each of its saves counts as one."""
        self.save_is_due = False
        """Whether the caller should save at the next point at which a stop signal would."""

    def directory(self, named: str | os.PathLike[str]) -> Path:
        """Return the temporary directory that stands in for the user's checkpoint directory."""
        path = Path(os.path.abspath(named))
        self._write("directory", str(path))
        return path if path.is_relative_to(self._run) else self._run / path.relative_to(path.anchor)

    def watch(self, tracked: TrackedObjects) -> None:
        """Count a checkpointer's objects as tracked, even if another one reports the steps."""
        self._tracked.add(tracked)

    def step(self, owner: object, number: int, state: object) -> Interrupted | None:
        """Record the state of ``owner`` after a step. Collective: every rank must call it.

        Returns:
            The exception with which to end the script, if this was the last step of the plan.
        """
        if not self.has_steps and owner is self._owner and number == self._number:
            return None  # A final save repeats that of the last epoch.
        plan = self._plan
        self._owner, self._number, self._count = owner, number, self._count + 1
        self._began = self._began or time.monotonic()
        is_last = self._count >= plan.steps
        if self._count in plan.saves:
            self.save_is_due = True
            (seconds,) = all_maxima(job_group(), "rehearsal", [time.monotonic() - self._began])
            is_last |= self._count > 1 and plan.seconds is not None and seconds > plan.seconds
        values, untracked = list(leaves(state)), None
        # The first step after a save is the one with which a resumed start begins.
        if is_last or self._count == 1 or self._count - 1 in saved_runs(self._folder):
            objects = [thing for tracked in self._tracked for thing in tracked.objects()]
            untracked = find_untracked(objects, values)
        fingerprints = {path: fingerprint(x) for path, x in values}
        self._write("step", Step(number, fingerprints, untracked, _weights(owner, values)))
        for message, kind in omissions.reported.items():
            if message not in self._reported:
                self._reported.add(message)
                self._write("warning", [kind, message])
        if not is_last:
            return None
        self._write("stopped", None)
        return Interrupted(f"the rehearsal ends this start after step {number}")

    def saved(self, owner: object) -> None:
        """Keep a copy of the checkpoints if this save was due. Collective."""
        # A second checkpointer may keep only the best model.
        if not self.save_is_due or owner is not self._owner:
            return
        self.save_is_due, comm = False, job_group().comm
        comm.barrier()
        if comm.rank == 0:
            for count, copy in sorted(saved_runs(self._folder).items())[:-1]:
                if 2 * count <= self._count:  # The resume begins in the second half.
                    shutil.rmtree(copy)
            copy_run(self._run, self._folder / str(self._count))
        comm.barrier()

    def _write(self, kind: str, value: object) -> None:
        write_event(self._folder, job_group().comm.rank, kind, value)


def _weights(owner: object, values: list[tuple[str, object]]) -> dict[str, bool]:
    """Return `Step.weights` for the models that a checkpointer tracks."""
    if not isinstance(owner, TrackedObjects):
        return {}
    names = {name for name, x in owner.named_parameters() if getattr(x, "requires_grad", True)}
    has_strategy = is_initialized() and current().strategy_steps > 0
    return {
        path: not (has_strategy or isinstance(value, TensorShard))
        for path, value in values
        if path.replace("/variables/", "/", 1) in names  # Keras' state has this extra level.
    }


@functools.cache
def recorder_for(folder: str) -> Recorder:
    """Return the one recorder that writes to a directory."""
    return Recorder(Path(folder))
