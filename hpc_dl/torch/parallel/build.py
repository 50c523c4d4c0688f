"""The steps of ``hvd.parallelize``, from a model on the ``meta`` device to a trainable part."""

import functools
import inspect
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.torch.basics import device as own_device
from hpc_dl.torch.ddp.comm_hook import CommHookState
from hpc_dl.torch.parallel.architectures import is_transformers_config
from hpc_dl.torch.parallel.blocks import BlockBounds, BlockOrder, choose_blocks
from hpc_dl.torch.parallel.blueprint import Blueprint, allocate, move_buffers, replace_parameters
from hpc_dl.torch.parallel.model import ParallelModel
from hpc_dl.torch.parallel.muon import distribute_muon
from hpc_dl.torch.parallel.precision import (
    DtypeFallback,
    cast_outside_blocks,
    match_running_statistics,
    run_under_autocast,
)
from hpc_dl.torch.parallel.sharding import (
    REPLICATE,
    SHARD,
    TENSOR,
    device_mesh_of,
    shard_units,
)
from hpc_dl.torch.parallel.tensor import TensorParallel, TensorPlan
from hpc_dl.torch.parallel.workers import Workers, parse_rounds, worker_mesh
from hpc_dl.torch.pipelining.by_name import LayerPlan, ModelSplit, split_model
from hpc_dl.torch.pipelining.compilation import (
    Compilers,
    can_compile,
    compile_blocks,
    whole_graph,
)
from hpc_dl.torch.pipelining.schedules import find_schedule
from hpc_dl.training.dynamo import inlined
from hpc_dl.world import CallSignature, Mesh, current
from hpc_dl.world import mesh as make_mesh
from hpc_dl.world.layout import REMAINING, ModelLimits, check_layout, layouts, limits_of

log = logging.getLogger("hpc_dl")
_NOT_TRANSFORMERS = "it is not a model of Transformers, so only hvd.pipeline() can split it"
_NAME_BLOCKS = "put its layers in a ModuleList or Sequential, or name them with blocks=[...]"


class Settings(NamedTuple):
    """The arguments of ``hvd.parallelize`` that say how to distribute a model."""

    activation_checkpointing: bool = False
    dtype: torch.dtype | None = None
    compression: Any = "none"
    microbatches: int = 1
    schedule: str = "1f1b"
    split: Sequence[str] | None = None
    tp_plan: Mapping[str, str] | None = None
    frozen_base: bool = False
    compile: bool = False
    strategy: Any = None
    blocks: Sequence[str] | None = None
    cast_inputs: bool = False


def build(
    source: Any,
    mesh: Mesh | None,
    settings: Settings,
    adapt: Callable[[Any], nn.Module] | None,
    device: torch.device | str | None,
    options: Mapping[str, Any],
) -> ParallelModel:
    """Build this rank's part of a model; ``hvd.parallelize`` documents the arguments."""
    mesh = make_mesh(shard=REMAINING) if mesh is None else mesh
    _check(mesh, settings)
    device = own_device() if device is None else torch.empty(0, device=device).device
    rounds = parse_rounds(settings.strategy, settings.compression, "parallelize")
    compression = _compression(settings.compression, mesh) if rounds is None else None
    settings = settings._replace(strategy=rounds and rounds.strategy)
    group = current().group
    group.agree(CallSignature("parallelize", f"{mesh.layout}, {settings._replace(compression='')}"))
    if settings.frozen_base and not isinstance(source, str | os.PathLike):
        raise OptionError(
            "frozen_base=True needs files from which the frozen weights can be read again; pass "
            "the name or folder of a pretrained model"
        )
    frozen_dtype = (settings.dtype or torch.float32) if settings.frozen_base else None
    blueprint = Blueprint(source, adapt, options, settings.dtype is not None, frozen_dtype)
    model = blueprint.model
    specs = [
        ParameterSpec(name, tuple(p.shape), f"{p.dtype}{'' if p.requires_grad else ', frozen'}")
        for name, p in model.named_parameters()
    ]
    check_parameters(group, specs)
    plan = check_model(model, mesh, settings)
    grid = device_mesh_of(mesh, device.type)
    compilers = (
        {"": whole_graph, **blueprint.compilers} if settings.compile else blueprint.compilers
    )
    compresses = compression is not None
    split = distribute(model, mesh, grid, plan, settings, device, compresses, compilers)
    allocate(model, device)
    pipeline = split.pipeline(settings.microbatches, device)  # checks the schedule
    replicas = grid.get_group(REPLICATE) if mesh.replica_size > 1 else None
    blueprint.fill(device, replicas)
    if compression is not None and replicas is not None:
        compression.register_fsdp(model, replicas)
    if rounds is not None:
        Workers(model, mesh.ranks, rounds)
    distribute_muon(model.parameters())
    order = None
    # The stages of a pipeline run all of their blocks in order, or are refused.
    if mesh.pipeline_size == 1 and isinstance(model, FSDPModule):
        BlockBounds(model)
        if pipeline.mesh.data_size > 1 and any(
            isinstance(m, FSDPModule) for m in model.modules() if m is not model
        ):
            order = BlockOrder(model, pipeline.mesh, predicts=device.type != "cpu")
    folder = None if blueprint.files is None else blueprint.files.folder
    return ParallelModel(
        pipeline, grid, device, compression, folder, mesh, order, settings.cast_inputs
    )


def _compile(
    model: nn.Module,
    blocks: Sequence[nn.Module],
    compilers: Compilers,
    mesh: Mesh,
    settings: Settings,
) -> None:
    """Compile the blocks with their tensor parallelism and recomputation, inside FSDP's hooks."""
    if not blocks and mesh.pipeline_size == 1:
        problem = f"the model has no blocks to compile; {_NAME_BLOCKS}"
        if settings.compile:
            raise OptionError(f"compile=True, but {problem}")
        if current().comm.rank == 0:
            log.warning("parallelize: %s", problem)
    feature = "parallelize(compile=True)" if settings.compile else "parallelize()"
    compile_blocks(model, blocks, compilers, feature)


def _check(mesh: Mesh, settings: Settings) -> None:
    if not hasattr(mesh, "ranks"):
        raise OptionError(f"parallelize(mesh=...) got a {type(mesh).__name__}; pass hvd.mesh(...)")
    if settings.microbatches < 1:
        raise OptionError(f"microbatches={settings.microbatches}; give 1 or more")
    if settings.dtype not in (None, torch.float32, torch.bfloat16, torch.float16):
        raise OptionError(
            f"parallelize(dtype={settings.dtype!r}): give torch.bfloat16, torch.float16 or None"
        )
    if not isinstance(settings.compile, bool):
        raise OptionError(
            f"parallelize(compile={settings.compile!r}): give True or False; for other settings, "
            "pass a compiled model, or adapt=lambda model: torch.compile(model, ...)"
        )
    if (blocks := settings.blocks) is not None:
        if not isinstance(blocks, list | tuple) or not all(isinstance(x, str) for x in blocks):
            raise OptionError(
                'parallelize(blocks=...) takes a list of module names, such as ["layers.*"]'
            )
        if mesh.pipeline_size > 1:
            raise OptionError(
                "the blocks of a pipeline are the model's decoder layers; remove blocks=, and "
                "choose the stages with split="
            )
    find_schedule(settings.schedule)


def _compression(compression: Any, mesh: Mesh) -> CommHookState | None:
    """Return the state of the compression between replicas, or None if FSDP all-reduces."""
    if compression is None or compression == "none":
        return None
    state = CommHookState(compression)
    state.reject_auto()
    if mesh.replica_size == 1 and current().comm.rank == 0:
        log.warning(
            "compression=%r has no effect: it applies between replicas, and mesh(%s) leaves one",
            *(compression, mesh.layout),
        )
    return state if mesh.replica_size > 1 else None


def model_limits(model: nn.Module, most_replicated: float = 1.0) -> ModelLimits:
    """Return all constraints that an unsplit model puts on its layout.

    Args:
        most_replicated: Rule out tensor parallelism if it leaves a larger fraction of the
            parameters whole.
    """
    plan = TensorPlan(model, 1, None)
    limits = _limits(model, plan, Settings())
    if not limits.no_tensor and (whole := plan.replicated_fraction()) > most_replicated:
        limits = limits._replace(no_tensor=f"it would replicate {whole:.0%} of the parameters")
    return limits._replace(no_pipeline=_why_not_split(model))


def _limits(model: nn.Module, plan: TensorPlan, settings: Settings) -> ModelLimits:
    config: Any = getattr(model, "config", None)
    limits = limits_of(config.to_dict()) if is_transformers_config(config) else ModelLimits()
    return ModelLimits(
        limits.layers if settings.split is None else None,
        {**(limits.widths if settings.tp_plan is None else {}), **plan.widths},
        plan.problem,
        None if is_transformers_config(config) else _NOT_TRANSFORMERS,
    )


def _why_not_split(model: nn.Module) -> str | None:
    """Return the reason why a model cannot have two stages; this runs it without weights."""
    if not _is_transformers(model):
        return _NOT_TRANSFORMERS
    ids = torch.ones(1, 2, dtype=torch.int64, device="cpu")
    try:
        LayerPlan(model, {"input_ids": ids, "attention_mask": ids, "labels": ids}).choose(2, True)
    except (OptionError, UnsupportedError) as error:
        return str(error)
    return None


def check_model(
    model: nn.Module, mesh: Mesh, settings: Settings, try_split: bool = False
) -> TensorPlan:
    """Check that a layout fits an unsplit model, and return its tensor-parallel plan.

    Whether it can be split into stages is left to `distribute` unless ``try_split`` is set, since
    finding out takes time.

    Raises:
        OptionError: The layout does not fit; the message has the nearest one that does.
    """
    plan = TensorPlan(model, mesh.tensor_size, settings.tp_plan)
    if try_split or mesh.layout not in layouts(mesh.ranks.size, _limits(model, plan, settings)):
        _explain(model, mesh, plan, settings)
    return plan


def _explain(model: nn.Module, mesh: Mesh, plan: TensorPlan, settings: Settings) -> None:
    """Raise the error that names the nearest layout, if it is the layout that does not fit."""
    limits = _limits(model, plan, settings)._replace(no_pipeline=_why_not_split(model))
    check_layout(mesh.ranks.size, *mesh.layout[:3], limits=limits)


def distribute(
    model: nn.Module,
    mesh: Mesh,
    grid: DeviceMesh,
    plan: TensorPlan,
    settings: Settings,
    device: torch.device,
    compresses: bool = False,
    compilers: Compilers | None = None,
) -> ModelSplit:
    """Split and shard a model on the ``meta`` device, in place.

    Only a strategy makes this collective, because it needs process sets within each replica.
    """
    has_strategy = settings.strategy is not None
    stepping = worker_mesh(mesh) if has_strategy else mesh
    try:
        split = split_model(model, stepping, settings.schedule, settings.split, device)
    except (OptionError, UnsupportedError):
        _explain(model, mesh, plan, settings)
        raise
    move_buffers(model, device)
    blocks = choose_blocks(model, settings.blocks)
    is_mixed = settings.dtype not in (None, torch.float32)
    if is_mixed:
        match_running_statistics(model)
    if mesh.tensor_size > 1:
        parallel = TensorParallel(plan, grid[TENSOR])
        replace_parameters(model, parallel.split(model))
        for block in blocks:
            parallel.localize(block)
        parallel.localize(model, blocks)
    uses_autocast = is_mixed and not (settings.cast_inputs or _is_transformers(model))
    if uses_autocast and not compilers:  # A compiled graph cannot catch an operator's error.
        DtypeFallback(device).attach(model, blocks if settings.activation_checkpointing else ())
    if settings.activation_checkpointing:
        if not blocks and mesh.pipeline_size == 1:
            raise OptionError(
                f"activation_checkpointing=True, but the model has no blocks; {_NAME_BLOCKS}"
            )
        for block in blocks:
            block.forward = _recomputed(block.forward)
        if not _is_transformers(model):  # Otherwise, `ParallelModel` passes the option.
            for module in filter(_caches_by_default, model.modules()):
                module.forward = _without_cache(module.forward)
    if compilers and can_compile(split.layout.schedule, compilers):
        _compile(model, blocks, compilers, mesh, settings)
        # Outside the graph as well, so that it sees no DTensor parameters. They cost time in every
        # call, and torch 2.13 fails to compile them under activation checkpointing.
        for block in blocks if mesh.tensor_size > 1 else ():
            parallel.localize(block)
    if settings.dtype is not None and is_mixed:
        if uses_autocast:
            run_under_autocast(model, device, settings.dtype)
        elif _is_transformers(model):
            cast_outside_blocks(model, blocks, settings.dtype)
    if mesh.data_size > 1 or mesh.tensor_size > 1 or is_mixed or has_strategy:
        _shard([*blocks, model], mesh, grid, settings, compresses or has_strategy)
    return split


def _is_transformers(model: nn.Module) -> bool:
    return is_transformers_config(getattr(model, "config", None))


def _caches_by_default(module: nn.Module) -> bool:
    """Return whether a module is a Transformers model that may create a key-value cache."""
    is_model = _is_transformers(module) and hasattr(module, "base_model_prefix")
    return is_model and "use_cache" in inspect.signature(module.forward).parameters


def _without_cache(forward: Callable[..., Any]) -> Callable[..., Any]:
    """Make ``use_cache=False`` the default of a model's ``forward`` in passes with gradients."""
    position = list(inspect.signature(forward).parameters).index("use_cache")

    @functools.wraps(forward)
    def without_cache(*args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled() and len(args) <= position and kwargs.get("use_cache") is None:
            kwargs["use_cache"] = False
        return forward(*args, **kwargs)

    return without_cache


@inlined
def _recomputed(forward: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``forward`` rather than its module, so that the names of parameters do not change."""

    @functools.wraps(forward)
    def checkpointed(*args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        # Transformers' caches are updated in place. A block that returns its keys can run twice.
        has_cache = (
            not torch.compiler.is_compiling()
            and kwargs.get("use_cache")
            and any(hasattr(x, "get_seq_length") for x in (*args, *kwargs.values()))
        )
        has_run = False

        def call(*values: Any) -> Any:
            nonlocal has_run
            if has_cache:
                if has_run:
                    raise UnsupportedError(
                        "activation_checkpointing=True runs each block again during backward, "
                        "which would extend its key-value cache twice. Call the Transformers model "
                        "with use_cache=False and no past_key_values, or remove that option"
                    )
                has_run = True
            named = zip(kwargs, values[len(args) :], strict=True)
            return forward(*values[: len(args)], **dict(named))

        # Only the generators of the positional arguments' devices are restored for recomputation.
        return checkpoint(call, *args, *kwargs.values(), use_reentrant=False)

    return checkpointed


def _shard(
    units: Sequence[Any], mesh: Mesh, grid: DeviceMesh, settings: Settings, is_local: bool
) -> None:
    """Apply FSDP; with ``is_local``, it reduces gradients only within each replica."""

    def placement(p: nn.Parameter) -> Shard | None:
        """Shard stacked experts by rows: there are often fewer experts than ranks."""
        shape = getattr(p, "_local_tensor", p).shape
        by_rows = p.ndim > 2 and shape[0] % mesh.shard_size and not shape[1] % mesh.shard_size
        return Shard(1) if by_rows else None

    # A pipeline would otherwise gather each block again for every micro-batch.
    keep = {"reshard_after_forward": False} if mesh.pipeline_size > 1 else {}
    ranks = grid[REPLICATE, SHARD] if mesh.replica_size > 1 and not is_local else grid[SHARD]
    reduced = None if settings.dtype is None else torch.float32
    for unit in units:
        # Transformers computes its loss outside the blocks, and expects one dtype inside them.
        casts = unit is not units[-1] if _is_transformers(units[-1]) else settings.cast_inputs
        policy = MixedPrecisionPolicy(settings.dtype, reduced, cast_forward_inputs=casts)
        shard_units([unit], ranks, mp_policy=policy, shard_placement_fn=placement, **keep)
        unit.set_reshard_after_backward(not keep, recurse=False)
        # Which experts get a gradient depends on the batch, and ranks must reduce the same ones.
        if mesh.data_size > 1 and hasattr(unit, "set_reduce_scatter_unused_params"):
            unit.set_reduce_scatter_unused_params(True, recurse=False)
