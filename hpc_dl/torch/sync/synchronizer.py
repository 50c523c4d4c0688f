"""Hook a wrapped optimizer's gradients, and decide when they are reduced.

Hooks count the backward passes that have given each parameter a gradient. The gradients are reduced
as soon as the last pass of a step ends, so scripts see final gradients after ``backward()``, as
under DDP, and may clip them.

A further pass through the same parameters repeats the reduction, as under DDP. The earlier result
is equal on all ranks, so averaging leaves it unchanged, and it does not matter whether the script
has cleared it. ``_obstacle`` names the options for which this does not hold.

A further pass through only other parameters need not happen on all ranks, so its "late" gradients
are reduced in ``step()``. From the next step on, ``step()`` reduces all gradients, and changing
them earlier is an error. A step with fewer passes than ``backward_passes_per_step`` is also reduced
in ``step()``; changing its local gradients first only warns, because scaling them is correct.
In both cases a ``GradScaler`` finishes the reduction first, so all ranks see the same overflows.

Between such passes, a bucket in flight can be neither added to nor discarded. Actor-critic loops do
both, so the gradients are held back until ``TRIAL_STEPS`` steps have done neither.

With ``shard="gradients"`` and several passes per step, every call of ``backward()`` is reduced.

Several optimizers may have the same parameters. The one that was wrapped or cleared last claims
them, and suspends the others. Only optimizers that average in the same way, and have further
parameters, stay active: they reduce one after the other, after backward.

A ``GradientSynchronizer`` is in one of these states. ``_end_of_backward`` leads from "in backward"
to one of the five below it, ``_repeat`` leads from "reduced" or "late" back to "in backward", and
``begin_step`` returns to "idle".

| State        | Marked by             | Meaning                                                  |
|--------------|-----------------------|----------------------------------------------------------|
| suspended    | ``_claimant()``       | Another optimizer owns the gradients; hooks do nothing.  |
| idle         | none of the others    | No gradient has arrived in this step.                    |
| in backward  | ``_callback_queued``  | Hooks count passes and hand complete gradients over.     |
| accumulating | ``_accumulated``      | No gradient has had all its passes yet.                  |
| deferred     | ``_unreduced``        | More may follow: ``_reduces_late`` is set, or this was a |
|              |                       | nested backward pass, and some gradients are missing.    |
| reduced      | ``_reduced``          | The gradients are final, and the script may clip them.   |
| late         | ``_late``, as well as | A further ``backward()`` has added gradients, which are  |
|              | the two marks above   | still local. If the script has replaced the reduced      |
|              |                       | gradients, that call begins a new step instead.          |
| pass reduced | ``_pass_reduced``     | ZeRO-2 has reduced one of several passes. Between the    |
|              |                       | micro-batches of a pipeline's step, the mark stays off.  |

``synchronize`` ends a step from any state. It calls ``_reduce`` unless ``_reduced`` or
``_pass_reduced`` is set. Then, if ``_incomplete`` or ``_late`` is set and ``_reduces_late`` is not,
``_reduce_late`` asks all ranks for late gradients and reduces them.

``begin_step`` resets none of these flags:

* ``_incomplete`` is the result of the last ``_reduce``: some rank may still add gradients.
* ``_reduces_late`` is set for good, on all ranks, once any rank has had late gradients.
* ``_has_repeated`` is set for good by ``_repeat``. The ranks must then call ``backward()`` equally
  often, so every further pass repeats the reduction, and none is late.
"""

import copy
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch

from hpc_dl.comm import Op
from hpc_dl.comm.base import warn_once
from hpc_dl.comm.protocol import Array, stays_alone
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import host_view
from hpc_dl.core.arrays.gpus import compiler_uses_graphs, gpu_module, has_streams, refuse_capture
from hpc_dl.core.lazy import is_instance
from hpc_dl.core.patches import at_end_of_backward
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import HpcDlError, MismatchError, OptionError, UnsupportedError
from hpc_dl.sync import ReplicaGuard, Saved, Traffic
from hpc_dl.sync.optimizer_compression import warn_of_unused_state
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.step_monitor import end_step, monitor_of
from hpc_dl.torch.memory import to_dense
from hpc_dl.torch.parameters import DuplicateWorkCheck, NamedParameters, count_microbatches
from hpc_dl.torch.patches import stream_probe
from hpc_dl.torch.sync.buckets import BucketOptions, BucketReduction
from hpc_dl.torch.sync.device_clock import DeviceClock
from hpc_dl.torch.sync.patches import reduce_before_unscaling, split_compiled_graphs
from hpc_dl.torch.sync.reduction import GradientObserver, GradientReduction, UnfusedReduction
from hpc_dl.torch.sync.sample_weights import SampleWeights
from hpc_dl.world import current

if TYPE_CHECKING:
    from hpc_dl.torch.sync.adasum import AdasumReduction
    from hpc_dl.torch.zero.parameters import ShardedParameters

#: Enough steps to see a loss that is not computed in each, such as that of TD3's actor.
TRIAL_STEPS = 10

_HOLD = "To send nothing before step(), pass groups=1 to DistributedOptimizer"
_SHARED = (
    "Another optimizer has some of this one's parameters. If only that one trains now, delete this "
    "one, or freeze the parameters that it alone has"
)
_INPUT_GRADIENTS = (
    "To differentiate only with respect to inputs, such as for forces in validation, call "
    "backward(inputs=[x]) or torch.autograd.grad(), which involve no optimizer and no other rank"
)
_LOST_GRAPH = (
    "backward(create_graph=True) was called, but the reduction of gradients is not differentiable, "
    "so a loss that is computed from p.grad gets a wrong gradient, or none. Compute such a loss "
    "from torch.autograd.grad(..., create_graph=True)"
)


class _LastStream(NamedTuple):
    """A device's ``stream_probe``, and what it returned for the last gradient."""

    probe: Callable[[], int]
    stream: int


class ReadyGradients(list[torch.Tensor]):
    """Queues the parameters whose gradients are ready, until the synchronizer takes them.

    The synchronizer takes them in batches, because its bookkeeping takes longer than a small
    layer's backward pass.
    """

    def __init__(self, on_batch: Callable[[], None]):
        """Create an empty queue.

        Args:
            on_batch: A method that is called when ``batch`` parameters are queued. It is referenced
                weakly: the garbage collector cannot see through a parameter's hooks, so the
                parameters and their synchronizer would keep each other alive forever.
        """
        self.batch: float = 1
        self._streams: dict[torch.device, Any] = {}
        """For each accelerator, a stream that is ordered after all its gradients of this step."""
        self._probes: dict[int, _LastStream] = {}
        """The stream of each device's last gradient, by device index."""
        self._on_batch = weakref.WeakMethod(on_batch)
        weakref.finalize(on_batch.__self__, self.reset)  # type: ignore[attr-defined]

    def add(self, p: torch.Tensor) -> None:
        """Queue a parameter; this is its post-accumulate hook."""
        # `p.device` would create an object, which costs as much as the rest of this hook.
        last = self._probes.get(p.get_device())
        if last is None or last.probe() != last.stream:
            self._follow_stream(p.device)
        self.append(p)
        if len(self) >= self.batch:
            on_batch = self._on_batch()
            if on_batch is None:
                self.reset()
                _watch_for_unwrapped_optimizers()
            else:
                on_batch()

    def take(self) -> list[torch.Tensor]:
        """Remove and return all queued parameters."""
        for device in list(self._streams):
            probe, stream = self._probes[device.index]
            if probe() != stream:
                self._follow_stream(device)
        taken = self[:]
        del self[: len(taken)]  # Autograd has a thread for each device.
        return taken

    def _follow_stream(self, device: torch.device) -> None:
        """Order the current stream after the earlier gradients of this step.

        Autograd runs a hook in the stream of its layer's forward pass. If a model uses several
        streams, a bucket is filled and sent from one that has not computed all of its gradients.
        """
        probe = stream_probe(device)
        self._probes[-1 if device.index is None else device.index] = _LastStream(probe, probe())
        if not has_streams(device):
            return
        stream = gpu_module(device).current_stream(device)
        before = self._streams.get(device, stream)
        if before != stream:
            stream.wait_stream(before)
            for p in self[:]:
                if p.device == device and p.grad is not None and not p.grad.is_sparse:
                    p.grad.record_stream(stream)  # It is freed once it has been copied.
        self._streams[device] = stream

    def reset(self) -> None:
        """Empty the queue, and call back on the next gradient."""
        self.clear()
        self._streams.clear()
        self._probes.clear()
        self.batch = 1


class GradientSynchronizer:
    """Reduces the gradients of a wrapped optimizer, and holds all state that wrapping adds."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named: NamedParameters,
        options: GradientOptions,
        passes: int,
        sharded: "ShardedParameters | None" = None,
    ):
        """Store the configuration; nothing is communicated before ``start``.

        Args:
            named: The optimizer's parameters, including frozen ones, in the same order on all
                ranks.
            passes: The number of backward passes per step.
            sharded: The sharding of these parameters, with ZeRO.
        """
        self._optimizer = weakref.ref(optimizer)
        self.named, self.options, self.passes = named, options, passes
        self.sharded = sharded
        self.waits_in_step = True
        """Whether ``step`` reduces; False within ``skip_synchronize()``."""
        self.synchronized = False
        """Whether the script has called ``synchronize()`` in this step."""
        self.synchronized_for_clipping = False
        """Whether a pipeline or a scaler called ``synchronize()``, which the script cannot know."""
        self.states_differ = False
        """Whether the ranks have loaded different optimizer states."""
        self._adasum: AdasumReduction | None = None
        """Combines the ranks' updates, in which case gradients are not reduced."""
        self._reduction: GradientReduction | None = None
        """The reduction: bucketed, sharded, or unfused for a Horovod-style compressor."""
        device = named[0][1].device if named else torch.device("cpu")
        self._device = None if device.type == "cpu" else device
        self._device_clock = DeviceClock(device)
        self._guard: ReplicaGuard | None = None
        self._duplicate_work = DuplicateWorkCheck()
        self.unwrapped: Callable[[], NamedParameters] = list
        """Returns the model's parameters that no wrapped optimizer trains, for the guard."""
        self._saved: Saved = {}
        """The compression state that ``start`` loads."""
        self._hooks = list[Any]()
        """The handles of the parameters' hooks."""
        self._unhooked = list[torch.Tensor]()
        """Parameters that have been frozen so far."""
        self._passes_done: dict[torch.Tensor, int] = {}
        """How many passes of this step have given each hooked parameter a gradient."""
        self._completed = 0
        """The number of gradients that have had all their passes."""
        self._callback_queued = False
        self._in_hook = threading.RLock()
        self._ready = ReadyGradients(self._on_gradients)
        self._reduced: tuple[torch.Tensor, torch.Tensor | None] | None = None
        """A parameter and its reduced gradient; if that gradient is replaced, a new step has begun.
        """
        self._incomplete = False
        """Whether backward may add gradients on any rank after the reduction."""
        self._unreduced: list[tuple[torch.Tensor, torch.Tensor, int]] = []
        """Gradients that the script can see before they are reduced, and their versions."""
        self._accumulated: list[tuple[torch.Tensor, torch.Tensor, int]] = []
        """Local gradients that still expect passes, and their versions after the last one."""
        self._warned_of_short_step = False
        self._open = None
        """With ZeRO, lets further backward passes add to gradients that are already sharded."""
        if sharded is not None:
            from hpc_dl.torch.zero.gradient import OpenGradients

            self._open = OpenGradients(self._on_further_pass)
        self._pass_reduced = False
        """Whether each pass is reduced, and none has started since the last reduction."""
        self._microbatches = count_microbatches(named)
        self._from_others: dict[torch.Tensor, torch.Tensor] = {}
        """Reduced gradients of parameters for which this rank may compute more."""
        self._late = set[torch.Tensor]()
        """The parameters that have received their gradients after the reduction."""
        self._set_aside: dict[torch.Tensor, torch.Tensor] = {}
        """The local parts of those gradients, once they have been taken out of ``p.grad``."""
        self._held: list[torch.Tensor] = []
        """Parameters whose gradients ``_reduce`` hands over, even if they are frozen by then."""
        self._has_repeated = False
        """Whether any step has reduced its gradients more than once."""
        self._reduces_late = False
        """Whether a step takes several calls of ``backward()``, so that ``step`` reduces."""
        self._revises_gradients = False
        """Whether the script has ever added to or discarded gradients that were held back."""
        self._overlaps_late = False
        """Whether buckets are sent during backward even though ``_reduces_late`` is set."""
        self._is_unscaling = False
        """Whether a ``GradScaler`` is waiting for the reduction."""
        self._samples = SampleWeights(options.process_set)
        self.is_stepping = False
        """Whether the wrapped optimizer's ``step`` is running."""
        self._final: list[tuple[torch.Tensor, torch.Tensor, int]] = []
        """Some or all of the gradients that backward has reduced, and their versions."""
        self._script_changes_gradients = False
        """Whether the script has ever changed those before ``step``, as clipping does."""
        self._has_reduced = False
        self._creates_graph = False
        """Whether the last backward pass had ``create_graph=True``."""
        self._others = weakref.WeakSet[GradientSynchronizer]()
        """The synchronizers that have some of the same parameters."""
        self._claimant: Callable[[], object] = lambda: None
        """Returns the synchronizer or optimizer that has suspended this one, while it exists."""
        self._defers = False
        """Whether no gradient is sent during backward, because another synchronizer reads it."""

    # --- start, copy, grow --------------------------------------------------------------

    def start(self) -> None:
        """Compare the parameters across ranks, and hook them. Collective."""
        current().optimizers.add(self)
        self._make_reduction()
        self._find_others()
        process_set = self.options.process_set
        included = process_set.included()
        group = self._group = process_set.group() if included else current().group
        if self._reduction is not None:
            monitor_of(group)
            split_compiled_graphs(self._overlapped)
        self._guard = ReplicaGuard(
            group.comm,
            self._weights,
            enabled=self.options.guard and included,
            none_joined=group.none_joined,
            count=group.counter("steps"),
            unwrapped=lambda: _on_host(self.unwrapped()),
        )
        if self._saved:
            self.load_compression_state(self._saved)

    def wrapped_optimizers(self) -> tuple[torch.optim.Optimizer, torch.optim.Optimizer] | None:
        """Return the wrapped optimizer and the original, or None if the former was deleted."""
        optimizer: Any = self._optimizer()
        return None if optimizer is None else (optimizer, optimizer._given)

    def _weights(self) -> Iterator[tuple[str, Array]]:
        self.wait_for_weights()
        return _on_host(self.named)

    def wait_for_weights(self) -> None:
        """Wait for the all-gather of the last step, with ZeRO."""
        if self.sharded is not None:
            self.sharded.weights.wait()

    def _make_reduction(self) -> None:
        options, process_set = self.options, self.options.process_set
        alone = stays_alone(current().comm)
        if not process_set.included() or (alone and not options.takes_momentum):
            return
        group, optimizer = process_set.group(), self._optimizer()
        assert optimizer is not None
        if options.op is Op.ADASUM:
            from hpc_dl.torch.sync import adasum

            self._adasum = adasum.AdasumReduction(self.named, group, options.compression)
            return
        if isinstance(options.compression, Policy):
            bucket_options = BucketOptions.of(options, optimizer, self.named)
            if self.sharded is None:
                self._reduction = BucketReduction(self.named, group, bucket_options)
            else:
                from hpc_dl.torch.zero.reduction import sharded_reduction

                self._reduction = sharded_reduction(self.named, group, bucket_options, self.sharded)
        else:
            self._reduction = UnfusedReduction(
                self.named, group, options.op, options.compression, options.sparse_as_dense
            )
        self._unhooked = [p for _, p in self.named if p not in self._passes_done]
        self._hook_parameters()

    @property
    def reduction(self) -> GradientReduction | None:
        """The reduction of the gradients, or None if there is nothing to reduce.

        A copied optimizer starts on first use, which must happen on all ranks.
        """
        if self._guard is None:
            self.start()
        return self._reduction

    @property
    def combines(self) -> bool:
        """Whether this rank combines its gradients or updates with other ranks'."""
        return self.reduction is not None or self._adasum is not None

    @property
    def buckets(self) -> BucketReduction | None:
        """The reduction, if it uses fusion buckets and so has a compression state."""
        reduction = self.reduction
        return reduction if isinstance(reduction, BucketReduction) else None

    def _overlapped(self) -> list[tuple[torch.Tensor, int]]:
        """Return the parameters that are reduced during backward, each with its bucket's size."""
        if self._reduction is None or self._optimizer() is None or not self.named:
            return []
        size = self._reduction.bucket_bytes
        return [] if size is None else [(p, size) for _, p in self.named if p.requires_grad]

    @property
    def gradient_observers(self) -> list[GradientObserver] | None:
        """The observers of the local gradients; None if tensor hooks serve them better.

        On CPUs a hook reads a gradient while it is in the cache. With gradient accumulation, the
        reduction would show a bad gradient only some batches later.
        """
        if self._reduction is None or self._device is None or self.passes > 1 or not self._hooks:
            return None
        return self._reduction.observers if self._claimant() is None else None

    def copy_for(
        self, optimizer: torch.optim.Optimizer, memo: dict[int, Any]
    ) -> "GradientSynchronizer":
        """Return a synchronizer, not yet started, for a copy of the optimizer.

        Args:
            memo: The memo of ``copy.deepcopy``, which holds the copied parameters.
        """
        options = self.options._replace(groups=copy.deepcopy(self.options.groups, memo))
        named = copy.deepcopy(self.named, memo)
        copied = GradientSynchronizer(optimizer, named, options, self.passes)
        copied.waits_in_step, copied.synchronized = self.waits_in_step, self.synchronized
        copied._samples.begin_like(self._samples)
        copied.states_differ, copied._saved = self.states_differ, self.compression_state()
        return copied

    def add_parameters(self, named: NamedParameters) -> None:
        """Add parameters to the reduction. Collective: every rank must call it."""
        before = self.reduction
        self.named = [*self.named, *named]
        self._make_reduction()
        self._find_others()
        if before is not None and self._reduction is not None:
            self._reduction.observers.extend(before.observers)
            before.abandon()
            self.begin_step()
        if isinstance(self._reduction, BucketReduction):
            assert isinstance(before, BucketReduction)
            self._reduction.take_over(before)

    def remove_parameters(self, removed: Collection[torch.Tensor]) -> None:
        """Remove parameters that are not sharded, and clear all residuals. Collective."""
        self.abandon()
        self.load_compression_state({})
        while self._hooks:
            self._hooks.pop().remove()
        self._passes_done = {}
        self.named = [(name, p) for name, p in self.named if p not in removed]
        self.add_parameters([])

    # --- several optimizers for the same parameters -------------------------------------

    def _find_others(self) -> None:
        """Find the synchronizers that have some of these parameters, and claim them."""
        for other in self._others:
            other._others.discard(self)
        self._others = weakref.WeakSet(x for x in synchronizers_of(self.named) if x is not self)
        for other in self._others:
            other._others.add(self)
        self._claim()

    def _claim(self) -> None:
        """Become the synchronizer that reduces the next gradients of these parameters."""
        self._claimant, self._defers = lambda: None, False
        own = {id(p) for _, p in self.named} if self._others else set()
        for other in self._others:
            has_more = any(p.requires_grad and id(p) not in own for _, p in other.named)
            if not has_more or not self._averages_like(other):
                other.suspend(self)
            elif other._claimant() in (None, self):
                self._defers = other._defers = True

    def _averages_like(self, other: object) -> bool:
        """Return whether either synchronizer may reduce gradients again after the other."""
        if not isinstance(other, GradientSynchronizer) or self.passes != other.passes:
            return False
        mine, theirs = self.options, other.options
        return (
            self.sharded is other.sharded is None
            and mine.op is theirs.op is Op.AVERAGE
            and mine.process_set is theirs.process_set
            and mine.compression == theirs.compression
            and self._samples.are_counted == other._samples.are_counted
        )

    def suspend(self, claimant: object) -> None:
        """Leave the gradients to another optimizer, until this one is used again.

        Raises:
            HpcDlError: A reduction is in progress.
        """
        if self._claimant() is None and self._reduction is not None:
            self._prepare_discard(self._reduction)
            self.begin_step()
            self.wait_for_weights()
            for _, p in self.named if self.sharded is not None else ():
                if p.grad is not None and _is_sharded(p.grad):
                    p.grad = None  # Autograd cannot accumulate into it.
        self._claimant, self.synchronized = weakref.ref(claimant), False

    def claim_for_step(self, recomputes: bool = False) -> None:
        """Claim the parameters for a step, if another optimizer has suspended this one.

        Args:
            recomputes: Whether the step has a closure, which may compute the gradients.

        Raises:
            HpcDlError: The other optimizer has reduced the gradients in a different way.
        """
        if (claimant := self._claimant()) is None:
            return
        is_used = isinstance(claimant, GradientSynchronizer) and claimant.has_gradients()
        if self.combines and (is_used or not recomputes) and not self._averages_like(claimant):
            raise HpcDlError(
                "these gradients were computed for another optimizer, which has some of the same "
                "parameters, and is sharded or reduces with other options. Gradients belong to the "
                "optimizer that was wrapped or cleared last, so call zero_grad() of this optimizer "
                "before backward(), and give each optimizer its own backward pass"
            )
        is_same = self.combines and self._averages_like(claimant)
        if is_same and isinstance(claimant, GradientSynchronizer) and claimant._claimant() is None:
            claimant.synchronize()  # It may have late gradients.
        self._claim()

    # --- during backward ----------------------------------------------------------------

    def _hook_parameters(self) -> None:
        """Hook the parameters that have started to require gradients."""
        thawed = [p for p in self._unhooked if p.requires_grad]
        if thawed:
            for p in thawed:
                self._hooks.append(p.register_post_accumulate_grad_hook(self._ready.add))
            self._passes_done.update(dict.fromkeys(thawed, 0))
            self._unhooked = [p for p in self._unhooked if not p.requires_grad]

    def _on_gradients(self) -> None:
        """Handle a batch of gradients during backward, and queue the final callback."""
        # The optimizer may have been replaced, and not been collected yet.
        if self._optimizer() is None or self._claimant() is not None:
            self._ready.reset()
            if self._optimizer() is None:
                _watch_for_unwrapped_optimizers()
            return
        with self._in_hook:  # Autograd has a thread for the CPU and one for each device.
            if not self._callback_queued:
                self._refuse_capture()
                self._creates_graph = torch.is_grad_enabled()
            if self._open is not None:
                self._open.close()
            self._pass_reduced, self._accumulated = False, []
            self._count_passes(in_hook=True)
            if not self._callback_queued:
                self._callback_queued = True
                at_end_of_backward(self._end_of_backward)

    def _refuse_capture(self) -> None:
        try:
            refuse_capture("A backward pass under DistributedOptimizer")
        except HpcDlError:
            self._ready.reset()  # The script may go on without graphs.
            raise

    def _on_further_pass(self, kept: Collection[torch.Tensor]) -> None:
        """Discard the sharded gradients that the script has set to None since the last pass."""
        if self._pass_reduced and self._reduction is not None:
            if kept:
                self._reduction.keep_only(kept)
            else:
                self.begin_step()

    def _count_passes(self, in_hook: bool = False) -> None:
        """Count a backward pass for the queued parameters, and pass on complete gradients.

        Args:
            in_hook: Whether the last parameter's hook is the caller. If the script has added
                further hooks, which may change the gradient, that parameter waits for the next
                call.
        """
        parameters, complete = self._ready.take(), []
        late = self._reduced is not None and self._follow_reduction(parameters)
        # The queue is empty if another device's thread has taken them.
        if in_hook and parameters and len(parameters[-1]._post_accumulate_grad_hooks) > 1:
            self._ready.append(parameters.pop())
        counts, each_pass = self._passes_done, self._reduces_each_pass
        for p in parameters:
            count = counts[p] = counts[p] + 1
            if count > self.passes:
                if not self._holds_gradients:
                    self._refuse_overlapping_pass(p)
                counts[p], self._revises_gradients = self.passes, True
            elif late:
                self._late.add(p)
                if self.sharded is not None:
                    self._set_late_aside([p])
            elif count == self.passes or each_pass:
                complete.append(p)
        if complete:
            self._completed += len(complete)
        if self._holds_gradients:
            self._held += complete
        elif complete and not self._defers:
            self._samples.scale(complete, wait=self.sharded is not None)
            self._reduction.complete(complete)  # type: ignore[union-attr]
        self._ready.batch = self._reduction.next_batch  # type: ignore[union-attr]

    @property
    def _holds_gradients(self) -> bool:
        """Whether nothing is sent before ``step``, so that any pass may add to any gradient."""
        return self._reduces_late and not self._overlaps_late and self._is_replicated

    @property
    def _is_replicated(self) -> bool:
        """Whether neither ZeRO nor a pipeline manages the gradients."""
        return self.sharded is None and self._microbatches == 1

    def _refuse_overlapping_pass(self, p: torch.Tensor) -> NoReturn:
        if (obstacle := self._obstacle()) is not None:
            self._refuse_repeat(obstacle)
        if self._overlaps_late:
            raise HpcDlError(
                f"backward() has added to the gradient of {self._name(p)!r} while it was being "
                f"reduced, which the first {TRIAL_STEPS} steps did not do. {_HOLD}"
            )
        raise HpcDlError(
            f"the gradient of {self._name(p)!r} was computed {self._passes_done[p]} times, the "
            "last time while it was being reduced. If activation checkpointing has done this, pass "
            "use_reentrant=False to it. If an error has ended the previous backward(), call "
            "optimizer.synchronize() on all ranks before the next one"
        )

    def _name(self, p: torch.Tensor) -> str:
        return next(name for name, other in self.named if other is p)

    def _end_of_backward(self) -> None:
        """Reduce the gradients, unless ``step`` will do it."""
        if not self._callback_queued:  # A pass in which a new step began has queued it twice.
            return
        self._callback_queued = False
        if self._ready:
            self._count_passes()
        self._ready.batch = 1
        counts, each_pass = self._passes_done, self._reduces_each_pass
        lacks_passes = not self._completed and not self._late
        stays_local = lacks_passes or self._holds_gradients
        if (stays_local or self._late) and self._device is not None and compiler_uses_graphs():
            # Autograd has adopted outputs of a graph, which its next replay overwrites.
            for p in counts if stays_local else self._late:
                if counts[p] == 1 and p.grad is not None:
                    p.grad = p.grad.clone()
        if lacks_passes:
            self._watch_scalers()
            self._accumulated = _with_versions([p for p, count in counts.items() if count])
            return
        # Reentrant checkpoints call backward() within backward().
        nested = torch._C._current_autograd_node() is not None
        passes = max(counts.values()) if each_pass else self.passes
        more = nested and any(n < passes and p.requires_grad for p, n in counts.items())
        if (self._reduces_late and not each_pass) or self._late or more:
            complete = [p for p, count in counts.items() if count == self.passes]
            if self._reduction is not None and not nested:
                self._reduction.show_pending(complete)
            self._unreduced = _with_versions(complete)
            self._watch_scalers()
            return
        self._unreduced.clear()
        try:
            self._reduce()
        except MismatchError as error:
            error.add_note(f"This rank is reducing gradients in backward(). {_INPUT_GRADIENTS}")
            raise
        if self._creates_graph:
            warn_once(self._group.comm.rank, _LOST_GRAPH)
        self._watch_final()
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
            assert self._open is not None
            self._pass_reduced = True
            self._open.open(counts)

    @torch.no_grad()
    def _reduce(self) -> None:
        """Reduce all gradients. Collective: every rank must call it."""
        self._hook_parameters()
        incomplete: list[torch.Tensor] = []
        if self._completed < len(self._passes_done) and not self._reduces_each_pass:
            incomplete = [p for p in self._passes_done if self._needs_passes(p)]
            if self.passes > 1 and self._is_replicated:
                # A parameter that was frozen between two passes keeps the gradient of the first.
                begun = [p for p, count in self._passes_done.items() if 0 < count < self.passes]
                frozen = [p for p in begun if not p.requires_grad]
                self._held = list(dict.fromkeys(self._held + frozen))
        assert self._reduction is not None
        self._samples.scale(self._passes_done, wait=self.sharded is not None)
        if self._held:
            held, self._held = self._held, []
            self._reduction.complete([p for p in held if p.grad is not None])
        begin = time.perf_counter()
        self._device_clock.end_backward(clock.since_last_step())
        self._incomplete = self._reduction.reduce(self._passes_done.keys(), bool(incomplete))
        if self._incomplete:
            self._watch_scalers()
        self._samples.correct(self._passes_done)
        self._device_clock.end_reduction()
        end_step(self._group, begin, self._device)
        if self._reduction.is_repeated and self._group.first_present is not None:
            # They have contributed zeros in place of the earlier result.
            self._refuse_repeat("ranks that have called join()")
        for p in incomplete:
            if p.grad is not None and not _is_sharded(p.grad):
                self._from_others[p], p.grad = p.grad, p.grad.clone()
        if self.sharded is not None and self.sharded.has_whole_gradients:
            self.sharded.set_gradients({p: p.grad for p in incomplete})  # Scripts clip these.
        elif self._open is not None:
            self._open.open(incomplete)

    @property
    def _reduces_each_pass(self) -> bool:
        """Whether every pass is reduced, because this rank keeps only its own gradient shards."""
        return self.sharded is not None and self.sharded.shards_gradients and self.passes > 1

    def _needs_passes(self, p: torch.Tensor) -> bool:
        """Return whether a hooked parameter needs further backward passes in this step."""
        return self._passes_done[p] < self.passes and p.requires_grad

    # --- gradients after the reduction --------------------------------------------------

    def _watch_final(self) -> None:
        """Note the versions of the reduced gradients, to see whether the script changes them."""
        watched = [p for p, count in self._passes_done.items() if count]
        needs_all = self._incomplete or (self.sharded is None and self._obstacle() is not None)
        if self._has_reduced and not needs_all:
            del watched[1:]  # In a usual step, one is enough.
        # Another synchronizer would be taken for the script.
        self._final, self._has_reduced = [] if self._defers else _with_versions(watched), True

    def _is_same_step(self, p: torch.Tensor, grad: torch.Tensor | None) -> bool:
        """Return whether the gradients are still those that were reduced; if not, start a new step.

        A script may drop a step by calling the model's ``zero_grad()``, and so may a
        ``GradScaler``.
        """
        if p.grad is grad:
            return True
        self._warn_of_discarded()
        self.begin_step()
        _watch_for_unwrapped_optimizers()
        return False

    def _warn_of_discarded(self) -> None:
        if self._reduced is not None and self.buckets is not None:
            self.buckets.warn_of_discarded()

    def _follow_reduction(self, parameters: list[torch.Tensor]) -> bool:
        """Prepare for gradients that arrive after the reduction; return whether they are late.

        Otherwise they begin a new step, or a repetition of the reduction.
        """
        assert self._reduced is not None
        keeps_some = any(p.grad is grad for p, grad, _ in self._final)
        obstacle = self._obstacle()
        if not self._is_same_step(*self._reduced):
            if keeps_some and obstacle is not None and self.sharded is None:
                self._refuse_repeat(obstacle)
            return False
        if not self._has_repeated and all(self._passes_done[p] < self.passes for p in parameters):
            return True
        if obstacle is not None:
            self._refuse_repeat(obstacle)
        self._repeat()
        return False

    def _obstacle(self) -> str | None:
        """Return the option with which reduced gradients cannot be reduced again, if any."""
        if self.sharded is not None:
            return "shard="
        if self._microbatches > 1:  # Some schedules add to `p.grad` without running any hook.
            return "a pipeline"
        if self.options.op is not Op.AVERAGE:
            return f"op={self.options.op.name.title()}"
        return None if self.buckets is None else self.buckets.unrepeatable_compression()

    def _repeat(self) -> None:
        """Make the pass that has begun the last one of the step, so that it is reduced too."""
        assert self._reduction is not None
        self._has_repeated = self._reduction.is_repeated = True
        self._passes_done = dict.fromkeys(self._passes_done, self.passes - 1)
        self._held = [p for p in self._passes_done if not p.requires_grad]
        self._forget_reduction()
        _watch_for_unwrapped_optimizers()

    def _refuse_repeat(self, obstacle: str) -> NoReturn:
        self._reduced = None  # If the script continues, step() makes the replicas equal again.
        raise UnsupportedError(
            "backward() has added to gradients that were already reduced, which is not supported "
            f"with {obstacle}. To accumulate gradients, set backward_passes_per_step, which is "
            f"{self.passes // self._microbatches}, to the number of passes. To discard them, call "
            "zero_grad() of this optimizer before backward(). "
            f"{_SHARED if self._defers else _INPUT_GRADIENTS}"
        )

    def _set_late_aside(self, parameters: Iterable[torch.Tensor]) -> None:
        """Take what backward added after the reduction out of ``p.grad``, to reduce only that."""
        for p in parameters:
            if p.grad is not None:
                reduced = self._from_others.get(p)
                new = p.grad.detach() if reduced is None else p.grad.detach() - reduced
                self._set_aside[p] = self._set_aside[p] + new if p in self._set_aside else new
                p.grad = None if reduced is None else reduced.clone()

    def _reduce_late(self, reduction: GradientReduction, changed: bool, missed: bool) -> None:
        """Reduce the late gradients of all ranks. Collective: every rank must call it.

        Args:
            changed: Whether the script has changed this rank's reduced gradients.
            missed: Whether it has had no chance to, because ``step`` has reduced them.
        """
        try:
            flags = reduction.any_rank([bool(self._late), changed, missed])
        except MismatchError as error:
            # On a device, the other ranks do not look for this unless the first step had it.
            error.add_note(
                "This rank called backward() again after the gradients were reduced, and another "
                "rank did not. Add up the losses and call backward() once, or call it equally "
                "often on all ranks"
            )
            raise
        self._reduces_late, any_changed, any_missed = flags
        if any_changed and any_missed:
            self._refuse_uneven_changes()
        if not self._reduces_late:  # The usual case: a parameter is unused.
            return
        reduction.stop_tracking_passes()
        if self.sharded is None:
            self._set_late_aside(self._late)
        late = {p: self._samples.scaled(gradient) for p, gradient in self._set_aside.items()}
        reduction.add(reduction.combine({p: late.get(p) for _, p in self.named}))

    def _refuse_uneven_changes(self) -> NoReturn:
        self.begin_step()
        raise HpcDlError(
            "a rank has skipped backward(), or some of its passes, so it gets the reduced "
            "gradients only in step(), too late to clip or scale them as the other ranks do. Call "
            "optimizer.synchronize() on all ranks before clipping, or call backward() on a loss "
            "that is multiplied by zero instead of skipping it"
        )

    # --- in the methods of the optimizer ------------------------------------------------

    def count_samples(self, number: float) -> None:
        """Weight the gradients of this and later steps by each rank's number of samples.

        Raises:
            OptionError: Gradients are not averaged, or are already in flight.
        """
        if self.options.op is not Op.AVERAGE:
            raise OptionError(
                f"count_samples({number:g}) with op={self.options.op.value}: only an average has "
                "weights; use op=Average, or remove the call"
            )
        is_late = self._reduced is not None and self._is_same_step(*self._reduced)
        has_passes = not self._reduces_each_pass and any(self._passes_done.values())
        self._samples.count(number, is_late, has_passes)

    def weighted(self, loss: torch.Tensor) -> torch.Tensor:
        """Return this rank's loss with the weight that its reduced gradients have had."""
        return self._samples.scaled(loss)

    def synchronize(self, in_step: bool = False) -> None:
        """Reduce any remaining gradients, for the optimizer's ``synchronize()`` and ``step()``.

        Args:
            in_step: Whether the update follows at once, so the script cannot change the results.

        Raises:
            HpcDlError: The script has changed the reduced gradients on only some ranks.
        """
        reduction, was_suspended = self.reduction, self._claimant() is not None
        self.claim_for_step()
        if reduction is not None:
            if self._ready:  # An exception has ended backward().
                self._count_passes()
            self._check_unreduced()
            self._warn_of_local_changes()
            changed = not self._late and any(
                p.grad is not grad or grad._version != version for p, grad, version in self._final
            )
            self._script_changes_gradients |= changed
            missed = False
            if self._reduced is None and not self._pass_reduced:
                self._reduce()
                missed = in_step and not was_suspended
            if (self._incomplete or self._late) and not self._reduces_late:
                self._reduce_late(reduction, changed or self._is_unscaling, missed)
            elif missed and self._script_changes_gradients and self._has_only_others_gradients():
                # On a device, the other ranks do not wait to learn that this one is incomplete.
                self._refuse_uneven_changes()
            self.begin_step()
        else:
            if self.options.sparse_as_dense:
                for _, p in self.named:
                    p.grad = None if p.grad is None else to_dense(p.grad)
            if self._group.comm.size == 1:
                end_step(self._group, time.perf_counter())

    def _has_only_others_gradients(self) -> bool:
        """Return whether this rank has skipped a backward pass in which others have reduced."""
        if self.has_gradients() or (self._reduces_late and not self._reduces_each_pass):
            return False
        gradients = [p.grad for p in self._passes_done if p.grad is not None]
        return any(_is_sharded(x) or bool(to_dense(x).any()) for x in gradients)

    def synchronize_for_clipping(self) -> None:
        """Reduce the gradients before a pipeline clips them, unless the script has done so."""
        optimizer: Any = self._optimizer()
        if isinstance(claimant := self._claimant(), GradientSynchronizer):
            claimant.synchronize_for_clipping()
        elif optimizer is not None and (not self.synchronized or self.has_gradients()):
            optimizer.synchronize()
            self.synchronized_for_clipping = True

    def _watch_scalers(self) -> None:
        """Have scalers call ``synchronize_for_scaler``, since backward may leave work undone."""
        if self._microbatches == 1:
            reduce_before_unscaling.install()

    def synchronize_for_scaler(self) -> None:
        """Finish the reduction before a ``GradScaler`` unscales and checks the gradients."""
        is_final = self._reduced is not None and not self._incomplete and not self._late
        # A rank that has skipped backward takes part. Assigned gradients wait for `step`.
        takes_part = self.has_gradients() or (self._has_reduced and not self.synchronized)
        if takes_part and not is_final and self._microbatches == 1 and self._claimant() is None:
            self._is_unscaling = True
            try:
                self.synchronize_for_clipping()
            finally:
                self._is_unscaling = False

    def _check_unreduced(self) -> None:
        """Raise if a gradient was changed before it was reduced."""
        for p, grad, version in self._unreduced:
            if p.grad is not grad or grad._version != version:
                raise HpcDlError(
                    f"the gradient of {self._name(p)!r} was changed after backward(), but before "
                    "it was reduced: this step has several calls of backward(). Call "
                    "optimizer.synchronize() after the last of them, before gradients are clipped, "
                    "unscaled or cleared. Activation checkpointing makes such calls too, unless it "
                    "has use_reentrant=False"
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
        """Return whether backward has computed any gradient since the last step."""
        return self.reduction is not None and any(self._passes_done.values())

    def take_step(self, own_step: Callable[[], Any]) -> Any:
        """Run the wrapped optimizer's step; with Adasum, combine the updates of all ranks."""
        if self._guard is None:
            self.start()
        self.is_stepping = True
        try:
            return own_step() if self._adasum is None else self._adasum.step(own_step)
        except RuntimeError as error:
            if self._creates_graph:
                error.add_note(
                    "Reduced gradients have no graph, even after backward(create_graph=True), so "
                    "DistributedOptimizer does not support optimizers that differentiate p.grad"
                )
            raise
        finally:
            self.is_stepping = False

    def after_optimizer_step(self) -> None:
        """Run the replica guard after an optimizer step, if a check is due."""
        self.synchronized = self.synchronized_for_clipping = False
        if self._guard is not None:
            step, check = self._guard.after_step(), self._duplicate_work
            if self._reduces_late and step >= TRIAL_STEPS and self._is_replicated:
                can_overlap = self.buckets is not None and self.buckets.has_several_buckets
                self._overlaps_late = can_overlap and not self._revises_gradients
            is_due = step in check.STEPS or check.is_observing
            if is_due and self.options.guard and self._reduction is not None:
                # Another optimizer of these parameters may have averaged the gradients already.
                check.after_step(step, self._group, self._reduction, are_local=not self._others)

    def clear(self) -> None:
        """Discard the gradients of this step, and claim the next ones.

        Raises:
            HpcDlError: A reduction is in progress.
        """
        reduction = self.reduction
        if reduction is not None:
            self._hook_parameters()
            self._prepare_discard(reduction)
            self._warn_of_discarded()
            self.begin_step()
        self._claim()
        self.synchronized = False

    def _prepare_discard(self, reduction: GradientReduction) -> None:
        """Note that the step's gradients are discarded, and raise if some are in flight."""
        self._revises_gradients |= bool(self._held)
        if self._reduced is None and reduction.has_begun:
            raise HpcDlError(
                "zero_grad() was called between backward() and step(), while gradients are "
                "being reduced; call step() or synchronize() first"
                + ("" if self.sharded is None else ", or remove shard=")
                + (f". {_HOLD}" if self._overlaps_late else "")
            )

    def abandon(self) -> None:
        """Discard a step in progress. Collective: every rank must call it."""
        if self.reduction is not None:
            self.reduction.abandon()
            self.begin_step()
        self.synchronized = False

    def discard_step(self) -> None:
        """Discard a step in progress and its gradients. Collective: every rank must call it.

        If a membership change has invalidated the process set, the hooks are removed for good, and
        the script must create a new set and optimizer.
        """
        if self.sharded is not None:
            self.sharded.weights.discard_gathers()
        if self.options.process_set.process_set_id is None:
            while self._hooks:
                self._hooks.pop().remove()
        else:
            self.abandon()
        for _, p in self.named:
            p.grad = None

    def begin_step(self) -> None:
        """Reset the per-step bookkeeping."""
        self._ready.reset()
        self._passes_done = dict.fromkeys(self._passes_done, 0)
        if self._reduction is not None:
            self._reduction.is_repeated = False
            self._reduction.begin_step()
        self._callback_queued, self._held = False, []
        self._pass_reduced, self._accumulated = False, []
        if self._open is not None:
            self._open.close()
        self._samples.forget()
        self._forget_reduction()

    def _forget_reduction(self) -> None:
        self._completed, self._reduced, self._final = 0, None, []
        self._unreduced.clear()
        self._from_others.clear()
        self._late.clear()
        self._set_aside.clear()

    # --- state and traffic --------------------------------------------------------------

    def compression_state(self) -> Saved:
        """Return this rank's compression state, by parameter."""
        if self._guard is None:
            return self._saved
        return {} if self.buckets is None else self.buckets.compression_state()

    def load_compression_state(self, saved: Saved) -> None:
        """Load the compression state."""
        if self.buckets is None:
            warn_of_unused_state(saved)
        else:
            self.buckets.load_compression_state(saved)

    def traffic(self) -> Traffic:
        """Return the steps, the bytes this rank sent, and the seconds it waited so far."""
        reduction = self._reduction or self._adasum
        return Traffic(0, 0, 0.0) if reduction is None else reduction.traffic()

    # Released names.
    finish, end_step = synchronize, after_optimizer_step


def synchronizers_of(named: NamedParameters) -> list[GradientSynchronizer]:
    """Return the synchronizers of this job that have any of these parameters."""
    known = [x for x in current().optimizers if isinstance(x, GradientSynchronizer)]
    # One whose process set has lost a rank stays in the middle of its last step.
    known = [x for x in known if x.options.process_set.process_set_id is not None]
    wanted = {id(p) for _, p in named} if known else set()
    return [x for x in known if any(id(p) in wanted for _, p in x.named)]


def _watch_for_unwrapped_optimizers() -> None:
    """Start to look for another optimizer that takes the steps which the wrapped one has not."""
    from hpc_dl.torch.sync.unwrapped import watch_all_optimizers

    watch_all_optimizers(_find_steps)


def _find_steps(parameters: list[torch.Tensor]) -> list[bool] | None:
    """Implement ``unwrapped.FindSteps``. The hooks of a synchronizer outlive it."""
    hooks = (hook for p in parameters for hook in (p._post_accumulate_grad_hooks or {}).values())
    if not any(isinstance(getattr(hook, "__self__", None), ReadyGradients) for hook in hooks):
        return None
    return [x.is_stepping for x in synchronizers_of([("", p) for p in parameters])]


def _on_host(named: NamedParameters) -> Iterator[tuple[str, Array]]:
    return ((name, host_view(p.detach().cpu())) for name, p in named)


def _is_sharded(grad: torch.Tensor) -> bool:
    """Return whether a gradient is ZeRO's proxy for the shards of all ranks."""
    return is_instance(grad, "hpc_dl.torch.zero.gradient", "ShardedGradient")


def _with_versions(parameters: list[torch.Tensor]) -> list[tuple[torch.Tensor, torch.Tensor, int]]:
    """Return each parameter that has a gradient, with that gradient and its version counter."""
    return [(p, p.grad, p.grad._version) for p in parameters if p.grad is not None]
