"""Trace a model's forward pass, and run the range of its layers that forms one stage.

Each rank calls the ``forward`` method of the full model. The layers of earlier stages are skipped:
they return fake tensors, as does everything that is computed from these. The stage's first layer
receives the previous stage's activations instead, and the pass ends at the first layer of the next
stage. Each rank therefore derives masks, positions and anything else that depends only on the
inputs by itself, and the model needs no changes.

If the model's output also depends on the return values of earlier layers, such as auxiliary losses,
those tensors are carried along to the last stage, where the skipped layers return them.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten

from hpc_dl.errors import HpcDlError, UnsupportedError
from hpc_dl.torch.pipelining.outputs import all_tensors, entries, without_fakes
from hpc_dl.torch.pipelining.placeholders import GuardedFakes
from hpc_dl.torch.pipelining.side_effects import ForwardHooks, restoring
from hpc_dl.torch.pipelining.tracing import (
    ESCAPED,
    RANDOM,
    DataFlow,
    ParameterUses,
    TensorSource,
    forked_rng,
    hidden,
    stand_in,
    with_stand_ins,
)

#: Replaces a layer's ``forward``; it receives the layer's name, the method and its arguments.
type Handler = Callable[[str, Callable[..., Any], Any, Any], Any]


_fake_log = logging.getLogger("torch._subclasses.fake_tensor")


class LayerCall(NamedTuple):
    """A traced call of a layer. All of its tensors are fake."""

    layer: str
    arguments: Any
    """The positional and the keyword arguments."""
    from_layers: dict[int, bool]
    """The indices of the flattened arguments that depend on earlier layers, each with its
    ``requires_grad``.
    """
    result: Any
    overwritten: frozenset[TensorSource]
    """The sources of arguments that were created from the inputs and then modified in place."""

    def received(self) -> tuple[torch.Tensor, ...]:
        """Return the arguments that depend on earlier layers, as meta tensors."""
        leaves = tree_leaves(self.arguments)
        return tuple(
            torch.empty(
                leaves[i].shape, dtype=leaves[i].dtype, device="meta", requires_grad=needs_grad
            )
            for i, needs_grad in self.from_layers.items()
        )

    def take(self, leaves: Sequence[Any]) -> tuple[torch.Tensor, ...]:
        """Select the tensors to send to the next stage from the flattened arguments of this call.

        Raises:
            UnsupportedError: their shapes or dtypes differ from the traced ones.
        """
        expected = tree_leaves(self.arguments)
        return tuple(_checked(self.layer, leaves[i], expected[i]) for i in self.from_layers)


def _checked(layer: str, x: Any, expected: Any) -> Any:
    if _kind(x) != _kind(expected):
        raise UnsupportedError(
            f"a tensor that is sent to the next stage at the layer {layer!r} is {_kind(x)} in this "
            f"step, but {_kind(expected)} was expected for a batch of this shape. Its shape and "
            "dtype may depend only on the shapes of the inputs; pad it, or change split="
        )
    return x


def _kind(x: Any) -> tuple[Any, ...]:
    return (tuple(x.shape), x.dtype) if isinstance(x, torch.Tensor) else (type(x),)


class ForwardTrace(NamedTuple):
    """A trace of the model's layer calls for one input shape."""

    calls: list[LayerCall]
    uses: dict[str, set[int]]
    """For each parameter that is used outside the layers, the number of layer calls before each
    use.
    """
    outputs: dict[Any, frozenset[TensorSource]]
    """The sources of each entry of the model's output; the key of a bare tensor is None."""
    links: set[tuple[int, int]]
    """Pairs of calls where the second reads a tensor that the first stored instead of returning."""
    losses: set[int]
    """The calls that compute a cross-entropy."""
    has_scalars: bool = False
    """Whether the model's output contains a floating-point scalar, such as a loss."""
    variable: frozenset[TensorSource] = frozenset()
    """The layers' return values whose shapes depend on the values of the inputs."""
    output_bytes: int = 0
    """The total size of the tensors in the model's output."""

    @property
    def layers(self) -> list[str]:
        """The name of the layer of each call."""
        return [call.layer for call in self.calls]

    def result(self, source: TensorSource) -> torch.Tensor:
        """Return the fake tensor for one of a layer's return values."""
        x: torch.Tensor = tree_leaves(self.calls[source.call].result)[source.leaf]
        return x

    def carried(self, cut: int) -> list[TensorSource]:
        """Return the results of the layers before ``cut`` on which the model's output depends."""
        sources = frozenset[TensorSource]().union(*self.outputs.values())
        return sorted(s for s in sources if s.call < cut and s.leaf >= 0)

    def sent(self, cut: int) -> tuple[torch.Tensor, ...]:
        """Return meta tensors for the inputs of a stage that starts at the layer call ``cut``."""
        carried = (
            torch.empty(x.shape, dtype=x.dtype, device="meta", requires_grad=source.requires_grad)
            for source in self.carried(cut)
            for x in [self.result(source)]
        )
        return (*self.calls[cut].received(), *carried)

    def unavailable(self, cut: int) -> dict[Any, str]:
        """Explain which entries of the output cannot be computed from ``cut`` on."""
        return {
            key: self.why_lost(min(lost))
            for key, sources in self.outputs.items()
            if (lost := [s for s in sources if s.call < cut and s.leaf < 0])
        }

    def why_lost(self, source: TensorSource) -> str:
        """Explain why a tensor cannot reach a later stage."""
        layer = self.calls[source.call].layer
        if source.leaf == RANDOM:
            return (
                f"it depends on dropout or other random numbers drawn after the layer {layer!r}, "
                "outside of any layer. Move that operation into a layer"
            )
        return (
            f"it depends on a tensor that the layer {layer!r} passes on through a hook, an "
            "attribute or an object, and only tensors that a layer returns are sent to later "
            "stages. Return it from the layer; in Transformers, turn off output_router_logits and "
            "output_attentions"
        )


class Stage(NamedTuple):
    """The range of a trace that one stage computes."""

    calls: range
    starts: Sequence[int]
    """The first calls of all stages."""
    carried_in: list[TensorSource]
    carried_out: list[TensorSource]
    unavailable: dict[Any, str]

    @classmethod
    def of(cls, trace: ForwardTrace, calls: range, starts: Sequence[int]) -> "Stage":
        """Return the stage that makes a range of layer calls."""
        is_last = calls.stop == len(trace.calls)
        carried_out = [] if is_last else trace.carried(calls.stop)
        unavailable = trace.unavailable(calls.start) if is_last else {}
        return cls(calls, starts, trace.carried(calls.start), carried_out, unavailable)


class EndOfStage(BaseException):
    """Exception that ends a forward pass at the first layer of the next stage.

    It is a ``BaseException`` so that models do not catch it. In a traced model, its ``args`` are
    the activations to send.
    """


class ForwardPass:
    """Intercepts the calls of a model's layers, to trace the model or to run a single stage."""

    def __init__(
        self, model: torch.nn.Module, layers: Mapping[str, torch.nn.Module], device: torch.device
    ):
        """Replace the forward methods of the layers.

        Args:
            layers: the layers by name; none may contain another.
            device: the device on which the model runs.
        """
        self.model = model
        self._device = device
        self._fakes = GuardedFakes()
        self._handler: Handler | None = None
        self.elsewhere: dict[str, str] = {}
        """The location of each layer that belongs to another rank."""
        self._delivered: Delivered | None = None
        self.hooks = ForwardHooks(model)
        self._layers = dict(layers)
        for name, layer in layers.items():
            layer.forward = partial(self._call, name, layer.forward)

    def release(self) -> None:
        """Restore the original ``forward`` methods of the layers."""
        for layer in self._layers.values():
            own: Any = layer.forward
            del layer.forward
            if layer.forward != own.args[1]:  # it was an attribute of the instance, too
                layer.forward = own.args[1]

    def _call(self, name: str, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._handler is not None:
            return self._handler(name, forward, args, kwargs)
        if name in self.elsewhere:
            raise HpcDlError(
                f"the layer {name!r} is {self.elsewhere[name]}, not on this rank: call the "
                "pipeline instead of the model"
            )
        if (delivered := self._delivered) is not None:  # recomputed by activation checkpointing
            if name == delivered.layer and any(
                id(x) in delivered for x in tree_leaves((args, kwargs))
            ):
                delivered.reseed()
            args, kwargs = tree_map(lambda x: delivered.get(id(x), x), (args, kwargs))
        return forward(*args, **kwargs)

    @contextmanager
    def delivering(self, delivered: "Delivered | None") -> Iterator[None]:
        """Let layers that are recomputed during backward receive the same tensors as in ``run``."""
        self._delivered = delivered or None
        try:
            with self._fakes.opened():
                yield
        finally:
            self._delivered = None

    @contextmanager
    def _handled_by(self, handler: Handler) -> Iterator[None]:
        self._handler = handler
        try:
            with self._fakes.opened():
                yield
        finally:
            self._handler = None

    def without_values(self, x: Any) -> Any:
        """Return a fake tensor with the metadata of ``x``; return any other object unchanged."""
        if not isinstance(x, torch.Tensor) or isinstance(x, FakeTensor):
            return x
        with self._fakes:
            return torch.empty_strided(
                x.shape,
                x.stride(),
                dtype=x.dtype,
                device=self._device,
                requires_grad=x.requires_grad and x.is_leaf,
            )

    def _detached(self, x: Any) -> Any:
        return self.without_values(x).detach() if isinstance(x, torch.Tensor) else x

    def warn_of_hooks(self, call: LayerCall) -> None:
        """Warn if a hook on a layer that is not called at all may collect a term of the loss."""
        layer = self._layers[call.layer]
        for hooks, args in (
            (layer._forward_pre_hooks, (call.arguments[0],)),
            (layer._forward_hooks, (call.arguments[0], call.result)),
        ):
            for key, hook in hooks.items():
                with self._fakes.opened():
                    self.hooks.warn_of_collecting(key, hook, layer, args)

    # --- tracing --------------------------------------------------------------------------

    @contextmanager
    def dry_run(self) -> Iterator[list[tuple[torch.nn.Module, str, torch.Tensor]]]:
        """Skip observing hooks in this context, and undo the model's side effects afterwards."""
        hooks = [hook for _, _, hook in self.hooks.of_user()]
        with (
            restoring(self.model, hooks) as undone,
            self.hooks.guarded(None),
            torch.compiler.set_stance("force_eager"),  # The trace must see every operation.
        ):
            yield undone

    def retrace(self, inputs: "Inputs") -> ForwardTrace:
        """Trace a model that has been split, and leave no fake tensors in this rank's layers."""
        with self.dry_run() as undone:
            trace = self.trace(inputs)
        # A loss that reads such an attribute of another rank's layer must fail, not omit the term.
        absent = {id(module) for name in self.elsewhere for module in self._layers[name].modules()}
        for module, name, x in undone:
            if id(module) in absent:
                vars(module)[name] = self._detached(x)
        return trace

    def trace(self, inputs: "Inputs", find_variable: bool = False) -> ForwardTrace:
        """Record which layers the model calls and what they exchange, using fake tensors.

        Args:
            find_variable: also look for return values whose shapes depend on values.

        Raises:
            UnsupportedError: the model branches on values that layers compute.
        """
        calls, names, flow = list[LayerCall](), dict[int, str](), DataFlow()
        variable: set[TensorSource] = set()

        def call(name: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            leaves, number = tree_leaves((args, kwargs)), len(calls)
            found = {i: leaf.requires_grad for i, leaf in enumerate(leaves) if _is_fake(leaf)}
            real = [x for x in leaves if isinstance(x, torch.Tensor) and not _is_fake(x)]
            arguments, overwritten = tree_map(self._detached, (args, kwargs)), flow.sources(real)
            with uses.paused(), flow.inside(number, (args, kwargs)):
                try:
                    result = forward(*args, **kwargs)
                except Exception:  # for example, it routes tokens by their values
                    run = partial(self._call_with_values, name, forward, (args, kwargs), flow)
                    result = run(number)
                    if find_variable:
                        with suppress(Exception):  # The layer may need inputs in some range.
                            pairs = zip(
                                tree_leaves(result), tree_leaves(run(number, True)), strict=True
                            )
                            variable.update(
                                TensorSource(number, i)
                                for i, (a, b) in enumerate(pairs)
                                if _kind(a) != _kind(b)
                            )
                # Copies distinguish a returned tensor from the same tensor kept by a hook.
                returned, spec = tree_flatten(tree_map(self._fake_copy, result))
            for i, x in enumerate(returned):
                if isinstance(x, torch.Tensor):
                    flow.returned(x, TensorSource(number, i, x.requires_grad))
            result = tree_unflatten(returned, spec)
            detached = tree_map(self._detached, result)
            calls.append(LayerCall(name, arguments, found, detached, overwritten))
            return result

        def hide(name: str, x: torch.Tensor) -> Any:
            fake = self.without_values(x)
            names[id(fake)] = name
            return fake

        uses = ParameterUses(names, lambda: len(calls))
        with self._handled_by(call), hidden(self.model, hide, self._layers.values()):
            _fake_log.disabled = True  # It also logs the tracebacks of errors that we handle.
            try:
                with torch.enable_grad(), forked_rng(self._device), uses, flow:
                    output = inputs.call(self.model)
            except (RuntimeError, TypeError, ValueError) as error:
                place = f"after the layer {calls[-1].layer!r}" if calls else "at its start"
                raise UnsupportedError(
                    f"the forward pass cannot be traced {place} ({_first_line(error)}). Either "
                    "example_inputs do not fit the model, or it branches on what layers compute "
                    "outside of any layer: move such a branch into a layer"
                ) from error
            finally:
                _fake_log.disabled = False
        parts = entries(output) or {None: output}
        outputs = {key: flow.sources(all_tensors(part)) for key, part in parts.items()}
        tensors = all_tensors(output)
        return ForwardTrace(
            calls,
            uses.found,
            outputs,
            flow.links,
            flow.losses,
            has_scalars=any(not x.ndim and x.is_floating_point() for x in tensors),
            variable=frozenset(variable),
            output_bytes=sum(x.numel() * x.element_size() for x in tensors),
        )

    def _fake_copy(self, x: Any) -> Any:
        if not isinstance(x, torch.Tensor):
            return x
        return self._detached(x).requires_grad_(x.requires_grad).clone()

    def _call_with_values(
        self,
        name: str,
        forward: Callable[..., Any],
        arguments: Any,
        flow: DataFlow,
        number: int,
        is_random: bool = False,
    ) -> Any:
        """Run a layer on constant or random values, to learn the shapes of its outputs."""

        def real(x: torch.Tensor, value: float = 0.01) -> torch.Tensor:
            made = stand_in(x, value)
            if is_random and made.is_floating_point():
                made.detach().normal_(0.0, value)
            flow.add(made, [TensorSource(number, ESCAPED)])
            return made

        def argument(x: Any) -> Any:
            if _is_fake(x):
                return real(x, 1.0).clone()
            # The failed call may have left fake tensors in a key-value cache.
            return None if type(x).__name__.endswith("Cache") else x

        with with_stand_ins(self._layers[name], real):
            args, kwargs = tree_map(argument, arguments)
            return forward(*args, **kwargs)

    def find_leak(self, trace: ForwardTrace, inputs: "Inputs", cut: int) -> str | None:
        """Find a dependency on the layers before a call that bypasses the call's arguments.

        Returns:
            The layer that has the dependency, or "the result"; None if a stage may start here.

        Raises:
            UnsupportedError: the model fails if its layers are skipped.
        """
        position, leaks = 0, list[str]()
        delivered: dict[int, Any] = {}
        """The tensors by id. Keeping them alive prevents the reuse of their ids."""

        def present(x: Any) -> Any:
            fake = isinstance(x, FakeTensor)
            return torch.zeros(x.shape, dtype=x.dtype, device=self._device) if fake else x

        def call(name: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            nonlocal position
            index, position = position, position + 1
            made = trace.calls[index]
            if index < cut:
                return made.result
            found = {id(leaf): leaf for leaf in tree_leaves((args, kwargs)) if _is_fake(leaf)}
            if index == cut:
                delivered.update(found)
            elif found.keys() - delivered.keys():
                leaks.append(name)
            if any(source.call < cut for source in made.overwritten):
                leaks.append(name)
            return tree_map(present, made.result)

        def hide(name: str, x: torch.Tensor) -> Any:
            fake = self.without_values(x)
            return present(fake) if min(trace.uses.get(name, {0})) > cut else fake

        no_traces = torch.no_grad(), forked_rng(self._device)
        with self._handled_by(call), hidden(self.model, hide), no_traces[0], no_traces[1]:
            try:
                result = inputs.call(self.model)
            except Exception as error:
                lost = trace.unavailable(len(trace.calls)).values()
                raise UnsupportedError(
                    f"the model's forward pass fails when layers are skipped ({_first_line(error)})"
                    + "".join(f": {reason}" for reason in list(lost)[:1])
                ) from error
        tensors = [leaf for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)]
        if tensors and all(_is_fake(tensor) for tensor in tensors):
            leaks.append("the result")
        return leaks[0] if leaks else None

    # --- one stage ------------------------------------------------------------------------

    def run(
        self,
        trace: ForwardTrace,
        stage: Stage,
        received: Sequence[torch.Tensor],
        inputs: "Inputs",
        reseed: Callable[[int], None],
        unobserved: Callable[[], AbstractContextManager[None]] = nullcontext,
        record: Callable[[TensorSource, torch.Tensor], None] | None = None,
    ) -> tuple[Any, "Delivered"]:
        """Compute the layers of one stage.

        Args:
            received: the previous stage's activations; empty for the first stage.
            reseed: selects the random numbers of the stage that starts with a call.
            unobserved: returns a context for the layers that compute no loss.
            record: is called with each return value of a layer that the output depends on.

        Returns:
            The tuple of tensors for the next stage, or the model's output in the last stage; and
            the argument for ``delivering`` during backward.
        """
        position = 0
        calls = stage.calls
        is_last = calls.stop == len(trace.calls)
        first = trace.calls[calls.start].layer if calls else ""
        delivered = Delivered(first, partial(reseed, calls.start))
        count = len(received) - len(stage.carried_in)
        # Copies, because the model may modify them in place.
        carried = {s: x.clone() for s, x in zip(stage.carried_in, received[count:], strict=True)}
        if record is not None:
            for source, x in carried.items():
                record(source, x)

        def skip(index: int) -> Any:
            given = {s.leaf: x for s, x in carried.items() if s.call == index and is_last}
            if not given:
                return trace.calls[index].result
            leaves, spec = tree_flatten(trace.calls[index].result)
            return tree_unflatten([given.get(i, x) for i, x in enumerate(leaves)], spec)

        def call(name: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            nonlocal position
            index, position = position, position + 1
            if index >= len(trace.calls) or trace.calls[index].layer != name:
                raise UnsupportedError(
                    f"the model called the layer {name!r} at a point where it did not when it was "
                    "traced: a pipeline needs the same sequence of layers in every step"
                )
            if index and index in stage.starts and index < calls.stop:
                reseed(index)
            if index < calls.start:
                return skip(index)
            leaves, spec = tree_flatten((args, kwargs))
            if index == calls.start and index:
                for i, tensor in zip(trace.calls[index].from_layers, received[:count], strict=True):
                    delivered[id(leaves[i])] = tensor
                    delivered.replaced.append(leaves[i])
            leaves = [delivered.get(id(leaf), leaf) for leaf in leaves]
            if any(map(_is_fake, leaves)):
                raise UnsupportedError(
                    f"the layer {name!r} needs a tensor from an earlier stage that it did not need "
                    "with example_inputs. Pass example_inputs like this batch, or change split="
                )
            if index == calls.stop:
                passed_on = [carried[source] for source in stage.carried_out]
                raise EndOfStage(*trace.calls[index].take(leaves), *passed_on)
            args, kwargs = tree_unflatten(leaves, spec)
            with nullcontext() if index in trace.losses else unobserved():
                result = forward(*args, **kwargs)
            for source in stage.carried_out:
                if source.call == index:
                    x = tree_leaves(result)[source.leaf]
                    carried[source] = _checked(name, x, trace.result(source)).clone()
            if record is not None:
                for source in trace.carried(len(trace.calls)):
                    if source.call == index:
                        record(source, tree_leaves(result)[source.leaf])
            return result

        reseed(0)
        with self._handled_by(call), self.hooks.guarded(delivered):
            try:
                output = inputs.call(self.model)
            except EndOfStage as end:
                return end.args, delivered
        if not is_last:
            raise UnsupportedError(
                f"the model returned without calling the layer {trace.calls[position].layer!r}: a "
                "pipeline needs the same sequence of layers in every step"
            )
        return without_fakes(output, stage.unavailable), delivered

    def run_after_layers(
        self, trace: ForwardTrace, results: Mapping[TensorSource, torch.Tensor], inputs: "Inputs"
    ) -> Any:
        """Compute the model's output from the layers' return values, without running any layer."""
        end = len(trace.calls)
        stage = Stage.of(trace, range(end, end), ())
        received = [results[source] for source in stage.carried_in]
        return self.run(trace, stage, received, inputs, lambda call: None)[0]


class Delivered(dict[int, torch.Tensor]):
    """A stage's received activations, keyed by the id of the fake tensor that each replaces."""

    def __init__(self, layer: str, reseed: Callable[[], None]):
        super().__init__()
        self.layer = layer
        """The first layer of the stage."""
        self.reseed = reseed
        """The function that selects the stage's random numbers."""
        self.replaced: list[Any] = []
        """The fake tensors, kept alive so that their ids are not reused."""


class Inputs(NamedTuple):
    """The inputs of a model: a single value, a tuple of positional inputs, or a mapping."""

    given: Any

    def call(self, model: torch.nn.Module, **options: Any) -> Any:
        """Call the model with these inputs, and with further keyword inputs."""
        if isinstance(self.given, Mapping):
            return model(**{**self.given, **options})
        return model(*(self.given if isinstance(self.given, tuple) else [self.given]), **options)


def _first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {str(error).strip()}".splitlines()[0]


def _is_fake(x: Any) -> bool:
    return isinstance(x, FakeTensor)
