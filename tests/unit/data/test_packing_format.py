"""The files of a packed data set, and the commands that look at them."""

import errno
import io
import json
import os
import re
import subprocess
import sys
import tarfile
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner, Result
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

from hpc_dl.cli import data_output, main
from hpc_dl.data.packed.index import ShardFile
from hpc_dl.data.packed.manifest import MANIFEST, Column, read_manifest
from hpc_dl.data.packed.tar import END, Sample, decode_sample, encode_sample, valid_key
from hpc_dl.data.packed.writing import write_packed
from hpc_dl.errors import DataError
from unit.data.packing_sources import class_folders, files, json_lines, picture, write

pytestmark = pytest.mark.system


def data(*words: object) -> Result:
    return CliRunner().invoke(main, ["data", *map(str, words)], catch_exceptions=False)


@pytest.fixture
def out(tmp_path: Path) -> Path:
    samples = (Sample(f"s{n}", {"bin": bytes([n]) * 256 * n}) for n in range(5))
    write_packed(tmp_path / "out", [Column("data", "bytes", ("bin",))], {"train": samples}, 3)
    return tmp_path / "out"


@settings(max_examples=60, deadline=None, derandomize=True, database=None)
@given(st.text("a./_é\0😀\udcff", max_size=8), st.integers(1, 70), st.integers(0, 1025))
def test_tarfile_reads_a_sample_of_any_name(name: str, times: int, size: int) -> None:
    sample = Sample(valid_key(name * times), {"x.bin": b"\xff" * size, "cls": b"1"})
    content = encode_sample(sample)
    assert decode_sample(content) == sample
    assert valid_key(sample.key) == sample.key
    assert not {"", ".", ".."} & set(sample.key.split("/"))
    with tarfile.open(fileobj=io.BytesIO(content + END)) as archive:
        found = {each.name: archive.extractfile(each).read() for each in archive}
    assert found == {f"{sample.key}.{suffix}": each for suffix, each in sample.members.items()}


def test_the_index_has_the_offsets_of_the_headers(out: Path) -> None:
    shard = read_manifest(out).shards()[0]
    with tarfile.open(out / shard.path) as archive:
        assert np.load(out / shard.index)[:-1].tolist() == [each.offset for each in archive]
    with ShardFile(out, shard) as file:
        assert file.read(2) == Sample("s2", {"bin": b"\2" * 512})


def test_adjacent_samples_never_have_one_key(tmp_path: Path) -> None:
    manifest = write_packed(tmp_path, [], {"train": [Sample("a", {"txt": b""})] * 4})
    with ShardFile(tmp_path, manifest.shards()[0]) as file:
        keys = [sample.key for sample in map(file.read, range(4))]
    assert all(one != other for one, other in pairwise(keys))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"version": 1', '"version": 2', "upgrade hpc_dl"),
        ('"train-000000.tar"', '"../train-000000.tar"', "is outside the dataset"),
        ('"train":', '"../train":', "is not a valid split name"),
        ('"columns"', '"kolumns"', "lacks 'columns'"),
        ("}\n", "", "is damaged"),
    ],
)
def test_a_wrong_manifest_is_named(out: Path, old: str, new: str, message: str) -> None:
    write(out / MANIFEST, (out / MANIFEST).read_text().replace(old, new))
    with pytest.raises(DataError, match=message):
        read_manifest(out)


def test_verify_names_each_damaged_file(out: Path) -> None:
    assert data("verify", out).output == "2 shards: every file matches its checksum\n"
    first, second = read_manifest(out).shards()
    write(out / first.path, (out / first.path).read_bytes().replace(b"\2\2", b"\2\3", 1))
    write(out / second.path, (out / second.path).read_bytes()[:-1])
    (out / second.index).unlink()
    done = data("verify", out)
    assert done.exit_code == 1
    assert f"{first.path} does not match" in done.stderr
    assert f"{second.path} has {second.bytes - 1} bytes instead" in done.stderr
    assert f"{second.index}: cannot be read" in done.stderr
    assert len(json.loads(data("verify", "--json", out).stdout)["damaged"]) == 3


def test_pack_list_and_show(tmp_path: Path) -> None:
    source, out = class_folders(tmp_path / "in", 3, ["[red]cat", "dog"]), tmp_path / "out"
    planned = data("pack", source, out, "--dry-run").stdout
    assert "for 6 samples" in planned
    assert "time     about" in planned
    assert not out.exists()
    assert "6 samples (train 6) in 1 shard" in data("pack", source, out, "--no-shuffle").stdout
    assert "2 classes: [red]cat, dog" in data("ls", out).stdout
    assert "train-000000.tar" in data("ls", "--shards", out).stdout
    assert json.loads(data("ls", "--json", out).stdout)["splits"]["train"][0]["samples"] == 6
    shown = data("show", out, 4, "--save", tmp_path / "saved").stdout
    assert "train 4: dog/1" in shown
    assert "PNG, 12 x 8, RGB" in shown
    assert "1 (dog)" in shown
    assert files(tmp_path / "saved") == {"train-4.png": picture(1001), "train-4.cls": b"1"}
    assert "valid indices are 0 to 5" in data("show", out, 6).stderr
    assert "valid: train" in data("show", out, "--split", "val").stderr
    assert "is not a packed dataset" in data("ls", source).stderr


def small_pack(folder: Path, out: str = "out") -> Result:
    """Pack a table in several parts, which are then shuffled into several shards."""
    if not (source := folder / "a.jsonl").exists():
        json_lines(source, ({"text": str(n) * 1500} for n in range(6)))
    return data("pack", source, folder / out, "--shard-size", "8kB", "--workers", 1)


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("arguments.json", errno.ENOSPC),
        ("train-000001.unmixed.tar", errno.ENOSPC),
        ("train-000001.idx.npy", errno.EDQUOT),
        ("train-000001.receipt", errno.ENOSPC),
        (MANIFEST, errno.ENOSPC),
    ],
)
def test_a_full_disk_is_named_and_the_same_command_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, code: int
) -> None:
    real, filled = os.write, []

    def write_or_fail(descriptor: int, content: bytes) -> int:
        if filled:
            raise OSError(code, os.strerror(code))
        if Path(f"/proc/self/fd/{descriptor}").readlink().name.startswith(name):
            filled.append(name)
            return real(descriptor, content[:10])
        return real(descriptor, content)

    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_or_fail)
        failed = small_pack(tmp_path)
    assert failed.exit_code == 1
    assert f"out: cannot be written ({os.strerror(code)}); free some space" in failed.stderr
    assert not (tmp_path / "out" / MANIFEST).exists()
    again = small_pack(tmp_path)
    assert again.exit_code == 0
    assert ("resuming: " in again.stderr) == (name != "arguments.json")
    small_pack(tmp_path, "undisturbed")
    assert files(tmp_path / "out") == files(tmp_path / "undisturbed")


@pytest.mark.timeout(120)
def test_progress_is_a_line_now_and_then_without_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_output, "Console", lambda **own: Console(force_terminal=False, **own))
    monkeypatch.setattr(data_output, "_INTERVAL", float("inf"))
    assert not small_pack(tmp_path, "quiet").stderr
    monkeypatch.setattr(data_output, "_INTERVAL", -1)
    lines = [re.split(": | of ", line) for line in small_pack(tmp_path).stderr.splitlines()]
    last = {stage: (done, total) for stage, done, total in lines}
    assert list(last) == ["scanning", "packing", "shuffling train"]
    assert all(done == total for done, total in last.values())
    assert {stage for stage, done, total in lines if done != total} == set(last)


@pytest.mark.timeout(120)
def test_progress_is_a_bar_for_each_stage_on_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = {"force_terminal": True, "width": 120, "color_system": None, "_environ": {}}
    monkeypatch.setattr(data_output, "Console", lambda **own: Console(**screen, **own))
    result = small_pack(tmp_path)
    for stage in ("packing", "shuffling train"):
        sizes = re.findall(rf"{stage} [^\r\n]*?([\d.]+ \w+) of ([\d.]+ \w+)", result.stderr)
        assert sizes[0][0] != sizes[-1][0] == sizes[-1][1]
    assert re.findall(r"\x1b\[\?25(.)", result.stderr)[-1] == "h"  # the cursor is shown again
    assert result.stderr.endswith("\x1b[2K")  # and the bar erased
    assert "6 samples (train 6)" in result.stdout
    assert "\x1b" not in result.stdout


def test_class_names_from_a_file_of_windows(tmp_path: Path) -> None:
    source = json_lines(tmp_path / "a.jsonl", [{"text": "\x1b[2J", "label": 1}])
    names = write(tmp_path / "names.txt", "\ufeffno\r\nsí \r\n\r\n")
    data("pack", source, tmp_path / "out", "--class-names", names)
    assert read_manifest(tmp_path / "out").classes == ("no", "sí")
    assert "\\x1b[2J" in data("show", tmp_path / "out").stdout


def test_help_imports_no_library_for_data() -> None:
    code = """
import sys
from hpc_dl.cli import main
main(["--help"], standalone_mode=False)
assert "numpy" not in sys.modules
main(["data", "pack", "--help"], standalone_mode=False)
assert not {"PIL", "pyarrow", "tokenizers", "torch"} & set(sys.modules)"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120, capture_output=True)
