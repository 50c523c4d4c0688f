"""Folders of images: which are found, their labels, and how they are cropped."""

import logging
import os
import pickle
import unicodedata
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from hpc_dl.data import image_folder, list_images
from hpc_dl.data.listing import find_splits
from hpc_dl.errors import DataError, OptionError

pytestmark = pytest.mark.system


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Make three red and two blue images of several shapes."""
    for name, colour, shapes in (
        ("red", (255, 0, 0), [(40, 60), (60, 40), (33, 33)]),
        ("blue", (0, 0, 255), [(64, 32), (100, 100)]),
    ):
        (tmp_path / name / "deeper").mkdir(parents=True)
        for i, shape in enumerate(shapes):
            where = tmp_path / name / ("deeper" if i else "") / f"{i}.PNG"
            Image.new("RGB", shape, colour).save(where)
        (tmp_path / name / "notes.txt").write_text("no picture")
    return tmp_path


def test_hidden_files_and_folders_are_ignored(folder: Path) -> None:
    """Archives from other systems contain them, and notebooks create them."""
    (folder / "red" / "._0.png").write_bytes(b"no picture")
    for hidden in (folder / ".checkpoints", folder / "red" / ".trash"):
        hidden.mkdir()
        Image.new("RGB", (20, 20)).save(hidden / "old.png")
    assert list_images(folder).names == ("blue", "red")
    assert len(image_folder(folder, 16)) == 5


def test_links_to_folders_are_followed(
    folder: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    linked = tmp_path_factory.mktemp("linked")
    (linked / "colours").mkdir()
    (linked / "colours" / "red").symlink_to(folder / "red")
    assert len(image_folder(linked, 16)) == 3


def test_links_to_a_folder_that_contains_them_are_ignored(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise images would come many times, with wrong labels, and without end."""
    expected = list_images(folder)
    links = [folder / "all", folder / "red" / "up", folder / "red" / "deeper" / "again"]
    for link, target in zip(links, ["..", "..", "../deeper"], strict=True):
        link.symlink_to(target)
    found = list_images(folder)
    assert (found.names, found.paths) == (expected.names, expected.paths)
    for link in links:
        assert f"{link} is not followed" in caplog.text


def test_a_link_out_of_the_folder_and_back_is_ignored(folder: Path, tmp_path: Path) -> None:
    elsewhere = tmp_path / ".elsewhere"
    elsewhere.mkdir()
    (folder / "red" / "more").symlink_to(elsewhere)
    (elsewhere / "back").symlink_to(folder / "red")
    assert len(list_images(folder).paths) == 5


def test_images_have_many_endings(tmp_path: Path) -> None:
    (tmp_path / "only").mkdir()
    names = ["a.jfif", "b.JPE", "c.gif", "d.pgm", "e.jpeg", "f.tga", "g.jp2"]
    for name in names:
        Image.new("L", (20, 20)).save(tmp_path / "only" / name)
    assert list_images(tmp_path).paths == tuple(f"only/{name}" for name in names)


def test_the_number_of_images_is_logged(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    (folder / "blue" / "phone.HEIC").touch()
    (folder / "loose.jpg").touch()
    with caplog.at_level(logging.INFO):
        list_images(folder)
    assert f"{folder}: 5 images in 2 classes; left out: 2 .txt, 1 " in caplog.text
    assert "1 .heic" in caplog.text
    assert "1 files beside the directories" in caplog.text


def test_an_unreadable_folder_is_an_error_that_names_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tests may run as root, who can read all files."""
    scan, locked = os.scandir, folder / "red" / "deeper"

    def scandir(path):  # type: ignore[no-untyped-def]
        if Path(path) == locked:
            raise PermissionError(13, "Permission denied")
        return scan(path)

    monkeypatch.setattr(os, "scandir", scandir)
    with pytest.raises(DataError, match=r"deeper: cannot be read \(Permission denied\)"):
        list_images(folder)


def test_test_images_get_the_labels_of_the_training_images(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Some classes may have none, and macOS encodes accents differently."""
    composed = "caf\u00e9"
    (folder / "blue").rename(folder / unicodedata.normalize("NFD", composed))
    classes = ("a", composed, "red", "z")
    with caplog.at_level(logging.INFO):
        found = list_images(folder, classes)
    assert found.names == classes
    assert found.labels.tolist() == [1, 1, 2, 2, 2]
    assert "5 images in 2 classes; none of a, z" in caplog.text
    with pytest.raises(DataError, match="images do not have: red; the training classes are"):
        list_images(folder, [composed])


@pytest.mark.parametrize(
    ("there", "expected"),
    [
        ("train val test", "val"),
        ("train valid test", "valid"),
        ("Training Validation", "Validation"),
        ("train test", "test"),
        ("train unlabelled/test", None),
        ("train test/unknown", None),
        ("train", None),
    ],
)
def test_the_test_folder_has_several_names(
    there: str, expected: str | None, tmp_path: Path
) -> None:
    for name in there.split():
        (tmp_path / name.removeprefix("unlabelled/")).mkdir(parents=True)
        if "/" not in name:
            (tmp_path / name / "cat").mkdir()
    train, test = find_splits(tmp_path)
    assert train.name == there.split()[0]
    assert (test and test.name) == expected


def test_a_data_set_without_training_images_is_refused(folder: Path) -> None:
    with pytest.raises(DataError, match=r"no directory train/.* it has blue, red"):
        find_splits(folder)
    with pytest.raises(DataError, match="cannot be read"):
        find_splits(folder / "nothing")


def test_ranks_share_one_listing(folder: Path) -> None:
    """A rank that lacks a file names it, and keeps the numbers of the others."""
    listing = list_images(folder)
    missing = folder / listing.paths[1]
    missing.unlink()
    found = image_folder(folder, 16, listing=listing)
    assert len(found) == 5
    assert found.batch(np.array([4])).labels.tolist() == [1]
    with pytest.raises(DataError, match="falsify an evaluation") as raised:
        found.batch(np.array([1]))
    assert f"{missing}: cannot be decoded" in str(raised.value)


def test_an_image_folder_that_has_decoded_can_be_pickled(folder: Path) -> None:
    found = image_folder(folder, 16)
    images = found.batch(np.arange(5)).images
    again = pickle.loads(pickle.dumps(found))
    np.testing.assert_array_equal(again.batch(np.arange(5)).images, images)


@pytest.mark.parametrize("augment", [False, True])
def test_image_folder_labels_by_sorted_folder(folder: Path, augment: bool) -> None:
    found = image_folder(folder, 16, augment=augment)
    assert found.names == ("blue", "red")
    assert (len(found), found.classes) == (5, 2)
    images, labels = found.batch(np.array([4, 0]))
    assert (images.shape, images.dtype) == ((2, 3, 16, 16), np.float32)
    assert labels.tolist() == [1, 0]
    red = (np.array([1, 0, 0]) - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]
    np.testing.assert_allclose(images[0].mean((1, 2)), red, rtol=1e-5)


def test_no_indices_give_an_empty_batch(folder: Path) -> None:
    images, labels = image_folder(folder, 16).batch(np.empty(0, np.int64))
    assert (images.shape, labels.shape) == ((0, 3, 16, 16), (0,))


def test_the_middle_is_seven_eighths_of_the_shorter_side(tmp_path: Path) -> None:
    """A white frame of 1/16 around black must be cut off exactly."""
    (tmp_path / "only").mkdir()
    pixels = np.full((128, 128, 3), 255, np.uint8)
    pixels[8:120, 8:120] = 0
    Image.fromarray(pixels).save(tmp_path / "only" / "frame.png")
    images, _ = image_folder(tmp_path, 112).batch(np.array([0]))
    assert np.ptp(images, axis=(2, 3)).max() == 0


def test_random_crops_depend_on_seed_epoch_and_number_alone(tmp_path: Path) -> None:
    (tmp_path / "only").mkdir()
    pixels = np.random.default_rng(0).integers(0, 256, (48, 48, 3), np.uint8)
    for name in "ab":
        Image.fromarray(pixels).save(tmp_path / "only" / f"{name}.png")
    found = image_folder(tmp_path, 8, augment=True, seed=1)
    first = found.batch(np.array([0, 1]), epoch=2).images
    swapped = found.batch(np.array([1, 0]), epoch=2).images
    np.testing.assert_array_equal(first, swapped[::-1])
    others = [
        first[1],
        found.batch(np.array([0]), epoch=3).images[0],
        image_folder(tmp_path, 8, augment=True, seed=2).batch(np.array([0]), epoch=2).images[0],
    ]
    assert all((other != first[0]).any() for other in others)


def test_half_of_the_random_crops_are_mirrored(tmp_path: Path) -> None:
    (tmp_path / "only").mkdir()
    ramp = np.broadcast_to(np.arange(64, dtype=np.uint8)[None, :, None], (64, 64, 3))
    Image.fromarray(np.ascontiguousarray(ramp)).save(tmp_path / "only" / "ramp.png")
    found = image_folder(tmp_path, 8, augment=True)
    rising = sum(
        bool(np.diff(found.batch(np.array([0]), epoch).images[0, 0, 4]).mean() > 0)
        for epoch in range(200)
    )
    assert 70 <= rising <= 130


def test_a_broken_image_is_replaced_by_the_next(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """With its label; and training continues."""
    found = image_folder(folder, 16, augment=True)
    broken = folder / found.listing.paths[1]
    broken.write_bytes(broken.read_bytes()[:60])
    for _ in range(2):
        images, labels = found.batch(np.array([0, 1]))
        assert labels.tolist() == [0, 1]
    (record,) = caplog.records
    broken.write_bytes((folder / found.listing.paths[2]).read_bytes())
    np.testing.assert_array_equal(images[1], found.batch(np.array([1])).images[0])
    assert str(broken) in record.getMessage()


def test_a_data_set_of_broken_images_is_refused(folder: Path) -> None:
    found = image_folder(folder, 16, augment=True)
    for path in found.listing.paths:
        (folder / path).unlink()
    for _ in range(2):
        with pytest.raises(DataError, match="So far, 5 of 5 images could not be decoded"):
            found.batch(np.arange(5))


def test_folders_without_images_are_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="cannot be read"):
        image_folder(tmp_path / "nothing")
    with pytest.raises(DataError, match="has no subdirectories"):
        image_folder(tmp_path)
    (tmp_path / "empty").mkdir()
    with pytest.raises(DataError, match="empty has no images"):
        image_folder(tmp_path)
    with pytest.raises(OptionError, match="size=0"):
        image_folder(tmp_path, 0)
