"""Device-resident exchanges: a step only enqueues kernels and collectives in the current stream.

The host never learns whether a step was finite. Every rank runs the same kernels either way, and
``torch.where`` keeps or discards the new state. That state is overwritten in place, so no memory
that another stream allocated is freed while the step runs.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.compress import Array, Round, Segment, Step
from hpc_dl.compress.device import kernels_of
from hpc_dl.compress.device.powersgd import DevicePowerSgd
from hpc_dl.compress.numerics import INFINITE_FROM
from hpc_dl.compress.powersgd import PowerSgd
from hpc_dl.sync.exchange.base import Exchange, StepState
from hpc_dl.sync.exchange.device_memory import ResidentMemory
from hpc_dl.sync.traffic import allreduce_bytes

#: Up to this many ranks, their contributions are added one by one, which gives the bits that the
#: host gives. Beyond it the kernel launches would cost too much, and one reduction adds them all.
ORDERED_RANKS = 8

Tensors = dict[str, torch.Tensor]


def all_finite(x: torch.Tensor) -> torch.Tensor:
    """Return ``numerics.is_finite(x)`` as a boolean on the device."""
    if not x.numel():
        return x.new_ones((), dtype=torch.bool)
    finite: torch.Tensor = torch.linalg.vector_norm(x, torch.inf) < float(INFINITE_FROM)
    return finite


class ResidentExchange(Exchange):
    """Base class of the exchanges that keep gradients, payloads and state on the device."""

    is_resident = True
    comm: BaseCommunicator
    memory: ResidentMemory
    _server: Any = None

    def __init__(self, *args: Any):
        super().__init__(*args)
        self.device = self.memory.device
        self.statistics: torch.Tensor | None = None
        """In place of ``health``: its fields, and 1 if the result was not finite, as float64."""
        self._tensors: Tensors = {}
        """The compressor's state."""

    def _run(self, bucket: Any, number: int, measure: bool, wire: np.dtype[Any] | None) -> int:
        finite, warming = all_finite(bucket), number < self.scheme.warmup
        self.statistics = None
        new = self._copy_state()
        self._prepare(bucket, new, warming)
        if warming or wire is not None:
            # Values that are too large may have a finite average.
            bucket.masked_fill_(~finite, torch.nan)
            new = self._with_residuals(new) if self._has_residual else new
            sent = self._send_dense(bucket, new, None if warming else wire)
            counts = all_finite(bucket)
        else:
            # It is never reset, as the step that flushes the residuals may be discarded.
            self._has_residual = True
            new = self._with_residuals(new)
            sent, counts = self._compress(bucket, new, number, finite, measure)
        bucket.masked_fill_(~counts, torch.nan)
        _zero_at(bucket, self._gap_places)
        self._commit_if(counts, new)
        if self.shared is not None:
            beta = np.float32(self.scheme.shared_momentum)
            shared = self.shared * beta + bucket * (1 - beta) if warming else bucket
            torch.where(counts, shared, self.shared, out=self.shared)
        if self.factor != 1:
            bucket *= self.factor
        return sent

    def _compress(
        self, bucket: Any, new: StepState, number: int, finite: torch.Tensor, measure: bool
    ) -> tuple[int, torch.Tensor]:
        step = Step(number, self.comm.rank, self.comm.size, self.seed)
        residual: Any = new.residual
        if measure:
            gradient = torch.dot(bucket, bucket)
            corrected: Any = self._corrected(bucket, residual)
        sent, counts = self._average(bucket, new, step, finite)
        if residual is not None:
            _zero_at(residual, self._gap_places)
        if measure:
            decoded = self._decoded(corrected, step) if residual is None else corrected - residual
            _zero_at(decoded, self._gap_places)
            pairs = [(corrected, corrected), (corrected, decoded), (decoded, decoded)]
            rest = gradient.new_zeros(()) if residual is None else torch.dot(residual, residual)
            sums = torch.stack([gradient, *(torch.dot(a, b) for a, b in pairs), rest])
            flags = torch.stack([~finite, ~counts])
            self.statistics = torch.cat([sums.masked_fill_(~finite, 0).double(), flags.double()])
        return sent, counts

    @abstractmethod
    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        """See ``Exchange._average``; ``finite`` and the returned flag are on the device."""

    @abstractmethod
    def _decoded(self, x: Any, step: Step) -> Any:
        """See ``Exchange._decoded``."""

    def sum_later(self, rows: Sequence[Any], tail: Sequence[float]) -> Callable[[], Array]:
        """Start to sum ``statistics`` over buckets and ranks. Collective.

        Args:
            rows: The ``statistics`` of this rank's buckets.
            tail: Further numbers to sum over the ranks.

        Returns:
            A function that returns the sums, and waits for them if necessary.
        """
        with self.memory.in_stream():
            parts = [torch.stack(list(rows)).sum(0), *(rows[0].new_full((1,), x) for x in tail)]
            total: Any = torch.cat(parts)
            self.comm.allreduce(total, Op.SUM)
            return self.memory.read_later(total)

    # --- state ----------------------------------------------------------------------

    def _copy_state(self) -> StepState:
        momentum = None if self.momentum is None else self.memory.copy(self.momentum)
        compressor: Any = {key: value.clone() for key, value in self._tensors.items()}
        return StepState(None, None, momentum, compressor)

    def _commit(self, new: StepState) -> None:
        self._commit_if(torch.ones((), dtype=torch.bool, device=self.device), new)

    def _commit_if(self, flag: torch.Tensor, new: StepState) -> None:
        values = {"residual": new.residual, "server": new.server_residual, "momentum": new.momentum}
        present = {key: value for key, value in values.items() if value is not None}
        self._store_if(flag, present | new.compressor)

    def _residuals(self) -> dict[str, Any]:
        both = {"residual": self.residual, "server": self._server}
        return {key: value for key, value in both.items() if value is not None}

    def _plain_state(self) -> Tensors:
        both = {"momentum": self.momentum, "shared": self.shared}
        return {key: value for key, value in both.items() if value is not None} | self._tensors

    def _store_if(self, flag: torch.Tensor, values: Mapping[str, Any]) -> None:
        residuals, plain = self._residuals(), self._plain_state()
        for key, value in values.items():
            if key in residuals:
                residuals[key].store_if(flag, value)
            else:
                torch.where(flag, value, plain[key], out=plain[key])

    def clone_state(self) -> Tensors:
        """Return clones of the state, on the device."""
        with self.memory.in_stream():
            residuals = {key: value.load() for key, value in self._residuals().items()}
            return residuals | {key: value.clone() for key, value in self._plain_state().items()}

    def arrays_of(self, clones: Tensors) -> dict[str, Array]:
        """Copy the result of ``clone_state`` to the host, in the format of ``arrays``."""
        with self.memory.in_stream():
            return {key: self.memory.to_host(value) for key, value in clones.items()}

    def _arrays(self) -> dict[str, Array]:
        return self.arrays_of(self.clone_state())

    def restore_state(self, clones: Tensors, flags: Mapping[Segment, Any] | None = None) -> None:
        """Restore what ``clone_state`` returned.

        Args:
            flags: Restore only these parameters, each if its flag is true. A flag is ``True`` or a
                boolean on the device.
        """
        with self.memory.in_stream():
            for clone in clones.values():
                self.memory.keep_alive(clone)
            values = clones if flags is None else self.clone_state()
            for segment, flag in (flags or {}).items():
                for key, value in values.items():
                    place = self._place_of(key, segment)
                    part = value[place]
                    if flag is True:
                        part.copy_(clones[key][place])
                    else:
                        torch.where(flag, clones[key][place], part, out=part)
            self._store_if(torch.ones((), dtype=torch.bool, device=self.device), values)

    def _place_of(self, key: str, segment: Segment) -> slice:
        """Return a parameter's part of an entry of ``clone_state``."""
        return slice(segment.offset, segment.stop)


class ResidentRoundsExchange(ResidentExchange):
    """All-reduces the buffers that a compressor yields. NaN reaches all ranks inside them."""

    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        residual: Any = new.residual
        x = bucket.clone() if residual is None else residual.add_(bucket)
        x.masked_fill_(~finite, torch.nan)
        sent = 0
        for wanted in self._rounds(x, bucket, residual, new.compressor, step):
            self.comm.allreduce(wanted.buffer, Op(wanted.op))
            sent += allreduce_bytes(wanted.buffer.nbytes, self.comm.size)
        return sent, all_finite(bucket)

    def _decoded(self, x: Any, step: Step) -> Any:
        out = torch.empty_like(x)
        state = {key: value.clone() for key, value in self._tensors.items()}
        for _ in self._rounds(x, out, None, state, step._replace(size=1)):
            pass
        return out

    def _rounds(self, x: Any, out: Any, residual: Any, state: Any, step: Step) -> Iterator[Round]:
        rounds: Iterator[Round] = kernels_of(self.scheme.compressor)(
            x, out, residual, state, self.unit, step
        )
        return rounds


class ResidentLowRankExchange(ResidentRoundsExchange):
    """PowerSGD, whose Q stays on the device and is saved in the format of the host."""

    def __init__(self, *args: Any):
        super().__init__(*args)
        compressor = cast(PowerSgd, self.scheme.compressor)
        with self.memory.in_stream():
            self._kernels = DevicePowerSgd(compressor, self.unit, self.device)
            if self.state:
                self._tensors["q"] = self._kernels.q_of(self.state)

    def _rounds(self, x: Any, out: Any, residual: Any, state: Any, step: Step) -> Iterator[Round]:
        return self._kernels.rounds(x, out, residual, state.get("q"), step)

    def _place_of(self, key: str, segment: Segment) -> slice:
        return self._kernels.place_of(segment) if key == "q" else super()._place_of(key, segment)

    def arrays_of(self, clones: Tensors) -> dict[str, Array]:
        """Split Q by parameter."""
        arrays = super().arrays_of(clones)
        state = self._kernels.state_of(arrays.pop("q")) if "q" in arrays else {}
        return {f"state.{key}": value for key, value in state.items()} | arrays

    def _load(self, saved: dict[str, Array]) -> None:
        if self._tensors:  # ``saved`` may lack some matrices.
            self.state = self._kernels.state_of(self.memory.to_host(self._tensors["q"]))
        super()._load(saved)
        if self._tensors:
            self._tensors["q"].copy_(self._kernels.q_of(self.state))


def _zero_at(x: torch.Tensor, indices: torch.Tensor) -> None:
    # ``x[indices] = 0`` would copy the zero from pageable memory, which synchronizes.
    if len(indices):
        x.index_fill_(0, indices, 0)
