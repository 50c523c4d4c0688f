"""Parameters in flat buffers, in which each rank updates some rows and receives the others."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from hpc_dl.comm import Communicator, Work
from hpc_dl.comm.sharded_buffers import (
    AllReduceShards,
    Buffer,
    GatheredBuffers,
    PrivateHostBuffers,
    host_shards,
)
from hpc_dl.comm.streams import keep_alive
from hpc_dl.core.arrays import host_view, is_host_device, torch_view
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import HpcDlError
from hpc_dl.sync.zero.partition import (
    RowShard,
    Senders,
    SentRanges,
    by_buffer,
    lay_out,
    ranges_by_rank,
)
from hpc_dl.torch.sync.buckets import as_tensor
from hpc_dl.torch.zero.agreement import StepAgreement, step_call
from hpc_dl.torch.zero.device_layout import ChunkLayout, DeviceGather
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep, as_elastic


def shards_for(comm: Communicator, device: torch.device) -> GatheredBuffers:
    """Return the collectives for buffers on a device; all ranks call this."""
    if as_elastic(comm) is not None:
        return PrivateHostBuffers(comm) if is_host_device(device) else PrivateBuffers(comm, device)
    if is_host_device(device):
        return host_shards(comm)
    return AllReduceShards(comm, lambda n: torch.zeros(n, dtype=torch.uint8, device=device))


class PrivateBuffers(PrivateHostBuffers):
    """The all-gather of an elastic job for buffers on an accelerator."""

    def __init__(self, comm: Communicator, device: torch.device):
        super().__init__(comm)
        self._device = device

    def allocate(self, nbytes: int) -> Buffer:
        """Return a zeroed byte buffer on the device."""
        own = torch.zeros(nbytes, dtype=torch.uint8, device=self._device)
        return Buffer(own, [own])

    def _allgather(self, sent: Any) -> Sequence[Any]:
        if getattr(self._comm, "gathers_device_tensors", False):
            return self._comm.allgather(sent)
        return [torch_view(x) for x in self._comm.allgather(host_view(sent.cpu()))]


class WeightBuffer:
    """Parameters of one type on one device: torch.save refuses a storage of several types."""

    def __init__(
        self,
        shards: GatheredBuffers,
        rows: Mapping[torch.Tensor, Sequence[RowShard]],
        ranks: int,
        senders: Senders,
        native: Communicator | None = None,
    ):
        """Move parameters into a buffer; all ranks call this.

        Args:
            rows: those of each parameter that the ranks update.
            ranks: how many there are.
            native: a communicator whose all-gather of device tensors may be used.
        """
        self._shards, self._senders, self._sent = shards, senders, SentRanges()
        sizes = {p: (p.nbytes, p.shape[0] if p.ndim and p.numel() else 1) for p in rows}
        layout = lay_out(sizes, rows, ranks)
        self._buffer, self._ranges = shards.allocate(layout.nbytes), layout.ranges
        self._places, weights = layout.places, {}
        for p, place in layout.places.items():
            # On the host each has a storage of its own: torch.save writes whole ones.
            values = as_tensor(self._buffer.own[place.start : place.start + p.nbytes])
            moved = values.view(p.dtype).as_strided(p.shape, _strides(p))
            moved.copy_(p.detach())
            p.data = weights[p] = moved
        self._addresses = {p: p.data_ptr() for p in rows}
        self._gather_natively: DeviceGather | None = None
        if native is not None:
            chunks = ChunkLayout(rows, ranks, next(iter(rows)).dtype)
            if not chunks.is_wasteful:
                self._gather_natively = DeviceGather(native, chunks, weights)

    def divide(self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int) -> None:
        """Let other ranks update these rows from now on."""
        self._ranges = ranges_by_rank(self._places, rows, ranks)

    def gather(self) -> None:
        """Receive the rows that other ranks have updated; all ranks call this."""
        # After the last step, the script may drop its model while a side stream still writes here.
        keep_alive(self._buffer.own)
        if self._gather_natively is not None:
            self._gather_natively()
        else:
            self._shards.allgather(self._buffer, self._sent(self._ranges, self._senders))

    def check_places(self, names: Mapping[torch.Tensor, str]) -> None:
        """Refuse parameters that the script has moved or converted.

        Raises:
            HpcDlError: names one.
        """
        for p, address in self._addresses.items():
            if p.data_ptr() != address:
                raise HpcDlError(
                    f"the memory of {names[p]!r} was replaced after the optimizer had been wrapped "
                    "with shard=..., as model.to(), half() and `p.data = ...` do; convert and move "
                    "the model before, and change weights in place"
                )


def _strides(p: torch.Tensor) -> tuple[int, ...]:
    """Return the strides in the buffer: with channels last as they are, else those of C order."""
    form = {4: torch.channels_last, 5: torch.channels_last_3d}.get(p.ndim)
    if form is not None and p.is_contiguous(memory_format=form):
        return p.stride()
    return torch.empty(p.shape, device="meta").stride()


class Weights:
    """The buffers of all parameters of an optimizer."""

    def __init__(self, group: Group, label: str):
        """Begin with none.

        Args:
            label: names the collectives, the same on all ranks.
        """
        self._group, self._label = group, label
        self.shards: dict[torch.device, GatheredBuffers] = {}
        """The collectives for each device."""
        self._buffers: list[WeightBuffer] = []
        self._number: dict[torch.Tensor, int] = {}
        """That of each parameter's buffer."""
        self._joined: list[JoinedStep] = []
        """For each buffer, what a rank that has joined does in the background of others."""
        self._started: dict[int, Work] = {}
        """The all-gathers of the last step, by buffer."""
        self._unawaited: dict[Any, dict[int, Work]] = {}
        """By stream, the all-gathers that it has not waited for; the host is the stream None."""
        self.agreement = StepAgreement(group)
        self.in_background = False
        """Whether ``gather`` only begins, and ``wait`` ends it."""
        self.senders: Senders = lambda: None
        """Set it before parameters are added."""

    def add(
        self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int | None = None
    ) -> None:
        """Move parameters into buffers, in the order in which a model uses them.

        All ranks call this.

        Args:
            rows: those of each parameter that the ranks update.
            ranks: how many there are; by default those of the group.
        """
        self.wait()
        size = self._group.comm.size if ranks is None else ranks
        for device, dtype in dict.fromkeys((p.device, p.dtype) for p in rows):
            if device not in self.shards:
                make = partial(shards_for, self._group.comm, device)
                self.shards[device] = self._group.comm.run(make)
            if not is_host_device(device) and self.agreement.device is None:
                self.agreement.device = device
            shards, comm = self.shards[device], self._group.comm
            gathers = getattr(comm, "gathers_device_tensors", False)
            is_native = gathers and not is_host_device(device) and not self._group.is_elastic
            native = comm if is_native else None
            here = [p for p in rows if (p.device, p.dtype) == (device, dtype) and rows[p]]
            for parameters in by_buffer(here, lambda p: p.nbytes):
                members = {p: rows[p] for p in parameters}
                self._number.update(dict.fromkeys(members, len(self._buffers)))
                move = partial(WeightBuffer, shards, members, size, self.senders, native)
                buffer = self._group.comm.run(move)
                joined = JoinedStep(partial(lambda own, _: own.gather(), buffer))
                self._group.register(f"{self._label}.weights.{len(self._buffers)}", joined)
                self._joined.append(joined)
                self._buffers.append(buffer)

    def divide(self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int) -> None:
        """Let other ranks update all rows from now on."""
        for buffer in self._buffers:
            buffer.divide(rows, ranks)

    def check_places(self, names: Mapping[torch.Tensor, str]) -> None:
        """Refuse parameters that the script has moved or converted.

        Raises:
            HpcDlError: names one.
        """
        for buffer in self._buffers:
            buffer.check_places(names)

    def gather(self, rates: str, begin: Callable[[], None]) -> None:
        """Receive what the other ranks have updated; all ranks call this after a step.

        Args:
            rates: the learning rates, for ranks that have joined.
            begin: tells these what else they need for the step, in a call that all make.
        """
        what = step_call(self._group)
        call = CallSignature(what, f"{self._label}.weights", rates=rates)

        def first() -> None:
            begin()
            if self.in_background:
                self._buffers[0].gather()
            else:
                self.gather_all()

        self._started, self._unawaited = {}, {}
        try:
            if not self.in_background:
                self.agreement.run(call, first)
                return
            for number, buffer in enumerate(self._buffers):
                gather = buffer.gather if number else first
                self._started[number] = self.agreement.start(call, gather)
                call = CallSignature(what, f"{self._label}.weights.{number + 1}")
        finally:
            self.agreement.reset()

    def start_gathering(self) -> None:
        """Receive the weights in the background, where no rank has joined; see ``wait``."""

        def gather(buffer: WeightBuffer) -> None:
            self.agreement.settle()
            buffer.gather()

        self._started, self._unawaited = {}, {}
        for number, buffer in enumerate(self._buffers):
            call = CallSignature("gather", f"{self._label}.weights.{number}")
            self._started[number] = self.agreement.start(call, partial(gather, buffer))
        self.agreement.reset()

    def gather_all(self) -> None:
        """Receive the weights, as a part of a call that the ranks have agreed on."""
        for buffer in self._buffers:
            buffer.gather()

    def register(self, take_step: Callable[[JoinedStep], None]) -> JoinedStep:
        """Let a rank that has joined take its part of the others' steps.

        Args:
            take_step: hears what the others tell in ``begin`` of ``gather``, and updates what
                this rank has, unless it ``is_taken``. The result must be kept.
        """

        def step(joined: JoinedStep) -> None:
            take_step(joined)
            joined.is_taken = self._group.is_elastic
            if self.in_background:  # The others make a call for each buffer.
                self._buffers[0].gather()
            else:
                self.gather_all()

        registered = JoinedStep(step)
        self._group.register(f"{self._label}.weights", registered)
        return registered

    @property
    def _pending(self) -> dict[int, Work]:
        """The all-gathers that the caller has not waited for; each stream has to wait itself."""
        if not self._started:
            return {}
        stream, device = None, self.agreement.device
        if device is not None:
            stream = torch.get_device_module(device).current_stream(device)
        if stream not in self._unawaited:
            self._unawaited[stream] = dict(self._started)
        return self._unawaited[stream]

    @property
    def pending(self) -> set[int]:
        """The numbers of the buffers that the caller has not waited for since the last step."""
        return set(self._pending)

    def buffers_of(self, parameters: Iterable[torch.Tensor]) -> set[int]:
        """Return the numbers of the buffers that have these parameters."""
        return {self._number[p] for p in parameters if p in self._number}

    def wait(self, numbers: Collection[int] | None = None) -> None:
        """Return when the parameters in some buffers, or all, are those of the last step."""
        if pending := self._pending:
            with clock.reducing():
                for number in [n for n in pending if numbers is None or n in numbers]:
                    pending.pop(number).wait()


class ForwardWaits:
    """Lets each module wait for its weights when it is called.

    Some modules read the weights of others that they do not call, as MultiheadAttention does. So
    what was never called leaves its weights to the nearest module around it that was.
    """

    def __init__(self, weights: Weights):
        """Begin without a model."""
        self._weights = weights
        # Modules are known by their paths, as hooks that refer to a model would keep it alive.
        self._own: dict[str, set[int]] = {}
        """The buffers that have the weights of each module."""
        self._called = set[str]()
        self._needed: dict[str, set[int]] = {}
        """The buffers for which a module waits."""

    def add(self, model: torch.nn.Module) -> None:
        """Let a model and its modules wait."""
        # A compiled graph must not capture the all-gathers of one particular step.
        before = torch.compiler.disable(lambda path, module, _: self._before(path, module.training))
        for path, module in model.named_modules(prefix=str(len(self._own))):
            self._own[path] = self._weights.buffers_of(module.parameters(recurse=False))
            module.register_forward_pre_hook(lambda m, x, path=path: before(path, m, x))
        model.register_state_dict_pre_hook(lambda *_: self._weights.wait())

    def _before(self, path: str, trains: bool) -> None:
        self._called.add(path)
        # In evaluation torch's layers have fast paths, which call fewer modules.
        self._weights.wait(self._needed.get(path, ()) if trains else None)

    def begin(self) -> None:
        """Return after a step when all weights are here for which no module will wait."""
        needed = defaultdict[str, set[int]](set)
        for path, numbers in self._own.items():
            while path and path not in self._called:
                path = path.rpartition(".")[0]
            needed[path] |= numbers
        needed.pop("", None)
        self._needed = needed
        self._weights.wait(self._weights.pending - set().union(*needed.values()))
