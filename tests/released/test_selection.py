"""The rule that selects a release's tests, and the check of the package that they run on."""

from pathlib import Path

import pytest

import hpc_dl
from released import plugin, selection

pytestmark = pytest.mark.slow

SOURCE = """
import hpc_dl.torch as hvd
from hpc_dl.core import retries
from hpc_dl.data import ShardedSampler

SECONDS = retries.RETRY_SECONDS

def patience(): return SECONDS
def test_public(): ShardedSampler(hvd.size())
def test_internal(): retries.retry()
def test_internal_fixture(patience): pass
@pytest.mark.promise("NaN never costs a run")
def test_promise(patience): pass
"""


@pytest.mark.parametrize(
    ("directory", "others"),
    [
        ("parallel", ["test_public", "test_internal", "test_internal_fixture"]),
        ("unit/data", ["test_public"]),
        ("unit", []),
        ("scale", []),
    ],
)
def test_selection(tmp_path: Path, directory: str, others: list[str]) -> None:
    file = f"tests/{directory}/test_a.py"
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(SOURCE)
    public = selection.public_names(plugin.ROOT / "tests/golden/api_0.4.0.json")
    expected = {f"{file}::{name}": False for name in others} | {f"{file}::test_promise": True}
    assert selection.select(tmp_path, public) == expected


def test_a_name_covers_its_cases_but_no_longer_name() -> None:
    assert plugin.covers("a.py::test_save", "a.py::test_save[adam]")
    assert not plugin.covers("a.py::test_save", "a.py::test_save_twice")


def test_another_installation_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    plugin.pytest_configure()
    monkeypatch.setattr(hpc_dl, "__file__", "/elsewhere/hpc_dl/__init__.py")
    with pytest.raises(pytest.UsageError, match="/elsewhere/hpc_dl"):
        plugin.pytest_configure()
