"""Keep sharded weights in flat buffers, and all-gather them after each step.

With ``gather_during_forward``, the all-gathers overlap with the next forward pass.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Any

import torch

from hpc_dl.comm import Communicator, Work
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.sharded_buffers import (
    AllReduceShards,
    Buffer,
    GatheredBuffers,
    PrivateHostBuffers,
    host_shards,
)
from hpc_dl.comm.streams import keep_alive
from hpc_dl.core.arrays import host_view, is_host_device, torch_view
from hpc_dl.core.arrays.gpus import refuse_capture
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import HpcDlError
from hpc_dl.sync.chunks import filled
from hpc_dl.sync.zero import partition
from hpc_dl.sync.zero.partition import (
    RowShard,
    Senders,
    SentRanges,
    lay_out,
    ranges_by_rank,
)
from hpc_dl.torch.sync.buckets import as_tensor
from hpc_dl.torch.zero.agreement import StepAgreement, step_call
from hpc_dl.torch.zero.device_layout import ChunkLayout, DeviceGather, bucket_bytes
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep, as_elastic


def shards_for(comm: Communicator, device: torch.device) -> GatheredBuffers:
    """Return the collectives for buffers on a device. Collective: every rank must call it."""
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
    """A flat buffer of parameters of one dtype, because ``torch.save`` rejects mixed storages."""

    def __init__(
        self,
        shards: GatheredBuffers,
        rows: Mapping[torch.Tensor, Sequence[RowShard]],
        ranks: int,
        senders: Senders,
        native: Communicator | None = None,
    ):
        """Move parameters into a new buffer. Collective: every rank must call it.

        Args:
            rows: The shards of each parameter.
            ranks: The world size.
            native: A communicator whose all-gather of device tensors may be used.
        """
        self._shards, self._senders, self._sent = shards, senders, SentRanges()
        sizes = {p: (p.nbytes, p.shape[0] if p.ndim and p.numel() else 1) for p in rows}
        layout = lay_out(sizes, rows, ranks)
        self._buffer, self._ranges = shards.allocate(layout.nbytes), layout.ranges
        self._places = layout.places
        weights = {}
        for p, place in layout.places.items():
            # On the host each parameter gets its own storage, since torch.save writes entire
            # storages.
            values = as_tensor(self._buffer.own[place.start : place.start + p.nbytes])
            moved = values.view(p.dtype).as_strided(p.shape, _strides(p))
            moved.copy_(p.detach())
            p.data = weights[p] = moved
        self._addresses = {p: p.data_ptr() for p in rows}
        self._gather_natively: DeviceGather | None = None
        if native is not None:
            dtype = next(iter(rows)).dtype
            sent = {weights[p]: parts for p, parts in rows.items() if len(parts) > 1}
            # A rank's unsplit parameters are adjacent, so they travel as one tensor.
            unsplit = [p for p in layout.places if len(rows[p]) == 1]
            for rank, members in groupby(unsplit, lambda p: rows[p][0].rank):
                own = list(members)
                start, last = layout.places[own[0]].start, layout.places[own[-1]].start
                joined = self._buffer.own[start : last + own[-1].nbytes].view(dtype)
                sent[joined] = [RowShard(rank, 0, len(joined))]
            chunks = ChunkLayout(sent, ranks, dtype)
            if not chunks.is_wasteful:
                self._gather_natively = DeviceGather(native, chunks)

    def divide(self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int) -> None:
        """Switch to new shards after a membership change."""
        self._ranges = ranges_by_rank(self._places, rows, ranks)

    def gather(self) -> None:
        """All-gather the updated shards. Collective: every rank must call it."""
        # After the last step, the script may drop its model while a side stream still writes here.
        keep_alive(self._buffer.own)
        if self._gather_natively is not None:
            self._gather_natively()
        else:
            self._shards.allgather(self._buffer, self._sent(self._ranges, self._senders))

    def check_places(self, names: Mapping[torch.Tensor, str]) -> None:
        """Check that the parameters are still views of this buffer.

        Raises:
            HpcDlError: The script has moved or converted a parameter.
        """
        for p, address in self._addresses.items():
            if p.data_ptr() != address:
                raise HpcDlError(
                    f"the memory of {names[p]!r} was replaced after the optimizer was wrapped "
                    "with shard=..., as model.to(), half() and `p.data = ...` do; convert and "
                    "move the model first, and change weights in place. Wrapping another optimizer "
                    "with shard=... also moves them, so wrap that one when this one is done"
                )


def _strides(p: torch.Tensor) -> tuple[int, ...]:
    """Return a parameter's strides in the buffer: channels-last is kept, all else is contiguous."""
    form = {4: torch.channels_last, 5: torch.channels_last_3d}.get(p.ndim)
    if form is not None and p.is_contiguous(memory_format=form):
        return p.stride()
    return torch.empty(p.shape, device="meta").stride()


class Weights:
    """The weight buffers of one sharded optimizer."""

    def __init__(self, group: Group, label: str):
        """Start without buffers.

        Args:
            label: The name of the collectives, which must be the same on all ranks.
        """
        self._group = group
        self._label = label
        self.shards: dict[torch.device, GatheredBuffers] = {}
        """The collectives for each device."""
        self._buffers: list[WeightBuffer] = []
        self._number: dict[torch.Tensor, int] = {}
        """The index of each parameter's buffer."""
        self._joined: list[JoinedStep] = []
        """For each buffer, the handler with which a joined rank serves an overlapped all-gather."""
        self._started: dict[int, Work] = {}
        """The all-gathers of the last step, by buffer."""
        self._unawaited: dict[Any, dict[int, Work]] = {}
        """By stream, the all-gathers that it has not waited for; the host is the stream None."""
        self.agreement = StepAgreement(group)
        self.in_background = False
        """Whether ``gather`` only starts the all-gathers, and ``wait`` completes them."""
        self.senders: Senders = lambda: None
        """The partitions that each rank sends. It must be set before parameters are added."""

    def add(
        self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int | None = None
    ) -> None:
        """Move parameters into buffers. Collective: every rank must call it.

        Args:
            rows: The shards of each parameter, in the order in which the model uses them.
            ranks: The world size; by default that of the group.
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
            limit = partition.BUFFER_BYTES
            if is_native:  # The all-gather stages a copy of a buffer.
                limit = bucket_bytes(sum(p.nbytes for p in here), size, limit)
            for parameters in filled(here, lambda p: p.nbytes, limit):
                members = {p: rows[p] for p in parameters}
                self._number.update(dict.fromkeys(members, len(self._buffers)))
                move = partial(WeightBuffer, shards, members, size, self.senders, native)
                buffer = self._group.comm.run(move)
                joined = JoinedStep(partial(lambda own, _: own.gather(), buffer))
                self._group.register(f"{self._label}.weights.{len(self._buffers)}", joined)
                self._joined.append(joined)
                self._buffers.append(buffer)

    def divide(self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int) -> None:
        """Switch to new shards after a membership change."""
        for buffer in self._buffers:
            buffer.divide(rows, ranks)

    def check_places(self, names: Mapping[torch.Tensor, str]) -> None:
        """Check that the parameters are still views of their buffers.

        Raises:
            HpcDlError: The script has moved or converted a parameter.
        """
        for buffer in self._buffers:
            buffer.check_places(names)

    def gather(self, rates: str, begin: Callable[[], None]) -> None:
        """All-gather the updated shards after a step. Collective: every rank must call it.

        Args:
            rates: The learning rates, for joined ranks.
            begin: Sends joined ranks everything else that they need for the step. It runs within
                the first collective.
        """
        what = step_call(self._group)
        call = CallSignature(what, f"{self._label}.weights", rates=rates)

        def first() -> None:
            begin()
            if self.in_background:
                self._buffers[0].gather()
            else:
                self.gather_all()

        self._started = {}
        self._unawaited = {}
        try:
            if not self.in_background:
                with clock.reducing():
                    self.agreement.run(call, first)
                return
            for number, buffer in enumerate(self._buffers):
                gather = buffer.gather if number else first
                self._started[number] = self.agreement.start(call, gather)
                call = CallSignature(what, f"{self._label}.weights.{number + 1}")
        finally:
            self.agreement.reset()

    def start_gathering(self) -> None:
        """Start all-gathering the weights, without support for joined ranks; see ``wait``."""

        def gather(buffer: WeightBuffer) -> None:
            self.agreement.settle()
            buffer.gather()

        self._started = {}
        self._unawaited = {}
        for number, buffer in enumerate(self._buffers):
            call = CallSignature("gather", f"{self._label}.weights.{number}")
            self._started[number] = self.agreement.start(call, partial(gather, buffer))
        self.agreement.reset()

    def gather_all(self) -> None:
        """All-gather every buffer, within a call that the ranks have agreed on."""
        for buffer in self._buffers:
            buffer.gather()

    def register(self, take_step: Callable[[JoinedStep], None]) -> JoinedStep:
        """Register the handler with which this rank updates its shards after ``join()``.

        Args:
            take_step: Receives what the others send in ``begin`` of ``gather``, and updates this
                rank's shards unless the step ``is_taken``.

        Returns:
            The registration, which lasts only as long as the caller keeps it.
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
        stream = None
        device = self.agreement.device
        if device is not None:
            stream = torch.get_device_module(device).current_stream(device)
        if stream not in self._unawaited:
            self._unawaited[stream] = dict(self._started)
        return self._unawaited[stream]

    @property
    def pending(self) -> set[int]:
        """The indices of the buffers that the caller has not waited for since the last step."""
        return set(self._pending)

    def buffers_of(self, parameters: Iterable[torch.Tensor]) -> set[int]:
        """Return the indices of the buffers that hold these parameters."""
        return {self._number[p] for p in parameters if p in self._number}

    def wait(self, numbers: Collection[int] | None = None) -> None:
        """Wait until some buffers, or all of them, hold the weights of the last step."""
        if pending := self._pending:
            with clock.reducing():
                for number in [n for n in pending if numbers is None or n in numbers]:
                    pending.pop(number).wait()

    def discard_gathers(self) -> None:
        """Wait for the all-gathers of the last step, which a rank failure may have interrupted."""
        started, self._started, self._unawaited = self._started, {}, {}
        for work in started.values():
            with suppress(PeerFailedError):  # The caller is about to restore the weights.
                work.wait()


class ForwardWaits:
    """Makes each module wait for the all-gather of its weights before its forward pass.

    Some modules, such as ``MultiheadAttention``, read the weights of submodules without calling
    them. The weights of a module that was never called are therefore awaited by its nearest
    ancestor that was.
    """

    def __init__(self, weights: Weights):
        self._weights = weights
        # Modules are identified by their paths, since hooks that refer to a model would keep it
        # alive.
        self._own: dict[str, set[int]] = {}
        """The buffers that hold the weights of each module."""
        self._called = set[str]()
        self._needed: dict[str, set[int]] = {}
        """The buffers that each module waits for."""

    def add(self, model: torch.nn.Module) -> None:
        """Install the hooks on a model and its submodules."""
        for path, module in model.named_modules(prefix=str(len(self._own))):
            self._own[path] = self._weights.buffers_of(module.parameters(recurse=False))
            module.register_forward_pre_hook(lambda m, _, path=path: self._before(path, m.training))
            module.register_state_dict_pre_hook(lambda *_: self._weights.wait())
            module.register_load_state_dict_pre_hook(lambda *_: self._weights.wait())

    def _before(self, path: str, trains: bool) -> None:
        if "." not in path:  # the model itself
            refuse_capture("A model under gather_during_forward()")
        self._called.add(path)
        # In evaluation mode, torch's layers have fast paths that skip submodules.
        self._weights.wait(self._needed.get(path, ()) if trains else None)

    def begin(self) -> None:
        """After a step, wait for the buffers that no module will wait for."""
        needed = defaultdict[str, set[int]](set)
        for path, numbers in self._own.items():
            while path and path not in self._called:
                path = path.rpartition(".")[0]
            needed[path] |= numbers
        needed.pop("", None)
        self._needed = needed
        self._weights.wait(self._weights.pending - set().union(*needed.values()))
