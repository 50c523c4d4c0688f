"""Partition a model into stages: find its layers and the valid cuts, and balance their costs."""

import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._pytree import tree_leaves, tree_map

from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.pipelining.forward_pass import ForwardPass, ForwardTrace, Inputs, LayerCall
from hpc_dl.torch.pipelining.ties import names_of
from hpc_dl.torch.pipelining.tracing import ESCAPED, TensorSource, forked_rng, hidden
from hpc_dl.world import allgather_object, current

#: Non-tensor arguments of layers that every rank can compute itself.
PLAIN = (type(None), bool, str, torch.dtype, torch.device)
log = logging.getLogger("hpc_dl")
#: A weight, its gradient, and Adam's two moments.
_COPIES_OF_WEIGHTS = 4
#: The factor by which the slowest stage may exceed the optimum, to save memory.
_TOLERANCE = 1.05
_REPEATS = 3
#: The number of stages, the layers that start them, or a function that picks these.
Split = int | Sequence[str] | Callable[[Sequence[str]], Sequence[str]]


def find_layers(
    model: torch.nn.Module, named: Collection[str] = (), depth: int = 0
) -> dict[str, torch.nn.Module]:
    """Return the layers by name: the members of module containers, and the siblings of these.

    Stateless modules are not layers; each rank computes them where it needs them.

    Args:
        named: modules that must be among the layers.
        depth: the number of levels by which the members of containers are split further.
    """
    layers: dict[str, torch.nn.Module] = {}
    seen = set()

    def visit(prefix: str, module: torch.nn.Module, depth: int) -> None:
        is_list = isinstance(module, _LISTS)
        for name, child in module.named_children():
            full = f"{prefix}{name}"
            if id(child) in seen or not has_state(child):
                continue
            seen.add(id(child))
            is_above = any(other.startswith(f"{full}.") for other in named)
            is_container = isinstance(child, torch.nn.ModuleList | torch.nn.ModuleDict)
            if is_container or is_above or (_has_list(child) and not is_list):
                visit(f"{full}.", child, depth)
            elif depth and is_list and next(child.children(), None) is not None:
                visit(f"{full}.", child, depth - 1)
            else:
                layers[full] = child

    visit("", model, depth)
    return layers


_LISTS = (torch.nn.ModuleList, torch.nn.ModuleDict, torch.nn.Sequential)


def has_state(module: torch.nn.Module) -> bool:
    """Return whether a module has parameters or persistent buffers."""
    return any(
        part._parameters or part._buffers.keys() - part._non_persistent_buffers_set
        for part in module.modules()
    )


def _has_list(module: torch.nn.Module) -> bool:
    return any(isinstance(part, _LISTS) and len(part) > 1 for part in module.modules())


class PossibleCuts(Protocol):
    """The layer calls at which a model can be split."""

    @property
    def possible(self) -> list[int]:
        """The calls with which a stage may start."""

    def why_not(self, cut: int) -> str | None:
        """Return the reason why no stage can start with a call, or None if one can."""


class Cuts:
    """The layer calls at which a traced model can be split."""

    def __init__(self, forward: ForwardPass, trace: ForwardTrace, inputs: Inputs, spans: "Spans"):
        self._forward = forward
        self._trace = trace
        self._inputs = inputs
        self._spans = spans

    @cached_property
    def possible(self) -> list[int]:
        """The calls with which a stage may start."""
        return [cut for cut in range(1, len(self._trace.calls)) if self.why_not(cut) is None]

    def why_not(self, cut: int) -> str | None:
        """Return the reason why no stage can start with a call, or None if one can."""
        calls = self._trace.calls
        if reason := why_tied(self._spans, self._trace.layers, cut):
            return reason
        results = {id(x) for call in calls[:cut] for x in tree_leaves(call.result)}
        for leaf in tree_leaves(calls[cut].arguments):
            if not isinstance(leaf, (torch.Tensor, *PLAIN)) and id(leaf) in results:
                return (
                    f"the layer before {calls[cut].layer!r} returns an object of type "
                    f"{type(leaf).__name__!r}, and only tensors, in tuples, lists and "
                    "dictionaries, can be sent to another rank. Return those, or begin the stage "
                    "elsewhere"
                )
        for first, last in sorted(self._trace.links):
            if first < cut <= last:
                reason = self._trace.why_lost(TensorSource(first, ESCAPED))
                return f"{calls[last].layer!r} cannot be computed in a later stage: {reason}"
        lost = self._trace.unavailable(cut)
        if lost and all(key in lost for key, found in self._trace.outputs.items() if found):
            return f"the model's output cannot be computed: {next(iter(lost.values()))}"
        if "loss" in lost:
            return f"the model's loss cannot be computed: {lost['loss']}"
        shapes = [x.shape for x in self._trace.sent(cut)]
        for source in sorted(self._trace.variable):
            x = self._trace.result(source)
            if source.call == cut - 1 and isinstance(x, torch.Tensor) and x.shape in shapes:
                return (
                    f"the shape of the tensor that {calls[source.call].layer!r} returns depends on "
                    "its input's values, and stages exchange tensors of fixed shapes. Pad it"
                )
        if not calls[cut].from_layers:
            return f"{calls[cut].layer!r} receives nothing from the layers before it"
        try:
            leak = self._forward.find_leak(self._trace, self._inputs, cut)
        except UnsupportedError as error:
            return str(error)
        if leak is not None:
            return (
                f"{leak} uses what layers before {calls[cut].layer!r} have computed, and that "
                "layer does not receive it"
            )
        return None


#: The first and the last call that use a parameter, and its names.
Spans = Sequence[tuple[int, int, str]]


def why_tied(spans: Spans, layers: Sequence[str], cut: int) -> str | None:
    """Return the reason why shared parameters forbid a stage to start with a call, if they do.

    Stages can share the parameters that the first stage owns: those of the first two calls, which
    are usually the embeddings of tokens and positions.
    """
    for first, last, names in spans:
        is_lent = first <= 1 and layers.count(layers[first]) == 1
        if is_lent and cut <= first:
            return f"{names} is used again later, so it has to be in the first stage"
        if is_lent and cut == last == len(layers) - 1:
            return f"{names} belongs to the first stage, so the last would have nothing to train"
        if not is_lent and first < cut <= last:
            return (
                f"{names} is used before and after {layers[cut]!r}, and stages can share only the "
                "weights of the first two layers. Give each layer a parameter of its own"
            )
    return None


def find_users(
    model: torch.nn.Module, layers: Mapping[str, torch.nn.Module], trace: ForwardTrace
) -> list[tuple[list[str], set[int]]]:
    """Return the names of each parameter, and the calls whose stages use it."""
    names = names_of(model)
    calls: dict[int, set[int]] = {key: set() for key in names}
    for number, call in enumerate(trace.calls):
        for p in layers[call.layer].parameters():
            calls[id(p)].add(number)
    for found, uses in calls.items():
        for name in names[found]:  # The stage of the previous layer computes what follows it.
            uses |= {max(0, use - 1) for use in trace.uses.get(name, ())}
    return [(names[found], uses) for found, uses in calls.items()]


def find_spans(
    model: torch.nn.Module, layers: Mapping[str, torch.nn.Module], trace: ForwardTrace
) -> Iterator[tuple[int, int, str]]:
    """Yield the parameters that several calls use."""
    for names, uses in find_users(model, layers, trace):
        if len(uses) > 1:
            yield min(uses), max(uses), " = ".join(names)


def choose_cuts(
    cuts: PossibleCuts,
    names: list[str],
    split: Split,
    balance: Callable[[Sequence[int], int], list[int]],
) -> list[int]:
    """Return the calls with which the second and later stages start.

    Args:
        names: the layer of each call.
        balance: chooses among the possible cuts, for a number of stages.

    Raises:
        OptionError: the model cannot be split as requested.
    """
    if isinstance(split, int):
        if split > len(cuts.possible) + 1:
            raise OptionError(_too_many(split, names, cuts))
        return balance(cuts.possible, split)
    chosen = split(names) if callable(split) else split
    if isinstance(chosen, str):
        raise OptionError(f"split={chosen!r} is a string; pass a list, such as [{chosen!r}]")
    found = []
    for name in chosen:
        if name not in names:
            raise OptionError.unknown("layer in split=", name, names)
        reason = cuts.why_not(names.index(name)) if names.index(name) else "it is the first layer"
        if reason is not None:
            possible = ", ".join(names[cut] for cut in cuts.possible) or "none"
            raise OptionError(
                f"split={list(chosen)}: no stage can begin with {name!r}: {reason}. Possible: "
                f"{possible}"
            )
        found.append(names.index(name))
    if found != sorted(set(found)):
        raise OptionError(
            f"split={list(chosen)}: name layers in the order in which they are called"
        )
    return found


def _too_many(stages: int, names: Sequence[str], cuts: PossibleCuts) -> str:
    possible = len(cuts.possible) + 1
    shown = ", ".join(names[:8])
    if len(names) > 8:
        shown += ", ..."
    message = (
        f"{stages} stages were requested, and this model can be divided into {possible} at most. "
        f"Start fewer ranks in a pipeline, hvd.mesh(pipeline={possible}), or divide its layers "
        f"into smaller ones. It calls {plural(len(names), 'layer')} ({shown})"
    )
    reasons = dict.fromkeys(filter(None, map(cuts.why_not, range(1, len(names)))))
    if reasons:
        message += f"; {next(iter(reasons))}"
    return message


# --- the costs of layers ------------------------------------------------------------------


class Cost(NamedTuple):
    """The time and memory that one call of a layer needs."""

    seconds: float
    """The time of forward and backward for one micro-batch."""
    weights: int
    """The bytes of its parameters, their gradients and the optimizer state."""
    activations: int
    """The bytes of activations that it saves for backward, per micro-batch."""


def measure(
    layers: Mapping[str, torch.nn.Module], trace: ForwardTrace, device: torch.device
) -> list[Cost]:
    """Return the cost of each call. Collective: each rank measures some of the layers.

    Identical layers are measured once.
    """
    keys = [_describe(layers[call.layer], call) for call in trace.calls]
    distinct = list(dict.fromkeys(keys))
    comm = current().comm
    measured: dict[str, Cost | None] = {}
    for key in distinct[comm.rank :: comm.size]:
        call = trace.calls[keys.index(key)]
        try:
            measured[key] = _measure_layer(layers[call.layer], call, device)
        except Exception as error:  # It receives ones instead of real activations.
            log.warning("pipeline: %r could not be measured by itself (%s)", call.layer, error)
            measured[key] = None
    everything = {key: cost for part in allgather_object(measured) for key, cost in part.items()}
    costs = {key: cost for key, cost in everything.items() if cost is not None}
    if len(costs) < len(everything):
        log.warning("pipeline: stages are balanced by the number of their parameters")
        sizes = [sum(p.numel() for p in layers[call.layer].parameters()) for call in trace.calls]
        return [Cost(float(size), size, 0) for size in sizes]
    return [costs[key] for key in keys]


def _describe(layer: torch.nn.Module, call: LayerCall) -> str:
    """Return a key that is equal for layers with the same cost."""
    parts = [f"{name} {tuple(p.shape)} {p.dtype}" for name, p in layer.named_parameters()]
    leaves = tree_leaves(call.arguments)
    parts += [str((tuple(x.shape), x.dtype)) for x in leaves if isinstance(x, torch.Tensor)]
    return f"{type(layer).__name__}: {', '.join(parts)}"


def _measure_layer(layer: torch.nn.Module, call: LayerCall, device: torch.device) -> Cost:
    """Time a layer's forward and backward passes on temporary weights."""
    parameters: list[torch.Tensor] = []

    def fill(name: str, x: torch.Tensor) -> torch.Tensor:
        filled = torch.full(
            x.shape, 0.01 if x.is_floating_point() else 0, dtype=x.dtype, device=device
        )
        parameters.append(filled.requires_grad_(x.requires_grad))
        return filled

    def argument(x: Any) -> Any:
        if not isinstance(x, FakeTensor):
            # Objects such as a key-value cache may hold tensors of earlier layers.
            return x if isinstance(x, (*PLAIN, int, float)) else None
        filled = torch.ones(x.shape, dtype=x.dtype, device=device)
        return filled.requires_grad_(x.is_floating_point())

    kept: dict[int, int] = {}

    def keep(x: torch.Tensor) -> torch.Tensor:
        kept[x.untyped_storage().data_ptr()] = x.untyped_storage().nbytes()
        return x

    best = math.inf
    with forked_rng(device), hidden(layer, fill, [layer]):
        args, kwargs = tree_map(argument, call.arguments)
        wanted = [x for x in (*parameters, *tree_leaves((args, kwargs))) if _needs_gradient(x)]
        own = {x.untyped_storage().data_ptr() for x in parameters}
        for _ in range(_REPEATS):
            began = time.perf_counter()
            with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(keep, lambda x: x):
                # Copies, because layers may modify them in place.
                result = layer(*tree_map(_copy, args), **tree_map(_copy, kwargs))
            outputs = [x for x in tree_leaves(result) if _needs_gradient(x)]
            if outputs:
                ones = [torch.ones_like(x) for x in outputs]
                torch.autograd.grad(outputs, wanted, ones, allow_unused=True)
            if device.type != "cpu":
                torch.accelerator.synchronize(device)
            best = min(best, time.perf_counter() - began)
    weights = sum(p.numel() * p.element_size() for p in layer.parameters())
    activations = sum(nbytes for place, nbytes in kept.items() if place not in own)
    return Cost(best, weights * _COPIES_OF_WEIGHTS, activations // _REPEATS)


def _copy(x: Any) -> Any:
    return x.clone() if isinstance(x, torch.Tensor) else x


def _needs_gradient(x: Any) -> bool:
    return isinstance(x, torch.Tensor) and x.requires_grad


# --- balancing --------------------------------------------------------------------------


def balance(
    costs: Sequence[Cost], possible: Sequence[int], stages: int, microbatches: int
) -> list[int]:
    """Choose the cuts that minimize the time of the slowest stage.

    Among partitions within 5% of that time, choose the one with the smallest peak memory.

    Args:
        possible: the calls with which a stage can begin.

    >>> equal = [Cost(1.0, 1, 0)] * 6
    >>> balance(equal, range(1, 6), 3, 4)
    [2, 4]
    """

    def seconds(first: int, end: int, stage: int) -> float:
        return sum(cost.seconds for cost in costs[first:end])

    def memory(first: int, end: int, stage: int) -> float:
        if seconds(first, end, stage) > slowest * _TOLERANCE:
            return math.inf
        in_flight = min(microbatches, stages - stage)
        return sum(cost.weights + cost.activations * in_flight for cost in costs[first:end])

    slowest, _ = _least_maximum(seconds, [0, *possible, len(costs)], stages)
    return _least_maximum(memory, [0, *possible, len(costs)], stages)[1]


def _least_maximum(
    cost: Callable[[int, int, int], float], bounds: Sequence[int], stages: int
) -> tuple[float, list[int]]:
    """Partition a range at some of its bounds, minimizing the cost of the most expensive stage."""
    best: dict[int, tuple[float, list[int]]] = {0: (0.0, [])}
    """The best cost and cuts so far, by the index in ``bounds`` at which the stages end."""
    for stage in range(stages):
        last = stage == stages - 1
        longer = {}
        for end in range(1, len(bounds)) if not last else [len(bounds) - 1]:
            found = [
                (max(so_far, cost(bounds[begin], bounds[end], stage)), [*starts, bounds[begin]])
                for begin, (so_far, starts) in best.items()
                if begin < end
            ]
            if found:
                longer[end] = min(found)
        best = longer
    maximum, starts = best[len(bounds) - 1]
    return maximum, starts[1:]
