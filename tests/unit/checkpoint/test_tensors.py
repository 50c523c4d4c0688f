"""Files of tensors can be read by other programs, and damaged ones are errors."""

import json
import tracemalloc
from contextlib import suppress
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from hpc_dl.arrays import type_named
from hpc_dl.checkpoint.format.files import digest_of
from hpc_dl.checkpoint.format.tensors import TYPES, TensorFile, is_ml_dtype, write_tensors
from hpc_dl.errors import CheckpointError

pytestmark = pytest.mark.system


NAMED = [type_named(name) for name in TYPES.values()]
PLAIN = [dtype for dtype in NAMED if not is_ml_dtype(dtype)]
OTHERS = [np.dtype(name) for name in ("c8", "c16", ">f4", "U3", "S2", "M8[s]")]
NARROW = [dtype for dtype in NAMED if is_ml_dtype(dtype)]

shapes = hnp.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=4)
arrays = st.one_of(
    st.sampled_from(PLAIN + OTHERS).flatmap(lambda dtype: hnp.arrays(dtype, shapes)),
    st.sampled_from(NARROW).flatmap(
        lambda dtype: hnp.arrays(f"u{dtype.itemsize}", shapes).map(lambda x: x.view(dtype))
    ),
)


def read_tensors(path: Path, names: set[str] | None = None) -> tuple[dict, dict[str, str]]:
    """Read a file's arrays, or only those in ``names``, and its header's metadata."""
    with TensorFile(path) as file:
        chosen = [name for name in file.locations if names is None or name in names]
        return {name: file.read(name) for name in chosen}, file.metadata


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tensors") / "x.safetensors"


def same(x: np.ndarray, y: np.ndarray) -> bool:
    return (x.dtype, x.shape, x.tobytes()) == (y.dtype, y.shape, y.tobytes())


@settings(max_examples=150, deadline=None)
@given(
    st.dictionaries(st.text(max_size=3), st.builds(np.transpose, arrays), max_size=4),
    st.dictionaries(st.text(max_size=3), st.text(max_size=3), max_size=2),
)
def test_arrays_are_read_as_written(
    path: Path, tensors: dict[str, np.ndarray], metadata: dict[str, str]
) -> None:
    written = write_tensors(path, tensors, metadata)
    assert written == digest_of(path)
    back, texts = read_tensors(path)
    assert back.keys() == tensors.keys()
    assert all(same(back[name], tensors[name]) for name in tensors)
    assert metadata.items() <= texts.items()
    with safetensors.safe_open(path, "np") as opened:
        assert set(opened.keys()) == set(tensors)


def test_files_are_compatible_with_the_library(path: Path) -> None:
    random = np.random.default_rng(1)
    ours = {dtype.name: random.integers(0, 2, (3, 4)).astype(dtype) for dtype in PLAIN}
    write_tensors(path, ours, {})
    theirs = safetensors.numpy.load_file(path)
    assert theirs.keys() == ours.keys()
    assert all(same(theirs[name], ours[name]) for name in ours)

    halves = {"x": torch.arange(6).reshape(2, 3).bfloat16(), "y": torch.ones(())}
    save_file(halves, path, {"format": "pt"})
    back, texts = read_tensors(path, {"x"})
    assert texts == {"format": "pt"}
    assert same(back.pop("x"), np.arange(6).reshape(2, 3).astype(ml_dtypes.bfloat16))
    assert not back
    write_tensors(path, read_tensors(path)[0], {})
    assert all(torch.equal(tensor, halves[name]) for name, tensor in load_file(path).items())


def test_reading_and_writing_make_no_copy(path: Path) -> None:
    size = 8 << 20
    tensors = {name: np.ones(size // 4, np.float32) for name in "ab"}
    tracemalloc.start()
    try:
        write_tensors(path, tensors, {})
        assert tracemalloc.get_traced_memory()[1] < size / 4
        read_tensors(path)
        assert tracemalloc.get_traced_memory()[1] < 2.25 * size
    finally:
        tracemalloc.stop()


def entry(dtype: Any = "F32", shape: Any = (2,), offsets: Any = (0, 8)) -> dict[str, Any]:
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


@pytest.mark.parametrize(
    "header",
    [
        [],
        {"x": 1},
        {"x": {}},
        {"x": entry(dtype="F99")},
        {"x": entry(dtype=[])},
        {"x": entry(shape=(3,))},
        {"x": entry(shape=(-2, -1))},
        {"x": entry(shape=(2.0,))},
        {"x": entry(shape="2")},
        {"x": entry(shape=(2**40, 2**40), offsets=(0, 2**82))},
        {"x": entry(shape=(2**62, 2**62, 0), offsets=(0, 0))},
        {"x": entry(offsets=(0,))},
        {"x": entry(offsets=(4, 12))},
        {"x": entry(offsets=(8, 0))},
        {"x": entry(shape=(1,), offsets=(0, 4))},
        {"x": entry(), "y": entry()},
        {"__metadata__": {"type of x": "c8"}, "x": entry()},
        {"__metadata__": {"type of x": "O"}, "x": entry("U8", (1, 8))},
        {"__metadata__": {"type of x": "f8,f8"}, "x": entry("U8", (1, 8))},
        {"__metadata__": 3, "x": entry()},
    ],
    ids=str,
)
def test_an_inconsistent_header_is_an_error(path: Path, header: Any) -> None:
    text = json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + bytes(8))
    with pytest.raises(CheckpointError, match="damaged"):
        read_tensors(path)


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"1234567",
        (2**63).to_bytes(8, "little") + b"{}",
        (10**9).to_bytes(8, "little") + b"{}",
        (2).to_bytes(8, "little") + b"{",
        (2).to_bytes(8, "little") + b"\xff\xff",
        (200_000).to_bytes(8, "little") + b"[" * 200_000,
        (9_000).to_bytes(8, "little") + b"9" * 9_000,
    ],
    ids=lambda content: f"{len(content)} bytes",
)
def test_another_file_is_an_error(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(CheckpointError, match="damaged"):
        read_tensors(path)
    with pytest.raises(SafetensorError):
        safetensors.numpy.load_file(path)


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_a_flipped_bit_is_harmless_or_an_error(path: Path, data: st.DataObject) -> None:
    """It changes a number, which the checksum of the file detects, or is an error."""
    tensors = {"x": np.arange(6.0).reshape(2, 3), "y": np.ones(3, np.complex64)}
    write_tensors(path, tensors, {"a": "b"})
    content = bytearray(path.read_bytes())
    bit = data.draw(st.integers(0, 8 * len(content) - 1))
    content[bit // 8] ^= 1 << bit % 8
    path.write_bytes(content)
    with suppress(CheckpointError):
        back, _ = read_tensors(path)
        assert sum(array.nbytes for array in back.values()) == 72


def test_a_header_that_is_too_long_is_not_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("hpc_dl.checkpoint.format.tensors._LONGEST_HEADER", 999)
    with pytest.raises(CheckpointError, match="store long lists of numbers as arrays"):
        write_tensors(tmp_path / "x", {}, {"structure": "1" * 1000})
    assert list(tmp_path.iterdir()) == []


def test_a_missing_file_is_an_error_that_names_it(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=f"cannot read {tmp_path / 'absent'}: No such file"):
        read_tensors(tmp_path / "absent")
