"""A release's tests: export them from git's history, and run them on the current package."""

import ast
import json
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from released import selection
from released.plugin import ORDER, ROOT, covers

HERE = Path(__file__).parent
#: The releases that have a file here, from the oldest to the last.
VERSIONS = sorted(
    (file.stem for file in HERE.glob("*.toml")),
    key=lambda version: [int(number) for number in version.split(".")],
)
#: The parts of the tree that are current: the package, and what runs the tests.
LINKED = (
    *("hpc_dl", "jobs", "slurm", ".venv", ".venv-cuda"),
    *("tests/harness", "tests/released", "tests/support/mock_gpus"),
)


def _with_marker(source: str, marker: str) -> str:
    """Return a file's source with one more marker, written so that the harness can read it."""
    marks = [f"pytest.mark.{marker}"]
    for node in ast.parse(source).body:
        match node:
            case ast.Assign([ast.Name("pytestmark")], ast.List(values)):
                marks += map(ast.unparse, values)
            case ast.Assign([ast.Name("pytestmark")], value):
                marks.append(ast.unparse(value))
    return f"{source}\nimport pytest\npytestmark = [{', '.join(marks)}]\n"


@dataclass(frozen=True)
class Release:
    """The contents of a file ``VERSION.toml``."""

    version: str
    commit: str
    #: Excluded tests, each with the internal that it uses.
    uses_internals: dict[str, str] = field(default_factory=dict)
    #: Excluded tests, each with what is wrong about the result that it expects.
    expects_wrong_result: dict[str, str] = field(default_factory=dict)
    #: Replacements in the tests' source, so that one moved internal does not exclude a whole file.
    moved: dict[str, str] = field(default_factory=dict)
    #: For a release that predates the harness: the markers of the files that match each pattern.
    markers: dict[str, str] = field(default_factory=dict)
    #: For such a release, also the tests of its guarantees.
    promises: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, version: str) -> "Release":
        """Read the file of one of ``VERSIONS``."""
        return cls(version, **tomllib.loads((HERE / f"{version}.toml").read_text()))

    @property
    def excluded(self) -> dict[str, str]:
        """The excluded files, tests and cases, each with its reason."""
        return self.uses_internals | self.expects_wrong_result

    def export(self, tree: Path) -> None:
        """Write the release to the empty directory ``tree``, with the current package."""
        command = ["git", "archive", self.commit]
        archive = subprocess.check_output(command, cwd=ROOT, timeout=120)
        subprocess.run(["tar", "x"], cwd=tree, input=archive, timeout=120, check=True)
        # Users keep copies of the batch scripts, so the release's own must still work.
        shutil.copytree(tree / "slurm", tree / "copied/slurm")
        for name in LINKED:
            if (tree / name).exists():
                shutil.rmtree(tree / name)
        self._replace_moved(tree)
        self._add_markers(tree)
        for name in LINKED:
            (tree / name).symlink_to(ROOT / name)

    def _replace_moved(self, tree: Path) -> None:
        unused = set(self.moved)
        for file in (*tree.glob("tests/**/*.py"), *tree.glob("tools/**/*.py")):
            text = file.read_text()
            for old, new in self.moved.items():
                if old in text:
                    unused.discard(old)
                    text = text.replace(old, new)
            file.write_text(text)
        if unused:
            raise ValueError(f"no test contains {unused}; delete that from {self.version}.toml")

    def _add_markers(self, tree: Path) -> None:
        for file in tree.glob("tests/**/test_*.py"):
            marker = next((new for pattern, new in self.markers.items() if file.match(pattern)), "")
            if marker:
                file.write_text(_with_marker(file.read_text(), marker))

    def select(self, tree: Path) -> dict[str, bool]:
        """Map each test of public behavior, even an excluded one, to whether it tests a promise."""
        public = selection.public_names(ROOT / f"tests/golden/api_{self.version}.json")
        return selection.select(tree, public) | dict.fromkeys(self.promises, True)


def run(tree: Path, tests: Sequence[str], omit: Sequence[str], options: Sequence[str]) -> int:
    """Run ``tests`` without ``omit`` in an exported tree, and return the exit code of pytest."""
    tests = [test for test in tests if not any(covers(name, test) for name in omit)]
    (tree / ORDER).write_text(json.dumps({"run": tests, "omit": omit}))
    files = dict.fromkeys(test.partition("::")[0] for test in tests)
    if not files:
        return pytest.ExitCode.NO_TESTS_COLLECTED
    plugins = ["-p", "harness.plugin", "-p", "released.plugin"]
    # With -P, the plugin also checks the installed package, which the tests' scripts import.
    command = [sys.executable, "-P", "-m", "pytest", *plugins, *options, *files]
    with subprocess.Popen(command, cwd=tree) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:  # pytest has got the signal too, and is ending its ranks.
            process.wait()
            raise
        except pytest.fail.Exception:  # The calling test has timed out.
            process.terminate()
            raise
