"""Split a batch of any size into a fixed number of micro-batches, for ``hvd.parallelize``.

A schedule has a fixed number of micro-batches, and the ranks of FSDP must run equally many. So the
micro-batches may differ in size, and if there are too few samples, the rest are fillers: small
inputs that take part in all collectives, and whose loss has the weight zero.
"""

import functools
import logging
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch

from hpc_dl.errors import OptionError
from hpc_dl.torch.pipelining.layout import map_tensors, tensors_in, with_share_of_count

log = logging.getLogger("hpc_dl")
Batch = Mapping[str, Any]
#: Transformers' inputs with one integer per token.
_PER_TOKEN = (
    *("input_ids", "labels", "shift_labels", "attention_mask"),
    *("position_ids", "token_type_ids", "seq_idx"),
)
#: Transformers' inputs that describe the sequences of a whole padding-free batch.
_OFFSETS = ("cu_seq_lens_q", "cu_seq_lens_k")
LONGEST = ("max_length_q", "max_length_k")
_FILLER_TOKENS = 4


class Microbatches(NamedTuple):
    """The inputs of a rank's micro-batches."""

    inputs: list[Any]
    weights: Sequence[float]
    """The factor for each micro-batch's loss. It averages to 1 over all data-parallel ranks."""

    @classmethod
    def equal(cls, inputs: list[Any]) -> "Microbatches":
        """Return micro-batches that all have the same weight."""
        return cls(inputs, [1.0] * len(inputs))

    @classmethod
    def weighted(cls, inputs: list[Any], sizes: Sequence[int], average: float) -> "Microbatches":
        """Return micro-batches that are weighted by their numbers of samples.

        Args:
            average: the number of samples of the average data-parallel rank.
        """
        weights = [size * len(sizes) / average for size in sizes]
        # A loss that is divided by the batch's number of labels has its weight already.
        pairs = zip(inputs, weights, strict=True)
        return cls([with_share_of_count(x, len(sizes) / (w or 1.0)) for x, w in pairs], weights)


def count_samples(batch: Batch) -> int:
    """Return the first dimension of a batch's ``input_ids``, or else of its first tensor.

    Raises:
        OptionError: the batch has no tensors.
    """
    main = [batch.get("input_ids"), batch.get("inputs_embeds"), *tensors_in(batch)]
    sizes = [len(x) for x in main if isinstance(x, torch.Tensor) and x.ndim]
    if not sizes:
        raise OptionError(
            f"the batch has no tensor among its entries {list(batch)}; pass tensors, as a "
            'tokenizer or collator returns them with return_tensors="pt"'
        )
    # A tensor with one row may be broadcast, as position_ids often are.
    is_named = any(isinstance(x, torch.Tensor) for x in main[:2])
    return sizes[0] if is_named else next((size for size in sizes if size != 1), 1)


def warn_of_unclear_count(batch: Batch) -> None:
    """Warn once if a batch's tensors disagree on its number of samples, as those of graphs do."""
    if any(isinstance(batch.get(key), torch.Tensor) for key in ("input_ids", "inputs_embeds")):
        return
    rows = [(key, len(x)) for key in batch for x in tensors_in({key: batch[key]}) if x.ndim]
    samples = count_samples(batch)
    if rows[0][1] != samples or any(size not in (1, samples) for _, size in rows):
        _warn_of_counted_entry(next(key for key, size in rows if size == samples))


@functools.cache
def _warn_of_counted_entry(key: str) -> None:
    log.warning(
        "parallelize: the tensors of the batch differ in their first dimension, and the ranks are "
        "weighted by that of %r, the first with several rows. If the loss is a mean over something "
        "else, such as graphs instead of nodes, put a tensor with one row for each of those first",
        key,
    )


def why_indivisible(batch: Batch) -> str | None:
    """Return the entry that prevents a split along the first dimension, or None."""
    samples = count_samples(batch)
    for key, entry in batch.items():
        for x in tensors_in({key: entry}):
            is_whole = key in _OFFSETS or (key == "position_ids" and x.ndim > 2)
            if is_whole or (x.ndim and len(x) not in (1, samples)):
                return key
    return None


def split(batch: Batch, count: int) -> tuple[list[Batch], list[int]]:
    """Return ``count`` micro-batches, and their numbers of samples; fillers have none."""
    samples = count_samples(batch)
    if samples < 2 or count == 1:
        parts = [batch]
        sizes = [samples]
    elif key := why_indivisible(batch):
        _warn_of_indivisible(key)
        parts = [batch]
        sizes = [samples]
    else:
        sizes = [len(range(i, samples, count)) for i in range(min(count, samples))]
        ends = zip(accumulate(sizes), sizes, strict=True)
        parts = [_rows(batch, slice(end - size, end), samples) for end, size in ends]
    if not samples:
        parts = []
        sizes = []
    missing = count - len(parts)
    return parts + ([filler(batch)] * missing if missing else []), sizes + [0] * missing


def _rows(batch: Batch, rows: slice, samples: int) -> Batch:
    found: Batch = map_tensors(lambda x: x[rows] if x.ndim and len(x) == samples else x, batch)
    return found


@functools.cache
def _warn_of_indivisible(key: str) -> None:
    log.warning(
        "the batch is not split into micro-batches, because %r does not have one row per sample. "
        "The result is exact, but microbatches=1 would be faster and need no more memory",
        key,
    )


def filler(batch: Batch) -> Batch:
    """Return a minimal dummy micro-batch for which a model calls the same layers."""
    tensors = {key: x for key, x in batch.items() if any(y.ndim for y in tensors_in({key: x}))}
    is_text = "input_ids" in tensors and all(
        key in _OFFSETS or (key in _PER_TOKEN and x.ndim == 2) for key, x in tensors.items()
    )
    if is_text:
        found = {**batch, **{key: _FILLER_TOKENS for key in LONGEST if key in batch}}
        for key, x in tensors.items():
            like = {"dtype": x.dtype, "device": x.device}
            if key in _OFFSETS:
                found[key] = torch.arange(2, **like) * _FILLER_TOKENS
            elif key == "position_ids":
                found[key] = torch.arange(_FILLER_TOKENS, **like)[None]
            else:
                found[key] = torch.full((1, _FILLER_TOKENS), int(key == "attention_mask"), **like)
        return found
    samples = count_samples(batch)
    if samples:
        return batch if why_indivisible(batch) else _rows(batch, slice(1), samples)
    zeros: Batch = map_tensors(
        lambda x: x.new_zeros(1, *x.shape[1:]) if x.ndim and not len(x) else x, batch
    )
    return zeros
