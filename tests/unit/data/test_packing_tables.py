"""Packing JSON Lines, Parquet and text."""

import datetime
import gzip
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.data.packing.readers.text import TextFragment, find_tokenizer, windows
from hpc_dl.errors import DataError, MissingComponentError, OptionError
from unit.data.packing_sources import array, json_lines, packed, picture, samples, tar, write

pytestmark = pytest.mark.system


ROWS = [
    {"text": "café\u2028au lait", "label": "yes", "price": 1, "ids": [1, 2], "more": {"a": 1}},
    {"text": "tea", "label": "no", "price": 2.5, "ids": [3], "more": None},
]


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def types(manifest) -> dict[str, str]:
    return {column.name: column.type + "*" * column.label for column in manifest.columns}


def test_json_lines_keep_their_values(tmp_path: Path, out: Path) -> None:
    source = json_lines(tmp_path / "a.jsonl", ROWS)
    manifest = packed(source, out, shuffle=False, label=("label", "price"))
    expected = {"text": "text", "label": "class*", "price": "float*", "ids": "array"}
    assert types(manifest) == {**expected, "more": "json"}
    assert manifest.classes == ("no", "yes")
    first, second = samples(out)
    assert (first["text"].decode(), first["label"], first["more"]) == (
        ROWS[0]["text"],
        b"1",
        b'{"a": 1}',
    )
    assert (array(first["ids"]).tolist(), second["price"]) == ([1, 2], b"2.5")
    assert "more" not in second


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r").encode("utf-16"),
        lambda text: ("\n" + text.replace("\n", " \n\n")).rstrip().encode(),
        lambda text: gzip.compress(text.encode("utf-8-sig")),
    ],
)
def test_json_lines_as_others_save_them(saved, tmp_path: Path, out: Path) -> None:
    clean = json_lines(tmp_path / "a.jsonl", ROWS)
    other = write(tmp_path / "b.jsonl", saved(clean.read_text()))
    found = []
    for source, size in ((clean, 10**6), (other, 10**6), (other, 100)):
        packed(source, out / f"{source.stem}{size}", shuffle=False, shard_size=size)
        found.append([{**sample, "key": ""} for sample in samples(out / f"{source.stem}{size}")])
    assert found[0] == found[1] == found[2]


def test_classes_that_look_the_same_are_one(tmp_path: Path, out: Path, caplog) -> None:
    names = ["sí", " si\u0301", "Sí"]
    rows = [{"label": name, "n": value} for name, value in zip(names, (1, 2, "n/a"), strict=True)]
    assert packed(json_lines(tmp_path / "a.jsonl", rows), out).classes == ("Sí", "sí")
    assert sorted(sample["label"] for sample in samples(out)) == [b"0", b"1", b"1"]
    assert "both the classes 'Sí' and 'sí'" in caplog.text
    assert "the column n mixes kinds of values" in caplog.text


def test_a_broken_line_is_named_by_its_number_in_the_file(tmp_path: Path, out: Path) -> None:
    source = write(tmp_path / "a.jsonl", f'{{"a": "{"x" * 2000}"}}\n' * 3 + '\n{"a": "cut')
    manifest = packed(source, out, shard_size=4000)
    assert manifest.samples() == 3
    assert "a.jsonl, line 5: is not valid JSON" in manifest.details["skipped_reasons"][0]


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        (json.dumps({"a": ROWS, "b": ROWS}, indent=1), {}, "several lists of rows: a, b"),
        ("\n\n", {}, "has no samples"),
        ("", {}, "has no samples"),
        ('{"a": "é"}'.encode("cp1252"), {}, "--encoding cp1252"),
        (b"\x28\xb5\x2f\xfd", {}, "zstd -d"),
        ('{"label": -5}', {}, "--label label:integer"),
        ('{"a": 1}', {"label": ("b",)}, "unknown column 'b'"),
        ('{"a": 1}', {"label": ("a:flaot",)}, "did you mean 'float'"),
        ('{"a": "x"}', {"label": ("a:float",)}, "row 1, column a: 'x' does not fit"),
        ('{"label": "x"}', {"class_names": ("y",)}, "not among the class names"),
        ('{"label": 1}', {"class_names": ("y",)}, "has the class 1"),
        ('{"a": 1}', {"tokenizer": "bytes"}, "needs a text column"),
        ('{"a": 1}', {"masks": Path()}, "--masks is for the formats images"),
        ('{"a": 1}', {"length": 5}, "no effect without --tokenizer"),
    ],
)
def test_what_cannot_be_packed(content, options, message: str, tmp_path: Path, out: Path) -> None:
    with pytest.raises((DataError, OptionError), match=message):
        packed(write(tmp_path / "a.jsonl", content), out, **options)


def test_a_table_names_images_and_their_labels(tmp_path: Path, out: Path) -> None:
    folder = tmp_path / "source" / "train"
    write(folder / "x" / "1.png", picture(1))
    write(folder / "m.png", picture(2))
    rows = [{"file_name": "x\\1.png", "mask_file_name": "m.png", "age": 31}]
    json_lines(folder / "metadata.jsonl", rows)
    manifest = packed(folder.parent, out, label=("age:float", "mask"))
    assert types(manifest) == {"image": "image", "mask": "mask*", "age": "float*"}
    assert samples(out) == [
        {"key": "metadata-1", "image": picture(1), "mask": picture(2), "age": b"31.0"}
    ]


def test_parquet_of_hugging_face(tmp_path: Path, out: Path) -> None:
    arrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    table = arrow.table(
        {
            "img": [{"bytes": picture(n), "path": None} for n in range(5)],
            "kind": [0, 0, 1, 1, None],
            "vector": arrow.array([[n, 0.5] for n in range(5)], arrow.list_(arrow.float32())),
            "day": [datetime.date(2020, 1, 2)] * 5,
        }
    )
    info = {"info": {"features": {"kind": {"_type": "ClassLabel", "names": ["z", "a", "b"]}}}}
    table = table.replace_schema_metadata({"huggingface": json.dumps(info)})
    source = write(tmp_path / "source" / "README.md", "a card " * 10_000).parent
    for name in ("train", "validation"):
        parquet.write_table(table, source / f"{name}-00000-of-00001.parquet", row_group_size=2)
    manifest = packed(source, out / "1", shuffle=False, shard_size=8000)
    assert types(manifest) == {"img": "image", "kind": "class*", "vector": "array", "day": "json"}
    assert manifest.classes == ("z", "a", "b")
    assert list(manifest.splits) == ["train", "val"]
    found = samples(out / "1", "val")
    assert [sample["img"] for sample in found] == [picture(n) for n in range(5)]
    assert [sample.get("kind") for sample in found] == [b"0", b"0", b"1", b"1", None]
    assert array(found[3]["vector"]).dtype == np.float32
    assert found[3]["day"] == b'"2020-01-02"'
    parquet.write_table(arrow.table({"kind": ["z"]}), source / "x.parquet")
    with pytest.raises(DataError, match=r"column kind has the classes z, a, b .* the type text"):
        packed(source, out / "2")
    with pytest.raises(DataError, match=r"x\.parquet is truncated"):
        packed(write(source / "x.parquet", (source / "x.parquet").read_bytes()[:-9]), out / "2")


@pytest.mark.parametrize("shard_size", [10**6, 2000])
def test_no_token_of_a_text_is_lost(shard_size: int, tmp_path: Path, out: Path) -> None:
    texts = ["".join(f"línea {n} of {name}\n" for n in range(50)) for name in "ab"]
    write(tmp_path / "source" / "a.txt", texts[0].replace("\n", "\r\n").encode("utf-8-sig"))
    write(tmp_path / "source" / "test_b.txt", texts[1][:99].encode("utf-16"))
    options = {"tokenizer": "bytes", "length": 100, "shuffle": False, "shard_size": shard_size}
    packed(tmp_path / "source", out, **options)
    tokens = np.stack([array(sample["tokens"]) for sample in samples(out)])
    assert tokens.shape[1] == 100
    assert tokens.tobytes().replace(b"\0", b"").decode() == texts[0] + texts[1][:99]
    assert texts[0][-9:].encode() + b"\0" in tokens.tobytes()


def test_texts_of_a_table_are_joined_unless_they_have_labels(tmp_path: Path, out: Path) -> None:
    source = json_lines(tmp_path / "a.jsonl", [{"text": t, "label": 0} for t in ("abc", "d")])
    packed(source, out / "1", tokenizer="bytes", shuffle=False)
    assert [array(s["text"]).tobytes() for s in samples(out / "1")] == [b"abc", b"d"]
    packed(source, out / "2", tokenizer="bytes", shuffle=False, column=("text",), length=5)
    assert [array(s["tokens"]).tobytes() for s in samples(out / "2")] == [b"abc\0d", bytes(5)]


def test_pieces_of_a_text_have_the_tokens_of_the_whole(tmp_path: Path) -> None:
    model = {"type": "WordLevel", "vocab": {"?": 0, "one": 1, "three": 2, "$": 300}}
    stored = {"model": {**model, "unk_token": "?"}, "pre_tokenizer": {"type": "Whitespace"}}
    path = write(tmp_path / "tokenizer.json", json.dumps(stored))
    with pytest.raises(OptionError, match="--end-token"):
        find_tokenizer(str(path), None)
    write(tmp_path / "tokenizer_config.json", '{"eos_token": {"content": "$"}}')
    pieces = [TextFragment(text, text == "e", "k", 0) for text in ("one th", "ree on", "e")]
    ((sample, _),) = windows(pieces, find_tokenizer(str(tmp_path), None), 4)
    assert array(sample.members["npy"]).tolist() == [1, 2, 1, 300]


@pytest.mark.timeout(120)
@pytest.mark.parametrize(("config", "end"), [('{"eos_token": "$"}', 300), (None, 3)])
def test_a_tokenizer_of_the_hub(
    config: str | None, end: int, tmp_path: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = {"type": "WordLevel", "vocab": {"?": 0, "one": 1, "two": 2, "</s>": 3, "$": 300}}
    stored = {"model": {**model, "unk_token": "?"}, "pre_tokenizer": {"type": "Whitespace"}}
    hub = {
        "our/model/tokenizer.json": json.dumps(stored),
        "our/model/tokenizer_config.json": config,
    }

    def download(name: str, file: str) -> str:
        if (content := hub.get(f"{name}/{file}")) is None:
            raise RuntimeError("\n404 Client Error\n\nmany more lines")
        return str(write(tmp_path / "cache" / file, content))

    monkeypatch.setitem(sys.modules, "huggingface_hub", SimpleNamespace(hf_hub_download=download))
    source = write(tmp_path / "a.txt", "two one six")
    details = packed(source, out / "1", tokenizer="our/model", length=4).details["tokenizer"]
    assert (details["name"], details["size"], details["end"]) == ("our/model", 301, end)
    assert [array(s["tokens"]).tolist() for s in samples(out / "1")] == [[2, 1, 0, end]]
    with pytest.raises(OptionError, match=r"our/typo is not .*\(404 Client Error\); without"):
        packed(source, out / "2", tokenizer="our/typo")
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(MissingComponentError, match=r"pip install 'hpc_dl\[transformers\]'"):
        packed(source, out / "2", tokenizer="our/model")
    assert not (out / "2").exists()


def test_text_needs_a_tokenizer(tmp_path: Path, out: Path) -> None:
    with pytest.raises(OptionError, match="pass a tokenizer"):
        packed(write(tmp_path / "a.txt", "a"), out)


def table_in(format: str, folder: Path, columns: dict[str, list]) -> Path:
    path = folder / f"a.{format}"
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    if format == "jsonl":
        json_lines(path, rows)
    elif format == "csv":
        lines = [columns, *(row.values() for row in rows)]
        write(path, "".join(",".join(map(str, line)) + "\n" for line in lines))
    elif format == "npz":
        np.savez(path, **columns)
    elif format == "parquet":
        table = pytest.importorskip("pyarrow").table(columns)
        pytest.importorskip("pyarrow.parquet").write_table(table, path)
    else:
        arrow = pytest.importorskip("pyarrow")
        table = arrow.table(columns)
        with arrow.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    return path


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet", "arrow", "npz"])
def test_options_name_columns_in_any_case(format: str, tmp_path: Path, out: Path) -> None:
    columns = {"KIND": ["b", "a"], "Price": [1, 2], "Size": [3, 4], "other": [5, 6]}
    source = table_in(format, tmp_path, columns)
    manifest = packed(source, out / "a", label=("kind",), column=("PRICE:float", "size"))
    assert types(manifest) == {"KIND": "class*", "Price": "float", "Size": "integer"}
    assert manifest.classes == ("a", "b")
    packed(source, out / "b", label=("KIND",), column=("Price:float", "Size"))
    assert samples(out / "a") == samples(out / "b")


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet", "npz"])
def test_columns_that_differ_only_in_case_need_the_exact_name(
    format: str, tmp_path: Path, out: Path
) -> None:
    source = table_in(format, tmp_path, {"KIND": ["b", "a"], "Kind": ["c", "d"], "n": [1, 2]})
    with pytest.raises(OptionError, match="'kind' matches 'KIND' and 'Kind'"):
        packed(source, out / "a", label=("kind:class",))
    assert packed(source, out / "b", label=("Kind",)).classes == ("c", "d")


def test_an_unknown_type_is_named_in_any_case_of_the_column(tmp_path: Path, out: Path) -> None:
    with pytest.raises(OptionError, match="unknown type 'klass'"):
        packed(json_lines(tmp_path / "a.jsonl", ROWS), out, label=("LABEL:klass",))


def test_options_name_members_of_tar_files_in_any_case(tmp_path: Path, out: Path) -> None:
    source = tar(tmp_path / "a.tar", [("0.kind.cls", b"0"), ("0.txt", b"a"), ("0.json", b"1")])
    manifest = packed(source, out, format="webdataset", label=("KIND",), column=("TXT",))
    assert types(manifest) == {"kind": "class*", "text": "text"}


def test_the_exact_name_of_a_column_of_files_wins(tmp_path: Path, out: Path) -> None:
    write(tmp_path / "data/0.png", picture(0))
    json_lines(tmp_path / "data/a.jsonl", [{"scan_path": "0.png", "SCAN": "left", "ID": "0"}])
    source = tmp_path / "data/a.jsonl"
    assert types(packed(source, out / "a", column=("scan:image",))) == {"scan": "image"}
    assert list(types(packed(source, out / "b", column=("id:image",))).values()) == ["image"]


def test_options_name_columns_of_text_in_any_case(tmp_path: Path, out: Path) -> None:
    source = table_in("csv", tmp_path, {"Question": ["one", "two"], "ANSWER": ["1.50", "2.50"]})
    shared = {"tokenizer": "bytes", "chat_template": "none", "length": 16}
    packed(source, out / "a", prompt_column=("question",), completion_column="answer", **shared)
    packed(source, out / "b", prompt_column=("Question",), completion_column="ANSWER", **shared)
    assert samples(out / "a") == samples(out / "b")
    assert packed(source, out / "c", tokenizer="bytes", length=2, column=("question",)).samples()
