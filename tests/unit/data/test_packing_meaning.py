"""What a source says about its samples is kept or refused, but never guessed or dropped."""

from pathlib import Path

import h5py
import numpy as np
import pytest

from hpc_dl.data import Bytes
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.text.loading import TextLoader, find_text_files
from hpc_dl.errors import DataError
from unit.data.packing_sources import json_lines, packed, samples, write

pytestmark = pytest.mark.system


@pytest.mark.parametrize("rows_before", [0, 2000])
@pytest.mark.parametrize(
    ("encoding", "word"),
    [("cp1251", "собака"), ("shift_jis", "犬"), ("cp1250", "łódź"), ("cp1252", "café")],
)
def test_the_encoding_of_a_table_is_not_guessed(encoding, word, rows_before, tmp_path: Path):
    text = "n,word\n" + "1,dog\n" * rows_before + f"2,{word}\n"
    path = write(tmp_path / "a.csv", text.encode(encoding))
    with pytest.raises(DataError, match=rf"line {rows_before + 2} .*--encoding cp1252 .*Excel"):
        packed(path, tmp_path / "out")
    packed(path, tmp_path / "out", encoding=encoding, shuffle=False)
    assert samples(tmp_path / "out")[-1]["word"].decode() == word


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize(("name", "text"), [("a.csv", "word\n犬\n"), ("a.jsonl", '{"word": "犬"}')])
def test_a_byte_order_mark_overrides_the_option(encoding, name, text, tmp_path: Path):
    path = write(tmp_path / name, f"\ufeff{text}".encode(encoding))
    packed(path, tmp_path / "out", encoding="cp1252")
    assert [sample["word"].decode() for sample in samples(tmp_path / "out")] == ["犬"]


def test_utf_16_without_a_mark_needs_the_option(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "a,b\n1,2\n".encode("utf-16-be"))
    with pytest.raises(DataError, match="--encoding"):
        packed(path, tmp_path / "out")


@pytest.mark.parametrize(
    ("files", "names"),
    [
        ("train/spam train/ham test/spam", "spam ham spam"),
        ("spam_train ham_train ham_test", "spam ham ham"),
        ("spam/data ham/data", "spam/data ham/data"),
        ("class_0 class_1", "class_0 class_1"),
        ("train train_extra", "train extra"),
        ("a-00000-of-00002 a-00001-of-00002 b-00000-of-00001", "a a b"),
        ("train-00000-a3ec train-00001-f9b2 test-00000-77d0", ""),
        ("part-0 part-1", ""),
        ("fraudTrain fraudTest", ""),
    ],
)
@pytest.mark.parametrize("format", ["csv", "jsonl"])
def test_the_names_of_several_tables_become_a_column(files, names, format, tmp_path: Path):
    for number, file in enumerate(files.split()):
        content = f"n\n{number}\n" if format == "csv" else f'{{"n": {number}}}\n'
        write(tmp_path / "source" / f"{file}.{format}", content)
    manifest = packed(tmp_path / "source", tmp_path / "out")
    assert [column.name for column in manifest.columns] == (["n", "table"] if names else ["n"])
    if names:
        column = manifest.columns[1]
        rows = [row for split in manifest.splits for row in samples(tmp_path / "out", split)]
        found = {int(row["n"]): column.classes[int(row["table"])] for row in rows}
        assert found == dict(enumerate(names.split()))
        assert not column.label


@pytest.mark.parametrize(
    ("options", "columns"),
    [
        ({}, {"table": False, "label": True, "table_": False}),
        ({"label": ("table_",)}, {"table": False, "label": False, "table_": True}),
        ({"column": ("label",)}, {"label": True}),
    ],
)
def test_options_select_the_names_like_any_column(options, columns, tmp_path: Path) -> None:
    for name in ("spam", "ham"):
        json_lines(tmp_path / "source" / f"{name}.jsonl", [{"table": "oak", "label": name}])
    manifest = packed(tmp_path / "source", tmp_path / "out", **options)
    assert {column.name: column.label for column in manifest.columns} == columns


def test_arrays_in_different_units_are_refused_if_they_are_packed(tmp_path: Path) -> None:
    (tmp_path / "source").mkdir()
    for name, units in (("train", "K"), ("test", "degC")):
        with h5py.File(tmp_path / "source" / f"{name}.h5", "w") as file:
            file.create_dataset("t", data=np.ones((3, 2))).attrs["units"] = units
            file.create_dataset("p", data=np.ones((3, 2))).attrs["units"] = "Pa"
    with pytest.raises(DataError, match=r"column t .*'degC'.*--column"):
        packed(tmp_path / "source", tmp_path / "out")
    manifest = packed(tmp_path / "source", tmp_path / "out", column=("p",))
    assert [column.name for column in manifest.columns] == ["p"]


def loaded(*given: Path) -> str:
    files = find_text_files(given, PackOptions())
    tokens = TextLoader(files, PackOptions(), Bytes(), given[0].parent / "cache").tokens(())
    return "".join(chr(token) for token in tokens if token in b"ab")


@pytest.mark.parametrize(
    ("column", "values", "error"),
    [
        ("split", ("train", "test"), "split test"),
        ("Split", ("validation", "training"), "split val"),
        ("split", ("train", "train"), None),
        ("split", ("test", "test"), None),
        ("split", ("left", "right"), None),
        ("weight", (1, 0), "row 2: the column 'weight'"),
        ("train", (False, True), "row 1: the column 'train'"),
        ("weight", (1, None), None),
        ("loss", (0, 2.5), None),
    ],
)
def test_rows_that_are_not_for_training_are_refused(column, values, error, tmp_path: Path) -> None:
    rows = [{"text": text, column: value} for text, value in zip("ab", values, strict=True)]
    path = json_lines(tmp_path / "rows.jsonl", rows)
    if error is None:
        assert loaded(path) == "ab"
    else:
        with pytest.raises(DataError, match=error):
            loaded(path)


@pytest.mark.parametrize("names", ["train.txt valid.txt", "train/a.txt test/b.txt"])
def test_a_directory_of_splits_is_not_one_text(names: str, tmp_path: Path) -> None:
    files = [write(tmp_path / "texts" / n, t) for n, t in zip(names.split(), "ab", strict=True)]
    with pytest.raises(DataError, match="hpc-dl data pack"):
        loaded(tmp_path / "texts")
    assert loaded(*files) == "ab"


def test_documents_may_be_named_like_splits_by_chance(tmp_path: Path) -> None:
    for name in ("model.py", "test_model.py", "train.py"):
        write(tmp_path / "code" / name, "a")
    assert loaded(tmp_path / "code") == "aaa"
