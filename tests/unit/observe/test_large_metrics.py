"""A metrics file is streamed, so its size and its damage do not decide how much memory is used."""

import json
import tracemalloc
from pathlib import Path

import pytest

from hpc_dl.cli.report import read_page
from hpc_dl.core import json_lines
from hpc_dl.observe import columns, metrics, read_metrics
from hpc_dl.observe.divergence import describe_divergence
from hpc_dl.observe.reporter import Reporter


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(metrics, "_BATCH_BYTES", 1 << 10)
    monkeypatch.setattr(metrics, "_MAX_LINE_BYTES", 1 << 14)
    monkeypatch.setattr(json_lines, "_MAX_TAIL_BYTES", 1 << 16)
    return tmp_path / "metrics.jsonl"


def lines(steps: range, **values: object) -> bytes:
    return "".join(json.dumps({"step": n, "loss": 1 / n, **values}) + "\n" for n in steps).encode()


def resume(folder: Path, step: int, complete: bool = False) -> None:
    reporter = Reporter(folder, 0, 1)
    reporter.report({"loss": 0.0}, step, show=False)
    reporter.close(complete)


@pytest.mark.parametrize("later", [b"", b"\n" + lines(range(201, 203))])
def test_a_run_of_zeros_is_skipped_in_little_memory(path: Path, later: bytes, caplog) -> None:
    size = 20_000_000
    with path.open("wb") as file:
        file.write(lines(range(1, 200)))
        file.seek(size)
        file.write(b"\0" + later)
    tracemalloc.start()
    try:
        page = read_page(path.parent)
        resume(path.parent, 300)
        assert tracemalloc.get_traced_memory()[1] < size / 4
    finally:
        tracemalloc.stop()
    (note,) = page.notes
    assert f"{path}, line 200: " in note
    assert page.charts
    assert f"{path}, line 200: " in caplog.text
    steps = [record["step"] for record in read_metrics(path)]
    assert steps == [*range(1, 200), *([201, 202] if later else []), 300]


def test_a_line_may_be_longer_than_a_batch(path: Path) -> None:
    long = lines(range(2, 4), text="x" * 5000)
    path.write_bytes(lines(range(1, 2)) + long + long[:3000])
    records, damage = metrics.read_intact(path)
    assert ([record["step"] for record in records], damage) == ([1, 2, 3], "")


def test_a_resume_decodes_the_file_once(path: Path, monkeypatch) -> None:
    kept = lines(range(1, 2), early=1) + lines(range(2, 900), late=2)
    path.write_bytes(kept + lines(range(900, 1000), late=3))
    decoded = []
    decode = metrics._BatchReader.decode
    monkeypatch.setattr(
        metrics._BatchReader, "decode", lambda *x: decoded.append(len(x[1])) or decode(*x)
    )
    resume(path.parent, 900, complete=True)
    assert sum(decoded) < 1.6 * len(kept)
    assert path.read_bytes().startswith(kept)
    assert [record["step"] for record in read_metrics(path)] == [*range(1, 901)]
    summary = json.loads(path.with_name("summary.json").read_text())
    assert (summary["early"], summary["late"]) == (1, 2)


def test_an_oversized_file_shortens_the_curves_but_keeps_the_last_values(path, monkeypatch) -> None:
    monkeypatch.setattr(columns, "MAX_VALUES", 100)
    path.write_bytes(lines(range(1, 1001)))
    page = read_page(path.parent)
    (note,) = page.notes
    assert f"{path} is too large" in note
    assert ("loss", "0.001") in page.facts


def test_a_file_that_is_too_large_to_index_is_left_alone(path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(metrics, "_MAX_RECORDS", 100)
    path.write_bytes(lines(range(1, 201)))
    assert f"{path}: is too large" in read_page(path.parent).notes[0]
    resume(path.parent, 150)
    assert f"{path}: is too large" in caplog.text
    assert len(read_metrics(path)) == 201


def test_a_divergence_may_begin_before_the_longest_tail(path: Path) -> None:
    diverged = lines(range(2, 3000), loss=None, non_finite={"loss": "nan"})
    path.write_bytes(lines(range(1, 2)) + diverged)
    assert describe_divergence(path.parent).startswith("loss became nan by step ")
