"""The logs of a run directory survive torn lines and the fields of later versions."""

import json
from pathlib import Path

import pytest

from hpc_dl.core.json_lines import append_line, parse_object, read_log, read_tails
from hpc_dl.health.records import FOLDER, HANGS, Hang, append_hang, read_hangs
from hpc_dl.runs.directory import STARTS
from hpc_dl.runs.provenance import Start, read_starts, record_start


def test_a_torn_line_does_not_take_the_next_record_with_it(tmp_path: Path) -> None:
    (tmp_path / FOLDER).mkdir()
    for name in (STARTS, HANGS):
        (tmp_path / name).write_text('{"time": 17')
    record_start(tmp_path, 4)
    append_hang(tmp_path, Hang("rank 1 hangs", ranks=(1,)))
    assert [start.ranks for start in read_starts(tmp_path)] == [4]
    assert read_hangs(tmp_path) == [Hang("rank 1 hangs", ranks=(1,))]


@pytest.mark.parametrize("damage", [b"", b"[1]", b"\xff\0", b'{"a": ', b"[" * 100_000], ids=len)
def test_a_damaged_line_is_skipped(tmp_path: Path, damage: bytes) -> None:
    path = tmp_path / "log.jsonl"
    path.write_bytes(b'{"a": 1}\n' + damage + b"\n")
    append_line(path, '{"a": 2}')
    assert read_log(path, parse_object) == [{"a": 1}, {"a": 2}]
    assert list(read_tails(path, parse_object))[-1] == ([{"a": 1}, {"a": 2}], True)


def test_a_missing_log_is_empty(tmp_path: Path) -> None:
    assert read_log(tmp_path / "missing", parse_object) == []
    assert list(read_tails(tmp_path / "missing", parse_object)) == []


def test_fields_of_later_versions_are_ignored(tmp_path: Path) -> None:
    append_line(tmp_path / STARTS, json.dumps({"time": 1.0, "ranks": 2, "host": "a", "new": 0}))
    assert read_starts(tmp_path) == [Start(1.0, 2, "a")]
