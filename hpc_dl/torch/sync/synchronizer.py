"""Decide when the gradients of a wrapped optimizer are reduced: during backward, or in ``step()``.

Hooks count the backward passes that have given each parameter a gradient. As soon as the last
pass of a step is over, the gradients are reduced: so scripts find final gradients after
``backward()``, as under PyTorch's DDP, and may clip them.

Which parameters have gradients may differ between ranks, and one step may take several calls of
``backward()``. What a further call adds after the reduction is reduced in ``step()``. From the next
step on ``step()`` reduces all gradients, and it is an error to change them before. A step that has
fewer passes than ``backward_passes_per_step`` is also reduced in ``step()``; changing its local
gradients first is only a warning, because scaling them is correct.

With ``shard="gradients"`` and several passes per step, every call of ``backward()`` is reduced.
"""

import copy
import functools
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch.autograd import Variable

from hpc_dl.comm import Op, Work
from hpc_dl.comm.elastic.communicator import stays_alone
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import host_view
from hpc_dl.core.arrays.gpus import DeviceTimer, gpu_module, has_streams
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import HpcDlError, MismatchError, OptionError
from hpc_dl.sync import ReplicaGuard, Saved, Traffic
from hpc_dl.sync.optimizer_compression import warn_of_unused_state
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.step_monitor import end_step, monitor_of
from hpc_dl.torch.memory import to_dense
from hpc_dl.torch.parameters import NamedParameters, count_microbatches
from hpc_dl.torch.sync.adasum import AdasumReduction
from hpc_dl.torch.sync.buckets import BucketOptions, BucketReduction
from hpc_dl.torch.sync.reduction import Reduction, UnfusedReduction
from hpc_dl.torch.zero.gradient import OpenGradients, ShardedGradient
from hpc_dl.torch.zero.parameters import ShardedParameters
from hpc_dl.torch.zero.reduction import ShardedReduction, sharded_reduction
from hpc_dl.world import ProcessSet, current
from hpc_dl.world.collectives import allreduce_start


class ReadyGradients(list[torch.Tensor]):
    """Parameters that backward has given a gradient, until a synchronizer takes them.

    It takes many at a time, as for a small layer its code takes longer than the gradient.
    """

    def __init__(self, on_batch: Callable[[], None]):
        """Begin with none.

        Args:
            on_batch: a method, called when there are as many as ``batch``. It is not kept alive:
                the garbage collector does not see what a parameter's hooks keep, so the parameters
                and their synchronizer would keep each other for ever.
        """
        self.batch: float = 1
        self._streams: dict[torch.device, Any] = {}
        """For each accelerator, a stream that is ordered after all its gradients of this step."""
        self._on_batch = weakref.WeakMethod(on_batch)
        weakref.finalize(on_batch.__self__, self.reset)  # type: ignore[attr-defined]

    def add(self, p: torch.Tensor) -> None:
        """Add a parameter; this is its hook."""
        if not p.is_cpu:
            self._follow_stream(p.device)
        self.append(p)
        if len(self) >= self.batch:
            on_batch = self._on_batch()
            if on_batch is None:
                self.reset()
            else:
                on_batch()

    def take(self) -> list[torch.Tensor]:
        """Remove and return all."""
        for device in list(self._streams):
            self._follow_stream(device)
        taken = self[:]
        del self[: len(taken)]  # Autograd has a thread for each device.
        return taken

    def _follow_stream(self, device: torch.device) -> None:
        """Order the current stream after the earlier gradients of this step.

        Autograd runs a hook in the stream of its layer's forward pass. If a model uses several
        streams, a bucket is filled and sent from one that has not computed all of its gradients.
        """
        stream = _current_stream(device)
        if stream is None:
            return
        before = self._streams.get(device, stream)
        if before != stream:
            stream.wait_stream(before)
            for p in self[:]:
                if p.device == device and p.grad is not None and not p.grad.is_sparse:
                    p.grad.record_stream(stream)  # It is freed once it has been copied.
        self._streams[device] = stream

    def reset(self) -> None:
        """Forget all, and wait for the next one."""
        self.clear()
        self._streams.clear()
        self.batch = 1


def _current_stream(device: torch.device) -> Any:
    query = _stream_query(device)
    return None if query is None else query(device)


@functools.cache
def _stream_query(device: torch.device) -> Any:
    return gpu_module(device).current_stream if has_streams(device) else None


class DeviceClock:
    """Corrects the host's step times by the device's, which are known a few steps later."""

    def __init__(self, device: torch.device):
        """Time the work on ``device``; on the CPU the host's times are right already."""
        self._timers = (DeviceTimer(device), DeviceTimer(device)) if has_streams(device) else None
        """One timer runs from the start of a step to the end of backward, the other while the
        device is idle because the host waits for other ranks."""
        self._idle = 0.0

    def end_backward(self, seconds: float) -> None:
        """Report that the host has enqueued all of backward.

        Args:
            seconds: from the last reduction until now, as the host sees it.
        """
        if self._timers is not None:
            self._timers[0].stop((clock.times().steps, seconds))
            clock.wait_for_device, clock.idle_timer = self._wait, None

    def end_reduction(self) -> None:
        """Report that the host has enqueued the reduction, or waited for it."""
        if self._timers is not None:
            step, clock.idle_timer = self._timers
            step.start()
            self._report(*self._timers)

    def _wait(self) -> None:
        if self._timers is not None:
            self._timers[0].wait()
            self._report(*self._timers)

    def _report(self, step: DeviceTimer, idle: DeviceTimer) -> None:
        for on_device, (number, on_host) in step.completed():
            # Counting the idle time as compute would make all ranks look as slow as a straggler.
            self._idle += sum(seconds for seconds, _ in idle.completed())
            stalled = min(self._idle, on_device)
            self._idle -= stalled
            clock.move_to_compute(on_device - stalled - on_host)
            clock.device_steps.append((number, on_device - stalled))


class SampleWeights:
    """Makes the average over the ranks one over their samples.

    A gradient is multiplied by this rank's samples, divided by the mean over the ranks, before it
    is sent. That mean is of the step before: the present one arrives with the gradients, which are
    corrected if it has changed.
    """

    def __init__(self, process_set: ProcessSet):
        """Give all ranks the same weight until ``count`` is called."""
        self._process_set, self._name = process_set, ""
        self._since: tuple[int, int] | None = None
        """Since when all ranks know the same mean."""
        self._own = self._mean = 0.0
        self._result = np.zeros(1)
        """This rank's samples, and then their mean over the ranks."""
        self._work: Work | None = None
        self._scaled = set[torch.Tensor]()
        """Parameters whose gradients of this step are multiplied already."""

    def count(self, number: float, is_late: bool) -> None:
        """Set this rank's samples in this and later steps; all ranks call it before the same one.

        Args:
            is_late: gradients of this step are reduced already.

        Raises:
            OptionError: no samples, or another number than that of gradients which were sent.
        """
        if not number > 0:
            raise OptionError(f"count_samples({number}); give a number above 0")
        if number != self._own and (is_late or self._work is not None):
            raise OptionError(
                f"count_samples({number:g}) between backward(), which has reduced the gradients, "
                "and step(): call it before backward()"
            )
        self._own = float(number)

    def begin_like(self, other: "SampleWeights") -> None:
        """Have the samples of another optimizer."""
        self._own = other._own

    def scale(self, parameters: Iterable[torch.Tensor], wait: bool) -> None:
        """Multiply gradients that are about to be sent; all ranks call this in each step.

        Args:
            wait: for the samples of the other ranks, where results cannot be corrected later.
        """
        if not self._own:
            return
        if self._work is None:
            group = self._process_set.group()
            if self._since != (since := (group.joins, group.generation)):
                self._since, self._mean = since, 0.0
                self._name = group.name("samples", None)
            self._result[0] = self._own
            # Not the sum: where a rank is lost, some know sooner than others by what to divide it.
            self._work = allreduce_start(
                self._result, Op.AVERAGE, 1.0, self._name, self._process_set
            )
            if wait or not self._mean:
                self._mean = self._new_mean()
        new = [p for p in parameters if p.grad is not None and p not in self._scaled]
        self._scaled.update(new)
        _multiply(new, self._own / self._mean)

    def correct(self, parameters: Iterable[torch.Tensor]) -> None:
        """Correct the results of a step; all ranks call this."""
        if self._work is not None:
            mean = self._new_mean()
            _multiply([p for p in parameters if p.grad is not None], self._mean / mean)
            self._mean = mean
            self.forget()

    def scaled(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a gradient that is reduced by itself, after the others of its step."""
        return gradient * (self._own / self._mean) if self._own else gradient

    def forget(self) -> None:
        """Forget the gradients of a step."""
        if self._work is not None:
            with suppress(PeerFailedError):  # which has ended the step, under `hvd.elastic.run`
                self._work.wait()
        self._work = None
        self._scaled.clear()

    def _new_mean(self) -> float:
        assert self._work is not None
        self._work.wait()
        return float(self._result[0])


def _multiply(parameters: list[torch.Tensor], factor: float) -> None:
    """Multiply gradients in place."""
    if abs(factor - 1.0) > 1e-15:  # Averages of equal numbers are rounded.
        for p in parameters:
            assert p.grad is not None
            p.grad.detach().mul_(factor)


class GradientSynchronizer:
    """Reduces the gradients of a wrapped optimizer, and has all that wrapping adds to its state."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named: NamedParameters,
        options: GradientOptions,
        passes: int,
        sharded: ShardedParameters | None = None,
    ):
        """Prepare; ``start`` agrees with the other ranks.

        Args:
            named: the parameters of the optimizer, in the same order on all ranks; also those
                that need no gradient yet.
            passes: backward passes of one step.
            sharded: the same parameters, if the ranks have divided them.
        """
        self._optimizer = weakref.ref(optimizer)
        self.named, self.options, self.passes = named, options, passes
        self.sharded = sharded
        self.waits_in_step = True
        """Whether ``step`` reduces; False within ``skip_synchronize()``."""
        self.synchronized = False
        """Whether the script has called ``synchronize()`` in this step."""
        self.states_differ = False
        """Whether ranks have loaded optimizer states of their own."""
        self._adasum: AdasumReduction | None = None
        """Combines the ranks' steps, and then gradients are not reduced."""
        self._reduction: Reduction | None = None
        """A ``BucketReduction``, unless the compression is a class with Horovod's interface."""
        device = named[0][1].device if named else torch.device("cpu")
        self._device = None if device.type == "cpu" else device
        self._device_clock = DeviceClock(device)
        self._guard: ReplicaGuard | None = None
        self._saved: Saved = {}
        """The compression state with which ``start`` begins."""
        self._hooks = list[Any]()
        """Handles that remove the hooks of parameters."""
        self._unhooked = list[torch.Tensor]()
        """Parameters that have not needed a gradient yet."""
        self._passes_done: dict[torch.Tensor, int] = {}
        """How many passes of this step have given each hooked parameter a gradient."""
        self._completed = 0
        """The number of gradients that have had all their passes."""
        self._callback_queued = False
        self._in_hook = threading.RLock()
        self._ready = ReadyGradients(self._on_gradients)
        self._reduced: tuple[torch.Tensor, torch.Tensor | None] | None = None
        """After the reduction: a parameter and its gradient; another gradient means a new step."""
        self._incomplete = False
        """Whether backward may give any rank more after the reduction."""
        self._unreduced: list[tuple[torch.Tensor, torch.Tensor, int]] = []
        """Gradients that the script can see before they are reduced, and their versions."""
        self._accumulated: list[tuple[torch.Tensor, torch.Tensor, int]] = []
        """Local gradients that still expect passes, and their versions after the last one."""
        self._warned_of_short_step = False
        self._open = OpenGradients(self._on_further_pass)
        self._pass_reduced = False
        """Whether each pass is reduced, and none has started since the last reduction."""
        self._microbatches = count_microbatches(named)
        self._from_others: dict[torch.Tensor, torch.Tensor] = {}
        """Reduced gradients of parameters for which this rank may compute more."""
        self._late: dict[torch.Tensor, torch.Tensor] = {}
        """What backward has added after the reduction."""
        self._reduces_late = False
        """Whether a step takes several calls of ``backward()``, so that ``step`` reduces."""
        self._samples = SampleWeights(options.process_set)

    # --- start, copy, grow --------------------------------------------------------------

    def start(self) -> None:
        """Compare the parameters over the ranks and hook them; all ranks must call this."""
        current().optimizers.add(self)
        self._make_reduction()
        process_set = self.options.process_set
        included = process_set.included()
        group = self._group = process_set.group() if included else current().group
        if self._reduction is not None:
            monitor_of(group)
        self._guard = ReplicaGuard(
            group.comm,
            self._weights,
            enabled=self.options.guard and included,
            none_joined=group.none_joined,
            count=group.counter("steps"),
        )
        if self._saved:
            self.load_compression_state(self._saved)

    def _weights(self) -> Iterator[tuple[str, Array]]:
        if self.sharded is not None:
            self.sharded.weights.wait()
        return ((name, host_view(p.detach().cpu())) for name, p in self.named)

    def _make_reduction(self) -> None:
        options, process_set = self.options, self.options.process_set
        alone = stays_alone(current().comm)
        if not process_set.included() or (alone and not options.takes_momentum):
            return
        group, optimizer = process_set.group(), self._optimizer()
        assert optimizer is not None
        if options.op is Op.ADASUM:
            self._adasum = AdasumReduction(self.named, group, options.compression)
            return
        if isinstance(options.compression, Policy):
            bucket_options = BucketOptions.of(options, optimizer, self.named)
            if self.sharded is None:
                self._reduction = BucketReduction(self.named, group, bucket_options)
            else:
                self._reduction = sharded_reduction(self.named, group, bucket_options, self.sharded)
        else:
            self._reduction = UnfusedReduction(
                self.named, group, options.op, options.compression, options.sparse_as_dense
            )
        self._unhooked = [p for _, p in self.named if p not in self._passes_done]
        self._hook_parameters()

    @property
    def reduction(self) -> Reduction | None:
        """The reduction of the gradients; None where there is nothing to reduce.

        A copy of an optimizer starts when it is first used, which must happen on all ranks.
        """
        if self._guard is None:
            self.start()
        return self._reduction

    @property
    def combines(self) -> bool:
        """Whether this rank combines gradients or steps with others."""
        return self.reduction is not None or self._adasum is not None

    @property
    def buckets(self) -> BucketReduction | None:
        """The reduction, if it uses fusion buckets and so has a compression state."""
        reduction = self.reduction
        return reduction if isinstance(reduction, BucketReduction) else None

    def copy_for(
        self, optimizer: torch.optim.Optimizer, memo: dict[int, Any]
    ) -> "GradientSynchronizer":
        """Return a copy for a copy of the optimizer; it has not started.

        Args:
            memo: of ``copy.deepcopy``; has the copies of the parameters.
        """
        options = self.options._replace(groups=copy.deepcopy(self.options.groups, memo))
        named = copy.deepcopy(self.named, memo)
        copied = GradientSynchronizer(optimizer, named, options, self.passes)
        copied.waits_in_step, copied.synchronized = self.waits_in_step, self.synchronized
        copied._samples.begin_like(self._samples)
        copied.states_differ, copied._saved = self.states_differ, self.compression_state()
        return copied

    def add_parameters(self, named: NamedParameters) -> None:
        """Reduce the gradients of further parameters, too; all ranks must call this."""
        before = self.reduction
        self.named = [*self.named, *named]
        self._make_reduction()
        if before is not None:
            before.abandon()
            self.begin_step()
        if isinstance(self._reduction, BucketReduction):
            assert isinstance(before, BucketReduction)
            self._reduction.take_over(before)

    # --- during backward ----------------------------------------------------------------

    def _hook_parameters(self) -> None:
        """Hook the gradients of parameters that need them by now."""
        thawed = [p for p in self._unhooked if p.requires_grad]
        if thawed:
            for p in thawed:
                self._hooks.append(p.register_post_accumulate_grad_hook(self._ready.add))
            self._passes_done.update(dict.fromkeys(thawed, 0))
            self._unhooked = [p for p in self._unhooked if not p.requires_grad]

    def _on_gradients(self) -> None:
        """Handle gradients during backward, and have those that follow handled at its end."""
        if self._optimizer() is None:  # It was replaced, and the garbage collector has yet to come.
            self._ready.reset()
            return
        with self._in_hook:  # Autograd has a thread for the CPU and one for each device.
            self._open.close()
            self._pass_reduced, self._accumulated = False, []
            self._count_passes(in_hook=True)
            if not self._callback_queued:
                self._callback_queued = True
                Variable._execution_engine.queue_callback(self._end_of_backward)

    def _on_further_pass(self, kept: Collection[torch.Tensor]) -> None:
        """Discard the sharded gradients that the script has set to None since the last pass."""
        if self._pass_reduced and isinstance(self._reduction, ShardedReduction):
            if kept:
                self._reduction.keep_only(kept)
            else:
                self.begin_step()

    def _count_passes(self, in_hook: bool = False) -> None:
        """Count a backward pass of parameters; have gradients reduced after the last one.

        Args:
            in_hook: this is called by a hook of the last parameter. If the script has added others,
                which may change the gradient, that one waits for the next call.
        """
        parameters, complete = self._ready.take(), []
        late = self._reduced is not None and self._is_same_step(*self._reduced)
        # None are left where the thread of another device has taken them.
        if in_hook and parameters and len(parameters[-1]._post_accumulate_grad_hooks) > 1:
            self._ready.append(parameters.pop())
        for p in parameters:
            count = self._passes_done[p] = self._passes_done[p] + 1
            if count > self.passes:
                self._reduced = None  # If the script continues, step() makes replicas equal again.
                raise HpcDlError(
                    f"the gradient of {self._name(p)!r} was computed {count} times since the "
                    f"last step(); backward_passes_per_step is {self.passes}. Call step(), or "
                    "zero_grad() of this optimizer, after each backward(), or raise "
                    "backward_passes_per_step"
                )
            if late:
                self._collect_late(p)
            elif count == self.passes or self._reduces_each_pass:
                complete.append(p)
        if complete:
            self._samples.scale(complete, wait=self.sharded is not None)
            self._completed += len(complete)
            self._reduction.complete(complete)  # type: ignore[union-attr]
        self._ready.batch = self._reduction.next_batch  # type: ignore[union-attr]

    def _name(self, p: torch.Tensor) -> str:
        return next(name for name, other in self.named if other is p)

    def _end_of_backward(self) -> None:
        """Reduce the gradients, unless ``step`` will do it."""
        self._callback_queued = False
        if self._ready:
            self._count_passes()
        self._ready.batch = 1
        counts, each_pass = self._passes_done, self._reduces_each_pass
        if not self._completed and not self._late:  # passes are missing
            self._accumulated = _with_versions([p for p, count in counts.items() if count])
            return
        # Reentrant checkpoints call backward() within backward().
        nested = torch._C._current_autograd_node() is not None
        passes = max(counts.values()) if each_pass else self.passes
        more = nested and any(n < passes and p.requires_grad for p, n in counts.items())
        if (self._reduces_late and not each_pass) or self._late or more:
            complete = [p for p, count in counts.items() if count == self.passes]
            if isinstance(self._reduction, ShardedReduction) and not nested:
                self._reduction.show_pending(complete)
            self._unreduced = _with_versions(complete)
            return
        self._unreduced.clear()
        self._reduce()
        if not each_pass:
            first = next(p for p, count in counts.items() if count == self.passes)
            self._reduced = first, first.grad
            return
        self._completed = 0
        if passes % self._microbatches:
            # Within a pipeline step, some schedules add to `p.grad` without running any hook.
            for p in counts:
                p.grad = None
        else:
            self._pass_reduced = True
            self._open.open(counts)

    @torch.no_grad()
    def _reduce(self) -> None:
        """Reduce all gradients; all ranks must call this."""
        self._hook_parameters()
        incomplete: list[torch.Tensor] = []
        if self._completed < len(self._passes_done) and not self._reduces_each_pass:
            incomplete = [p for p in self._passes_done if self._needs_passes(p)]
        assert self._reduction is not None
        self._samples.scale(self._passes_done, wait=self.sharded is not None)
        begin = time.perf_counter()
        self._device_clock.end_backward(clock.since_last_step())
        self._incomplete = self._reduction.reduce(self._passes_done.keys(), bool(incomplete))
        self._samples.correct(self._passes_done)
        self._device_clock.end_reduction()
        end_step(self._group, begin, self._device)
        for p in incomplete:
            if p.grad is not None and not isinstance(p.grad, ShardedGradient):
                self._from_others[p], p.grad = p.grad, p.grad.clone()
        if self.sharded is not None and self.sharded.has_whole_gradients:
            self.sharded.set_gradients({p: p.grad for p in incomplete})  # which scripts clip
        elif self.sharded is not None:
            self._open.open(incomplete)

    @property
    def _reduces_each_pass(self) -> bool:
        """Whether each pass of a step is reduced, as this rank keeps no gradients of others."""
        return self.sharded is not None and self.sharded.keeps_rows_only and self.passes > 1

    def _needs_passes(self, p: torch.Tensor) -> bool:
        """Return whether a hooked parameter needs further backward passes in this step."""
        return self._passes_done[p] < self.passes and p.requires_grad

    # --- gradients after the reduction --------------------------------------------------

    def _is_same_step(self, p: torch.Tensor, grad: torch.Tensor | None) -> bool:
        """Return whether gradients were kept since the reduction; else begin a new step.

        A script may drop a step, by ``zero_grad()`` of the model or as a GradScaler does.
        """
        if p.grad is grad:
            return True
        self.begin_step()
        return False

    def _collect_late(self, p: torch.Tensor) -> None:
        """Keep what backward has added after the reduction, to reduce it by itself."""
        assert p.grad is not None
        reduced = self._from_others.get(p)
        new = p.grad.detach() if reduced is None else p.grad.detach() - reduced
        self._late[p] = self._late[p] + new if p in self._late else new
        p.grad = None if reduced is None else reduced.clone()

    def _reduce_late(self, reduction: Reduction) -> None:
        """Reduce the late gradients of any rank; all ranks call this."""
        try:
            self._reduces_late = reduction.any_rank([bool(self._late)])[0]
        except MismatchError as error:
            # On a device, the other ranks do not look for this unless the first step had it.
            error.add_note(
                "This rank called backward() again after the gradients were reduced, and another "
                "rank did not. Add up the losses and call backward() once, or call it equally "
                "often on all ranks"
            )
            raise
        if not self._reduces_late:  # the usual case, where a parameter is not used
            return
        reduction.stop_tracking_passes()
        late = {p: self._samples.scaled(gradient) for p, gradient in self._late.items()}
        reduction.add(reduction.combine({p: late.get(p) for _, p in self.named}))

    # --- in the methods of the optimizer ------------------------------------------------

    def count_samples(self, number: float) -> None:
        """Weight the gradients of this and later steps by the samples of each rank.

        Raises:
            OptionError: gradients are not averaged, or are on their way.
        """
        if self.options.op is not Op.AVERAGE:
            raise OptionError(
                f"count_samples({number:g}) with op={self.options.op.value}: only an average has "
                "weights; leave out one of them"
            )
        is_late = self._reduced is not None and self._is_same_step(*self._reduced)
        self._samples.count(number, is_late)

    def finish(self) -> None:
        """Reduce what has not been reduced; the gradients are then final."""
        reduction = self.reduction
        if reduction is not None:
            if self._ready:  # An exception has ended backward().
                self._count_passes()
            self._check_unreduced()
            self._warn_of_local_changes()
            if self._reduced is None and not self._pass_reduced:
                self._reduce()
            if (self._incomplete or self._late) and not self._reduces_late:
                self._reduce_late(reduction)
            self.begin_step()
        else:
            if self.options.sparse_as_dense:
                for _, p in self.named:
                    p.grad = None if p.grad is None else to_dense(p.grad)
            if self._group.comm.size == 1:
                end_step(self._group, time.perf_counter())

    def _check_unreduced(self) -> None:
        """Refuse gradients that were changed before they were reduced."""
        for p, grad, version in self._unreduced:
            if p.grad is not grad or grad._version != version:
                raise HpcDlError(
                    f"the gradient of {self._name(p)!r} was changed after backward(), but before "
                    "it was reduced: this step has several calls of backward(). Call "
                    "optimizer.synchronize() after the last of them, before gradients are clipped, "
                    "unscaled or cleared"
                )

    def _warn_of_local_changes(self) -> None:
        """Warn once if the gradients of a short step were changed before they were reduced."""
        for p, grad, version in () if self._warned_of_short_step else self._accumulated:
            if p.grad is not None and (p.grad is not grad or grad._version != version):
                self._warned_of_short_step = True
                warnings.warn(
                    f"the gradient of {self._name(p)!r} was changed before it was reduced: this "
                    f"step has only {self._passes_done[p]} of {self.passes} backward passes. "
                    "Scaling by a constant is correct, but a nonlinear change such as clipping has "
                    "acted on each rank's local gradients. Call optimizer.synchronize() first, or "
                    "call set_backward_passes_per_step() before a shorter step",
                    stacklevel=5,
                )
                return

    def has_gradients(self) -> bool:
        """Return whether backward has computed any since the last step."""
        return self.reduction is not None and any(self._passes_done.values())

    def take_step(self, own_step: Callable[[], Any]) -> Any:
        """Take the optimizer's own step; with Adasum, combine those of all ranks."""
        if self._guard is None:
            self.start()
        return own_step() if self._adasum is None else self._adasum.step(own_step)

    def end_step(self) -> None:
        """Compare the replicas after a step of the optimizer if it is due."""
        self.synchronized = False
        if self._guard is not None:
            self._guard.after_step()

    def clear(self) -> None:
        """Forget the gradients of this step.

        Raises:
            HpcDlError: they are being reduced.
        """
        reduction = self.reduction
        if reduction is not None:
            self._hook_parameters()
            if self._reduced is None and reduction.has_begun:
                raise HpcDlError(
                    "zero_grad() was called between backward() and step(), while gradients are "
                    "being reduced; call step() or synchronize() first"
                )
            self.begin_step()
        self.synchronized = False

    def abandon(self) -> None:
        """Forget a step that has begun; all ranks must call this."""
        if self.reduction is not None:
            self.reduction.abandon()
            self.begin_step()
        self.synchronized = False

    def discard_step(self) -> None:
        """Forget a step that has begun, and its gradients; all ranks must call this.

        If the process set has ended, as its ranks have changed, so does this: the script makes
        another set, and another optimizer.
        """
        if self.options.process_set.process_set_id is None:
            while self._hooks:
                self._hooks.pop().remove()
        else:
            self.abandon()
        for _, p in self.named:
            p.grad = None

    def begin_step(self) -> None:
        """Forget what is known of the gradients of the step before."""
        self._ready.reset()
        self._passes_done = dict.fromkeys(self._passes_done, 0)
        self._completed = 0
        if self._reduction is not None:
            self._reduction.begin_step()
        self._callback_queued, self._reduced = False, None
        self._unreduced.clear()
        self._pass_reduced, self._accumulated = False, []
        self._open.close()
        self._samples.forget()
        self._from_others.clear()
        self._late.clear()

    # --- state and record ---------------------------------------------------------------

    def compression_state(self) -> Saved:
        """Return what compression keeps between steps on this rank, by parameter."""
        if self._guard is None:
            return self._saved
        return {} if self.buckets is None else self.buckets.compression_state()

    def load_compression_state(self, saved: Saved) -> None:
        """Replace that by what ``compression_state`` returned."""
        if self.buckets is None:
            warn_of_unused_state(saved)
        else:
            self.buckets.load_compression_state(saved)

    def traffic(self) -> Traffic:
        """Return the steps, the bytes this rank sent, and the seconds it waited so far."""
        reduction = self._reduction or self._adasum
        return Traffic(0, 0, 0.0) if reduction is None else reduction.traffic()


def _with_versions(parameters: list[torch.Tensor]) -> list[tuple[torch.Tensor, torch.Tensor, int]]:
    """Return each parameter that has a gradient, with that gradient and its version counter."""
    return [(p, p.grad, p.grad._version) for p in parameters if p.grad is not None]
