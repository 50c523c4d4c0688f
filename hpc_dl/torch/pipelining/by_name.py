"""Split a Transformers language model by the names of its modules.

The layers are the model's blocks and the other modules with weights around them: the embeddings,
the final norm and the head. Each stage calls the model's own ``forward``, and so computes masks,
positions and the loss as one process does. The layers of earlier stages are skipped. They return
the received tensors where later code needs them, which `WeightlessCopy` has found out, and NaNs
otherwise, so that a value that it has missed cannot go unnoticed. The pass ends at the next stage's
first layer. Nothing is traced for a new shape, and there are no fake tensors.
"""

import logging
import math
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from functools import cached_property
from typing import Any

import torch
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.patches import with_attribute
from hpc_dl.torch.pipelining.forward_pass import EndOfStage, Inputs
from hpc_dl.torch.pipelining.layout import StageLayout
from hpc_dl.torch.pipelining.microbatches import LONGEST
from hpc_dl.torch.pipelining.outputs import Unavailable, all_tensors, entries, with_entries
from hpc_dl.torch.pipelining.partition import (
    Cost,
    Split,
    balance,
    choose_cuts,
    has_state,
    why_tied,
)
from hpc_dl.torch.pipelining.patches import intercepted
from hpc_dl.torch.pipelining.placeholders import Absent
from hpc_dl.torch.pipelining.probe import Dataflow, WeightlessCopy, is_cache
from hpc_dl.torch.pipelining.router_loss import RouterLoss, statistics
from hpc_dl.torch.pipelining.runtime import Pipeline
from hpc_dl.torch.pipelining.schedules import check_stages, find_schedule
from hpc_dl.torch.pipelining.stages import (
    Program,
    RankState,
    Splitter,
    hooks_if,
    user_hooks,
)
from hpc_dl.torch.pipelining.ties import Weight, names_of
from hpc_dl.torch.pipelining.tracing import TensorSource
from hpc_dl.torch.pipelining.transfers import StageMessage, TensorSpec
from hpc_dl.world import Mesh

log = logging.getLogger("hpc_dl")
_LIBRARIES = ("torch", "transformers", "transformers_modules", "peft")


def split_model(
    model: torch.nn.Module,
    mesh: Mesh,
    schedule: str = "1f1b",
    split: Split | None = None,
    device: torch.device | None = None,
) -> "ModelSplit":
    """Remove the parameters of other ranks' stages from a language model, in place.

    This needs neither weights nor communication. The stages get equally many blocks, as far as
    their number allows.

    Args:
        model: a causal language model of Transformers, or a peft model around one. With a single
            stage, any model.
        split: as for ``hvd.pipeline``.
        device: the device that the placeholders of other ranks' parameters report.

    Raises:
        OptionError: the model cannot be split at these places. It is then unchanged.
        UnsupportedError: the model cannot be split by names.
    """
    found = find_schedule(schedule)
    per_rank = found.stages_per_rank or (2 if found.name == "interleaved" else 1)
    stages = mesh.pipeline_size * per_rank
    ids = torch.ones(1, 2, dtype=torch.int64, device="cpu")
    example = {"input_ids": ids, "attention_mask": ids, "labels": ids}
    is_whole = mesh.pipeline_size == 1
    plan = LayerPlan(model, None if is_whole else example)
    if not is_whole and split is None and per_rank > 1 and stages > len(plan.blocks):
        raise OptionError(
            f"schedule={found.name!r} needs {per_rank} stages on each of the {mesh.pipeline_size} "
            f"ranks of a pipeline, but the model has only {len(plan.blocks)} blocks; use "
            "schedule='1f1b', or a shorter pipeline"
        )
    if is_whole:
        starts = [0]
        found = find_schedule("1f1b")
    else:
        starts = plan.choose(stages if split is None else split, even=True)
    check_stages(found, len(starts), mesh.pipeline_size)
    return ModelSplit(
        model, plan, StageLayout(mesh, found, starts, 1), device or torch.device("cpu")
    )


def is_plain_language_model(model: torch.nn.Module, example: Any) -> bool:
    """Return whether this is a Transformers model with only library code around its layers."""
    base = _language_model(model)
    if base is None or base.config.is_encoder_decoder or user_hooks(model.modules()):
        return False
    if isinstance(example, Mapping) and "input_ids" not in example:
        return False
    try:
        layers, _ = find_named_layers(model)
    except UnsupportedError:
        return False
    forwards = (module.forward for module in outside_of(model, layers))
    return all(
        (getattr(f, "__module__", None) or "").partition(".")[0] in _LIBRARIES for f in forwards
    )


def _language_model(model: Any) -> Any:
    kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ())
    is_peft = hasattr(model, "peft_config") and hasattr(model, "get_base_model")
    base = model.get_base_model() if is_peft else model
    return base if isinstance(base, kind) and base.can_generate() else None


def find_named_layers(model: torch.nn.Module) -> tuple[list[str], list[str]]:
    """Return the names of a model's layers, and of the blocks among them.

    The blocks are the list in the model's ``pp_plan``, or else the list with the most parameters.

    Raises:
        UnsupportedError: the model has no list of blocks.
    """
    lists = {n: m for n, m in model.named_modules() if isinstance(m, torch.nn.ModuleList) and m}
    planned = getattr(model, "_pp_plan", None) or ()
    named = [name for name in lists if any(f".{name}".endswith(f".{key}") for key in planned)]
    if not lists:
        raise UnsupportedError(f"{type(model).__name__} has no list of blocks to split")
    path = max(named or lists, key=lambda name: sum(p.numel() for p in lists[name].parameters()))
    layers: list[tuple[str, torch.nn.Module]] = []

    def visit(prefix: str, module: torch.nn.Module) -> None:
        for name, child in module.named_children():
            is_container = isinstance(child, torch.nn.ModuleList | torch.nn.ModuleDict)
            if is_container or f"{path}.".startswith(f"{prefix}{name}."):
                visit(f"{prefix}{name}.", child)
            elif has_state(child) and all(child is not other for _, other in layers):
                layers.append((f"{prefix}{name}", child))

    visit("", model)
    names = [name for name, _ in layers]
    return names, [name for name in names if name.startswith(f"{path}.")]


def outside_of(model: torch.nn.Module, layers: Collection[str]) -> list[torch.nn.Module]:
    """Return the modules of a model that are outside all of the given layers."""
    inside = {id(module) for name in layers for module in model.get_submodule(name).modules()}
    return [module for module in model.modules() if id(module) not in inside]


class LayerPlan:
    """The layers of an unsplit language model, and its valid stage boundaries."""

    def __init__(self, model: torch.nn.Module, example: Any):
        """Probe the model in training and in evaluation mode.

        Args:
            example: a batch; None for a model that stays whole, which is not probed.

        Raises:
            UnsupportedError: the model cannot be split by names.
        """
        self.parameters = list(names_of(model).values())
        self.probe: WeightlessCopy | None = None
        self.calls: list[str] = []
        self.users: list[set[int]] = [set() for _ in self.parameters]
        """The calls that need each parameter."""
        self.outside: dict[int, set[int]] = {}
        try:
            self.layers, self.blocks = find_named_layers(model)
        except UnsupportedError:
            if example is not None:
                raise
            self.layers = []
            self.blocks = []
        if example is None:
            return
        if any(getattr(module, "layerdrop", 0) for module in model.modules()):
            raise UnsupportedError(
                "the model skips layers at random, and a pipeline needs the same sequence of "
                "layers in every step; set layerdrop=0 in its config"
            )
        self.probe = WeightlessCopy(model, self.layers)
        self._flows = [self.probe.dataflow(example, training) for training in (True, False)]
        self.calls, self.outside = self._flows[0].calls, self._flows[0].outside
        numbers = {id(p): number for number, p in enumerate(model.parameters())}
        self._costs = []
        for call, name in enumerate(self.calls):
            layer = model.get_submodule(name)
            for p in layer.parameters():
                self.users[numbers[id(p)]].add(call)
            size = sum(p.numel() for p in layer.parameters())
            is_lookup = any(isinstance(m, torch.nn.Embedding) for m in layer.modules())
            self._costs.append(Cost(0 if is_lookup and name not in self.blocks else size, size, 0))
        for number, calls in self.outside.items():
            self.users[number] |= calls

    @cached_property
    def possible(self) -> list[int]:
        """The calls with which a stage may start."""
        return [cut for cut in range(1, len(self.calls)) if self.why_not(cut) is None]

    @cached_property
    def _spans(self) -> list[tuple[int, int, str]]:
        pairs = zip(self.users, self.parameters, strict=True)
        return [(min(calls), max(calls), " = ".join(n)) for calls, n in pairs if len(calls) > 1]

    def why_not(self, cut: int) -> str | None:
        """Return the reason why no stage can start with a call, or None if one can."""
        reasons = (flow.why_not(cut) for flow in self._flows if flow.calls == self.calls)
        return why_tied(self._spans, self.calls, cut) or next(filter(None, reasons), None)

    def choose(self, split: Split, even: bool) -> list[int]:
        """Return the calls with which the stages start.

        Args:
            even: balance the numbers of blocks, and not the numbers of multiplied parameters.

        Raises:
            OptionError: the model cannot be split as requested.
        """
        is_block = [name in self.blocks for name in self.calls]
        costs = [Cost(float(x), x, 0) for x in is_block] if even else self._costs

        def balanced(possible: Sequence[int], stages: int) -> list[int]:
            # With a block in each stage, each has something to train, also with LoRA.
            between = [cut for cut, x in enumerate(is_block) if x and any(is_block[:cut])]
            inner = [cut for cut in between if cut in possible]
            if even and len(inner) < stages - 1:
                reason = next(filter(None, map(self.why_not, between)), "it has no more blocks")
                raise OptionError(
                    f"{stages} stages were requested, and this model's blocks can be divided into "
                    f"{len(inner) + 1} at most: {reason}. Use hvd.mesh(pipeline={len(inner) + 1})"
                )
            return balance(costs, inner if len(inner) >= stages - 1 else possible, stages, 1)

        return [0, *choose_cuts(self, self.calls, split, balanced)]

    def weights(self, layout: StageLayout) -> list[Weight]:
        """Return each parameter with its stages; the first stage keeps the unused ones."""
        pairs = zip(self.parameters, self.users, strict=True)
        return [Weight(names, set(map(layout.stage_of, calls or {0}))) for names, calls in pairs]


class ModelSplit(Splitter):
    """A model that holds only this rank's stages, and may still be sharded and loaded."""

    def __init__(
        self, model: torch.nn.Module, plan: LayerPlan, layout: StageLayout, device: torch.device
    ):
        """Replace the parameters and buffers of other ranks by placeholders."""
        self.model = model
        self.plan = plan
        self.layout = layout
        self.weights, self.router = plan.weights(layout), RouterLoss(model)
        own = [name for call, name in enumerate(plan.calls) if layout.stage_of(call) in layout.own]
        self.layers = list(dict.fromkeys(own)) if plan.probe else plan.layers
        """The names of the modules with weights that this rank calls."""
        self.blocks = [name for name in self.layers if name in plan.blocks]
        """The names of this rank's blocks."""
        self.around = outside_of(model, plan.calls)
        self.options: dict[str, Any] = {}
        """Further keyword inputs for every call of the model."""
        self._programs: dict[str, Program] = {}
        self._has_warned = False
        rank = layout.mesh.pipeline_rank
        used = {id(m) for name in self.layers for m in model.get_submodule(name).modules()}
        used |= set(map(id, self.around))
        for module in model.modules():
            if id(module) not in used:
                for name in list(module._buffers):
                    _remove(module, module._buffers, name, device)
        for module in self.around if 0 not in layout.own else ():  # One rank saves these buffers.
            module._non_persistent_buffers_set.update(module._buffers)
        self.tied: dict[str, str] = {}
        """For each copy of a tied weight on this rank, the name of the weight in the full model."""
        for number, weight in enumerate(self.weights):
            ranks = weight.ranks(layout)
            for path, _, name in (name.rpartition(".") for name in weight.names):
                module = model.get_submodule(path)
                is_unused = len(ranks) > 1 and number not in plan.outside and id(module) not in used
                if rank not in ranks or is_unused:
                    _remove(module, module._parameters, name, device)
            if rank in ranks[1:]:
                self.tied[weight.find(model)[0]] = weight.names[0]

    def pipeline(self, microbatches: int, device: torch.device) -> Pipeline:
        """Return the pipeline, once the weights are on the device. Collective.

        Its ``step`` and ``evaluate`` return the loss of the batches of all data-parallel ranks.
        """
        if microbatches < 1:
            raise OptionError(f"microbatches={microbatches}; give 1 or more")
        for attributes in map(vars, self.model.modules()):
            attributes.update(
                {k: Absent(x, device) for k, x in attributes.items() if isinstance(x, Absent)}
            )
        self.layout = self.layout._replace(microbatches=microbatches)
        return Pipeline(self, device, is_global=True)

    def program(self, microbatch: Any) -> Program:
        """Return the program for a micro-batch's input names and options.

        Raises:
            UnsupportedError: with these inputs, the layers no longer fit the stages.
        """
        if self.plan.probe is None:
            return _WholeModel(self)
        config = getattr(self.model, "config", None)
        flags = [x for key, x in vars(config).items() if "output_" in key] if config else []
        given = microbatch
        if isinstance(microbatch, Mapping):  # The longest sequence differs in every batch.
            given = {key: x for key, x in microbatch.items() if key not in LONGEST}
        described = tree_map(
            lambda x: x if x is None or isinstance(x, int | str) else type(x), given
        )
        key = repr((self.model.training, flags, described))
        if key not in self._programs:
            flow = self.plan.probe.dataflow(microbatch, self.model.training)
            flow = flow._replace(options=flow.options | self.options)
            self._programs[key] = _NamedLayers(self, flow, self._checked(flow))
        return self._programs[key]

    def _checked(self, flow: Dataflow) -> StageLayout:
        layout = self.layout.following(self.plan.calls, flow.calls)
        reasons = [flow.why_not(cut) for cut in layout.starts[1:]]
        for number, calls in flow.outside.items():
            weight = self.weights[number]
            if not set(map(layout.stage_of, calls)) <= set(weight.stages):
                reasons.append(f"another stage needs the parameter {weight.names[0]!r}")
        if reason := next(filter(None, reasons), None):
            raise UnsupportedError(f"the stages cannot compute a batch with these inputs: {reason}")
        return layout

    def warn_of_hooks(self, skipped: Sequence[torch.nn.Module]) -> None:
        """Warn once if the script has forward hooks that the last stage does not run."""
        if not self._has_warned and user_hooks(skipped):
            self._has_warned = True
            log.warning(
                "pipeline: a forward hook runs only in the stage that computes its module, so a "
                "loss cannot use what hooks store in earlier stages. Logging is not affected"
            )


def _remove(module: torch.nn.Module, tensors: Any, name: str, device: torch.device) -> None:
    if tensors.get(name) is not None:
        vars(module)[name] = Absent(tensors.pop(name), device)


class _WholeModel(Program):
    """Runs a model that is a single stage."""

    def __init__(self, split: ModelSplit):
        self.layout = split.layout
        self.router = split.router
        self._split = split

    def run(self, stage: int, number: int, received: StageMessage, x: Any, rank: RankState) -> Any:
        model = self._split.model
        router = self._split.router

        def call(name: str, forward: Any, args: Any, kwargs: Any) -> Any:
            with rank.means.paused():
                return forward(*args, **kwargs)

        def router_loss(logits: Sequence[torch.Tensor], top_k: int, mask: Any) -> torch.Tensor:
            with rank.means.paused():
                return router.loss(statistics(logits, top_k, mask), top_k)

        rank.streams.select(number, 0)
        blocks = {name: model.get_submodule(name) for name in self._split.blocks}
        with intercepted(blocks, call), router.replaced(router_loss):
            return Inputs(x).call(model)


class _NamedLayers(Program):
    """Runs a language model's stages for one set of input names and options, at any shape."""

    def __init__(self, split: ModelSplit, flow: Dataflow, layout: StageLayout):
        self.split = split
        self.flow = flow
        self.layout = layout
        self.router = split.router if flow.routers else None
        self.carried = [flow.carried(cut, layout.starts[-1]) for cut in layout.starts] + [[]]
        """The results that each stage receives."""
        self._unavailable = flow.unavailable(layout.starts[-1])

    def run(self, stage: int, number: int, received: StageMessage, x: Any, rank: RankState) -> Any:
        rank.streams.select(number, self.layout.starts[stage])
        output = _StagePass(self, stage, received, x, rank).run(is_first=number == 0)
        if stage != self.layout.last or not stage:
            return output
        missing = {
            key: "it is collected from the layers of all stages"
            for key, part in entries(output).items()
            if len(all_tensors(part)) < self.flow.sizes.get(key, 0)
        } | {key: why for key, why in self._unavailable.items() if key in entries(output)}
        return (
            with_entries(output, {key: Unavailable(why) for key, why in missing.items()})
            if missing
            else output
        )


class _StagePass:
    """One call of the model, in which a stage computes its layers for a micro-batch."""

    def __init__(
        self, program: _NamedLayers, stage: int, received: StageMessage, x: Any, rank: RankState
    ):
        self._program = program
        self._flow = program.flow
        self._x = x
        self._rank = rank
        self._calls = program.layout.calls_of(stage, len(self._flow.calls))
        self._is_last, self._sent = stage == program.layout.last, program.carried[stage + 1]
        sources = program.carried[stage]
        self._values = dict(zip(sources, received.tensors, strict=False))
        self._router_sums = list(received.tensors[len(sources) :])
        self._logits: list[torch.Tensor] = []
        self._results: list[Any] = list(received.note or ())
        """The return values of the calls so far, with a `TensorSpec` for each tensor."""
        self._fillers: dict[Any, torch.Tensor] = {}
        self._position = 0
        self._is_inside = False
        self._needs_graph = torch.is_grad_enabled()
        self._layers = {name: program.split.model.get_submodule(name) for name in self._flow.calls}

    def run(self, is_first: bool) -> Any:
        """Return the message for the next stage, or in the last stage the model's output."""
        split = self._program.split
        start = self._calls.start
        model = split.model
        if is_first and self._is_last and self._needs_graph:
            skipped = (self._layers[name] for name in self._flow.calls[:start])
            split.warn_of_hooks([module for layer in skipped for module in layer.modules()])
        between = [module for module in split.around if next(module.children(), None) is None]
        with ExitStack() as stack:
            stack.enter_context(intercepted(self._layers, self._call))
            stack.enter_context(hooks_if(user_hooks(between), lambda: self._runs_hook(between)))
            if self._flow.routers:
                stack.enter_context(split.router.replaced(self._router_loss))
            for router in self._flow.routers:
                if router.call in self._calls:
                    module, hook = model.get_submodule(router.module), self._keeping(router.leaf)
                    stack.callback(module.register_forward_hook(hook).remove)
            for number in self._flow.outside:  # Skipped code between the layers may read them.
                for path, _, name in (n.rpartition(".") for n in split.weights[number].names):
                    if isinstance(x := getattr(module := model.get_submodule(path), name), Absent):
                        filler = self._filler(TensorSpec((), x.dtype, False)).expand(x.shape)
                        stack.enter_context(with_attribute(module, name, filler))
            if self._is_last:
                return Inputs(self._x).call(model, **self._flow.options)
            # The model must return normally, or FSDP's hooks on it would not run.
            stack.enter_context(with_attribute(model, "forward", self._stopping(model.forward)))
            stack.enter_context(hooks_if(user_hooks([model], before=False), lambda: False))
            return StageMessage(Inputs(self._x).call(model, **self._flow.options), self._results)

    def _runs_hook(self, between: Sequence[torch.nn.Module]) -> bool:
        if self._position < self._calls.start:
            self._program.split.warn_of_hooks(between)
        return self._position >= self._calls.start

    def _stopping(self, forward: Callable[..., Any]) -> Callable[..., Any]:
        def stopping(*args: Any, **kwargs: Any) -> tuple[torch.Tensor, ...]:
            try:
                forward(*args, **kwargs)
            except EndOfStage:
                sums = [self._sums()] if self._logits or self._router_sums else []
                return (*(self._values[source] for source in self._sent), *sums)
            raise self._other_layers("returned")

        return stopping

    def _other_layers(self, action: str) -> UnsupportedError:
        return UnsupportedError(
            f"the model {action} at a point where it did not when it was split: a pipeline needs "
            "the same sequence of layers in every step"
        )

    def _call(self, name: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if self._is_inside:
            return forward(*args, **kwargs)
        index = self._position
        if self._flow.calls[index : index + 1] != [name]:
            raise self._other_layers(f"called the layer {name!r}")
        if index == self._calls.stop:
            raise EndOfStage
        self._position += 1
        if index < self._calls.start:
            return self._skip(index, self._layers[name], args)
        if self._needs_graph and not torch.is_grad_enabled() and name in self._program.split.blocks:
            raise UnsupportedError(
                "a pipeline does not support reentrant activation checkpointing; enable it with "
                "use_reentrant=False"
            )
        self._is_inside = True
        with self._rank.means.paused() if self._is_last else nullcontext():
            result = forward(*args, **kwargs)
        self._is_inside = False
        if not self._is_last:
            self._results.append(tree_map(_described, result))
            for source in self._sent:
                if source.call == index:  # A copy, because the model may modify it in place.
                    self._values[source] = tree_leaves(result)[source.leaf].clone()
        return result

    def _skip(self, index: int, layer: torch.nn.Module, args: Any) -> Any:
        leaves, spec = tree_flatten(self._results[index])
        for leaf, x in enumerate(leaves):
            if (source := TensorSource(index, leaf)) in self._values:
                value = self._values[source]
                leaves[leaf] = value.clone() if source in self._sent else value
            elif isinstance(x, TensorSpec):
                leaves[leaf] = self._filler(x)
        result = tree_unflatten(leaves, spec)
        for hook in layer._forward_hooks.values():  # Transformers collects hidden states with them.
            if getattr(hook, "__name__", "") == "output_capturing_hook":
                hook(layer, args, result)
        return result

    def _filler(self, spec: TensorSpec) -> torch.Tensor:
        key = spec.shape, spec.dtype
        if key not in self._fillers:
            value = math.nan if spec.dtype.is_floating_point else 0
            self._fillers[key] = torch.full(
                spec.shape, value, dtype=spec.dtype, device=self._rank.device
            )
        return self._fillers[key]

    # --- mixtures of experts --------------------------------------------------------------

    def _keeping(self, leaf: int) -> Callable[..., None]:
        return lambda module, args, output: self._logits.append(tree_leaves(output)[leaf])

    def _sums(self) -> torch.Tensor:
        mask = self._x.get("attention_mask") if isinstance(self._x, Mapping) else None
        own = [statistics(self._logits, self._flow.top_k, mask)] if self._logits else []
        return torch.stack([*own, *self._router_sums]).sum(0)

    def _router_loss(self, logits: Any, top_k: int, mask: Any) -> torch.Tensor:
        with self._rank.means.paused():
            return self._program.split.router.loss(self._sums(), top_k)


def _described(x: Any) -> Any:
    if isinstance(x, torch.Tensor):
        return TensorSpec.of(x)
    return None if is_cache(x) else x
