"""The bookkeeping of rollbacks: which batches each step used, and which ones a run skips.

Rank 0 writes the record before a checkpoint is loaded, so a restarted job skips the same batches.
"""

import json
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.divergence.detection import DivergenceMonitor
from hpc_dl.checkpoint.format.files import exists, make_folder, read_file, write_durably
from hpc_dl.checkpoint.ranks.coordination import Ranks, RanksOverMessages
from hpc_dl.core.retries import without_waiting
from hpc_dl.core.text import plural
from hpc_dl.errors import (
    CheckpointError,
    HpcDlError,
    MismatchError,
    OptionError,
    TrainingDivergedError,
)
from hpc_dl.observe.divergence import ROLLBACKS, Divergence, Rollback
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.training.skip_list import CountedBatch, SkipList, Span
from hpc_dl.world import CallSignature, Group

log = logging.getLogger("hpc_dl.checkpoint")

#: The file with the run's initial and highest loss and gradient norm, for spike detection.
LEVELS = "initial_levels.json"
#: The batches of this many steps are remembered, which is far more than pass until a detection.
_REMEMBERED_STEPS = 1 << 16
#: A loop that skips the same step this often in a row does not count skipped steps.
_MOST_REPEATS = 256
#: Seconds for which a rank whose training has raised waits for the others to raise too.
ERROR_TIMEOUT = 10.0


class RolledBack(BaseException):
    """Unwinds the training loop after a rollback was recorded. All ranks raise it together.

    It is not an ``Exception``, so that a loop's own error handling does not swallow it.
    """


class RollbackLog:
    """The rollbacks of a run, over all of its starts.

    Args:
        folder: The checkpoint directory.
        monitor: Provides the policy, and further directories that get a copy of the log.
    """

    def __init__(self, folder: Path, monitor: DivergenceMonitor):
        self._folder = folder
        self._monitor = monitor
        self.records: list[Rollback] = []
        """The rollbacks so far, without their sample indices."""
        self.skip_list = SkipList(monitor.count_gradients)
        self._steps: set[int] = set()
        self._history = deque[tuple[int, int, list[CountedBatch]]](maxlen=_REMEMBERED_STEPS)
        """For each report, the previous step, the step, and the batches between them."""
        self._asked: int | None = None
        """The last step about which the loop has called `skips`."""
        self._saved_levels: dict[str, float] = {}
        self._repeated = (0, 0)

    def load(self, ranks: Ranks) -> None:
        """Read what earlier starts have recorded. Collective: every rank must call it."""

        def read(_: object) -> Any:
            write_queue.flush()
            levels = None
            with suppress(FileNotFoundError, CheckpointError, ValueError):
                levels = json.loads(read_file(self._folder / LEVELS))
            return [_without_samples(record) for record in self._read()], levels

        records, levels = ranks.run_and_reduce(f"reading {ROLLBACKS}", lambda: None, finish=read)
        self._use(records)
        if isinstance(levels, dict):
            self._saved_levels = levels
            self._monitor.is_signed |= bool(levels.get("signed"))
            for name, detector in self._monitor.detectors.items():
                detector.initial = levels.get(name, detector.initial)
                detector.highest = max(detector.highest, levels.get(f"highest {name}", 0.0))

    def _read(self) -> list[Rollback]:
        path = self._folder / ROLLBACKS
        try:
            return [Rollback.parse(line) for line in read_file(path).decode().splitlines()]
        except FileNotFoundError:
            return []
        except (ValueError, TypeError, KeyError) as error:
            raise CheckpointError(
                f"{path} is damaged ({error!r}); repair it, or delete it to stop skipping its "
                "batches"
            ) from error

    def _use(self, records: Sequence[Sequence[Any]]) -> None:
        self.records = [Rollback(*fields) for fields in records]
        self.skip_list.spans = [Span(*span) for record in self.records for span in record.spans]
        self._steps = {step for record in self.records if not record.spans for step in record.steps}

    def save_levels(self) -> None:
        """On rank 0, record the run's initial and highest levels if they have changed."""
        if self._monitor.is_undecided:  # They may include a spike.
            return
        known = self._saved_levels | ({"signed": 1.0} if self._monitor.is_signed else {})
        for name, detector in self._monitor.detectors.items():
            if detector.initial is not None:
                known |= {name: detector.initial, f"highest {name}": detector.highest}
        if known != self._saved_levels:
            self._saved_levels = known
            path = self._folder / LEVELS

            def write() -> None:
                # After an error, a restart measures its own levels.
                with suppress(CheckpointError), without_waiting():
                    write_durably(path, [json.dumps(known).encode()])

            write_queue.submit(write, path)

    def skips(self, step: int) -> bool:
        """Return whether the loop must skip a step; see ``Checkpointer.skips``."""
        self._asked = step
        if step not in self._steps:
            return False
        self._repeated = step, self._repeated[1] + 1 if self._repeated[0] == step else 1
        if self._repeated[1] > _MOST_REPEATS:
            raise OptionError(
                f"skips({step}) was called {_MOST_REPEATS} times in a row, so the loop is skipping "
                "all its batches; count a skipped step like any other"
            )
        return True

    def end_step(self, previous: int, step: int, idle: Collection[str] = ()) -> None:
        """Attribute the batches since the last call to ``step``.

        Args:
            previous: The step of the last call.
            step: The step that has just ended.
            idle: The sources over which no loop is running, such as a validation sampler.

        Raises:
            OptionError: The loop could not skip a batch.
        """
        if self._asked is None and not self.skip_list.is_consulted:
            raise OptionError(
                "on_divergence='rollback', but this loop cannot skip a batch. Track a "
                "ShardedSampler and iterate over sampler.count(loader), or begin each step with "
                "`if checkpoint.skips(step): continue`. An hvd.DataLoader must be tracked under a "
                "name of its own, not in a dict"
            )
        counted, self.skip_list.counted = self.skip_list.counted, []
        self._history.append((previous, step, counted))
        self.skip_list.training.update(x.span.source for x in counted if x.span.source not in idle)
        self._repeated = (0, 0)

    def interrupt(self, previous: int) -> int:
        """Check the step after ``previous``, which an exception has cut short, and return it."""
        step = max(previous + 1, self._asked or 0)
        counted, self.skip_list.counted = self.skip_list.counted, []
        self._history.append((previous, step, counted))
        self._monitor.interrupt(step)
        return step

    def add_alone(self, error: Exception, detected: int, last_good: Callable[[int], int]) -> None:
        """Record this rank's own finding for the next start, because the others do not respond.

        Args:
            error: The exception, which gets a note.
            detected: The last step that was trained.
            last_good: Returns the step of the last checkpoint before a step.
        """
        found, count = self._monitor.suspicion, len(self.records)
        if found is None:
            return
        note = f"Training had diverged before this error: {found}"
        with suppress(TrainingDivergedError):
            alone = RanksOverMessages(None)
            self.add(count, found, detected, lambda: last_good(found.step), alone)
            note += ". Not all ranks have raised; run the same command again to roll back"
        error.add_note(note)

    def return_to_checkpoint(self) -> None:
        """Forget the batches of the steps that are undone."""
        self._history.clear()
        self._asked = None if self._asked is None else 0
        self.skip_list.counted = []

    def add(
        self,
        count: int,
        divergence: Divergence,
        detected: int,
        last_good: Callable[[], int],
        ranks: Ranks,
    ) -> None:
        """Record a rollback. Collective: every rank must call it.

        Args:
            count: The number of earlier rollbacks.
            divergence: The ranks' agreed finding.
            detected: The last step that was trained.
            last_good: Called on rank 0; returns the step of the checkpoint to return to.

        Raises:
            TrainingDivergedError: The limit is reached, or there is no way back.
        """
        limit = self._monitor.policy.max_rollbacks

        def write(_: object) -> list[Rollback]:
            # An attempt that a rank failure has interrupted may have written this record already.
            records = self._read()[:count]
            records.append(self._describe(divergence, detected, last_good()))
            text = "".join(json.dumps(record._asdict()) + "\n" for record in records).encode()
            make_folder(self._folder)
            write_durably(self._folder / ROLLBACKS, [text])
            for folder in set(self._monitor.folders) - {self._folder}:
                with suppress(CheckpointError), without_waiting():
                    if exists(folder):
                        write_durably(folder / ROLLBACKS, [text])
            log.warning("%s", records[-1])
            return [_without_samples(record) for record in records]

        if count >= limit:
            raise self._give_up(
                divergence,
                f"Giving up after {plural(count, 'rollback')} (max_rollbacks={limit}; see "
                f"{self._folder / ROLLBACKS}). Check the data or lower the learning rate; to "
                "continue anyway, raise max_rollbacks or spike_factor",
            )
        try:
            self._use(ranks.run_and_reduce("rolling back", lambda: None, finish=write))
        except CheckpointError as error:
            raise self._give_up(divergence, f"It cannot continue: {error}") from error

    def _give_up(self, divergence: Divergence, why: str) -> TrainingDivergedError:
        self._monitor.report(divergence)
        return TrainingDivergedError(f"training has diverged: {divergence}. {why}")

    def _describe(self, divergence: Divergence, detected: int, to_step: int) -> Rollback:
        reports = [report for report in self._history if report[1] == divergence.step]
        first = min((previous + 1 for previous, _, _ in reports), default=divergence.step)
        steps = sorted({*range(first, divergence.step)} - self._steps | {divergence.step})
        batches = [batch for _, _, counted in reports for batch in counted]
        trained = [batch for batch in batches if batch.span.source in self.skip_list.training]
        # A loop that reports its steps after its epoch has ended shows no source to be training.
        if trained or (self._asked is not None and self.skip_list.is_consulted):
            batches = trained
        by_position = self.skip_list.is_consulted and bool(batches)

        def samples(rank: int | None) -> list[int]:
            return [i for batch in batches if batch.samples for i in batch.samples(rank)]

        return Rollback(
            time.time(),
            divergence.step,
            detected,
            to_step,
            str(divergence),
            divergence.rank,
            batches[0].span.epoch if batches else None,
            [divergence.step] if by_position else steps,
            [batch.span for batch in batches] if by_position else [],
            samples(None),
            [] if divergence.rank is None else samples(divergence.rank),
        )


def may_follow_divergence(error: BaseException) -> bool:
    """Return whether NaN may have caused an exception, here or on the rank of a mismatch."""
    is_ours = isinstance(error, HpcDlError) and not isinstance(error, MismatchError)
    return isinstance(error, Exception) and not is_ours


class Meeting(Enum):
    """The result of `meet_after_error`."""

    TIMED_OUT = auto()
    ALL_RAISED = auto()
    INTERRUPTED = auto()
    """Some ranks were pulled out of a collective. All can agree, but cannot train on."""


def meet_after_error(
    error: Exception, is_suspect: bool, group: Group, barrier: Callable[[], object] | None = None
) -> Meeting:
    """Wait a limited time for the training of all ranks to raise.

    The other ranks may be blocked in a collective that this rank will never join. If it is one of
    ``group``, the call here makes it raise ``MismatchError``, which brings them here too. That is
    justified only by a divergence: in other cases, their errors would hide this rank's.

    Args:
        error: This rank's exception.
        is_suspect: Whether this rank has seen a sign of divergence.
        group: The ranks of the job.
        barrier: A barrier that another thread may run, and that disturbs no other collective.
    """
    if group.comm.size == 1:
        return Meeting.ALL_RAISED
    result = Meeting.INTERRUPTED if isinstance(error, MismatchError) else Meeting.ALL_RAISED
    passed = threading.Event()

    def wait() -> None:
        try:
            if barrier is not None:
                barrier()
        except Exception as failure:
            log.debug("the ranks did not meet after an error: %s", failure)
        passed.set()

    threading.Thread(target=wait, name="hpc_dl.rollback", daemon=True).start()
    may_interrupt = is_suspect or isinstance(error, MismatchError)
    # The longer wait lets a rank with a finding record it before this one ends the job.
    if not may_interrupt and (barrier is None or not passed.wait(1.2 * ERROR_TIMEOUT)):
        return Meeting.TIMED_OUT
    deadline = time.monotonic() + ERROR_TIMEOUT
    while time.monotonic() < deadline:
        work = group.start(CallSignature("checkpoint", "error"), group.comm.barrier)
        while not work.done():
            if time.monotonic() > deadline:
                return Meeting.TIMED_OUT
            time.sleep(0.01)
        try:
            work.wait()
        except MismatchError:
            result = Meeting.INTERRUPTED
            continue
        except HpcDlError:
            break
        passed.wait()  # Every rank has entered the barrier by now.
        return result
    return Meeting.TIMED_OUT


def _without_samples(record: Rollback) -> Rollback:
    return record._replace(samples=[], rank_samples=[])
