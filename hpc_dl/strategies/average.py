"""Sample-weighted averaging of flat arrays, in rounds in which every rank takes part.

A rank that has run out of batches takes part with weight 0 until all have. All ranks learn that in
the same round.
"""

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.elastic.communicator import members_of
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.compress.policy import map_default_warmups
from hpc_dl.compress.scheme import DefaultWarmup
from hpc_dl.core.arrays import BucketLayout, Parameter
from hpc_dl.errors import OptionError
from hpc_dl.strategies import flat
from hpc_dl.strategies.base import Setting
from hpc_dl.strategies.flat import Flat
from hpc_dl.sync import Traffic
from hpc_dl.sync.rank_state import rename_by_position
from hpc_dl.sync.reducer_cache import BucketView, ReducerCache
from hpc_dl.world import CallSignature, Group


class AverageResult(NamedTuple):
    """The result of an averaging round."""

    values: Flat
    """The weighted average; zeros if the total weight was 0."""
    has_weight: bool
    """Whether the total weight was positive."""
    all_left: bool
    """Whether all ranks have finished training."""
    touched: Array
    """For each parameter, whether any rank had a gradient for it."""


class RoundResult(NamedTuple):
    """The result of ``WeightedAverage.run``."""

    values: list[Flat]
    """The average of each parameter, which the next round overwrites; empty without weight."""
    steps: int
    """The largest number of steps that a rank has contributed."""
    all_left: bool
    """Whether all ranks have finished training."""


class WeightedAverage:
    """Repeatedly averages one flat array over the ranks, with optional compression.

    The ranks first exchange their sample weights, and then all-reduce values that are already
    weighted. A compression residual therefore keeps its original weight in later rounds, even if
    ranks have finished in the meantime.

    The values stay on the device of the model's flat arrays. The sample weights are exchanged on
    the host, so a round does not wait for an accelerator.
    """

    def __init__(self, setting: Setting, order: Sequence[int] | None = None, every: int = 1):
        """Create the average. Collective: every rank must call it.

        Args:
            order: The indices of the parameters in sending order. Defaults to the model's order.
                With ``run``, it may be a subset.
            every: The number of steps per round.
        """
        model = setting.model
        group = setting.group
        self._group = group
        self.comm = group.comm
        self._segments = model.unit.segments
        check_policy(setting.policy)
        # A reducer counts rounds, of which a hundred may be the whole run.
        policy = map_default_warmups(setting.policy, lambda n: DefaultWarmup(math.ceil(n / every)))
        self._reducers = ReducerCache(group, setting.label, Op.AVERAGE, policy=policy)
        self._dtype, self._device = np.dtype(model.dtype), flat.device_of(model)
        self._has_residuals = not setting.policy.is_dense_or_cast
        self._order = range(len(self._segments)) if order is None else order
        sent = [self._segments[number] for number in self._order]
        self._parameters = tuple(Parameter(s.name, s.shape, self._dtype) for s in sent)
        self._places: dict[int, BucketView] = {}
        self._buckets: Any = None
        # The state of the current round:
        self._has_weight, self._all_left, self._touched = False, False, np.zeros(0, bool)
        self._weights, self._members = np.zeros(0), tuple[int, ...]()
        """The sample weight and the member number of each rank."""
        self._share, self._flags = self._dtype.type(0), np.zeros((0, 0))
        """The scale factor of this rank's values, and the extra numbers of each rank."""
        self._wait_seconds = self._began = 0.0
        """The time spent waiting for the sample weights, and the start of the round."""

    def __call__(self, values: Flat, weight: float, leaving: bool = False) -> AverageResult:
        """Return the average over all ranks. Collective: every rank must call it.

        Args:
            values: A flat array, laid out like ``Model.weights``.
            weight: This rank's sample weight.
            leaving: Whether this rank has finished training.
        """
        self.start(values, weight, leaving)
        return self.result()

    def run(self, values: Iterable[Flat], weight: float, steps: int, leaving: bool) -> RoundResult:
        """Average the parameters of ``order`` in their buckets. Every rank must call it.

        Unlike ``result``, this allocates no flat array and does not report to the step monitor, so
        it may run on the communication thread.

        Args:
            values: A flat array for each parameter.
            steps: The number of steps behind the values.
        """
        began = time.perf_counter()
        self.exchange_weights(weight, leaving, None, (steps,))
        self._wait_seconds += time.perf_counter() - began
        averages = []
        if self._has_weight:
            self.send(self._order, values)
            self._buckets.reducer.finish()
            averages = [self._places[number].view for number in self._order]
            if (correction := self._correction()) != 1:
                for average in averages:
                    average *= correction
        return RoundResult(averages, int(self._flags.max()), self._all_left)

    def start(
        self,
        values: Flat,
        weight: float,
        leaving: bool = False,
        touched: Array | None = None,
        flags: Sequence[bool] = (),
    ) -> None:
        """Start a round; call ``result`` before the next one.

        Args:
            touched: Which parameters have a gradient on this rank. Defaults to all.
            flags: Extra booleans that are all-gathered with the sample weights.
        """
        self._began = time.perf_counter()
        self.exchange_weights(weight, leaving, touched, flags)
        self._wait_seconds += time.perf_counter() - self._began
        if self._has_weight:  # A round with no weight would drop the residuals it sends.
            self.send(self._order, [self._segments[n].of(values) for n in self._order])

    def exchange_weights(
        self, weight: float, leaving: bool, touched: Array | None, flags: Sequence[int]
    ) -> None:
        """Exchange the sample weights, which is the first phase of ``start``."""
        call = CallSignature("average", self._reducers.label)
        rows = self._exchange(call, [weight, leaving, *flags], touched)
        total, left = rows[:, :2].sum(axis=0).tolist()
        self._weights, self._flags = rows[:, 0], rows[:, 2:]
        self._has_weight, self._all_left = total > 0, left == len(rows)
        if self._has_weight:
            self._share = self._dtype.type(weight * len(rows) / total)
            self._buckets = self._reducers.find(
                self._parameters,
                device=self._device,
                make_buffers=None if self._device is None else self._make_buffers,
            )
            self._places = dict(zip(self._order, self._buckets.places, strict=True))

    def weights_differ(self) -> bool:
        """Return whether the ranks that have samples gave different weights in this round."""
        weights = self._weights[self._weights > 0]
        return bool(weights.size and weights.min() != weights.max())

    def _make_buffers(self, layout: BucketLayout) -> list[Flat]:
        return [flat.zeros(bucket.size, bucket.dtype, self._device) for bucket in layout.buckets]

    def _exchange(self, call: CallSignature, own: Sequence[float], touched: Array | None) -> Array:
        """All-gather some numbers, and record which parameters have a gradient on any rank."""
        bits = np.packbits(np.ones(len(self._segments), bool) if touched is None else touched)
        comm, row = self.comm, np.array([*own, *bits], np.float64)
        rows, self._members = self._group.run(
            call, lambda: (comm.allgather_into_array(row), members_of(comm))
        )
        bits = np.bitwise_or.reduce(rows[:, len(own) :].astype(np.uint8), axis=0)
        self._touched = np.unpackbits(bits, count=len(self._segments)).astype(bool)
        numbers: Array = rows[:, : len(own)]
        return numbers

    def send(self, numbers: Sequence[int], values: Iterable[Flat | None]) -> None:
        """Send some parameters, which is the second phase of ``start``. None counts as zeros."""
        for number, own in zip(numbers, values, strict=True):
            place = self._places[number]
            if own is None or not self._share:  # A mean over no samples may be NaN.
                place.view[:] = 0
            else:
                flat.multiply(own, self._share, out=place.view)
            self._buckets.reducer.ready(place.bucket)

    def result(self, overlaps: bool = False) -> AverageResult:
        """Wait for the end of the round.

        Args:
            overlaps: Whether this rank has computed since ``start``.
        """
        size = max((segment.stop for segment in self._segments), default=0)
        values = flat.zeros(size, self._dtype, self._device)
        if self._has_weight:
            self._reducers.finish(self._buckets.reducer, None if overlaps else self._began)
            for number, segment in enumerate(self._segments):
                values[segment.offset : segment.stop] = self._places[number].view
            if (correction := self._correction()) != 1:
                values *= correction
        touched = self._touched.copy()
        if self._has_residuals:  # A residual may be sent for a parameter that no rank has touched.
            others = np.flatnonzero(~touched)
            touched[others] = flat.any_nonzero([self._segments[n].of(values) for n in others])
        return AverageResult(values, self._has_weight, self._all_left, touched)

    def _correction(self) -> float:
        """Return the factor that compensates for ranks that failed after the weights were sent."""
        comm = self._group.elastic
        if comm is None or comm.contributors == self._members:
            return 1.0
        left = [m in comm.contributors for m in self._members]
        weight = float(self._weights[left].sum())
        return float(self._weights.sum() / weight * sum(left) / len(left)) if weight else 1.0

    def traffic(self) -> Traffic:
        """Return the rounds, the bytes sent and the seconds spent waiting so far."""
        traffic = self._reducers.compression.traffic()
        return traffic._replace(wait_seconds=traffic.wait_seconds + self._wait_seconds)

    def state(self) -> dict[str, Any]:
        """Return the compression residuals. Pass a state on a device to ``flat.to_host``."""
        compression = self._reducers.compression
        residuals = compression.state_dict() if self._device is None else compression.snapshot()
        return {"names": self._names(), "owed": residuals}

    def load(self, saved: Mapping[str, Any]) -> None:
        """Load a state that ``state`` returned; the parameters may have been renamed."""
        residuals = rename_by_position(saved["owed"], saved["names"], self._names())
        self._reducers.compression.load_state_dict(residuals)

    def drop_residuals(self) -> None:
        """Discard what compression has not sent yet."""
        self._reducers.compression.load_state_dict({})

    def _names(self) -> list[str]:
        return [str(segment.name) for segment in self._segments]  # no subclass, for checkpoints


def mean_of_ranks(group: Group, label: str, values: Array, weight: float) -> Array | None:
    """Sum an array over the surviving ranks, and divide it by the sum of their weights.

    Collective: every rank must call it. The result is None if the total weight is 0.
    """
    comm = group.comm
    total = np.append(values, values.dtype.type(weight))
    group.run(CallSignature("average", label), lambda: comm.allreduce(total, Op.SUM), [total])
    return total[:-1] / total[-1] if total[-1] else None


def check_policy(policy: Policy) -> None:
    """Reject compression that needs a gradient in every step."""
    if policy.auto is not None or policy.takes_momentum:
        raise OptionError(
            "compression='auto' and compression with momentum need gradients that are "
            "all-reduced in every step, as with strategy='allreduce'. Choose another "
            "compression, such as 'int8' or 'topk'"
        )
