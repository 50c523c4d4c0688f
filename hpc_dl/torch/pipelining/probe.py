"""Infer the data flow between a language model's layers, without loading its weights.

A copy of the model, whose parameters are on the ``meta`` device, runs on a few tokens. Its
activations are ordinary CPU tensors with arbitrary values, so code that routes by values or builds
masks runs unchanged. The result is independent of the shape of a batch, and is used to decide
which tensors a stage must send, and to refuse a split that would lose one.
"""

import copy
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_map_only, tree_unflatten

from hpc_dl.errors import HpcDlError, UnsupportedError
from hpc_dl.torch.pipelining.forward_pass import Inputs
from hpc_dl.torch.pipelining.outputs import all_tensors, entries
from hpc_dl.torch.pipelining.patches import intercepted
from hpc_dl.torch.pipelining.placeholders import reads_only_metadata
from hpc_dl.torch.pipelining.router_loss import RouterLoss
from hpc_dl.torch.pipelining.tracing import ESCAPED, RANDOM, TensorSource, tensors_of

#: The value of ``TensorSource.leaf`` for a parameter, whose number is then in ``call``.
_WEIGHT = -3
#: The size of the batch, and the number of elements beyond which a result stays without values.
_ROWS, _TOKENS, _ELEMENTS = 2, 4, 2**23
_CACHES = ("cache", "past_key_values", "cache_params")
Sources = frozenset[TensorSource]


class Router(NamedTuple):
    """The place where a layer computes its router logits."""

    module: str
    leaf: int
    """The index of the logits in the module's flattened return value."""
    call: int


class Dataflow(NamedTuple):
    """The layer calls of a language model, and the data dependencies of each."""

    calls: list[str]
    needs: list[Sources]
    """The sources of each call's inputs; then those of the values that ``forward`` branches on."""
    outputs: dict[Any, Sources]
    """The sources of each entry of the model's output."""
    sizes: dict[Any, int]
    """The number of tensors in each entry; -1 for a key-value cache."""
    objects: dict[int, str]
    """The type of the object that a call returns, where that cannot be sent."""
    outside: dict[int, set[int]]
    """By the number of a parameter, the calls that depend on it although it is not theirs."""
    routers: list[Router]
    top_k: int
    options: dict[str, Any]
    """Keyword inputs that must be added to those of the script."""

    def lost(self, sources: Iterable[TensorSource], cut: int) -> str | None:
        """Explain why a value cannot be computed by the calls from ``cut`` on; None if it can."""
        for source in sorted(sources):
            if source.call < cut and source.leaf == RANDOM:
                return f"dropout or other random numbers drawn before {self.calls[source.call]!r}"
            if source.call < cut and source.leaf == ESCAPED:
                return (
                    f"a tensor that the layer {self.calls[source.call]!r} passes on through a "
                    "hook, an attribute or an object instead of returning it"
                )
        return None

    def unavailable(self, cut: int) -> dict[Any, str]:
        """Return the reason for each output that a last stage starting at ``cut`` lacks."""
        found = {}
        for key, sources in self.outputs.items():
            if self.sizes[key] < 0:
                found[key] = "each stage has only the key-value cache of its own layers"
            elif reason := self.lost(sources, cut):
                found[key] = f"it depends on {reason}, as with output_attentions"
        return found

    def why_not(self, cut: int) -> str | None:
        """Return the reason why no stage can start with a call, or None if one can."""
        for call in range(cut, len(self.needs)):
            if reason := self.lost(self.needs[call], cut):
                user = repr(self.calls[call]) if call < len(self.calls) else "a branch in forward()"
                return f"{user} depends on {reason}"
        for key in ("loss", "logits"):
            if reason := self.lost(self.outputs.get(key, ()), cut):
                return f"the model's {key} depends on {reason}"
        for call, kind in self.objects.items():
            if call < cut:
                return f"{self.calls[call]!r} returns a {kind}, and only tensors can be sent"
        return None

    def carried(self, cut: int, last: int) -> list[TensorSource]:
        """Return the results that cross a cut, if the last stage starts with the call ``last``."""
        missing = self.unavailable(last)
        wanted = [*self.needs[cut:], *(s for key, s in self.outputs.items() if key not in missing)]
        return sorted({s for sources in wanted for s in sources if s.call < cut and s.leaf >= 0})


def is_cache(x: Any) -> bool:
    """Return whether an object is one of Transformers' key-value caches."""
    return type(x).__name__.endswith("Cache")


class WeightlessCopy:
    """Runs a copy of a model that has no weights. It is made before the model is split."""

    def __init__(self, model: torch.nn.Module, layers: Sequence[str]):
        """Copy the model, without its hooks.

        Raises:
            UnsupportedError: the model cannot be copied.
        """
        self._layers = layers
        self._configs = {id(c): c for m in model.modules() if (c := vars(m).get("config"))}
        memo: dict[int, Any] = dict(self._configs)  # The script may change them later.
        for p in model.parameters():
            memo[id(p)] = torch.nn.Parameter(_meta(p), requires_grad=False)
        for x in model.buffers():
            memo[id(x)] = x.detach().clone() if x.is_cpu and x.numel() < 2**16 else _meta(x)
        for module in model.modules():
            memo.update({id(x): OrderedDict() for k, x in vars(module).items() if _is_hooks(k, x)})
        try:
            self._model = copy.deepcopy(model, memo)
        except Exception as error:
            raise UnsupportedError(f"the model cannot be copied ({error})") from error
        for module in self._model.modules():
            vars(module).pop("_output_capturing_hooks_installed", None)
            if type(module).__name__ == "ParamWrapper":  # peft's LoRA for fused experts
                vars(module)["_disable_adapters"] = True  # It cannot run on the meta device.
            if type(module).__name__.endswith("Mixer") and "chunk_size" in vars(module):
                vars(module)["chunk_size"] = _TOKENS  # State-space layers pad the tokens to it.
        self._router = RouterLoss(self._model)

    def dataflow(self, batch: Any, training: bool) -> Dataflow:
        """Return the data flow for a batch's input names and options.

        Raises:
            UnsupportedError: the model fails without its weights.
        """
        for module in self._model.modules():
            module.training = training
        found = None
        with suppress(UnsupportedError):
            found = self._run(batch, {})
            if not any(found.why_not(cut) for cut in range(1, len(found.calls))):
                return found
        try:  # The layers may be connected only by the cache, which a pipeline does not return.
            return self._run(batch, {"use_cache": False})
        except UnsupportedError:
            if found is None:
                raise
            return found

    def _run(self, batch: Any, options: dict[str, Any]) -> Dataflow:
        model, batch = self._model, _shrunk(batch)
        flow = _Flow(list(model.parameters()))
        calls, objects = list[str](), dict[int, str]()
        places: dict[int, tuple[Router, torch.Tensor]] = {}
        routers, top_k = list[Router](), 0

        def call(name: str, forward: Any, args: Any, kwargs: Any) -> Any:
            if flow.is_inside:
                return forward(*args, **kwargs)
            calls.append(name)
            with flow.inside(all_tensors((args, kwargs))):
                return forward(*args, **kwargs)

        def mark_result(name: str, module: Any, args: Any, output: Any) -> Any:
            if name != calls[-1]:  # Another layer has called it.
                return None
            leaves, spec = tree_flatten(output)
            # Copies distinguish a returned tensor from the same tensor kept in an object.
            copies = [x.clone() if isinstance(x, torch.Tensor) else x for x in leaves]
            for index, x in enumerate(copies):
                if isinstance(x, torch.Tensor):
                    flow.set(x, frozenset([TensorSource(len(calls) - 1, index)]))
                elif not (x is None or isinstance(x, bool | str) or is_cache(x)):
                    objects[len(calls) - 1] = type(x).__name__
            return tree_unflatten(copies, spec)

        def note_place(name: str, module: Any, args: Any, output: Any) -> None:
            for index, x in enumerate(tree_leaves(output)):
                if isinstance(x, torch.Tensor):  # The outermost module that returns it wins.
                    places[id(x)] = Router(name, index, len(calls) - 1), x

        def router_loss(logits: Sequence[torch.Tensor], k: int, mask: Any) -> torch.Tensor:
            nonlocal top_k
            given = batch.get("attention_mask") if isinstance(batch, Mapping) else None
            if mask is not given or any(id(x) not in places for x in logits):
                raise UnsupportedError(
                    "the model changes the router logits or the attention mask before its "
                    "load-balancing loss; turn off output_router_logits"
                )
            routers[:], top_k = [places[id(x)][0] for x in logits], k
            return torch.zeros(())

        layers = {name: model.get_submodule(name) for name in self._layers}
        with ExitStack() as stack:
            for name, layer in layers.items():  # before the hooks that collect hidden states
                hook = partial(mark_result, name)
                stack.callback(layer.register_forward_hook(hook, prepend=True).remove)
            for name, module in model.named_modules() if self._router.is_used(batch) else ():
                if any(f"{name}.".startswith(f"{layer}.") for layer in self._layers):
                    stack.callback(module.register_forward_hook(partial(note_place, name)).remove)
            for context in (
                intercepted(layers, call),
                self._router.replaced(router_loss),
                _plain_kernels(self._configs.values()),
                torch.random.fork_rng(devices=[]),
                torch.inference_mode(False),
                torch.no_grad(),
                torch.autocast("cpu", enabled=False),
                torch.device("cpu"),
                flow,
            ):
                stack.enter_context(context)
            try:
                output = Inputs(batch).call(model, **options)
            except HpcDlError:
                raise
            except Exception as error:
                place = f"in or after {calls[-1]!r}" if calls else "at its start"
                reason = f"{type(error).__name__}: {error}".splitlines()[0]
                raise UnsupportedError(
                    f"the model's forward pass fails {place} when it runs on {_TOKENS} tokens "
                    f"without its weights ({reason}), so what its layers exchange is unknown"
                ) from error
        parts = entries(output) or {None: output}
        outputs = {key: flow.sources(all_tensors(part)) for key, part in parts.items()}
        sizes = {
            key: -1 if key in _CACHES or is_cache(part) else len(all_tensors(part))
            for key, part in parts.items()
        }
        needs = [*map(frozenset, flow.needs), frozenset(flow.branches)]
        numbers = {id(p): number for number, p in enumerate(model.parameters())}
        own = [{numbers[id(p)] for p in model.get_submodule(name).parameters()} for name in calls]
        outside: dict[int, set[int]] = {}
        for index, sources in enumerate([*needs[:-1], needs[-1].union(*outputs.values())]):
            for number in (source.call for source in sources if source.leaf == _WEIGHT):
                if index == len(calls) or number not in own[index]:
                    outside.setdefault(number, set()).add(min(index, len(calls) - 1))
        return Dataflow(calls, needs, outputs, sizes, objects, outside, routers, top_k, options)


def _is_hooks(name: str, value: Any) -> bool:
    return name.startswith("_") and "_hooks" in name and isinstance(value, dict)


def _meta(x: torch.Tensor) -> torch.Tensor:
    return torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device="meta")


def _shrunk(batch: Any) -> Any:
    """Return a tiny CPU batch with the same input names, without synchronizing the device."""
    batch = dict(batch) if isinstance(batch, Mapping) else batch
    length = next((x.shape[1] for x in tensors_of(batch) if x.ndim > 1), None)

    def shrink(x: torch.Tensor) -> torch.Tensor:
        shape = [_ROWS, *(_TOKENS if size == length else size for size in x.shape[1:])]
        return torch.ones(shape if x.ndim else (), dtype=x.dtype, device="cpu")

    return tree_map_only(torch.Tensor, shrink, batch)


@contextmanager
def _plain_kernels(configs: Iterable[Any]) -> Iterator[None]:
    """Replace the attention and expert kernels that need a GPU."""
    plain = {
        "_attn_implementation_internal": ("eager", "sdpa"),
        "_experts_implementation_internal": ("eager", "grouped_mm"),
    }
    changed = [
        (config, key, value)
        for config in configs
        for key, allowed in plain.items()
        if (value := getattr(config, key, None)) is not None and value not in allowed
    ]
    for config, key, _ in changed:
        vars(config)[key] = "eager"
    try:
        yield
    finally:
        for config, key, value in changed:
            vars(config)[key] = value


class _Flow(TorchDispatchMode):
    """A dispatch mode that computes with meta weights and tracks the sources of every tensor."""

    def __init__(self, parameters: Sequence[torch.Tensor]):
        super().__init__()  # type: ignore[no-untyped-call]
        self.needs: list[set[TensorSource]] = []
        self.branches: set[TensorSource] = set()
        self.is_inside = False
        # By storage, so that views and in-place operations need no special treatment.
        self._sources = WeakKeyDictionary[Any, Sources]()
        for number, p in enumerate(parameters):
            self.set(p, frozenset([TensorSource(number, _WEIGHT)]))

    def set(self, x: torch.Tensor, sources: Sources) -> None:
        self._sources[x.untyped_storage()] = sources

    def sources(self, tensors: Iterable[torch.Tensor]) -> Sources:
        return frozenset().union(*(self._sources.get(x.untyped_storage(), ()) for x in tensors))

    @contextmanager
    def inside(self, arguments: Sequence[torch.Tensor]) -> Iterator[None]:
        """Attribute the operations in this context to the next call of a layer."""
        # A layer may read an argument only for other values. But a cache holds the tensors of all
        # earlier layers, so those count only if they are read.
        self.needs.append({s for s in self.sources(arguments) if s.leaf != ESCAPED})
        self.is_inside = True
        try:
            yield
        finally:
            self.is_inside = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        inputs = tensors_of((args, kwargs))
        result = _compute(func, args, kwargs or {}, inputs)
        sources = frozenset() if reads_only_metadata(func) else self.sources(inputs)
        if self.is_inside:
            self.needs[-1] |= sources
            sources = frozenset([TensorSource(len(self.needs) - 1, ESCAPED)])
        elif isinstance(result, int | float) or torch.Tag.dynamic_output_shape in func.tags:
            self.branches |= {source for source in sources if source.leaf != RANDOM}
        elif torch.Tag.nondeterministic_seeded in func.tags:
            sources |= {TensorSource(len(self.needs), RANDOM)}
        is_view = any(x.alias_info and not x.alias_info.is_write for x in func._schema.returns)
        if not is_view:
            for x in tensors_of(result):
                self.set(x, sources | self.sources([x]))
        return result


def _compute(func: Any, args: Any, kwargs: dict[str, Any], inputs: Sequence[torch.Tensor]) -> Any:
    """Run an operation; if it mixes weights and activations, make up a result of its shape."""
    absent = [x.is_meta for x in inputs]
    if not any(absent):
        is_placed = kwargs.get("device") is not None  # perhaps on the device of a weight
        return func(*args, **({**kwargs, "device": torch.device("cpu")} if is_placed else kwargs))
    if func._schema.is_mutable:
        return args[0]
    wants_values = not all(absent) or str(kwargs.get("device")) == "cpu"
    on_meta = {**kwargs, "device": torch.device("meta")} if "device" in kwargs else kwargs

    def attempt(convert: Any, options: Any) -> Any:
        return func(
            *tree_map_only(torch.Tensor, convert, args),
            **tree_map_only(torch.Tensor, convert, options),
        )

    try:
        if "grouped_mm" in func.name():  # Its meta kernel insists on bfloat16 and aligned strides.
            result = torch.empty(
                len(args[0]), args[1].shape[-1], dtype=args[0].dtype, device="meta"
            )
        else:
            result = attempt(lambda x: x if x.is_meta else _meta(x), on_meta)
    except (RuntimeError, NotImplementedError):  # The result depends on the values.
        return attempt(lambda x: _made_up(x) if x.is_meta else x, kwargs)

    def fill(x: Any) -> Any:
        is_small = isinstance(x, torch.Tensor) and x.numel() <= _ELEMENTS
        return _made_up(x) if is_small and wants_values else x

    return tree_map(fill, result)


def _made_up(x: torch.Tensor) -> torch.Tensor:
    return torch.empty_like(x, device="cpu").fill_(0.01 if x.is_floating_point() else 0)
