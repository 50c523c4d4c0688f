"""A character-level language modeling dataset that needs no download: Python's built-in help."""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.sampling.order import Purpose, random_bits

#: The fraction of the text, at its end, that is held out.
TEST_PART = 0.1


class Text(NamedTuple):
    """Training and test text, encoded as character indices."""

    train: NDArray[np.int64]
    test: NDArray[np.int64]
    alphabet: str
    """The character for each index."""


def python_topics() -> list[str]:
    """Load Python's help on its statements and types: half a million characters of English."""
    from pydoc_data.topics import topics

    return [topics[name] for name in sorted(topics)]


def python_help() -> Text:
    """Load Python's built-in help as a character-level dataset."""
    text = "\n".join(python_topics())
    alphabet = "".join(sorted(set(text)))
    number = {character: i for i, character in enumerate(alphabet)}
    numbers = np.array([number[character] for character in text], np.int64)
    end = int(len(numbers) * (1 - TEST_PART))
    return Text(numbers[:end], numbers[end:], alphabet)


def windows(
    text: NDArray[np.int64], count: int, length: int, seed: int, step: int, rank: int
) -> NDArray[np.int64]:
    """Return random windows of a text, which differ between steps and ranks.

    Returns:
        An array of shape (count, length + 1): each window and the character that follows it.
    """
    bits = random_bits(Purpose.WINDOWS, seed, step, rank).random_raw(count)
    starts = (bits % np.uint64(len(text) - length)).astype(np.int64)
    pieces: NDArray[np.int64] = text[starts[:, None] + np.arange(length + 1)]
    return pieces
