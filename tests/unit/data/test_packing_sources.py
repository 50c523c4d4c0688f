"""Packing archives, label files, JSON documents and compressed text."""

import bz2
import gzip
import json
import lzma
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.data.packed.manifest import DatasetManifest, read_manifest
from hpc_dl.data.packing import pack as packing
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.workers import Workers
from hpc_dl.errors import DataError
from unit.data.packing_sources import (
    array,
    class_folders,
    files,
    json_lines,
    packed,
    picture,
    samples,
    tar,
    write,
)

pytestmark = pytest.mark.system


ROWS = [{"text": f"t{n}", "label": n % 2} for n in range(4)]
PNG = picture(0)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return tmp_path / "source"


@pytest.fixture
def out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    return tmp_path / "out"


def tree(root: Path, names: str, **tables: str) -> Path:
    for name in names.split():
        write(root / name, PNG)
    for name, text in tables.items():
        write(root / f"{name}.csv", text)
    return root


def counts(manifest: DatasetManifest) -> dict[str, int]:
    return {split: manifest.samples(split) for split in manifest.splits}


@pytest.mark.parametrize(
    ("names", "tables", "message"),
    [
        ("cat/1.png dog/1.png test/1.png", {}, "into train/; for a class, pass --split train"),
        ("a/1.png b/1.png", {"labels": "file,label\n1.png,x\n"}, r"a/1\.png or .*b/1\.png"),
        ("1.png 2.png", dict.fromkeys("ab", "file,label\n1.png,x\n2.png,y"), "pass one of the two"),
        ("a.png b.png c.png", {"labels": "a.png,x\nb.png,y\nc.png,z\n"}, "no header row|--header"),
    ],
)
def test_an_ambiguous_layout_names_the_choices(names, tables, message, source, out) -> None:
    with pytest.raises(DataError, match=message):
        packed(tree(source, names, **tables), out)
    assert not out.exists()


def test_label_files_in_two_formats_are_ambiguous(source: Path, out: Path) -> None:
    tree(source, "1.png", metadata="file_name,label\n1.png,cat\n")
    json_lines(source / "metadata.jsonl", [{"file_name": "1.png", "label": "dog"}])
    with pytest.raises(DataError, match=r"--format csv for .*--format jsonl for"):
        packed(source, out)
    assert packed(source, out, format="jsonl").classes == ("dog",)


def test_a_class_may_be_named_test(source: Path, out: Path) -> None:
    manifest = packed(tree(source, "cat/1.png test/1.png"), out, split="train")
    assert (counts(manifest), manifest.classes) == ({"train": 2}, ("cat", "test"))


@pytest.mark.parametrize(
    ("names", "splits", "classes"),
    [
        ("images/1.png images/2.png", {"train": 2}, ""),
        (
            "train/train/a/1.png train/train/b/1.png test/test/a/1.png",
            {"train": 2, "test": 1},
            "ab",
        ),
        ("train/a/1.png train/b/1.png test_set/b/1.png", {"train": 2, "test": 1}, "ab"),
        ("train/1.png val/a/1.png val/b/1.png", {"train": 1, "val": 2}, "ab"),
        ("x/images/1.png x/masks/1.png", {"train": 1}, ""),
    ],
)
def test_directories_keep_their_meaning(names, splits, classes, source, out) -> None:
    manifest = packed(tree(source, names), out)
    assert (counts(manifest), manifest.classes) == (splits, tuple(classes))
    assert "left_out" not in manifest.details


def test_the_layout_of_a_kaggle_competition(source: Path, out: Path) -> None:
    tables = {"train": "id,breed\n1,pug\n2,collie\n", "sample_submission": "id,breed\n1,pug\n"}
    tree(source, "train/1.png train/2.png test/1.png", **tables)
    with pytest.raises(DataError, match=r"--column NAME:image.*--format csv.*--format images"):
        packed(source, out / "directory")
    assert [x.type for x in packed(source, out / "csv", format="csv").columns].count("image") == 0
    options = {"column": ("id:image",), "label": ("breed",), "shuffle": False}
    manifest = packed(source, out / "directory", **options)
    assert (counts(manifest), manifest.classes) == ({"train": 2}, ("collie", "pug"))
    names = {name for group in manifest.details["left_out"] for name in group["names"]}
    assert names == {"sample_submission.csv", "test/1.png"}
    packed(source / "train.csv", out / "table", **options)
    assert samples(out / "table") == samples(out / "directory")
    assert [sample["id"] for sample in samples(out / "table")] == [PNG] * 2


@pytest.mark.parametrize("column", ["rooms", "id", "file_name"])
@pytest.mark.parametrize("value", ["2", "a", "2.png"])
def test_a_table_gets_neighboring_files_only_on_request(column, value, source, out) -> None:
    tree(source, "images/2.png images/a.png", houses=f"{column},price\n{value},1.5\n")
    manifest = packed(source / "houses.csv", out / "plain")
    assert [x.name for x in manifest.columns if x.type != "image"] == [column, "price"]
    assert len(manifest.columns) == 2
    packed(source / "houses.csv", out / "named", column=(f"{column}:image",))
    assert PNG in samples(out / "named")[0].values()


def test_the_summary_names_what_is_left_out(source: Path, out: Path) -> None:
    names = [f"{n}.png" for n in range(30)]
    tree(source, " ".join(names), metadata="file_name,label\n0.png,cat\ngone.png,cat\n")
    done = CliRunner().invoke(main, ["data", "pack", str(source), str(out)])
    assert "left out 29 files (no row of a table refers to it): 1.png, " in done.stderr
    assert "left out: 1 broken sample, 29 files; see" in done.stdout
    listed = (out / "left-out.txt").read_text()
    assert all(f"file {name}:" in listed for name in names[1:])
    assert "and 24 more" in CliRunner().invoke(main, ["data", "ls", str(out)]).stdout


def test_a_row_may_refer_to_audio_and_to_a_list_of_images(source: Path, out: Path) -> None:
    write(tree(source, "1.png 2.png") / "a.wav", b"sound")
    row = {"file_name": "a.wav", "frame_file_names": ["1.png", "2.png"], "url": "x/y.png"}
    manifest = packed(json_lines(source / "metadata.jsonl", [row]).parent, out)
    expected = {"audio": b"sound", "frame_0": PNG, "frame_1": PNG, "url": b"x/y.png"}
    assert samples(out) == [{"key": "metadata-1", **expected}]
    assert manifest.columns[0].suffixes == ("audio.wav",)


def test_parts_are_sized_by_the_files_that_a_table_refers_to(source: Path, out: Path) -> None:
    rows = [{"file_name": f"{n}.png"} for n in range(4)]
    json_lines(tree(source, "0.png 1.png 2.png 3.png") / "metadata.jsonl", rows)
    plans = []
    options = PackOptions(shard_size=4 * len(PNG))
    packing.pack(source, out, options, Workers(8, True), announce=plans.append, dry_run=True)
    assert plans[0].workers == 4
    assert plans[0].source_bytes >= 4 * len(PNG)


def test_the_values_of_a_split_column(source: Path, out: Path, caplog) -> None:
    names = ["train", " TRAIN", "\uff54rain", "Valid", "../rest val", None]
    manifest = packed(json_lines(source / "a.jsonl", ({"a": 1, "split": n} for n in names)), out)
    assert counts(manifest) == {"train": 3, "val": 1, "other": 1, "rest-val": 1}
    assert "also creates the splits rest-val" in caplog.text


def test_file_names_in_a_corpus_of_code_stay_text(source: Path, out: Path) -> None:
    write(source / "README.md", "a card")
    json_lines(source / "a.jsonl", ({"file_name": n} for n in ("README.md", "a.py", "b.py")))
    assert [column.type for column in packed(source, out).columns] == ["text"]


def test_a_table_cannot_refer_to_pickles(source: Path, out: Path) -> None:
    write(source / "a.pt", b"x")
    with pytest.raises(DataError, match=r"a\.pt is a pickle"):
        packed(json_lines(source / "metadata.jsonl", [{"file_name": "a.pt"}]).parent, out)


def test_text_files_in_class_directories(source: Path, out: Path) -> None:
    write(source / "neg" / "1.txt", "bäd".encode("utf-16"))
    write(source / "pos" / "1.txt", "good")
    assert packed(source, out, format="files", shuffle=False).classes == ("neg", "pos")
    assert [sample["text"].decode() for sample in samples(out)] == ["bäd", "good"]


def test_dots_in_the_names_of_a_tar_are_ambiguous(source: Path, out: Path) -> None:
    path = tar(source / "a.tar", [(f"{c}.{n}.png", PNG) for c in ("cat", "dog") for n in range(3)])
    with pytest.raises(DataError, match=r"cat\.0\.png and cat\.1\.png.*images.*webdataset"):
        packed(path, out)
    assert packed(path, out / "1", format="images").samples() == 6
    assert packed(path, out / "2", format="webdataset").samples() == 2


def test_an_archive_of_class_archives(source: Path, out: Path) -> None:
    inner = tar(source / "inner.tar", [("1.png", PNG)]).read_bytes()
    path = tar(source / "imagenet_train.tar", [("n01440764.tar", inner), ("n01443537.tar", inner)])
    assert packed(path, out).classes == ("n01440764", "n01443537")


def test_numbered_shards_of_images_are_not_extracted(source: Path, out: Path) -> None:
    for number in range(2):
        tar(source / f"{number:04}.tar", [(f"{number:04}/1.png", PNG)])
    assert packed(source, out).details["source"] == "webdataset"


def test_test_samples_late_in_a_shard_are_refused(source: Path, out: Path) -> None:
    members = [(f"{n}.cls", b"0") for n in range(101)] + [("test/1.cls", b"0")]
    with pytest.raises(DataError, match=r"test/1 seems to be held out.*--split train"):
        packed(tar(source / "a.tar", members), out)


def test_extraction_stays_in_the_destination(source: Path, out: Path) -> None:
    members = [("a/1.png", PNG), ("a/1.png", b""), ("/b/1.png", PNG), ("../../../x.png", PNG)]
    path = tar(source / "a.tar", [*members, ("b/cut.png", PNG[:20])])
    manifest = packed(path, out)
    assert (manifest.samples(), manifest.classes) == (2, ("a", "b"))
    assert not list(out.parent.rglob("x.png"))
    assert sum(group["count"] for group in manifest.details["left_out"]) == 2
    assert manifest.details["skipped_reasons"][0].startswith(f"{path}/b/cut.png")


def test_an_archive_is_extracted_once(source: Path, out: Path, monkeypatch) -> None:
    members = [(f"{name}/{n}.png", picture(n)) for name in "ab" for n in range(4)]
    path, options = tar(source / "a.tar", members), PackOptions(shard_size=8000)
    assert packing.pack(path, out / "dry", options, dry_run=True) is None
    expected = packed(path, out / "undisturbed", shard_size=8000)

    def interrupt(stage: str, done: int, total: int) -> None:
        if stage == "packing" and any((out / "resumed").glob("*/*.receipt")):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        packing.pack(path, out / "resumed", options, Workers(progress=interrupt))
    monkeypatch.delattr(packing, "extract")
    for _ in range(2):
        assert packing.pack(path, out / "resumed", options) == expected
    assert files(out / "resumed") == files(out / "undisturbed")
    assert not (out / "dry").exists()


@pytest.mark.parametrize("damage", [lambda b: b[:-30], lambda b: b.replace(PNG[-20:], bytes(20))])
def test_a_corrupt_zip_is_named(damage, source: Path, out: Path) -> None:
    with zipfile.ZipFile(write(source / "a.zip", b""), "w") as archive:
        archive.writestr("1.png", PNG)
    with pytest.raises(DataError, match=r"a\.zip is truncated"):
        packed(write(source / "a.zip", damage((source / "a.zip").read_bytes())), out)


@pytest.mark.parametrize(
    "text",
    [
        json.dumps(ROWS),
        json.dumps(ROWS, indent=2),
        json.dumps({"version": 1, "data": ROWS}),
        json.dumps({"reviews": ROWS}, indent=2),
        "[\n" + ",\n".join(map(json.dumps, ROWS)) + "\n]",
        '{"data": [\n' + ",\n".join(map(json.dumps, ROWS)) + "]}",
        "".join(json.dumps(row, indent=2) + "\n" for row in ROWS),
        "".join(json.dumps(row) + "\n" for row in ROWS),
    ],
    ids=range(8),
)
def test_the_rows_of_a_json_document(text: str, source: Path, out: Path) -> None:
    packed(write(source / "a.json", text.encode("utf-8-sig")), out, shuffle=False)
    assert [{"text": s["text"].decode(), "label": int(s["label"])} for s in samples(out)] == ROWS


def test_a_json_file_per_sample(source: Path, out: Path) -> None:
    for number in range(2):
        write(source / f"{number}.json", json.dumps({"id": number, "messages": ROWS}, indent=1))
    assert packed(source, out).samples() == 2


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.json", '{"text": {"0": "a"}, "label": {"0": 1}}', "may be rows or columns"),
        ("a.json", json.dumps(ROWS)[:-9], "is not valid JSON"),
        ("a.json", json.dumps(ROWS * 9, indent=1), "a.json is longer than the limit of 300"),
        ("a.jsonl", "{}\n{}\n" + json.dumps({"a": "x" * 300}), "line 3 is longer than the limit"),
    ],
    ids=range(4),
)
def test_json_that_cannot_be_packed(name, text, message, source, out, monkeypatch) -> None:
    for module in ("text.files", "packing.readers.json_lines"):
        monkeypatch.setattr(f"hpc_dl.data.{module}.LONGEST_LINE", 300)
    with pytest.raises(DataError, match=message):
        packed(write(source / name, text), out)


@pytest.mark.parametrize(("ending", "module"), [("gz", gzip), ("bz2", bz2), ("xz", lzma)])
def test_compressed_text(ending: str, module, source: Path, out: Path) -> None:
    write(source / f"a.txt.{ending}", module.compress("día\r\n".encode("utf-16")))
    packed(source, out, tokenizer="bytes", length=6)
    assert [array(sample["tokens"]).tobytes() for sample in samples(out)] == ["día\n\0".encode()]


def test_rows_without_text_are_named(source: Path, out: Path) -> None:
    path = json_lines(source / "a.jsonl", [{"text": "a", "url": "b"}, {"text": ""}])
    groups = packed(path, out, tokenizer="bytes").details["left_out"]
    assert [(each["kind"], *each["names"]) for each in groups] == [
        ("column", "url"),
        ("row", "a.jsonl, row 2"),
    ]


def test_names_do_not_depend_on_the_locale(source: Path, out: Path) -> None:
    class_folders(source / "folders", 1, ["café", "thé"])
    tree(source / "table", "café.png", metadata="file_name,label\ncafé.png,thé\n")
    code = "from hpc_dl.data.packing.pack import Path, pack\n"
    for name in ("folders", "table"):
        code += f"pack(Path({str(source / name)!r}), Path({str(out / name)!r}))\n"
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    subprocess.run(
        [sys.executable, "-c", code], env=os.environ | ascii_only, check=True, timeout=120
    )
    assert read_manifest(out / "folders").classes == ("café", "thé")
    assert {sample["key"] for sample in samples(out / "folders")} == {"café/0", "thé/0"}
    assert samples(out / "table")[0]["image"] == PNG


def test_new_options_do_not_change_released_fingerprints() -> None:
    assert repr(PackOptions()).endswith("shard_size=100000000, seed=0, shuffle=True)")
    assert repr(PackOptions(header=2)).endswith("shuffle=True, header=2)")
