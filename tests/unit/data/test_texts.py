"""Text files are read as people save them, or refused by name."""

import logging
from pathlib import Path

import pytest

from hpc_dl.data import find_texts, read_text
from hpc_dl.errors import DataError

pytestmark = pytest.mark.system


TEXT = "Grüße, 東京\nsecond line\n"


def read(path: Path, encoding: str = "utf-8") -> str:
    return "".join(read_text(path, encoding))


@pytest.mark.parametrize(
    ("saved_as", "name"),
    [
        *((marked, "utf-8") for marked in ("utf-8", "utf-8-sig", "utf-16", "utf-32")),
        *((name, name) for name in ("utf-16-le", "shift_jis")),
    ],
)
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends(saved_as: str, name: str, line_end: str, tmp_path: Path) -> None:
    text = TEXT.replace("ü", "u").replace("ß", "ss") if saved_as == "shift_jis" else TEXT
    path = tmp_path / "a text"
    path.write_bytes(text.replace("\n", line_end).encode(saved_as))
    assert find_texts([path], name) == [path]
    assert read(path, name) == text


def test_another_encoding_is_named_with_the_line(tmp_path: Path) -> None:
    path = tmp_path / "old.txt"
    path.write_bytes("one\ntwo\nGrüße\n".encode("cp1252"))
    with pytest.raises(DataError, match=r"old\.txt is not valid utf-8: near line 3 .* fc.*--enc"):
        read(path)
    assert read(path, "cp1252") == "one\ntwo\nGrüße\n"


def test_folders_are_searched(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Without hidden, empty and other files, and each text once."""
    files = {"b/two.md": b"2", "a.txt": b"1", "b/empty": b"", ".git/x": b"x", "b/.swp": b"x"}
    for name, content in {**files, "b/photo.jpg": b"\xff\xd8\0"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        found = find_texts([tmp_path, tmp_path / "b" / ".." / "a.txt"])
    assert sorted(path.name for path in found) == ["a.txt", "two.md"]
    assert "skipped files that are not text (1):" in caplog.text
    assert "photo.jpg" in caplog.text


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (None, "cannot be read"),
        (b"", "no text in"),
        (b"PK\0\0", "is not a text file: it contains NUL"),
    ],
)
def test_what_is_no_text_is_refused(content: bytes | None, said: str, tmp_path: Path) -> None:
    path = tmp_path / "file"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DataError, match=said):
        find_texts([path])
