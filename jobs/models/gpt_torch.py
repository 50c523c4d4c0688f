"""A transformer that predicts the next token of a text, with the weights and names of GPT-2.

Radford et al., "Language models are unsupervised multitask learners", 2019. A file of its weights
is one of GPT-2, which other libraries open, too.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple, Protocol, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

#: Deviation of the initial weights, and the number that keeps the normalisation finite.
DEVIATION, EPSILON = 0.02, 1e-5


class Sizes(NamedTuple):
    """The sizes of a model."""

    vocabulary: int
    """The number of different tokens."""
    context: int
    """How many tokens a prediction depends on."""
    layers: int
    width: int
    """Length of the vector for each token; divisible by ``heads``."""
    heads: int
    """Attention heads in each layer."""
    tied: bool = True
    """Whether one matrix embeds tokens and predicts them; else there are two."""


#: Keys and values of the tokens so far, of one layer.
Past = tuple[Tensor, Tensor]


class Cache(NamedTuple):
    """What the next token needs of those before it."""

    length: int
    """The number of these."""
    layers: list[Past]


class Extendable(Protocol):
    """A model that continues texts: a `GPT`, or one whose layers lie on several ranks."""

    sizes: Sizes

    def extend(self, tokens: Tensor, cache: Cache | None) -> tuple[Tensor, Cache]:
        """See `GPT.extend`."""


class Projection(nn.Module):
    """A dense layer, whose matrix GPT-2 stores as (inputs, outputs)."""

    def __init__(self, inputs: int, outputs: int, deviation: float = DEVIATION):
        """Draw the weights from a normal distribution."""
        super().__init__()
        self.weight = nn.Parameter(torch.empty(inputs, outputs).normal_(0, deviation))
        self.bias = nn.Parameter(torch.zeros(outputs))

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        return functional.linear(x, self.weight.t(), self.bias)


class Attention(nn.Module):
    """Causal attention with several heads."""

    def __init__(self, sizes: Sizes, dropout: float, deviation: float):
        """Build the layer; ``deviation`` is that of its last weights."""
        super().__init__()
        self.heads, self.dropout = sizes.heads, dropout
        self.c_attn = Projection(sizes.width, 3 * sizes.width)
        self.c_proj = Projection(sizes.width, sizes.width, deviation)

    def forward(self, x: Tensor, past: Past | None = None) -> tuple[Tensor, Past]:
        """Map (batch, length, width) to the same shape; ``past``: that of the tokens before."""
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
            is_causal=past is None,  # else there is one new token, which may attend to all
        )
        merged = mixed.transpose(1, 2).reshape(batch, length, width)
        return self.c_proj(merged), (key, value)


class Perceptron(nn.Module):
    """Two dense layers, applied to each token for itself."""

    def __init__(self, width: int, deviation: float):
        """Build the layers; ``deviation`` is that of the last weights."""
        super().__init__()
        self.c_fc = Projection(width, 4 * width)
        self.c_proj = Projection(4 * width, width, deviation)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., width) to the same shape."""
        hidden: Tensor = self.c_proj(functional.gelu(self.c_fc(x), approximate="tanh"))
        return hidden


class Block(nn.Module):
    """Attention and perceptron, each normalised before and added to its input."""

    def __init__(self, sizes: Sizes, dropout: float):
        """Build the block; the more layers there are, the less each adds at first."""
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
        """Do the same for the tokens after ``past``; return also what the next ones need."""
        attended, past = self.attn(self.ln_1(x), past)
        x = x + self.drop(attended)
        return x + self.drop(self.mlp(self.ln_2(x))), past


class GPT(nn.Module):
    """The model: (batch, length) tokens to (batch, length, vocabulary) logits."""

    def __init__(self, sizes: Sizes, dropout: float = 0.0):
        """Build the model with random weights.

        Args:
            sizes: see there.
            dropout: the part of all activations that is dropped in training.
        """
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
        """Return the vectors of tokens, of which there are others ``before``."""
        places = torch.arange(before, before + tokens.shape[1], device=tokens.device)
        vectors: Tensor = self.wte(tokens) + self.wpe(places)
        return vectors

    def extend(self, tokens: Tensor, cache: Cache | None) -> tuple[Tensor, Cache]:
        """Return the logits after the last of some tokens, without repeating earlier work.

        Args:
            tokens: (batch, length), on any device; only one if there are others before it.
            cache: what the call for those has returned; None for the first.
        """
        before, past = cache or (0, [])
        hidden, present = self.embed(tokens.to(self.wte.weight.device), before), []
        for number, block in enumerate(cast(Iterable[Block], self.h)):
            hidden, own = block.extend(hidden, past[number] if past else None)
            present.append(own)
        return self.predict(hidden[:, -1]), Cache(before + tokens.shape[1], present)

    def predict(self, hidden: Tensor) -> Tensor:
        """Return the logits for what the last block has computed."""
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
    """Let a model continue a text.

    Args:
        model: in evaluation mode.
        tokens: the begin of the text, at least one.
        length: how many tokens to add at most.
        end: the token at which to stop; None: none.
        temperature: below 1, likely tokens become more likely; 0: always the likeliest.
        choices: draw from so many of the likeliest tokens.
        seed: of the draws.

    Returns:
        The new tokens.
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
        if cache.length == context:  # full: begin again with its second half
            cache, fresh = None, text[-max(1, context // 2) :]
    return text[len(tokens) :]
