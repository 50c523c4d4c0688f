"""A GPT language model with the architecture and parameter names of GPT-2.

Radford et al., "Language models are unsupervised multitask learners", 2019. Its weight files are
valid GPT-2 checkpoints, which other libraries can load.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple, Protocol, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

#: The standard deviation of the initial weights, and the epsilon of layer normalization.
DEVIATION, EPSILON = 0.02, 1e-5


class Sizes(NamedTuple):
    """The hyperparameters that define a GPT's architecture."""

    vocabulary: int
    """The vocabulary size."""
    context: int
    """The maximum sequence length."""
    layers: int
    width: int
    """The embedding dimension, which must be divisible by ``heads``."""
    heads: int
    """The number of attention heads per layer."""
    tied: bool = True
    """Whether the input and output embeddings share their weights."""


#: One layer's cached keys and values.
Past = tuple[Tensor, Tensor]


class Cache(NamedTuple):
    """The key-value cache for incremental decoding."""

    length: int
    """The number of cached tokens."""
    layers: list[Past]


class Extendable(Protocol):
    """A model that supports incremental decoding: a `GPT`, or a pipeline-parallel one."""

    sizes: Sizes

    def extend(self, tokens: Tensor, cache: Cache | None) -> tuple[Tensor, Cache]:
        """Decode further tokens; see `GPT.extend`."""


class Projection(nn.Module):
    """A linear layer whose weight is stored as (inputs, outputs), as in GPT-2."""

    def __init__(self, inputs: int, outputs: int, deviation: float = DEVIATION):
        super().__init__()
        self.weight = nn.Parameter(torch.empty(inputs, outputs).normal_(0, deviation))
        self.bias = nn.Parameter(torch.zeros(outputs))

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        return functional.linear(x, self.weight.t(), self.bias)


class Attention(nn.Module):
    """Causal multi-head self-attention; ``deviation`` initializes the output projection."""

    def __init__(self, sizes: Sizes, dropout: float, deviation: float):
        super().__init__()
        self.heads, self.dropout = sizes.heads, dropout
        self.c_attn = Projection(sizes.width, 3 * sizes.width)
        self.c_proj = Projection(sizes.width, sizes.width, deviation)

    def forward(self, x: Tensor, past: Past | None = None) -> tuple[Tensor, Past]:
        """Attend over (batch, length, width) inputs and the cached keys and values ``past``."""
        batch, length, width = x.shape
        parts = self.c_attn(x).view(batch, length, 3, self.heads, width // self.heads)
        query, key, value = parts.permute(2, 0, 3, 1, 4)
        if past is not None:
            key, value = (torch.cat(pair, 2) for pair in zip(past, (key, value), strict=True))
        mixed = functional.scaled_dot_product_attention(
            query,
            key,
            value,
            dropout_p=self.dropout if self.training else 0.0,
            is_causal=past is None,  # With a cache, the single new token attends to everything.
        )
        merged = mixed.transpose(1, 2).reshape(batch, length, width)
        return self.c_proj(merged), (key, value)


class Perceptron(nn.Module):
    """The position-wise feed-forward network; ``deviation`` initializes its output layer."""

    def __init__(self, width: int, deviation: float):
        super().__init__()
        self.c_fc = Projection(width, 4 * width)
        self.c_proj = Projection(4 * width, width, deviation)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., width) to the same shape."""
        hidden: Tensor = self.c_proj(functional.gelu(self.c_fc(x), approximate="tanh"))
        return hidden


class Block(nn.Module):
    """A pre-norm transformer block. Its residual branches start smaller in deeper models."""

    def __init__(self, sizes: Sizes, dropout: float):
        super().__init__()
        deviation = DEVIATION / math.sqrt(2 * sizes.layers)
        self.ln_1 = nn.LayerNorm(sizes.width, EPSILON)
        self.attn = Attention(sizes, dropout, deviation)
        self.ln_2 = nn.LayerNorm(sizes.width, EPSILON)
        self.mlp = Perceptron(sizes.width, deviation)
        self.drop = nn.Dropout(dropout)

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, length, width) to the same shape."""
        return self.extend(x, None)[0]

    def extend(self, x: Tensor, past: Past | None) -> tuple[Tensor, Past]:
        """Run the block on the tokens after ``past``, and also return the updated cache."""
        attended, past = self.attn(self.ln_1(x), past)
        x = x + self.drop(attended)
        return x + self.drop(self.mlp(self.ln_2(x))), past


class GPT(nn.Module):
    """A GPT-2 model that maps (batch, length) tokens to (batch, length, vocabulary) logits."""

    def __init__(self, sizes: Sizes, dropout: float = 0.0):
        """Build the model with random weights and the given dropout probability."""
        super().__init__()
        self.sizes = sizes
        self.wte = nn.Embedding(sizes.vocabulary, sizes.width)
        self.wpe = nn.Embedding(sizes.context, sizes.width)
        self.drop = nn.Dropout(dropout)
        self.h = nn.ModuleList(Block(sizes, dropout) for _ in range(sizes.layers))
        self.ln_f = nn.LayerNorm(sizes.width, EPSILON)
        self.lm_head = None if sizes.tied else nn.Linear(sizes.width, sizes.vocabulary, bias=False)
        for table in (self.wte, self.wpe, self.lm_head):
            if table is not None:
                nn.init.normal_(table.weight, 0, DEVIATION)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return logits of the next token at each position; ``length`` is at most the context."""
        hidden = self.drop(self.embed(tokens))
        for block in self.h:
            hidden = block(hidden)
        return self.predict(hidden)

    def embed(self, tokens: Tensor, before: int = 0) -> Tensor:
        """Return the embeddings of tokens that start at position ``before``."""
        places = torch.arange(before, before + tokens.shape[1], device=tokens.device)
        vectors: Tensor = self.wte(tokens) + self.wpe(places)
        return vectors

    def extend(self, tokens: Tensor, cache: Cache | None) -> tuple[Tensor, Cache]:
        """Return the next-token logits and the updated key-value cache.

        Args:
            tokens: Shape (batch, length), on any device. With a cache, length must be 1.
            cache: The cache from the previous call, or None for the first.
        """
        before, past = cache or (0, [])
        hidden, present = self.embed(tokens.to(self.wte.weight.device), before), []
        for number, block in enumerate(cast(Iterable[Block], self.h)):
            hidden, own = block.extend(hidden, past[number] if past else None)
            present.append(own)
        return self.predict(hidden[:, -1]), Cache(before + tokens.shape[1], present)

    def predict(self, hidden: Tensor) -> Tensor:
        """Compute logits from the output of the last block."""
        head = self.wte.weight if self.lm_head is None else self.lm_head.weight
        return functional.linear(self.ln_f(hidden), head)


@torch.no_grad()
def continue_text(
    model: Extendable,
    tokens: list[int],
    length: int,
    end: int | None = None,
    temperature: float = 0.8,
    choices: int = 40,
    seed: int = 0,
) -> list[int]:
    """Generate tokens by top-k sampling.

    Args:
        model: A model in evaluation mode.
        tokens: The prompt, with at least one token.
        length: The maximum number of tokens to generate.
        end: The token at which to stop, if any.
        temperature: The softmax temperature; 0 decodes greedily.
        choices: The k of top-k sampling.
        seed: The random seed.

    Returns:
        The generated tokens.
    """
    generator = torch.Generator().manual_seed(seed)
    text, context, cache = list(tokens), model.sizes.context, None
    fresh = text[-context:]
    while len(text) < len(tokens) + length:
        logits, cache = model.extend(torch.tensor([fresh]), cache)
        likeliest, numbers = logits[0].float().cpu().topk(min(choices, model.sizes.vocabulary))
        drawn = 0
        if temperature > 0:
            odds = torch.softmax(likeliest / temperature, 0)
            drawn = int(torch.multinomial(odds, 1, generator=generator))
        text.append(int(numbers[drawn]))
        if text[-1] == end:
            break
        fresh = text[-1:]
        if cache.length == context:  # The context is full, so restart from its second half.
            cache, fresh = None, text[-max(1, context // 2) :]
    return text[len(tokens) :]
