"""Split a model into stages, and set up this rank's stages of the pipeline."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch

from hpc_dl.core.arrays import NAME_IN_MODEL
from hpc_dl.errors import OptionError
from hpc_dl.torch.functions import broadcast_parameters
from hpc_dl.torch.parameters import MICROBATCHES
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
    balance,
    choose_cuts,
    find_layers,
    find_spans,
    measure,
)
from hpc_dl.torch.pipelining.runtime import Pipeline, connect, guard_save_pretrained
from hpc_dl.torch.pipelining.schedules import check_stages, find_schedule
from hpc_dl.torch.pipelining.stages import RandomStreams
from hpc_dl.world import CallSignature, Mesh, allgather_object, current
from hpc_dl.world import mesh as make_mesh

log = logging.getLogger("hpc_dl")
Split = int | Sequence[str] | Callable[[Sequence[str]], Sequence[str]]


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
    found = find_schedule(schedule)
    inputs = Inputs(divide(example_inputs, microbatches)[0])
    make, order = None, None
    if not isinstance(model, torch.nn.Module):
        make = model
        model, order = outline(make, tensors_in(example_inputs)[0].device)
    refuse_lazy(model)
    devices = [p.device for p in model.parameters() if not p.is_meta and make is None]
    device = devices[0] if devices else tensors_in(example_inputs)[0].device
    fill_buffers(model)
    if split is None:
        ranks = current().comm.size if mesh is None else mesh.pipeline_size
        split = ranks * (found.stages_per_rank or 1)
    layers = find_layers(model, [] if isinstance(split, int) or callable(split) else split)
    move_shared_buffers(model, layers, device)
    forward = ForwardPass(model, layers, device)

    def choose(possible: Sequence[int], stages: int) -> list[int]:
        if stages == 1 or stages == len(possible) + 1:
            return list(possible[: stages - 1])
        return balance(measure(layers, trace, device), possible, stages, microbatches)

    with forward.dry_run():
        trace = forward.trace(inputs, find_variable=True)
        cuts = Cuts(forward, trace, inputs, list(find_spans(model, layers, trace)))
        starts = [0, *choose_cuts(cuts, trace, split, choose)]
    if mesh is None:
        mesh = make_mesh(pipeline=min(len(starts), current().comm.size))
    check_stages(found, len(starts), mesh.pipeline_size)
    layout = StageLayout(mesh, found, starts, microbatches)
    division = f"{schedule} of {microbatches} micro-batches, stages at {starts}"
    current().group.agree(CallSignature("pipeline", division))
    stages = find_stages(model, layers, trace, layout)
    own = {name for name, stage in stages.items() if stage in layout.own}
    if make is None or order is None:
        initialize(model, own, mesh)
    else:
        forward.release()  # The function may reuse modules.
        model = fill(make, order, own, device)
        layers = {name: model.get_submodule(name) for name in layers}
        forward = ForwardPass(model, layers, device)
    keep_own(model, forward, stages, layout)
    leave_layers(model, layers, forward, trace, layout)
    guard_save_pretrained(model)
    model.to(device)
    if mesh.data_size > 1:
        broadcast_parameters(model.state_dict(), mesh.data.ranks[0], mesh.data)
    parameters: dict[int, list[torch.nn.Parameter]] = {stage: [] for stage in layout.own}
    for name, p in model.named_parameters():
        parameters[stages[name]].append(p)
        setattr(p, MICROBATCHES, microbatches)
        if mesh.pipeline_size > 1:
            setattr(p, NAME_IN_MODEL, name)
    result = Pipeline(model, forward, layout, parameters, connect(mesh, device), device)
    stages_of_example = result.prepare(inputs.given)
    stages_of_example.make_schedule()  # to refuse an unsupported number of micro-batches now
    stages_of_example.free_schedule()
    warn_of_other_mode(forward, layout, stages_of_example.trace, inputs)
    return result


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
            layout.following([call.layer for call in example.calls], forward.trace(inputs))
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
    for module in _outside(model, layers):
        for name, x in module._buffers.items():
            if x is not None:
                module._buffers[name] = x.to(device)


def _outside(
    model: torch.nn.Module, layers: Mapping[str, torch.nn.Module]
) -> list[torch.nn.Module]:
    """Return the modules of a model that are not part of any layer."""
    inside = {id(module) for layer in layers.values() for module in layer.modules()}
    return [module for module in model.modules() if id(module) not in inside]


def find_stages(
    model: torch.nn.Module,
    layers: Mapping[str, torch.nn.Module],
    trace: ForwardTrace,
    layout: StageLayout,
) -> dict[str, int]:
    """Return the stage of each parameter."""
    calls = {
        id(p): number
        for number, call in enumerate(trace.calls)
        for p in layers[call.layer].parameters()
    }

    def stage(name: str, p: torch.nn.Parameter) -> int:
        outside = min(trace.uses.get(name, {0}))  # computed by the previous layer's stage
        return layout.stage_of(calls.get(id(p), max(0, outside - 1)))

    return {name: stage(name, p) for name, p in model.named_parameters()}


def keep_own(
    model: torch.nn.Module, forward: ForwardPass, stages: Mapping[str, int], layout: StageLayout
) -> None:
    """Free the parameters of other ranks, and put fake tensors in their places."""
    own = {id(p) for name, p in model.named_parameters() if stages[name] in layout.own}
    for module in list(model.modules()):
        _replace(module, module._parameters, forward, lambda x: id(x) not in own)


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
        for module in _outside(model, layers):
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
