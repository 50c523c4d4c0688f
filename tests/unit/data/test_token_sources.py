"""Tokenizing long texts in chunks, and the sources that the language job trains on."""

import gzip
import json
import random
from pathlib import Path

import numpy as np
import pytest

from hpc_dl.data import Bytes, TokenizerFile, find_texts, load_tokens
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.text import tokens
from hpc_dl.data.text.loading import TextLoader
from hpc_dl.data.text.token_shards import packed_context, packed_corpus, packed_tokenizer
from hpc_dl.data.text.tokens import bytes_as_json
from hpc_dl.errors import DataError, OptionError
from unit.data.packing_sources import array, json_lines, packed, samples, write

pytestmark = pytest.mark.system


WORDS = ["the", "cat", "catalog", "1234567", "naïve", "東京", "a", "it's", "...", "</s>"]


def text_of(seed: int, gaps: list[str], words: int = 1500) -> str:
    choose = random.Random(seed).choice
    return "".join(choose(WORDS) + choose(gaps) for _ in range(words))


def trained(kind: str, path: Path) -> Path:
    """Train a tokenizer with the pipeline of a well-known model."""
    library = pytest.importorskip("tokenizers")
    normalizers, splitters = library.normalizers, library.pre_tokenizers
    tokenizer = library.Tokenizer(library.models.BPE())
    trainer = library.trainers.BpeTrainer(vocab_size=70, special_tokens=["</s>"])
    if kind == "bert":
        tokenizer = library.Tokenizer(library.models.WordPiece(unk_token="?"))
        trainer = library.trainers.WordPieceTrainer(vocab_size=70, special_tokens=["</s>", "?"])
        tokenizer.normalizer = normalizers.BertNormalizer()
    if kind == "llama2":
        steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        tokenizer.normalizer = normalizers.Sequence(steps)
    else:
        tokenizer.pre_tokenizer = {
            "gpt2": splitters.ByteLevel(add_prefix_space=False),
            "roberta": splitters.ByteLevel(add_prefix_space=True),
            "mistral": splitters.Metaspace(prepend_scheme="first", split=False),
            "bert": splitters.BertPreTokenizer(),
        }[kind]
    tokenizer.train_from_iterator(
        [text_of(n, [" ", " ", "\n", ""], 20) for n in range(30)], trainer
    )
    tokenizer.save(str(path))
    return path


@pytest.mark.parametrize("kind", ["gpt2", "roberta", "llama2", "mistral", "bert"])
def test_chunks_have_the_tokens_of_the_whole_text(kind: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(tokens, "CHUNK", 512)
    tokenizer = TokenizerFile(trained(kind, tmp_path / "tokenizer.json"), 100, 0)
    whole, lengths = tokenizer.encode, []
    monkeypatch.setattr(tokenizer, "encode", lambda text: lengths.append(len(text)) or whole(text))
    for seed, gaps in enumerate([[" "], [" ", "  ", "\n", " \n\n", ""], ["\n"], [""]]):
        text = text_of(seed, gaps)
        for size in (100, len(text)):
            pieces = [text[at : at + size] for at in range(0, len(text), size)]
            found = np.concatenate([*tokens.tokenize([pieces], tokenizer)])
            assert found.tolist() == [*whole(text), 0], (gaps, size)
    assert max(lengths) <= tokens.CHUNK + 2 * tokens.MARGIN


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
def test_packed_tokens_are_those_of_the_tokenizer(name: str, tmp_path: Path) -> None:
    path, text = trained("llama2", tmp_path / "t.json"), text_of(0, [" "], 14_000)
    source = write(tmp_path / name, text if name == "a.txt" else json.dumps({"text": text}))
    expected = [*TokenizerFile(path, 0, 0).encode(text), 0]
    packed(source, tmp_path / "out", tokenizer=str(path), length=len(expected))
    assert [array(sample["tokens"]).tolist() for sample in samples(tmp_path / "out")] == [expected]


def test_a_row_that_exhausts_the_memory_is_named(tmp_path: Path, monkeypatch) -> None:
    def encode(self: Bytes, text: str) -> list[int]:
        if text == "long":
            raise MemoryError
        return [1]

    monkeypatch.setattr(Bytes, "encode", encode)
    source = json_lines(tmp_path / "books.jsonl", [{"text": "short"}, {"text": "long"}])
    with pytest.raises(DataError, match="row 2 of books does not fit in memory"):
        packed(source, tmp_path / "out", tokenizer="bytes")


def test_json_lines_and_compressed_files_are_read_as_text(tmp_path: Path) -> None:
    rows = '{"id": "x", "text": "a\\nb"}\r\n\r\n{"text": null}\n{"text": "c\\ud800"}'
    write(tmp_path / "1.jsonl", rows.encode("utf-8-sig"))
    write(tmp_path / "2.json.gz", gzip.compress(b'{"content": "d"}\n'))
    write(tmp_path / "3.txt.gz", gzip.compress(b"e\r\n"))
    found = load_tokens(find_texts([tmp_path]), "utf-8", Bytes(), tmp_path / "cache")
    assert found.tobytes().decode() == "a\nb\0c\ufffd\0d\0e\n\0"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"q": "a", "r": "b"}', "its fields are q, r"),
        ("{", "not valid JSON"),
        ("1", "not an object"),
    ],
)
def test_a_row_without_text_is_named(line: str, message: str, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", '{"text": "a"}\n' + line)
    with pytest.raises(DataError, match=f"(line|row) 2: .*{message}"):
        load_tokens([path], "utf-8", Bytes(), tmp_path)


def test_a_run_of_an_earlier_version_keeps_its_documents(tmp_path: Path, monkeypatch) -> None:
    """That version had no limit on the length of a line."""
    monkeypatch.setattr("hpc_dl.data.text.files.LONGEST_LINE", 5)
    rows = '{"id": "x", "text": "a"}\r\n\r\n{"text": null}\n{"n": 1, "body": "b\\ud800"}\n'
    path = write(tmp_path / "a.jsonl", rows.encode("utf-16"))
    loader = TextLoader([path], PackOptions(legacy_tokens=True), Bytes(), tmp_path)
    assert loader.tokens(()).tobytes().decode() == "a\0b\ufffd\0"
    write(path, rows + "{")
    with pytest.raises(DataError, match=r"line 5: is not valid JSON.*correct or remove it"):
        loader.tokens(())


@pytest.mark.parametrize("context", [2, 5, 8, 15, 16])
@pytest.mark.parametrize("held_out", [False, True])
def test_windows_cover_the_packed_samples(context: int, held_out: bool, tmp_path: Path) -> None:
    write(
        tmp_path / "source" / "train.txt", bytes(range(32, 191)).decode("latin-1").encode("utf-16")
    )
    if held_out:
        write(tmp_path / "source" / "val.txt", "".join(map(chr, range(14, 29))))
    out = tmp_path / "out"
    manifest = packed(tmp_path / "source", out, tokenizer="bytes", length=16)
    stored = [
        array(s["tokens"]).tobytes() for split in manifest.splits for s in samples(out, split)
    ]
    context = packed_context(out, context)
    used = []
    for windows in packed_corpus(out, context):
        inputs, targets = windows.batch(np.arange(len(windows)))
        assert inputs.shape[1] == context
        assert np.array_equal(inputs[:, 1:], targets[:, :-1])
        used.append([bytes([*x, y[-1]]) for x, y in zip(inputs, targets, strict=True)])
    for own, parts in zip(used, (stored[:-1], stored[-1:]), strict=True):
        assert all(any(window in part for part in parts) for window in own)
        pairs = [{t[n : n + 2] for t in texts for n in range(len(t) - 1)} for texts in (own, parts)]
        assert pairs[0] == pairs[1]


def test_a_packed_dataset_keeps_its_tokenizer(tmp_path: Path) -> None:
    path, out = write(tmp_path / "t.json", bytes_as_json()), tmp_path / "out"
    packed(write(tmp_path / "a.txt", "abc"), out, tokenizer=str(path), end_token="!", length=4)
    path.unlink()
    tokenizer = packed_tokenizer(out)
    assert (tokenizer.size, tokenizer.end, tokenizer.decode([97])) == (256, 33, "a")
    saved = TokenizerFile(write(path, tokenizer.to_json()), 256, 33)
    assert packed_tokenizer(out, saved) is saved
    with pytest.raises(OptionError, match="the pretrained model uses another"):
        packed_tokenizer(out, Bytes())
    with pytest.raises(OptionError, match="--length 9"):
        packed_context(out, 8)
    packed(json_lines(tmp_path / "a.jsonl", [{"text": "a"}]), tmp_path / "rows")
    with pytest.raises(DataError, match="pack the text with --tokenizer"):
        packed_tokenizer(tmp_path / "rows")
