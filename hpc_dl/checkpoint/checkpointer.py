"""Save while training, stop in good order, and resume."""

import logging
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, NoReturn, Self, TypeVar

from hpc_dl.checkpoint.elastic import ElasticRanks, FollowsMembers
from hpc_dl.checkpoint.parts.union import known_to_some_rank
from hpc_dl.checkpoint.restore import restore
from hpc_dl.checkpoint.run_folder import RunFolder
from hpc_dl.checkpoint.save_scheduler import NODE_FAILURE_SECONDS, Interval
from hpc_dl.checkpoint.saver import Saver
from hpc_dl.checkpoint.state_transfer import StateReceiver, send_state
from hpc_dl.checkpoint.stop import Reason
from hpc_dl.checkpoint.writer import Retention
from hpc_dl.errors import CheckpointError, OptionError, TooFewRanksError
from hpc_dl.tracing import clock
from hpc_dl.world import current
from hpc_dl.world.elastic import has_elastic_functions

log = logging.getLogger("hpc_dl.checkpoint")

T = TypeVar("T")


class _RankLostError(Exception):
    """Unlike ``PeerFailedError``, all ranks that are left get it, and can go on at once."""


class Checkpointer(Saver):
    """Writes checkpoints of a training, and finds the newest one when the training starts again.

    >>> checkpoint = Checkpointer("run/checkpoints")  # doctest: +SKIP
    >>> checkpoint.track(model=model, optimizer=optimizer)  # doctest: +SKIP
    >>> for step in range(checkpoint.restore() or 0, steps):  # doctest: +SKIP
    ...     train_a_step()
    ...     checkpoint.step(step + 1)
    >>> checkpoint.close()  # doctest: +SKIP

    All ranks make the same calls. After ``hvd.init()`` these are the ranks of the job; without it
    there is one. After a signal to stop, or when the job's time is nearly over, ``step`` saves and
    ends the program with exit code 75.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        keep: int | None = 3,
        every_steps: int | None = None,
        every_seconds: float | None = None,
        overhead: float = 0.035,
        async_save: bool = True,
        node_local: str | os.PathLike[str] | None = None,
        redundancy: str | None = None,
        node_failure_seconds: float = NODE_FAILURE_SECONDS,
        keep_every: int | None = None,
    ):
        """Open a folder for the checkpoints of one run.

        Args:
            directory: a folder that all ranks see; it is created if necessary. If another job uses
                it, that is an error.
            keep: of how many steps to keep the checkpoint; None: of all.
            every_steps: save after each multiple of so many steps.
            every_seconds: save so many seconds after the last save.
            overhead: with neither, save as often as a failure rate and the measured cost suggest,
                but spend no larger part of the time on it.
            async_save: continue training while a copy of the state is written.
            node_local: a folder on each node's own disk, or /dev/shm: saves go there first, and
                are then copied to ``directory``; a restart takes the newest, wherever it is.
            redundancy: let the nodes repair what was lost with some of them: ``partner``,
                ``xor:set=8`` (one of a set) or ``rs:k=2,set=8`` (k of a set).
            node_failure_seconds: mean time between two failures of one node, where it is known.
            keep_every: checkpoints of multiples of so many steps are never removed.

        Raises:
            OptionError: a number out of range, an unknown redundancy, or too few nodes for it.
            MissingComponentError: ``redundancy`` needs a library.
            CheckpointError: on all ranks: the folder cannot be written, or another job uses it.
        """
        for name, value in (("keep", keep), ("keep_every", keep_every)):
            if value is not None and value < 1:
                raise OptionError(f"{name}={value}: give 1 or more, or None")
        super().__init__(
            RunFolder(directory, node_local, redundancy),
            Interval(every_steps, every_seconds, overhead, node_failure_seconds),
            Retention(keep, keep_every),
            async_save,
        )
        self.keeps_ranks = False
        """Whether `step` leaves it to a callback to call `change_ranks`."""
        self.unfinished = ""
        """What a callback has ended early, and the script has not begun again."""
        if not self._is_joining:
            self._start()

    def track(self, **things: object) -> Self:
        """Name what is to be saved; may be called again for more.

        Args:
            things: by name: modules, optimizers and schedules of torch, models and optimizers of
                Keras 3, generators of random numbers, anything with ``state_dict`` and
                ``load_state_dict``, and dicts and lists of those. The generators of Python,
                NumPy and the frameworks are always saved.

        Raises:
            CheckpointError: an object that has no state to save.
            OptionError: a name that is taken.
            UnsupportedError: in an elastic job, an object of which each rank has a part.
        """
        self._tracked.add(things)
        if self._elastic is not None:
            self._tracked.check_whole()
            self._elastic.begin(things.values())
        return self

    def restore(self, step: int | None = None) -> int | None:
        """Load the newest checkpoint whose files are intact into the tracked objects.

        On as many ranks as saved, the training continues with the same bits as without the
        interruption. On another number, each object decides how to combine what the ranks kept for
        themselves.

        A rank that was started later, in a job that takes in more, joins the others here, and gets
        the state from them: it returns after one of their next steps. In a script with a function
        under ``hvd.elastic.run`` that function does so, and this returns None.

        Args:
            step: load that of this step instead.

        Returns:
            The number of steps that are complete; None: there is no checkpoint yet.

        Raises:
            CheckpointError: on all ranks: the objects are others than those saved, there are
                checkpoints but none is intact, or there is none of ``step``.
        """
        if self._is_joining:
            if has_elastic_functions():  # Their states come from the others when they begin.
                return None
            if (joined := self._join()) is not None:
                return joined
        try:
            self._finish_save()
        except CheckpointError as error:  # there are older ones
            log.warning("%s", error)
        while True:  # If a rank is lost meanwhile, the others begin again.
            with suppress(_RankLostError):
                return self._restore(step)

    def _restore(self, step: int | None) -> int | None:
        """Load a checkpoint with the ranks that there are now."""
        self._follow_losses()
        if self._elastic is not None:
            self._elastic.follow(self._tracked.by_name.values())
        store, ranks, _, level = self._writer.destination
        found = self._on_all_ranks(restore, store, ranks, step, level)
        if found is None:
            return None
        self._deferred = None
        # A rank that gets back its own state alone is like a job of one rank.
        place = (0, 1) if found.own else (ranks.rank, ranks.size)
        what, tracked = f"loading step {found.step}", self._tracked
        run = partial(self._on_all_ranks, ranks.run_on_all_ranks, what)
        first = tracked.merge(found.states[0], found.union, found.own)
        # Where each rank has some of the layers, the others know the rest of the names.
        elsewhere = run(lambda: tracked.unknown_names(first), known_to_some_rank)
        # All ranks begin to load, or none: objects may make collective calls.
        run(lambda: tracked.load([first, *found.states[1:]], *place, elsewhere))
        self._scheduler.start(found.step)
        self._writer.last_complete = found.step
        if ranks.rank == 0:
            log.info("resuming after step %d, from %s", found.step, store.root)
        return found.step

    def _on_all_ranks(self, call: Callable[..., T], *arguments: Any) -> T:
        """Make a call in which the ranks send each other messages; return its result.

        Raises:
            _RankLostError: on all ranks of an elastic job: one was lost meanwhile.
        """
        if self._elastic is None:
            return call(*arguments)
        results: list[T] = []
        if self._elastic.is_interrupted(lambda: results.append(call(*arguments))):
            raise _RankLostError
        return results[0]

    def step(self, step: int, synchronised: bool = False, meeting: bool = False) -> None:
        """Report that a training step is complete. Call it after each one, on all ranks.

        About once a second the ranks agree whether to save or to stop. After the last step of an
        epoch they do so when the loop over the next one begins, if they track a
        ``ShardedSampler`` and loop over its ``count``: what the script does between two epochs
        belongs to what is saved.

        Args:
            step: how many steps are complete, over all epochs.
            synchronised: the ranks, which otherwise do not wait for each other, have done so for
                this call, and agree in any case. Between two such calls each checks
                ``stop_requested``.
            meeting: the name of ``synchronised`` in the first release.

        Raises:
            Interrupted: all ranks are to stop and have saved; Python ends with exit code 75.
            CheckpointError: on all ranks: a save has failed. Training may continue.
            MismatchError: on all ranks: they are at different steps.
        """
        with clock.saving():
            self._end_step(step, synchronised or meeting)

    def _end_step(self, step: int, synchronised: bool) -> None:
        self._deferred, self._last_step = None, step
        if self._elastic is not None:  # The epoch goes on if a rank is lost in its last step.
            self._elastic.comm.steps = step
            self._elastic.end_step(self._tracked.by_name.values())
        tracked: Iterable[Any] = self._tracked.by_name.values()
        loops = [thing for thing in tracked if getattr(thing, "at_epoch_end", None) is not None]
        if loops and all(loop.at_epoch_end for loop in loops):
            self._deferred = step, synchronised
            for loop in loops:
                loop.defer(self._step_deferred)
        else:
            self._step(step, synchronised)

    def _step_deferred(self) -> None:
        """Do what ``step`` has deferred to the end of an epoch."""
        deferred, self._deferred = self._deferred, None
        if deferred is not None:
            self._step(*deferred)

    def _step(self, step: int, synchronised: bool) -> None:
        is_new, is_changed = self._follow_losses()
        if self._elastic is not None and not self._elastic.changes_here:
            current().state_saver = self
            if is_changed:
                count = self._scheduler.start if is_new else self._scheduler.follow_ranks
                count(step - 1)  # All exchange after this step.
        writer, scheduler = self._writer, self._scheduler
        if writer.last_complete is not None and step < writer.last_complete:
            # After a step back, or on more ranks, this step has not been saved.
            writer.last_complete = None
        if scheduler.end_step(step, writer.busy, synchronised):
            start = time.monotonic()
            next_check = 0.0 if synchronised else scheduler.longest_gap
            reason = self._watcher.reason_to_stop(writer.save_seconds, next_check) or 0
            status = scheduler.status(reason, writer.failed, writer.stall, writer.write)
            agreed = status.agree(self._group)
            due = scheduler.schedule(agreed, time.monotonic() - start)
            self._follow_losses()
            if agreed.stop:
                self._stop(step, agreed.stop, save_again=synchronised)
            if agreed.failed:
                self._finish_save()
            if due:
                self.save(step)
            else:
                writer.reserve(self._tracked.state)
        if not self.keeps_ranks:
            self._change_ranks_if_due(step)
        scheduler.begin_step()

    def close(self) -> None:
        """Finish what is being written and release the folder; all ranks call it.

        Raises:
            CheckpointError: on all ranks: the last save has failed.
        """
        if not self._closed:
            try:
                self.keeps_ranks = True  # Who joins now would have nothing to do.
                self._step_deferred()
                self.wait()
                self._close_communicator()
            finally:
                self._release()
                self._watcher.__exit__(None, None, None)
            if self.unfinished:
                raise CheckpointError(self.unfinished)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            self.close()
        elif not self._closed:  # the other ranks may never call close
            self._release()
            self._watcher.__exit__(kind, error, trace)

    # --- ranks that join a running job ------------------------------------------------------

    @property
    def elastic(self) -> ElasticRanks | None:
        """The ranks, if others may replace them."""
        return self._elastic

    @property
    def shares_samples(self) -> bool:
        """Whether it tracks a sampler, which distributes samples anew when ranks change."""
        return any(isinstance(x, FollowsMembers) for x in self._tracked.by_name.values())

    def change_ranks(self, step: int) -> None:
        """Let ranks join and leave if that is due; all ranks call this after the same step."""
        if self._elastic is not None:  # A rank may be lost since `step`.
            self._elastic.follow(self._tracked.by_name.values())
        self._change_ranks_if_due(step)

    def _change_ranks_if_due(self, step: int) -> None:
        if self._elastic is not None and self._elastic.change_is_due and not self._closed:
            self._change_ranks(step, self._elastic)

    def _change_ranks(self, step: int, elastic: ElasticRanks) -> None:
        """Take in ranks that wait, and send them the state; wait while there are too few."""
        if elastic.are_too_few:
            self._writer.last_complete = elastic.last_saved(self._writer.last_complete)
            if self._writer.last_complete != step:
                self.save(step)
        if self._tracked.replicated:  # Who leaves may have a part and the copy of another.
            self._tracked.follow_ranks(elastic.leaving())
        try:
            joined = elastic.update(lambda: self.stop_requested)
        except TooFewRanksError as error:
            log.warning("%s", error)
            self._follow_losses()
            self._stop(step, Reason.RANKS, save_again=False)
        except SystemExit:  # This rank is to leave; the others need its part of the last save.
            self._finish_save(ranks_changed=True)
            raise
        elastic.follow(self._tracked.by_name.values())
        if joined:
            constant = self._tracked.constant_tensors() if elastic.reduces_in_steps else ()
            send_state(elastic.comm, step, self._tracked.state_for_new_rank(), joined, constant)
            self._reopen()
            self._scheduler.follow_ranks(step)
        else:
            self._follow_losses()

    def end_with_too_few_ranks(self) -> NoReturn:
        """Save, and end the program, where ``hvd.elastic.run`` has waited for ranks in vain.

        All ranks that are left call this.

        Raises:
            Interrupted: Python ends with exit code 75.
        """
        if self._elastic is not None:  # Some have noticed the loss before `step`, others after it.
            self._last_step = self._elastic.latest(self._last_step)
        self._follow_losses()
        self._stop(self._last_step, Reason.RANKS, save_again=True)

    def _join(self) -> int | None:
        """Join the others, and load their state; return their step, or None if none is left."""
        elastic = self._elastic
        assert elastic is not None
        try:
            elastic.join()
            elastic.follow(self._tracked.by_name.values())
            receiver = StateReceiver(elastic.comm)
            self._start(joins=True)
            found = receiver.wait()
            if found is None:
                return None
            self._tracked.load(found.states, self._ranks.rank, self._ranks.size)
        except Exception as error:
            elastic.withdraw(error)
            raise
        self._scheduler.start(found.step)
        return found.step
