"""Packing folders of images, MNIST's files and WebDataset's tars."""

import gzip
import io
import struct
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from hpc_dl.data import list_images
from hpc_dl.data.packing.pack import pack
from hpc_dl.errors import DataError, OptionError
from unit.data.packing_sources import (
    class_folders,
    encoded,
    opened,
    packed,
    picture,
    samples,
    tar,
    write,
)

pytestmark = pytest.mark.system


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return tmp_path / "source"


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def test_folders_keep_their_files_labels_and_splits(source: Path, out: Path) -> None:
    class_folders(source / "Training", 3)
    class_folders(source / "valid", 1, ["dog"])
    write(source / "test" / "unknown" / "1.png", picture(0))
    manifest, listing = packed(source, out), list_images(source / "Training")
    assert manifest.classes == listing.names
    assert manifest.test_split == "val"
    assert {(s["key"], s["image"], int(s["label"])) for s in samples(out)} == {
        (path.removesuffix(".png"), (source / "Training" / path).read_bytes(), label)
        for path, label in zip(listing.paths, listing.labels.tolist(), strict=True)
    }
    assert [s["label"] for s in samples(out, "val")] == [b"1"]
    assert samples(out, "test-unlabelled") == [{"key": "unknown/1", "image": picture(0)}]


def test_a_class_may_be_named_train(source: Path, out: Path) -> None:
    assert packed(class_folders(source, 1, ["bus", "train"]), out).classes == ("bus", "train")


@pytest.mark.parametrize("format", ["images", "webdataset"])
def test_sorted_classes_are_mixed_over_the_shards(format: str, source: Path, out: Path) -> None:
    if format == "images":
        class_folders(source, 30)
    for label in range(2 * (format == "webdataset")):
        tar(source / f"{label}.tar", ((f"{label}_{n}.cls", b"%d" % label) for n in range(30)))
    orders = {}
    for name, options in {"0": {}, "1": {"seed": 1}, "kept": {"shuffle": False}}.items():
        shards = packed(source, out / name, shard_size=25_000, **options).shards()
        assert len(shards) >= 3
        assert np.ptp([shard.samples for shard in shards]) <= 1
        orders[name] = [(int(s["label"]), s["key"]) for s in samples(out / name)]
    assert sorted(orders["0"]) == sorted(orders["1"]) == sorted(orders["kept"])
    assert orders["0"] != orders["1"]
    assert [label for label, _ in orders["kept"]] == [0] * 30 + [1] * 30
    assert all({label for label, _ in orders["0"][n : n + 12]} == {0, 1} for n in range(0, 60, 12))


def test_resize_shrinks_turns_and_never_enlarges(source: Path, out: Path) -> None:
    turned = Image.Exif()
    turned[0x0112] = 6
    write(source / "a.jpg", picture(0, "JPEG", (20, 40), exif=turned))
    write(source / "b.jpg", picture(0, "PNG", (20, 40)))
    write(source / "c.bmp", picture(0, "BMP", (4, 40)))
    manifest = packed(source, out, resize=10, shuffle=False)
    images = [opened(sample["image"]) for sample in samples(out)]
    assert [(image.format, image.size) for image in images] == [
        ("JPEG", (10, 20)),
        ("PNG", (20, 10)),
        ("BMP", (40, 4)),
    ]
    assert not images[0].getexif()
    assert set(manifest.columns[0].suffixes) == {"jpg", "png", "bmp"}


@pytest.mark.parametrize(
    ("images", "masks", "named"),
    [("images/train", "masks/train", None), ("train/images", "train/masks", None), ("", "m", "m")],
)
def test_masks_keep_their_values(images: str, masks: str, named, source: Path, out: Path) -> None:
    values = np.random.default_rng(0).choice(np.array([0, 7, 300], np.uint16), (8, 12))
    for name in "abc":
        write(source / images / f"{name}.jpg", picture(0, "JPEG"))
    write(source / masks / "a_mask.png", encoded(values))
    write(source / masks / "b.png", encoded(values[:4]))
    manifest = packed(source, out, resize=4, masks=named and source / named)
    (sample,) = samples(out)
    assert opened(sample["mask"]).size == opened(sample["image"]).size == (6, 4)
    assert set(np.unique(opened(sample["mask"]))) == {0, 7, 300}
    reasons = " ".join(manifest.details["skipped_reasons"])
    assert "b.png: has 12 x 4 pixels" in reasons
    assert "c.jpg: has no mask" in reasons


def test_few_broken_images_are_named_and_many_refused(source: Path, out: Path, caplog) -> None:
    class_folders(source, 2)
    write(source / "cat" / "cut.jpg", picture(0, "JPEG", (64, 64))[:-400])
    (source / "cat" / "link.png").symlink_to("nowhere")
    manifest = packed(source, out / "few")
    assert (manifest.samples(), manifest.details["skipped"]) == (4, 2)
    assert "cut.jpg: cannot be decoded" in caplog.text
    assert "link.png: there is no" in caplog.text
    for number in range(10):
        write(source / "dog" / f"empty{number}.png", b"")
    with pytest.raises(DataError, match=r"12 of 16 samples are broken.*--skip-broken"):
        pack(source, out / "many")
    assert pack(source, out / "many", skip_broken=True).samples() == 4


def test_mnist_keeps_its_pixels(source: Path, out: Path) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (3, 28, 28), np.uint8)
    for name in ("train", "t10k"):
        header = struct.pack(">4I", 0x803, 3, 28, 28)
        write(source / "raw" / f"{name}-images-idx3-ubyte", header + pixels.tobytes())
        labels = struct.pack(">2I3B", 0x801, 3, 2, 0, 1)
        write(source / "raw" / f"{name}-labels-idx1-ubyte", labels)
    assert packed(source, out, shuffle=False).classes == ("0", "1", "2")
    assert np.array_equal([opened(s["image"]) for s in samples(out, "test")], pixels)
    assert [s["label"] for s in samples(out)] == [b"2", b"0", b"1"]


def test_tars_keep_their_members(source: Path, out: Path) -> None:
    one = [("./a/1.JPG", picture(0, "JPEG")), ("./a/._1.JPG", b""), ("./a/1.cls", b"2\n")]
    tar(source / "set-train-000.tar.gz", one, "w:gz")
    tar(source / "set-train-001.tar", [("2.png", picture(1)), ("2.depth.json", b"1.5")])
    tar(source / "set-val-000.tar", [("3.png", picture(2)), ("3.seg.png", picture(3))])
    manifest = packed(source, out, shuffle=False)
    assert samples(out) == [
        {"key": "a/1", "image": picture(0, "JPEG"), "label": b"2"},
        {"key": "2", "image": picture(1), "depth": b"1.5"},
    ]
    assert [(c.name, c.type) for c in manifest.labels] == [("label", "class"), ("seg", "mask")]


def test_two_images_of_a_sample_are_two_columns(source: Path, out: Path) -> None:
    tar(source / "a.tar", [("1.jpg", picture(0, "JPEG")), ("1.png", picture(1))])
    columns = packed(source, out, label=("png",)).columns
    assert [(c.name, c.type) for c in columns] == [("jpg", "image"), ("png", "mask")]


def test_a_packed_set_can_be_packed_again(source: Path, out: Path) -> None:
    first = packed(class_folders(source, 2), out / "1")
    assert packed(out / "1", out / "2", resize=4).columns == first.columns
    assert {opened(sample["image"]).size for sample in samples(out / "2")} == {(6, 4)}


def objects(save) -> bytes:
    file = io.BytesIO()
    save(file, np.array([{}]))
    return file.getvalue()


@pytest.mark.parametrize(
    ("suffix", "content"),
    [
        *((suffix, b"x") for suffix in ("pkl", "PICKLE", "pyd", "x.pth", "pt", "pkl.gz")),
        pytest.param("npy", objects(np.save), id="npy"),
        pytest.param("npz", objects(np.savez), id="npz"),
    ],
)
def test_pickles_are_refused_by_name(suffix: str, content: bytes, source: Path, out: Path) -> None:
    tar(source / "a.tar", [("1.txt", b"a"), (f"1.{suffix}", content)])
    with pytest.raises(DataError, match=rf"a\.tar: 1\.{suffix.lower()} is .*pickle"):
        packed(source, out)
    assert not out.exists()
    packed(source, out, column=("txt",))
    assert samples(out) == [{"key": "1", "text": b"a"}]


@pytest.mark.parametrize("size", [0, 100, 512, 600, 1536, 1600, 3072])
def test_a_tar_that_is_cut_anywhere_is_refused(size: int, source: Path, out: Path) -> None:
    path = tar(source / "a.tar", [(f"{n}.bin", b"x" * 1000) for n in range(2)])
    write(path, path.read_bytes()[:size])
    with pytest.raises(DataError, match=r"a\.tar is truncated"):
        packed(source, out)


def test_other_faults_of_tars(source: Path, out: Path) -> None:
    members = [(f"{n}.{suffix}", b"1") for suffix in ("txt", "cls") for n in range(2)]
    with pytest.raises(DataError, match="--sort=name"):
        packed(tar(source / "unsorted.tar", members), out)
    whole = tar(source / "a.tar", members[:2]).read_bytes()
    with pytest.raises(DataError, match="damaged"):
        packed(write(source / "a.tar", whole.replace(b"1.txt", b"2.txt")), out)
    with pytest.raises(DataError, match="truncated"):
        packed(write(source / "a.tgz", gzip.compress(whole)[:-4]), out)
    with pytest.raises(OptionError, match="unknown column 'tex'"):
        packed(write(source / "a.tar", whole), out, label=("tex",))
    assert packed(write(source / "joined.tar", whole + whole), out).samples() == 4
