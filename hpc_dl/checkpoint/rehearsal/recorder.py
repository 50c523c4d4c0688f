"""Record a rank's steps during a rehearsal, and tell it when to save and to stop."""

import functools
import json
import os
import shutil
import sys
import time
import weakref
from contextlib import suppress
from pathlib import Path

from hpc_dl.checkpoint.format.tree import OF_RANK
from hpc_dl.checkpoint.ranks.coordination import all_maxima, job_group
from hpc_dl.checkpoint.rehearsal import observer, script, updates
from hpc_dl.checkpoint.rehearsal.batches import BatchLog, digest_of
from hpc_dl.checkpoint.rehearsal.fingerprints import exemptions, fingerprint, leaves
from hpc_dl.checkpoint.rehearsal.heap import find_untracked, has_data_parallel
from hpc_dl.checkpoint.rehearsal.records import (
    PLAN,
    RESUMED_STAGES,
    RUN,
    Loop,
    Plan,
    Step,
    copy_run,
    saved_runs,
    write_event,
)
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core.arrays import TensorShard
from hpc_dl.errors import Interrupted
from hpc_dl.health.instrumentation import observed, watch_loaders
from hpc_dl.stopping.shutdown import at_clean_exit
from hpc_dl.training import omissions
from hpc_dl.world import current, is_initialized

_DATA_PARALLEL = (
    "the script has an nn.DataParallel. It does nothing on CPUs, but on a node with several GPUs "
    "it makes each rank use those of the others, or fails. Remove it, and call "
    "model.to(hvd.device())"
)
_ITERATOR = (
    "a tf.data iterator is tracked. If repeat() follows prefetch() or a parallel map(), TensorFlow "
    "can lose its seeds in a save near the end of an epoch, which a rehearsal may miss. Put "
    "repeat() directly after shuffle()"
)


class Recorder:
    """Follows the `Plan` in a directory. All checkpointers of a process share one recorder."""

    def __init__(self, folder: Path):
        self._folder, self._run = folder, folder.parent / RUN
        self._plan = Plan(*json.loads((folder / PLAN).read_text()))
        self._count = 0
        self._began = 0.0
        self._owner: object = None
        self._number = 0
        self._reported: set[str] = set()
        self._tracked = weakref.WeakSet[TrackedObjects]()
        self._owners = weakref.WeakSet[object]()
        self._stage = 0
        self._closed = 0
        self._earlier_steps = 0
        """The steps before the stage from which `Plan.saves` counts."""
        self._batches = BatchLog()
        observed.on_batch = self._add_loaded
        if observer.running is not None:
            observer.running.gradients = self._gradients
        if updates.running is not None:
            updates.running.tracked = self._tracked
        watch_loaders()
        at_clean_exit(self._write_late_warnings)
        self.schedulers: list[object] = []
        """The learning rate schedulers that the running trainer saves."""
        self.replays_all = False
        """Set by a trainer; see `Data.replays_all`."""
        self.is_divided = False
        """Set by ``hvd.fit``; see `Data.is_divided`."""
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

    def batch(self, batch: object) -> None:
        """Record a batch that a trainer is about to train on."""
        self._batches.add(digest_of(batch))

    def _add_loaded(self, iterator: object, batch: object) -> None:
        self._batches.add_loaded(iterator, batch)
        if observer.running is not None:
            observer.running.add_batch(iterator, batch)
        if updates.running is not None:
            updates.running.add_batch(iterator, batch)

    def _gradients(self) -> list[tuple[int, int]]:
        """Return the identity and the version of each gradient of the tracked torch parameters."""
        parameters = [x for tracked in self._tracked for _, x in tracked.named_parameters()]
        gradients = [x.grad for x in parameters if getattr(x, "is_leaf", False)]
        return [(id(x), x._version) for x in gradients if x is not None]

    def step(self, owner: object, number: int, state: object) -> Interrupted | None:
        """Record the state of ``owner`` after a step. Collective: every rank must call it.

        Returns:
            The exception with which to end the script, if this was the last step of the plan.
        """
        if not self.has_steps and owner is self._owner and number == self._number:
            return None  # A final save repeats that of the last epoch.
        plan = self._plan
        begins_stage = self.has_steps and owner not in self._owners
        if begins_stage:
            self._begin_stage(owner)
        exempt = None
        if isinstance(owner, TrackedObjects):
            self.watch(owner)  # Two checkpointers may take turns.
            exempt = exemptions(owner)
        self._owner = owner
        self._number = number
        self._count += 1
        self._began = self._began or time.monotonic()
        is_last = self._count >= plan.steps
        if self._count - self._earlier_steps in plan.saves:
            self.save_is_due = True
            (seconds,) = all_maxima(job_group(), "rehearsal", [time.monotonic() - self._began])
            is_last |= self._count > 1 and plan.seconds is not None and seconds > plan.seconds
        values = list(leaves(state, exempt))
        objects = [thing for tracked in self._tracked for thing in tracked.objects()]
        is_first = begins_stage or self._count == 1
        if is_first and plan.saves:
            _warn_of_hidden_faults(objects)
        untracked = None
        # The first step after a save is the one with which a resumed start begins.
        if is_last or is_first or self._count - 1 in saved_runs(self._folder):
            untracked = find_untracked(objects + self.schedulers, values)
        fingerprints = {path: fingerprint(x) for path, x in values}
        weights = _weights(owner, values)
        data = self._batches.end_step(objects)
        data = data._replace(replays_all=self.replays_all, is_divided=self.is_divided)
        self.replays_all = False
        loop = _loop(owner, values)
        step = Step(number, fingerprints, untracked, weights, data, loop, self._stage)
        variables = {} if job_group().comm.rank else script.read_variables()
        self._write("step", step._replace(line=script.current_line(), variables=variables))
        self._write_warnings()
        if observer.running is not None:
            observer.running.step()
        if not is_last:
            return None
        self._write("stopped", None)
        return Interrupted(f"the rehearsal ends this start after step {number}")

    def _write_warnings(self) -> None:
        for message, kind in list(omissions.reported.items()):
            if message not in self._reported:
                self._reported.add(message)
                with suppress(FileNotFoundError):  # The rehearsal has ended.
                    write_event(self._folder, 0, "warning", [kind, message])

    def _write_late_warnings(self) -> None:
        """Record the first start's warnings after its last step. They cannot concern a resume."""
        if self._plan.saves:
            self._write_warnings()

    def _begin_stage(self, owner: object) -> None:
        """Begin the series of saves again for a new checkpointer or trainer."""
        for earlier in self._owners:  # Its checkpoints lack whatever changes from now on.
            if isinstance(earlier, TrackedObjects):
                self._tracked.discard(earlier)
        self._owners.add(owner)
        self._stage += 1
        if self._stage <= RESUMED_STAGES:
            self._earlier_steps = self._count

    def saved(self, owner: object) -> None:
        """Keep a copy of the checkpoints if this save was due. Collective."""
        # A second checkpointer may keep only the best model.
        if not self.save_is_due or owner is not self._owner:
            return
        self.save_is_due = False
        comm = job_group().comm
        comm.barrier()
        if comm.rank == 0:
            # A stage is resumed from its first copy, and from one in its second half.
            copies = saved_runs(self._folder)
            for count in sorted(x for x in copies if x > self._earlier_steps)[1:-1]:
                if 2 * count <= self._earlier_steps + self._count:
                    shutil.rmtree(copies[count])
            copy_run(self._run, self._folder / str(self._count))
        comm.barrier()

    def note_unclosed(self) -> None:
        """Record that the script has ended with unsaved steps, because it has not closed."""
        with suppress(FileNotFoundError):  # The rehearsal has ended.
            write_event(self._folder, 0, "unclosed", None)

    def closing(self, directory: Path, tracked: TrackedObjects) -> None:
        """Record the final parameters, which a script may replace with its best ones."""
        kind = getattr(sys.modules.get("torch.nn"), "Parameter", None)
        parameters = {
            name: x
            for name, x in tracked.named_parameters()
            if type(x) is kind and not (x.is_sparse or x.is_meta)
        }
        rank = job_group().comm.rank

        def record() -> None:
            # Sharding frees the storage of a parameter.
            whole = {name: x for name, x in parameters.items() if x.untyped_storage().nbytes()}
            hashes = {name: fingerprint(x.detach()).text for name, x in whole.items()}
            with suppress(FileNotFoundError):  # The rehearsal has ended.
                write_event(self._folder, rank, "result", {str(directory): hashes})

        record()
        self._write_late_warnings()
        self._closed += 1
        if self._closed <= RESUMED_STAGES:  # The models of many folds would fill the GPU.
            at_clean_exit(record)

    def _write(self, kind: str, value: object) -> None:
        write_event(self._folder, job_group().comm.rank, kind, value)


def _warn_of_hidden_faults(tracked: list[object]) -> None:
    """Name what can fail in a real job although the rehearsal passes."""
    rank = job_group().comm.rank
    if has_data_parallel():
        omissions.warn_of_omission("devices", _DATA_PARALLEL, rank)
    tf = sys.modules.get("tensorflow")
    if tf and any(isinstance(x, tf.data.Iterator | tf.data.NumpyIterator) for x in tracked):
        omissions.warn_of_omission("iterator", _ITERATOR, rank)


def _loop(owner: object, values: list[tuple[str, object]]) -> Loop:
    """Return the kind of loop that has reported a state."""
    if not isinstance(owner, TrackedObjects):
        return Loop.TRANSFORMERS
    if any("/fit/callbacks" in path for path, _ in values):
        return Loop.KERAS
    if any(path.startswith("trainer/lightning/") for path, _ in values):
        return Loop.LIGHTNING
    # Either framework may be imported only for its logger or its communicator.
    tensor = getattr(sys.modules.get("torch"), "Tensor", ())
    on_torch = any(isinstance(x, tensor) for path, x in values if not path.startswith(OF_RANK))
    return Loop.TENSORFLOW if "tensorflow" in sys.modules and not on_torch else Loop.TORCH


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
