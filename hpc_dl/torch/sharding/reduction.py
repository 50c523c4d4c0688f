"""Reduce gradients during backward so that each rank gets the rows that it updates."""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from hpc_dl.arrays import host_view, is_device_tensor, torch_view
from hpc_dl.comm import Op, Work
from hpc_dl.comm.sharded_buffers import Buffer, Shards
from hpc_dl.errors import UnsupportedError
from hpc_dl.gradients.parameters import check_parameters
from hpc_dl.gradients.reducers import BUCKET_BYTES
from hpc_dl.reduce import Traffic
from hpc_dl.reduce.reducer import OVERLAP_BYTES
from hpc_dl.torch.bucket_layout import BucketOptions, as_tensor, described
from hpc_dl.torch.memory import to_dense
from hpc_dl.torch.parameters import NamedParameters, describe
from hpc_dl.torch.sharding.buckets import Bucket, plan_buckets
from hpc_dl.torch.sharding.gradient import VisibleGradients
from hpc_dl.torch.sharding.parameters import ShardedParameters
from hpc_dl.torch.sharding.weights import step_call
from hpc_dl.torch.unfused import UnfusedReduction
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep

#: Buffers that buckets use in turn: one is filled while another is reduced, and a third may still
#: be read by a slower rank.
SLOTS = 3


class PlacedBucket(NamedTuple):
    """A bucket, and the memory that it uses."""

    bucket: Bucket
    shards: Shards
    buffer: Buffer
    views: list[torch.Tensor]
    """The part of the buffer that each segment has."""
    results: list[torch.Tensor]
    """Where the segments of this rank belong."""
    outs: list[Any]
    """The same as flat buffers, if the results have the type and the order of the bucket."""


class ShardedReduction(UnfusedReduction):
    """Reduces the gradients of one optimizer, and leaves to each rank those of its pieces.

    Gradients are copied into a few buffers that are used in turn, and given back to torch at once:
    no rank ever has all of them.
    """

    def __init__(
        self,
        named: NamedParameters,
        group: Group,
        options: BucketOptions,
        sharded: ShardedParameters,
    ):
        """Compare the parameters over the ranks; all ranks call this alike."""
        super().__init__(named, group, options.op)
        self._options, self._sharded = options, sharded
        self._order = [p for _, p in reversed(named) if p.numel()]
        """In which gradients become complete, as far as known."""
        self._buckets: list[PlacedBucket] = []
        self._numbers: dict[torch.Tensor, list[int]] = {}
        """The buckets of each parameter that needs a gradient."""
        self._slots: dict[torch.device, list[Buffer]] = {}
        self._overlap = self._has_order = self._failed = False
        self._plans, self._waited, self._rates = 0, 0.0, ""
        self._visible = VisibleGradients(self._order, sharded, group, self._label)
        """What scripts find as gradients."""
        self._joined = [self._register("flags", lambda _: self._exchange_flags([]))]
        """What a rank does in the steps of others after ``join``."""
        self._added = set[torch.Tensor]()
        """Parameters of which earlier passes of this step have given the pieces a gradient."""
        self._begin_pass()

    def _begin_pass(self) -> None:
        self._missing = [
            len({id(segment.parameter) for segment in placed.bucket.segments})
            for placed in self._buckets
        ]
        """For each bucket, how many of its gradients are not complete."""
        self._next = 0
        """The first bucket that was not sent."""
        self._works: list[Work] = []
        self._complete: dict[torch.Tensor, None] = {}
        self._present = set[torch.Tensor]()
        """Parameters of which this rank has sent a gradient."""

    # --- the plan -------------------------------------------------------------------

    def _plan_if_changed(self) -> None:
        """Lay out the buckets if other parameters than before need gradients, on all ranks."""
        learning = [p for p in self._order if p.requires_grad]
        if self._plans and self._numbers.keys() == set(learning):
            return
        self._plans += 1
        policy, sent = self._options.policy, {}
        check_parameters(self._group, describe([x for x in self._named if x[1].requires_grad]))
        for name, p in self._named:
            wire = policy.wire_format(*described(name, p)).dtype
            sent[p] = torch_view(np.empty(0, wire)).dtype
        size, rows = self._group.comm.size, self._sharded.rows
        buckets = plan_buckets(learning, rows, sent, size, BUCKET_BYTES)
        for device in dict.fromkeys(p.device for p in learning):
            here = [b for b in buckets if b.segments[0].parameter.device == device]
            self._allocate(device, max(b.bounds[-1] * b.dtype.itemsize for b in here))
        self._buckets = [self._place(number, bucket) for number, bucket in enumerate(buckets)]
        self._numbers = {p: [] for p in learning}
        for number, bucket in enumerate(buckets):
            for p in dict.fromkeys(segment.parameter for segment in bucket.segments):
                self._numbers[p].append(number)
        self._overlap = sum(p.nbytes for p in learning) >= OVERLAP_BYTES
        del self._joined[1:]  # which refer to the buckets before
        for number, placed in enumerate(self._buckets):
            take = partial(self._reduce_zeros, placed, number)
            self._joined.append(self._register(f"{self._plans}.{number}", take))
        self._begin_pass()

    def _register(self, name: str, take: Callable[[JoinedStep], object]) -> JoinedStep:
        step = JoinedStep(take)
        self._group.register(f"{self._label}.{name}", step)
        return step

    def _allocate(self, device: torch.device, nbytes: int) -> None:
        slots = self._slots.get(device)
        if slots is None or slots[0].own.nbytes < nbytes:
            shards, run = self._shards(device), self._group.comm.run
            self._slots[device] = [run(partial(shards.allocate, nbytes)) for _ in range(SLOTS)]

    def _place(self, number: int, bucket: Bucket) -> PlacedBucket:
        device = bucket.segments[0].parameter.device
        nbytes, rank = bucket.bounds[-1] * bucket.dtype.itemsize, self._group.comm.rank
        buffer = _typed(self._slots[device][number % SLOTS], nbytes, bucket.dtype)
        parts = as_tensor(buffer.own).split([segment.size for segment in bucket.segments])
        views = [
            part.view(segment.of(segment.parameter.detach()).shape)
            for part, segment in zip(parts, bucket.segments, strict=True)
        ]
        results = [
            self._sharded.gradient_rows(segment.parameter, segment.rows)
            for segment in bucket.segments
            if segment.rows.rank == rank
        ]
        direct = all(x.is_contiguous() and x.dtype is bucket.dtype for x in results)
        flats = [x.view(-1) for x in results] if direct else []
        outs = [x if is_device_tensor(x) else host_view(x) for x in flats]
        return PlacedBucket(bucket, self._shards(device), buffer, views, results, outs)

    def _shards(self, device: torch.device) -> Shards:
        return cast(Shards, self._sharded.weights.shards[device])

    # --- during backward ------------------------------------------------------------

    def complete(self, parameters: list[torch.Tensor]) -> None:
        """Take complete gradients, and send the buckets that are full."""
        if not self._complete:
            self._begin()
        for p in parameters:
            if p in self._complete:
                raise UnsupportedError(
                    f"a further pass has computed the gradient of {self._names[p]!r} before the "
                    "last one was reduced (shard='gradients'). Activation checkpoints do that with "
                    "use_reentrant=True where parameters are unused; give them use_reentrant=False"
                )
            self._complete[p] = None
            for number in self._numbers.get(p, ()):
                self._missing[number] -= 1
        while self._overlap and self._next < len(self._buckets) and not self._missing[self._next]:
            self._send()

    def _begin(self) -> None:
        """Prepare for the first gradients of a pass."""
        self._plan_if_changed()
        self._visible.forget_norms()
        self._sharded.changes.forget()
        self._rates = self._options.rates()

    @property
    def next_batch(self) -> int:
        """The number of further gradients that fill a bucket."""
        return max(1, self._missing[self._next]) if self._next < len(self._missing) else 1

    @property
    def has_begun(self) -> bool:
        """Whether gradients of this step may be on their way."""
        return bool(self._next)

    @torch.no_grad()
    def _send(self) -> None:
        """Copy the gradients of the next bucket into its buffer, and start to reduce it."""
        number, placed = self._next, self._buckets[self._next]
        if self._works and number >= SLOTS:
            self._works[number - SLOTS + 1].wait()  # All ranks have read the buffer before that.
        views, gradients = [], []
        for segment, view in zip(placed.bucket.segments, placed.views, strict=True):
            gradient = segment.parameter.grad
            if gradient is None or not segment.parameter.requires_grad:
                view.zero_()
                continue
            if gradient.is_sparse:  # once for all of its segments
                gradient = segment.parameter.grad = self._dense(segment.parameter, gradient)
            self._present.add(segment.parameter)
            views.append(view)
            gradients.append(segment.of(gradient))
        if views:
            torch._foreach_copy_(views, gradients)
            if self._options.predivide != 1.0:
                torch._foreach_mul_(views, 1.0 / self._options.predivide)
        del gradients
        for p in placed.bucket.last:
            p.grad = None  # Its memory serves the next gradients.
        self._next += 1
        run = partial(self._reduce, placed, number)
        if self._overlap:
            self._works.append(self._group.comm.submit(run))
        else:
            self._group.comm.run(run)

    def _dense(self, p: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        if not self._options.sparse_as_dense:
            raise UnsupportedError(
                f"the gradient of {self._names[p]!r} is sparse, which shard=... does not divide; "
                "give DistributedOptimizer sparse_as_dense=True, or the layer sparse=False"
            )
        return to_dense(gradient)

    def _reduce(self, placed: PlacedBucket, number: int) -> None:
        """Reduce a bucket, unless an earlier one has failed, as on all ranks."""
        if self._failed:
            return
        self._failed = True
        name = f"{self._label}.{self._plans}.{number}"
        what = step_call(self._group)
        self._group.agree(CallSignature(what, name, op=self._op.value, rates=self._rates))
        if number == 0:
            self._group.tell_joined(bool(self._added))
        self._combine(placed)
        self._failed = False

    def _reduce_zeros(self, placed: PlacedBucket, number: int, _: JoinedStep) -> None:
        """Reduce a bucket of the others, and take what belongs to this rank."""
        if number == 0 and not self._group.tell_joined():
            self.begin_step()  # The others may have dropped the last one, as a GradScaler does.
        placed.buffer.own[:] = 0
        self._combine(placed)

    def _combine(self, placed: PlacedBucket) -> None:
        bucket, size = placed.bucket, self._group.comm.size
        scale = self._options.predivide / (size if self._op is Op.AVERAGE else 1)
        added = [s.parameter in self._added for s in bucket.segments if s.rows.rank == self._rank]
        if placed.outs and not any(added):
            placed.shards.reduce_scatter(placed.buffer, bucket.bounds, placed.outs, Op.SUM, scale)
        else:
            self._reduce_and_convert(placed, added, scale)

    def _reduce_and_convert(self, placed: PlacedBucket, added: list[bool], scale: float) -> None:
        """Reduce a bucket of another type than its results, or add to these."""
        lo, hi = placed.bucket.bounds[self._rank : self._rank + 2]
        out = placed.buffer.own[lo:hi]
        out = out.clone() if isinstance(out, torch.Tensor) else out.copy()
        placed.shards.reduce_scatter(placed.buffer, placed.bucket.bounds, [out], Op.SUM, scale)
        parts = as_tensor(out).split([result.numel() for result in placed.results])
        for result, part, adds in zip(placed.results, parts, added, strict=True):
            values = part.view(result.shape)
            if adds:
                result.add_(values)
            else:
                result.copy_(values)

    @property
    def _rank(self) -> int:
        return self._group.comm.rank

    # --- at the end of backward -----------------------------------------------------

    def reduce(self, hooked: Collection[torch.Tensor], incomplete: bool) -> bool:
        """Reduce what has not been reduced, wait, and give this rank's pieces their gradients."""
        if not self._complete:
            self._begin()
        begin = time.perf_counter()
        self._finish_buckets()
        learning = list(self._numbers)
        flags = [*(p in self._present for p in learning), incomplete]
        call = CallSignature(step_call(self._group), f"{self._label}.flags", (len(flags),))
        any_incomplete: bool = self._group.run(call, lambda: self._exchange_flags(flags))
        self._waited += time.perf_counter() - begin
        for p in learning:
            p.grad = self._visible[p] if p in self._added else None
        self._steps += 1
        self._adopt_order()
        self._begin_pass()
        return any_incomplete

    def _exchange_flags(self, own: Sequence[bool]) -> bool:
        """Learn which gradients any rank has, and show them to the optimizer.

        Args:
            own: whether this rank has that of each parameter, and may have more; empty: none.

        Returns:
            Whether any rank may have more.
        """
        flags = np.zeros(len(self._numbers) + 1, np.int64)
        flags[: len(own)] = own
        self._group.comm.allreduce(flags, Op.MAX)
        self._added.update(p for p, exists in zip(self._numbers, flags, strict=False) if exists)
        self._sharded.show_gradients(self._added)
        return bool(flags[-1])

    def _finish_buckets(self) -> None:
        """Send the remaining buckets, and wait for all."""
        errors = []
        try:
            while self._next < len(self._buckets):
                self._send()
        except Exception as error:
            errors.append(error)
        for work in self._works:
            try:
                work.wait()
            except Exception as error:
                errors.append(error)
        self._failed = False
        if errors:
            self._begin_pass()
            raise errors[0]

    def _adopt_order(self) -> None:
        """Fill buckets from now on in the order in which rank 0 has got its first gradients."""
        if not self._has_order:
            self._has_order = True
            seen = {p: number for number, p in enumerate(self._complete)}
            order = np.array([seen.get(p, len(seen)) for p in self._order], np.int64)
            call = CallSignature("gather", f"{self._label}.order")
            table = self._group.run(call, lambda: self._group.comm.allgather_into_array(order))
            self._order = [self._order[i] for i in np.argsort(table[0], kind="stable")]
            self._numbers = {}
            self._plan_if_changed()

    def begin_step(self) -> None:
        """Forget what passes before have added up."""
        self._added.clear()

    def abandon(self) -> None:
        """Wait for the buckets that have been sent in this step, and forget it."""
        if self._next:
            self._finish_buckets()
            self.any_rank([False])  # Until then others may read this rank's buffers.
        self._begin_pass()

    def add(self, results: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Add gradients that are reduced already."""
        self._visible.forget_norms()
        for p, result in results.items():
            self._sharded.changes.note_added(p, result, p in self._added)
            self._sharded.add_gradient(p, result, p in self._added)
            self._added.add(p)
            p.grad = self._visible[p]
        self._sharded.show_gradients(self._added)

    def traffic(self) -> Traffic:
        """Return the steps, the bytes this rank sent, and the seconds it waited so far."""
        size = self._group.comm.size
        whole = sum(p.nbytes for p in self._numbers)
        sent = sum(placed.buffer.own.nbytes for placed in self._buckets) + whole
        bytes_of = self._steps * (size - 1) // size
        return Traffic(self._steps, bytes_of * sent, self._waited, 2 * bytes_of * whole)


def _typed(buffer: Buffer, nbytes: int, dtype: torch.dtype) -> Buffer:
    """View the front of a buffer of bytes as another type."""
    kind: Any = dtype
    if isinstance(buffer.own, np.ndarray):
        kind = host_view(torch.empty(0, dtype=dtype)).dtype
    views = [view[:nbytes].view(kind) for view in buffer.views]
    return Buffer(buffer.own[:nbytes].view(kind), views)
