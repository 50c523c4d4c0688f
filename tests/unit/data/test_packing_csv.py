"""Packing CSV and TSV files as spreadsheets save them, and inferring the type of labels."""

import csv
import gzip
import io
import json
import random
from pathlib import Path
from typing import Any

import pytest

from hpc_dl.data import PackedDataset
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.csv_tables import read_csv
from hpc_dl.data.packing.source import Skipped
from hpc_dl.errors import DataError, OptionError
from unit.data.packing_sources import json_lines, packed, write

pytestmark = pytest.mark.system


def rows_of(path: Path, **options: Any) -> list[Any]:
    table = read_csv([str(path)], PackOptions(**options))
    rows = [row.values for chunk in table.chunks for row in chunk.read(list(table.found))]
    return [row.reason.partition(", ")[2] if isinstance(row, Skipped) else row for row in rows]


def random_table(generator: random.Random) -> list[dict[str, Any]]:
    words = ["café", "a,b", "x;y", 'say "hi"', "two\nlines", "tab\there", "NA", " padded ", "€"]
    makers = {
        "count": lambda: generator.randint(-(10**12), 10**12),
        "größe": lambda: generator.choice([0.5, -1234.25, 1e-7, 2.0]),
        "zip": lambda: f"{generator.randrange(1000):05d}",
        "note": lambda: generator.choice(words),
        "ok": lambda: generator.random() < 0.5,
    }
    names = generator.sample(list(makers), generator.randint(2, len(makers)))
    rows = [{name: makers[name]() for name in names} for _ in range(generator.randint(3, 30))]
    for row in rows[2::3]:
        row[generator.choice(names)] = None
    return rows


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 10))]
)
def test_a_table_is_read_the_same_however_it_is_saved(seed: int, tmp_path: Path) -> None:
    for case in range(100 * seed, 100 * seed + 100):
        generator = random.Random(case)
        rows, delimiter = random_table(generator), generator.choice(",;\t|")
        decimal, text = generator.choice("." if delimiter == "," else ".,"), io.StringIO()
        writer = csv.writer(
            text,
            delimiter=delimiter,
            lineterminator=generator.choice(["\n", "\r\n"]),
            quoting=generator.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
        )
        extra = [""] * generator.choice([0, 0, 1, 3])
        padding = [""] * (len(rows[0]) + len(extra) - 1)
        writer.writerows(generator.choice([[], [["Report"], []], [["Report", *padding]]]))
        writer.writerow([*rows[0], *extra])
        for row in rows:
            cells = (str(v).replace(".", decimal) if type(v) is float else v for v in row.values())
            writer.writerow([*cells, *extra])
        writer.writerows([["", *padding]] * generator.randrange(3))
        encoding = generator.choice(["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "cp1252"])
        content = text.getvalue().encode(encoding)
        path = write(tmp_path / "a.csv", gzip.compress(content) if case % 7 == 0 else content)
        given = encoding if encoding in ("utf-16-be", "cp1252") else "utf-8"  # These have no mark.
        found = rows_of(path, shard_size=generator.choice([4, 400, 10**6]), encoding=given)
        assert json.dumps(found) == json.dumps(rows), (case, text.getvalue())


@pytest.mark.parametrize(
    ("content", "options", "expected", "warning"),
    [
        ("sep=;\na;b\n1;2,5", {}, [{"a": 1, "b": 2.5}], ""),
        ('a, b\n1, "x, y"\n', {}, [{"a": 1, "b": "x, y"}], ""),
        ("a;b\n1.234;0,5\n", {}, [{"a": 1234, "b": 0.5}], ""),
        ("a;b\n1.234;5\n", {"decimal": "."}, [{"a": 1.234, "b": 5}], ""),
        ('a,b\n"1,234.5",1.234\n', {}, [{"a": 1234.5, "b": 1.234}], ""),
        ("a\n1\nNA\n#N/A\n", {}, [{"a": 1}, {"a": None}, {"a": None}], ""),
        ("a\n1\n2\n3\noops\n", {}, [{"a": v} for v in ("1", "2", "3", "oops")], "line 5"),
        ("a\n5%\n", {}, [{"a": "5%"}], "'5%'"),
        ("a\n1.10\n", {"column": ("a:text",)}, [{"a": "1.10"}], ""),
        (",a,a\n0,1,2\n", {}, [{"column_1": 0, "a": 1, "a_3": 2}], "renamed a_3"),
        ("1.5,x\n", {"header": 0}, [{"column_1": 1.5, "column_2": "x"}], ""),
        ("by,me\na,b\n1,2\n", {"header": 2}, [{"a": 1, "b": 2}], ""),
        ("town,2019,2020\nx,1,2\n", {}, [{"town": "x", "2019": 1, "2020": 2}], ""),
        ('a\tb\n"x" y\t1\n', {}, [{"a": '"x" y', "b": 1}], "quotation marks are kept"),
        ("Sales\n\na,b\n1,2\n", {}, [{"a": 1, "b": 2}], "starts at line 3"),
        ("a\né\n".encode("cp1252"), {"encoding": "cp1252"}, [{"a": "é"}], ""),
        ("a\n犬\n".encode("shift_jis"), {"encoding": "shift_jis"}, [{"a": "犬"}], ""),
        ("a,b\n1,2\nTotal,2\n", {}, [{"a": 1, "b": 2}, "line 3: is a row of totals"], ""),
        (
            "a,b\nm,s\n1,2\n3,4",
            {},
            ["line 2: is a row of units", {"a": 1, "b": 2}, {"a": 3, "b": 4}],
            "",
        ),
        (
            "a,b,c,d\n,-,-,\nx,1,2,y",
            {},
            ["line 2: is a row of units", {"a": "x", "b": 1, "c": 2, "d": "y"}],
            "",
        ),
        ("a,b\nx,-\ny,1", {}, [{"a": "x", "b": None}, {"a": "y", "b": 1}], ""),
        pytest.param(
            "a;b\n1;1" + ",000" * 2000, {}, [{"a": 1, "b": "1" + ",000" * 2000}], "", id="digits"
        ),
        ('a, b\nx, y\nz,"w"\n', {}, [{"a": "x", "b": "y"}, {"a": "z", "b": "w"}], ""),
        ("a,b\na,b\n1,2\n", {}, ["line 2: repeats the header", {"a": 1, "b": 2}], ""),
        (
            "a,b\n1,2\n3",
            {},
            [{"a": 1, "b": 2}, "line 3: has 1 cell, but the table has 2 columns"],
            "",
        ),
    ],
)
def test_cells(content, options, expected, warning: str, tmp_path: Path, caplog) -> None:
    assert json.dumps(rows_of(write(tmp_path / "a.csv", content), **options)) == json.dumps(
        expected
    )
    assert warning in caplog.text
    assert bool(warning) == bool(caplog.text)


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        ("a;b\n1.234;5\n", {}, r"'1.234' \(.*line 2\).*--decimal"),
        ('a,b\n"1,234",5\n', {}, r"'1,234' \(.*line 2\).*--decimal"),
        ("a;b\n1.5;1\n2,5;1\n", {}, "two decimal marks"),
        ("a;b\n1,5;1\n", {"decimal": "."}, "contradicts --decimal"),
        ("5.1,setosa\n4.9,setosa\n", {}, "--header 0"),
        ("1.jpg,cat\n2.jpg,dog\n", {}, "--header 0"),
        ("good,yes\nbad,yes\nfine,yes\n", {}, "--header 0"),
        ('a,b\n1,2\n3,"open\n4,5\n', {}, "line 3: a quoted cell"),
        ("a\né\n".encode() + b"\xe9\n", {}, "line 3 is not valid utf-8"),
        (b"PK\x03\x04", {}, "save the sheet as CSV"),
        ("a\n" + "x" * 200, {"max_sample_size": 100}, "line 2 exceeds.*--max-sample-size"),
        ("a\n1\n", {"header": 5}, "does not have that many lines"),
        ("a\n1\n", {"delimiter": "ab"}, "pass one character"),
        ("a,b\n", {}, "no samples"),
        ("", {}, "no samples"),
        pytest.param("a" + "," * 10**6, {}, "a.csv has 1,000,001 columns", id="wide"),
    ],
)
def test_ambiguous_and_malformed_files(content, options, message: str, tmp_path: Path) -> None:
    with pytest.raises((DataError, OptionError), match=message):
        packed(write(tmp_path / "a.csv", content), tmp_path / "out", **options)


def test_the_files_of_all_splits_have_the_same_types(tmp_path: Path) -> None:
    write(tmp_path / "in" / "train.csv", "zip,size,label\n12345,1,b\n")
    write(tmp_path / "in" / "test.tsv", "label\tsize\tzip\na\t2,5\t01234\n")
    assert packed(tmp_path / "in", tmp_path / "out").classes == ("a", "b")
    assert repr([PackedDataset(tmp_path / "out", split)[0] for split in ("train", "test")]) == repr(
        [{"label": 1, "size": 1.0, "zip": "12345"}, {"label": 0, "size": 2.5, "zip": "01234"}]
    )


def test_a_blank_label_is_missing(tmp_path: Path) -> None:
    source = json_lines(tmp_path / "a.jsonl", [{"label": value} for value in ("", "a", " ", None)])
    assert packed(source, tmp_path / "out", shuffle=False).classes == ("a",)
    assert PackedDataset(tmp_path / "out").batch(range(4)) == {"label": [None, 0, None, None]}


@pytest.mark.parametrize(
    ("name", "values", "options", "classes", "stored", "warning"),
    [
        ("label", [-1, 1], {}, ("-1", "1"), [0, 1], ""),
        ("label", [1, -1], {"class_names": ("no", "yes")}, ("no", "yes"), [1, 0], ""),
        ("label", [-1, 0, 1], {}, ("0", "1"), [-1, 0, 1], "has no class"),
        ("label", [-1, 0, 1], {"class_names": ("-1", "0", "1")}, ("-1", "0", "1"), [0, 1, 2], ""),
        ("label", ["10", "9", "0"], {}, ("0", "9", "10"), [2, 1, 0], ""),
        ("label", [3, 0], {}, ("0", "1", "2", "3"), [3, 0], ""),
        ("target", [2, 0, 1], {}, ("0", "1", "2"), [2, 0, 1], ""),
        ("target", [151, -75, 141], {}, (), [151, -75, 141], "--label target:class"),
        ("target", [3, 2], {"label": ("target:class",)}, ("0", "1", "2", "3"), [3, 2], ""),
        ("target", [*range(30)], {}, tuple(map(str, range(30))), [*range(30)], "target:integer"),
    ],
)
def test_labels(name, values, options, classes, stored, warning, tmp_path: Path, caplog) -> None:
    source = json_lines(tmp_path / "a.jsonl", [{name: value} for value in values])
    manifest = packed(source, tmp_path / "out", shuffle=False, **options)
    assert ([column.name for column in manifest.labels], manifest.classes) == ([name], classes)
    assert PackedDataset(tmp_path / "out").batch(range(len(values)))[name].tolist() == stored
    assert warning in caplog.text
    assert bool(warning) == any(record.levelname == "WARNING" for record in caplog.records)


def test_numbers_separated_by_spaces(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", " a   b\n 1 2.5\n10  -3\n")
    assert rows_of(path) == [{"a": 1, "b": 2.5}, {"a": 10, "b": -3.0}]
    with pytest.raises(DataError, match="--header 0"):
        rows_of(write(path, "1.5 2.0\n3.5 4.0\n"))
    assert rows_of(path, header=0)[0] == {"column_1": 1.5, "column_2": 2.0}
    assert rows_of(write(path, "net price\n1 200\n3 400\n"))[0] == {"net price": 1200}
    assert rows_of(write(path, "pixels\n1 2\n3 4\n"))[0] == {"pixels": "1 2"}


def test_features_and_labels_in_separate_tables_are_refused(tmp_path: Path) -> None:
    write(tmp_path / "source" / "X_train.csv", "a,b\n1,2\n3,4\n")
    write(tmp_path / "source" / "y_train.csv", "label\n0\n1\n")
    with pytest.raises(DataError, match="no column in common"):
        packed(tmp_path / "source", tmp_path / "out")


def test_a_class_that_looks_like_a_missing_value_warns(tmp_path: Path, caplog) -> None:
    path = write(tmp_path / "a.csv", "a,label\n1,male\n2,NA\n3,female\n")
    assert packed(path, tmp_path / "out").classes == ("NA", "female", "male")
    assert "'NA' in the column label is packed as a class" in caplog.text


@pytest.mark.parametrize("name", ["Total", "Shell"])
def test_a_last_row_that_may_hold_totals_is_reported(name: str, tmp_path: Path, caplog) -> None:
    rows = rows_of(write(tmp_path / "a.csv", f"name,mass\nab,1\ncd,2\n{name},3\n"))
    assert rows[-1] == {"name": name, "mass": 3}
    assert ("line 4 may be a row of totals" in caplog.text) == (name == "Total")
