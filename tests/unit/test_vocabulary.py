"""Identifiers bear the field's terms: a word of our own for what has a name is found here."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

#: Word in an identifier -> what the field says.
TERMS = {
    "crew": "group of servers",
    "crowd": "processes",
    "deaf": "not responding",
    "door": "listener",
    "goodbye": "leave",
    "letter": "message",
    "letters": "messages",
    "outlet": "writer",
    "owed": "residual",
    "owes": "residual",
    "owing": "residual",
    "patience": "timeout, staleness",
    "patient": "polling",
    "pay": "flush",
    "shelf": "storage",
    "strangers": "unauthenticated peers",
    "unpaid": "residual",
    "vain": "without progress",
    "verdict": "result",
}


def identifiers(path: Path) -> Iterator[tuple[int, str]]:
    """Yield (line, name) for all that a Python file names itself."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.lineno, node.name
        elif isinstance(node, ast.arg):
            yield node.lineno, node.arg
        elif isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.lineno, node.id if isinstance(node, ast.Name) else node.attr


def words(name: str) -> set[str]:
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name)}


@pytest.mark.parametrize("folder", ["hpc_dl", "jobs", "tests", "tools", "examples", "benchmarks"])
def test_identifiers_have_the_terms_of_the_field(folder: str) -> None:
    found = [
        f"{path.relative_to(ROOT)}:{line}: {name}: say {TERMS[word]}"
        for path in sorted((ROOT / folder).rglob("*.py"))
        if "golden" not in path.parts
        for line, name in [(0, path.stem), *identifiers(path)]
        for word in words(name) & TERMS.keys()
    ]
    assert found == []


def test_shell_functions_have_them_too() -> None:
    for path in (ROOT / "slurm").glob("*.j2"):
        functions = re.findall(r"^(\w+)\(\)", path.read_text(), re.MULTILINE)
        assert not {word for name in functions for word in words(name)} & TERMS.keys(), path.name
