"""Gradient sharding for Keras on an accelerator: reduce each chunk, keep only this rank's rows.

Keras variables are assigned to ranks unsplit or by rows, so the ranks' shards in one chunk can be
very uneven. A reduce-scatter would pad them all to the largest; an all-reduce needs no padding.
"""

import operator
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from hpc_dl.comm import Op, Work
from hpc_dl.comm.streams import submit_on_device
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import Parameter, torch_view
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import ChunkedReduction, Chunks
from hpc_dl.sync.ordered_calls import OrderedCalls
from hpc_dl.sync.step_monitor import end_step
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.sync.zero.partition import shard_of
from hpc_dl.sync.zero.reduce_scatter import IN_FLIGHT, OwnRows
from hpc_dl.world import CallSignature, Group


class DeviceRows:
    """The settings and traffic counters of one optimizer's sharded reduction on a device."""

    def __init__(self, group: Group, label: str, op: Op, scale: float, casts: Policy):
        self.group = group
        self.op = op
        self.scale = scale
        self.casts = casts
        self.call = CallSignature("gather", f"{label}.rows", op=op.value)
        self.traffic = Traffic(0, 0, 0.0)


class _Pending(NamedTuple):
    """An all-reduce of some gradients that is in flight."""

    call: int
    """Its index among the calls of the step."""
    flat: torch.Tensor
    numbers: list[int]


class DeviceRowStep(ChunkedReduction):
    """Reduces the chunks of one step on the device; the results are this rank's rows."""

    def __init__(
        self,
        reduction: DeviceRows,
        parameters: Sequence[Parameter],
        chunks: Chunks,
        rows: Sequence[OwnRows],
        device: torch.device,
    ):
        super().__init__(parameters, chunks)
        self._reduction = reduction
        self._rows = rows
        self._device = device
        self._sent = [reduction.casts.wire_format(*p).dtype for p in parameters]
        self._pending = deque[_Pending]()
        self._results: dict[int, torch.Tensor] = {}
        self._agreed = False
        self._calls = OrderedCalls()

    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        given = dict(zip(numbers, gradients, strict=True))
        for dtype in dict.fromkeys(self._sent[n] for n in numbers):
            members = [n for n in numbers if self._sent[n] == dtype]
            like = torch_view(np.empty(0, dtype))
            flat = torch.cat(
                [
                    like.new_zeros(self.parameters[n].size, device=self._device)
                    if given[n] is None
                    else given[n].reshape(-1).to(like.dtype)
                    for n in members
                ]
            )
            self._pending.append(_Pending(len(self._calls), flat, members))
            self._calls.submit(self._start, partial(self._reduce, [flat]))
        while len(self._pending) > IN_FLIGHT:
            self._keep_own_rows()

    def _start(self, call: Callable[[], object]) -> Work:
        return submit_on_device(self._reduction.group.comm, call, self._device)

    def _reduce(self, holder: list[torch.Tensor]) -> None:
        # The queue keeps its calls until the step ends, and must not keep the chunk with them.
        flat, reduction, group = holder.pop(), self._reduction, self._reduction.group
        if not (self._agreed and group.skip_agreement(reduction.call.name)):
            group.agree(reduction.call._replace(shape=(len(flat),), dtype=str(flat.dtype)))
            self._agreed = True
        group.comm.allreduce(flat, reduction.op, reduction.scale)  # type: ignore[arg-type]

    def _keep_own_rows(self) -> None:
        """Take this rank's rows from the oldest chunk, and free the chunk."""
        call, flat, numbers = self._pending.popleft()
        self._calls.wait_for(call)
        rank = self._reduction.group.comm.rank
        for n, values in zip(
            numbers, flat.split([self.parameters[n].size for n in numbers]), strict=True
        ):
            whole = values.view(self.parameters[n].shape)
            self._results[n] = take_rows(whole, self._rows[n], rank).clone()

    def _finish(self) -> list[Any]:
        reduction, begin = self._reduction, time.perf_counter()
        while self._pending:
            self._keep_own_rows()
        self._calls.wait()
        size = reduction.group.comm.size
        sent = sum(p.size * t.itemsize for p, t in zip(self.parameters, self._sent, strict=True))
        dense = allreduce_bytes(sum(p.nbytes for p in self.parameters), size)
        step = Traffic(1, allreduce_bytes(sent, size), time.perf_counter() - begin, dense)
        reduction.traffic = Traffic(*map(operator.add, reduction.traffic, step))
        end_step(reduction.group, begin, self._device)
        return [self._results.pop(n) for n in range(len(self.parameters))]


def take_rows(whole: torch.Tensor, own: OwnRows, rank: int) -> torch.Tensor:
    """Return the rows of a reduced gradient that a rank updates."""
    if not own.rows:
        return whole
    mine = shard_of(own.rows, rank)
    first, stop = (0, 0) if mine is None else mine[1:]
    return (whole if whole.ndim else whole.reshape(1))[first:stop].reshape(own.shape)
