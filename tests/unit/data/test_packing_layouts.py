"""Sources as they are published: no split, label or value is lost without a word."""

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpc_dl.data.packed.manifest import UNFINISHED, DatasetManifest
from hpc_dl.data.packing import formats
from hpc_dl.errors import DataError, OptionError
from unit.data.packing_sources import (
    class_folders,
    encoded,
    files,
    json_lines,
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


def counts(manifest: DatasetManifest) -> dict[str, int]:
    return {split: manifest.samples(split) for split in manifest.splits}


def parquet(path: Path, columns: dict[str, list[Any]], **features: Any) -> Path:
    arrow = pytest.importorskip("pyarrow")
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    table = arrow.table(columns).replace_schema_metadata(metadata)
    pytest.importorskip("pyarrow.parquet").write_table(table, write(path, b""))
    return path


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ({"train-0": 2, "test-0": 1, "unsupervised-0": 9}, {"train": 2, "test": 1, "other": 9}),
        ({"data": 9, "valid": 1}, {"train": 9, "val": 1}),
        ({"train.json/part-0": 2, "test.json/part-0": 1}, {"train": 2, "test": 1}),
        ({"split=train/0": 2, "split=val/0": 1}, {"train": 2, "val": 1}),
        ({"train_test/train": 2, "train_test/test": 1}, {"train": 2, "test": 1}),
    ],
)
def test_test_data_never_joins_the_training_data(rows, expected, source: Path, out: Path) -> None:
    for name, count in rows.items():
        json_lines(source / f"{name}.jsonl", [{"a": 1}] * count)
    assert counts(packed(source, out)) == expected


def test_texts_that_are_not_taken_for_a_split_are_named(source: Path, out: Path, caplog) -> None:
    write(source / "corpus.txt", "a" * 100)
    write(source / "valid.txt", "b")
    assert list(packed(source, out, tokenizer="bytes").splits) == ["train"]
    assert "valid.txt" in caplog.text


@pytest.mark.parametrize("names", [("train2017", "val2017"), ("train", "val1")])
def test_folders_of_splits_are_no_classes(names, source: Path, out: Path) -> None:
    for name in names:
        write(source / name / "1.png", picture(0))
    write(source / "annotations" / "instances.json", "{}")
    manifest = packed(source, out, format="images")
    assert (counts(manifest), manifest.classes) == ({"train": 1, "val": 1}, ())


@pytest.mark.parametrize("names", [("bullet_train", "cat", "test_tube"), ("a_train", "b_train")])
def test_classes_are_no_splits(names, source: Path, out: Path) -> None:
    assert packed(class_folders(source, 1, names), out).classes == names


def test_files_that_are_all_named_after_splits_are_not_mixed(source: Path, out: Path) -> None:
    for seed, name in enumerate(("cat/train_1", "cat/test_1", "dog/train_1", "dog/test_1")):
        write(source / f"{name}.png", picture(seed))
    with pytest.raises(DataError, match="--split train"):
        packed(source, out)
    assert counts(packed(source, out, split="train")) == {"train": 4}
    write(source / "cat" / "tabby.png", picture(4))
    assert counts(packed(source, out.with_name("other"))) == {"train": 5}


def test_two_folders_of_one_split_are_both_kept(source: Path, out: Path) -> None:
    for each, name in enumerate(("dev", "val", "train"), 1):
        class_folders(source / name, each)
    assert counts(packed(source, out)) == {"train": 6, "val": 4, "dev": 2}


def test_a_folder_named_images_is_no_class(source: Path, out: Path) -> None:
    class_folders(source / "train", 1)
    write(source / "val" / "images" / "0.png", picture(0))
    assert counts(packed(source, out)) == {"train": 2, "val-unlabelled": 1}


@pytest.mark.parametrize("folder", ["", "train", "data/train"])
def test_metadata_is_found_behind_many_images(folder, source: Path, out: Path, monkeypatch) -> None:
    monkeypatch.setattr(formats, "_LOOKED_AT", 3)
    rows = [{"file_name": f"{n}.png", "label": "cat"} for n in range(3)]
    for row in rows:
        write(source / folder / row["file_name"], picture(0))
    json_lines(source / folder / "metadata.jsonl", rows)
    assert packed(source, out).classes == ("cat",)


def test_images_without_metadata_are_named(source: Path, out: Path, caplog) -> None:
    for name in ("train/1.png", "test/1.png"):
        write(source / name, picture(0))
    json_lines(source / "train" / "metadata.jsonl", [{"file_name": "1.png"}])
    assert counts(packed(source, out)) == {"train": 1}
    assert "(no row of a table refers to it): test/1.png" in caplog.text


@pytest.mark.parametrize("name", ["mask", "segmentation_mask"])
@pytest.mark.parametrize("format", ["parquet", "webdataset"])
def test_a_mask_that_is_no_label_keeps_its_values(format, name, source: Path, out: Path) -> None:
    mask = encoded(np.random.default_rng(0).choice(np.array([0, 200], np.uint8), (8, 12)))
    if format == "parquet":
        parquet(source / "a.parquet", {name: [mask], "label": [0]})
    else:
        tar(source / "a.tar", [(f"1.{name}.png", mask), ("1.cls", b"0")])
    manifest = packed(source, out, resize=4, label=("label",))
    assert [column.name for column in manifest.labels] == ["label"]
    assert set(np.unique(opened(samples(out)[0][name]))) == {0, 200}


def test_class_names_of_lists_are_kept(source: Path, out: Path) -> None:
    feature = {"_type": "List", "feature": {"_type": "ClassLabel", "names": ["O", "PER"]}}
    manifest = packed(parquet(source / "a.parquet", {"tags": [[0, 1]]}, tags=feature), out / "1")
    assert manifest.details["classes"] == {"tags": ["O", "PER"]}
    assert packed(out / "1", out / "2").details["classes"] == manifest.details["classes"]


def test_files_that_a_table_names_are_read(source: Path, out: Path) -> None:
    write(source / "a.wav", b"sound")
    audio = [{"bytes": None, "path": name} for name in ("a.wav", "gone.wav")]
    manifest = packed(parquet(source / "a.parquet", {"audio": audio}), out)
    assert [sample["audio"] for sample in samples(out)] == [b"sound"]
    assert "gone.wav: there is no such file" in manifest.details["skipped_reasons"][0]


def test_columns_in_the_names_of_folders_are_named(source: Path, out: Path, caplog) -> None:
    for name in ("cat", "dog"):
        parquet(source / f"kind={name}" / "0.parquet", {"a": [1]})
    packed(source, out)
    assert "without partitions): kind" in caplog.text


@pytest.mark.parametrize(
    ("folders", "named"),
    [(("de", "en"), True), (("de/train", "en/train"), True), (("train", "test"), False)],
)
def test_configurations_that_are_packed_as_one_are_named(
    source: Path, out: Path, caplog, folders: tuple[str, ...], named: bool
) -> None:
    name = "0000.parquet" if "train" in folders[0] else "train-00000-of-00001.parquet"
    for folder in folders:
        parquet(source / folder / name, {"a": [1]})
    assert packed(source, out).samples() == 2
    assert ("the directories de, en are packed as one" in caplog.text) == named
    assert ("packed as one" in caplog.text) == named


def test_sentences_as_classes_are_named(source: Path, out: Path, caplog) -> None:
    packed(json_lines(source / "a.jsonl", ({"target": f"It is no {n}."} for n in range(101))), out)
    assert "--label target:text" in caplog.text


def test_damage_gets_no_new_checksum(source: Path, out: Path) -> None:
    shard = packed(json_lines(source / "a.jsonl", [{"text": "intact"}]), out / "1").shards()[0]
    path = out / "1" / shard.path
    write(path, path.read_bytes().replace(b"intact", b"broken"))
    with pytest.raises(DataError, match="does not match its checksum"):
        packed(out / "1", out / "2")


def test_a_source_in_the_destination_is_not_removed(out: Path) -> None:
    (out / UNFINISHED).mkdir(parents=True)  # of a pack that was killed
    source = tar(out / "mine-000000.tar", [("1.txt", b"a")])
    before = files(out)
    with pytest.raises(OptionError, match="choose an output directory"):
        packed(source, out)
    assert files(out) == before


@pytest.mark.parametrize("pattern", ["fraud{}", "KDD{}+", "{}Data", "{} (1)", "House {} Set"])
def test_split_names_need_no_separator(pattern: str, source: Path, out: Path) -> None:
    for name, count in (("Train", 2), ("Test", 1)):
        json_lines(source / f"{pattern.format(name)}.jsonl", [{"a": 1}] * count)
    assert counts(packed(source, out)) == {"train": 2, "test": 1}


def test_split_names_inside_other_words_do_not_count(source: Path, out: Path) -> None:
    for name in ("strain", "latest", "interval", "blood test"):
        json_lines(source / f"{name}.jsonl", [{"a": 1}])
    assert counts(packed(source, out)) == {"train": 4}


@pytest.mark.parametrize("pattern", ["seg_{0}/seg_{0}", "{} data", "{}set", "fruit{}"])
def test_split_directories_next_to_another_directory(pattern: str, source: Path, out: Path) -> None:
    class_folders(source / pattern.format("train"), 2)
    class_folders(source / pattern.format("test"), 1)
    write(source / pattern.format("pred") / "1.png", picture(0))
    manifest = packed(source, out)
    assert (counts(manifest), manifest.classes) == ({"train": 4, "test": 2}, ("cat", "dog"))
    assert "pred" in (out / "left-out.txt").read_text()


def test_a_label_file_refers_to_the_images_of_its_own_split(source: Path, out: Path) -> None:
    for seed, split in enumerate(("train", "test")):
        for name in (1, 2):
            write(source / split / f"{name}.png", picture(seed))
    write(source / "trainLabels.csv", "id,label\n1,cat\n2,dog\n")
    packed(source, out, column=("id:image",), label=("label",))
    assert [sample["id"] for sample in samples(out)] == [picture(0)] * 2


@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("train/{}.png", "train_masks/{}_mask.png"),
        ("train/{}.png", "train_labels/{}_L.png"),
        ("train_images/{}.png", "train_masks/{}.png"),
        ("scans/{}.png", "scans/{}_mask.png"),
    ],
)
def test_masks_are_not_samples(image: str, mask: str, source: Path, out: Path) -> None:
    pairs = {picture(n): encoded(np.full((8, 12), n, np.uint8)) for n in range(3)}
    for number, pair in enumerate(pairs.items()):
        write(source / image.format(number), pair[0])
        write(source / mask.format(number), pair[1])
    assert counts(packed(source, out)) == {"train": 3}
    assert {sample["image"]: sample["mask"] for sample in samples(out)} == pairs


def test_a_sparse_matrix_is_refused(source: Path, out: Path) -> None:
    path = write(source / "counts.npz", b"")
    np.savez(path, data=[1.0, 2.0], indices=[0, 1], indptr=[0, 1, 2], shape=[2, 2], format=b"csr")
    with pytest.raises(DataError, match=r"sparse matrix.*toarray"):
        packed(path, out)


def test_directories_above_splits_with_classes_are_ambiguous(source: Path, out: Path) -> None:
    for name in ("small/train", "small/test", "large/train", "large/test"):
        class_folders(source / name, 1)
    with pytest.raises(DataError, match=r"ambiguous.*large.*cat, dog"):
        packed(source, out)


def test_each_class_may_have_its_own_mask_directory(source: Path, out: Path) -> None:
    for seed, name in enumerate(("ill/images", "ill/masks", "well/images", "well/masks")):
        write(source / name / "1.png", picture(seed))
    packed(source, out, shuffle=False)
    found = [(sample["label"], sample["image"], sample["mask"]) for sample in samples(out)]
    assert found == [(b"0", picture(0), picture(1)), (b"1", picture(2), picture(3))]


@pytest.mark.parametrize(
    ("names", "warns"), [(("JPEGImages", "SegmentationClass"), True), (("mask", "no_mask"), False)]
)
def test_masks_that_become_samples_are_named(names, warns, source: Path, out: Path, caplog) -> None:
    packed(class_folders(source, 1, names), out)
    assert ("--masks" in caplog.text) == warns


def test_numbered_parts_of_a_download_are_not_classes(source: Path, out: Path) -> None:
    for part in (1, 2):
        write(source / f"images_part_{part}" / f"a{part}.png", picture(part))
    write(source / "lesions.csv", "image,dx,age\na1.png,nv,30\na2.png,mel,40\n")
    assert not any(column.label for column in packed(source, out).columns)


def test_a_class_directory_is_listed_once(source: Path, out: Path, monkeypatch) -> None:
    """Listing ImageNet on a shared file system is slow."""
    for split in ("train", "val"):
        class_folders(source / split, 1)
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(str(path)) or scandir(path))
    packed(source, out)
    assert [listed.count(str(source / split / "dog")) for split in ("train", "val")] == [1, 1]
