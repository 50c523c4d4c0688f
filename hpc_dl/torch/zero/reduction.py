"""Schedule the gradient reduction of a sharded optimizer, overlapped with backward.

``ShardedReduction`` reduce-scatters the gradients, both for ``shard="optimizer"`` (ZeRO-1) and for
``shard="gradients"`` (ZeRO-2). With gradient accumulation, the former reduces only the last
backward pass of a step, and the latter every pass. Compressors and elastic jobs need full
gradients, so ``FullBucketReduction`` all-reduces them instead.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any

import numpy as np
import torch
import xxhash

from hpc_dl.comm import Op, Work
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.comm.streams import disturbs_capture, submit_on_device
from hpc_dl.core.arrays import torch_view
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync import Traffic
from hpc_dl.sync.optimizer_compression import warn_of_complex
from hpc_dl.sync.ordered_calls import OrderedCalls, run_now
from hpc_dl.sync.parameters import check_parameters
from hpc_dl.sync.reducer import BUCKET_BYTES, DEVICE_BUCKET_BYTES, OVERLAP_BYTES
from hpc_dl.torch.memory import to_dense
from hpc_dl.torch.parameters import NamedParameters, check_grad_dtype, describe, from_rank_0
from hpc_dl.torch.sync.buckets import BucketOptions, BucketReduction, described
from hpc_dl.torch.sync.reduction import GradientReduction, Gradients, UnfusedReduction
from hpc_dl.torch.zero.agreement import step_call
from hpc_dl.torch.zero.device_layout import bucket_bytes
from hpc_dl.torch.zero.gradient import ShardedGradient, VisibleGradients
from hpc_dl.torch.zero.parameters import ShardedParameters
from hpc_dl.torch.zero.reduce_scatter import (
    DEVICE_SLOTS,
    SLOTS,
    BucketExchange,
    BufferedExchange,
    DeviceExchange,
    InPlaceExchange,
    ScheduledBucket,
    can_add_in_place,
    can_scatter_on_device,
)
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep


def sharded_reduction(
    named: NamedParameters, group: Group, options: BucketOptions, sharded: ShardedParameters
) -> GradientReduction:
    """Return the reduction that suits the options. Collective: every rank must call it."""
    policy = options.policy
    formats = [policy.wire_format(*described(name, p)) for name, p in named]
    if group.is_elastic:
        return FullBucketReduction(named, group, options, sharded)
    if policy.auto is None and all(form.scheme is None for form in formats):
        warn_of_complex(policy, (described(name, p) for name, p in named), group.comm.rank)
        return ShardedReduction(named, group, options, sharded)
    if sharded.shards_gradients:
        raise OptionError(
            "shard='gradients' supports only compression='none' and casts such as 'fp16', "
            "because other compressors need full gradients. Use shard='optimizer', or another "
            "compression"
        )
    return FullBucketReduction(named, group, options, sharded)


class ShardedReduction(GradientReduction):
    """Reduce-scatters the gradients of one optimizer, so that each rank keeps only its shards.

    Gradients are freed bucket by bucket, so no rank ever holds all of them.
    """

    def __init__(
        self,
        named: NamedParameters,
        group: Group,
        options: BucketOptions,
        sharded: ShardedParameters,
    ):
        """Compare the parameters across ranks. Collective: every rank must call it."""
        self._named, self._group, self._op = list(named), group, options.op
        self._names = {p: name for name, p in named}
        self._unfused = UnfusedReduction(named, group, options.op)
        """Reduces the gradients that backward adds after the buckets have been reduced."""
        self._label = self._unfused.label
        self._steps = 0
        self.observers = self._unfused.observers
        self._options = options
        self._sharded = sharded
        self._agreement = sharded.agreement
        self._order = [p for _, p in reversed(named) if p.numel()]
        """The expected order in which backward completes the gradients."""
        self._buckets: Sequence[ScheduledBucket] = ()
        self._numbers: dict[torch.Tensor, list[int]] = {}
        """The buckets of each parameter that requires a gradient."""
        self._numbers_by_id: dict[int, list[int]] = {}
        """The buckets of each parameter by its ID, whose hash takes no Python call."""
        after = options.predivide / (group.comm.size if options.op is Op.AVERAGE else 1)
        self._factors = 1.0 / options.predivide, after
        """The factors on each rank's gradients, and on their sum."""
        self.exchange: BucketExchange = BufferedExchange(sharded, *self._factors)
        self._overlap = self._has_order = False
        self._flags_differed = False
        """Whether the ranks had gradients for different parameters in the last pass."""
        self._plans = 0
        self._waited = 0.0
        self._rates = ""
        self._batch = ""
        self._visible = VisibleGradients(self._order, sharded, group, self._label)
        """The proxies that scripts find in ``p.grad``."""
        self._joined = [self._register("flags", lambda _: self._exchange_flags(present=()))]
        """The handlers with which this rank serves the others' steps after ``join()``."""
        self._added = set[torch.Tensor]()
        """The parameters whose shards already have a gradient from an earlier pass of this step."""
        group.register(f"{self._label}.pass", self)  # type: ignore[arg-type]
        self._begin_pass()

    def _begin_pass(self) -> None:
        self._missing = [len(bucket.parameters) for bucket in self._buckets]
        """The number of incomplete gradients in each bucket."""
        self._next = 0
        """The first bucket that has not been sent."""
        self._calls = OrderedCalls()
        self._complete: dict[int, None] = {}
        """The IDs of the parameters whose gradients are complete, in that order."""
        self._present = set[torch.Tensor]()
        """The parameters for which this rank has sent a gradient."""

    def combine(self, gradients: Gradients) -> dict[torch.Tensor, torch.Tensor]:
        """Reduce gradients outside the buckets; see ``GradientReduction.combine``."""
        return self._unfused.combine(gradients)

    def any_rank(self, flags: Iterable[bool]) -> list[bool]:
        """Return for each flag whether it is set on any rank. Collective."""
        return self._unfused.any_rank(flags)

    # --- the plan -------------------------------------------------------------------

    def _plan_if_changed(self) -> None:
        """Plan the buckets again if the set of trainable parameters has changed. Collective."""
        learning = [p for p in self._order if p.requires_grad]
        if self._plans and [*map(id, self._numbers)] == [*map(id, learning)]:
            return
        self._sharded.weights.check_places(self._sharded.names)
        self._plans += 1
        policy = self._options.policy
        sent = {}
        check_parameters(self._group, describe([x for x in self._named if x[1].requires_grad]))
        for name, p in self._named:
            wire = policy.wire_format(*described(name, p)).dtype
            sent[p] = torch_view(np.empty(0, wire)).dtype
        sent = {p: sent[p] for p in learning}
        kind: Any = BufferedExchange
        if can_add_in_place(self._sharded, sent):
            kind = InPlaceExchange
        elif can_scatter_on_device(self._sharded, sent):
            kind = DeviceExchange
        if not isinstance(self.exchange, kind):
            self.exchange = kind(self._sharded, *self._factors)
        self._buckets = self.exchange.plan(sent)
        self._numbers = {p: [] for p in learning}
        for number, bucket in enumerate(self._buckets):
            for p in bucket.parameters:
                self._numbers[p].append(number)
        self._numbers_by_id = {id(p): numbers for p, numbers in self._numbers.items()}
        self._overlap = sum(p.nbytes for p in learning) >= OVERLAP_BYTES
        del self._joined[1:]  # They refer to the old buckets.
        for number in range(len(self._buckets)):
            take = partial(self._reduce_zeros, number)
            self._joined.append(self._register(f"{self._plans}.{number}", take))
        self._begin_pass()

    def _register(self, name: str, take: Callable[[JoinedStep], object]) -> JoinedStep:
        step = JoinedStep(take)
        self._group.register(f"{self._label}.{name}", step)
        return step

    # --- during backward ------------------------------------------------------------

    def complete(self, parameters: list[torch.Tensor]) -> None:
        """Record gradients that backward has completed, and send the buckets that are full."""
        if not self._complete:
            self._begin()
        complete = self._complete
        missing = self._missing
        for p in parameters:
            if id(p) in complete:
                raise UnsupportedError(
                    f"another backward pass computed the gradient of {self._names[p]!r} before "
                    "the previous one was reduced (shard='gradients'). Activation checkpointing "
                    "with use_reentrant=True does this if some parameters are unused; pass "
                    "use_reentrant=False"
                )
            complete[id(p)] = None
            for number in self._numbers_by_id.get(id(p), ()):
                missing[number] -= 1
        if disturbs_capture(self._group.comm, self._agreement.device):
            return
        while self._overlap and self._next < len(self._buckets) and not self._missing[self._next]:
            self._count_waiting(self._send())

    def _count_waiting(self, seconds: float) -> None:
        """Record time spent waiting for others, so that this rank is not taken for a straggler."""
        self._waited += seconds
        clock.reduction += seconds

    def _begin(self) -> None:
        """Prepare for the first gradients of a pass."""
        if self._added and self._sharded.changes and self._group.first_present is not None:
            raise UnsupportedError(
                "gradients were changed between two backward passes of a step, which ranks that "
                "have called join() cannot follow with shard='gradients'. Clip or scale them after "
                "the last pass, or use shard='optimizer'"
            )
        self._agreement.reset()
        self._plan_if_changed()
        self._visible.forget_norms()
        self._sharded.changes.forget()
        self._rates = self._options.rates_to_compare()
        self._batch = "" if self.last_batch is None else self.last_batch()

    @property
    def next_batch(self) -> int:
        """The number of gradients that the next bucket still needs."""
        return max(1, self._missing[self._next]) if self._next < len(self._missing) else 1

    @property
    def bucket_bytes(self) -> int:
        """The bytes of gradients that are sent together."""
        sent = {p: p.dtype for p in self._order if p.requires_grad}
        if not can_scatter_on_device(self._sharded, sent):
            return BUCKET_BYTES
        return bucket_bytes(sum(p.nbytes for p in sent), self._group.comm.size, DEVICE_BUCKET_BYTES)

    @property
    def has_begun(self) -> bool:
        """Whether gradients of this step may be in flight."""
        return bool(self._next)

    @torch.no_grad()
    def _send(self) -> float:
        """Start reducing the next bucket, and return the seconds spent waiting."""
        number, begin = self._next, time.perf_counter()
        if isinstance(self.exchange, DeviceExchange):
            if number >= DEVICE_SLOTS:
                self._calls.wait_for(number - DEVICE_SLOTS)
        elif number >= SLOTS:
            # In shared memory, other ranks read a buffer until they start on the next bucket.
            self._calls.wait_for(number - SLOTS + 1)
        waited = time.perf_counter() - begin
        self.exchange.load(number, self._take(self._buckets[number]))
        self._next += 1
        begin = time.perf_counter()
        self._calls.submit(self._start, partial(self._reduce, number))
        return waited + time.perf_counter() - begin

    def _start(self, call: Callable[[], object]) -> Work:
        """Run a collective in a side stream, on the communication thread, or right away."""
        comm = self._group.comm
        if self._agreement.uses_streams:
            return submit_on_device(comm, call, self._agreement.device)
        if self._overlap and self.exchange.in_background:
            return comm.submit(call)
        return run_now(partial(comm.run, call))

    def _take(self, bucket: ScheduledBucket) -> dict[torch.Tensor, torch.Tensor]:
        """Return the gradients of a bucket, and clear ``p.grad`` where no later bucket needs it."""
        gradients = {}
        for p in bucket.parameters:
            grad = p.grad
            if grad is not None and p.requires_grad and type(grad) is not ShardedGradient:
                if grad.is_sparse:  # Convert it once for all of its buckets.
                    grad = p.grad = self._dense(p, grad)
                gradients[p] = grad
        if self.observers:
            self.observe([gradients[p] for p in bucket.last if p in gradients])
        self._present.update(gradients)
        _record_stream(gradients.values())
        for p in bucket.last:
            p.grad = None  # Backward can reuse its memory.
        return gradients

    def _dense(self, p: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        if not self._options.sparse_as_dense:
            raise UnsupportedError(
                f"the gradient of {self._names[p]!r} is sparse, which shard=... does not support; "
                "pass sparse_as_dense=True to DistributedOptimizer, or sparse=False to the layer"
            )
        return to_dense(gradient)

    def _reduce(self, number: int) -> None:
        """Agree on a bucket if necessary, and reduce it."""
        name = f"{self._label}.{self._plans}.{number}"
        what = step_call(self._group)
        call = CallSignature(what, name, op=self._op.value, rates=self._rates, batch=self._batch)
        self._agreement.agree(call)
        if number == 0:
            self._agreement.settle()
            self._group.tell_joined(sorted(self._names[p] for p in self._added))
        self.exchange.reduce(number, self._added)

    def _reduce_zeros(self, number: int, _: JoinedStep) -> None:
        """After ``join()``, contribute zeros to a bucket, and receive this rank's shards."""
        if number == 0:
            # Either side may have dropped passes: a GradScaler does, and zero_grad() before join().
            added = set(self._group.tell_joined())
            self._added = {p for name, p in self._named if name in added}
        self.exchange.load(number, {})
        self.exchange.reduce(number, self._added)

    # --- at the end of backward -----------------------------------------------------

    def reduce(self, hooked: Collection[torch.Tensor], incomplete: bool) -> bool:
        """Reduce the remaining buckets, wait for all, and attach the gradients to the shards."""
        is_repeated = False
        if not self._complete:
            is_repeated = any(p.grad is self._visible[p] for p in self._order)
            self._begin()
        begin = time.perf_counter()
        self._finish_buckets()
        learning = list(self._numbers)
        any_incomplete = self._agree_on_flags(incomplete)
        self._waited += time.perf_counter() - begin
        self._visible.is_pending = False
        proxies, added = self._visible.proxies, {*map(id, self._added)}
        for p in learning:
            try:
                p.grad = proxies[id(p)] if id(p) in added else None
            except RuntimeError:
                check_grad_dtype(self._names[p], p)
                raise
        self._steps += 1
        self._adopt_order()
        self._begin_pass()
        if is_repeated and not self._added:  # The zeros of this pass have replaced the shards.
            raise UnsupportedError(
                "no rank has called backward() since the gradients were last used or discarded, "
                "and a sharded optimizer (shard=...) cannot use them again. Call zero_grad() "
                "before a step that has no gradients"
            )
        return any_incomplete

    def _agree_on_flags(self, incomplete: bool, joins: bool = False) -> bool:
        call = CallSignature(step_call(self._group), f"{self._label}.flags", (len(self._numbers),))
        exchange = partial(self._exchange_flags, self._present, incomplete, joins)
        return self._agreement.run(call, exchange)

    def _exchange_flags(
        self, present: Collection[torch.Tensor], incomplete: bool = False, joins: bool = False
    ) -> bool:
        """Find out which gradients exist on any rank, and expose those to the optimizer.

        The ranks compare a hash, and exchange one flag per parameter only if they differ.

        On GPUs this is the step's second host collective. The flags could travel in the last
        bucket, as they do without sharding, but ``joins`` cannot, because every host would have to
        wait for its device to read it. A rank that joins after an error in backward still owns
        shards, so the others must announce their clipping and all-gather to it. The first bucket's
        agreement comes too early for that, and cannot be dropped either: the buckets would be
        issued without a rank that has joined since the last step.

        Args:
            present: The parameters for which this rank has sent a gradient.
            incomplete: Whether further backward passes may add gradients on this rank.
            joins: Whether this rank is about to call ``join()``.

        Returns:
            Whether any rank is incomplete.
        """
        comm = self._group.comm
        if len(present) == len(self._numbers):
            flags = np.ones(len(present), np.int64)
        else:
            flags = np.array([p in present for p in self._numbers], np.int64)
        digest = xxhash.xxh3_64_intdigest(flags.tobytes()) >> 1
        row = np.array([digest, -digest, incomplete, joins], np.int64)
        if self._flags_differed:  # They probably differ again, as with a mixture of experts.
            row, flags = np.split(comm.allreduce(np.concatenate([row, flags]), Op.MAX), [len(row)])
        else:
            comm.allreduce(row, Op.MAX)
        largest, negated_smallest, any_incomplete, any_joins = row.tolist()
        differ = largest != -negated_smallest
        if differ and not self._flags_differed:
            comm.allreduce(flags, Op.MAX)
        self._flags_differed = differ
        if any_joins:
            self._agreement.reset()
        self._added.update(self._numbers if flags.all() else compress(self._numbers, flags))
        self._sharded.attach_gradients(self._added)
        return bool(any_incomplete)

    def finish_with_zeros(self) -> None:
        """Before ``join``, complete a pass that an error has interrupted; see ``UnagreedStep``."""
        if self._next and self._agreement.is_settled:
            for p in self._numbers:
                p.grad = None
            self._finish_buckets()
            self._agree_on_flags(incomplete=False, joins=True)
            self._begin_pass()
        self._agreement.reset()

    def _finish_buckets(self) -> None:
        """Send the remaining buckets, and wait for all."""
        try:
            try:
                while self._next < len(self._buckets):
                    self._send()
            finally:
                self._calls.wait()
        except Exception:
            self._begin_pass()
            raise

    def _adopt_order(self) -> None:
        """After the first pass, reorder the buckets as rank 0 received its gradients."""
        if not self._has_order:
            self._has_order = True
            seen = {key: number for number, key in enumerate(self._complete)}
            order = np.array([seen.get(id(p), len(seen)) for p in self._order], np.int64)
            call = CallSignature("gather", f"{self._label}.order")
            comm = self._group.comm
            agreed = self._group.run(call, lambda: max_over_ranks(comm, from_rank_0(comm, order)))
            self._order = [self._order[i] for i in np.argsort(agreed, kind="stable")]
            self._numbers = {}
            self._plan_if_changed()

    def show_pending(self, complete: Iterable[torch.Tensor]) -> None:
        """Replace gradients that have been sent by proxies that raise until they are reduced.

        Clipping would silently skip them if they stayed None.
        """
        self._visible.is_pending = True
        for p in complete:
            if p.grad is None and (p in self._present or p in self._added):
                p.grad = self._visible[p]

    def keep_only(self, kept: Collection[torch.Tensor]) -> None:
        """Discard what earlier passes have accumulated for all other parameters."""
        self._added.intersection_update(kept)

    def begin_step(self) -> None:
        """Discard what earlier passes have accumulated."""
        self._added.clear()
        self._visible.is_pending = False

    def abandon(self) -> None:
        """Wait for the buckets in flight, and discard the step."""
        if self._next:
            self._finish_buckets()
            self._agreement.reset()
            self.any_rank([False])  # A barrier: others may still read this rank's buffers.
        self._begin_pass()

    def add(self, results: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Accumulate full gradients that have already been reduced."""
        self._visible.forget_norms()
        for p, result in results.items():
            self._sharded.changes.note_added(p, result, p in self._added)
            self._sharded.add_gradient(p, result, p in self._added)
            self._added.add(p)
        for p in self._added:
            p.grad = self._visible[p]
        self._sharded.attach_gradients(self._added)

    def traffic(self) -> Traffic:
        """Return the number of steps, the bytes sent by this rank, and its waiting time so far."""
        size = self._group.comm.size
        whole = sum(p.nbytes for p in self._numbers)
        sent = sum(bucket.nbytes for bucket in self._buckets) + whole
        bytes_of = self._steps * (size - 1) // size
        return Traffic(self._steps, bytes_of * sent, self._waited, 2 * bytes_of * whole)


class FullBucketReduction(BucketReduction):
    """All-reduces the gradients of a sharded optimizer, for compressors and elastic jobs.

    Compressors need full gradients. In an elastic job each rank keeps its own, so that the
    survivors of a failure can repeat the reduction.
    """

    def __init__(
        self,
        named: NamedParameters,
        group: Group,
        options: BucketOptions,
        sharded: ShardedParameters,
    ):
        """Compare the parameters across ranks. Collective: every rank must call it."""
        super().__init__(named, group, options)
        self._sharded = sharded
        sharded.expect_whole_gradients()

    def reduce(self, hooked: Collection[torch.Tensor], incomplete: bool) -> bool:
        """All-reduce the gradients, and attach views of them to this rank's shards."""
        any_incomplete = super().reduce(hooked, incomplete)
        self._sharded.agreement.settle()
        self._sharded.follow_ranks()
        self._sharded.set_gradients({p: p.grad for p in hooked})
        return any_incomplete

    def add(self, results: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Accumulate gradients that have already been reduced."""
        super().add(results)
        self._sharded.set_gradients({p: p.grad for p in results})


def _record_stream(gradients: Iterable[torch.Tensor]) -> None:
    """Keep the memory of gradients from being reused until the current stream has copied them.

    They are freed right away, and a branch of the model may have allocated them in another stream.
    """
    stream = None
    for gradient in gradients:
        if not gradient.is_cpu:
            if stream is None:
                stream = torch.get_device_module(gradient.device).current_stream(gradient.device)
            gradient.record_stream(stream)
