"""Lay the gradients of one optimizer out in fusion buckets, on the host and on GPUs."""

import weakref
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.compress import Policy
from hpc_dl.compress.device import stays_on_device
from hpc_dl.core.arrays import (
    Bucket,
    Layout,
    Parameter,
    bfloat16,
    is_device_tensor,
    is_host_device,
    torch_view,
)
from hpc_dl.sync import Reducer, make_reducer
from hpc_dl.sync.bucket_compression import Clock
from hpc_dl.sync.optimizer_compression import Compression
from hpc_dl.sync.options import GradientOptions, Names, group_names
from hpc_dl.torch.onebit import SharedMomentum
from hpc_dl.torch.parameters import NamedParameters
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.calls import CALLS, row_of

#: Takes part in the layout of a bucket under this name, which no parameter has.
PRESENCE = "presence flags"
#: Bytes from which a gradient moves into its bucket at once, while it is in cache.
LARGE_BYTES = 64 * 1024
#: The numbers for True and False with which a reduction shows whether any flag is True.
_FLAG_VALUES = {Op.MIN: (-1.0, 0.0), Op.PRODUCT: (0.0, 1.0)}


class BucketOptions(NamedTuple):
    """How gradients are reduced in buckets."""

    op: Op
    policy: Policy
    predivide: float
    groups: tuple[Names, ...]
    sparse_as_dense: bool
    clock: Clock | None = None
    """Returns the optimizer's step, where it must be that of the compression."""
    rates: Callable[[], str] = str
    """Returns the learning rates, where they must be the same on all ranks."""

    @classmethod
    def of(
        cls, options: GradientOptions, optimizer: torch.optim.Optimizer, named: NamedParameters
    ) -> "BucketOptions":
        """Derive them from the options of ``DistributedOptimizer``."""
        # A number of groups divides what learns now; lists may name what is thawed later.
        counted = isinstance(options.groups, int)
        members = [(name, p) for name, p in named if p.requires_grad or not counted]
        return cls(
            options.op,
            options.compression,
            options.predivide,
            group_names(options.groups, [name for name, _ in members], [p for _, p in members]),
            options.sparse_as_dense,
            (lambda: optimizer.steps) if isinstance(optimizer, SharedMomentum) else None,
            partial(_learning_rates, weakref.ref(optimizer)) if options.guard else str,
        )


def _learning_rates(reference: "weakref.ref[torch.optim.Optimizer]") -> str:
    """Return an optimizer's learning rates as text, without those on GPUs: reading them waits."""
    optimizer = reference()
    groups = [] if optimizer is None else optimizer.param_groups
    rates = [group.get("lr") for group in groups]
    return str([float(rate) for rate in rates if isinstance(rate, int | float)])


class Buckets:
    """The reducers of dense gradients, and the slot of each gradient in them."""

    def __init__(
        self,
        named: NamedParameters,
        group: Group,
        options: BucketOptions,
        compression: Compression,
        call: CallSignature,
        capacity: int,
    ):
        """Make a reducer for each device; all ranks must call this.

        Args:
            named: parameters in the order in which their gradients become complete.
            call: what ranks agree on before each bucket.
            capacity: bytes at which a bucket is closed.
        """
        self._group, self._options, self._compression = group, options, compression
        self._call, self._capacity = call, capacity
        self.reducers: list[Reducer] = []
        self.slots: dict[torch.Tensor, GradientSlot] = {}
        self.presence: PresenceFlags | None = None
        """Flags of all gradients, in the order of ``slots``."""
        device_of = {p: self._device(name, p) for name, p in named}
        devices = list(dict.fromkeys(device_of.values()))
        for device in devices:
            members = [(name, p) for name, p in named if device_of[p] == device]
            self._add(device, members, len(named) if device == devices[-1] else None)
        self.slots = {p: self.slots[p] for _, p in named}
        self.batches = self._plan_batches()
        """For each gradient, how many from it on move into their buckets together."""

    def _plan_batches(self) -> list[int]:
        last = {(id(slot.reducer), slot.bucket): p for p, slot in self.slots.items()}
        full, sizes, size = {*last.values()}, [], 0
        for p, slot in reversed(self.slots.items()):
            size = 1 if p in full or slot.view.nbytes >= LARGE_BYTES else size + 1
            sizes.append(size)
        return sizes[::-1]

    def _device(self, name: str, p: torch.Tensor) -> torch.device:
        """Return the device of a gradient's bucket: the one on which its compressor runs."""
        wire_format = self._compression.policy.wire_format(*described(name, p))
        scheme = wire_format.scheme
        rank = self._group.comm.rank
        if scheme is None or (is_device_tensor(p) and stays_on_device(scheme.compressor, rank)):
            return p.device
        return torch.device("cpu")

    def _add(self, device: torch.device, named: NamedParameters, flags: int | None) -> None:
        """Make the buckets on one device.

        Args:
            flags: the number of all gradients, if this device has their presence flags.
        """
        options, policy = self._options, self._compression.policy
        parameters = [described(name, p) for name, p in named]
        groups = options.groups
        if flags is not None:
            last = parameters[-1]
            parameters.append(Parameter(PRESENCE, (flags + 1,), policy.wire_format(*last).dtype))
            groups = tuple((*g, PRESENCE) if last.name in g else g for g in groups)
        on_host = is_host_device(device)
        call = self._call._replace(name=f"{self._call.name}.{len(self.reducers)}")
        compression = self._compression
        reducer = make_reducer(
            self._group.comm,
            parameters,
            options.op,
            self._capacity,
            policy=policy,
            groups=groups,
            plain=(PRESENCE,),
            scale=options.predivide,
            make_buffers=None if on_host else lambda layout: device_buffers(device, layout),
            agree=lambda: compression.agree(call),
            confirm=self._group.confirm,
            skip_agreement=partial(self._group.skip_agreement, call.name),
            name=call.name,
            clock=options.clock,
            device=None if on_host else device,
        )
        self._group.register(call.name, reducer)
        self.reducers.append(reducer)
        compression.add_reducer(call.name, reducer)
        compression.attach_reducer(reducer)
        views, places = reducer.views(), reducer.layout.place()
        strided = set() if on_host else self._keep_strides(named)
        for name, p in named:
            strides = p.stride() if name in strided else None
            self.slots[p] = GradientSlot.of(reducer, places[name][0], views[name], p, strides)
        if flags is not None:
            self.presence = PresenceFlags(options.op, views[PRESENCE])

    def _keep_strides(self, named: NamedParameters) -> set[str]:
        """Return the gradients whose slots have their parameter's memory format, as under DDP.

        A ``channels_last`` gradient can then live in its bucket. That needs the same strides on all
        ranks, and no compressor, whose state is laid out in logical order.
        """
        strides = {
            name: p.stride()
            for name, p in named
            if not p.is_contiguous()
            and torch.empty_like(p, device="meta").stride() == p.stride()  # dense
            and self._compression.policy.wire_format(*described(name, p)).scheme is None
        }
        rows = self._group.comm.allgather_into_array(row_of(CALLS, str(strides)))
        return set(strides) if (rows == rows[0]).all() else set()


@dataclass(slots=True, eq=False)
class GradientSlot:
    """The part of a bucket that belongs to one gradient."""

    reducer: Reducer
    bucket: int
    buffer: Any
    """Flat: a NumPy array, or a tensor on a GPU."""
    view: torch.Tensor
    """The buffer in the parameter's shape; the script never gets this tensor."""
    shared: torch.Tensor
    """A second view for the script, which ``Module.to()`` may move elsewhere."""
    strides: tuple[int, ...] | None
    """The strides of both views, or None if they are contiguous."""
    bucket_type: tuple[torch.dtype, torch.device]
    address: int
    """Of the buffer."""
    alone: bool
    """Whether the gradient may be reduced in its own memory instead."""
    parameter_type: tuple[torch.dtype, torch.device]
    """Of the parameter when the slot was made."""

    @classmethod
    def of(
        cls,
        reducer: Reducer,
        bucket: int,
        buffer: Any,
        p: torch.Tensor,
        strides: tuple[int, ...] | None = None,
    ) -> "GradientSlot":
        """Make the slot of a parameter's gradient: contiguous, unless ``strides`` are given."""
        view = _view(buffer, p, strides)
        return cls(
            reducer=reducer,
            bucket=bucket,
            buffer=buffer,
            view=view,
            shared=_view(buffer, p, strides),
            strides=strides,
            bucket_type=(view.dtype, view.device),
            address=view.data_ptr(),
            alone=strides is None and reducer.can_reduce_in_place(bucket),
            parameter_type=(p.dtype, p.device),
        )

    def share(self, p: torch.Tensor) -> torch.Tensor | None:
        """Return the slot as a tensor that may be the parameter's gradient, else None.

        Optimizers expect a gradient to have its parameter's strides.
        """
        fits = p.is_contiguous() if self.strides is None else p.stride() == self.strides
        if (p.dtype, p.device) != self.bucket_type or not fits:
            return None
        if self.shared.data_ptr() != self.address:
            self.shared = _view(self.buffer, p, self.strides)
        return self.shared

    def is_outdated(self, p: torch.Tensor) -> bool:
        """Return whether the parameter was converted to another type or device since."""
        now = p.dtype, p.device
        return now not in (self.parameter_type, self.bucket_type)


def _view(buffer: Any, p: torch.Tensor, strides: tuple[int, ...] | None) -> torch.Tensor:
    # `data` has a version counter of its own.
    flat = torch_view(buffer) if isinstance(buffer, np.ndarray) else buffer.data
    view: torch.Tensor = (
        flat.view(p.shape) if strides is None else flat.as_strided(p.shape, strides)
    )
    return view


class PresenceFlags:
    """Flags in a bucket: which gradients a rank has, and whether it lacks backward passes."""

    def __init__(self, op: Op, buffer: Any):
        """Take a part of a bucket.

        Args:
            buffer: flat, one longer than there are gradients: an array, or a tensor on a GPU.
        """
        self._view = as_tensor(buffer)
        self._yes, self._no = _FLAG_VALUES.get(op, (1.0, 0.0))
        self._usual = torch.full_like(self._view, self._yes)
        self._usual[-1:].fill_(self._no)

    def write(self, absent: Collection[int], incomplete: bool) -> None:
        """Write this rank's flags before the reduction.

        Args:
            absent: numbers of the gradients that this rank lacks.
            incomplete: whether backward may give it more.
        """
        self._view.copy_(self._usual)
        if absent:
            numbers = torch.tensor(list(absent), device="cpu")
            self._view.index_fill_(0, numbers.to(self._view.device, non_blocking=True), self._no)
        if incomplete:
            self._view[-1:].fill_(self._yes)

    @property
    def on_device(self) -> bool:
        """Whether reading the flags makes the host wait for an accelerator."""
        return is_device_tensor(self._view)

    def read(self) -> tuple[bool, list[int]]:
        """Return whether any rank is incomplete, and the gradients that no rank has."""
        *absent, complete = (self._view == self._no).tolist()
        return not complete, [number for number, flag in enumerate(absent) if flag]

    def incomplete(self) -> bool:
        """Return the first part of ``read``, which is quicker."""
        return bool(self._view[-1].item() != self._no)


def described(name: str, p: torch.Tensor) -> Parameter:
    """Return name, shape and NumPy type of a parameter."""
    return Parameter(name, tuple(p.shape), _numpy_dtype(p.dtype))


def _numpy_dtype(dtype: torch.dtype) -> np.dtype[np.generic]:
    """Return the NumPy type with the same values."""
    if dtype is torch.bfloat16:
        return bfloat16()
    return torch.empty(0, dtype=dtype, device="cpu").numpy().dtype


def device_buffers(device: torch.device, layout: Layout) -> list[torch.Tensor]:
    """Allocate the buckets of a layout on a GPU."""
    return [device_buffer(device, bucket) for bucket in layout.buckets]


def as_tensor(buffer: Any) -> torch.Tensor:
    """Return a buffer, an array or a tensor on a GPU, as a tensor."""
    tensor: torch.Tensor = torch_view(buffer) if isinstance(buffer, np.ndarray) else buffer
    return tensor


def device_buffer(device: torch.device, bucket: Bucket) -> torch.Tensor:
    """Allocate a bucket on a GPU."""
    buffer: torch.Tensor = torch_view(np.empty(0, bucket.dtype))
    return buffer.new_zeros(bucket.size, device=device)
