"""Run a training job: find its folder, record its progress, save, and resume."""

import json
import logging
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store
from hpc_dl.checkpoint.coordination import job_group
from hpc_dl.checkpoint.divergence import DivergenceMonitor, diverged_error
from hpc_dl.checkpoint.format.files import remove_file
from hpc_dl.checkpoint.lock import Lock
from hpc_dl.checkpoint.model_metadata import write_classes
from hpc_dl.checkpoint.tracked import TrackedObjects
from hpc_dl.comm.protocol import FaultTolerant
from hpc_dl.core.launcher_env import scheduled_job
from hpc_dl.errors import OptionError
from hpc_dl.jobs.training import membership
from hpc_dl.jobs.training.plan import TrainingPlan
from hpc_dl.jobs.training.rank_state import SamplerPositions
from hpc_dl.observe import HeartbeatWriter, Run, make_run_folder, write_summary
from hpc_dl.observe.divergence import Divergence
from hpc_dl.observe.provenance import record_start
from hpc_dl.observe.run_directory import SUMMARY
from hpc_dl.world.membership import name_run_folder

log = logging.getLogger("hpc_dl")

#: Names in the run folder: the options of the run, and the folder of its checkpoints.
OPTIONS, CHECKPOINTS = "options.json", "checkpoints"
#: How runs have trained that began before these options existed.
FORMER_VALUES = {"precision": "fp32", "accumulate": 1, "compile": False}
#: Options that affect only the speed: a run is the same run with other values of them.
SPEED_ONLY = frozenset({"workers"})
NO_OPTIONS: Mapping[str, Any] = MappingProxyType({})
#: The type of an optimizer's ``finish``: the lost ranks, and the steps that each took.
Finish = Callable[[], Mapping[int, int]]


class Saving(NamedTuple):
    """When a job saves, and from where it resumes."""

    every: int | None = None
    """Save after so many steps; None: as often as it costs little; 0: never."""
    resume: str = "auto"
    """``auto``: from the newest checkpoint; ``never``: start again; or the number of a step."""
    local: Path | None = None
    """A folder on each node's own disk, to which checkpoints are written first."""
    redundancy: str | None = None
    """How nodes repair what is lost with some of them; see ``Checkpointer``."""
    within_epochs: bool = True
    """Save also between the steps of an epoch. False: only at its end, and before stopping, as
    ranks that do not wait for each other must first do so."""


@contextmanager
def session(
    job: str,
    options: Mapping[str, Any],
    plan: TrainingPlan,
    folder: Path | None,
    saving: Saving,
    when_complete: Callable[[Path], object] | None = None,
    classes: Sequence[str] = (),
    defaults: Mapping[str, Any] = NO_OPTIONS,
) -> Iterator["Session"]:
    """Open a run; all ranks call this.

    Args:
        job: the name of the job.
        options: the options that determine the result, as JSON.
        plan: the length of the run.
        folder: where to write; see `find_run_folder`.
        saving: when to save, and from where to resume.
        when_complete: is called by one rank with the folder of a run that is complete already.
        classes: their names, for the folder of the run.
        defaults: values for options that are None, in a new run; a resumed run keeps its own.
            ``Session.options`` has the result.

    Raises:
        SystemExit: with code 0: the same run is complete already.
        OptionError: the folder cannot be written, or holds another run.
        TrainingDivergedError: the parameters have stopped being finite.
    """
    comm, never = membership.communicator(), saving.every == 0
    if never and saving.resume.isdigit():
        raise OptionError(
            f"--checkpoint-every 0 and --resume {saving.resume}: a run without checkpoints cannot "
            "resume from one; leave one of them out"
        )
    resume = "never" if never else saving.resume
    found = None
    while found is None:  # again if the first rank is lost before the others know the folder
        first = membership.present(world.rank(), world.size())[0] == 0
        found = find_run_folder(job, options, folder, resume, defaults) if first else None
        (found,) = world.broadcast_object((found,))
    if found.complete:
        if first and when_complete is not None:
            when_complete(found.folder)
        elif first:
            print(f"the run in {found.folder} is complete; for a new one give another --run-dir")
        raise SystemExit(0)
    heartbeat = HeartbeatWriter(found.folder, world.rank(), world.size(), plan.counted)
    name_run_folder(world.current().comm, found.folder)
    # Where ranks may be lost, they synchronise as seldom as possible.
    within = saving.within_epochs and not isinstance(world.current().comm, FaultTolerant)
    recorder = found.folder if first else None
    if first:
        record_start(found.folder, world.size())
        if classes:
            write_classes(found.folder, classes)
    with Run(
        recorder, plan.epochs, plan.planned_steps, pulse=heartbeat, counted=plan.counted
    ) as run:
        if never and comm is None:
            yield Session(run, folder=found.folder, options=found.options)
            return
        with Checkpointer(
            found.folder / CHECKPOINTS,
            # In an elastic job it also gives the state to ranks that join.
            every_steps=sys.maxsize if never else saving.every,
            node_local=saving.local,
            redundancy=saving.redundancy,
        ) as checkpoint:
            running = Session(
                run, checkpoint, resume, within, found.folder, not never, found.options
            )
            yield running
            running.complete_summary()


class Session:
    """Records and saves the steps that a training loop reports."""

    def __init__(
        self,
        run: Run,
        checkpoint: Checkpointer | None = None,
        resume: str = "auto",
        within_epochs: bool = True,
        folder: Path | None = None,
        saves: bool = True,
        options: Mapping[str, Any] = NO_OPTIONS,
    ):
        """Begin a session.

        Args:
            run: records metrics and progress.
            checkpoint: saves; None: never.
            resume: see ``Saving``.
            within_epochs: see ``Saving``.
            folder: that of the run, for a rank that must record it after the first one is lost.
            saves: save the result.
            options: the options of the run.
        """
        self.options = options
        """The options of the run, with the defaults filled in."""
        self.folder, self._saves = folder, saves
        self._elastic = membership.communicator()
        self._members: tuple[int, ...] = ()
        """The ranks of an elastic job, as far as ``run`` knows."""
        self.steps = 0
        """Steps that are complete, in an elastic job: an epoch has others on other ranks."""
        self.resumed = False
        """Whether the training continues from a state, of a checkpoint or of other ranks."""
        self.run = run
        self._checkpoint, self._resume = checkpoint, resume
        self._within_epochs = within_epochs
        self._monitor: DivergenceMonitor | None = None
        self.lost: Mapping[int, int] = {}
        """Ranks that were lost in the last epoch, and the steps that each took in it."""

    def begin(self, plan: TrainingPlan, **things: object) -> None:
        """Resume the run if it has a checkpoint; all ranks call this before the first step.

        Args:
            plan: its sampler has the position of this rank afterwards.
            things: other objects to save, as in ``Checkpointer.track``.
        """
        if self._checkpoint is None:
            tracked = TrackedObjects()
            tracked.add(things)
            self._monitor = DivergenceMonitor(tracked.named_parameters, job_group())
            self._monitor.reset(0)
        else:
            self._monitor = self._checkpoint.monitor
        if self.folder is not None:
            self._monitor.folders.append(self.folder)
        if self._checkpoint is not None:
            is_new = self._elastic is not None and self._elastic.is_joining
            positions = SamplerPositions(plan.sampler, plan.follow_members)
            self._checkpoint.track(sampler=positions, run=self.run, **things)
            if self._elastic is not None:
                self.run.count_steps = lambda: plan.scheduled
                self._follow_ranks(plan)  # The first one may be lost already.
            if self._resume == "never" and not is_new:
                return
            wanted = int(self._resume) if self._resume.isdigit() and not is_new else None
            done = self._checkpoint.restore(wanted)
            self.steps, self.resumed = done or 0, done is not None
            self._follow_ranks(plan)
            if isinstance(world.current().comm, FaultTolerant):
                # They may have to divide the samples of lost ranks, so all begin at one position.
                states = world.allgather_object(plan.sampler.state_dict())
                plan.sampler.load_state_dict(min(states, key=lambda s: (s["epoch"], s["consumed"])))
            if done is not None and wanted is not None:
                self._checkpoint.save(done)  # now it is the newest, also for the next start

    def step(self, plan: TrainingPlan, finish: Finish) -> bool:
        """Report that a step is complete; this may save, and end the program.

        If a save fails, for example on a disk that is full for a while, training continues.

        In an elastic job, ranks that were lost are left out from here on, and others join: the
        rest of the epoch is distributed anew.

        Args:
            plan: that of this run.
            finish: the method of the optimizer. It synchronises the ranks at the end of an epoch
                and, where they do not wait for each other, as soon as this one is to stop.

        Returns:
            Whether there are other ranks from now on, in an elastic job.

        Raises:
            TrainingDivergedError: on all ranks, soon after the parameters stop being finite.
        """
        checkpoint, synchronised = self._checkpoint, not self._within_epochs
        ends = plan.sampler.step == 0 or (
            synchronised and checkpoint is not None and checkpoint.stop_requested
        )
        if ends:
            self.lost = finish()
        if checkpoint is None or (synchronised and not ends):
            if self._monitor is not None:
                self._monitor.step(self._done(plan))
            return False
        self.steps += 1
        done = self._done(plan)
        try:
            checkpoint.step(
                max(world.allgather_object(done)) if synchronised else done, synchronised
            )
        except CheckpointError as error:
            if checkpoint.stopping:
                raise
            self._warn(error)
        self._end_if_diverged(checkpoint.divergence)
        return self._follow_ranks(plan)

    def _done(self, plan: TrainingPlan) -> int:
        return plan.done if self._elastic is None else self.steps

    def check_parameters(self, plan: TrainingPlan) -> None:
        """End the run if its parameters are not finite. Collective: every rank must call it.

        It waits for the device, so it is meant for the end of an epoch.

        Raises:
            TrainingDivergedError: on all ranks.
        """
        if self._monitor is not None:
            self._end_if_diverged(self._monitor.agree(self._done(plan)))

    def _end_if_diverged(self, divergence: Divergence | None) -> None:
        if divergence is None:
            return
        # The first rank that exits ends the others. Before that, the save in progress, which may be
        # the last finite one, must be complete, and rank 0 must have marked the run.
        if self._checkpoint is not None:
            try:
                self._checkpoint.close()
            except CheckpointError as error:
                log.warning("%s", error)
        job_group().comm.barrier()
        saves = self._checkpoint is not None and self._saves
        raise diverged_error(
            divergence, self.folder / CHECKPOINTS if self.folder and saves else None
        )

    def _follow_ranks(self, plan: TrainingPlan) -> bool:
        """Let the first of the ranks record; return whether there are others than before."""
        before, self._members = self._members, plan.members
        if self.folder is None or before == self._members:
            return False
        self.run.follow_ranks(plan.rank, plan.size, self.folder)
        return True

    def reshard(self, plan: TrainingPlan) -> float:
        """Continue without the ranks that were lost, if there are any; all ranks call this.

        The other ranks get the samples that these had left, which continues the epoch.

        Returns:
            The new number of ranks divided by the old one, by which the batch of a step shrinks.
        """
        if not self.lost:
            return 1.0
        before, lost, self.lost = plan.size, self.lost, {}
        plan.reshard(world.rank(), world.size(), lost)
        if plan.rank == 0:
            log.warning("%d of %d ranks are lost; the others go on", len(lost), before)
            if self.folder is not None:
                self.run.start_recording(self.folder)
        return plan.size / before

    def complete_epoch(self, plan: TrainingPlan, finish: Finish) -> None:
        """Synchronise at the end of an epoch that had ended for this rank when it was saved.

        Where ranks do not wait for each other, others may have stopped in the middle of it.
        """
        if not self._within_epochs:
            self.step(plan, finish)

    #: The former names, which training loops may call.
    share_anew, rejoin = reshard, complete_epoch

    def end(self, plan: TrainingPlan) -> None:
        """Save the result of the training.

        Raises:
            CheckpointError: on all ranks; the next start resumes from the checkpoint before.
            TrainingDivergedError: on all ranks, if the parameters are not finite.
        """
        self.check_parameters(plan)
        if self._checkpoint is None or not self._saves:
            return
        try:
            self._checkpoint.wait()
        except CheckpointError as error:
            self._warn(error)
        self._checkpoint.save(self._done(plan))
        self._checkpoint.wait()

    def complete_summary(self) -> None:
        """Return when the summary is written, also if the rank that writes it is lost."""
        while self.folder is not None and (comm := membership.communicator()) is not None:
            comm.barrier()
            before, self._members = self._members, membership.members()
            if before == self._members:
                break
            self.run.follow_ranks(*membership.present(0, 1), self.folder)
            self.run.finish_again()

    def _warn(self, error: CheckpointError) -> None:
        if world.rank() == 0:
            log.warning("training continues without this checkpoint: %s", error)


class RunFolder(NamedTuple):
    """The folder of a run."""

    folder: Path
    complete: bool
    """It holds the same run, from its begin to its end."""
    options: Mapping[str, Any] = NO_OPTIONS
    """The options of the run, with the defaults filled in."""


def find_run_folder(
    job: str,
    options: Mapping[str, Any],
    given: Path | None,
    resume: str = "auto",
    defaults: Mapping[str, Any] = NO_OPTIONS,
) -> RunFolder:
    """Find the folder of the run to resume, or create a new one.

    One rank calls this and broadcasts the result.

    Args:
        job: the name of the job.
        options: the options that determine the result, as JSON.
        given: the folder; None: that of the newest run under ``runs`` with the same options that
            has not ended, else a new one.
        resume: see ``Saving``. ``never`` refuses a folder that holds a run, the number of a step
            one without that checkpoint.
        defaults: values for options that are None, in a new run. An existing run keeps its own.

    Raises:
        OptionError: it cannot be written, holds another run, or has no such checkpoint.
        CheckpointError: another job uses it.
    """
    existing = given or (None if resume == "never" else _find_unfinished(job, options, defaults))
    if resume.isdigit():
        _check_step(existing, int(resume))
    folder = make_run_folder(existing, job, goes_on=resume != "never")
    before = _read_options(folder, options)
    options = _with_defaults(options, defaults, before)
    changed = _differences(options, before) if before else ""
    complete = (folder / SUMMARY).exists()
    if complete and resume == "auto":
        if changed:
            raise OptionError(
                f"the run folder {folder} holds a complete run, and this one has "
                f"{changed}; give --run-dir another folder, or resume from one of "
                "its checkpoints with --resume STEP"
            )
        return RunFolder(folder, complete=True, options=options)
    if complete or options != before:
        _write_options(folder, options)
    if changed:
        log.warning("%s resumes with %s", folder, changed)
    return RunFolder(folder, complete=False, options=options)


def _with_defaults(
    options: Mapping[str, Any], defaults: Mapping[str, Any], before: Mapping[str, Any]
) -> dict[str, Any]:
    """Fill in options that were left open: from the run that is resumed, else from the defaults."""
    unset = {name: before.get(name, x) for name, x in defaults.items() if options.get(name) is None}
    return {**options, **unset}


def _write_options(folder: Path, options: Mapping[str, Any]) -> None:
    """Write the options of the run that uses a folder from now on, unless another job uses it."""
    checkpoints = folder / CHECKPOINTS
    with ExitStack() as held:
        if checkpoints.exists():
            held.enter_context(Lock(checkpoints, *scheduled_job()))
        remove_file(folder / SUMMARY)
        write_summary(folder / OPTIONS, options)


def _find_unfinished(
    job: str, options: Mapping[str, Any], defaults: Mapping[str, Any]
) -> Path | None:
    """Return the newest run with the same options and a checkpoint that no job uses.

    If a job on another host has used it, this may wait for the lease of its lock.
    """
    for folder in sorted(Path("runs").glob(f"{job}-*"), reverse=True):
        checkpoints = folder / CHECKPOINTS
        before = _read_options(folder, options)
        wanted = _with_defaults(options, defaults, before)
        is_same = wanted.keys() == before.keys() and not _differences(wanted, before)
        if (folder / SUMMARY).exists() or not is_same:
            continue
        if not Store(checkpoints).entries():
            continue
        try:
            Lock(checkpoints, *scheduled_job()).release()
        except CheckpointError as error:
            log.warning("not resuming %s: %s", folder, error)
        else:
            return folder
    return None


def _check_step(folder: Path | None, step: int) -> None:
    steps = {entry.step for entry in Store(folder / CHECKPOINTS).entries()} if folder else set()
    if step not in steps:
        where = folder or "an unfinished run under runs/ with the same options"
        raise OptionError(
            f"--resume {step}: there is no such checkpoint in {where}; there are: "
            f"{', '.join(map(str, sorted(steps))) or 'none'}"
        )


def _read_options(folder: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the recorded options of a run, and those among ``options`` that it predates."""
    try:
        read = json.loads((folder / OPTIONS).read_text())
    except (OSError, ValueError):
        return {}
    if not read or not isinstance(read, dict):
        return {}
    return {**{name: x for name, x in FORMER_VALUES.items() if name in options}, **read}


def _differences(options: Mapping[str, Any], others: Mapping[str, Any]) -> str:
    differing = (k for k in options if k not in SPEED_ONLY and options[k] != others.get(k))
    return ", ".join(f"{k}={options[k]} instead of {others.get(k)}" for k in differing)
