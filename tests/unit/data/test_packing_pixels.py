"""Packing TIFF stacks, float, 16-bit and multi-band images, and images that are too large."""

import io
import json
from pathlib import Path

import numpy as np
import pytest
import tifffile
from PIL import Image

from hpc_dl.data import PackedDataset
from hpc_dl.errors import DataError
from unit.data.packing_sources import encoded, json_lines, opened, packed, picture, samples, write

pytestmark = pytest.mark.system


def tiff(values: np.ndarray, **options) -> bytes:
    file = io.BytesIO()
    tifffile.imwrite(file, values, **{"photometric": "minisblack", **options})
    return file.getvalue()


@pytest.mark.parametrize(
    ("shape", "dtype", "options"),
    [
        ((10, 6, 8), "u1", {}),
        ((2, 5, 6, 8), "u2", {"bigtiff": True}),
        ((6, 8), "f4", {"byteorder": ">"}),
        ((6, 8), "f8", {}),
        ((6, 8), "i2", {"compression": "lzw"}),
        ((6, 8, 3), "u2", {"photometric": "rgb"}),
        ((6, 8, 13), "u2", {"planarconfig": "contig"}),
        ((4, 6, 8), "u1", {"planarconfig": "separate"}),
    ],
)
def test_tiff_keeps_its_type_and_shape(shape, dtype: str, options, tmp_path: Path) -> None:
    values = np.random.default_rng(0).integers(-999, 999, shape).astype(dtype)
    mask = np.arange(48, dtype="u1").reshape(6, 8)
    write(tmp_path / "in" / "images" / "a.tif", tiff(values, **options))
    write(tmp_path / "in" / "masks" / "a.png", encoded(mask))
    packed(tmp_path / "in", tmp_path / "out")
    (sample,) = PackedDataset(tmp_path / "out")
    np.testing.assert_array_equal(sample["image"], values, strict=True)
    np.testing.assert_array_equal(sample["mask"], mask, strict=True)


def test_a_table_can_refer_to_tiff_files(tmp_path: Path) -> None:
    values = np.full((6, 8), -1.5, "f4")
    write(tmp_path / "in" / "a.tif", tiff(values))
    json_lines(tmp_path / "in" / "metadata.jsonl", [{"file_name": "a.tif", "label": "x"}])
    packed(tmp_path / "in", tmp_path / "out")
    np.testing.assert_array_equal(PackedDataset(tmp_path / "out")[0]["image"], values, strict=True)


def test_an_ordinary_tiff_with_a_thumbnail_stays_an_image(tmp_path: Path) -> None:
    content = picture(0, "TIFF", save_all=True, append_images=[Image.new("RGB", (2, 2))])
    write(tmp_path / "in" / "a.tif", content)
    assert packed(tmp_path / "in", tmp_path / "out").columns[0].type == "image"


@pytest.mark.parametrize(
    ("content", "options", "loss"),
    [
        (tiff(np.zeros((5, 6, 8), "u1")), {"resize": 4}, "only the first page"),
        (tiff(np.zeros((6, 8), "f4")), {"pixels": "rgb"}, "each image's maximum"),
        (tiff(np.zeros((6, 8, 3), "u2"), photometric="rgb"), {"pixels": "rgb"}, "16-bit color"),
        (encoded(np.zeros((6, 8), "u2")), {}, "scaled to 8 bits"),
    ],
    ids=["stack", "float", "color", "png"],
)
def test_what_rgb_loses_is_reported(content: bytes, options, loss: str, tmp_path: Path) -> None:
    write(tmp_path / "in" / "a.tif", content)
    left_out = json.dumps(packed(tmp_path / "in", tmp_path / "out", **options).details["left_out"])
    assert loss in left_out
    assert "a.tif" in left_out
    assert "--pixels raw" in left_out


def test_large_images(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 100)  # warns above it, refuses above 200
    source = write(tmp_path / "in" / "large.png", picture(0, shape=(20, 20))).parent
    packed(source, tmp_path / "1", resize=8)
    assert opened(samples(tmp_path / "1")[0]["image"]).size == (8, 8)
    assert Image.MAX_IMAGE_PIXELS == 100
    with pytest.raises(DataError, match=r"large\.png.* 20 x 20 pixels.*--resize"):
        packed(source, tmp_path / "2")
    for pixels in ("rgb", "raw"):
        with pytest.raises(DataError, match=r"large\.png takes 1,600 bytes.*--max-sample-size"):
            packed(source, tmp_path / pixels, pixels=pixels, max_sample_size=1500)

    def exhausted(*arguments, **options) -> None:
        raise MemoryError

    monkeypatch.setattr(Image.Image, "resize", exhausted)
    with pytest.raises(DataError, match=r"large\.png does not fit in memory"):
        packed(source, tmp_path / "3", resize=8)
