"""Extract PEFT adapters such as LoRA from a checkpoint, or merge them one layer at a time."""

import copy
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache, partial
from typing import Any

import torch
from torch import nn

from hpc_dl.checkpoint.export.weights import ComputedTensor, Weights
from hpc_dl.checkpoint.format.tensors import Array
from hpc_dl.checkpoint.format.tree import tensor_of
from hpc_dl.core.arrays import host_view
from hpc_dl.core.lazy import require
from hpc_dl.errors import CheckpointError, OptionError, UnsupportedError
from hpc_dl.training.compiled_names import uncompiled_name

#: What a ``PeftModel`` puts before the names of its base model.
PREFIX = "base_model.model."


class Adapted:
    """The saved weights of a model with one adapter, beside its structure on the meta device."""

    def __init__(
        self,
        model: nn.Module,
        adapters: Mapping[str, Any],
        weights: Weights,
        base: Weights | None = None,
    ):
        """Apply the adapter to a copy of ``model``.

        Args:
            model: The base model, on the meta device.
            adapters: The PEFT configurations, by the adapter's name.
            weights: The saved weights of the base model and the adapter.
            base: If ``weights`` lacks the frozen weights, these, by their names in ``model``. It
                may be empty if nothing is merged.

        Raises:
            CheckpointError: The weights belong to another model.
            UnsupportedError: There are several adapters, or the adapter is a learned prompt.
        """
        peft = require("peft", "a model with a PEFT adapter", "peft")
        (self._name, settings), *others = adapters.items()
        self.config: Any = peft.get_peft_config(dict(settings))
        if others or self.config.is_prompt_learning:
            raise UnsupportedError(
                "only one adapter that changes layers, such as LoRA, can be exported, but the "
                f"model has {', '.join(adapters)} ({settings['peft_type']}); pass --format "
                "safetensors"
            )
        config = copy.deepcopy(self.config)
        config.init_lora_weights = False  # Initializations such as PiSSA need the values.
        config.base_model_name_or_path = None
        model = copy.deepcopy(model)
        origins = {p: name for name, p in model.named_parameters()}
        with torch.device("meta"), torch.no_grad():  # Tensors with a graph cannot be copied.
            self._model: Any = peft.get_peft_model(model, config, self._name)
        self._weights = {_prefixed(name): x for name, x in weights.items()}
        self._placeholders = self._model.state_dict(keep_vars=True)
        saved = {id(x): name for name, x in self._placeholders.items() if name in self._weights}
        for name, x in self._placeholders.items():
            if id(x) in saved:
                self._weights.setdefault(name, self._weights[saved[id(x)]])  # a tied weight
            elif base is None or x not in origins:
                raise CheckpointError(f"the checkpoint lacks {name}; check --part and --config")
            elif origins[x] in base:
                self._weights[name] = base[origins[x]]
        self._has_base = base is None

    def adapter_weights(self, unfrozen: Collection[str] = ()) -> Weights:
        """Return the adapter's weights under the names that ``PeftModel.from_pretrained`` reads.

        Raises:
            OptionError: The adapter lacks one of the ``unfrozen`` parameters, which were trained.
        """
        from peft import get_peft_model_state_dict

        names = {id(x): name for name, x in self._placeholders.items()}
        # "auto" adds resized embeddings, which those of a frozen base are not.
        chosen = get_peft_model_state_dict(
            self._model,
            dict(self._placeholders),
            self._name,
            save_embedding_layers="auto" if self._has_base else False,
        )
        included = set(map(id, chosen.values()))
        for name in map(uncompiled_name, unfrozen):
            if id(self._placeholders[_prefixed(name)]) not in included:
                raise OptionError(
                    f"{name!r} was trained, but is not part of the adapter; merge the adapter, or "
                    "train with that module in modules_to_save"
                )
        return {name: self._weights[names[id(x)]] for name, x in chosen.items()}

    def merged_weights(self) -> Weights:
        """Return the weights of the base model with the adapter merged into them.

        Raises:
            UnsupportedError: This kind of adapter cannot be merged a layer at a time.
        """
        # The others are tensors that the adapter's layers share, such as VeRA's projections.
        merged = {name: x for name, x in self._weights.items() if name.startswith(PREFIX)}
        merge, outer = lru_cache(1)(self._merge), None
        for path, layer in self._model.named_modules():
            is_inner = outer is not None and path.startswith(f"{outer}.")
            if is_inner or (base := _innermost(layer)) is layer:
                continue
            if outer is None:
                merge(path)  # Fail before any file is written.
            outer = path
            names = [f"{path}.{name}" for name in layer.state_dict()]
            dtype = merged[names[0]].dtype
            for name in names:
                del merged[name]
            for name, x in base.state_dict().items():
                source = partial(_entry, merge, path, name)
                merged[f"{path}.{name}"] = ComputedTensor(tuple(x.shape), dtype, source)
        return {name.removeprefix(PREFIX): x for name, x in merged.items()}

    def _merge(self, path: str) -> dict[str, Array]:
        layer = copy.deepcopy(self._model.get_submodule(path))
        saved = {
            name: tensor_of("torch", self._weights[f"{path}.{name}"].read())
            for name in layer.state_dict()
        }
        layer.load_state_dict(saved, assign=True)
        if _lacks_values(layer):
            raise UnsupportedError(
                f"{self.config.peft_type.value} adapters have tensors that no checkpoint holds, so "
                "they cannot be merged here; write only the adapter (--adapter), and merge it with "
                "peft's merge_and_unload()"
            )
        try:
            if hasattr(layer, "unload_and_optionally_merge_module"):
                layer = layer.unload_and_optionally_merge_module(True, False, None)
            else:
                layer.merge()
                layer = layer.get_base_layer()
        except NotImplementedError as error:
            raise UnsupportedError(
                f"peft cannot merge this adapter ({error}); write only the adapter (--adapter)"
            ) from error
        return {name: host_view(x) for name, x in layer.state_dict().items()}


def _prefixed(name: str) -> str:
    """Return a weight's name in a ``PeftModel``. Transformers' ``add_adapter`` adds no prefix."""
    return name if name.startswith("base_model.") else PREFIX + name


def _innermost(layer: nn.Module) -> nn.Module:
    """Return the layer of the base model inside peft's wrappers."""
    for name in ("base_layer", "original_module", "token_adapter"):
        if (inner := layer._modules.get(name)) is not None:
            return _innermost(inner)
    return layer


def _lacks_values(layer: nn.Module) -> bool:
    """Return whether an adapter has a tensor on the meta device, which merging may ignore."""
    # Only unmerging needs the original values of trainable tokens.
    own = {m for name, m in layer.named_modules() if not name.endswith("_tokens_original")}
    own -= set(_innermost(layer).modules())
    values = [value for module in own for value in vars(module).values()]
    values += [x for value in values if isinstance(value, dict) for x in value.values()]
    return any(isinstance(x, torch.Tensor) and x.is_meta for x in values)


def _entry(merge: Callable[[str], Mapping[str, Array]], path: str, name: str) -> Array:
    return merge(path)[name]
