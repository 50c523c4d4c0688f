"""Validation and encoding of sample values: images, arrays and files. Pickles are refused.

Images that 8-bit RGB cannot hold (stacks, floats, 16 bits, many bands) are stored as arrays.
"""

import io
import logging
import math
import os
import warnings
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import IO, TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.lazy import require
from hpc_dl.data.image_decoding import DAMAGED, ORIENTATION, decode_image_file, require_pillow
from hpc_dl.data.listing import ENDINGS
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.source import leave_out
from hpc_dl.errors import DataError

if TYPE_CHECKING:
    from PIL import Image


log = logging.getLogger("hpc_dl")


IMAGE_ENDINGS = tuple(ending[1:] for ending in ENDINGS)
#: Endings of files that run code when they are loaded; WebDataset loads the first four by itself.
PICKLES = {
    "pkl", "pickle", "pyd", "pth", "pt", "ckpt", "pck", "pcl", "dill", "joblib", "cloudpickle",
}  # fmt: skip
#: Pillow's formats -> their ending.
_ENDING_OF = {"JPEG": "jpg", "MPO": "jpg", "JPEG2000": "jp2"}
_NEAREST = 0
_BICUBIC = 3
_TIFF = (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")
#: TIFF tags.
_WIDTH_AND_HEIGHT = (256, 257)
_BITS_PER_SAMPLE = 258
_SAMPLES_PER_PIXEL = 277
_EXTRA_SAMPLES = 338
#: The number of TIFF files that decide how all images are stored.
_SAMPLED = 32


class BrokenSampleError(DataError):
    """A single sample cannot be packed; the others are unaffected."""


def too_large(where: str, size: int | None, options: PackOptions) -> str:
    """Return the message for a row, file or decoded image that exceeds ``--max-sample-size``."""
    limit = f"the limit of {options.max_sample_size:,} bytes per sample"
    found = f"exceeds {limit}" if size is None else f"takes {size:,} bytes in memory, over {limit}"
    return f"{where} {found}; split it, or raise --max-sample-size if there is enough memory"


@contextmanager
def naming_memory_errors(where: str) -> Iterator[None]:
    """Turn a ``MemoryError`` into a ``DataError`` that names what was being read."""
    try:
        yield
    except MemoryError as error:
        raise DataError(
            f"{where} does not fit in memory; run the command again with more memory or fewer "
            "--workers to resume"
        ) from error


def is_image(content: bytes) -> bool:
    """Return whether the bytes start like an image file."""
    require_pillow()
    from PIL import Image

    try:
        with any_image_size(), Image.open(io.BytesIO(content)) as image:
            return _ending(image) in IMAGE_ENDINGS
    except DAMAGED:
        return False


def prepare_image(
    content: bytes, where: str, options: PackOptions, mask: bool = False
) -> tuple[str, bytes, tuple[int, int]]:
    """Check that an image can be decoded, and shrink it or convert it to an array if asked to.

    Args:
        content: The content of its file.
        where: Its name in messages.
        options: With ``resize``, ``quality``, ``pixels`` and ``max_sample_size``.
        mask: Whether its pixels are labels, which must not be interpolated.

    Returns:
        The file extension and the content to store, and the original width and height.

    Raises:
        BrokenSampleError: It cannot be decoded, or exceeds the size limit.
        DataError: It does not fit in memory.
    """
    require_pillow()
    from PIL import Image, UnidentifiedImageError

    # Pillow refuses larger images, so they could not be read during training.
    most_pixels = 2 * (Image.MAX_IMAGE_PIXELS or math.inf)
    with naming_memory_errors(where), any_image_size():
        try:
            if options.pixels == "raw":
                values, size = raw_pixels(content, where, options.max_sample_size, mask)
                return "npy", encode_array(values), size
            with Image.open(io.BytesIO(content)) as image:
                check_size(image, options.max_sample_size)
                prepared = _prepare(image, content, options, mask, most_pixels)
                report_losses(image, content, where, mask, raw=False)
                return prepared
        except TooLargeError as error:
            raise BrokenSampleError(too_large(where, error.args[0], options)) from error
        except DAMAGED as error:
            if "out of memory" in str(error):  # as Pillow's decoders report it
                raise MemoryError from error
            unknown = isinstance(error, UnidentifiedImageError)
            reason = "its format is not supported by Pillow" if unknown else error
            hint = "; if it is intact, pack it as an array with --pixels raw"
            hint = hint if is_tiff(content) and options.pixels != "raw" else ""
            raise BrokenSampleError(f"{where}: cannot be decoded ({reason}){hint}") from error


def _prepare(
    image: "Image.Image", content: bytes, options: PackOptions, mask: bool, most_pixels: float
) -> tuple[str, bytes, tuple[int, int]]:
    ending, size = _ending(image), image.size
    if ending not in IMAGE_ENDINGS:
        raise ValueError(f"its format is {image.format}")
    if _is_turned(image):
        size = size[::-1]
    scale = min(1, (options.resize or math.inf) / min(size))
    if size[0] * size[1] * scale**2 > most_pixels:
        raise ValueError(
            f"Pillow does not load {size[0]} x {size[1]} pixels during training; shrink it with "
            "--resize, or store arrays with --pixels raw"
        )
    if scale < 1:
        return *_save(_shrink(image, content, scale, mask), ending, options.quality, mask), size
    image.draft(None, (1, 1))  # a JPEG is still read to its end, but faster
    image.load()
    if not mask and image.mode in ("I", "F"):  # their values may be out of range
        decode_image_file(io.BytesIO(content))
    return ending, content, size


def _ending(image: "Image.Image") -> str:
    return _ENDING_OF.get(str(image.format), str(image.format).lower())


def _is_turned(image: "Image.Image") -> bool:
    """Return whether the EXIF orientation swaps width and height."""
    if image.format == "TIFF":  # Pillow does it by itself
        return False
    try:
        # Without the first test, a PNG would be decoded to look for the tag.
        return "exif" in image.info and image.getexif().get(ORIENTATION) in (5, 6, 7, 8)
    except DAMAGED:
        return False


def _shrink(image: "Image.Image", content: bytes, scale: float, mask: bool) -> "Image.Image":
    whole = decode_image_file(io.BytesIO(content), rgb=not mask)
    size = max(1, round(whole.width * scale)), max(1, round(whole.height * scale))
    if mask:
        return whole.resize(size, _NEAREST)
    shrunk = whole.resize(size, _BICUBIC, reducing_gap=3.0)
    grey = image.mode in ("1", "L", "I", "F") or image.mode.startswith("I;16")
    shrunk = shrunk.convert("L") if grey else shrunk
    shrunk.info.clear()  # Drop the original's metadata, such as a CMYK profile.
    return shrunk


def _save(image: "Image.Image", ending: str, quality: int, mask: bool) -> tuple[str, bytes]:
    """Encode an image, lossily only if the original was lossy and it is not a mask."""
    file = io.BytesIO()
    if ending in ("jpg", "webp", "avif") and not mask:
        image.save(file, "JPEG" if ending == "jpg" else ending.upper(), quality=quality)
    else:
        ending = "tiff" if image.mode in ("I", "F") else "png"
        image.save(file, ending.upper())
    return ending, file.getvalue()


def encode_array(array: Any) -> bytes:
    """Return the content of a ``.npy`` file, in the byte order and layout that frameworks need."""
    array = np.asarray(array)
    file = io.BytesIO()
    native = array.astype(array.dtype.newbyteorder("="), order="C", copy=False)
    # Without the metadata that h5py attaches to types, which .npy cannot store.
    plain = np.lib.format.drop_metadata(native.dtype)
    np.save(file, native if plain is native.dtype else native.view(plain), allow_pickle=False)
    return file.getvalue()


def array_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Read the header of a ``.npy`` file: the shape, whether it is column-major, and the type.

    Raises:
        ValueError: It is not such a file.
    """
    header = np.lib.format
    version = header.read_magic(file)
    read = header.read_array_header_1_0 if version == (1, 0) else header.read_array_header_2_0
    shape, fortran, dtype = read(file)
    if version >= (3, 0) and dtype.names:  # UTF-8, for which NumPy has no public reader
        dtype.names = tuple(name.encode("latin-1").decode() for name in dtype.names)
    return shape, fortran, dtype


def prepare_array(content: bytes, where: str) -> bytes:
    """Check a ``.npy`` file, and return it in native byte order.

    Raises:
        BrokenSampleError: It is truncated or not such a file.
        DataError: It holds pickled objects.
    """
    refuse_pickle("npy", where, content)
    file = io.BytesIO(content)
    try:
        shape, fortran, dtype = array_header(file)
        array = np.ndarray(shape, dtype, content, file.tell(), order="F" if fortran else "C")
    except (ValueError, TypeError) as error:
        raise BrokenSampleError(f"{where}: is truncated or not a .npy file ({error})") from error
    with naming_memory_errors(where):
        return content if dtype.isnative and not fortran else encode_array(array)


def refuse_pickle(suffix: str, where: str, content: bytes = b"") -> None:
    """Reject pickles by their suffix, and NumPy object arrays by their header, without loading.

    Raises:
        DataError: The file is a pickle, or contains one.
        BrokenSampleError: The file has a NumPy suffix but is not a NumPy file.
    """
    endings = suffix.lower().split(".")
    last = endings[-2] if endings[-1] in ("gz", "bz2", "xz") and endings[1:] else endings[-1]
    if last in PICKLES or (content and _has_objects(endings[-1], where, content)):
        raise DataError(
            f"{where} is {'a pickle' if last in PICKLES else 'an array of pickled objects'}, "
            "which can run arbitrary code when it is loaded; save it as a numeric .npy file or "
            "as .json, or select the other columns with --column and --label"
        )


def _has_objects(ending: str, where: str, content: bytes) -> bool:
    try:
        if ending == "npz":
            with zipfile.ZipFile(io.BytesIO(content)) as archive:
                names = [name for name in archive.namelist() if name.endswith(".npy")]
                return any(_is_object_array(archive.open(name)) for name in names)
        return ending == "npy" and _is_object_array(io.BytesIO(content))
    except Exception as error:  # of zipfile, its decompressors, and Python's parser
        raise BrokenSampleError(f"{where}: is not a valid .{ending} file ({error})") from error


def _is_object_array(file: IO[bytes]) -> bool:
    with file:
        return bool(array_header(file)[2].hasobject)


def read_file(path: str, options: PackOptions | None = None) -> bytes:
    """Return the content of a sample's file.

    Raises:
        BrokenSampleError: It is missing, or exceeds the size limit in ``options``.
        DataError: It cannot be read, which may be the fault of the file system.
    """
    try:
        with open(path, "rb") as file, naming_memory_errors(path):
            if options is not None:
                size = os.fstat(file.fileno()).st_size
                if size > options.max_sample_size:
                    raise BrokenSampleError(too_large(path, size, options))
            return file.read()
    except DataError:  # which is also a ValueError
        raise
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError, ValueError) as error:
        raise BrokenSampleError(f"{path}: there is no such file") from error
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error


# --- images that 8-bit RGB cannot hold --------------------------------------------------


class TooLargeError(Exception):
    """An image exceeds the size limit. The argument is its decoded size in bytes."""


@contextmanager
def any_image_size() -> Iterator[None]:
    """Turn off Pillow's size check, which ``--max-sample-size`` replaces while packing."""
    from PIL import Image

    limit, Image.MAX_IMAGE_PIXELS = Image.MAX_IMAGE_PIXELS, None
    try:
        yield
    finally:
        Image.MAX_IMAGE_PIXELS = limit


def is_tiff(content: bytes) -> bool:
    """Return whether a file starts as TIFF or BigTIFF does."""
    return content.startswith(_TIFF)


def choose_pixels(paths: Sequence[str], options: PackOptions) -> PackOptions:
    """Return options with ``pixels="raw"`` if the images are TIFF files that RGB cannot hold."""
    if options.pixels is not None or options.resize is not None:
        return options
    tiffs = [path for path in paths if path.lower().endswith((".tif", ".tiff"))]
    for path in tiffs[:: max(1, len(tiffs) // _SAMPLED)]:
        with suppress(OSError), open(path, "rb") as file:  # packing it reports the error
            if is_tiff(file.read(4)) and (what := _beyond_rgb(file)):
                require(
                    "tifffile",
                    f"reading TIFF files with {what}",
                    "hpc_dl[tiff]",
                    ", or pass --pixels rgb",
                )
                log.info(
                    "%s has %s, so the images are stored as arrays of their own type and shape; "
                    "--pixels rgb decodes them to 8-bit RGB instead",
                    *(path, what),
                )
                return replace(options, pixels="raw")
    return options


def _beyond_rgb(file: IO[bytes]) -> str | None:
    """Return what a TIFF file would lose as an RGB image. Only its headers are read."""
    from PIL import TiffImagePlugin

    file.seek(0)
    header = file.read(8)
    header += file.read(8) if b"+" in header[2:4] else b""
    # Pillow cannot open most of these images, but it can read their tags.
    with warnings.catch_warnings(action="ignore"), suppress(*DAMAGED, OverflowError):
        first, second = (TiffImagePlugin.ImageFileDirectory_v2(header) for _ in range(2))
        file.seek(first.next)
        first.load(file)
        bands = first.get(_SAMPLES_PER_PIXEL, 1)
        if bands > 4 or 0 in first.get(_EXTRA_SAMPLES, ()):  # 0: the extra band is not alpha
            return f"{bands} bands"
        if (bits := int(np.max(first.get(_BITS_PER_SAMPLE, 1)))) > 8:
            return f"{bits} bits per value"
        if first.next:
            file.seek(first.next)
            second.load(file)
            if all(first.get(tag) == second.get(tag) for tag in _WIDTH_AND_HEIGHT):
                return "several pages"
    return None


def image_column(column: Column, options: PackOptions) -> Column:
    """Return a column of images or masks as it is stored: as arrays with ``--pixels raw``."""
    if options.pixels != "raw" or column.type not in ("image", "mask"):
        return column
    prefix, dot, _ = column.suffixes[0].rpartition(".")
    return replace(column, type="array", suffixes=(f"{prefix}{dot}npy",))


def report_losses(image: "Image.Image", content: bytes, where: str, mask: bool, raw: bool) -> None:
    """Report the pages and the precision that an image loses when Pillow decodes it."""
    remedy = "" if raw else "; --pixels raw keeps them"
    # The further frames of a camera's MPO file are previews.
    if image.format != "MPO" and (pages := getattr(image, "n_frames", 1)) > 1:
        remedy_for_pages = remedy if image.format == "TIFF" else ""
        leave_out("page", where, f"only the first page is decoded{remedy_for_pages}", pages - 1)
    deep_gray = image.mode in ("I", "F") or image.mode.startswith("I;16")
    if deep_gray and not mask and not raw:
        is_unbounded = image.mode in ("I", "F")
        each = " by a factor that depends on each image's maximum" if is_unbounded else ""
        leave_out("original", where, f"its values are scaled to 8 bits{each}{remedy}")
    elif not deep_gray and _bits(image, content) > 8:
        remedy = remedy if image.format == "TIFF" else ""
        leave_out("original", where, f"its 16-bit color values are decoded to 8 bits{remedy}")


def _bits(image: Any, content: bytes) -> int:
    if image.format == "TIFF":
        return int(np.max(image.tag_v2.get(_BITS_PER_SAMPLE, 1)))
    return content[24] if image.format == "PNG" else 8


def raw_pixels(
    content: bytes, where: str, limit: int, mask: bool
) -> tuple[NDArray[Any], tuple[int, int]]:
    """Return the values of an image as they are stored, and its width and height.

    Raises:
        TooLargeError: They take more than ``limit`` bytes.
        ValueError: The image cannot be decoded. Pillow also raises the errors in ``DAMAGED``.
    """
    from PIL import Image

    if is_tiff(content):
        return _tiff_pixels(content, where, limit)
    with Image.open(io.BytesIO(content)) as image:
        check_size(image, limit)
        report_losses(image, content, where, mask, raw=True)
        # A palette holds colors, and only the indices of a mask have a meaning.
        decoded = decode_image_file(io.BytesIO(content), rgb=image.mode == "P" and not mask)
    return np.asarray(decoded), decoded.size


def check_size(image: "Image.Image", limit: int) -> None:
    """Raise `TooLargeError` if an image would exceed ``limit`` bytes at Pillow's 4 per pixel."""
    if (size := 4 * image.width * image.height) > limit:
        raise TooLargeError(size)


def _tiff_pixels(content: bytes, where: str, limit: int) -> tuple[NDArray[Any], tuple[int, int]]:
    tifffile = require("tifffile", "reading TIFF files with --pixels raw", "hpc_dl[tiff]")
    try:
        with tifffile.TiffFile(io.BytesIO(content)) as file:
            first = file.series[0]
            # A stack that was written page by page has a series for each page.
            same = [s for s in file.series if (s.shape, s.dtype) == (first.shape, first.dtype)]
            if (size := len(same) * math.prod(first.shape) * first.dtype.itemsize) > limit:
                raise TooLargeError(size)
            if others := sum(len(series) for series in file.series if series not in same):
                leave_out("page", where, "its shape differs from that of the first page", others)
            arrays = [series.asarray(maxworkers=1) for series in same]
            width, height = first.keyframe.imagewidth, first.keyframe.imagelength
    except (TooLargeError, MemoryError):
        raise
    except Exception as error:  # each codec has its own error class
        if "imagecodecs" in str(error):
            require("imagecodecs", "reading compressed TIFF files", "hpc_dl[tiff]")
        raise ValueError(str(error) or repr(error)) from error
    return np.stack(arrays) if len(arrays) > 1 else arrays[0], (width, height)
