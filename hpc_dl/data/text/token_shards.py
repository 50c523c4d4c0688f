"""Training windows from the tokens that ``hpc-dl data pack --tokenizer`` wrote."""

from pathlib import Path
from typing import Any

import numpy as np

from hpc_dl.data.images import Batch, Indices
from hpc_dl.data.packed.dataset import PackedDataset
from hpc_dl.data.packed.manifest import DatasetManifest, read_manifest
from hpc_dl.data.packing.conversations import COLUMNS
from hpc_dl.data.packing.readers.text import TOKENIZER_FILE, TOKENS, find_tokenizer
from hpc_dl.data.text.sequences import as_batch
from hpc_dl.data.text.tokens import MOST_TESTED, TEST_PART, Bytes, Corpus, Tokenizer, TokenizerFile
from hpc_dl.errors import DataError, HpcDlError, OptionError


class PackedWindows:
    """Token windows with next-token targets, read from packed samples by index.

    Adjacent samples are unrelated after shuffling, so no window crosses a sample boundary. The
    windows of a sample are spread evenly over it, and overlap if they do not divide it.
    """

    def __init__(self, data: PackedDataset, samples: range, length: int, most: int | None = None):
        """Cut ``samples`` into windows of ``length`` tokens, and keep at most ``most`` of them."""
        details = data.manifest.details
        self.classes, self.length = int(details["tokenizer"]["size"]), length
        self._data = data
        self._first = samples.start
        targets = details["length"] - 1
        self._starts = np.linspace(0, targets - length, -(-targets // length)).astype(np.int64)
        self._all = len(samples) * len(self._starts)
        self._count = self._all if most is None else min(self._all, most)

    def __len__(self) -> int:
        """Return the number of windows."""
        return self._count

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return windows and their next-token targets, both of shape (batch, length)."""
        found = np.empty((0, self.length + 1), np.int64)
        if len(indices):
            numbers = indices if self._count == self._all else indices * self._all // self._count
            samples, windows = np.divmod(numbers, len(self._starts))
            tokens = self._data.batch(self._first + samples)[TOKENS.name]
            positions = self._starts[windows][:, None] + np.arange(self.length + 1)
            found = np.take_along_axis(tokens, positions, axis=1)
        return Batch(found[:, :-1], found[:, 1:])


class PackedSequences:
    """Packed conversations, in the format of `hpc_dl.data.text.sequences`."""

    def __init__(self, data: PackedDataset, samples: range, length: int, most: int | None = None):
        """Keep at most ``most`` of ``samples``, which have ``length`` tokens."""
        details = data.manifest.details
        self.classes, self.length = int(details["tokenizer"]["size"]), length
        self._data, self._isolates = data, bool(details["conversations"]["packing"])
        self._samples = samples[:: -(-len(samples) // most)] if most and samples else samples

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self._samples)

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return sequences with their positions and labels."""
        found = np.empty((0, len(COLUMNS), self.length), np.int64)
        if len(indices):
            columns = self._data.batch(self._samples.start + indices * self._samples.step)
            found = np.stack([columns[column.name] for column in COLUMNS], 1)
        return as_batch(found, self._isolates)


def packed_conversations(folder: Path) -> dict[str, Any] | None:
    """Return the ``chat_template`` and ``packing`` of a dataset, or None if it has documents."""
    found: dict[str, Any] | None = _token_manifest(folder).details.get("conversations")
    return found


def _token_manifest(folder: Path) -> DatasetManifest:
    manifest = read_manifest(folder)
    names = [column.name for column in manifest.columns]
    has_tokens = TOKENS.name in names or "conversations" in manifest.details
    if not has_tokens or not {"tokenizer", "length"} <= manifest.details.keys():
        raise DataError(
            f"{folder} is a packed dataset with the columns {', '.join(names)}, not one of token "
            "sequences; pack the text with --tokenizer, and with --column NAME if it is in a table"
        )
    return manifest


def packed_tokenizer(folder: Path, required: Tokenizer | None = None) -> Tokenizer:
    """Return the tokenizer of a packed dataset.

    Args:
        folder: The dataset.
        required: The tokenizer of a pretrained model, which is returned if it is equivalent.

    Raises:
        DataError: The dataset has no tokens, or its tokenizer cannot be found.
        OptionError: It was packed with a tokenizer other than ``required``.
    """
    facts = _token_manifest(folder).details["tokenizer"]
    if required is not None and required.name == facts["checksum"]:
        return required
    own: Tokenizer = Bytes()
    if facts["checksum"] != Bytes.name:
        own = TokenizerFile(_tokenizer_path(folder, facts["name"]), facts["size"], facts["end"])
    if own.name != facts["checksum"]:
        raise DataError(
            f"the tokenizer {facts['name']} has changed since {folder} was packed; pack it again"
        )
    if required is None:
        return own
    # Saving a model rewrites the file of its tokenizer, which changes the checksum.
    vocabularies = [
        each.vocabulary() for each in (own, required) if isinstance(each, TokenizerFile)
    ]
    if len(vocabularies) == 2 and vocabularies[0] == vocabularies[1]:
        return required
    raise OptionError(
        f"{folder} was packed with the tokenizer {facts['name']}, but the pretrained model uses "
        "another one; pack the text again, and pass the model to --tokenizer"
    )


def _tokenizer_path(folder: Path, name: str) -> Path:
    if (folder / TOKENIZER_FILE).exists():
        return folder / TOKENIZER_FILE
    try:  # earlier versions recorded only the name
        return find_tokenizer(name, None).path or Path(name)
    except HpcDlError as error:
        raise DataError(
            f"{folder} was packed with the tokenizer {name}, which cannot be loaded ({error}); "
            f"copy its file to {folder / TOKENIZER_FILE}"
        ) from error


def packed_context(folder: Path, context: int, is_default: bool = False) -> int:
    """Return the context length to train with, since a sample's last token is only a target.

    Conversations keep the length that they were packed with, which replaces a default ``context``.

    Raises:
        OptionError: The samples are shorter than ``context``, or conversations have another length.
    """
    length = int(_token_manifest(folder).details["length"])
    if packed_conversations(folder) is not None:
        if context != length and not is_default:
            raise OptionError(
                f"--context {context}: the conversations in {folder} are packed to {length} "
                f"tokens; omit the option, or pack them again with --length {context}"
            )
        return length
    if context > length:
        raise OptionError(
            f"--context {context} exceeds the {length} tokens per sample of {folder}; pass a "
            f"shorter --context, or pack the text again with --length {context + 1}"
        )
    return min(context, length - 1)


def packed_corpus(folder: Path, context: int, most_tested: int | None = None) -> Corpus:
    """Return the windows of a packed dataset; ``context`` is from `packed_context`.

    Without a ``val`` or ``test`` split, the last samples of ``train`` are held out: a tenth of
    them, up to about 250,000 tokens.
    """
    manifest = _token_manifest(folder)
    is_chat = "conversations" in manifest.details
    kind, columns = (PackedSequences, None) if is_chat else (PackedWindows, [TOKENS.name])
    train = test = PackedDataset(folder, "train", columns=columns)
    trained = range(len(train))
    if manifest.test_split is None:
        held_out = min(int(len(train) * TEST_PART), -(-MOST_TESTED // manifest.details["length"]))
        trained, tested = trained[: len(train) - held_out], trained[len(train) - held_out :]
    else:
        test = PackedDataset(folder, manifest.test_split, columns=columns)
        tested = range(len(test))
    most = max(1, MOST_TESTED // context) if most_tested is None else most_tested
    return Corpus(kind(train, trained, context), kind(test, tested, context, most))
