"""Check that the average of the micro-batches' losses is the loss of their concatenation.

`BatchMeans` reweights the means that it recognizes. This check finds any other loss that depends on
the split into micro-batches, by recomputing it from copies of the last stage's outputs. It waits
for the device, so it runs only in steps 1, 10, 100 and so on of each loss function. The steps and
the number of calls are the same on all replicas, since a loss function may contain collectives.
Only a loss that is about to be refused gets further calls.
"""

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import numpy as np
import torch

from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.pipelining.batch_means import BatchMeans
from hpc_dl.torch.pipelining.construction import rng_rewinder
from hpc_dl.torch.pipelining.forward_pass import ForwardPass, ForwardTrace, Inputs
from hpc_dl.torch.pipelining.layout import divide, first_microbatches, repeated, tensors_in
from hpc_dl.torch.pipelining.outputs import all_tensors, computed, join, map_leaves
from hpc_dl.torch.pipelining.side_effects import ObjectSnapshot
from hpc_dl.torch.pipelining.tracing import TensorSource, rng_states

log = logging.getLogger("hpc_dl")
#: Computes a loss from the model's output and the target.
Loss = Callable[[Any, Any], torch.Tensor]

#: The outputs of at least two micro-batches are kept. Beyond this size they wait on the host.
_KEPT_BYTES = 2**28
#: The check needs several times the kept bytes. Running out of host memory kills the process, so
#: CPU ranks skip it beyond this size; on an accelerator it raises an error that can be caught.
_HOST_BYTES = 2**30
#: Relative tolerances in single and in half precision.
_TOLERANCE = 1e-3
_HALF_TOLERANCE = 5e-2
_AVERAGED = "it is averaged over the micro-batches, as in gradient accumulation"
_REMEDY = (
    "To match one process, divide a sum by mask.sum() outside of torch.compile, with a mask that "
    "follows from the batch alone. Otherwise, as for Dice or a contrastive loss, compute the loss "
    "for each sample, or for groups of a fixed size that divides a micro-batch, and return the mean"
)
_SELF_WEIGHTED = (
    ". This loss_fn computes a count from the batch and then scales the loss, so it is expected to "
    "weight the micro-batches itself. If it should not, count outside of loss_fn"
)
#: The last step in which a different loss is an error. Later, that would lose the work since the
#: last checkpoint, and a gradient near its minimum may differ by rounding alone.
_LAST_REFUSED_STEP = 10


class _UncheckedError(Exception):
    """Raised, with the reason, if the loss cannot be compared with that of the full batch."""


class _DifferentLossError(Exception):
    """Raised, with the message for the user, if the loss is not that of the full batch."""


class _Result(NamedTuple):
    """A loss, and its gradients with respect to the model's outputs."""

    loss: float
    gradients: Sequence[torch.Tensor]

    def is_close(self, expected: "_Result", tolerance: float, factor: float = 1.0) -> bool:
        """Return whether ``factor`` times this result matches another, to a relative tolerance."""
        # Early in training all samples have similar losses, so the gradients are more sensitive.
        pairs = zip(self.gradients, expected.gradients, strict=True)
        error = _norm(factor * a - b for a, b in pairs)
        if error > tolerance * _norm(expected.gradients):  # False for the NaN of an overflow
            return False
        return math.isclose(factor * self.loss, expected.loss, rel_tol=tolerance, abs_tol=1e-5)


class LossCheck:
    """Refuses a loss that differs from that of one process, and warns of one that may differ.

    If the model returns a scalar, such as its own loss, the check keeps the layers' return values
    instead of the model's output, and also repeats the part of ``forward`` that follows the layers.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        forward: ForwardPass | None,
        means: BatchMeans,
        device: torch.device,
        microbatches: int,
    ):
        self._model = model
        self._forward = forward
        self._means = means
        self._device = device
        self._microbatches, self._count, self._storage = microbatches, min(microbatches, 2), device
        self._bytes = 0
        self._is_starting = True
        self._steps, self._warned = Counter[Any](), set[str]()
        self._kept: dict[int, Any] | None = None
        """The copies for each micro-batch; None in a step without a check."""
        self._origins: dict[int, tuple[torch.device, bool]] = {}
        """The device and ``requires_grad`` of each copied tensor, by the id of its copy."""

    def plan(self, example: ForwardTrace) -> None:
        """Choose how many micro-batches to compare, from the trace of the example inputs."""
        results = all_tensors([call.result for call in example.calls])
        # The output may be much larger than any layer's result, if the head is not a layer.
        size = max(example.output_bytes, 1, *(x.numel() * x.element_size() for x in results))
        self._count = min(max(_KEPT_BYTES // size, 2), self._microbatches)
        self._expect(size)

    def _expect(self, size: int) -> None:
        self._bytes = self._count * size
        self._storage = torch.device("cpu") if self._bytes > _KEPT_BYTES else self._device

    @property
    def _fits(self) -> bool:
        return self._device.type != "cpu" or self._bytes <= _HOST_BYTES

    def begin(self, loss_fn: Loss) -> None:
        """Count a step of a loss function, and decide whether it is checked."""
        function = getattr(loss_fn, "__wrapped__", getattr(loss_fn, "func", loss_fn))
        key = getattr(function, "__code__", type(function))  # A lambda may be new in every step.
        self._steps[key] += 1
        self._is_starting = self._steps[key] <= _LAST_REFUSED_STEP
        is_due = _is_power_of_ten(self._steps[key]) and self._count > 1
        self._kept, self._origins = {} if is_due else None, {}

    def recorder(
        self, number: int, trace: ForwardTrace
    ) -> Callable[[TensorSource, torch.Tensor], None] | None:
        """Return the function that keeps the layers' return values, if the check needs them."""
        if self._kept is None or number >= self._count or not trace.has_scalars:
            return None
        kept = self._kept[number] = {}
        return (lambda source, x: kept.update({source: self._copy(x)})) if self._fits else None

    def record(self, number: int, trace: ForwardTrace | None, output: Any) -> None:
        """Keep the model's output for a micro-batch, if the check needs it."""
        if self._kept is None or number >= self._count or (trace and trace.has_scalars):
            return
        if trace is None:
            self._expect(sum(x.numel() * x.element_size() for x in all_tensors(output)))
        self._kept[number] = map_leaves(self._copy, output) if self._fits else None

    def _copy(self, x: Any) -> Any:
        if not isinstance(x, torch.Tensor):
            return x
        copy = x.detach().to(x.device if x.is_cpu else self._storage, copy=True)
        self._origins[id(copy)] = x.device, x.requires_grad
        return copy

    def finish(
        self, trace: ForwardTrace | None, x: Any, target: Any, loss_fn: Loss, has_loss: bool
    ) -> None:
        """Compare the losses if this step is checked, and leave no side effects.

        Raises:
            UnsupportedError: The loss differs from that of the full batch.
        """
        kept, self._kept = self._kept, None
        if not kept or not has_loss:
            return
        trace = trace if trace and trace.has_scalars else None
        modules = list(self._model.modules()) if trace else []
        snapshot, rewind = ObjectSnapshot(()), rng_rewinder(self._device)
        try:
            if not self._fits:
                raise _UncheckedError(
                    f"the outputs of two micro-batches take {self._bytes >> 20} MiB"
                )
            snapshot = ObjectSnapshot([loss_fn, *modules], children=True, large_bytes=_KEPT_BYTES)
            with self._forward.hooks.muted() if self._forward else nullcontext():
                self._compare(trace, kept, x, target, loss_fn, snapshot)
        except _DifferentLossError as error:
            raise UnsupportedError(str(error)) from None
        except Exception as error:  # also if the device runs out of memory
            reason = f"{type(error).__name__}: {error}".splitlines()[0]
            reason = str(error) if isinstance(error, _UncheckedError) else reason
            self._warn(
                "unchecked",
                f"the loss could not be compared with that of the full batch ({reason}); "
                f"{_AVERAGED}, which is exact only for a mean over samples",
            )
        finally:
            snapshot.restore()
            rewind()
        if snapshot.is_damaged:
            self._warn(
                "damaged",
                "the loss modifies a tensor in place that is too large to roll back, and the check "
                "of the loss in steps 1, 10, 100 and so on repeats these updates. Make them "
                "outside of step()",
            )
        if self._bytes > _KEPT_BYTES and self._device.type != "cpu":
            # NCCL and other libraries cannot use the memory that torch's allocator has cached.
            getattr(torch.get_device_module(self._device), "empty_cache", lambda: None)()

    def _leaf(self, copy: Any) -> Any:
        if not isinstance(copy, torch.Tensor):
            return copy
        device, requires_grad = self._origins[id(copy)]
        return copy.to(device).requires_grad_(requires_grad)

    def _compare(
        self,
        trace: ForwardTrace | None,
        kept: dict[int, Any],
        x: Any,
        target: Any,
        loss_fn: Loss,
        state: ObjectSnapshot,
    ) -> None:
        """Compare the losses; ``trace`` is given if ``kept`` holds the layers' return values."""
        forward = self._forward
        count, before = self._count, _random_state(self._device)
        parts = [map_leaves(self._leaf, kept.pop(i)) for i in range(count)]
        x, target = (first_microbatches(b, count, self._microbatches) for b in (x, target))
        leaves = [leaf for leaf in all_tensors(parts) if leaf.requires_grad]
        batches = list(zip(divide(x, count), divide(target, count), strict=True))
        with torch.compiler.set_stance("force_eager"):
            full = forward.retrace(Inputs(x)) if trace and forward else None

        def evaluate(trace: ForwardTrace | None, output: Any, x: Any, target: Any) -> torch.Tensor:
            if trace and forward:
                output = forward.run_after_layers(trace, output, Inputs(x))
            loss: torch.Tensor = computed(loss_fn(output, target), "loss_fn").reshape(())
            return loss

        def evaluate_joined(pieces: Sequence[Any], x: Any, target: Any) -> torch.Tensor:
            if full is None:
                return evaluate(None, join(pieces), x, target)
            values = {s: _merge([y[s] for y in pieces], full.result(s)) for s in pieces[0]}
            return evaluate(full, values, x, target)

        def average(is_repeated: bool) -> _Result:
            self._means.begin([tensors_in(x) + tensors_in(target) for x, target in batches])
            total = 0.0
            gradients: list[torch.Tensor] = []
            for number, (part, batch) in enumerate(zip(parts, batches, strict=True)):
                with self._means.microbatch(number):
                    if is_repeated:
                        loss = evaluate_joined([part] * count, *(repeated(y, count) for y in batch))
                    else:
                        loss = evaluate(trace, _cloned(part), *batch)
                # One backward pass each, so that only one of these graphs exists at a time.
                own = [leaf for leaf in all_tensors(part) if leaf.requires_grad]
                value, found = _with_gradients(loss, own, 1 / count)
                total += value / count
                gradients += found
                state.restore(compare=False)
            return _Result(total, gradients)

        averaged = average(is_repeated=False)
        with torch.compiler.set_stance("force_eager"):  # Another shape would recompile the loss.
            loss = evaluate_joined(parts, x, target)
            expected = _with_gradients(loss, leaves)
        if not math.isfinite(expected.loss):
            return
        if state.has_drawn or before != _random_state(self._device):
            raise _UncheckedError("it draws random numbers")
        is_half = torch.is_autocast_enabled(self._device.type) or any(
            y.element_size() < 4 for y in (loss, *leaves)
        )
        tolerance = _HALF_TOLERANCE if is_half else _TOLERANCE
        if averaged.is_close(expected, tolerance):
            if trace:
                used = {id(y) for y, g in zip(leaves, expected.gradients, strict=True) if g.any()}
                _refuse_scalars_of_layers(trace, [s for s, y in parts[0].items() if id(y) in used])
            return
        finding = (
            f"the loss or its gradient depends on the split into micro-batches: {count} of them "
            f"average to {averaged.loss:.6g}, and their concatenation has the loss "
            f"{expected.loss:.6g}"
        )
        remedy = _REMEDY if self._means.is_enabled else _REMEDY + _SELF_WEIGHTED
        # A sum looks the same as one that the script has divided by a constant, which is exact.
        if self._is_starting and not averaged.is_close(expected, tolerance, factor=count):
            # The loss may also add such a sum to a mean. Repeating each micro-batch to the size of
            # the batch multiplies the sum by `count`, and leaves the mean unchanged. A compiled
            # loss stays compiled here, because `BatchMeans` would reweight it in eager mode.
            state.restore(compare=False)
            if not average(is_repeated=True).is_close(expected, tolerance):
                raise _DifferentLossError(f"{finding}. {remedy}")
        self._warn(
            "differs",
            f"{finding}; {_AVERAGED}. {remedy}. If you already divide a sum by the average count "
            "of the micro-batches, the result is exact and this warning is harmless",
        )

    def _warn(self, kind: str, message: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            log.warning("pipeline: %s", message)


def _refuse_scalars_of_layers(trace: ForwardTrace, used: Sequence[TensorSource]) -> None:
    """Raise if a layer computes a term of the loss itself, since the check repeats no layer."""
    for source in used:
        if not trace.result(source).ndim and source.call not in trace.losses:
            layer = trace.calls[source.call].layer
            raise _UncheckedError(f"the layer {layer!r} reduces one of its terms to a scalar")


def _cloned(output: Any) -> Any:
    """Copy the tensors in an output, which the loss function may modify in place."""
    return map_leaves(lambda y: y.clone() if torch.is_tensor(y) else y, output)


def _random_state(device: torch.device) -> list[Any]:
    """Return the states of the global generators in a form that ``==`` can compare."""
    return [
        random.getstate(),
        repr(np.random.get_state()),
        *map(torch.Tensor.tolist, rng_states(device)),
    ]


def _with_gradients(
    loss: torch.Tensor, leaves: Sequence[torch.Tensor], weight: float = 1.0
) -> _Result:
    """Return the value of a loss, and the gradients of its product with ``weight``."""
    if not leaves or not loss.requires_grad:
        return _Result(loss.item(), [torch.zeros_like(leaf) for leaf in leaves])
    return _Result(loss.item(), torch.autograd.grad(loss * weight, leaves, materialize_grads=True))


def _norm(tensors: Iterable[torch.Tensor]) -> float:
    wide = ((x, torch.promote_types(x.dtype, torch.float32)) for x in tensors)
    return math.hypot(*(float(torch.linalg.vector_norm(x, dtype=dtype)) for x, dtype in wide))


def _merge(values: Sequence[torch.Tensor], full: torch.Tensor) -> torch.Tensor:
    """Combine a layer's return values for several micro-batches into one with a given shape."""
    first = values[0]
    for dim, (size, wanted) in enumerate(zip(first.shape, full.shape, strict=True)):
        if size != wanted:
            return torch.cat(list(values), dim)
    return torch.stack(list(values)).mean(0) if first.is_floating_point() else first


def _is_power_of_ten(number: int) -> bool:
    power = 1
    while power < number:
        power *= 10
    return power == number
