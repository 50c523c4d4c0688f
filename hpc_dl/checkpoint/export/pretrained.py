"""Write saved weights as a directory that Transformers' ``from_pretrained`` opens.

The model is built on the meta device, which tells the names, the tied weights and the conversions
to the stored form. Weights are then streamed; only converted ones are read a layer at a time.
"""

import json
import logging
import re
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hpc_dl.checkpoint.export.lora import Adapted
from hpc_dl.checkpoint.export.source import SourceWeights
from hpc_dl.checkpoint.export.tokenizer import copy_code, copy_tokenizer, source_folder
from hpc_dl.checkpoint.export.weights import (
    FLOAT_TYPES,
    TORCH_FORMAT,
    ComputedTensor,
    Weights,
    byte_count,
    cast_weights,
    split_into_files,
    weight_files,
    write_index,
)
from hpc_dl.checkpoint.format.files import disk_error, make_folder, write_durably
from hpc_dl.checkpoint.format.tensors import Array, type_name, type_of, write_tensors
from hpc_dl.checkpoint.format.tree import tensor_of
from hpc_dl.checkpoint.state.model_metadata import ModelDescription
from hpc_dl.core.arrays import StoredTensor, host_view
from hpc_dl.core.hub import CONFIG, GENERATION_CONFIG, import_transformers
from hpc_dl.errors import CheckpointError, OptionError, UnsupportedError

log = logging.getLogger("hpc_dl.checkpoint")

#: The default size limit of a weight file.
MAX_SHARD_BYTES = 5e9
ADAPTER_WEIGHTS = "adapter_model.safetensors"
ADAPTER_CONFIG = "adapter_config.json"
#: Matches the name of a weight up to the number of its layer.
_LAYER = re.compile(r".*?\.\d+\.")


class PretrainedExport:
    """A model's weights in the form in which Transformers stores them. No weight is kept in memory.

    Attributes:
        files: The weights of each file to write.
    """

    def __init__(
        self,
        weights: Weights,
        description: ModelDescription,
        dtype: str | None = None,
        max_shard_bytes: float = MAX_SHARD_BYTES,
        adapter_only: bool = False,
        model_class: type | None = None,
    ):
        """Check the weights against the model, and plan the files.

        Args:
            weights: The saved weights, by their names in the model.
            description: The model's configuration.
            dtype: The type of the floating-point weights; by default, the saved one.
            max_shard_bytes: The size limit of a file.
            adapter_only: Write the PEFT adapter instead of the model into which it is merged.
            model_class: The class of a model with custom code.

        Raises:
            CheckpointError: The weights belong to another model.
            OptionError: The configuration is invalid, or there is no adapter to write.
            UnsupportedError: Transformers lacks the model.
        """
        self._description, model = description, _meta_model(description, model_class)
        self._config = model.config
        self._adapter_only = adapter_only
        if adapter_only and not description.adapters:
            raise OptionError(
                "--adapter: the checkpoint records no PEFT adapter; remove the option"
            )
        base: Weights | None = None
        if description.base is not None:
            base = {} if adapter_only else _base_weights(model, description)
        if description.adapters:
            adapted = Adapted(model, description.adapters, weights, base)
            if adapter_only:
                self._config = adapted.config
                self._config.inference_mode = True
                self._config.base_model_name_or_path = description.source
                own = adapted.adapter_weights(description.unfrozen)
                self.files = {ADAPTER_WEIGHTS: cast_weights(own, dtype)}
                return
            weights = adapted.merged_weights()
        elif base is not None:
            weights = {**base, **weights}
        weights = _stored_form(model, _cast(model, _without_tied(model, weights), dtype))
        self.files = split_into_files(weights, max_shard_bytes)
        largest = dtype or type_name(max(weights.values(), key=byte_count).dtype)
        if largest in FLOAT_TYPES:  # `from_pretrained` loads the weights in this type.
            setattr(
                self._config, "dtype" if hasattr(self._config, "dtype") else "torch_dtype", largest
            )

    def write_description(self, folder: Path, tokenizer: Path | None = None) -> None:
        """Write everything but the weights, and remove those of an earlier export.

        Args:
            folder: The output directory, which is created if necessary.
            tokenizer: A directory from which the tokenizer's files are copied.

        Raises:
            CheckpointError: The files cannot be written.
        """
        make_folder(folder)
        with _writing(folder):
            # `from_pretrained` would apply an earlier adapter to the new weights.
            earlier = [*weight_files(folder), folder / ADAPTER_WEIGHTS, folder / ADAPTER_CONFIG]
            for path in [] if self._adapter_only else earlier:
                path.unlink(missing_ok=True)
            self._config.save_pretrained(str(folder))
            if self._description.generation_config and not self._adapter_only:
                text = self._description.generation_config
                write_durably(folder / GENERATION_CONFIG, [text.encode()])
        if getattr(self._config, "auto_map", None):
            if (source := source_folder(self._description)) is not None:
                copy_code(source, folder)
            else:
                log.warning(
                    "%s refers to custom code, which was not found; copy the .py files of %s to it",
                    folder / CONFIG,
                    self._description.source or "the original model",
                )
        if tokenizer is not None:
            copy_tokenizer(tokenizer, folder)
        if len(self.files) > 1:
            write_index(folder, self.files)

    def write_weights(self, folder: Path, rank: int = 0, size: int = 1) -> None:
        """Write the weight files, or one process's share of them.

        Raises:
            CheckpointError: The checkpoint cannot be read, or the files cannot be written.
        """
        for name in list(self.files)[rank::size]:
            write_tensors(folder / name, self.files[name], TORCH_FORMAT)


def custom_class(description: ModelDescription) -> type:
    """Import the class of a model with custom code, from the model with which training started.

    Raises:
        OptionError: The model has no such code, or it cannot be found.
    """
    import_transformers("exporting a model directory")
    from transformers.dynamic_module_utils import get_class_from_dynamic_module

    entries = json.loads(description.config)
    classes = {str(x).rpartition(".")[2]: x for x in entries.get("auto_map", {}).values()}
    # For a class that derives from one of Transformers, the description names that one.
    names = description.architecture, *(entries.get("architectures") or ())
    found = [classes[name] for name in names if name in classes]
    if not found:
        raise OptionError("--trust-remote-code: the model has no custom code; remove the option")
    try:
        kind: type = get_class_from_dynamic_module(found[0], description.source)
    except Exception as error:  # The code may raise anything.
        raise OptionError(
            f"{found[0]} cannot be imported from {description.source} ({error}); pass --config "
            "with the name or directory of the model from which training started"
        ) from error
    return kind


def _base_weights(model: Any, description: ModelDescription) -> Weights:
    """Return the frozen weights that a checkpoint has left out."""
    assert description.base is not None
    folder = Path(description.base["folder"])
    remedy = "pass --base with the name or directory of the model from which training started"
    try:
        source = SourceWeights.open(folder)
    except OptionError as error:
        raise OptionError(
            f"the checkpoint holds only the trained weights, and {folder} no longer has the "
            f"others; {remedy}"
        ) from error
    if source.fingerprint() != description.base["fingerprint"]:
        raise OptionError(f"the checkpoint was trained on other weights than {folder}; {remedy}")
    source.match(model)
    return source.tensors(model)


@contextmanager
def _writing(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise disk_error("write", folder, error) from error


def _meta_model(description: ModelDescription, build: Any) -> Any:
    """Build the described model without weights. No custom code is run but the given class."""
    transformers = import_transformers("exporting a model directory")
    remedy = "upgrade it, or pass --format safetensors"
    if '"auto_map"' in description.config:
        remedy = "pass --trust-remote-code to run the model's own code"
    with tempfile.TemporaryDirectory() as folder:  # Transformers decodes values only in files.
        Path(folder, CONFIG).write_text(description.config, encoding="utf-8")
        try:
            if build is None:
                config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
            else:
                config = build.config_class.from_pretrained(folder)
        except Exception as error:  # Its validation errors have no common base class.
            raise OptionError(
                f"Transformers {transformers.__version__} cannot read the model's configuration "
                f"({str(error).splitlines()[0]}); {remedy}"
            ) from error
    config.name_or_path = description.source or ""
    name = description.architecture or (config.architectures or [None])[0]
    if build is None and name is None:
        build = transformers.AutoModelForCausalLM.from_config
    elif build is None:
        build = getattr(transformers, name, None)
        if build is None:
            raise UnsupportedError(
                f"Transformers {transformers.__version__} has no model {name}; {remedy}"
            )
    with torch.device("meta"):
        model = build(config)
    model.config.architectures = [type(model).__name__]
    return model


def _without_tied(model: Any, weights: Weights) -> Weights:
    """Check the weights against the model, and keep one copy of each tied weight."""
    expected = model.state_dict(keep_vars=True)
    prefix = f"{model.base_model_prefix}."  # The bundled GPT's names lack it.
    weights = {prefix + k if prefix + k in expected else k: x for k, x in weights.items()}
    remedy = f"which does not fit {type(model).__name__}; check --part and --config"
    for name, tensor in weights.items():
        if name not in expected or tuple(tensor.shape) != expected[name].shape:
            raise CheckpointError(f"the checkpoint has {name} of shape {tensor.shape}, {remedy}")
    aliases = defaultdict(list)
    for name, placeholder in expected.items():
        aliases[id(placeholder)].append(name)
    copies = getattr(model, "all_tied_weights_keys", None) or ()
    kept: dict[str, StoredTensor] = {}
    for names in aliases.values():
        saved = [weights[name] for name in names if name in weights]
        if not saved:
            raise CheckpointError(f"the checkpoint lacks {names[0]}, {remedy}")
        if all(_are_equal(saved[0], other) for other in saved[1:]):
            kept[min(names, key=lambda name: name in copies)] = saved[0]
        else:  # They were trained apart, or an adapter was merged into one of them.
            model.config.tie_word_embeddings = False
            kept |= {name: weights.get(name, saved[0]) for name in names}
    return kept


def _are_equal(first: StoredTensor, second: StoredTensor) -> bool:
    return first is second or bool(np.array_equal(first.read(), second.read()))


def _cast(model: Any, weights: Weights, dtype: str | None) -> Weights:
    """Cast the weights, except those that ``from_pretrained`` keeps in float32, such as routers."""
    patterns: list[str] = []
    if dtype in ("bfloat16", "float16"):
        patterns += getattr(model, "_keep_in_fp32_modules_strict", None) or ()
    if dtype == "float16":
        patterns += getattr(model, "_keep_in_fp32_modules", None) or ()
    kept = {
        name: x
        for name, x in weights.items()
        if any(re.search(pattern.replace("*", ".*"), name) for pattern in patterns)
    }
    return {**cast_weights(weights, dtype), **kept}


def _stored_form(model: Any, weights: Weights) -> Weights:
    """Undo the conversions that Transformers 5 applies on loading, such as stacking experts."""
    try:
        from transformers.core_model_loading import revert_weight_conversion
    except ImportError:
        return weights
    layers = defaultdict(list)
    for name in weights:
        layers[match[0] if (match := _LAYER.match(name)) else ""].append(name)

    @lru_cache(1)
    def convert(names: tuple[str, ...]) -> dict[str, Array]:
        tensors = {name: tensor_of("torch", weights[name].read()) for name in names}
        return {k: host_view(x) for k, x in revert_weight_conversion(model, tensors).items()}

    stored: dict[str, StoredTensor] = {}
    for names in layers.values():
        placeholders = {name: _placeholder(weights[name]) for name in names}
        origins = {id(x): name for name, x in placeholders.items()}
        results = revert_weight_conversion(model, dict(placeholders))
        renamed = {origins[id(x)] for x in results.values() if id(x) in origins}
        inputs = tuple(name for name in names if name not in renamed)
        for name, x in results.items():
            if id(x) in origins:
                stored[name] = weights[origins[id(x)]]
            else:
                source = partial(_entry, convert, inputs, name)
                dtype = type_of(str(x.dtype).removeprefix("torch."))
                stored[name] = ComputedTensor(tuple(x.shape), dtype, source)
    return stored


def _placeholder(x: StoredTensor) -> torch.Tensor:
    return torch.empty(x.shape, dtype=getattr(torch, type_name(x.dtype)), device="meta")


def _entry(convert: Callable[..., Mapping[str, Array]], inputs: object, name: str) -> Array:
    return convert(inputs)[name]
