"""Pack examples into fixed-length sequences for a Transformers model, with labels and positions.

The format is that of Transformers' padding-free batches: ``position_ids`` restart at 0 for each
example, from which the model derives an attention mask that keeps the examples apart.

A `Batch` of such sequences has the `INPUTS` in ``images``, of shape (batch, inputs, length).
Its ``labels`` are not shifted, and are `IGNORED` for tokens that are not trained.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from itertools import groupby

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.images import Batch, Images, Indices
from hpc_dl.data.text.chat import Example
from hpc_dl.data.text.tokens import Tokenizer, TokenizerFile

#: The label that torch's cross-entropy ignores.
IGNORED = -100
#: The keyword inputs of the model. Sequences with a single example have only the first.
INPUTS = ("input_ids", "position_ids")
#: The number of consecutive examples that are packed together. More would hardly reduce padding.
GROUP = 1000


def best_fit(lengths: Sequence[int], capacity: int) -> list[list[int]]:
    """Assign examples to sequences by best-fit decreasing, and return the indices in each.

    Ding et al., "Fewer truncations improve language modeling", 2024.

    >>> best_fit([2, 5, 3, 4], 7)
    [[1, 0], [3, 2]]
    """
    sequences: list[list[int]] = []
    free: list[tuple[int, int]] = []  # (room, sequence), sorted
    for index in sorted(range(len(lengths)), key=lambda index: -lengths[index]):
        if (at := bisect_left(free, (lengths[index], 0))) < len(free):
            room, number = free.pop(at)
        else:
            room, number = capacity, len(sequences)
            sequences.append([])
        sequences[number].append(index)
        insort(free, (room - lengths[index], number))
    return sequences


def truncated(example: Example, length: int) -> Example | None:
    """Return the first ``length`` tokens of an example, or None if none of them is trained."""
    if not example.trained[:length].any():
        return None
    return Example(example.tokens[:length], example.trained[:length])


def join(examples: Sequence[Example], length: int, padding: int) -> NDArray[np.int64]:
    """Return the token IDs, positions and labels of one sequence, with the shape (3, length).

    Padding extends the last example, so causal attention needs no mask for it.
    """
    joined = np.array([[padding], [0], [IGNORED]], np.int64).repeat(length, axis=1)
    begin = 0
    for tokens, trained in examples:
        end = begin + len(tokens)
        joined[0, begin:end] = tokens
        joined[1, begin:] = np.arange(length - begin)
        joined[2, begin:end][trained] = tokens[trained]
        begin = end
    return joined


def as_batch(sequences: NDArray[np.int64], isolates: bool) -> Batch:
    """Convert stacked results of `join` to a batch; positions are needed only for packed ones."""
    inputs = sequences[:, : 2 if isolates else 1]
    return Batch(np.ascontiguousarray(inputs), np.ascontiguousarray(sequences[:, 2]))


class IsolatedDocuments:
    """Token windows in which no document attends to an earlier one."""

    def __init__(self, windows: Images, end: int):
        """Wrap windows of documents, each of which is followed by the token ``end``."""
        self.classes = windows.classes
        self._windows = windows
        self._end = end

    def __len__(self) -> int:
        """Return the number of windows."""
        return len(self._windows)

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return sequences with their positions and labels."""
        tokens = np.asarray(self._windows.batch(indices, epoch).images, np.int64)
        is_first = np.ones(tokens.shape, bool)
        is_first[:, 1:] = tokens[:, :-1] == self._end
        places = np.arange(tokens.shape[1])
        positions = places - np.maximum.accumulate(places * is_first, axis=1)
        return Batch(np.stack([tokens, positions], 1), np.where(is_first, IGNORED, tokens))


def first_example(batch: Batch) -> Example:
    """Return the first example in a batch, up to its last trained token."""
    tokens, *positions = batch.images[0]
    trained = batch.labels[0] != IGNORED
    if positions:
        trained &= np.cumsum(positions[0] == 0) == 1
    end = int(np.flatnonzero(trained).max(initial=0)) + 1
    return Example(tokens[:end], trained[:end])


def describe_example(example: Example, tokenizer: Tokenizer) -> str:
    """Return a decoded example with its special tokens, and with the trained ones marked."""
    tokens, text, end = example.tokens.tolist(), "", 0
    parts = ["an example, with the trained tokens between [[ and ]]:\n"]
    for trained, run in groupby(example.trained.tolist()):
        # Each run is decoded after the earlier ones, since decoders strip a leading space.
        end, known = end + len(list(run)), len(text)
        if isinstance(tokenizer, TokenizerFile):
            text = tokenizer.decode(tokens[:end], special=True)
        else:
            text = tokenizer.decode(tokens[:end])
        parts.append(f"[[{text[known:]}]]" if trained else text[known:])
    return "".join(parts)
