"""The exchange in which the ranks agree on whether to save, stop or roll back after a step."""

import time
from collections.abc import Callable

from hpc_dl.checkpoint.divergence.detection import DivergenceMonitor
from hpc_dl.checkpoint.ranks.coordination import all_maxima
from hpc_dl.checkpoint.saving.save_session import SaveSession
from hpc_dl.checkpoint.scheduling.save_scheduler import RankStatus
from hpc_dl.checkpoint.script_checks.accumulation import Accumulation
from hpc_dl.comm.protocol import FaultTolerant
from hpc_dl.world import current, is_initialized

#: A save or a stop waits this many steps for an update, in case the script never makes one.
_LONGEST_ACCUMULATION = 1024
#: A stop waits this long in a loop that is not known to accumulate. After ``scancel``, Slurm's
#: default ``KillWait`` leaves 30 seconds, which must also suffice for the save.
_LONGEST_STOP_SECONDS = 10.0


class StatusExchange:
    """Combines the status of all ranks; under a strategy, in the background while nothing happens.

    Args:
        session: Provides the schedule, the state of the last save, and the stop signals.
        monitor: Provides the health of this rank's parameters.
        accumulation: Tells whether a save has to wait for an update.
        keep_every: The multiples of this step are kept for good, so no later save can replace one.
    """

    def __init__(
        self,
        session: SaveSession,
        monitor: DivergenceMonitor,
        accumulation: Accumulation,
        keep_every: int | None,
    ):
        self._keep_every = keep_every
        self._accumulation = accumulation
        self._is_save_requested = False
        self.waiting_since: int | None = None
        """The step since which a save or a stop waits for an update. Equal on all ranks."""
        self._stop_began: float | None = None
        """The time on this rank's clock since which a stop waits for an update."""
        self._session = session
        self._monitor = monitor
        self._strategy_steps = _strategy_steps()
        """The world's count of steps under a strategy, as of the last exchange."""

    def postpone(self, step: int, requests_save: bool) -> None:
        """Decide after the next step. Every rank must call this after the same step."""
        self._is_save_requested |= requests_save
        if self.waiting_since is None:
            self.waiting_since = step
        self._session.scheduler.postpone(step)

    def end_waiting(self) -> None:
        """Forget a postponed save, because a checkpoint is being saved or restored."""
        self._is_save_requested = False
        self.waiting_since = None
        self._stop_began = None

    def run(
        self,
        step: int,
        synchronised: bool,
        holds_saves: bool,
        act: Callable[[RankStatus, bool, bool], None],
    ) -> None:
        """Agree with the other ranks. Collective: every rank must call it after the same step.

        Args:
            step: The number of completed steps.
            synchronised: The ranks have synchronized for this call, so they decide now.
            holds_saves: A save that is due at the interval is no reason to act.
            act: Receives the agreed status, whether a save is due, and ``synchronised``. It is
                not called if an exchange in the background has shown that there is nothing to do.
        """
        scheduler = self._session.scheduler
        group = self._session.group
        # The background thread of a job that may lose ranks would have to recover from that.
        may_lose_ranks = self._session.elastic is not None or isinstance(group.comm, FaultTolerant)
        steps = _strategy_steps()
        is_local = steps > self._strategy_steps and not (synchronised or may_lose_ranks)
        self._strategy_steps = steps
        earlier = scheduler.collect()
        if (
            earlier is not None
            and not synchronised
            and self.waiting_since is None
            and self._is_uneventful(earlier[0], holds_saves)
        ):
            agreed = earlier[0]
            scheduler.schedule(*earlier)
            self._monitor.update(agreed.health, step)
        else:
            start, status = time.monotonic(), self._status(synchronised, is_local)
            if earlier is not None and earlier[0].save:  # That exchange has taken the request.
                status = status._replace(save=True)
            agreed = status._replace(
                save=status.save or self._is_save_requested,
                is_accumulating=self._accumulation.may_be_under_way(),
            ).agree(group)
            is_due = scheduler.is_due(agreed) and not holds_saves
            if agreed.is_accumulating and (is_due or agreed.reason or agreed.save):
                is_under_way, waits = self._agree_on_waiting(agreed, synchronised)
                if waits:
                    self.postpone(step, agreed.save)
                    return
                agreed = agreed._replace(is_accumulating=is_under_way)
            self.end_waiting()
            act(agreed, scheduler.schedule(agreed, time.monotonic() - start), synchronised)
        if agreed.is_local:
            scheduler.exchange_in_background(self._status(synchronised, is_local), group)

    def _agree_on_waiting(self, agreed: RankStatus, synchronised: bool) -> tuple[bool, bool]:
        """Return whether a save would lose gradients, and whether it waits for their update.

        Collective. Each rank reads only its own clock, and one that is out of time ends the wait.
        """
        step = agreed.step
        accumulation = self._accumulation
        is_under_way = accumulation.is_under_way()
        is_known = is_under_way and accumulation.is_known
        if is_known:
            waited = 0 if self.waiting_since is None else step - self.waiting_since
        else:  # Gradients that are never cleared must not delay every save again.
            waited = accumulation.passes
        is_kept = bool(self._keep_every and step % self._keep_every == 0)
        may_wait = not (synchronised or is_kept) and waited < _LONGEST_ACCUMULATION
        is_late = False
        is_out_of_time = False
        if agreed.reason:
            now = time.monotonic()
            if self._stop_began is None:
                self._stop_began = now
            next_step = agreed.measured.step
            is_late = now - self._stop_began + next_step > _LONGEST_STOP_SECONDS
            is_out_of_time = not self._session.watcher.has_time_for(next_step, agreed.measured.save)
        row = [is_under_way, is_under_way and may_wait, is_known, is_late, is_out_of_time]
        is_under_way, waits, is_known, is_late, is_out_of_time = map(
            bool, all_maxima(self._session.group, "waiting", row)
        )
        return is_under_way, waits and not is_out_of_time and (is_known or not is_late)

    def _status(self, synchronised: bool, is_local: bool) -> RankStatus:
        """Return this rank's contribution to an exchange."""
        writer = self._session.writer
        scheduler = self._session.scheduler
        watcher = self._session.watcher
        # What the next exchange in the background finds is read only at the one after it.
        gaps = 2 if is_local else 1
        next_check = 0.0 if synchronised else scheduler.longest_gap * gaps
        next_check += self._accumulation.longest_seconds
        reason = watcher.reason_to_stop(writer.save_seconds, next_check) or 0
        status = scheduler.status(
            reason, writer.failed, writer.stall_seconds, writer.write_seconds, self._monitor.health
        )
        return status._replace(save=watcher.take_save_request(), is_local=is_local)

    def _is_uneventful(self, agreed: RankStatus, holds_saves: bool) -> bool:
        """Return whether an exchange in the background leaves nothing to do. Equal on all ranks."""
        is_due = self._session.scheduler.is_due(agreed) and not holds_saves
        has_diverged = agreed.health or self._monitor.agreed is not None
        return not (is_due or has_diverged or agreed.reason or agreed.failed or agreed.save)


def _strategy_steps() -> int:
    return current().strategy_steps if is_initialized() else 0
