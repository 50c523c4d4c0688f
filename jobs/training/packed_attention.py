"""Attention between packed examples, in memory that is linear in the context.

For packed examples, Transformers gives ``scaled_dot_product_attention`` a mask of context x context
numbers, of which each layer keeps a copy for the backward pass. But a token attends to one range of
keys, also under a sliding window. So the mask here holds only these ranges, and each layer expands
them for one chunk of queries at a time, and again during backward. No shape depends on the data,
so nothing waits for the device, and blocks can be compiled.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

#: The name among Transformers' attention implementations.
NAME = "sdpa_in_chunks"
#: The number of queries in a chunk. Sequences up to this length keep the usual mask.
CHUNK = 1024


def use_packed_attention(model: Any) -> bool:
    """Switch a Transformers model from SDPA to this attention; return whether it is possible."""
    base = model.get_base_model() if hasattr(model, "get_base_model") else model  # of peft
    config = base.config.get_text_config()
    # A model that supports FlashAttention hands its mask on without computing with it.
    needs = ("_supports_attention_backend", "_supports_flash_attn")
    if config._attn_implementation != "sdpa" or not all(getattr(base, x, False) for x in needs):
        return False
    from transformers import AttentionInterface, AttentionMaskInterface

    AttentionInterface.register(NAME, _attend)
    AttentionMaskInterface.register(NAME, _key_ranges)
    config._attn_implementation = NAME
    return True


def _key_ranges(**options: Any) -> Any:
    """Return each query's first and last key as (batch, 1, queries, 2), or else the usual mask."""
    from transformers.masking_utils import sdpa_mask

    length = options.get("q_length", 0)
    # Transformers rules out the skip for packed examples. Padding or a cache would leave gaps.
    is_packed = not options.get("allow_is_causal_skip", True) and options["attention_mask"] is None
    is_causal = not options.get("use_vmap") and "allow_is_bidirectional_skip" not in options
    if not (is_packed and is_causal and CHUNK < length == options["kv_length"]):
        return sdpa_mask(**options)
    counts = []
    for start in range(0, length, CHUNK):
        end = min(start + CHUNK, length)
        rows: Any = sdpa_mask(
            **options | {"q_length": end - start, "q_offset": start, "kv_length": end}
        )
        counts.append(rows.sum(-1, dtype=torch.int32))
    count = torch.cat(counts, -1)
    last = torch.arange(length, dtype=torch.int32, device=count.device).expand_as(count)
    return torch.stack([last - count + 1, last], -1)


def _attend(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Any,
    **options: Any,
) -> Any:
    """Compute attention on (batch, heads, tokens, features), with a mask from `_key_ranges`."""
    from transformers.integrations.sdpa_attention import sdpa_attention_forward

    if attention_mask is None or attention_mask.dtype != torch.int32:
        return sdpa_attention_forward(module, query, key, value, attention_mask, **options)

    def attend(queries: Tensor, keys: Tensor, values: Tensor, ranges: Tensor) -> Tensor:
        positions = torch.arange(keys.shape[2], dtype=torch.int32, device=ranges.device)
        mask = (ranges[..., :1] <= positions) & (positions <= ranges[..., 1:])
        output: Tensor = sdpa_attention_forward(module, queries, keys, values, mask, **options)[0]
        return output

    outputs, end = [], 0
    for queries, ranges in zip(query.split(CHUNK, 2), attention_mask.split(CHUNK, 2), strict=True):
        end += queries.shape[2]
        inputs = queries, key[:, :, :end], value[:, :, :end], ranges
        outputs.append(checkpoint(attend, *inputs, use_reentrant=False))
    return torch.cat(outputs, 1), None
