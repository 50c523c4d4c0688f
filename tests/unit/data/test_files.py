"""IDX files and MNIST, and the errors for damaged files."""

import gzip
import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from hpc_dl.data import mnist, read_idx
from hpc_dl.errors import DataError

pytestmark = pytest.mark.system


CODES = {
    "uint8": 0x08,
    "int8": 0x09,
    "int16": 0x0B,
    "int32": 0x0C,
    "float32": 0x0D,
    "float64": 0x0E,
}


def idx(array: np.ndarray) -> bytes:
    head = struct.pack(f">HBB{array.ndim}I", 0, CODES[array.dtype.name], array.ndim, *array.shape)
    return head + array.astype(array.dtype.newbyteorder(">")).tobytes()


@pytest.mark.parametrize("dtype", CODES)
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_idx_files_are_read_as_written(
    dtype: str, pack: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    array = np.arange(24).reshape(2, 3, 4).astype(dtype)
    path = tmp_path / "data"
    path.write_bytes(pack(idx(array)))
    found = read_idx(path)
    np.testing.assert_array_equal(found, array)
    assert found.dtype == array.dtype
    assert found.dtype.isnative


GOOD = idx(np.arange(12, dtype=np.uint8).reshape(3, 4))


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"", "0 bytes"),
        (b"PK\x03\x04" + GOOD, "begins with 504b0304, so it is not an IDX file"),
        (b"\x00\x00\x0a\x01" + GOOD[4:], "not an IDX file"),
        (GOOD[:7], "ends within its header of 12 bytes"),
        (GOOD[:-1], r"truncated: 23 bytes, but its header says shape \(3, 4\) of uint8"),
        (GOOD + b"x", "too long: 25 bytes"),
        (gzip.compress(GOOD, mtime=0)[:-9], "damaged gzip file"),
        (gzip.compress(GOOD, mtime=0)[:12] + b"\xff" * 20, "damaged gzip file"),
    ],
)
def test_a_damaged_idx_file_is_named_with_its_damage(
    content: bytes, said: str, tmp_path: Path
) -> None:
    path = tmp_path / "some-idx3-ubyte"
    path.write_bytes(content)
    with pytest.raises(DataError, match=said) as raised:
        read_idx(path)
    assert str(path) in str(raised.value)


def test_a_missing_idx_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="cannot be read"):
        read_idx(tmp_path / "nothing")


def write_mnist(folder: Path, train: int = 5, test: int = 3, compressed: bool = False) -> None:
    generator = np.random.default_rng(0)
    for name, count in (("train", train), ("t10k", test)):
        images = generator.integers(0, 256, (count, 28, 28), np.uint8)
        labels = (np.arange(count) % 10).astype(np.uint8)
        for path, array in (
            (f"{name}-images-idx3-ubyte", images),
            (f"{name}-labels-idx1-ubyte", labels),
        ):
            if compressed:
                (folder / f"{path}.gz").write_bytes(gzip.compress(idx(array)))
            else:
                (folder / path).write_bytes(idx(array))


@pytest.mark.parametrize("compressed", [False, True])
def test_mnist_is_read_and_standardised(compressed: bool, tmp_path: Path) -> None:
    write_mnist(tmp_path, compressed=compressed)
    train, test = mnist(tmp_path)
    assert (train.images.shape, test.images.shape) == ((5, 1, 28, 28), (3, 1, 28, 28))
    assert (train.images.dtype, train.labels.dtype) == (np.float32, np.int64)
    ending = ".gz" if compressed else ""
    pixels = read_idx(tmp_path / f"train-images-idx3-ubyte{ending}")
    np.testing.assert_allclose(
        (train.images * 0.3081 + 0.1307) * 255, pixels[:, np.newaxis], atol=1e-3
    )


@pytest.mark.parametrize("place", ["raw", "MNIST/raw", "of its name"])
def test_mnist_is_found_in_the_folders_of_other_tools(place: str, tmp_path: Path) -> None:
    """In the folders of torchvision, and in those of the archive on Kaggle."""
    (tmp_path / place).mkdir(parents=True)
    write_mnist(tmp_path / place)
    if place == "of its name":
        for path in list((tmp_path / place).iterdir()):
            (tmp_path / path.name).mkdir()
            path.rename(tmp_path / path.name / path.name)
    assert len(mnist(tmp_path).test) == 3


def test_mnist_with_a_missing_file_names_it_and_the_folder(tmp_path: Path) -> None:
    write_mnist(tmp_path)
    (tmp_path / "t10k-labels-idx1-ubyte").unlink()
    with pytest.raises(DataError, match=r"t10k-labels-idx1-ubyte.*not downloaded"):
        mnist(tmp_path)


def test_mnist_of_two_releases_is_refused(tmp_path: Path) -> None:
    write_mnist(tmp_path)
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(idx(np.zeros(4, np.uint8)))
    with pytest.raises(DataError, match=r"5 images.*4 labels"):
        mnist(tmp_path)


def test_mnist_with_images_for_labels_is_refused(tmp_path: Path) -> None:
    write_mnist(tmp_path)
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(idx(np.zeros((5, 2), np.uint8)))
    with pytest.raises(DataError, match="2 dimensions of uint8; expected 1"):
        mnist(tmp_path)
