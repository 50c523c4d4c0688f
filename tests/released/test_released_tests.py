"""The last release's own tests of public behavior pass on the current package.

``HPC_DL_TEST_RELEASE=VERSION`` chooses another release.
"""

import os
import subprocess
from pathlib import Path

import pytest
from harness.components import missing

from released.plugin import ROOT, covers
from released.release import VERSIONS, Release, run
from released.selection import PROGRAMS

RELEASE = Release.read(os.environ.get("HPC_DL_TEST_RELEASE", VERSIONS[-1]))
#: Right after a release no file has been edited, and later all files of a directory may have been.
PASSING = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)

# Each of the release's tests has its own timeout.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("git", "mpirun"),
    pytest.mark.timeout(6 * 3600, method="signal"),
]


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    try:
        RELEASE.export(folder)
    except subprocess.CalledProcessError as error:
        if error.cmd[0] != "git":
            raise
        missing(f"this checkout lacks the commit {RELEASE.commit}; run `git fetch --unshallow`")
    return folder


@pytest.fixture(scope="module")
def selected(tree: Path) -> dict[str, bool]:
    return RELEASE.select(tree)


def test_promises(tree: Path, selected: dict[str, bool]) -> None:
    tests = [test for test, is_promise in selected.items() if is_promise]
    assert run(tree, tests, list(RELEASE.excluded), []) == pytest.ExitCode.OK


def is_unchanged(tree: Path, test: str) -> bool:
    """Return whether the current suite has the test's file exactly as it was released."""
    file = test.partition("::")[0]
    return (ROOT / file).exists() and (ROOT / file).read_text() == (tree / file).read_text()


def test_edited_files(tree: Path, selected: dict[str, bool]) -> None:
    tests = [test for test in selected if not selected[test] and not is_unchanged(tree, test)]
    assert run(tree, tests, list(RELEASE.excluded), []) in PASSING


@pytest.mark.parametrize("directory", ["unit", *PROGRAMS])
def test_unchanged_files(tree: Path, selected: dict[str, bool], directory: str) -> None:
    others = [test for test in selected if not selected[test] and is_unchanged(tree, test)]
    tests = [test for test in others if covers(f"tests/{directory}", test)]
    assert run(tree, tests, list(RELEASE.excluded), []) in PASSING


def test_each_exclusion_has_a_reason_and_a_selected_test(selected: dict[str, bool]) -> None:
    for name, reason in RELEASE.excluded.items():
        assert reason, name
        assert any(covers(name, test) or covers(test, name) for test in selected), name


def test_each_excluded_test_still_fails(
    tree: Path, selected: dict[str, bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    # A test whose component is missing then fails. A skip would make its exclusion look stale.
    monkeypatch.setenv("CI", "true")
    options = ["--exitfirst", "--continue-on-collection-errors"]
    stale = []
    for name in RELEASE.excluded:
        tests = [test for test in selected if covers(name, test)] or [name]
        if run(tree, tests, [], options) != pytest.ExitCode.TESTS_FAILED:
            stale.append(name)
    assert not stale, f"delete these exclusions from {RELEASE.version}.toml"
