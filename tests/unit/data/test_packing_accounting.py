"""Property: in any layout, each input is packed with its split and label, or named as left out."""

import csv
import io
import json
import os
import random
import wave
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from PIL import Image

from hpc_dl.data.packing.destination import LEFT_OUT
from unit.data.packing_sources import packed, picture, samples, tar, write

pytestmark = pytest.mark.system


Tree = dict[str, bytes]
SPELLINGS = {"train": ["train", "Training"], "val": ["val", "validation"], "test": ["test"]}
CLASSES = ("bird", "café", "dog")
FOLDERS = ["split/class", "class/split"]
LABEL_FILES = ["metadata per split", "one metadata", "split column", "identifiers", "captions"]
TABLES = ["table per split", "table with split column", "document"]
LAYOUTS = [*FOLDERS, *LABEL_FILES, *TABLES, "webdataset"]
#: The seeds that always run: five for each layout, and some that once failed.
FAST = {*range(55), 111, 465}


class Item(NamedTuple):
    name: str
    split: str
    folder: str
    """How the split is spelled."""
    label: str
    content: bytes


def content(ending: str, number: int) -> bytes:
    file = io.BytesIO()
    if ending == "png":
        return picture(number, shape=(2, 3))
    if ending == "npy":
        np.save(file, np.full((2, 3), number, np.int16))
    elif ending == "wav":
        with wave.open(file, "wb") as sound:
            sound.setparams((1, 2, 8000, 0, "NONE", ""))
            sound.writeframes(b"%08d" % number)
    else:
        return b"text %d" % number
    return file.getvalue()


def table(rows: list[dict[str, Any]], ending: str) -> bytes:
    if ending == "jsonl":
        return "".join(json.dumps(row) + "\n" for row in rows).encode()
    if ending == "parquet":
        arrow, file = pytest.importorskip("pyarrow"), io.BytesIO()
        pytest.importorskip("pyarrow.parquet").write_table(arrow.Table.from_pylist(rows), file)
        return file.getvalue()
    text = io.StringIO()
    writer = csv.DictWriter(text, list(rows[0]), delimiter="\t" if ending == "tsv" else ",")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue().encode()


class Case:
    """A random dataset, the files that store it, and what must be reported as left out."""

    def __init__(self, seed: int):
        self.random = random.Random(seed)
        choose = self.random.choice
        self.layout = LAYOUTS[seed % len(LAYOUTS)]
        self.ending = "txt" if self.layout in TABLES else choose(["png", "png", "wav", "npy"])
        self.items: list[Item] = []
        for split in choose([["train", "test"], ["train", "val"], list(SPELLINGS)]):
            folder = choose(SPELLINGS[split])
            for label in CLASSES[: choose([2, 3]) if split == "train" else 2]:
                for _ in range(self.random.randint(2, 3)):
                    n = len(self.items)
                    self.items.append(Item(f"n{n}", split, folder, label, content(self.ending, n)))
        self.named: list[str] = []
        self.options: dict[str, Any] = {"shard_size": choose([20_000, 10**6, 10**6])}
        self.tree = self._files()
        for name in self.random.sample(["notes.xml", "extra/boxes.mat", "README"], choose([0, 2])):
            self.tree[name] = b"x"
            self.named.append(name.partition("/")[0])  # it may end up in extra.zip

    def _files(self) -> Tree:
        items, ending = self.items, self.ending
        if self.layout in FOLDERS:
            return self._folders()
        if self.layout == "webdataset":
            return self._webdataset()
        if self.layout in TABLES:
            return self._tables()
        form = self.random.choice(["csv", "tsv", "jsonl", "parquet"])
        tree, tables = Tree(), dict[str, list[dict[str, Any]]]()
        for item in items:
            file, row = f"{item.name}.{ending}", dict[str, Any](label=item.label)
            path = f"{item.folder}/{file}"
            if self.layout == "metadata per split":
                name, row["file_name"] = f"{item.folder}/metadata.{form}", file
            elif self.layout == "one metadata":
                name, row["file_name"] = f"metadata.{form}", path
            elif self.layout == "captions":  # the classes are only in the paths
                path = f"{item.folder}/{item.label}/{file}"
                name, row = f"metadata.{form}", {"file_name": path, "caption": "a caption"}
            elif self.layout == "split column":
                name, path = f"labels.{form}", f"clips/{file}"
                row |= {"path": file, "split": item.folder}
            else:
                name, path = f"{item.folder}.{form.replace('parquet', 'csv')}", f"data/{file}"
                row = {"id": item.name, "species": item.label}
                kind = {"png": "image", "wav": "bytes", "npy": "array"}[ending]
                self.options |= {"column": (f"id:{kind}",), "label": ("species",)}
            tree[path] = item.content
            tables.setdefault(name, []).append(row)
        if self.random.random() < 0.5:
            tree[path.replace(item.name, "unlisted")] = content(ending, 999)
            self.named.append(f"unlisted.{ending}")
        if self.random.random() < 0.5:
            gone = {key: value.replace(item.name, "missing") for key, value in row.items()}
            tables[name].append(gone)
            self.named.append("missing")
        return tree | {name: table(rows, name.rpartition(".")[2]) for name, rows in tables.items()}

    def _folders(self) -> Tree:
        tree = {}
        for item in self.items:
            names = [item.folder, item.label][:: 1 if self.layout == "split/class" else -1]
            folder = "/".join(names)
            tree[f"{folder}/{item.name}.{self.ending}"] = item.content
        if self.random.random() < 0.5:
            tree[f"{folder}/broken.{self.ending}"] = b""
            self.named.append("broken")
        if self.layout == "split/class" and self.random.random() < 0.5:
            tree[f"unsorted/stray.{self.ending}"] = content(self.ending, 999)
            self.named.append("stray")
        return tree

    def _webdataset(self) -> Tree:
        self.options["class_names"] = CLASSES
        tree = {}
        for item in self.items:
            tree[f"{item.folder}/{item.name}.{self.ending}"] = item.content
            tree[f"{item.folder}/{item.name}.cls"] = b"%d" % CLASSES.index(item.label)
        return tree

    def _tables(self) -> Tree:
        form = self.random.choice(["csv", "tsv", "jsonl", "parquet"])
        tables: dict[str, list[dict[str, Any]]] = {}
        for item in self.random.sample(self.items, len(self.items)):
            row = {"text": item.content.decode(), "label": item.label, "unused": 1, "void": None}
            if self.layout == "table with split column":
                tables.setdefault("all", []).append(row | {"split": item.folder})
            else:
                tables.setdefault(item.folder, []).append(row)
        if self.random.random() < 0.5:
            self.options |= {"column": ("text",), "label": ("label",)}
            self.named.append("unused")
        self.named.append("void")
        if self.layout == "document":
            self.named.append("version")
            indent = self.random.choice([None, 1])
            return {"data.json": json.dumps({"version": 1, **tables}, indent=indent).encode()}
        return {f"{name}.{form}": table(rows, form) for name, rows in tables.items()}

    def store(self, root: Path) -> Path:
        """Write the files into a directory or into archives, and return the source."""
        if self.layout == "webdataset":
            data = [each for each in self.tree.items() if each[1] != b"x"]
            for name in self.tree.keys() - dict(data).keys():
                write(root / name, self.tree[name])
            cut = 2 * self.random.randrange(1, len(self.items))
            tar(root / "part-0.tar", data[:cut])
            return tar(root / "part-1.tar.gz", data[cut:], "w:gz").parent
        if self.layout == "document":
            self.options["format"] = "jsonl"
        wrapper = self.random.choice(["", "dataset/", "a/b/"])
        members = [(wrapper + name, data) for name, data in self.tree.items()]
        self.random.shuffle(members)
        container = self.random.choice(["directory", "tar", "tar.gz", "zip", "zip per folder"])
        if container.startswith("tar"):
            return tar(root / f"all.{container}", members, "w:gz" if "gz" in container else "w")
        for name, data in members:
            if container == "directory" or (container != "zip" and "/" not in name):
                write(root / name, data)
                continue
            root.mkdir(exist_ok=True)
            stem = "all" if container == "zip" else name.partition("/")[0]
            with zipfile.ZipFile(root / f"{stem}.zip", "a") as archive:
                archive.writestr(name, data)
        return root / "all.zip" if container == "zip" else root


def check(seed: int, folder: Path) -> None:
    case, out = Case(seed), folder / "out"
    manifest = packed(case.store(folder / "source"), out, **case.options)
    (label,) = manifest.labels
    contents = {item.content for item in case.items}
    found = [
        (split, label.classes[int(sample[label.name])], *(contents & set(sample.values())))
        for split in manifest.splits
        for sample in samples(out, split)
    ]
    assert sorted(found) == sorted((item.split, item.label, item.content) for item in case.items)
    lines = (out / LEFT_OUT).read_text().splitlines() if case.named else []
    assert [name for name in case.named if not any(name in line for line in lines)] == []
    reported = sum(group["count"] for group in manifest.details.get("left_out", ()))
    assert reported + manifest.details.get("skipped", 0) == len(lines) == len(case.named)


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[] if n in FAST else pytest.mark.slow) for n in range(660)]
)
def test_every_input_is_packed_or_named(seed: int, tmp_path: Path) -> None:
    check(seed, tmp_path)


@pytest.mark.parametrize("pixels", [None, "rgb"])
@pytest.mark.parametrize("listed", [False, True])
def test_every_page_is_packed_or_named(pixels: str | None, listed: bool, tmp_path: Path) -> None:
    pages = [Image.fromarray(np.full((4, 4), n, np.uint8)) for n in range(3)]
    path = write(tmp_path / "source" / "stack.tif", b"")
    pages[0].save(path, save_all=True, append_images=pages[1:])
    if listed:
        write(path.with_name("metadata.csv"), "file_name,label\nstack.tif,cell\n")
    manifest = packed(path.parent, tmp_path / "out", pixels=pixels)
    if pixels is None:
        stored = np.load(io.BytesIO(samples(tmp_path / "out")[0]["image"]))
        assert stored[:, 0, 0].tolist() == [0, 1, 2]
    else:
        (group,) = manifest.details["left_out"]
        assert (group["kind"], group["count"], group["names"]) == ("page", 2, ["stack.tif"])
