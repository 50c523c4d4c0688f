"""Datasets, and a resumable sampler that shards each epoch across the ranks."""

from typing import TYPE_CHECKING, Any

from hpc_dl.data.batches import batches
from hpc_dl.data.characters import Text, python_help, python_topics, windows
from hpc_dl.data.digits import digits
from hpc_dl.data.image_folder import ImageFolder, image_folder
from hpc_dl.data.images import ArrayImages, Batch, Images, Split, SyntheticImages, synthetic_images
from hpc_dl.data.listing import Listing, list_images
from hpc_dl.data.mnist import mnist, read_idx
from hpc_dl.data.packed.dataset import PackedDataset
from hpc_dl.data.packed.images import PackedImages, packed_images
from hpc_dl.data.packed.loaders import PackedLoader, keras_dataset, tf_dataset
from hpc_dl.data.sampling.blocks import Blocks
from hpc_dl.data.sampling.order import Remainder, permutation, shard_indices
from hpc_dl.data.sampling.sampler import ShardedSampler
from hpc_dl.data.text.files import find_texts, read_text
from hpc_dl.data.text.tokens import (
    Bytes,
    Corpus,
    Tokenizer,
    TokenizerFile,
    Windows,
    split_text,
    tokenize,
)

if TYPE_CHECKING:
    from hpc_dl.data.text.loading import load_tokens

__all__ = [
    "ArrayImages",
    "Batch",
    "Blocks",
    "Bytes",
    "Corpus",
    "ImageFolder",
    "Images",
    "Listing",
    "PackedDataset",
    "PackedImages",
    "PackedLoader",
    "Remainder",
    "ShardedSampler",
    "Split",
    "SyntheticImages",
    "Text",
    "Tokenizer",
    "TokenizerFile",
    "Windows",
    "batches",
    "digits",
    "find_texts",
    "image_folder",
    "keras_dataset",
    "list_images",
    "load_tokens",
    "mnist",
    "packed_images",
    "permutation",
    "python_help",
    "python_topics",
    "read_idx",
    "read_text",
    "shard_indices",
    "split_text",
    "synthetic_images",
    "tf_dataset",
    "tokenize",
    "windows",
]


def __getattr__(name: str) -> Any:
    if name == "load_tokens":  # It imports the readers of all table formats.
        from hpc_dl.data.text.loading import load_tokens

        return load_tokens
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
