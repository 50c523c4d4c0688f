"""A text is cut into windows, each of which comes once in an epoch."""

import errno
from pathlib import Path

import numpy as np
import pytest

from hpc_dl.data import Bytes, Windows, load_tokens, split_text
from hpc_dl.data.text import loading, tokens
from hpc_dl.errors import DataError

pytestmark = pytest.mark.system


def test_windows_cover_a_text_once_and_know_the_next_token() -> None:
    text = np.arange(100, dtype=np.uint8)
    found = Windows(text, [(0, 50), (50, 100)], 7, 100)
    inputs, following = found.batch(np.arange(len(found)))
    assert inputs.shape == (14, 7)  # 49 of the 50 tokens of each part have a next one in it
    assert sorted(inputs.flat) == [*range(49), *range(50, 99)]
    np.testing.assert_array_equal(following, inputs + 1)


def test_a_cache_that_cannot_be_mapped_is_named(tmp_path: Path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENODEV, "No such device")

    monkeypatch.setattr(np, "memmap", refuse)
    (tmp_path / "book.txt").write_text("A line of text.\n" * 300_000)
    with pytest.raises(DataError, match=r"cache cannot be mapped.*XDG_CACHE_HOME"):
        load_tokens([tmp_path / "book.txt"], "utf-8", Bytes(), tmp_path / "cache")


def test_each_epoch_cuts_elsewhere_but_always_alike() -> None:
    text = np.arange(100, dtype=np.uint8)
    found = Windows(text, [(0, 100)], 7, 100, seed=1)
    every = np.arange(len(found))
    begins = {found.batch(every, epoch).images[0, 0] for epoch in range(20)}
    assert len(begins) > 4
    for epoch in range(20):
        inputs = found.batch(every, epoch).images
        assert len(set(inputs.flat)) == inputs.size
        np.testing.assert_array_equal(inputs, found.batch(every, epoch).images)


def test_a_part_of_the_windows_is_from_everywhere() -> None:
    found = Windows(np.arange(1001), [(0, 1001)], 10, 1001, most=4)
    assert found.batch(np.arange(len(found))).images[:, 0].tolist() == [0, 250, 500, 750]


def test_training_and_test_share_no_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "PIECE", 100)
    corpus = split_text(np.arange(250), 4, 250, seed=0)
    trained = {
        token for epoch in range(9) for token in corpus.train.batch(np.arange(40), epoch)[1].flat
    }
    tested = set(corpus.test.batch(np.arange(len(corpus.test)))[1].flat)
    assert not trained & tested
    assert {token // 100 for token in tested} == {0, 1, 2}


def test_a_text_that_is_too_short_has_no_windows() -> None:
    assert [len(part) for part in split_text(np.arange(4), 4, 9, seed=0)] == [0, 0]
    assert [len(part) for part in split_text(np.arange(6), 4, 9, seed=0)] == [1, 0]


def test_large_texts_are_kept_as_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, other, cache = tmp_path / "one", tmp_path / "other", tmp_path / "cache"
    one.write_text("né")
    other.write_text("b\n")
    expected = [*"né".encode(), 0, *b"b\n", 0]
    assert load_tokens([one, other], "utf-8", Bytes(), cache).tolist() == expected
    assert not cache.exists()
    monkeypatch.setattr(loading, "SMALL", 1)
    for _ in range(2):
        mapped = load_tokens([one, other], "utf-8", Bytes(), cache)
        assert isinstance(mapped, np.memmap)
        assert mapped.tolist() == expected
        assert len([*cache.iterdir()]) == 1
    one.write_text("no")
    assert load_tokens([one, other], "utf-8", Bytes(), cache).tolist() == [*b"no", 0, *b"b\n", 0]
