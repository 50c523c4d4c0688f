"""Image files are decoded as other programs show them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from hpc_dl.data.image_decoding import decode_image
from hpc_dl.errors import DataError

pytestmark = pytest.mark.system


#: A picture that is dark at its top left, and its 8-bit values.
RAMP = np.array([[0, 51, 102], [153, 204, 255]], np.uint8)


@pytest.mark.parametrize(
    ("name", "pixels"),
    [
        ("8 bits.png", RAMP),
        ("16 bits.png", RAMP * np.uint16(257)),
        ("16 bits.tif", RAMP * np.uint16(257)),
        ("16 bits.pgm", RAMP * np.uint16(257)),
        ("32 bits.tif", RAMP * np.int32(257)),
        ("8 bits in 32.tif", RAMP.astype(np.int32)),
        ("floats.tif", RAMP.astype(np.float32) / 255),
        ("floats to 255.tif", RAMP.astype(np.float32)),
    ],
)
def test_grey_values_are_scaled_to_8_bits(name: str, pixels: Any, tmp_path: Path) -> None:
    Image.fromarray(pixels).save(tmp_path / name)
    found = np.asarray(decode_image(tmp_path / name))
    np.testing.assert_array_equal(found, np.repeat(RAMP[:, :, None], 3, axis=2))


def test_a_dark_image_of_16_bits_stays_dark(tmp_path: Path) -> None:
    for name in ("dark.png", "dark.pgm"):
        Image.fromarray(np.full((2, 2), 200, np.uint16)).save(tmp_path / name)
        assert np.asarray(decode_image(tmp_path / name)).max() == 1


def test_floats_without_a_known_white_are_refused(tmp_path: Path) -> None:
    for value in (-1, 1e6, np.nan):
        Image.fromarray(np.full((2, 2), value, np.float32)).save(tmp_path / "height.tif")
        with pytest.raises(DataError, match=r"height\.tif.*save them as 0 to 1"):
            decode_image(tmp_path / "height.tif")


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
def test_transparent_pixels_become_white(mode: str, tmp_path: Path) -> None:
    """A black line on a transparent background, as drawing programs save it."""
    drawing = Image.new("RGBA", (3, 1), (0, 0, 0, 0))
    drawing.putpixel((1, 0), (0, 0, 0, 255))
    drawing.convert(mode).save(tmp_path / "drawing.png")
    assert np.asarray(decode_image(tmp_path / "drawing.png"))[0, :, 0].tolist() == [255, 0, 255]


@pytest.mark.parametrize("ending", ["png", "tif", "webp"])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_photos_are_turned_upright(orientation: int, ending: str, tmp_path: Path) -> None:
    path, exif = tmp_path / f"photo.{ending}", Image.Exif()
    exif[0x0112] = orientation
    # How each value says that rows and columns lie, from the EXIF standard.
    stored = {
        1: RAMP, 2: RAMP[:, ::-1], 3: RAMP[::-1, ::-1], 4: RAMP[::-1],
        5: RAMP.T, 6: RAMP.T[::-1], 7: RAMP.T[::-1, ::-1], 8: RAMP.T[:, ::-1],
    }[orientation]  # fmt: skip
    options = {"lossless": True} if ending == "webp" else {}
    Image.fromarray(np.ascontiguousarray(stored)).save(path, exif=exif, **options)
    np.testing.assert_array_equal(np.asarray(decode_image(path))[:, :, 0], RAMP)


def test_a_photo_with_damaged_exif_is_read(tmp_path: Path) -> None:
    Image.fromarray(RAMP).save(tmp_path / "photo.png", exif=b"no exif at all")
    assert decode_image(tmp_path / "photo.png").size == (3, 2)


def test_an_undecodable_image_is_an_error_that_names_it(tmp_path: Path) -> None:
    path = tmp_path / "broken.png"
    Image.fromarray(RAMP).save(path)
    path.write_bytes(path.read_bytes()[:50])
    with pytest.raises(DataError, match="cannot be decoded") as raised:
        decode_image(path)
    assert str(path) in str(raised.value)
