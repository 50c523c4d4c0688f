"""Run the stages of a model that has been traced, and those of a plain ``nn.Sequential``."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten

from hpc_dl.torch.patches import with_attribute
from hpc_dl.torch.pipelining.forward_pass import Delivered, ForwardPass, ForwardTrace, Inputs, Stage
from hpc_dl.torch.pipelining.layout import StageLayout, tensors_in
from hpc_dl.torch.pipelining.stages import (
    Program,
    RankState,
    Splitter,
    hooks_if,
    user_hooks,
)
from hpc_dl.torch.pipelining.ties import Weight
from hpc_dl.torch.pipelining.transfers import StageMessage, TensorSpec

#: The number of recent input shapes whose traces are kept.
_KEPT_TRACES = 256


class TracedModel(Splitter):
    """A model whose other ranks' layers return fake tensors."""

    forward: ForwardPass
    example: ForwardTrace

    def __init__(
        self,
        forward: ForwardPass,
        layout: StageLayout,
        weights: Sequence[Weight],
        example: Inputs,
        device: torch.device,
    ):
        """Trace the model again, now that it has been split."""
        self.model = forward.model
        self.forward = forward
        self.layout = layout
        self.weights = weights
        self._kind = device.type
        self.example = forward.retrace(example)
        self._programs = {self._key(example.given): _TracedStages(forward, self.example, layout)}
        self._chain = _Chain.of(forward, self.example, layout)

    def _key(self, microbatch: Any) -> Any:
        named = dict(microbatch) if isinstance(microbatch, Mapping) else None
        return (
            self.model.training,
            torch.get_autocast_dtype(self._kind) if torch.is_autocast_enabled(self._kind) else None,
            *((tuple(x.shape), x.dtype) for x in tensors_in(microbatch)),
            *(named or ()),
            *(x for x in tree_leaves(named or microbatch) if x is None or isinstance(x, bool)),
        )

    def program(self, microbatch: Any) -> Program:
        """Return the program for micro-batches of this shape, tracing the model if it is new.

        Raises:
            UnsupportedError: the model cannot be traced, or its layers no longer fit the stages.
        """
        if self._chain is not None:
            return self._chain
        key = self._key(microbatch)
        program = self._programs.pop(key, None)
        if program is None:
            trace = self.forward.retrace(Inputs(microbatch))
            layout = self.layout.following(self.example.layers, trace.layers)
            program = _TracedStages(self.forward, trace, layout)
        self._programs[key] = program
        if len(self._programs) > _KEPT_TRACES:
            del self._programs[next(iter(self._programs))]
        return program

    def follow(self, trainable: Mapping[str, bool]) -> None:
        """Trace again after parameters have been frozen or unfrozen on any rank."""
        for name, flag in trainable.items():
            path, _, last = name.rpartition(".")
            getattr(self.model.get_submodule(path), last).requires_grad_(flag)
        self._programs.clear()


class _TracedStages(Program):
    """Runs the stages for micro-batches of one shape."""

    def __init__(self, forward: ForwardPass, trace: ForwardTrace, layout: StageLayout):
        self.layout = layout
        self.trace = trace
        self._forward = forward
        self._trace = trace
        self._own = {
            stage: Stage.of(trace, layout.calls_of(stage, len(trace.calls)), layout.starts)
            for stage in layout.own
        }
        self._delivered: dict[tuple[int, int], Delivered] = {}
        """The activations that the first layer has received, by stage and micro-batch."""

    def has_loss(self, stage: int) -> bool:
        return any(call in self._own[stage].calls for call in self._trace.losses)

    def run(self, stage: int, number: int, received: StageMessage, x: Any, rank: RankState) -> Any:
        is_last = stage == self.layout.last
        output, delivered = self._forward.run(
            self._trace,
            self._own[stage],
            received.tensors,
            Inputs(x),
            partial(rank.streams.select, number),
            rank.means.paused,
            rank.check.recorder(number, self._trace) if is_last else None,
        )
        if torch.is_grad_enabled():
            self._delivered[stage, number] = delivered
        return output if is_last else StageMessage(output)

    def recomputing(self, stage: int, number: int) -> AbstractContextManager[None]:
        return self._forward.delivering(self._delivered.get((stage, number)))

    def end(self) -> None:
        self._delivered.clear()


class _Chain(Program):
    """Runs each stage's members of an ``nn.Sequential``, without traces or fake tensors."""

    def __init__(self, forward: ForwardPass, trace: ForwardTrace, layout: StageLayout):
        self.layout = layout
        self.trace = trace
        self._forward = forward
        self._trace = trace
        names = list(forward.model._modules)
        self._bounds = [0, *(names.index(trace.layers[cut]) for cut in layout.starts[1:]), None]

    @classmethod
    def of(cls, forward: ForwardPass, trace: ForwardTrace, layout: StageLayout) -> "_Chain | None":
        """Return the program if the model does nothing but pass values from member to member."""
        model = forward.model
        if getattr(model.forward, "__func__", None) is not torch.nn.Sequential.forward:
            return None
        if trace.has_scalars or trace.losses or trace.uses or not forward.hooks.only_observe():
            return None
        last = len(trace.calls) - 1
        passed = [x for cut in layout.starts[1:] for x in tree_leaves(trace.calls[cut].arguments)]
        is_chain = (
            all(name in model._modules and trace.layers.count(name) == 1 for name in trace.layers)
            and all(source.call == last for found in trace.outputs.values() for source in found)
            and all(x is None or isinstance(x, torch.Tensor) for x in passed)
        )
        return cls(forward, trace, layout) if is_chain else None

    def run(self, stage: int, number: int, received: StageMessage, x: Any, rank: RankState) -> Any:
        model, is_last = self._forward.model, stage == self.layout.last
        members = list(model._modules.values())

        def forward(input: Any) -> Any:  # the name in Sequential.forward
            value = input
            if stage:
                leaves, spec = tree_flatten(received.note)
                tensors = iter(received.tensors)
                value = tree_unflatten([next(tensors) if y else y for y in leaves], spec)
            for member in members[self._bounds[stage] : self._bounds[stage + 1]]:
                assert member is not None
                value = member(value)
            return value

        if stage and number == 0 and torch.is_grad_enabled():
            for call in self._trace.calls[: self.layout.starts[stage]]:
                self._forward.warn_of_hooks(call)
        rank.streams.select(number, self.layout.starts[stage])
        after = hooks_if(user_hooks([model], before=False), lambda: is_last)
        with with_attribute(model, "forward", forward), after, rank.means.paused():
            output = Inputs(x).call(model)
        if is_last:
            return output
        note = tree_map(lambda y: None if y is None else TensorSpec.of(y), output)
        return StageMessage([y for y in tree_leaves(output) if y is not None], note)
