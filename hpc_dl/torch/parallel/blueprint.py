"""Build a model on the ``meta`` device, and give each rank the values of its slices later."""

import copy
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from hpc_dl.checkpoint.export.source import SourceWeights, box_of
from hpc_dl.checkpoint.parts.tensor_subclasses import is_dtensor, shard_of
from hpc_dl.checkpoint.state.model_metadata import FrozenBase
from hpc_dl.core.hub import import_transformers
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.torch.parallel.architectures import (
    is_transformers_config,
    warn_if_text_only,
    why_not_causal,
)
from hpc_dl.torch.parallel.initialization import initial_value
from hpc_dl.torch.parallel.pretrained import HUB_OPTIONS, Pretrained
from hpc_dl.torch.parallel.sharding import guard_optimizers
from hpc_dl.torch.patches import replacing_parameters
from hpc_dl.torch.pipelining.compilation import Compilers, unwrap
from hpc_dl.world import allgather_object, broadcast_object

#: The options that Transformers takes when it constructs a model, rather than its config.
_MODEL_OPTIONS = ("attn_implementation", "experts_implementation", "trust_remote_code")
_MODIFIED = (
    "parallelize(adapt=...): the function modifies weights that are not loaded yet; modify a "
    "loaded model, save it with save_pretrained(), and pass that folder instead"
)


def replace_parameters(model: nn.Module, convert: Callable[[nn.Parameter], torch.Tensor]) -> None:
    """Replace each parameter of a model; tied parameters stay tied."""
    made: dict[nn.Parameter, nn.Parameter] = {}
    for module in model.modules():
        for name, p in module._parameters.items():
            if p is not None:
                if p not in made:
                    made[p] = nn.Parameter(convert(p), p.requires_grad)
                module._parameters[name] = made[p]


def allocate(model: nn.Module, device: torch.device) -> None:
    """Give a model's parameters uninitialized memory on a device."""
    for p in model.parameters():  # in place, because FSDP refers to them
        empty = nn.Parameter(torch.empty_like(p, device=device), p.requires_grad)
        torch.utils.swap_tensors(p, empty)


def move_buffers(model: nn.Module, device: torch.device) -> None:
    """Move a model's buffers to a device; those on the ``meta`` device get uninitialized memory."""
    moved = {
        x: torch.empty_like(x, device=device) if x.is_meta else x.to(device)
        for x in model.buffers()
    }
    for module in model.modules():
        module._buffers |= {n: moved[x] for n, x in module._buffers.items() if x is not None}


@contextmanager
def failing_together() -> Iterator[None]:
    """Raise an error of any rank on all ranks, so that none waits in the next collective."""
    try:
        yield
    except Exception as error:
        allgather_object(str(error) if isinstance(error, HpcDlError) else repr(error))
        raise
    for rank, message in enumerate(allgather_object(None)):
        if message is not None:
            raise OptionError(f"rank {rank}: {message}")


def _tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers under all of their names."""
    parameters = model.named_parameters(remove_duplicate=False)
    return {**dict(parameters), **dict(model.named_buffers(remove_duplicate=False))}


def _check_aliases(model: nn.Module) -> None:
    """Refuse trainable parameters that are views of one another, since each gets its own memory."""
    starts: dict[tuple[int, int], tuple[str, nn.Parameter]] = {}
    for name, p in model.named_parameters():
        place = p.untyped_storage()._cdata, int(p.storage_offset())
        first, other = starts.setdefault(place, (name, p))
        if (
            other is not p
            and p.numel()
            and other.numel()
            and (p.requires_grad or other.requires_grad)
        ):
            raise OptionError(
                f"{name!r} and {first!r} are separate parameters that share memory, and would come "
                "apart on a mesh; tie weights by assigning one Parameter to both modules. With "
                "peft, pass ensure_weight_tying=False, or move the tied layers from "
                "target_modules to modules_to_save"
            )


class Blueprint:
    """An unsplit model with parameters on the ``meta`` device, and the source of each value."""

    def __init__(
        self,
        source: Any,
        adapt: Callable[[Any], nn.Module] | None,
        options: Mapping[str, Any],
        in_float32: bool,
        frozen_dtype: torch.dtype | None = None,
    ):
        """Build the model; ``hvd.parallelize`` documents the arguments. Collective.

        Args:
            frozen_dtype: The dtype of the frozen pretrained weights, if they stay frozen.
        """
        self.files: Pretrained | None = None
        self.compilers: Compilers
        """The settings of the modules that the script had compiled, by name."""
        self._constructed: dict[torch.Tensor, torch.Tensor] = {}
        if isinstance(source, str | os.PathLike):
            import_transformers("a model that is given by name")
            self.files = Pretrained(os.fspath(source), options)
        with failing_together():
            self.model, self.compilers = unwrap(self._construct(source, options))
            _check_aliases(self.model)
        self._given: dict[str, torch.Tensor] = {}
        """The values that are in memory, of which rank 0's are used."""
        self._origins = {x: name for name, x in reversed(_tensors(self.model).items())}
        """The first name of each tensor in the model before ``adapt``."""
        self._original: Any = None
        if any(x.is_meta for x in self._origins):
            self._original = copy.deepcopy(self.model)
        self._small = {
            self._origins[p]: x for p, x in self._constructed.items() if p in self._origins
        }
        if adapt is not None:
            self._adapt(adapt)
        tensors = _tensors(self.model)
        first = {x: name for name, x in reversed(tensors.items())}
        self.names = {name: first[x] for name, x in tensors.items()}
        """Maps each name to the first name of its tensor, which differs for tied weights."""
        self._sources = {name: self._origins[x] for x, name in first.items() if x in self._origins}
        """The name before ``adapt``, by first name."""
        for name, x in tensors.items():
            is_built_here = not isinstance(source, nn.Module) and not isinstance(x, nn.Parameter)
            if not x.is_meta and self.names[name] == name and not is_built_here:
                self._given[name] = x.detach()
            elif x.is_meta and x not in self._origins:
                raise OptionError(f"adapt= has left {name!r} without values")
        frozen = {
            p
            for name, p in self.model.named_parameters()
            if frozen_dtype and not p.requires_grad and p.is_floating_point()
            if p in self._origins and ".modules_to_save." not in name
        }
        self._frozen = frozenset(name for name, x in tensors.items() if x in frozen)
        self._origins.clear()

        def to_meta(p: nn.Parameter) -> torch.Tensor:
            dtype = torch.float32 if in_float32 and p.is_floating_point() else p.dtype
            if frozen_dtype is not None and p in frozen:
                dtype = frozen_dtype
            return torch.empty(p.shape, dtype=dtype, device="meta")

        replace_parameters(self.model, to_meta)

    def _construct(self, source: Any, options: Mapping[str, Any]) -> nn.Module:
        if isinstance(source, nn.Module):
            if options:
                raise OptionError(
                    f"parallelize() got the unknown option {next(iter(options))!r}; Transformers' "
                    "options apply only to a model's name, folder or config"
                )
            for name, p in source.named_parameters():
                if is_dtensor(p) or nn.parameter.is_lazy(p):
                    raise OptionError(
                        f"{name!r} is distributed already, or belongs to a lazy module; pass "
                        "parallelize() a plain, initialized model"
                    )
            guard_optimizers(source.named_parameters(), "parallelize")
            return source
        if self.files is None and not is_transformers_config(source):
            raise OptionError(
                f"parallelize() got a {type(source).__name__}; pass the name, folder or config of "
                "a Transformers model, or a torch.nn.Module, which may be on the meta device"
            )
        transformers = import_transformers("a model that is given by its config")
        own = {key: options[key] for key in _MODEL_OPTIONS if key in options}
        entries = {k: v for k, v in options.items() if k not in (*_MODEL_OPTIONS, *HUB_OPTIONS)}
        config = self._config(transformers, source, entries, own.get("trust_remote_code"))
        has_own_code = "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or ())
        if not has_own_code and (reason := why_not_causal(config)):
            raise OptionError(
                f"parallelize() builds only causal language models from a name or config, and this "
                f"is {reason}. Build the model with its own class, and pass that module"
            )
        # Of a multimodal model, Transformers may keep only this config. Adapters record its name.
        config.get_text_config().name_or_path = config.name_or_path
        dtype = "torch_dtype" if transformers.__version__.startswith("4.") else "dtype"

        def without_memory(p: nn.Parameter) -> nn.Parameter:
            meta = nn.Parameter(torch.empty_like(p, device="meta"), p.requires_grad)
            if p.ndim < 2:  # Some models initialize their norms only in the constructor.
                self._constructed[meta] = p.detach()
            return meta

        # Buffers stay real, because those that are not persistent are in no file.
        with replacing_parameters(without_memory):
            model: Any = transformers.AutoModelForCausalLM.from_config(
                config, **own, **{dtype: torch.float32}
            )
        warn_if_text_only(config, model)
        if self.files is not None and (self.files.folder / "generation_config.json").exists():
            model.generation_config = transformers.GenerationConfig.from_pretrained(
                self.files.folder
            )
        built: nn.Module = model
        return built

    def _config(self, transformers: Any, source: Any, entries: dict[str, Any], trust: Any) -> Any:
        if self.files is None:
            config = copy.deepcopy(source)
        elif not (self.files.folder / "config.json").exists():
            raise OptionError(
                f"rank 0 has found the model in {self.files.folder}, which this rank's node lacks; "
                "put the model, or HF_HOME, on a file system that all nodes share"
            )
        else:
            # Only Transformers can locate a model's own code, and it needs the name for that.
            place, hub = (source, self.files.options) if trust else (self.files.folder, {})
            config = transformers.AutoConfig.from_pretrained(
                place, trust_remote_code=bool(trust), **hub
            )
            config.name_or_path = os.fspath(source)
            if getattr(config, "quantization_config", None):
                raise OptionError(f"{source} is quantized; use the model's unquantized weights")
        for key, value in entries.items():
            owners = [each for each in (config, config.get_text_config()) if hasattr(each, key)]
            if not owners:
                raise OptionError(
                    f"parallelize() got {key!r}, which is neither one of its options nor an entry "
                    f"of {type(config).__name__}"
                )
            for owner in owners:
                setattr(owner, key, value)
        return config

    def _adapt(self, adapt: Callable[[Any], nn.Module]) -> None:
        """Apply ``adapt`` so that the parameters that it adds get their usual initial values.

        Libraries create them on the device of the weights beside them, so these pose as CPU tensors
        that take no memory. They are NaN, which reveals any value that is derived from them.
        """
        posing: dict[int, str] = {}

        def pose(p: nn.Parameter) -> torch.Tensor:
            x = torch.full((), math.nan, dtype=p.dtype).expand(p.shape) if p.is_meta else p.detach()
            posing[x.data_ptr()] = self._origins[p] if p.is_meta else ""
            return x

        replace_parameters(self.model, pose)
        held = list(self.model.parameters())  # Their addresses must not be reused.
        elements = [
            p.detach().as_strided((), ()) for p in held if p.numel() and posing[p.data_ptr()]
        ]
        compilers = {self.model.get_submodule(name): x for name, x in self.compilers.items()}
        with failing_together():
            try:
                self.model = adapt(self.model)
            except RuntimeError as error:
                if "single memory location" not in str(error):
                    raise
                raise OptionError(_MODIFIED) from error
            if not all(x.isnan() for x in elements):
                raise OptionError(_MODIFIED)
            if not isinstance(self.model, nn.Module):
                raise OptionError("parallelize(adapt=...): the function must return the model")
            self.model, found = unwrap(self.model)
            modules = self.model.named_modules()  # `adapt` may have moved them.
            self.compilers = {name: compilers[m] for name, m in modules if m in compilers} | found
            _check_aliases(self.model)
        parameters = dict(self.model.named_parameters(remove_duplicate=False))
        origins: dict[str, str] = {}
        for name, p in parameters.items():
            head, is_copy, rest = name.partition(".modules_to_save.")  # peft's trainable copies
            twin = parameters.get(f"{head}.original_module.{rest.partition('.')[2]}", p)
            # The copies of a saved adapter have values of their own.
            is_unloaded = is_copy and (p.is_meta or p.isnan().all())
            if origin := posing.get((twin if is_unloaded else p).data_ptr()):
                origins[name] = origin
            elif not p.is_meta and p.isnan().any():
                raise OptionError(
                    f"parallelize(adapt=...): {name!r} is initialized from weights that are not "
                    "loaded yet, as in DoRA and PiSSA; adapt a loaded model, and pass that instead"
                )
        del held
        unloaded = {parameters[name] for name in origins}
        replace_parameters(self.model, lambda p: p.to("meta") if p in unloaded else p.detach())
        self._origins |= {self.model.get_parameter(name): old for name, old in origins.items()}

    # --- values ---------------------------------------------------------------------------

    def fill(self, device: torch.device, replicas: dist.ProcessGroup | None) -> None:
        """Give values to what this rank has of the model, after `allocate`. Collective.

        Args:
            replicas: The ranks that hold the same slices. Only the first reads or computes them.
        """
        files = None if self.files is None else self.files.weights(self._original)
        seed = broadcast_object(int(torch.randint(1 << 31, (), device="cpu")))
        own = {self.names[name]: x for name, x in _tensors(self.model).items()}
        computed = {name: x for name, x in own.items() if name not in self._given}
        with torch.no_grad():
            while self._given:
                name, value = self._given.popitem()
                value = value.to(device).contiguous()
                dist.broadcast(value, 0)
                if name in own:
                    local, offsets = _slice_of(own[name])
                    local.copy_(box_of(value, offsets, local.shape))
            with failing_together():
                reads = replicas is None or replicas.rank() == 0
                filled = self._compute(computed, files, seed, reads)
            for local in filled if replicas is not None else ():
                dist.broadcast(local, group=replicas, group_src=0)
        if files is not None and self._frozen:
            with failing_together():
                share = files.fingerprint(dist.get_rank(), dist.get_world_size())
            total = torch.tensor([share], dtype=torch.int64, device=device)  # 40 bits per tensor
            dist.all_reduce(total)
            FrozenBase(str(files.folder.absolute()), int(total), self._frozen).attach(self.model)

    def _compute(
        self, own: Mapping[str, torch.Tensor], files: SourceWeights | None, seed: int, reads: bool
    ) -> list[torch.Tensor]:
        """Read or initialize this rank's slices if ``reads``, and return those that need it."""
        original = {} if self._original is None else _tensors(self._original)
        stored = {} if files is None else files.shapes
        keys = {original[name]: name for name in reversed(original) if name in stored}
        filled = []
        try:
            for name, x in own.items():
                source = self._sources.get(name)
                if source not in original:
                    continue  # ``adapt`` has computed this buffer.
                assert source is not None
                key, (local, offsets) = keys.get(original[source]), _slice_of(x)
                if key is None and not original[source].is_meta:
                    continue  # The constructor has computed this buffer.
                if files is not None:
                    _check_stored(files, source, x, stored.get(key or ""))
                if not local.numel():
                    continue
                filled.append(local)
                if reads and files is not None and key is not None:
                    files.read_into(key, local, offsets)
                elif reads:
                    small = self._small.get(source)
                    value = initial_value(self._original, source, seed, local.device, small)
                    local.copy_(box_of(value, offsets, local.shape))
                    del value
        finally:
            if files is not None:
                files.close()
        return filled


def _check_stored(files: SourceWeights, name: str, x: torch.Tensor, shape: Any) -> None:
    if shape != tuple(x.shape):
        found = "is missing" if shape is None else f"has the shape {list(shape)}"
        raise OptionError(
            f"{name!r} {found} in {files.folder}, but the model needs it with the shape "
            f"{list(x.shape)}; use the config that was saved with these weights"
        )


def _slice_of(x: torch.Tensor) -> tuple[torch.Tensor, tuple[int, ...]]:
    """Return this rank's slice of a tensor, and its offsets in the full tensor."""
    if not is_dtensor(x):
        return x.detach(), (0,) * x.ndim
    shard = shard_of("a parameter", x.detach())
    return shard.values, shard.offsets
