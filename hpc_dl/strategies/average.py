"""Average flat arrays over the ranks, weighted by samples, in rounds that all ranks take part in.

A rank that is out of batches takes part with the weight 0 until all ranks are: they learn that in
the same round.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.elastic.communicator import members_of
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import BucketLayout, Parameter
from hpc_dl.errors import OptionError
from hpc_dl.strategies import flat
from hpc_dl.strategies.base import Setting
from hpc_dl.strategies.flat import Flat
from hpc_dl.sync import Traffic
from hpc_dl.sync.bucket_compression import rename_by_position
from hpc_dl.sync.reducer_cache import BucketView, ReducerCache
from hpc_dl.world import CallSignature, Group


class AverageResult(NamedTuple):
    """The result of a round."""

    values: Flat
    """The weighted average; zeros where no rank had a weight."""
    has_weight: bool
    """Whether any rank had one."""
    all_left: bool
    """Whether no rank trains any more."""
    touched: Array
    """Of each parameter whether any rank had a gradient for it."""


class WeightedAverage:
    """Averages one flat array again and again, compressed if the user wants it.

    The ranks exchange their weights first, and then all-reduce values that are weighted already.
    So a residual of compression later counts as much as it would have now, also if ranks have left
    since.

    The values stay where the model has its flat arrays. The weights are known on the host and are
    exchanged there, so a round does not wait for an accelerator.
    """

    def __init__(self, setting: Setting, order: Sequence[int] | None = None):
        """Begin; all ranks call this alike.

        Args:
            order: the numbers of the parameters as they are sent; by default as they lie.
        """
        model, group = setting.model, setting.group
        self._group, self.comm, self._segments = group, group.comm, model.unit.segments
        _check_policy(setting.policy)
        self._reducers = ReducerCache(group, setting.label, Op.AVERAGE, policy=setting.policy)
        self._dtype, self._device = np.dtype(model.dtype), flat.device_of(model)
        self._has_residuals = setting.policy.cast is None
        self._order = range(len(self._segments)) if order is None else order
        sent = [self._segments[number] for number in self._order]
        self._parameters = tuple(Parameter(s.name, s.shape, self._dtype) for s in sent)
        self._places: dict[int, BucketView] = {}
        self._buckets: Any = None
        # Of the round that has started:
        self._has_weight, self._all_left, self._touched = False, False, np.zeros(0, bool)
        self._weights, self._members = np.zeros(0), tuple[int, ...]()
        """Those of all ranks, and which members of the job they are."""
        self._share, self._flags = self._dtype.type(0), np.zeros((0, 0), bool)
        """The factor on this rank's values; and what else each rank has told."""
        self._wait_seconds = self._began = 0.0
        """Waited for the weights of the other ranks."""

    def __call__(self, values: Flat, weight: float, leaving: bool = False) -> AverageResult:
        """Return the average over all ranks, which call this alike.

        Args:
            values: flat, as ``Model.weights``.
            weight: of this rank.
            leaving: this rank trains no more.
        """
        self.start(values, weight, leaving)
        return self.result()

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
            touched: of each parameter whether this rank has a gradient for it; None: of all.
            flags: what else all ranks are to know.
        """
        self._began = time.perf_counter()
        self.exchange_weights(weight, leaving, touched, flags)
        self._wait_seconds += time.perf_counter() - self._began
        if self._has_weight:  # A round without weights would drop the residuals that it sends.
            self.send(self._order, [self._segments[n].of(values) for n in self._order])

    def exchange_weights(
        self, weight: float, leaving: bool, touched: Array | None, flags: Sequence[bool]
    ) -> None:
        """Make the first part of ``start``."""
        call = CallSignature("average", self._reducers.label)
        rows = self._exchange(call, [weight, leaving, *flags], touched)
        total, left = rows[:, :2].sum(axis=0).tolist()
        self._weights, self._flags = rows[:, 0], rows[:, 2:].astype(bool)
        self._has_weight, self._all_left = total > 0, left == len(rows)
        if self._has_weight:
            self._share = self._dtype.type(weight * len(rows) / total)
            self._buckets = self._reducers.find(
                self._parameters,
                device=self._device,
                make_buffers=None if self._device is None else self._make_buffers,
            )
            self._places = dict(zip(self._order, self._buckets.places, strict=True))

    def _make_buffers(self, layout: BucketLayout) -> list[Flat]:
        return [flat.zeros(bucket.size, bucket.dtype, self._device) for bucket in layout.buckets]

    def _exchange(self, call: CallSignature, own: Sequence[float], touched: Array | None) -> Array:
        """Return the numbers of all ranks, and learn which gradients any has."""
        bits = np.packbits(np.ones(len(self._segments), bool) if touched is None else touched)
        comm, row = self.comm, np.array([*own, *bits], np.float64)
        rows, self._members = self._group.run(
            call, lambda: (comm.allgather_into_array(row), members_of(comm))
        )
        bits = np.bitwise_or.reduce(rows[:, len(own) :].astype(np.uint8), axis=0)
        self._touched = np.unpackbits(bits, count=len(self._segments)).astype(bool)
        numbers: Array = rows[:, : len(own)]
        return numbers

    def send(self, numbers: Sequence[int], values: Sequence[Flat | None]) -> None:
        """Make the second part of ``start`` for some parameters; None counts as zeros."""
        for number, own in zip(numbers, values, strict=True):
            place = self._places[number]
            if own is None:
                place.view[:] = 0
            else:
                flat.multiply(own, self._share, out=place.view)
            self._buckets.reducer.ready(place.bucket)

    def result(self, overlaps: bool = False) -> AverageResult:
        """Wait for the end of the round.

        Args:
            overlaps: this rank has computed since ``start``.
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
        """Return a factor for the weights of ranks that were lost after the exchange of weights."""
        comm = self._group.elastic
        if comm is None or comm.contributors == self._members:
            return 1.0
        left = [m in comm.contributors for m in self._members]
        weight = float(self._weights[left].sum())
        return float(self._weights.sum() / weight * sum(left) / len(left)) if weight else 1.0

    def traffic(self) -> Traffic:
        """Return rounds, bytes sent and seconds waited so far."""
        traffic = self._reducers.compression.traffic()
        return traffic._replace(wait_seconds=traffic.wait_seconds + self._wait_seconds)

    def state(self) -> dict[str, Any]:
        """Return the residuals of compression; on a device, for ``flat.to_host`` to read."""
        compression = self._reducers.compression
        residuals = compression.state_dict() if self._device is None else compression.snapshot()
        return {"names": self._names(), "owed": residuals}

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore what ``state`` returned, perhaps under other names of the parameters."""
        residuals = rename_by_position(saved["owed"], saved["names"], self._names())
        self._reducers.compression.load_state_dict(residuals)

    def _names(self) -> list[str]:
        return [segment.name for segment in self._segments]


def mean_of_ranks(group: Group, label: str, values: Array, weight: float) -> Array | None:
    """Return the sum of an array over the present ranks, divided by that of their weights.

    All ranks call this. None: no rank has a weight.
    """
    comm = group.comm
    total = np.append(values, values.dtype.type(weight))
    group.run(CallSignature("average", label), lambda: comm.allreduce(total, Op.SUM), [total])
    return total[:-1] / total[-1] if total[-1] else None


def _check_policy(policy: Policy) -> None:
    """Refuse compression that needs a gradient in every step."""
    if policy.auto is not None or policy.takes_momentum:
        raise OptionError(
            "compression='auto', and compression that takes momentum, go with gradients that are "
            "all-reduced in each step: with strategy='allreduce'. Name another compression, such "
            "as 'int8' or 'topk'"
        )
