"""Compress a bucket of torch's DistributedDataParallel where it lies.

DDP packs the gradients of a bucket one after the other. Those that have one scheme in common are
compressed there, without a copy, if they are most of the bucket. The others, such as biases, are
copied into small buffers, and back.
"""

import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.streams import has_device_streams
from hpc_dl.compress.device import stays_on_device
from hpc_dl.core.arrays import Bucket, Layout, Parameter, host_view
from hpc_dl.sync import Reducer
from hpc_dl.sync.bucket_compression import BucketCompression
from hpc_dl.sync.optimizer_compression import Compression
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.sync.reducer import BucketPlan, plan_buckets
from hpc_dl.torch.sync.bucket_layout import as_tensor, device_buffer
from hpc_dl.world import CallSignature, Group

#: Gaps in a buffer are compressed and sent, too: they may be at most this part of it.
MOST_GAPS = 0.1


class Copied(NamedTuple):
    """A gradient that is reduced in a buffer of its own."""

    place: slice
    """In the bucket of DDP."""
    own: torch.Tensor


class DdpBucket:
    """Averages the gradients that DDP has put into one bucket, step after step."""

    def __init__(
        self,
        group: Group,
        compression: Compression,
        parameters: Sequence[Parameter],
        device: torch.device,
    ):
        """Agree with the other ranks on the bucket; all of them call this.

        Args:
            parameters: in the order of their gradients, with the type that these have there.
            device: of the bucket.

        Raises:
            MismatchError: on all ranks, if they have different parameters or compression.
            OptionError: on all ranks, if any has loaded the state of another model.
        """
        policy = compression.policy
        specs = [ParameterSpec(p.name, p.shape, policy.describe_type(p.dtype)) for p in parameters]
        self.parameters, self._comm = tuple(parameters), group.comm
        self.name = f"ddp.{check_parameters(group, specs)}"
        plan = plan_buckets(parameters, sys.maxsize, policy)
        compressors = [scheme.compressor for scheme in plan.schemes if scheme is not None]
        on_host = device.type == "cpu" or not all(
            stays_on_device(compressor, group.comm.rank) for compressor in compressors
        )
        self._is_resident = not on_host and has_device_streams(group.comm)
        self._places = _places(parameters)
        self._whole = None if on_host and device.type != "cpu" else _most(plan, parameters)
        layout = plan.layout if self._whole is None else self._in_place(plan.layout, self._whole)
        buffers: list[Any] = [
            np.empty(0, bucket.dtype)  # the bucket of DDP takes its place in each step
            if number == self._whole
            else group.comm.allocate(bucket.nbytes).view(bucket.dtype)[: bucket.size]
            if on_host
            else device_buffer(device, bucket)
            for number, bucket in enumerate(layout.buckets)
        ]
        self._call = CallSignature("reduce", self.name, op=Op.AVERAGE.value)
        self._compression = compression
        self.reducer = Reducer(
            group.comm,
            layout,
            Op.AVERAGE,
            buffers=buffers,
            compression=BucketCompression(
                group.comm,
                layout,
                plan.schemes,
                limits=policy.limits,
                seed=policy.seed,
                device=None if on_host else device,
            )
            if compressors
            else None,
            dense_bytes=sum(p.nbytes for p in parameters),
        )
        self._copied = [
            Copied(self._places[p.name], as_tensor(buffers[number][offset : offset + p.size]))
            for number, bucket in enumerate(layout.buckets)
            for p, offset in zip(bucket.parameters, bucket.offsets, strict=True)
            if number != self._whole
        ]
        compression.add_reducer(self.name, self.reducer)

    def _in_place(self, layout: Layout, number: int) -> Layout:
        """Let one bucket of a layout be that of DDP."""
        buckets = list(layout.buckets)
        dtype, parameters, _, _ = buckets[number]
        offsets = tuple(self._places[p.name].start for p in parameters)
        buckets[number] = Bucket(dtype, parameters, offsets, sum(p.size for p in self.parameters))
        return Layout(tuple(buckets))

    def agree(self) -> None:
        """Check that the ranks have states of the same step, of this model.

        Raises:
            MismatchError: on all ranks, if they differ.
            OptionError: on all ranks, if any has loaded the state of another model.
        """
        self._compression.agree(self._call)

    def reduce(self, bucket: torch.Tensor, may_lack: bool = False) -> None:
        """Average the gradients over the ranks, in place.

        Args:
            bucket: of DDP, flat.
            may_lack: no rank may have some of the gradients, which are then zeros.
        """
        compression = self.reducer.compression
        if not may_lack or compression is None:
            self._reduce(bucket)
            return
        # DDP ignores what comes of a gradient that no rank has, so its residual must stay.
        names = list(compression.schemes)
        gradients = [bucket[self._places[name]] for name in names]
        flags: dict[str, Any]
        if self._is_resident:
            present: Any = torch.stack([gradient.any() for gradient in gradients]).to(torch.uint8)
            self._comm.allreduce(present, Op.MAX)
            flags = dict(zip(names, (present == 0).unbind(), strict=True))
        else:
            present = np.array([bool(gradient.any()) for gradient in gradients], np.int64)
            self._comm.allreduce(present, Op.MAX)
            flags = {name: True for name, found in zip(names, present, strict=True) if not found}
        snapshot = compression.snapshot(flags)
        self._reduce(bucket)
        compression.restore_where(snapshot, flags)

    def _reduce(self, bucket: torch.Tensor) -> None:
        if self._whole is not None:
            on_host = bucket.device.type == "cpu"
            self.reducer.buffers[self._whole] = host_view(bucket) if on_host else bucket
        parts = [bucket[place] for place, _ in self._copied]
        owns = [own for _, own in self._copied]
        _copy(owns, parts)
        if parts and self._whole is not None:
            torch._foreach_zero_(parts)
        for number in range(len(self.reducer.buffers)):
            self.reducer.ready(number)
        self.reducer.finish()
        _copy(parts, owns)

    def results(self, bucket: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the gradients in a bucket by name."""
        return {name: bucket[place] for name, place in self._places.items()}


def _copy(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    """Copy tensors, in one kernel if all have the same type and device."""
    if len({(x.dtype, x.device) for x in (*targets, *sources)}) == 1:
        torch._foreach_copy_(targets, sources)
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def _places(parameters: Sequence[Parameter]) -> dict[str, slice]:
    ends = np.cumsum([p.size for p in parameters]).tolist()
    return {p.name: slice(end - p.size, end) for p, end in zip(parameters, ends, strict=True)}


def _most(plan: BucketPlan, parameters: Sequence[Parameter]) -> int | None:
    """Return the number of the bucket that has nearly all gradients, in their own type."""
    size = sum(p.size for p in parameters)
    for number, bucket in enumerate(plan.layout.buckets):
        covered = sum(p.size for p in bucket.parameters)
        if bucket.dtype == parameters[0].dtype and covered >= (1 - MOST_GAPS) * size:
            return number
    return None
