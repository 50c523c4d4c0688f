"""Tensor parallelism, from the plan that a Transformers model carries.

Every parameter becomes a ``DTensor`` on the tensor-parallel mesh, so that FSDP, checkpoints and the
optimizer's foreach kernels see one kind of tensor. During ``forward`` the modules see the local
slices, and hooks redistribute the activations (Megatron-LM, https://arxiv.org/abs/1909.08053).
Unlike torch's styles, this also covers ``Conv1D``, LoRA layers and fused experts.

Fused projections, such as GPT-2's ``c_attn``, are split into contiguous slices whose outputs are
gathered. Each slice is then one box of the full tensor, which any other layout can load.
"""

import functools
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard

from hpc_dl.torch.parallel.architectures import is_transformers_config
from hpc_dl.torch.parallel.chunked_loss import DeferredLogits
from hpc_dl.training.compiled_names import uncompiled_keys
from hpc_dl.training.dynamo import inlined

_COLUMNS = "colwise"
_ROWS = "rowwise"
_EXPERTS = "experts"
_VOCABULARY = "vocabulary"
_GATHERED = "colwise_gather_output"
_SPLIT = "rowwise_split_input"
_PARTIAL = "replicated_with_grad_allreduce"
_LATENT = "mla_kv_a_proj"
_WHOLE = "replicate"
_STYLES = (_COLUMNS, _ROWS, _GATHERED, _SPLIT, _PARTIAL, _LATENT, _WHOLE)
#: Styles that have other names here. Embeddings and experts are recognized without a plan.
_ALIASES = {
    "colwise_rep": _GATHERED,
    "rowwise_rep": _SPLIT,
    **dict.fromkeys(("embedding_rowwise", "embedding_colwise", "moe_tp_experts"), _WHOLE),
}
#: Plans for the architectures that carry none, by ``model_type``.
_PLANS = {
    "gpt2": {
        "transformer.h.*.attn.c_attn": _GATHERED,
        "transformer.h.*.attn.c_proj": _SPLIT,
        "transformer.h.*.mlp.c_fc": _COLUMNS,
        "transformer.h.*.mlp.c_proj": _ROWS,
    }
}
#: Siblings of split projections that plans omit: those that see this rank's heads only, and those
#: that see all features.
_PER_HEAD = ("q_norm", "k_norm", "q_layernorm", "k_layernorm")
_UPSTREAM = ("q_a_proj", "q_a_layernorm", "kv_a_layernorm")


class TensorPlan:
    """The style of each module that is split, or the reason why the model cannot be split."""

    def __init__(self, model: nn.Module, size: int, given: Mapping[str, str] | None):
        """Match a plan with the modules of an unsplit model.

        Args:
            size: The tensor-parallel degree. Embeddings and experts that it does not divide are
                replicated.
            given: Styles by module name, where ``*`` is any index; by default the model's own.
        """
        self.styles: dict[nn.Module, str] = {}
        self.widths: dict[str, int] = {}
        """The sizes that the degree must divide."""
        self._base: Any = getattr(model, "get_base_model", lambda: model)()  # of a PeftModel
        self._size = size
        self.problem = self._match(given)

    def replicated_fraction(self) -> float:
        """Return the fraction of the model's parameters that every rank of a group holds whole."""
        modules = (
            m for m, style in self.styles.items() if style not in (_PARTIAL, _LATENT, _WHOLE)
        )
        split = {p for module in modules for p in module.parameters()}
        total: int = sum(p.numel() for p in self._base.parameters())
        return 1 - sum(p.numel() for p in split) / total

    def _match(self, given: Mapping[str, str] | None) -> str | None:
        model, modules = self._base, dict(self._base.named_modules())
        for name, module in modules.items():
            if type(module).__name__ == "ParamWrapper":  # peft's target_parameters
                return (
                    f"LoRA adapts {name!r}, which is not a linear layer; name only linear layers, "
                    "such as q_proj and v_proj, in target_modules"
                )
        plan = _own_plan(model) if given is None else uncompiled_keys(given)
        for pattern, style in plan.items():
            matches = re.compile(re.escape(pattern).replace(r"\*", r"\d+")).fullmatch
            names = list(filter(matches, modules))
            if given is not None and not names:
                return f"tp_plan has {pattern!r}, which matches no module"
            for name in names:
                if problem := self._add(name, modules[name], _ALIASES.get(style, style)):
                    return problem
        head = getattr(model, "get_output_embeddings", lambda: None)()
        if not any(s != _WHOLE and module is not head for module, s in self.styles.items()):
            return f"{type(model).__name__} has no tp_plan for its layers, and none was passed"
        if given is None:
            self._add_vocabulary(model.get_input_embeddings(), head)
            if problem := self._add_siblings(modules):
                return problem
        for module in modules.values():
            if self._has_fused_experts(module):
                self.styles[module] = _EXPERTS
        return None

    def _add(self, name: str, module: nn.Module, style: str) -> str | None:
        if style not in _STYLES:
            return f"its tp_plan has the style {style!r} for {name!r}, which is not supported"
        if style in (_COLUMNS, _ROWS, _GATHERED, _SPLIT):
            dims = _split_dims(module, style)
            if dims is None and style in (_COLUMNS, _ROWS):
                return f"{name!r} is not a linear layer, with or without a plain LoRA adapter"
            if dims is None:  # Its inputs and outputs are whole, so it need not be split.
                return None
            width = next(p.shape[dim] for p, dim in dims if dim is not None)
            if style in (_GATHERED, _SPLIT) and width % self._size:
                return None
            if style in (_COLUMNS, _ROWS):
                key = f"features of {name.rpartition('.')[2]}"
                self.widths[key] = math.gcd(self.widths.get(key, 0), width)
        self.styles[module] = style
        return None

    def _add_vocabulary(self, embedding: Any, head: Any) -> None:
        """Split the embedding and the output layer by tokens; if they are tied, both or neither."""
        self.styles.pop(head, None)
        is_plain = type(embedding) is nn.Embedding or "ScaledWordEmb" in type(embedding).__name__
        splits = is_plain and embedding.num_embeddings % self._size == 0
        if head is not None:
            self._add("", head, _GATHERED)
            if set(map(id, head.parameters())) & set(map(id, embedding.parameters())):
                splits = splits and head in self.styles
                if not splits:
                    self.styles.pop(head, None)
        if splits:
            self.styles[embedding] = _VOCABULARY

    def _add_siblings(self, modules: Mapping[str, nn.Module]) -> str | None:
        """Check the parameters beside split projections, whose gradients may be partial sums."""
        for name, module in modules.items():
            if not any(self.styles.get(child) == _COLUMNS for child in module.children()):
                continue
            for inner, p in module.named_parameters():
                path = inner.split(".")[:-1]
                owners = [module.get_submodule(".".join(path[: n + 1])) for n in range(len(path))]
                if any(owner in self.styles for owner in owners) or inner.startswith(_UPSTREAM):
                    continue
                if not inner.startswith(_PER_HEAD) or p.shape != (getattr(module, "head_dim", 0),):
                    return f"its tp_plan does not say how to split '{name}.{inner}'"
                self.styles[owners[0]] = _PARTIAL
        return None

    def _has_fused_experts(self, module: Any) -> bool:
        """Return whether a module stacks its experts, and skips the tokens of absent ones."""
        if not hasattr(module, "_is_expert_parallel") or module.num_experts % self._size:
            return False
        own = list(module.parameters(recurse=False))
        is_stacked = all(p.ndim > 1 and len(p) == module.num_experts for p in own)
        return is_stacked and len(own) == len(list(module.parameters()))


def _own_plan(model: Any) -> dict[str, str]:
    config: Any = getattr(model, "config", None)
    if not is_transformers_config(config):
        return {}
    inner = getattr(config, "base_model_tp_plan", None) or {}
    plan = {f"{model.base_model_prefix}.{name}": style for name, style in inner.items()}
    return {**_PLANS.get(config.model_type, {}), **plan, **(model._tp_plan or {})}


def _split_dims(module: Any, style: str) -> list[tuple[nn.Parameter, int | None]] | None:
    """Return a linear layer's parameters with the dimension to split, or None for other modules.

    A parameter without a dimension is replicated, and its gradient is summed over the ranks.
    """
    by_columns = style in (_COLUMNS, _GATHERED)
    base = getattr(module, "base_layer", module)
    is_transposed = type(base).__name__ == "Conv1D"  # GPT-2's linear layer
    if type(base) is not nn.Linear and not is_transposed:
        return None
    prefix = "" if base is module else "base_layer."
    known = {
        f"{prefix}weight": int(by_columns == is_transposed),
        f"{prefix}bias": 0 if by_columns else None,
        "lora_A.weight": None if by_columns else 1,
        "lora_B.weight": 0 if by_columns else None,
    }
    named = [(re.sub(r"^(lora_.)\.[^.]+", r"\1", n), p) for n, p in module.named_parameters()]
    return [(p, known[n]) for n, p in named] if all(n in known for n, _ in named) else None


class TensorParallel:
    """Applies a plan to one rank's modules, whose parameters are on the ``meta`` device."""

    def __init__(self, plan: TensorPlan, mesh: DeviceMesh):
        self._plan = plan
        self._mesh = mesh
        self._size, self._rank = mesh.size(), mesh.get_local_rank()
        self._dims: dict[torch.Tensor, int | None] = {}
        self._summed: set[tuple[nn.Module, str]] = set()
        """The replicated parameters whose gradients are partial sums."""
        self._added: set[tuple[nn.Module, str]] = set()
        """The biases that are added before the ranks' outputs are summed."""
        self._inputs: list[tuple[torch.Tensor, torch.Tensor]] = []
        """The inputs of column-wise layers in the running block, and what replaces them."""

    def split(self, model: nn.Module) -> Callable[[nn.Parameter], torch.Tensor]:
        """Hook the modules of the plan, and return a function that distributes a parameter."""
        for module in model.modules():
            style = self._plan.styles.get(module, _WHOLE)
            if style != _WHOLE and any(_slots(module)):  # Other stages' modules have no parameters.
                self._hook(module, style)
        return self._distribute

    def _distribute(self, p: nn.Parameter) -> torch.Tensor:
        dim = self._dims.get(p)
        local = p.detach() if dim is None else p.detach().chunk(self._size, dim)[0].contiguous()
        placement = Replicate() if dim is None else Shard(dim)
        return DTensor.from_local(local, self._mesh, [placement], run_check=False)

    @inlined
    def _hook(self, module: Any, style: str) -> None:
        dims: list[tuple[nn.Parameter, int | None]] = []
        forward = module.forward
        if style == _PARTIAL:
            dims = [(p, None) for p in module.parameters()]
        elif style == _LATENT:
            rotary = self._plan._base.config.get_text_config().qk_rope_head_dim
            module.forward = lambda x: self._latent(forward(x), rotary)
        elif style == _VOCABULARY:
            dims, module.forward = [(module.weight, 0)], self._embedding(module)
        elif style == _EXPERTS:
            dims, module.forward = [(p, 0) for p in module.parameters()], self._experts(module)
        else:
            dims, module.forward = _split_dims(module, style) or [], self._linear(module, style)
        self._dims.update(dims)
        summed = {id(p) for p, dim in dims if dim is None}
        for owner, name, p in _slots(module):
            if id(p) in summed:
                self._summed.add((owner, name))
                if name == "bias" and style in (_ROWS, _SPLIT):
                    self._added.add((owner, name))

    # --- activations ----------------------------------------------------------------------

    def _move(self, x: torch.Tensor, source: Placement, target: Placement) -> torch.Tensor:
        moved = DTensor.from_local(x, self._mesh, [source], run_check=False)
        y = moved.redistribute(placements=[target]).to_local()
        # Autograd takes `y` for a view, which models could not modify in place.
        own: torch.Tensor = torch.ops.aten._unsafe_view(y.contiguous(), y.shape)
        return own

    def _gather(self, x: torch.Tensor) -> torch.Tensor:
        return self._move(x, Shard(x.ndim - 1), Replicate())

    def _sum_gradient(self, x: torch.Tensor) -> torch.Tensor:
        """Return ``x``, whose gradient is all-reduced during backward."""
        if not x.requires_grad:
            return x
        replicated = DTensor.from_local(x, self._mesh, [Replicate()], run_check=False)
        return replicated.to_local(grad_placements=[Partial()])

    def _shared_input(self, x: torch.Tensor) -> torch.Tensor:
        """Apply `_sum_gradient` once per tensor, so that query, key and value share it."""
        for given, summed in self._inputs:  # Dynamo can trace `is`, but not `id`.
            if given is x:
                return summed
        self._inputs.append((x, self._sum_gradient(x)))
        return self._inputs[-1][1]

    @inlined
    def _linear(self, module: Any, style: str) -> Callable[..., torch.Tensor]:
        forward, base = module.forward, getattr(module, "base_layer", module)
        if hasattr(base, "nf") and style in (_COLUMNS, _GATHERED):
            base.nf //= self._size  # Conv1D reshapes its output to this width.

        def columns(x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
            y = forward(self._shared_input(x), *args, **kwargs)
            if style != _GATHERED:
                return y
            if isinstance(y, DeferredLogits):
                return y.gathered(self._gather, self._rank, self._size)
            return self._gather(y)

        def rows(x: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
            if style == _SPLIT:
                x = self._move(x, Replicate(), Shard(x.ndim - 1))
            return self._move(forward(x, *args, **kwargs), Partial(), Replicate())

        return columns if style in (_COLUMNS, _GATHERED) else rows

    def _latent(self, y: torch.Tensor, rotary: int) -> torch.Tensor:
        """Sum the gradient of the rotary key of latent attention, which all heads share."""
        return torch.cat([y[..., :-rotary], self._sum_gradient(y[..., -rotary:])], dim=-1)

    @inlined
    def _embedding(self, module: Any) -> Callable[..., torch.Tensor]:
        forward, count = module.forward, module.num_embeddings // self._size
        first, total = self._rank * count, module.num_embeddings
        if module.padding_idx is not None:
            own = module.padding_idx - first
            module.padding_idx = own if 0 <= own < count else None

        def embed(ids: torch.Tensor) -> torch.Tensor:
            # A token outside the vocabulary is not masked, so that the lookup reports it.
            other = ((ids < first) | (ids >= first + count)) & (ids >= 0) & (ids < total)
            y = forward((ids - first).masked_fill(other, 0)).masked_fill(other[..., None], 0)
            return self._move(y, Partial(), Replicate())

        return embed

    @inlined
    def _experts(self, module: Any) -> Callable[..., torch.Tensor]:
        forward, count = module.forward, module.num_experts // self._size
        module.num_experts = count
        module._is_expert_parallel = True

        def route(x: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
            x, weights = self._sum_gradient(x), self._sum_gradient(weights)
            chosen = chosen - self._rank * count
            other = (chosen < 0) | (chosen >= count)
            y = forward(x, chosen.masked_fill(other, count), weights.masked_fill(other, 0))
            if torch.is_grad_enabled() and not y.requires_grad:
                # No token has chosen these experts, but backward must run the same collectives.
                # `square` saves a tensor, so that activation checkpointing recomputes the block,
                # with its all-reduces, at the same point as on the other ranks.
                for unused in (x, weights, *module.parameters()):
                    y = y + unused[:0].square().sum().to(y.dtype)
            return self._move(y, Partial(), Replicate())

        return route

    # --- parameters -----------------------------------------------------------------------

    @inlined
    def localize(self, unit: nn.Module, inner: Sequence[nn.Module] = ()) -> None:
        """Let a module's ``forward`` see local tensors, except in its ``inner`` units."""
        skipped = {module for each in inner for module in each.modules()}
        slots: list[tuple[Any, str]] = [
            (owner, name) for owner, name, _ in _slots(unit) if owner not in skipped
        ]
        forward = unit.forward

        def with_local_tensors(*args: Any, **kwargs: Any) -> Any:
            # FSDP replaces the parameters around each call, so they are looked up every time.
            found = [((owner, name), owner._parameters[name]) for owner, name in slots]
            parameters = [(slot, p) for slot, p in found if isinstance(p, DTensor)]
            try:
                for slot, p in parameters:
                    local = (
                        self._sum_gradient(p.to_local()) if slot in self._summed else p.to_local()
                    )
                    slot[0]._parameters[slot[1]] = (
                        local / self._size if slot in self._added else local
                    )
                return forward(*args, **kwargs)
            finally:
                self._inputs.clear()
                for (owner, name), p in parameters:
                    owner._parameters[name] = p

        unit.forward = functools.wraps(forward)(with_local_tensors)


def _slots(module: nn.Module) -> Iterator[tuple[nn.Module, str, nn.Parameter]]:
    for owner in module.modules():
        yield from ((owner, name, p) for name, p in owner._parameters.items() if p is not None)
