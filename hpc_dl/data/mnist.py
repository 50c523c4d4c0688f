"""Read MNIST, or another dataset in its format, from local IDX files, plain or gzipped.

An IDX file has two zero bytes, one byte for the type, one for the number of dimensions, each
dimension as a big-endian uint32, then the values, big-endian (LeCun, Cortes, Burges, "The MNIST
database of handwritten digits").
"""

import gzip
import math
import os
import struct
import zlib
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.images import ArrayImages, Split, normalised
from hpc_dl.errors import DataError

#: Mean and deviation of MNIST's training pixels, scaled to 0..1.
MEAN = 0.1307
DEVIATION = 0.3081
_SEPARATORS = "-."
_ENDINGS = ("", ".gz")
#: Directories in which torchvision puts the files.
_PLACES = ("", "raw", "MNIST/raw")
_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_GZIP = b"\x1f\x8b"


def mnist(folder: str | os.PathLike[str]) -> Split:
    """Load MNIST from a local directory. Nothing is downloaded.

    Args:
        folder: Directory with ``train-images-idx3-ubyte``, ``train-labels-idx1-ubyte``,
            ``t10k-images-idx3-ubyte`` and ``t10k-labels-idx1-ubyte``, optionally gzipped. A dot
            before ``idx`` and the directory layouts of torchvision and Kaggle are also accepted.

    Returns:
        Standardized float32 images of shape (n, 1, 28, 28), and int64 labels from 0 to 9.

    Raises:
        DataError: A file is missing, corrupt, or inconsistent with the others.
    """
    return Split(_part(Path(folder), "train"), _part(Path(folder), "t10k"))


def _part(folder: Path, name: str) -> ArrayImages:
    pixels, labels = read_pair(*find_pair(folder, name))
    return ArrayImages(
        normalised(pixels, MEAN, DEVIATION, scale=255), labels.astype(np.int64), classes=10
    )


def find_pair(folder: Path, name: str) -> tuple[Path, Path]:
    """Return the files with the images and the labels of ``train`` or ``t10k``.

    Raises:
        DataError: One is missing.
    """
    return _find(folder, f"{name}-images", "idx3"), _find(folder, f"{name}-labels", "idx1")


def read_pair(images_path: Path, labels_path: Path) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return pixels (n, height, width) and labels (n,), both uint8.

    Raises:
        DataError: A file is damaged or does not fit the other.
    """
    pixels, labels = read_idx(images_path), read_idx(labels_path)
    for path, array, dimensions in ((images_path, pixels, 3), (labels_path, labels, 1)):
        if array.ndim != dimensions or array.dtype != np.uint8:
            raise DataError(
                f"{path}: {array.ndim} dimensions of {array.dtype}; expected {dimensions} of uint8"
            )
    if len(pixels) != len(labels):
        raise DataError(
            f"{images_path} has {len(pixels)} images, but {labels_path} has {len(labels)} labels; "
            "take both from the same release"
        )
    return pixels, labels


def _find(folder: Path, name: str, kind: str) -> Path:
    for place, separator, ending in product(_PLACES, _SEPARATORS, _ENDINGS):
        path = folder / place / f"{name}{separator}{kind}-ubyte{ending}"
        for found in (path, path / path.name):  # Kaggle wraps each file in a directory.
            if found.is_file():
                return found
    raise DataError(
        f"{folder} has no {name}-{kind}-ubyte (or .gz); pass the directory that holds the four "
        "IDX files of MNIST. They are not downloaded automatically"
    )


def read_idx(path: str | os.PathLike[str]) -> NDArray[np.generic]:
    """Read an IDX file into an array in native byte order.

    Raises:
        DataError: The file is unreadable, is not in IDX format, or has the wrong length.
    """
    content = _content(Path(path))
    if len(content) < 4:
        raise DataError(
            f"{path}: has only {len(content)} bytes, too few for an IDX header. Download it again"
        )
    zeros, code, dimensions = struct.unpack_from(">HBB", content)
    if zeros != 0 or code not in _TYPES:
        known = ", ".join(f"0000{code:02x}" for code in _TYPES)
        raise DataError(
            f"{path}: begins with {content[:4].hex()}, so it is not an IDX file; expected one of "
            f"{known}, followed by the number of dimensions"
        )
    start = 4 + 4 * dimensions
    if len(content) < start:
        raise DataError(f"{path}: ends within its header of {start} bytes. Download it again")
    shape = struct.unpack_from(f">{dimensions}I", content, 4)
    dtype = np.dtype(_TYPES[code])
    expected = start + math.prod(shape) * dtype.itemsize
    if len(content) != expected:
        state = "truncated" if len(content) < expected else "too long"
        raise DataError(
            f"{path}: {state}: {len(content)} bytes, but its header says shape {shape} of "
            f"{dtype.name}, which is {expected} bytes. Download it again"
        )
    array = np.frombuffer(content, dtype, offset=start).reshape(shape)
    return array.astype(dtype.newbyteorder("="))


def _content(path: Path) -> bytes:
    try:
        content = path.read_bytes()
        return gzip.decompress(content) if content.startswith(_GZIP) else content
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise DataError(f"{path}: damaged gzip file ({error}). Download it again") from error
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error
