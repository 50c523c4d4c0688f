"""Decoding of image files to 8-bit RGB, and center and random crops."""

import io
import math
import os
import struct
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.lazy import require
from hpc_dl.core.retries import retry
from hpc_dl.errors import DataError

if TYPE_CHECKING:
    from PIL import Image

#: The EXIF tag for the orientation of the camera, and for each of its values the member of
#: Pillow's ``Transpose`` that turns the image upright.
ORIENTATION = 0x0112
UPRIGHT = {2: 0, 3: 3, 4: 1, 5: 5, 6: 4, 7: 6, 8: 2}
#: The exceptions that Pillow's decoders raise for corrupt files, besides its own.
DAMAGED = (OSError, SyntaxError, ValueError, TypeError, IndexError, EOFError, struct.error)
#: (left, top, right, bottom) in pixels.
Box = tuple[float, float, float, float]
#: The side of the center crop, as a fraction of the shorter side.
CENTRE_PART = 224 / 256
#: The marker and length of a JPEG segment (ITU-T T.81, annex B). The markers below are the
#: baseline, extended and progressive frame headers; the start of scan; and segments that can be
#: skipped: Huffman and quantization tables, restart interval, JFIF, color profile and comment.
_JPEG_SEGMENT = struct.Struct(">HH")
_JPEG_FRAMES = (0xFFC0, 0xFFC1, 0xFFC2)
_JPEG_SCAN = 0xFFDA
_JPEG_OTHERS = frozenset((0xFFC4, 0xFFDB, 0xFFDD, 0xFFE0, 0xFFE2, 0xFFFE))


def require_pillow() -> None:
    """Raise ``MissingComponentError`` unless Pillow is installed."""
    require("PIL", "decoding images", "hpc_dl[jobs]")


def decode_image(path: str | os.PathLike[str]) -> "Image.Image":
    """Decode an image to RGB, applying its EXIF orientation and flattening it onto white.

    Grayscale values of more than 8 bits are scaled to 8 bits.

    Raises:
        DataError: The file cannot be read or decoded.
    """
    try:
        # Read first: Pillow reports an error of the file system like a damaged image.
        return decode_image_file(io.BytesIO(retry(Path(path).read_bytes, path)))
    except (OSError, ValueError) as error:
        raise DataError(f"{path}: cannot be decoded ({error}); repair or remove it") from error


def decode_image_file(file: BinaryIO, rgb: bool = True) -> "Image.Image":
    """Decode an open file as `decode_image` does; without ``rgb`` the pixel values stay.

    Raises:
        ValueError: It cannot be decoded.
    """
    from PIL import Image, UnidentifiedImageError

    try:
        with Image.open(file) as opened:
            opened.load()
            turn = _transposition(opened)
            image = _to_rgb(opened) if rgb else opened.copy()
    except UnidentifiedImageError as error:
        raise ValueError("its format is not supported by Pillow") from error
    except (*DAMAGED, Image.DecompressionBombError) as error:
        raise ValueError(str(error)) from error
    return image if turn is None else image.transpose(Image.Transpose(turn))


def decode_image_bytes(content: bytes) -> "Image.Image":
    """Decode the content of a file as `decode_image` does.

    Raises:
        ValueError: It cannot be decoded.
    """
    from PIL import Image

    size = _plain_jpeg_size(content)
    if size is not None and 0 < size[0] * size[1] <= (Image.MAX_IMAGE_PIXELS or math.inf):
        # For a small image, Image.open takes half as long as decoding, and holds the GIL.
        try:
            return Image.frombytes("RGB", size, content, "jpeg", "RGB", "")
        except DAMAGED:
            pass  # Image.open says what is wrong
    return decode_image_file(io.BytesIO(content))


def _plain_jpeg_size(content: bytes) -> tuple[int, int] | None:
    """Return the width and height of an 8-bit RGB JPEG without EXIF data, or else None."""
    if not content.startswith(b"\xff\xd8"):
        return None
    at = 2
    size = None
    while at + 10 <= len(content):
        marker, length = _JPEG_SEGMENT.unpack_from(content, at)
        if marker == _JPEG_SCAN:
            return size
        if marker in _JPEG_FRAMES and size is None:
            bits, height, width, channels = struct.unpack_from(">BHHB", content, at + 4)
            if (bits, channels) != (8, 3):
                return None
            size = width, height
        elif marker not in _JPEG_OTHERS or length < 2:
            return None
        at += 2 + length
    return None


def _transposition(image: "Image.Image") -> int | None:
    """Return the member of ``Transpose`` that turns an image upright."""
    try:
        return UPRIGHT.get(image.getexif().get(ORIENTATION, 1))
    except DAMAGED:  # the image itself may be intact
        return None


def _to_rgb(image: "Image.Image") -> "Image.Image":
    from PIL import Image

    if image.mode in ("I", "F") or image.mode.startswith("I;16"):
        return Image.fromarray(_scale_grey(np.asarray(image), image.format)).convert("RGB")
    if image.has_transparency_data:
        background = Image.new("RGBA", image.size, "white")
        return Image.alpha_composite(background, image.convert("RGBA")).convert("RGB")
    return image.convert("RGB")


def _scale_grey(values: NDArray[np.generic], format: str | None) -> NDArray[np.uint8]:
    """Scale gray values to 0..255.

    TIFF and PFM files do not specify the white point, so it is taken to be the smallest of 1 (for
    floats), 255 and 65535 that no value exceeds.
    """
    lowest, highest = float(values.min()), float(values.max())
    whites = [65535.0]
    if values.dtype.kind == "f":
        whites = [1.0, 255.0, 65535.0]
    elif values.dtype.itemsize > 2 and format == "TIFF":
        whites = [255.0, 65535.0]
    white = next((white for white in whites if highest <= white), None)
    if white is None or not lowest >= 0:
        raise ValueError(
            f"gray values from {lowest:g} to {highest:g}; save them as 0 to {whites[0]:g}"
        )
    scaled: NDArray[np.uint8] = np.rint(values.astype(np.float32) * (255 / white)).astype(np.uint8)
    return scaled


def centre_crop(width: int, height: int) -> Box:
    """Return the central square whose side is 7/8 of the shorter side."""
    side = CENTRE_PART * min(width, height)
    left, top = (width - side) / 2, (height - side) / 2
    return left, top, left + side, top + side


def random_crop(width: int, height: int, generator: np.random.Generator) -> Box:
    """Return a random crop: 8 to 100 % of the area, sides in a ratio of 3:4 to 4:3.

    Szegedy et al., "Going deeper with convolutions", CVPR 2015.
    """
    for _ in range(10):
        area = width * height * generator.uniform(0.08, 1)
        ratio = math.exp(generator.uniform(math.log(3 / 4), math.log(4 / 3)))
        crop_width, crop_height = math.sqrt(area * ratio), math.sqrt(area / ratio)
        if crop_width <= width and crop_height <= height:
            left = generator.uniform(0, width - crop_width)
            top = generator.uniform(0, height - crop_height)
            return left, top, left + crop_width, top + crop_height
    return centre_crop(width, height)
