"""Load and save GPT-2 models in the Hugging Face format, including pipeline-parallel ones.

A model directory holds ``config.json``, ``model.safetensors`` and ``tokenizer.json``.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_dl.checkpoint.export.weights import INDEX
from hpc_dl.checkpoint.format.tensors import TensorFile, write_tensors
from hpc_dl.checkpoint.format.tree import tensor_of
from hpc_dl.core.arrays import StoredTensor, host_view
from hpc_dl.core.arrays.tensor_shard import read_box
from hpc_dl.core.files import replace_file
from hpc_dl.core.hub import download
from hpc_dl.data import Bytes, Tokenizer, TokenizerFile
from hpc_dl.data.text.tokens import bytes_as_json
from hpc_dl.errors import CheckpointError, DataError, OptionError
from hpc_dl.jobs.models.gpt_torch import EPSILON, GPT, Sizes
from hpc_dl.world import Mesh, ProcessSet, allgather_object, broadcast_object, rank

Array = NDArray[Any]


class SliceRequest(NamedTuple):
    """A request for a slice of a tensor on another rank."""

    owner: int
    name: str
    offsets: Sequence[int]
    shape: Sequence[int]


#: Sends a request and returns the slice.
type Ask = Callable[[SliceRequest], Array]


class TensorOfRank:
    """A `StoredTensor` that reads slices of the tensor ``name`` from the rank ``owner``."""

    def __init__(self, owner: int, name: str, shape: tuple[int, ...], dtype: Any, ask: Ask):
        self.shape, self.dtype = shape, dtype
        self._owner, self._name, self._ask = owner, name, ask

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> Array:
        """Fetch the slice at ``offsets`` as a new array; by default, the full tensor."""
        begin = (0,) * len(self.shape) if offsets is None else offsets
        return self._ask(SliceRequest(self._owner, self._name, begin, shape or self.shape))


def use_tensors(
    own: Mapping[str, Tensor],
    ranks: ProcessSet,
    use: Callable[[Mapping[str, StoredTensor]], object],
) -> None:
    """Give the first rank of a process set lazy access to the tensors of all its ranks.

    Collective: every rank of ``ranks`` must call it.

    Args:
        own: This rank's tensors, under names that no other rank uses.
        use: Called on the first rank only. The slices that it reads are fetched on demand.
    """
    first = ranks.ranks[0]

    def exchange(request: SliceRequest | None) -> Any:
        wanted = broadcast_object(request, first, process_set=ranks)
        if wanted is None:
            return None
        box = None
        if wanted.owner == rank():
            found = read_box(own[wanted.name].detach(), wanted.offsets, wanted.shape)
            box = np.ascontiguousarray(host_view(found.cpu()))
        return broadcast_object(box, wanted.owner, process_set=ranks)

    kinds = {
        name: (tuple(x.shape), host_view(x.new_empty(0, device="cpu")).dtype)
        for name, x in own.items()
    }
    everywhere = zip(ranks.ranks, allgather_object(kinds, process_set=ranks), strict=True)
    if rank() != first:
        while exchange(None) is not None:
            pass
        return
    try:
        use(
            {
                name: TensorOfRank(owner, name, shape, dtype, exchange)
                for owner, names in everywhere
                for name, (shape, dtype) in names.items()
            }
        )
    finally:
        exchange(None)


CONFIG, WEIGHTS, TOKENIZER = "config.json", "model.safetensors", "tokenizer.json"
#: The ``config.json`` values that `GPT` implements. They are also the defaults for missing keys.
FIXED = {
    "model_type": "gpt2",
    "activation_function": "gelu_new",
    "layer_norm_epsilon": EPSILON,
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
}


class Pretrained(NamedTuple):
    """The directory, architecture and tokenizer of a pretrained model."""

    folder: Path
    sizes: Sizes
    tokenizer: Tokenizer


def open_pretrained(name: str) -> Pretrained:
    """Open a pretrained model, downloading it if necessary.

    Args:
        name: A directory, or a model on the Hugging Face Hub such as ``distilbert/distilgpt2``.

    Raises:
        MissingComponentError: A required package is not installed.
        OptionError: The model does not exist, or is not a GPT-2.
    """
    folder = Path(name) if Path(name).is_dir() else _download(name)
    try:
        config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
        differing = {key: config[key] for key in FIXED if config.get(key, FIXED[key]) != FIXED[key]}
        if differing:
            raise OptionError(
                f"{name} has {', '.join(f'{key}={value!r}' for key, value in differing.items())}; "
                "pass a GPT-2 model, such as distilbert/distilgpt2, "
                "openai-community/gpt2 or the `model` directory of an earlier run"
            )
        sizes = Sizes(
            config["vocab_size"],
            config["n_positions"],
            config["n_layer"],
            config["n_embd"],
            config["n_head"],
            config.get("tie_word_embeddings", True),
        )
        end = config["eos_token_id"]
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise OptionError(f"{folder / CONFIG} does not describe a model ({error!r})") from error
    if config.get("tokens") == Bytes.name:
        return Pretrained(folder, sizes, Bytes())
    return Pretrained(folder, sizes, TokenizerFile(folder / TOKENIZER, sizes.vocabulary, end))


def is_bundled_gpt(folder: Path) -> bool:
    """Return whether `GPT` implements the model in a directory, and can read its files."""
    try:
        config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
        is_gpt2 = all(config.get(key, value) == value for key, value in FIXED.items())
        is_gpt2 = is_gpt2 and config.get("n_inner") in (None, 4 * config["n_embd"])
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return False
    return is_gpt2 and not (folder / INDEX).exists()


def load_model(pretrained: Pretrained) -> GPT:
    """Load a pretrained model in evaluation mode.

    Raises:
        OptionError: Its weights are missing or have the wrong shapes.
    """
    model = GPT(pretrained.sizes).eval()
    load_weights(model, pretrained.folder)
    return model


def load_weights(model: GPT, folder: Path) -> None:
    """Load the weights of a full model or of one pipeline stage.

    Raises:
        OptionError: Weights are missing or have the wrong shapes.
    """
    path = folder / WEIGHTS
    if not path.exists():
        raise OptionError(f"{folder} has no {WEIGHTS}; convert the weights with Transformers")
    wanted = model.state_dict()
    with TensorFile(path) as file, torch.no_grad():
        # Names have this prefix if the file was saved from the model with its head.
        names = {name.removeprefix("transformer."): name for name in file.locations}
        if model.lm_head is not None and "lm_head.weight" not in names:
            names["lm_head.weight"] = names.get("wte.weight", "")
        missing = sorted(wanted.keys() - names.keys())
        if missing:
            raise OptionError(f"{path} lacks {missing[0]}, and {len(missing) - 1} more")
        for name, own in wanted.items():
            found = tensor_of("torch", file.read(names[name]))
            if found.shape != own.shape:
                raise OptionError(f"{path}: {name} has the shape {tuple(found.shape)}")
            own.copy_(found)


def save_pretrained(
    folder: Path, model: GPT, tokenizer: Tokenizer, mesh: Mesh | None = None
) -> None:
    """Save a model so that `open_pretrained` and Transformers can load it.

    Args:
        folder: The output directory, which is created if necessary.
        model: The full model, or this rank's pipeline stage.
        tokenizer: The model's tokenizer.
        mesh: The mesh of a pipeline, all of whose ranks must call this. The first stage writes all
            weights, and fetches those of the other stages one slice at a time.

    Raises:
        DataError: The files cannot be written.
    """

    def write(weights: Mapping[str, Tensor | StoredTensor]) -> None:
        named = {
            name if name == "lm_head.weight" else f"transformer.{name}": x.cpu().numpy()
            if isinstance(x, Tensor)
            else x
            for name, x in weights.items()
        }
        save_description(folder, model.sizes, tokenizer)
        try:
            write_tensors(folder / WEIGHTS, named, {"format": "pt"})
        except CheckpointError as error:
            raise DataError(f"{folder}: the model cannot be written ({error})") from error

    if mesh is None:
        write(model.state_dict())
    else:
        use_tensors(model.state_dict(), mesh.pipeline, write)


def save_description(folder: Path, sizes: Sizes, tokenizer: Tokenizer) -> None:
    """Write the configuration and the tokenizer of a model.

    Raises:
        DataError: The files cannot be written.
    """
    config = {
        "architectures": ["GPT2LMHeadModel"],
        **FIXED,
        "vocab_size": sizes.vocabulary,
        "n_positions": sizes.context,
        "n_embd": sizes.width,
        "n_layer": sizes.layers,
        "n_head": sizes.heads,
        "tie_word_embeddings": sizes.tied,
        "bos_token_id": tokenizer.end,
        "eos_token_id": tokenizer.end,
    }
    if isinstance(tokenizer, TokenizerFile):
        words = tokenizer.to_json()
    else:
        config["tokens"], words = Bytes.name, bytes_as_json()
    try:
        folder.mkdir(exist_ok=True)
        for name, text in ((CONFIG, json.dumps(config, indent=2)), (TOKENIZER, words)):
            replace_file(folder / name, [text.encode()])
    except OSError as error:
        raise DataError(f"{folder}: the model cannot be written ({error})") from error


def _download(name: str) -> Path:
    """Download a model from the Hub unless it is cached, and return its directory."""
    subject, remedy = (
        f"{name} is not a directory",
        f"run `hf download {name}` on a login node first",
    )
    paths = [download(name, file, subject, remedy) for file in (TOKENIZER, WEIGHTS, CONFIG)]
    return paths[-1].parent
