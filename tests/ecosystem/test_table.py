"""The table "Works with" of the manual is true.

Importing the libraries takes far longer than training, so three launches run all cells.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
COLUMNS = ("plain", "compiled", "shard", "compression", "diloco", "resumed", "resized")
TIMEOUT = 900

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("ecosystem"),
    pytest.mark.timeout(4 * TIMEOUT),
]


def documented():
    readme = HERE.parents[1] / "examples" / "science" / "README.md"
    page = readme.read_text().partition("## Works with")[2]
    rows = [line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| `")]
    return {
        (row[0].split("`")[1], column): result
        for row in rows
        for column, result in zip(COLUMNS, row[1:], strict=True)
    }


EXPECTED = documented()
#: What each refusal and warning must say.
REASONS = {
    ("torchdata", "resized"): "would skip or repeat samples",
    ("schedulefree", "shard"): "Remove shard=",
    ("schedulefree", "diloco"): "strategy='allreduce'",
    ("heavyball", "shard"): "Remove shard=",
    ("pytorch_optimizer", "shard"): "Remove shard=",
}


def launch(ranks, directory, *arguments):
    """Run some columns, and return all cells in the directory."""
    command = ["-m", "hpc_dl.cli", "launch", "-n", ranks, HERE / "cells.py", directory, *arguments]
    done = subprocess.run(
        [sys.executable, *map(str, command)],
        cwd=directory,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert "SIGKILL" in done.stdout if "--kill" in arguments else not done.returncode, done.stdout
    cells = map(json.loads, (directory / "cells.jsonl").read_text().splitlines())
    return {(cell["library"], cell["column"]): cell for cell in cells}


@pytest.fixture(scope="module")
def cells(tmp_path_factory):
    directory = tmp_path_factory.mktemp("ecosystem")
    launch(2, directory, *COLUMNS[:5], "--kill")
    launch(2, directory, "resumed")
    return launch(3, directory, "resized")


@pytest.mark.parametrize(("library", "column"), EXPECTED)
def test_cell(cells, library, column):
    cell = cells[library, column]
    assert cell["result"] == EXPECTED[library, column], cell["error"]
    if cell["result"] in ("refused", "warns"):
        assert REASONS[library, column] in cell["error"]


def test_the_table_lists_every_program(cells):
    assert set(cells) == set(EXPECTED)


def test_compiled_with_inductor(tmp_path):
    cells = launch(2, tmp_path, "compiled", "--backend", "inductor")
    assert {key: cell["result"] for key, cell in cells.items()} == {
        key: result for key, result in EXPECTED.items() if key[1] == "compiled"
    }
