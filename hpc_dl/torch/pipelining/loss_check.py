"""Check that the average of the micro-batches' losses is the loss of their concatenation.

`BatchMeans` reweights the means that it recognizes. This check finds any other loss that depends on
the split into micro-batches, by recomputing it from copies of the last stage's outputs. It waits
for the device, so it runs only in steps 1, 10, 100 and so on of each loss function. The steps and
the number of calls are the same on all replicas, since a loss function may contain collectives.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpc_dl.torch.pipelining.batch_means import BatchMeans
from hpc_dl.torch.pipelining.construction import rng_rewinder
from hpc_dl.torch.pipelining.forward_pass import ForwardPass, Inputs, Trace
from hpc_dl.torch.pipelining.layout import divide, first_microbatches, tensors_in
from hpc_dl.torch.pipelining.outputs import all_tensors, computed, join, map_leaves
from hpc_dl.torch.pipelining.side_effects import Snapshot
from hpc_dl.torch.pipelining.tracing import Source, rng_states

log = logging.getLogger("hpc_dl")
#: Computes a loss from the model's output and the target.
Loss = Callable[[Any, Any], torch.Tensor]

#: The outputs of at least two micro-batches are kept. Beyond this size they wait on the host.
_KEPT_BYTES = 2**28
#: Relative tolerances in single and in half precision.
_TOLERANCE, _HALF_TOLERANCE = 1e-3, 5e-2
_AVERAGED = "it is averaged over the micro-batches, as in gradient accumulation"


class _UncheckedError(Exception):
    """The loss cannot be compared; the argument is the reason."""


class LossCheck:
    """Logs a warning if a pipeline's loss differs from that of one process, or may differ.

    If the model returns a scalar, such as its own loss, the check keeps the layers' return values
    instead of the model's output, and also repeats the part of ``forward`` that follows the layers.
    """

    def __init__(
        self, forward: ForwardPass, means: BatchMeans, device: torch.device, microbatches: int
    ):
        self._forward, self._means, self._device = forward, means, device
        self._microbatches, self._count, self._storage = microbatches, microbatches, device
        self._steps, self._warned = Counter[Any](), set[str]()
        self._kept: dict[int, Any] | None = None
        """The copies for each micro-batch; None in a step without a check."""
        self._origins: dict[int, tuple[torch.device, bool]] = {}
        """The device and ``requires_grad`` of each copied tensor, by the id of its copy."""

    def plan(self, example: Trace) -> None:
        """Choose how many micro-batches to compare, from the trace of the example inputs."""
        results = all_tensors([call.result for call in example.calls])
        size = max((x.numel() * x.element_size() for x in results), default=0) or 1
        self._count = min(max(_KEPT_BYTES // size, 2), self._microbatches)
        if self._count * size > _KEPT_BYTES:
            self._storage = torch.device("cpu")

    def begin(self, loss_fn: Loss) -> None:
        """Start a step."""
        function = getattr(loss_fn, "__wrapped__", getattr(loss_fn, "func", loss_fn))
        key = getattr(function, "__code__", type(function))  # A lambda may be new in every step.
        self._steps[key] += 1
        is_due = str(self._steps[key]).rstrip("0") == "1" and self._count > 1
        self._kept, self._origins = {} if is_due else None, {}

    def recorder(self, number: int, trace: Trace) -> Callable[[Source, torch.Tensor], None] | None:
        """Return the function that keeps the layers' return values, if the check needs them."""
        if self._kept is None or number >= self._count or not trace.has_scalars:
            return None
        kept = self._kept[number] = {}
        return lambda source, x: kept.update({source: self._copy(x)})

    def record(self, number: int, trace: Trace, output: Any) -> None:
        """Keep the model's output for a micro-batch, if the check needs it."""
        if self._kept is not None and number < self._count and not trace.has_scalars:
            self._kept[number] = map_leaves(self._copy, output)

    def _copy(self, x: Any) -> Any:
        if not isinstance(x, torch.Tensor):
            return x
        copy = x.detach().to(x.device if x.is_cpu else self._storage, copy=True)
        self._origins[id(copy)] = x.device, x.requires_grad
        return copy

    def finish(self, trace: Trace, x: Any, target: Any, loss_fn: Loss) -> None:
        """Compare the losses if this step is checked, and leave no side effects."""
        kept, self._kept = self._kept, None
        if not kept:
            return
        modules = list(self._forward.model.modules()) if trace.has_scalars else []
        snapshot = Snapshot([loss_fn, *modules], children=True)
        rewind = rng_rewinder(self._device)
        try:
            with self._forward.hooks.muted():
                parts = [map_leaves(self._leaf, kept.pop(i)) for i in range(self._count)]
                self._compare(trace, parts, x, target, loss_fn, snapshot)
        except Exception as error:  # also if the device's memory does not suffice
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

    def _leaf(self, copy: Any) -> Any:
        if not isinstance(copy, torch.Tensor):
            return copy
        device, requires_grad = self._origins[id(copy)]
        return copy.to(device).requires_grad_(requires_grad)

    def _compare(
        self, trace: Trace, parts: list[Any], x: Any, target: Any, loss_fn: Loss, state: Snapshot
    ) -> None:
        count, before = self._count, rng_states(self._device)
        x, target = (first_microbatches(b, count, self._microbatches) for b in (x, target))
        leaves = [leaf for leaf in all_tensors(parts) if leaf.requires_grad]

        def evaluate(trace: Trace, values: Any, x: Any, target: Any) -> torch.Tensor:
            # Copies, because the loss function may modify them in place.
            output = map_leaves(lambda y: y.clone() if torch.is_tensor(y) else y, values)
            if trace.has_scalars:
                output = self._forward.run_after_layers(trace, output, Inputs(x))
            loss: torch.Tensor = computed(loss_fn(output, target), "loss_fn").reshape(())
            return loss

        batches = list(zip(divide(x, count), divide(target, count), strict=True))
        self._means.begin([tensors_in(x) + tensors_in(target) for x, target in batches])
        losses = []
        for number, batch in enumerate(batches):
            with self._means.microbatch(number):
                losses.append(evaluate(trace, parts[number], *batch))
            state.restore()
        averaged, gradients = _with_gradients(torch.stack(losses).mean(), leaves)
        with torch.compiler.set_stance("force_eager"):  # Another shape would recompile the loss.
            if trace.has_scalars:
                full = self._forward.retrace(Inputs(x))
                values = {s: _merge([part[s] for part in parts], full.result(s)) for s in parts[0]}
                loss = evaluate(full, values, x, target)
            else:
                loss = evaluate(trace, join(parts), x, target)
            expected, expected_gradients = _with_gradients(loss, leaves)
        if self._means.has_warned or not math.isfinite(expected):
            return
        if not all(map(torch.equal, before, rng_states(self._device))):
            raise _UncheckedError("it draws random numbers")
        is_half = torch.is_autocast_enabled(self._device.type) or any(
            y.element_size() < 4 for y in (loss, *leaves)
        )
        tolerance = _HALF_TOLERANCE if is_half else _TOLERANCE
        # Early in training all samples have similar losses, so the gradients are more sensitive.
        error = _norm([a - b for a, b in zip(gradients, expected_gradients, strict=True)])
        is_close = error <= tolerance * _norm(expected_gradients) or math.isnan(error)
        if not (is_close and math.isclose(averaged, expected, rel_tol=tolerance, abs_tol=1e-5)):
            self._warn(
                "differs",
                f"the loss or its gradient depends on the split into micro-batches: {count} of "
                f"them average to {averaged:.6g}, and their concatenation has the loss "
                f"{expected:.6g}. It is not a mean over samples, or its denominator differs "
                f"between micro-batches, and {_AVERAGED}. To match one process, divide a sum by "
                "mask.sum() outside of torch.compile, or by the average count of the micro-batches",
            )
        elif trace.has_scalars:
            used = {id(y) for y, g in zip(leaves, expected_gradients, strict=True) if g.any()}
            _refuse_scalars_of_layers(trace, [s for s, y in parts[0].items() if id(y) in used])

    def _warn(self, kind: str, message: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            log.warning("pipeline: %s", message)


def _refuse_scalars_of_layers(trace: Trace, used: Sequence[Source]) -> None:
    """Raise if a layer computes a term of the loss itself, since the check repeats no layer."""
    for source in used:
        if not trace.result(source).ndim and source.call not in trace.losses:
            layer = trace.calls[source.call].layer
            raise _UncheckedError(f"the layer {layer!r} reduces one of its terms to a scalar")


def _with_gradients(
    loss: torch.Tensor, leaves: Sequence[torch.Tensor]
) -> tuple[float, Sequence[torch.Tensor]]:
    if not leaves or not loss.requires_grad:
        return loss.item(), [torch.zeros_like(leaf) for leaf in leaves]
    return loss.item(), torch.autograd.grad(loss, leaves, materialize_grads=True)


def _norm(tensors: Sequence[torch.Tensor]) -> float:
    return math.hypot(*(float(torch.linalg.vector_norm(x.abs().float())) for x in tensors))


def _merge(values: Sequence[torch.Tensor], full: torch.Tensor) -> torch.Tensor:
    """Combine a layer's return values for several micro-batches into one with a given shape."""
    first = values[0]
    for dim, (size, wanted) in enumerate(zip(first.shape, full.shape, strict=True)):
        if size != wanted:
            return torch.cat(list(values), dim)
    return torch.stack(list(values)).mean(0) if first.is_floating_point() else first
