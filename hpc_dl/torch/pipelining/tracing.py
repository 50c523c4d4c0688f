"""Tools for tracing a model: substitute its parameters, and record its data flow between layers."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

#: Losses whose mean is taken over the labels that are not ignored, weighted by class.
LABEL_LOSSES = (torch.nn.functional.cross_entropy, torch.nn.functional.nll_loss)
#: Values of ``TensorSource.leaf`` for tensors that a later stage can neither receive nor recompute.
ESCAPED = -1
RANDOM = -2
_RANDOM_WORDS = ("rand", "bernoulli", "multinomial", "dropout", "gumbel", "normal_", "uniform_")
_IN_PLACE = ("__setitem__", "__iadd__", "__isub__", "__imul__", "__iand__", "__ior__", "__ixor__")


class TensorSource(NamedTuple):
    """A tensor that originates in a call of a layer."""

    call: int
    leaf: int
    """The tensor's index in the flattened return value. ``ESCAPED``: it left the layer through a
    hook or an attribute, for example. ``RANDOM``: it was drawn between this call and the next."""
    requires_grad: bool = False


class DataFlow(TorchFunctionMode):
    """A torch function mode that tracks which layer calls each tensor depends on."""

    def __init__(self) -> None:
        super().__init__()
        self.links: set[tuple[int, int]] = set()
        """Pairs of calls where the second reads a tensor that escaped from the first."""
        self.losses: set[int] = set()
        """The calls that compute one of ``LABEL_LOSSES``."""
        self._sources = WeakIdKeyDictionary()
        self._call, self._is_inside, self._arguments = 0, False, set[int]()

    def sources(self, tensors: Iterable[torch.Tensor]) -> frozenset[TensorSource]:
        """Return the layer results that any of the tensors depends on."""
        found = (self._sources.get(y, ()) for x in tensors for y in (x, storage_owner(x)))
        return frozenset().union(*found)

    def add(self, x: torch.Tensor, sources: Iterable[TensorSource]) -> None:
        """Add to the sources of a tensor."""
        self._sources[x] = self._sources.get(x, frozenset()).union(sources)

    def returned(self, x: torch.Tensor, source: TensorSource) -> None:
        """Make a return value of a layer the only source of a tensor."""
        self._sources[x] = frozenset([source])

    @contextmanager
    def inside(self, call: int, arguments: Any) -> Iterator[None]:
        """Attribute the operations in this context to a call of a layer."""
        self._arguments = {id(x) for x in tensors_of(arguments)}
        self._call = call
        self._is_inside = True
        try:
            yield
        finally:
            self._is_inside = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func == _GET_BASE:
            return result
        changed = mutated(func, args, kwargs)
        outputs = tensors_of(result)
        if not outputs and not changed:
            return result
        inputs = tensors_of((args, kwargs))
        outputs = [x for x in outputs if not any(x is y for y in inputs)]
        sources = self.sources(inputs)
        if self._is_inside:
            if func in LABEL_LOSSES:
                self.losses.add(self._call)
            others = self.sources(x for x in inputs if id(x) not in self._arguments)
            self.links |= {(s.call, self._call) for s in others if s.leaf == ESCAPED}
            if sources or any(isinstance(x, FakeTensor) for x in inputs):
                for x in outputs:
                    self.add(x, [TensorSource(self._call, ESCAPED)])
        elif sources:
            if is_random(func):
                sources |= {TensorSource(self._call, RANDOM)}
            if any(isinstance(x, FakeTensor) for x in inputs):
                # An operation that read only a shape or a dtype has returned a real tensor.
                outputs = [x for x in outputs if isinstance(x, FakeTensor)]
            for x in (*outputs, *map(storage_owner, changed)):
                self.add(x, sources)
        return result


_SCALARS = frozenset({bool, int, float, str, slice, type(None), torch.dtype, torch.device})
_GET_BASE = torch.Tensor._base.__get__  # type: ignore[union-attr]


def tensors_of(tree: Any) -> list[torch.Tensor]:
    """Return the tensors in nested tuples, lists and dictionaries."""
    # Torch function modes call this for every operation, and `tree_leaves` is slow.
    if isinstance(tree, torch.Tensor):
        return [tree]
    if type(tree) in (tuple, list, dict):
        parts = tree.values() if type(tree) is dict else tree
        return [x for part in parts if type(part) not in _SCALARS for x in tensors_of(part)]
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def storage_owner(x: torch.Tensor) -> torch.Tensor:
    """Return the base of a view, and any other tensor itself."""
    return x if x._base is None else x._base


def mutated(func: Any, args: Any, kwargs: Any) -> list[torch.Tensor]:
    """Return the tensors that a call of a torch function modifies in place."""
    name = getattr(func, "__name__", "")
    if name in _IN_PLACE or (name.endswith("_") and not name.endswith("__")):
        return tensors_of(args[:1])
    return tensors_of(kwargs["out"]) if kwargs and "out" in kwargs else []


def is_random(func: Any) -> bool:
    """Return whether a torch function draws random numbers."""
    name = getattr(func, "__name__", "")
    return name == "normal" or any(word in name for word in _RANDOM_WORDS)


@contextmanager
def hidden(
    model: torch.nn.Module,
    replace: Callable[[str, torch.Tensor], Any],
    layers: Iterable[torch.nn.Module] = (),
) -> Iterator[None]:
    """Temporarily substitute other tensors for a model's parameters.

    This sets instance attributes, which shadow the parameters that ``torch.nn.Module`` registers.

    Args:
        replace: returns the substitute, given the name and the parameter.
        layers: the modules whose buffers are substituted too, because a call would update them.
    """
    places = []
    seen: dict[int, Any] = {}
    with_buffers = {id(module) for layer in layers for module in layer.modules()}
    for prefix, module in model.named_modules():
        tensors = dict(module._parameters)
        if id(module) in with_buffers:
            tensors |= module._buffers
        for name, x in tensors.items():
            if x is not None and name not in vars(module):
                if id(x) not in seen:
                    seen[id(x)] = replace(f"{prefix}.{name}" if prefix else name, x)
                vars(module)[name] = seen[id(x)]
                places.append((module, name))
    try:
        yield
    finally:
        for module, name in places:
            del vars(module)[name]


def forked_rng(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context that restores the generators of the CPU and of a device on exit."""
    if device.type == "cpu":
        return torch.random.fork_rng(devices=[])
    return torch.random.fork_rng(devices=[device], device_type=device.type)


def rng_states(device: torch.device) -> list[torch.Tensor]:
    """Return the states of the generators of the CPU and of a device."""
    if device.type == "cpu":
        return [torch.get_rng_state()]
    return [torch.get_rng_state(), torch.get_device_module(device).get_rng_state(device)]


class ParameterUses(TorchFunctionMode):
    """Records which parameters are used outside the layers, and when.

    Args:
        names: the names of the parameters, by id.
        count_calls: returns the number of layer calls so far.
    """

    def __init__(self, names: Mapping[int, str], count_calls: Callable[[], int]):
        super().__init__()
        self.found: dict[str, set[int]] = {}
        """For each parameter, the number of layer calls before each of its uses."""
        self._names = names
        self._count_calls = count_calls
        self._is_paused = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the uses in this context, in which a layer runs."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if not self._is_paused:
            for leaf in tree_leaves((args, kwargs or {})):
                if id(leaf) in self._names:
                    self.found.setdefault(self._names[id(leaf)], set()).add(self._count_calls())
        return function(*args, **(kwargs or {}))


def stand_in(x: torch.Tensor, value: float) -> torch.Tensor:
    """Return a real tensor shaped like ``x``, filled with ``value``, or with 0 for integers."""
    filled = torch.full(x.shape, value * x.is_floating_point(), dtype=x.dtype, device=x.device)
    return filled.requires_grad_(x.requires_grad)


@contextmanager
def with_stand_ins(
    layer: torch.nn.Module, make: Callable[[torch.Tensor], torch.Tensor]
) -> Iterator[None]:
    """Temporarily replace the fake parameters and buffers of a layer by real tensors."""
    places = [
        (vars(module), name, x)
        for module in layer.modules()
        for name, x in vars(module).items()
        if isinstance(x, FakeTensor)
    ]
    made = [make(x) for _, _, x in places]
    for (attributes, name, _), x in zip(places, made, strict=True):
        attributes[name] = x
    try:
        yield
    finally:
        for (attributes, name, fake), x in zip(places, made, strict=True):
            if attributes.get(name) is x:
                attributes[name] = fake
        torch.clear_autocast_cache()  # It would keep a copy of every layer.
