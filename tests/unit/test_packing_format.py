"""The files of a packed data set, and the commands that look at them."""

import io
import json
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
from packing_sources import class_folders, files, json_lines, picture, write

from hpc_dl.cli import main
from hpc_dl.data.packed.index import ShardFile
from hpc_dl.data.packed.manifest import MANIFEST, Column, read_manifest
from hpc_dl.data.packed.tar import END, Sample, decode_sample, encode_sample, valid_key
from hpc_dl.data.packed.writing import write_packed
from hpc_dl.errors import DataError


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
        assert file.read(2) == Sample("s2", {"bin": b"\2" * 512}) == file.read_range(1, 3)[1]


def test_adjacent_samples_never_have_one_key(tmp_path: Path) -> None:
    manifest = write_packed(tmp_path, [], {"train": [Sample("a", {"txt": b""})] * 4})
    with ShardFile(tmp_path, manifest.shards()[0]) as file:
        keys = [sample.key for sample in file.read_range(0, 4)]
    assert all(one != other for one, other in pairwise(keys))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"version": 1', '"version": 2', "upgrade hpc_dl"),
        ('"train-000000.tar"', '"../train-000000.tar"', "does not lie in the data set"),
        ('"train":', '"../train":', "is no name of a split"),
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
    assert "give 0 to 5" in data("show", out, 6).stderr
    assert "valid: train" in data("show", out, "--split", "val").stderr
    assert "is no packed data set" in data("ls", source).stderr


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
