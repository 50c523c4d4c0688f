"""The members of a sample: images that are checked and resized, arrays, and no pickles."""

import io
import zipfile
from typing import IO, TYPE_CHECKING, Any

import numpy as np

from hpc_dl.data.image_decoding import DAMAGED, ORIENTATION, decode_image_file, require_pillow
from hpc_dl.data.listing import ENDINGS
from hpc_dl.data.packing.options import Options
from hpc_dl.errors import DataError

if TYPE_CHECKING:
    from PIL import Image

IMAGE_ENDINGS = tuple(ending[1:] for ending in ENDINGS)
#: Endings of files that run code when they are loaded; WebDataset loads the first four by itself.
PICKLES = {
    "pkl", "pickle", "pyd", "pth", "pt", "ckpt", "pck", "pcl", "dill", "joblib", "cloudpickle",
}  # fmt: skip
#: Pillow's formats -> their ending.
_ENDING_OF = {"JPEG": "jpg", "MPO": "jpg", "JPEG2000": "jp2"}
_NEAREST, _BICUBIC = 0, 3


class BrokenSampleError(DataError):
    """One sample cannot be packed, and the others can."""


def is_image(content: bytes) -> bool:
    """Tell whether some bytes begin as an image does."""
    require_pillow()
    from PIL import Image

    try:
        with Image.open(io.BytesIO(content)) as image:
            return _ending(image) in IMAGE_ENDINGS
    except (*DAMAGED, Image.DecompressionBombError):
        return False


def prepare_image(
    content: bytes, where: str, options: Options, mask: bool = False
) -> tuple[str, bytes, tuple[int, int]]:
    """Check that an image can be decoded, and shrink it if it is larger than was asked for.

    Args:
        content: of its file.
        where: names it in messages.
        options: with the size of the shorter side, and the quality.
        mask: its pixels are labels, which must not be blended.

    Returns:
        The ending of its format, its file, and its width and height before it was resized.

    Raises:
        BrokenSampleError: it cannot be decoded.
    """
    require_pillow()
    from PIL import Image, UnidentifiedImageError

    try:
        with Image.open(io.BytesIO(content)) as image:
            ending, size = _ending(image), image.size
            if ending not in IMAGE_ENDINGS:
                raise ValueError(f"its format is {image.format}")
            if _is_turned(image):
                size = size[::-1]
            if options.resize is not None and min(size) > options.resize:
                shrunk = _shrink(image, content, options.resize / min(size), mask)
                return *_save(shrunk, ending, options.quality, mask), size
            image.draft(None, (1, 1))  # a JPEG is read to its end all the same, and faster
            image.load()
            if not mask and image.mode in ("I", "F"):  # their values may have no grey
                decode_image_file(io.BytesIO(content))
    except (*DAMAGED, Image.DecompressionBombError) as error:
        unknown = isinstance(error, UnidentifiedImageError)
        reason = "it has none of the formats that Pillow reads" if unknown else error
        raise BrokenSampleError(f"{where}: cannot be decoded ({reason})") from error
    return ending, content, size


def _ending(image: "Image.Image") -> str:
    return _ENDING_OF.get(str(image.format), str(image.format).lower())


def _is_turned(image: "Image.Image") -> bool:
    """Tell whether width and height change places when an image is turned upright."""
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
    shrunk.info.clear()  # of the original, such as a profile for CMYK or a transparent colour
    return shrunk


def _save(image: "Image.Image", ending: str, quality: int, mask: bool) -> tuple[str, bytes]:
    """Encode an image: lossy only if it was so before, and no mask."""
    file = io.BytesIO()
    if ending in ("jpg", "webp", "avif") and not mask:
        image.save(file, "JPEG" if ending == "jpg" else ending.upper(), quality=quality)
    else:
        ending = "tiff" if image.mode in ("I", "F") else "png"
        image.save(file, ending.upper())
    return ending, file.getvalue()


def encode_array(array: Any) -> bytes:
    """Return the content of a ``.npy`` file."""
    file = io.BytesIO()
    np.save(file, array, allow_pickle=False)
    return file.getvalue()


def refuse_pickle(suffix: str, where: str, content: bytes = b"") -> None:
    """Refuse a member by its name, and NumPy's files by their headers; nothing is loaded.

    Raises:
        DataError: it is a pickle, or holds one.
        BrokenSampleError: it is none of NumPy's files, though named so.
    """
    endings = suffix.lower().split(".")
    last = endings[-2] if endings[-1] in ("gz", "bz2", "xz") and endings[1:] else endings[-1]
    if last in PICKLES or (content and _has_objects(endings[-1], where, content)):
        raise DataError(
            f"{where} is {'a pickle' if last in PICKLES else 'an array of pickled objects'}, which "
            "can run any code when it is loaded; save it as .npy with numbers or as .json, or name "
            "the other columns with --column and --label"
        )


def _has_objects(ending: str, where: str, content: bytes) -> bool:
    try:
        if ending == "npz":
            with zipfile.ZipFile(io.BytesIO(content)) as archive:
                names = [name for name in archive.namelist() if name.endswith(".npy")]
                return any(_is_object_array(archive.open(name)) for name in names)
        return ending == "npy" and _is_object_array(io.BytesIO(content))
    except Exception as error:  # of zipfile, its decompressors, and Python's parser
        raise BrokenSampleError(f"{where}: is no .{ending} file ({error})") from error


def _is_object_array(file: IO[bytes]) -> bool:
    with file:
        header = np.lib.format
        old = header.read_magic(file) == (1, 0)
        dtype = (header.read_array_header_1_0 if old else header.read_array_header_2_0)(file)[2]
    return bool(dtype.hasobject)


def read_file(path: str) -> bytes:
    """Return the content of a sample's file.

    Raises:
        BrokenSampleError: it is missing.
        DataError: it cannot be read, which may be the fault of the file system.
    """
    try:
        with open(path, "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError, ValueError) as error:
        raise BrokenSampleError(f"{path}: there is no such file") from error
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error
