"""The tests that reach a file by imports, the nearest first.

    python tools/nearest.py SECONDS [FILE ...]

runs so many seconds of the unit tests that are nearest to the files, by default to those that have
changed since the last commit, or else in it.
"""

import ast
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]


@cache
def imported(path: Path) -> frozenset[Path]:
    """Return the files of the project that a file imports, also within functions."""
    places: set[Path] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            places |= {Path(*alias.name.split(".")) for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            module = Path(*node.module.split("."))
            places |= {module, *(module / alias.name for alias in node.names)}
    files = (
        root / file
        for root in (ROOT, ROOT / "tests", ROOT / "tests" / "support", ROOT / "tools")
        for place in places
        for file in (place.with_suffix(".py"), place / "__init__.py")
    )
    return frozenset(file for file in files if file.is_file())


def nearest_first(changed: Sequence[Path], tests: Sequence[Path]) -> list[Path]:
    """Return the tests that reach any of these files, ordered by how many imports lie between."""
    wanted = set(changed)

    def distance(test: Path) -> float:
        reached, edge, steps = {test}, {test}, 0
        while edge:
            if edge & wanted:
                return steps
            steps += 1
            edge = set().union(*map(imported, edge)) - reached
            reached |= edge
        return float("inf")

    distances = {test: distance(test) for test in tests}
    return sorted((t for t in tests if distances[t] < float("inf")), key=lambda t: distances[t])


def changed_files() -> list[Path]:
    """Return what has changed since the last commit, or in it."""

    def named(*command: str) -> list[Path]:
        done = subprocess.run(["git", *command], cwd=ROOT, stdout=subprocess.PIPE, text=True)
        return [ROOT / name for name in done.stdout.split("\0") if name]

    new = named("ls-files", "-z", "--others", "--exclude-standard")
    return [*named("diff", "-z", "--name-only", "HEAD"), *new] or named(
        "diff", "-z", "--name-only", "HEAD~1"
    )


class Limit:
    """A plugin that ends a run of tests in good order when its time is over."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.begin, self.over = seconds, time.monotonic(), False

    def pytest_runtest_logfinish(self) -> None:
        """Look at the time after each test."""
        self.over = time.monotonic() - self.begin > self.seconds

    def pytest_runtest_setup(self) -> None:
        """Leave out what comes too late."""
        if self.over:
            pytest.skip("the time is over; `make test-unit` runs it")


def main(seconds: str, *files: str) -> int:
    """Run the tests and return pytest's exit code."""
    tests = sorted((ROOT / "tests" / "unit").rglob("test_*.py"))
    near = nearest_first([ROOT / name for name in files] or changed_files(), tests)
    if not near:
        print("no unit test reaches what has changed")
        return 0
    options = ["-q", "-x", "-m", "not slow", "--no-header", "-r", "fE"]
    return pytest.main([*options, *map(str, near)], plugins=[Limit(float(seconds))])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
