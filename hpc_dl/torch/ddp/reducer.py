"""Reduce and compress the gradient buckets of ``DistributedDataParallel`` over a communicator.

DDP packs a bucket's gradients back to back. If gradients that share one scheme make up most of the
bucket, they are compressed in place. The others, such as biases, are copied to small buffers and
back.
"""

import sys
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from hpc_dl.comm import Communicator, Op, SerialCommunicator
from hpc_dl.comm.small_collectives import differs_across_ranks
from hpc_dl.comm.streams import host_runs_ahead, is_resident, submit_on_device
from hpc_dl.compress import Policy
from hpc_dl.compress.device import stays_on_device
from hpc_dl.core.arrays import Bucket, BucketLayout, Parameter, host_view, is_host_device
from hpc_dl.core.arrays.gpus import DeviceTimer, refuse_capture
from hpc_dl.core.patches import at_end_of_backward
from hpc_dl.errors import OptionError
from hpc_dl.sync import Reducer, Saved, Traffic
from hpc_dl.sync.bucket_compression import BucketCompression
from hpc_dl.sync.optimizer_compression import OptimizerCompression, compressed_names
from hpc_dl.sync.parameters import DeferredReplicaGuard, ParameterSpec, check_parameters
from hpc_dl.sync.rank_state import CHOICE_KEY, with_current_names
from hpc_dl.sync.reducer import BucketPlan, plan_buckets
from hpc_dl.sync.step_end import StepEnd
from hpc_dl.sync.traffic import allreduce_bytes, sum_traffic
from hpc_dl.torch.compression import CASTS
from hpc_dl.torch.memory import to_dense
from hpc_dl.torch.parameters import NamedParameters
from hpc_dl.torch.patches import follow_loss_scale
from hpc_dl.torch.sync.buckets import as_tensor, described, device_buffer
from hpc_dl.torch.sync.reduction import allreduce_sparse
from hpc_dl.world import CallSignature, Group

#: The largest fraction of gaps in a buffer that is compressed in place, since gaps are sent too.
MOST_GAPS = 0.1


class Copied(NamedTuple):
    """A gradient that is copied to a separate buffer for its reduction."""

    place: slice
    """The gradient's slice of DDP's bucket."""
    own: torch.Tensor


class DdpBucket:
    """Averages the gradients of one DDP bucket in every step."""

    def __init__(
        self,
        group: Group,
        compression: OptimizerCompression,
        parameters: Sequence[Parameter],
        device: torch.device,
    ):
        """Agree with the other ranks on the bucket. Collective: every rank must call it.

        Args:
            parameters: The gradients, in their order and dtype within the bucket.
            device: The bucket's device.

        Raises:
            MismatchError: On all ranks, if their parameters or compression differ.
            OptionError: On all ranks, if any has loaded the state of another model.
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
        self._is_resident = not on_host and is_resident(group.comm, device)
        self._places = _places(parameters)
        self._whole = None if on_host and device.type != "cpu" else _most(plan, parameters)
        layout = plan.layout if self._whole is None else self._in_place(plan.layout, self._whole)
        buffers: list[Any] = []
        for number, bucket in enumerate(layout.buckets):
            if number == self._whole:  # DDP's bucket replaces it in every step.
                buffers.append(np.empty(0, bucket.dtype))
            elif on_host:
                buffers.append(group.comm.allocate(bucket.nbytes).view(bucket.dtype)[: bucket.size])
            else:
                buffers.append(device_buffer(device, bucket))
        self._call = CallSignature("reduce", self.name, op=Op.AVERAGE.value)
        self._compression = compression
        bucket_compression = None
        if compressors:
            bucket_compression = BucketCompression(
                group.comm,
                layout,
                plan.schemes,
                limits=policy.limits,
                seed=policy.seed,
                device=None if on_host else device,
            )
        self.reducer = Reducer(
            group.comm,
            layout,
            Op.AVERAGE,
            buffers=buffers,
            compression=bucket_compression,
            dense_bytes=sum(p.nbytes for p in parameters),
        )
        self._copied = [
            Copied(self._places[p.name], as_tensor(buffers[number][offset : offset + p.size]))
            for number, bucket in enumerate(layout.buckets)
            for p, offset in zip(bucket.parameters, bucket.offsets, strict=True)
            if number != self._whole
        ]
        compression.add_reducer(self.name, self.reducer)

    def _in_place(self, layout: BucketLayout, number: int) -> BucketLayout:
        """Return a layout in which bucket ``number`` is DDP's own bucket."""
        buckets = list(layout.buckets)
        dtype, parameters, _, _ = buckets[number]
        offsets = tuple(self._places[p.name].start for p in parameters)
        buckets[number] = Bucket(dtype, parameters, offsets, sum(p.size for p in self.parameters))
        return BucketLayout(tuple(buckets))

    def agree(self) -> None:
        """Check that all ranks have compression states of this model and the same step.

        Raises:
            MismatchError: On all ranks, if the states differ.
            OptionError: On all ranks, if any has loaded the state of another model.
        """
        self._compression.agree(self._call)

    def reduce(self, bucket: torch.Tensor, may_lack: bool = False) -> None:
        """Average the gradients across ranks, in place.

        Args:
            bucket: DDP's flat bucket.
            may_lack: Whether some gradients may be missing on all ranks, and so be zeros.
        """
        compression = self.reducer.compression
        if not may_lack or compression is None:
            self._reduce(bucket)
            return
        # DDP discards the result for a gradient that no rank has, so its residual must not change.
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
    """Copy tensors, in one kernel if they all have the same dtype and device."""
    if len({(x.dtype, x.device) for x in (*targets, *sources)}) == 1:
        torch._foreach_copy_(targets, sources)
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def _places(parameters: Sequence[Parameter]) -> dict[str, slice]:
    ends = np.cumsum([p.size for p in parameters]).tolist()
    return {p.name: slice(end - p.size, end) for p, end in zip(parameters, ends, strict=True)}


def _most(plan: BucketPlan, parameters: Sequence[Parameter]) -> int | None:
    """Return the index of the bucket that holds nearly all gradients in their own dtype, if any."""
    size = sum(p.size for p in parameters)
    for number, bucket in enumerate(plan.layout.buckets):
        covered = sum(p.size for p in bucket.parameters)
        if bucket.dtype == parameters[0].dtype and covered >= (1 - MOST_GAPS) * size:
            return number
    return None


if TYPE_CHECKING:
    from torch._C._distributed_c10d import GradBucket as GradBucket
else:  # A torch without torch.distributed trains over the other communicators.
    GradBucket = getattr(dist, "GradBucket", None)

#: DDP's default bucket size, in bytes.
BUCKET_BYTES = 25 << 20
#: The number of steps after which DDP has rebuilt its buckets, even with ``static_graph=True``.
_REBUILT_AFTER = 2
#: The entry, in the state of a bucket's first compressed parameter, that lists all its members.
_BUCKET_KEY = "ddp_bucket"
#: One communicator per process group, shared by its models, whose threads and ports last for the
#: job. The group is kept alive too: a model that was its last owner would join its threads while
#: holding the GIL, for which a gloo thread may be waiting.
_communicators: dict[Any, Communicator] = {}
Result = torch.futures.Future[torch.Tensor]


def connect(process_group: dist.ProcessGroup) -> Communicator:
    """Return a separate communicator for a process group's ranks, since DDP uses the group."""
    if process_group not in _communicators:
        if process_group.size() == 1:
            _communicators[process_group] = SerialCommunicator()
        else:
            from hpc_dl.comm.torch.communicator import make_group

            _communicators[process_group] = make_group(process_group)
    return _communicators[process_group]


class PassWatch:
    """Finds out whether the script applies averaged gradients, discards them, or adds to them.

    DDP does not tell its hook where a step ends, so this observes the optimizers, and whether the
    script has cleared one gradient. That is the first to become ready, so no bucket precedes it,
    and no other view of its bucket has changed their common version counter.
    """

    def __init__(self, compression: OptimizerCompression, named: NamedParameters):
        self._compression = compression
        self._ids = {id(p) for _, p in named}
        self._parameter: torch.Tensor | None = None
        self._hook: RemovableHandle | None = None
        self._is_averaged = False
        """Whether gradients were averaged since the last update."""
        self._has_joined = False
        self._has_repeats = False
        """Whether the script is known to add to averaged gradients."""
        self._version = -1
        """The version of the averaged gradient, which is recorded only after such a repeat."""
        _all_watches().add(self)

    def watch(self, p: torch.Tensor) -> None:
        """Check the gradient of a parameter in the next pass, unless an update comes first."""
        if torch._C._current_graph_task_id() == -1:  # DDP's `join()` has called the hook.
            self._is_averaged = False
            self._has_joined = True
            return
        self._is_averaged = True
        if p is not self._parameter:
            if self._hook is not None:
                self._hook.remove()
            self._parameter = p
            self._hook = p.register_hook(_WeakHook(self._before_accumulation))
        if self._has_repeats:
            # DDP writes its results in a callback that it queues later than this one.
            at_end_of_backward(lambda: at_end_of_backward(partial(self._record, p)))

    def _record(self, p: torch.Tensor) -> None:
        self._version = -1 if p.grad is None else p.grad._version

    def is_updated_by(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether an optimizer holds any of the model's parameters."""
        return any(id(p) in self._ids for group in optimizer.param_groups for p in group["params"])

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Commit the compression state if an optimizer has updated the model."""
        if self.is_updated_by(optimizer):
            self._is_averaged = False
            self._compression.commit()

    def _before_accumulation(self, _: torch.Tensor) -> None:
        compression = self._compression
        is_averaged = self._is_averaged
        self._is_averaged = False
        if self._has_joined:  # The other ranks have applied what this one has sent meanwhile.
            self._has_joined = False
            compression.commit()
        if not is_averaged:
            return
        if compression.has_uncommitted or compression.compounding_scheme() is not None:
            assert self._parameter is not None
            grad = self._parameter.grad
            # Only the values reveal `grad.data.zero_()`, but a loop that is known to repeat passes
            # must not wait for the device in each of them.
            if grad is None or (grad._version != self._version and not to_dense(grad).any()):
                compression.roll_back()
            else:
                self._has_repeats = True
                compression.check_repeat("Run all passes but the last under no_sync()")


@cache
def _all_watches() -> weakref.WeakSet[PassWatch]:
    """Return the watches that are told of every optimizer's steps, including later optimizers'."""
    watches = weakref.WeakSet[PassWatch]()

    def after_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
        for watch in list(watches):
            watch.after_step(optimizer)

    register_optimizer_step_post_hook(after_step)
    return watches


class _WeakHook:
    """A hook that calls a method, and does not keep its object alive."""

    #: Saving or copying the parameter drops this hook, without a warning.
    __torch_unserializable__ = True

    def __init__(self, method: Callable[..., None]):
        self._method = weakref.WeakMethod(method)

    def __call__(self, *arguments: object) -> None:
        if (method := self._method()) is not None:
            method(*arguments)


class DdpReduction:
    """Averages the gradients of one model, bucket by bucket.

    After the first step, DDP rebuilds its buckets in the order in which gradients became ready. The
    compression state moves with the gradients. A resumed run is compressed in the saved buckets
    until then, because blocks, selections and random numbers depend on the bucket.
    """

    def __init__(
        self,
        named: NamedParameters,
        process_group: dist.ProcessGroup,
        policy: Policy,
        guard: bool = True,
        may_lack: bool = False,
        excludes_joined: Callable[[], bool] = lambda: False,
    ):
        """Connect the model's ranks. Collective: every rank calls it in its first step.

        Args:
            guard: Whether to check periodically that the replicas are equal.
            may_lack: Whether a step may leave parameters without a gradient on all ranks.
            excludes_joined: Returns whether averages exclude the ranks that have run out of
                batches, as in ``join(divide_by_initial_world_size=False)``.
        """
        self._named, self._names = named, {id(p): name for name, p in named}
        self._group, self._process_group = Group(connect(process_group)), process_group
        self._compression = OptimizerCompression(self._group, policy)
        follow_loss_scale(self._compression, (p for _, p in named))
        self._passes: PassWatch | None = None
        self._guard = DeferredReplicaGuard(self._group, guard)
        self._may_lack = may_lack
        self._excludes_joined = excludes_joined
        self._divisor = process_group.size()
        """The number of ranks over which this step's gradients are averaged."""
        self._reduces = process_group.size() > 1 or policy.takes_momentum
        self._buckets: dict[str, DdpBucket] = {}
        """Maps each parameter to the bucket that holds its gradient."""
        self._saved_buckets: list[tuple[int, ...]] = []
        """The compressed buckets of the run that this one resumes, as indices into ``named``."""
        self._averaged: set[str] = set()
        """The first parameters of the modules that this step has averaged."""
        self._steps, self._waited, self._cast = 0, 0.0, Traffic(0, 0, 0.0)
        self._timer: DeviceTimer | None = None
        """Times the wait for the gradients, where the host only enqueues their reduction."""
        self._end = StepEnd(self._group, self._compression, records=False)
        device = named[0][1].device
        if not is_host_device(device) and host_runs_ahead(self._group.comm):
            self._timer = DeviceTimer(device)

    def follow_updates(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Tell applied gradients from discarded ones, if an optimizer holds the parameters.

        Updates by hand or through master copies are invisible, so every reduction then counts.
        """
        if self._compression.policy.is_dense_or_cast:
            return
        passes = PassWatch(self._compression, self._named)
        if any(map(passes.is_updated_by, optimizers)):
            self._passes = passes
            self._compression.awaits_commit = True

    def start(self, bucket: GradBucket) -> Result:
        """Start averaging a bucket in place.

        Raises:
            ReplicaDivergenceError: On all ranks, if their parameters have diverged.
            MismatchError: On all ranks, if their models or compression differ.
        """
        began, gradients, parameters = time.perf_counter(), bucket.buffer(), bucket.parameters()
        if bucket.index() == 0:
            self._refuse_capture()
            self._steps += 1
            self._update_saved_buckets()
            self._compare_replicas()
            self._divisor = self._count_ranks()
            if self._reduces and self._passes is not None:
                self._passes.watch(parameters[0])
        names = [self._name(p) for p in parameters]
        cast = None if gradients.is_sparse else self._compression.final_cast(names)
        if not self._reduces:
            return _completed(gradients)
        if cast is not None:
            self._assign(names, None)
            return self._start_cast(gradients, CASTS[cast].wire_dtype)
        if self._divisor != self._process_group.size():  # the reducers divide by all ranks
            gradients.mul_(self._process_group.size() / self._divisor)
        self._note_bucket(bucket.is_last(), gradients.device)
        if gradients.is_sparse:
            reduce = partial(self._reduce_rows, names[0], parameters[0], gradients)
        else:
            dtype = described("", gradients).dtype
            pairs = zip(names, parameters, strict=True)
            specs = [Parameter(name, tuple(p.shape), dtype) for name, p in pairs]
            parts, first = self._split_as_saved(specs), bucket.index() == 0
            found = [self._find(part, gradients.device) for part in parts]
            if parts == [specs]:
                reduce = partial(self._reduce, found[0], gradients, first)
            else:
                reduce = partial(self._reduce_parts, found, _places(specs), gradients, first)
        last = began if bucket.is_last() else None
        return self._start(lambda: self._finish(reduce(), last), gradients.device)

    def _refuse_capture(self) -> None:
        if self._reduces:
            refuse_capture("The gradient reduction of hvd.comm_hook or hvd.shard_in_node")

    def average(self, parameters: Sequence[Parameter], gradients: torch.Tensor) -> None:
        """Average the gradients of one FSDP module in place, synchronously.

        Args:
            parameters: The module's parameters. When they appear again, a new step has begun.
            gradients: Their gradients, concatenated.

        Raises:
            ReplicaDivergenceError: On all ranks, if their parameters have diverged.
        """
        if parameters[0].name in self._averaged or not self._steps:
            self._refuse_capture()
            self._averaged.clear()
            self._steps += 1
            if self._reduces and self._guard.due():
                self._guard.compare(self._values())
        self._averaged.add(parameters[0].name)
        cast = self._compression.final_cast([p.name for p in parameters])
        if cast is not None and self._reduces:
            self._start_cast(gradients, CASTS[cast].wire_dtype).wait()
        elif self._reduces:
            bucket = self._find(parameters, gradients.device)
            self._group.comm.run(lambda: self._reduce(bucket, gradients))

    def _note_bucket(self, is_last: bool, device: torch.device) -> None:
        """Record, in backward's stream, that a bucket is full."""
        timed = None if self._timer is None else device
        self._end.note_gradient(timed)
        if is_last:
            self._end.end_backward(timed)
            if self._timer is not None:
                self._timer.start()

    def _name(self, p: torch.Tensor) -> str:
        name = self._names.get(id(p))
        if name is None:
            raise OptionError(
                "this communication hook belongs to another model; call comm_hook() for each model"
            )
        return name

    def _compare_replicas(self) -> None:
        if self._reduces and self._guard.due() and not self._count_joined():
            self._guard.compare(self._values())

    def _count_ranks(self) -> int:
        """Return the number of ranks by which this step's gradients are divided."""
        size = self._process_group.size()
        return max(1, size - self._count_joined()) if self._excludes_joined() else size

    def _count_joined(self) -> int:
        """Count the ranks that wait in DDP's ``join()``; they call hooks outside of backward."""
        joined = np.array([torch._C._current_graph_task_id() == -1], np.int64)
        return int(self._group.comm.allreduce(joined, Op.SUM)[0])

    def _values(self) -> Iterator[tuple[str, Any]]:
        """Yield this rank's local values of each parameter."""
        for name, p in self._named:
            local = getattr(p, "to_local", p.detach)()  # a shard is a DTensor
            yield name, host_view(local.detach().cpu())

    # --- one bucket -----------------------------------------------------------------

    def _start_cast(self, gradients: torch.Tensor, wire: torch.dtype | None) -> Result:
        """All-reduce a bucket over the model's own process group, cast to ``wire`` if given."""
        size = self._process_group.size()
        sent = gradients if wire is None else gradients.to(wire)
        sent.div_(self._divisor)
        nbytes, dense = allreduce_bytes(sent.nbytes, size), allreduce_bytes(gradients.nbytes, size)
        self._cast = sum_traffic([self._cast, Traffic(0, nbytes, 0.0, dense)])
        work = dist.all_reduce(sent, group=self._process_group, async_op=True)
        result: Result = work.get_future().then(
            lambda done: gradients if sent is gradients else gradients.copy_(done.value()[0])
        )
        return result

    def _start(self, reduce: Callable[[], torch.Tensor], device: torch.device) -> Result:
        """Start reducing a bucket, after the work that this thread has enqueued.

        On an accelerator this thread issues the collectives itself, so that they have the same
        order on all ranks relative to those of other process groups, such as SyncBatchNorm's.
        """
        on_host = device.type == "cpu"
        future: torch.futures.Future[Any] = torch.futures.Future(
            devices=[] if on_host else [device]
        )

        def run() -> None:
            try:
                future.set_result(reduce())
            except Exception as error:
                future.set_result(error)

        if on_host:
            self._group.comm.submit(run)
        else:  # The future records the side stream, for which DDP's stream will wait.
            submit_on_device(self._group.comm, run, device)
        return future.then(_value)

    def _reduce(
        self, bucket: DdpBucket, gradients: torch.Tensor, first: bool = False
    ) -> torch.Tensor:
        compression = self._compression
        compression.attach_reducer(bucket.reducer)
        if first:  # Once per step is enough: DDP keeps the buckets in one order on all ranks.
            bucket.agree()
        bucket.reduce(gradients, self._may_lack)
        if compression.has_pending_residuals:
            compression.flush_residuals(bucket.results(gradients), Op.AVERAGE, 1.0)
        return gradients

    def _reduce_parts(
        self, parts: list[DdpBucket], places: dict[str, slice], gradients: torch.Tensor, first: bool
    ) -> torch.Tensor:
        """Average a bucket through copies that are laid out as ``parts``."""
        for part in parts:
            views = [gradients[places[p.name]] for p in part.parameters]
            result = self._reduce(part, torch.cat(views), first and part is parts[0])
            _copy(views, list(part.results(result).values()))
        return gradients

    def _reduce_rows(self, name: str, p: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        """Average the sparse gradient of an embedding."""
        policy = self._compression.policy
        group = self._group
        result, traffic = allreduce_sparse(p, gradient, Op.AVERAGE, policy, name, group)
        self._cast = sum_traffic([self._cast, traffic])
        return result

    def _finish(self, result: torch.Tensor, last: float | None) -> torch.Tensor:
        """Return a bucket's result, and end the step if it was the last bucket.

        Args:
            last: For the last bucket, the time at which backward ended; otherwise None.
        """
        if last is not None:
            compression, waited = self._compression, time.perf_counter() - last
            device = None if is_host_device(result.device) else result.device
            if self._timer is None:
                self._waited += waited
            else:
                self._timer.stop()
                self._waited += sum(seconds for seconds, _ in self._timer.completed())
            if self._end.finish(self._dense_parameters, BUCKET_BYTES, device, last):
                compression.detach_reducers()
                self._buckets.clear()
        return result

    # --- the buckets of DDP ---------------------------------------------------------

    def _update_saved_buckets(self) -> None:
        """Forget the saved buckets once DDP has rebuilt its own, or if the ranks' differ."""
        if self._steps > _REBUILT_AFTER:
            self._saved_buckets = []
        elif self._steps == 1 and self._reduces:
            comm, own = self._group.comm, np.array([hash(tuple(self._saved_buckets))], np.int64)
            if comm.run(lambda: differs_across_ranks(comm, own)).any():
                self._saved_buckets = []  # The first bucket's agreement explains what differs.

    def _split_as_saved(self, parameters: list[Parameter]) -> list[list[Parameter]]:
        """Divide a bucket into the saved buckets that it contains, and the rest."""
        if not self._saved_buckets:
            return [parameters]
        numbers = self._numbers()
        rest = {numbers[p.name]: p for p in parameters}
        parts = []
        for saved in self._saved_buckets:
            if all(number in rest for number in saved):
                parts.append([rest.pop(number) for number in saved])
        return [*parts, list(rest.values())] if rest else parts

    def _numbers(self) -> dict[str, int]:
        return {name: number for number, (name, _) in enumerate(self._named)}

    def _find(self, parameters: Sequence[Parameter], device: torch.device) -> DdpBucket:
        """Return the ``DdpBucket`` of these gradients; the ranks agree on it on first use."""
        found = self._buckets.get(parameters[0].name)
        if found is None or found.parameters != tuple(parameters):
            found = self._group.comm.run(partial(self._make, parameters, device))
        return found

    def _make(self, parameters: Sequence[Parameter], device: torch.device) -> DdpBucket:
        made = DdpBucket(self._group, self._compression, parameters, device)
        self._compression.attach_reducer(made.reducer)
        self._assign([p.name for p in parameters], made)
        return made

    def _assign(self, names: Sequence[str], bucket: DdpBucket | None) -> None:
        """Assign gradients to a bucket, or to none, and free the buckets that become empty."""
        before = self._different()
        for name in names:
            if bucket is None:
                self._buckets.pop(name, None)
            else:
                self._buckets[name] = bucket
        for old in set(before) - set(self._different()):
            self._compression.remove_reducer(old.name)

    def _dense_parameters(self) -> list[Parameter]:
        return [p for bucket in self._different() for p in bucket.parameters]

    def _different(self) -> list[DdpBucket]:
        return list(dict.fromkeys(self._buckets.values()))

    # --- state and traffic ----------------------------------------------------------

    def state(self) -> Saved:
        """Return this rank's compression state, by parameter."""
        saved, numbers = self._compression.state_dict(), self._numbers()
        for bucket in self._different():
            name = next(iter(compressed_names(bucket.reducer)), None)
            if name in saved:
                members = np.array([numbers[p.name] for p in bucket.parameters], np.int64)
                saved[name] = saved[name] | {_BUCKET_KEY: members}
        return saved

    def load(self, saved: Saved) -> None:
        """Load the compression state; a state of another model makes the next step fail."""
        known = {name for name, _ in self._named} | {CHOICE_KEY}
        saved = with_current_names(saved, known)
        other = next((name for name in saved if name not in known), None)
        if other is not None:
            self._compression.reject_state(
                f"the compression state includes a parameter {other!r}, which is not among this "
                f"model's {len(self._named)} parameters (first: {self._named[0][0]!r}); load the "
                "state of the same model"
            )
            return
        saved = {name: dict(state) for name, state in saved.items()}
        buckets = [state.pop(_BUCKET_KEY) for state in saved.values() if _BUCKET_KEY in state]
        if not self._steps:
            self._saved_buckets = sorted(tuple(members.tolist()) for members in buckets)
        self._compression.load_state_dict(saved)

    def report_loss(self, loss: float) -> None:
        """Pass this rank's loss to the compression guard."""
        self._compression.report_loss(loss)

    def traffic(self) -> Traffic:
        """Return steps, bytes sent, and seconds between the end of backward and the results."""
        total = sum_traffic([self._compression.traffic(), self._cast])
        return total._replace(steps=self._steps, wait_seconds=self._waited)


def _completed(gradients: torch.Tensor) -> Result:
    future = Result()
    future.set_result(gradients)
    return future


def _value(done: torch.futures.Future[Any]) -> torch.Tensor:
    """Return the result of a reduction, or raise its error."""
    result = done.value()
    if isinstance(result, Exception):
        raise result
    tensor: torch.Tensor = result
    return tensor
