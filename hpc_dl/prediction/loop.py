"""Run a rank's batches, in step with the other ranks.

The ranks make equally many calls of the user's function, and about once per second they exchange
their status after the same call. So a model may communicate, and all ranks stop or fail together.
"""

import logging
import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

from hpc_dl import world
from hpc_dl.checkpoint.checkpointer import resuming_checkpointers
from hpc_dl.checkpoint.scheduling.save_scheduler import is_limit_extended, steps_to_next_exchange
from hpc_dl.checkpoint.scheduling.stop import Reason, StopWatcher, active_watcher, exit_stopped
from hpc_dl.cluster.launcher_env import find_deadline
from hpc_dl.comm.protocol import Array
from hpc_dl.core.lazy import require
from hpc_dl.errors import DataError, HpcDlError, OptionError
from hpc_dl.health import probe
from hpc_dl.prediction.batches import (
    Indexed,
    Step,
    Stream,
    batch_seed,
    indexed_steps,
    shares_of_meshes,
    stream_steps,
)
from hpc_dl.prediction.consistency import REPEATS, check_same_outputs, check_same_selection
from hpc_dl.prediction.gathering import Gathering
from hpc_dl.prediction.outputs import Copier, Outputs, check_kinds, flatten
from hpc_dl.prediction.progress import PredictionProgress
from hpc_dl.prediction.team import RanksChangedError, Team

if TYPE_CHECKING:
    from hpc_dl.prediction.directory import Directory

log = logging.getLogger("hpc_dl")

#: Takes the data of a batch and a seed for it, and returns its outputs.
Compute = Callable[[Any, int], object]


def predict(
    compute: Compute,
    source: Indexed | Stream,
    *,
    seed: int = 0,
    to: str | os.PathLike[str] | None = None,
    verify: bool = True,
    may_change: Iterable[str] = (),
    show: bool | None = None,
    share: tuple[int, int] | None = None,
    copier: Copier | None = None,
    compare_ranks: bool = False,
) -> Any:
    """Compute each batch once, and return or store the outputs in input order. Collective.

    ``hpc_dl.torch.predict`` documents the outputs, the errors and the remaining arguments.

    Args:
        seed: Rank 0's decides the seeds of the batches.
        show: Whether rank 0 shows the progress; by default only with ``to``.
        share: The index of this rank's share of the batches, and the number of shares. By default,
            they follow from the job's meshes.
        copier: Copies outputs to the host. By default, the result consists of NumPy arrays.
        compare_ranks: Whether all ranks compute one batch of an `Indexed` source, and compare its
            outputs. A caller that can compare the weights and the data themselves needs no batch.
    """
    group = world.current().group
    description = "of a stream"
    if isinstance(source, Indexed):
        description = ", ".join(f"{name}={value}" for name, value in source.layout.items())
    if to is not None:
        description += f", to={os.fspath(to)}"
    team = Team(group, description)
    if isinstance(source, Indexed) and not source.batches:
        raise _no_samples()
    with ExitStack() as stack:
        directory = None
        watcher = None
        while True:
            try:
                if isinstance(source, Indexed) and source.selection is not None:
                    check_same_selection(team, source.selection)
                if to is not None and directory is None:
                    directory = _directory(team, to, source, verify, may_change)
                    stack.callback(directory.release)
                if directory is not None and watcher is None:
                    watcher = _watch_for_stops(team, stack)
                run = _Run(team, compute, source, copier or Copier(), directory, watcher)
                return run.run(seed, share, to is not None if show is None else show, compare_ranks)
            except RanksChangedError:
                team = Team(group, description)
                share = None
                if team.rank == 0:
                    log.warning("predict() divides its batches among %d rank(s)", team.size)


def _no_samples() -> DataError:
    return DataError("predict(): the dataset has no samples, so there are no outputs to return")


def _directory(
    team: Team,
    to: str | os.PathLike[str],
    source: Indexed | Stream,
    verify: bool,
    may_change: Iterable[str],
) -> "Directory":
    if isinstance(source, Stream):
        raise OptionError(
            "predict(to=...) cannot resume a stream, whose batches have no fixed positions; pass a "
            "dataset that has a length and can be indexed, such as one of `hpc-dl data pack`"
        )

    def load_pyarrow() -> None:
        require("pyarrow.parquet", "predict(to=...)", "hpc_dl[parquet]")

    team.on_all("pyarrow", load_pyarrow)
    from hpc_dl.prediction.directory import Directory

    return Directory(to, source, verify, may_change)


def _watch_for_stops(team: Team, stack: ExitStack) -> StopWatcher:
    """Return the watcher of an open ``Checkpointer``, which may have a signal, or a new one."""
    deadline = team.on_first("deadline", lambda: find_deadline(time.time()))
    return active_watcher() or stack.enter_context(StopWatcher(deadline))


def _all_shares(team: Team, share: tuple[int, int] | None) -> Array:
    """Return the share of every rank."""
    if share is None:
        meshes = [x for x in world.current().meshes if x.size == team.size]
        return shares_of_meshes(meshes, team.size)
    table = team.table("shares", share)
    shares = table[:, 0]
    sizes = table[:, 1]
    if (sizes != sizes[0]).any() or not np.array_equal(np.unique(shares), np.arange(sizes[0])):
        raise OptionError(
            f"predict(rank={share[0]}, size={share[1]}): all ranks must pass the same size, and "
            "together every rank from 0 to size - 1"
        )
    return shares


class _Run:
    """A prediction on one set of ranks."""

    def __init__(
        self,
        team: Team,
        compute: Compute,
        source: Indexed | Stream,
        copier: Copier,
        directory: "Directory | None",
        watcher: StopWatcher | None,
    ):
        self._team = team
        self._compute = compute
        self._source = source
        self._copier = copier
        self._directory = directory
        self._watcher = watcher
        # Those that have not trained may have been garbage collected on only some ranks.
        self._training = [
            x
            for x in resuming_checkpointers()
            if x._session.group is team.group and (x._has_stepped or x._epoch is not None)
        ]
        """The open checkpointers whose steps a stop must not lose."""
        self._batches = source.batches if isinstance(source, Indexed) else None
        self._gathering = Gathering(team)
        self._keep = self._gathering.add
        self._digest = xxhash.xxh3_64()
        self._first: Outputs | None = None
        """The first outputs of the job without their values, once the ranks have compared them."""
        self._is_holder = True
        """Whether this is the one rank of its share that keeps the outputs."""
        self._compares_ranks = False
        self._pending: tuple[Outputs, bool, Callable[[], None] | None] | None = None
        """The last outputs, whether to keep them, and the wait for their copy to the host."""
        self._error: HpcDlError | None = None
        """An error that all ranks raise at the next exchange."""
        self._steps = 0
        self._next_exchange = 1
        self._exchanged = (0, time.monotonic())
        """The step and the end of the last exchange."""
        self._exchange_seconds = 0.0
        self._longest_gap = 0.0

    def run(self, seed: int, share: tuple[int, int] | None, show: bool, compare_ranks: bool) -> Any:
        """Compute this rank's batches, and return the result unless it is stored."""
        team = self._team
        directory = self._directory
        self._shares = _all_shares(team, share)
        share = int(self._shares[team.rank]), int(self._shares.max()) + 1
        self._batches_per_step = share[1]
        self._seed = team.broadcast("seed", seed)
        missing = [range(self._batches or 0)]
        common = None
        with ExitStack() as stack:
            if directory is not None:
                directory.open(team, self._seed)
                stack.callback(_close_journals, directory)
                self._seed = directory.seed
                self._keep = directory.writer.add
                missing = directory.missing
                common = directory.stored_batch
            if isinstance(self._source, Stream):
                steps = stream_steps(self._source, self._seed, share, self._digest)
            else:
                self._compares_ranks = compare_ranks and share[1] > 1
                if self._compares_ranks and common is None:
                    common = 0
                steps = indexed_steps(self._source, self._seed, missing, share, common)
            # The batches of earlier starts, less those that the first step only repeats.
            self._before = (self._batches or 0) - sum(map(len, missing))
            if common is not None:
                self._before -= share[1] - any(common in span for span in missing)
            self._progress = PredictionProgress(
                self._batches, show and team.rank == 0, directory is not None and team.rank == 0
            )
            stack.callback(self._progress.close)
            self._take(steps)
            if directory is not None:
                directory.complete(self._exchange)
                return None
        assert self._first is not None
        return self._gathering.result(self._first, self._copier)

    def _done(self) -> int:
        """Return the number of batches that the job and its earlier starts have computed."""
        done = self._before + self._steps * self._batches_per_step
        return min(done, self._batches or done)

    def _take(self, steps: Generator[Step]) -> None:
        with closing(steps):  # This ends the loader's workers.
            for step in steps:
                self._step(step)
                self._steps += 1
                if self._steps >= self._next_exchange:
                    self._exchange()
        self._exchange(is_last=True)

    def _step(self, step: Step) -> None:
        try:
            result = self._compute(step.batch.data, batch_seed(self._seed, step.number, "compute"))
        except Exception as error:
            error.add_note(f"predict() was computing batch {step.number}")
            raise
        probe.progress()
        try:
            # All ranks copy their outputs, since that is collective for a distributed tensor.
            outputs = flatten(result, step.number, step.batch.rows, self._copier)
        except HpcDlError as error:
            self._error = self._error or error
            return
        # The device works on this batch while the host waits for the one before it.
        self._accept_pending()
        self._pending = outputs, step.is_kept, self._copier.fence()

    def _take_pending(self) -> tuple[Outputs | None, bool]:
        """Return the last outputs once they are on the host, and whether to keep them."""
        pending, self._pending = self._pending, None
        if pending is None:
            return None, False
        outputs, is_kept, wait = pending
        if wait is not None:
            wait()
            outputs = outputs.copied()
        return outputs, is_kept

    def _accept_pending(self) -> None:
        outputs, is_kept = self._take_pending()
        if outputs is None or not is_kept or not self._is_holder or self._error is not None:
            return
        assert self._first is not None
        try:
            check_kinds(outputs, self._first)
            self._keep(outputs)
        except HpcDlError as error:
            self._error = error

    def _begin(self) -> None:
        """Choose the rank of each share that keeps its outputs, and agree on their structure."""
        team = self._team
        self._agree([])
        outputs, is_kept = self._take_pending()
        if outputs is None:
            raise _no_samples()
        # The stages of a pipeline may return the labels, but only the last has the predictions.
        counts = team.table("outputs", [len(outputs.columns)])[:, 0]
        order = np.lexsort((-counts, self._shares))
        holders = order[np.unique(self._shares[order], return_index=True)[1]]
        self._is_holder = bool(holders[self._shares[team.rank]] == team.rank)
        if not counts[holders].all():
            raise DataError(
                f"predict(): the function has returned no output on rank "
                f"{holders[counts[holders].argmin()]}; return tensors, arrays or lists. If the "
                "ranks of a pipeline that hvd.mesh() has not arranged share their batches, pass "
                "rank= and size="
            )
        empty = outputs._replace(columns={path: x[:0] for path, x in outputs.columns.items()})
        self._first = team.broadcast("structure", empty, int(holders[0]))
        if self._compares_ranks:
            repeats = self._repeat(outputs.number)
            check_same_outputs(team, self._first, outputs, self._is_holder, repeats)
        if self._directory is not None:
            self._directory.begin(self._first, outputs if team.rank == holders[0] else None)
        self._pending = outputs, is_kept, None

    def _repeat(self, number: int) -> Iterator[Outputs]:
        """Read and compute a batch several times. Each item is collective."""
        assert isinstance(self._source, Indexed)
        for batch in self._source.read([number] * REPEATS, self._seed):
            self._step(Step(number, batch, is_kept=False))
            self._agree([])
            outputs, _ = self._take_pending()
            assert outputs is not None
            yield outputs

    def _agree(self, row: list[float]) -> list[float]:
        """Return the maxima of ``row``, unless a rank has an error or has read another stream."""
        team = self._team
        digest = self._digest.intdigest() >> 12  # A float64 holds 52 bits exactly.
        vote, highest, lowest, *maxima = team.maxima(
            "status", [team.vote(self._error), digest, -digest, *row]
        )
        if highest != -lowest:
            raise DataError(
                "predict(): the ranks have read different batches from the stream, so these have "
                "no order. Every rank must get the whole stream, without sharding it by rank or "
                "shuffling it; or pass a dataset that has a length and can be indexed"
            )
        team.raise_first(self._error, vote)
        return maxima

    def _exchange(self, is_last: bool = False) -> None:
        """Raise any rank's error, stop if any rank is asked to, and schedule the next exchange."""
        last_step, since = self._exchanged
        if self._first is None:
            self._begin()
        self._accept_pending()
        now = time.monotonic()
        steps = self._steps - last_step
        if last_step:  # The first step also starts the workers, and may compile.
            self._longest_gap = max(self._longest_gap, now - since)
        reason = 0
        has_stored = False
        try:
            self._gathering.check_size(self._batches or self._done(), is_last)
            if self._directory is not None and self._watcher is not None:
                writer = self._directory.writer
                writer.check()
                has_stored = bool(writer.pieces)
                # A training loop stops the job itself, at the next state that it can save.
                if not any(x._is_within_training() for x in self._training):
                    saves = sum(x._session.writer.save_seconds for x in self._training)
                    seconds = writer.seconds + saves
                    reason = self._watcher.reason_to_stop(seconds, self._longest_gap) or 0
        except HpcDlError as error:
            self._error = self._error or error
        row = [reason, has_stored, (now - since) / max(1, steps), -self._exchange_seconds]
        agreed, any_stored, step_seconds, shortest = self._agree(row)
        self._exchange_seconds = time.monotonic() - now
        self._progress.show(self._done())
        if self._directory is not None and any_stored:
            self._directory.note_progress()
        # A job that has computed everything needs only a moment to finish, and more to restart.
        if agreed and not is_last:
            self._stop(Reason(int(agreed)))
        self._next_exchange = self._steps + steps_to_next_exchange(step_seconds, -shortest, steps)
        self._exchanged = self._steps, time.monotonic()

    def _stop(self, reason: Reason) -> None:
        """Store the training and the batches, and exit, unless Slurm has extended the limit."""
        team = self._team
        directory = self._directory
        watcher = self._watcher
        assert directory is not None
        assert watcher is not None
        if reason is Reason.TIME and is_limit_extended(watcher, team.group):
            return
        for checkpointer in self._training:
            checkpointer._save_before_stop()
        team.on_all("flush", directory.writer.flush)
        if team.maxima("stored", [bool(directory.writer.pieces)])[0]:
            directory.note_progress()
        watcher.ignore_signals()
        self._progress.close()
        directory.release()
        team.maxima("stop", [0])  # The first rank to exit may end the others.
        saved = f"stored {self._done():,} of the {self._batches:,} batches of {directory.path}"
        exit_stopped(saved, reason, team.rank)


def _close_journals(directory: "Directory") -> None:
    """Store the batches that an error or the loss of a rank would waste."""
    with suppress(HpcDlError):
        directory.writer.flush()
    directory.writer.close()
