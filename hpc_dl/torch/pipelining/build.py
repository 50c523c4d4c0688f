"""Split a model into stages, and set up this rank's stages of the pipeline."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.functions import broadcast_parameters
from hpc_dl.torch.pipelining.by_name import (
    LayerPlan,
    ModelSplit,
    is_plain_language_model,
    outside_of,
)
from hpc_dl.torch.pipelining.compilation import Compilers, can_compile, compile_blocks, unwrap
from hpc_dl.torch.pipelining.construction import (
    MakeModel,
    fill,
    fill_buffers,
    fill_parameters,
    outline,
    refuse_lazy,
)
from hpc_dl.torch.pipelining.forward_pass import ForwardPass, ForwardTrace, Inputs
from hpc_dl.torch.pipelining.layout import StageLayout, divide, tensors_in
from hpc_dl.torch.pipelining.partition import (
    Cuts,
    Split,
    balance,
    choose_cuts,
    find_layers,
    find_spans,
    find_users,
    measure,
)
from hpc_dl.torch.pipelining.patches import Compiler
from hpc_dl.torch.pipelining.runtime import Pipeline
from hpc_dl.torch.pipelining.schedules import check_stages, find_schedule
from hpc_dl.torch.pipelining.stages import RandomStreams, Splitter
from hpc_dl.torch.pipelining.ties import Weight, move_keeping_ties
from hpc_dl.torch.pipelining.traced import TracedModel
from hpc_dl.training.compiled_names import uncompiled_name
from hpc_dl.world import CallSignature, Mesh, allgather_object, current
from hpc_dl.world import mesh as make_mesh

log = logging.getLogger("hpc_dl")
_FEATURE = "pipeline()"


def build(
    model: torch.nn.Module | MakeModel,
    split: Split | None,
    microbatches: int,
    schedule: str,
    example_inputs: Any,
    mesh: Mesh | None,
) -> Pipeline:
    """Build this rank's stages; ``hpc_dl.torch.pipeline`` documents the arguments."""
    if microbatches < 1:
        raise OptionError(f"microbatches={microbatches}; give 1 or more")
    if mesh is not None and mesh.tensor_size * mesh.shard_size > 1:
        raise OptionError(
            f"pipeline() got mesh({mesh.layout}), but applies neither tensor parallelism nor FSDP; "
            "use hvd.parallelize(), or hvd.mesh(pipeline=...) alone"
        )
    found = find_schedule(schedule)
    inputs = Inputs(divide(example_inputs, microbatches)[0])
    make = None
    order = None
    compilers: dict[str, Compiler] = {}

    def unwrapped(given: torch.nn.Module) -> torch.nn.Module:
        if not isinstance(given, torch.nn.Module):
            return given  # `outline` reports it.
        plain, found = unwrap(given)
        compilers.update(found)
        return plain

    if isinstance(model, torch.nn.Module):
        model = unwrapped(model)
    else:
        function = model
        make = lambda: unwrapped(function())  # noqa: E731
        model, order = outline(make, tensors_in(example_inputs)[0].device)
    if isinstance(split, Sequence) and not isinstance(split, str):
        split = [uncompiled_name(x) if isinstance(x, str) else x for x in split]
    refuse_lazy(model)
    is_compiled = can_compile(found, compilers)
    devices = [p.device for p in model.parameters() if not p.is_meta and make is None]
    device = devices[0] if devices else tensors_in(example_inputs)[0].device
    fill_buffers(model)
    if split is None:
        ranks = current().comm.size if mesh is None else mesh.pipeline_size
        split = ranks * (found.stages_per_rank or 1)
    plan, starts = find_plan(model, inputs, split, microbatches, device)
    if mesh is None:
        mesh = make_mesh(pipeline=min(len(starts), current().comm.size))
    check_stages(found, len(starts), mesh.pipeline_size)
    layout = StageLayout(mesh, found, starts, microbatches)
    division = f"{schedule} of {microbatches} micro-batches, stages at {starts}"
    current().group.agree(CallSignature("pipeline", division))
    weights = plan.weights(layout)
    own = {weight.names[0] for weight in weights if mesh.pipeline_rank in weight.ranks(layout)}
    if make is None or order is None:
        initialize(model, own, mesh)
    else:
        if isinstance(plan, TracedPlan):
            plan.forward.release()  # The function may reuse modules.
        model = fill(make, order, own, device)
    if not is_compiled:
        compilers.clear()  # Only now: building the model again has found them again.
    splitter: Splitter
    if isinstance(plan, TracedPlan):
        splitter = plan.apply(model, layout, own, order is not None, compilers)
    else:
        splitter = ModelSplit(model, plan, layout, device)
        compile_blocks(model, map(model.get_submodule, splitter.blocks), compilers, _FEATURE)
        if compilers:  # A pipeline returns no key-value cache, and blocks with one run eagerly.
            splitter.options["use_cache"] = False
        move_keeping_ties(model, device)
        splitter.program(inputs.given)
    if mesh.data_size > 1:
        broadcast_parameters(model.state_dict(), mesh.data.ranks[0], mesh.data)
    return Pipeline(splitter, device)


def find_plan(
    model: torch.nn.Module, inputs: Inputs, split: Split, microbatches: int, device: torch.device
) -> tuple["LayerPlan | TracedPlan", list[int]]:
    """Return a model's layers and the calls that start its stages: by names, or else by tracing."""
    refusal = None
    if is_plain_language_model(model, inputs.given):
        try:
            named = LayerPlan(model, inputs.given)
            return named, named.choose(split, even=False)
        except (OptionError, UnsupportedError) as error:
            refusal = error
    try:
        traced = TracedPlan(model, inputs, split, microbatches, device)
    except (OptionError, UnsupportedError) as error:
        raise (refusal or error) from error.__cause__
    return traced, traced.starts


class TracedPlan:
    """The layers and stage boundaries of an unsplit model, found by tracing."""

    def __init__(
        self,
        model: torch.nn.Module,
        inputs: Inputs,
        split: Split,
        microbatches: int,
        device: torch.device,
    ):
        """Trace the model and choose the stages. Collective: the ranks measure the layers."""
        layers = find_layers(model, [] if isinstance(split, int) or callable(split) else split)
        move_shared_buffers(model, layers, device)
        self.forward = ForwardPass(model, layers, device)

        def choose(possible: Sequence[int], stages: int) -> list[int]:
            if stages == 1 or stages == len(possible) + 1:
                return list(possible[: stages - 1])
            return balance(measure(layers, trace, device), possible, stages, microbatches)

        with self.forward.dry_run():
            trace = self.forward.trace(inputs, find_variable=True)
            cuts = Cuts(self.forward, trace, inputs, list(find_spans(model, layers, trace)))
            self.starts = [0, *choose_cuts(cuts, trace.layers, split, choose)]
        self._layers = layers
        self._trace = trace
        self._inputs = inputs
        self._device = device

    def weights(self, layout: StageLayout) -> list[Weight]:
        """Return each parameter with the stages that use it."""
        return find_stages(self.forward.model, self._layers, self._trace, layout)

    def apply(
        self,
        model: torch.nn.Module,
        layout: StageLayout,
        own: Collection[str],
        is_new: bool,
        compilers: Compilers,
    ) -> TracedModel:
        """Free the tensors of other ranks, and move the rest to the device.

        Args:
            own: the parameters of this rank.
            is_new: whether the model has been built again since it was traced.
            compilers: those of the modules that the script had compiled.
        """
        weights, layers = self.weights(layout), {n: model.get_submodule(n) for n in self._layers}
        if not is_new:
            self.forward.release()
        # A cross-entropy in compiled code could not be weighted.
        with_loss = {self._trace.layers[call] for call in self._trace.losses}
        plain = (layer for name, layer in layers.items() if name not in with_loss)
        compile_blocks(model, plain, compilers, _FEATURE)
        forward = ForwardPass(model, layers, self._device)
        keep_own(model, forward, own)
        leave_layers(model, layers, forward, self._trace, layout)
        move_keeping_ties(model, self._device)
        splitter = TracedModel(forward, layout, weights, self._inputs, self._device)
        warn_of_other_mode(forward, layout, self._trace, self._inputs)
        return splitter


def warn_of_other_mode(
    forward: ForwardPass, layout: StageLayout, example: ForwardTrace, inputs: Inputs
) -> None:
    """Warn now if the model would be refused after ``eval()``, or after ``train()``.

    This is not an error, since a script may never switch modes, or may then pass other inputs.
    """
    if current().comm.rank:
        return
    modes = {module: module.training for module in forward.model.modules()}
    other = not forward.model.training
    try:
        for module in modes:  # not by train(), which may have side effects
            module.training = other
        with forward.dry_run():
            layout.following(example.layers, forward.trace(inputs).layers)
    except Exception as error:
        call = "train()" if other else "eval()"
        log.warning("pipeline: after %s, a batch like example_inputs will fail: %s", call, error)
    finally:
        for module, mode in modes.items():
            module.training = mode


def initialize(model: torch.nn.Module, own: Collection[str], mesh: Mesh) -> None:
    """Initialize this rank's parameters that are on the ``meta`` device.

    Raises:
        OptionError: a rank cannot initialize its parameters. Raised on all ranks.
    """
    if not any(p.is_meta for p in model.parameters()):
        return
    streams, message = RandomStreams(torch.device("cpu"), 0), None
    with streams.forked():
        streams.select(-1, mesh.pipeline_rank)  # Stages must not start from equal weights.
        try:
            fill_parameters(model, own)
        except OptionError as error:
            message = str(error)
    streams.advance()
    if messages := list(filter(None, allgather_object(message))):
        raise OptionError(messages[0])


def move_shared_buffers(
    model: torch.nn.Module, layers: Mapping[str, torch.nn.Module], device: torch.device
) -> None:
    """Move the buffers outside the layers to the device: the trace computes with their values."""
    for module in outside_of(model, layers):
        for name, x in module._buffers.items():
            if x is not None:
                module._buffers[name] = x.to(device)


def find_stages(
    model: torch.nn.Module,
    layers: Mapping[str, torch.nn.Module],
    trace: ForwardTrace,
    layout: StageLayout,
) -> list[Weight]:
    """Return each parameter with its stages; the first stage keeps the unused ones."""
    users = find_users(model, layers, trace)
    return [Weight(names, set(map(layout.stage_of, calls or {0}))) for names, calls in users]


def keep_own(model: torch.nn.Module, forward: ForwardPass, own: Collection[str]) -> None:
    """Free the parameters of other ranks, and put fake tensors in their places."""
    kept = {id(p) for name, p in model.named_parameters() if name in own}
    for module in list(model.modules()):
        _replace(module, module._parameters, forward, lambda x: id(x) not in kept)


def leave_layers(
    model: torch.nn.Module,
    layers: Mapping[str, torch.nn.Module],
    forward: ForwardPass,
    trace: ForwardTrace,
    layout: StageLayout,
) -> None:
    """Free the buffers of other ranks' layers, and record where these layers are."""
    for number, call in enumerate(trace.calls):
        stage = layout.stage_of(number)
        if stage not in layout.own:
            rank = layout.mesh.pipeline.ranks[layout.rank_of(stage)]
            forward.elsewhere[call.layer] = f"on rank {rank}, in stage {stage}"
            for module in layers[call.layer].modules():
                _replace(module, module._buffers, forward, lambda x: True)
    if 0 not in layout.own:  # All ranks have the buffers outside of layers, and one saves them.
        for module in outside_of(model, layers):
            module._non_persistent_buffers_set.update(module._buffers)


def _replace(
    module: torch.nn.Module,
    tensors: Any,
    forward: ForwardPass,
    is_elsewhere: Callable[[torch.Tensor], bool],
) -> None:
    for name, x in list(tensors.items()):
        if x is not None and is_elsewhere(x):
            del tensors[name]
            setattr(module, name, forward.without_values(x))
