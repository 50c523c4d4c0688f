"""Files are replaced in one step, or not at all."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hpc_dl.core.files import replace_file


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_the_mode_does_not_depend_on_the_umask(mode: int, tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        replace_file(tmp_path / "x", [b"text"], mode=mode)
    finally:
        os.umask(before)
    assert (tmp_path / "x").stat().st_mode & 0o777 == mode


@pytest.mark.parametrize("several_writers", [True, False])
def test_an_error_keeps_the_old_file(several_writers: bool, tmp_path: Path) -> None:
    def content() -> Iterator[bytes]:
        yield b"half"
        raise RuntimeError

    replace_file(tmp_path / "x", [b"old"])
    with pytest.raises(RuntimeError):
        replace_file(tmp_path / "x", content(), several_writers=several_writers)
    assert [path.name for path in tmp_path.iterdir()] == ["x"]
    assert (tmp_path / "x").read_bytes() == b"old"


def test_several_writers_leave_one_complete_file(tmp_path: Path) -> None:
    contents = [bytes([byte]) * 100_000 for byte in b"abcdefgh"]

    def write(content: bytes) -> None:
        pieces = (content[i : i + 1000] for i in range(0, len(content), 1000))
        replace_file(tmp_path / "x", pieces, durable=False, several_writers=True)

    with ThreadPoolExecutor(len(contents)) as threads:
        list(threads.map(write, contents))
    assert (tmp_path / "x").read_bytes() in contents
    assert [path.name for path in tmp_path.iterdir()] == ["x"]
