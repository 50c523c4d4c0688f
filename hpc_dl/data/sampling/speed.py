"""Straggler mitigation: measure each rank's throughput, and agree on per-rank batch sizes."""

import logging
import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpc_dl.core.step_clock import clock
from hpc_dl.data.sampling.batch_split import Balance, Division, Shares
from hpc_dl.data.sampling.state import Position
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl")

#: The first and the longest interval between exchanges of speeds, in steps. It doubles after each
#: exchange, and is reset when the batch sizes change.
FIRST = 4
MOST = 96
#: An exchange costs CPU time in proportion to the world size, so the shortest interval is ``FIRST``
#: steps for every so many ranks.
RANKS_PER_INTERVAL = 1024
#: The longest interval in seconds, because speeds drift. The second value applies while all ranks
#: are equally fast, when an exchange of a few milliseconds gains nothing.
SECONDS = 0.25
EQUAL_SECONDS = 4.0
#: The fraction of the step time that unequal batch sizes must save over equal ones.
GAIN = 0.05
#: The certain gain over the current sizes that justifies a change: if it is seen at two exchanges,
#: or at one.
SMALL_GAIN = 0.02
LARGE_GAIN = 0.2
#: The gain required at a single exchange, once the ranks are known to be unequal.
FURTHER_GAIN = 0.04
#: An upper bound on a step's fixed cost, in mean batch sizes. It lets a much slower rank get fewer
#: samples even if the fixed cost was overestimated.
MOST_FIXED = 6


def compute_clock() -> float:
    """Return this rank's cumulative compute and data loading time, excluding waits for others."""
    times = clock.times()
    return times.compute + times.data


class SpeedRow(NamedTuple):
    """One rank's contribution to the exchange of speeds."""

    speed: float
    """The median throughput over recent steps, in samples/s."""
    error: float
    """The uncertainty of the median."""
    epoch: float
    """With ``consumed``, the position of the last batch that the loader has read."""
    consumed: float


class MeasuredSteps(NamedTuple):
    """The measured batch size and step time of each rank."""

    samples: NDArray[np.float64]
    seconds: NDArray[np.float64]
    error: NDArray[np.float64]
    """The relative uncertainty of ``seconds``."""

    def longest(self, shares: ArrayLike, fixed: float, doubt: float = 0.0) -> float:
        """Predict the slowest rank's step time for other batch sizes.

        Args:
            fixed: The fixed cost of a step, in samples.
            doubt: 1 for the upper bound of the measurement, -1 for the lower bound.
        """
        seconds = self.seconds / np.maximum(1 - doubt * self.error, 1e-9)
        return float((seconds * (np.array(shares) + fixed) / (self.samples + fixed)).max())

    def fixed_parts(self, before: "MeasuredSteps") -> tuple[float, NDArray[np.float64]]:
        """Estimate a lower bound on the fixed cost of a step, in samples.

        Returns:
            The estimate from the ranks whose batches have grown, because the others may have been
            disturbed before; and the part of it that each rank's own times confirm.
        """
        change = np.sign(self.samples - before.samples)
        longer = self.seconds / before.seconds * (1 + change * np.hypot(self.error, before.error))
        each = change * (self.samples - longer * before.samples)
        each /= np.maximum(change * (longer - 1), 1e-9)
        most, grown = MOST_FIXED * self.samples.mean(), change > 0
        common = float(np.clip(np.median(each[grown]), 0, most)) if grown.any() else 0.0
        return common, np.clip(each, 0, common)


class SharesBySpeed:
    """The per-rank batch sizes of each step, which change on all ranks together.

    Loaders prefetch, possibly on other threads, so a batch that was already read keeps its size.
    """

    def __init__(self, balance: Balance, division: Division):
        """Start with equal batch sizes. Every rank must create it before the same step."""
        self._balance = balance
        self._division = division
        self._shares = self._before = balance.equal(division.per_step, division.size)
        self._after = self._last_read = Position(-1, 0)
        """The last step with the former batch sizes, and the last step that the loader has read."""
        self._lock = threading.Lock()
        """Held during an exchange, so that no loader reads ahead with the former batch sizes."""
        self._shortest = min(MOST, FIRST * -(-division.size // RANKS_PER_INTERVAL))
        self._steps = 0
        """Steps since the last exchange."""
        self._interval = self._shortest
        """Steps from the last exchange to the next one."""
        self._speeds: list[float] = []
        """The throughput in each step since the last exchange."""
        self._timed: list[tuple[range, int]] = []
        """For each of these speeds, the clock's numbers of the steps, and the samples in them."""
        self._began: float | None = None
        self._first = 0
        self._is_warm = False
        """Whether the step before was timed, too: the first one may also allocate memory, compile,
        or include an exchange."""
        self._has_warned = False
        self._gained = False
        """Whether different batch sizes would also have been faster at the previous exchange."""
        self._former: MeasuredSteps | None = None
        """The measurements before a change of the batch sizes, kept until the next exchange."""
        self._fixed = 0.0
        """The fixed cost of a step, such as the optimizer's, in samples."""
        self._change = 1.0
        """The largest change of a share, as a factor, from which that was estimated."""
        self._confirmed = np.zeros(division.size)
        """The part of the fixed cost that each rank's times have confirmed."""

    def at(self, position: Position) -> Shares:
        """Return the batch sizes of the step at ``position``."""
        return self._shares if position > self._after else self._before

    def read(self, position: Position) -> Shares:
        """Like `at`, but record that a loader reads this step, which fixes its batch sizes."""
        with self._lock:
            self._last_read = max(self._last_read, position)
            return self.at(position)

    # --- the time of steps --------------------------------------------------------------

    def begin_step(self) -> None:
        """Start timing a step."""
        self._began, self._first = compute_clock(), clock.times().steps

    def end_step(self, position: Position, samples: int) -> None:
        """Finish timing the steps from ``position``, in which this rank had ``samples``."""
        began, self._began = self._began, None
        if began is None:
            return
        seconds = compute_clock() - began
        if position <= self._after:  # Its size is from before.
            return
        if self._is_warm and seconds > 0:
            self._speeds.append(samples / seconds)
        if self._is_warm:
            self._timed.append((range(self._first, clock.times().steps), samples))
        self._is_warm = True

    def _measured_speeds(self) -> list[float]:
        """Return this rank's samples per second in the steps since the last exchange.

        The host only enqueues an accelerator's work, and is held back by the slowest rank, so its
        own times would be the same on all GPUs. This waits for the device, once per exchange.
        """
        if clock.wait_for_device is None:
            return self._speeds
        clock.wait_for_device()
        seconds = dict(clock.device_steps)
        speeds = [
            samples / sum(seconds[step] for step in steps)
            for steps, samples in self._timed
            if steps and all(seconds.get(step) for step in steps)
        ]
        return speeds or self._speeds

    # --- the exchange -------------------------------------------------------------------

    def count(self, position: Position) -> None:
        """Count the step at ``position``, and periodically agree on new batch sizes.

        Every rank must call it after the same steps. Steps that are counted together yield one
        measurement, and count as one here.
        """
        if position <= self._after:
            return
        self._steps += 1
        if self._steps < self._interval:
            return
        with self._lock:
            self._agree(position)
        self._steps, self._speeds, self._timed, self._is_warm = 0, [], [], False

    def _agree(self, position: Position) -> None:
        """Exchange the speeds, and change the batch sizes if that saves enough time."""
        interval, self._interval = self._interval, min(2 * self._interval, MOST)
        last = max(self._last_read, position)
        rows = _exchange(SpeedRow(*_median(self._measured_speeds()), *last))
        speeds, errors, epochs, consumed = np.transpose(rows)
        if (speeds <= 0).any():
            self._warn_of_unknown_speeds()
            return
        present = self._sizes(self._shares).astype(np.float64)
        steps = MeasuredSteps(present, present / speeds, errors / speeds)
        if self._former is not None:
            self._estimate_fixed_part(steps, self._former)
            self._former = None
        shares = self._choose(steps)
        if np.array_equal(self._sizes(shares), present):
            are_equal = present.max() - present.min() <= self._balance.multiple_of
            limit = EQUAL_SECONDS if are_equal and not self._gained else SECONDS
            if self._interval > (most := int(limit / steps.seconds.max())):
                self._interval = max(self._shortest, min(interval, most))
            return
        self._former = steps
        self._before, self._shares = self._shares, shares
        epoch = epochs.max()
        self._after = Position(int(epoch), int(consumed[epochs == epoch].max()))
        self._interval, self._gained = self._shortest, False

    def _estimate_fixed_part(self, steps: MeasuredSteps, former: MeasuredSteps) -> None:
        """Estimate the fixed cost from a change of batch sizes, ignoring changes that drift would
        mask.
        """
        # Without a logarithm, whose last bit may differ between the processors of the ranks.
        change = float(
            np.maximum(steps.samples / former.samples, former.samples / steps.samples).max()
        )
        if change * change >= self._change:
            self._change = max(self._change, change)
            self._fixed, self._confirmed = steps.fixed_parts(former)

    def _choose(self, steps: MeasuredSteps) -> Shares:
        """Return the next batch sizes: equal ones, unless unequal ones save enough time."""
        balance = self._balance
        samples = self._division.per_step
        fixed = self._fixed
        best = balance.divide(samples, (steps.samples + fixed) / steps.seconds, fixed)
        equal = balance.equal(samples, self._division.size)
        # Without this, ranks stay with the shares that a short disturbance has given them.
        if steps.longest(best, fixed) > (1 - GAIN) * steps.longest(self._sizes(equal), fixed):
            self._gained = False
            return equal
        present = self._sizes(self._shares)
        gain = 1 - steps.longest(best, fixed, 1) / steps.longest(present, fixed, -1)
        gained, self._gained = self._gained, gain > SMALL_GAIN
        enough = LARGE_GAIN if np.array_equal(present, self._sizes(equal)) else FURTHER_GAIN
        if gain < enough and not (gained and self._gained):
            return self._shares
        # With a fixed part that is too large the shares would go too far.
        confirmed = self._confirmed
        return balance.divide(samples, (steps.samples + confirmed) / steps.seconds, confirmed)

    def _sizes(self, shares: Shares) -> NDArray[np.int64]:
        """Return the samples of each rank in a full step."""
        return replace(self._division, shares=shares).sizes()

    def _warn_of_unknown_speeds(self) -> None:
        if self._division.rank == 0 and not self._has_warned:
            log.warning(
                "balance=%s: batch sizes stay equal because no steps could be timed. Timing "
                "needs hvd.DistributedOptimizer to reduce gradients in every step, and several "
                "steps per epoch",
                self._balance,
            )
        self._has_warned = True


def _median(speeds: Sequence[float]) -> tuple[float, float]:
    """Return the median of some speeds, and its uncertainty; 0 for none."""
    if not speeds:
        return 0.0, 0.0
    low, middle, high = np.percentile(speeds, [25, 50, 75]).tolist()
    return middle, (high - low) / len(speeds) ** 0.5


def _exchange(row: SpeedRow) -> NDArray[np.float64]:
    """All-gather the ranks' rows into a table."""
    from hpc_dl.world import CallSignature, current

    group, numbers = current().group, np.array(row, np.float64)
    call = CallSignature("balance", "speed", numbers.shape, numbers.dtype.name)
    table: NDArray[np.float64] = group.run(call, lambda: group.comm.allgather_into_array(numbers))
    return table


def check_world(balance: Balance, division: Division) -> None:
    """Check that a sampler shards over exactly the job's ranks, which exchange their speeds.

    Raises:
        OptionError: The ranks differ or may change, or the limits of ``balance`` cannot be met.
    """
    from hpc_dl.comm.protocol import FaultTolerant
    from hpc_dl.world import current, is_initialized

    balance.check(division.per_step, division.size)
    comm = current().comm if is_initialized() else None
    if comm is None or (comm.rank, comm.size) != (division.rank, division.size):
        found = (
            "init() has not been called"
            if comm is None
            else f"this is rank {comm.rank} of {comm.size}"
        )
        raise OptionError(
            f"balance={balance} needs a sampler over all ranks of the job, but it was created for "
            f"rank {division.rank} of {division.size}, and {found}. Call hvd.init() first, and "
            "pass hvd.rank() and hvd.size()"
        )
    if current().group.is_elastic:
        raise OptionError(
            f"balance={balance} is not supported in an elastic job, because it needs a fixed set "
            "of ranks. Omit it, or start the job without --elastic and let it resume from "
            "checkpoints"
        )
    if isinstance(comm, FaultTolerant) and comm.view().servers:
        raise OptionError(
            f"balance={balance} is not supported in a job with separate servers, where workers "
            "may fail, because it needs a fixed set of ranks. Omit it, or start the job without "
            "--servers"
        )
