"""The plugin in every pytest process that runs a release's tests, including each rank."""

import json
from pathlib import Path

import pytest

import hpc_dl

#: The release's tree only links to this directory.
ROOT = Path(__file__).resolve().parents[2]
#: The file in the release's tree that lists the tests to run, and those to omit.
ORDER = "selected.json"


def covers(name: str, nodeid: str) -> bool:
    """Return whether ``name`` is the test ``nodeid``, or its directory, file, class or function."""
    return nodeid == name or nodeid.startswith((f"{name}/", f"{name}::", f"{name}["))


def pytest_configure() -> None:
    imported = Path(hpc_dl.__file__).resolve().parent
    if imported != ROOT / "hpc_dl":
        raise pytest.UsageError(f"these tests would run on {imported}; install {ROOT} instead")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # `--deselect` would also drop every test whose name only begins with the given one.
    order = json.loads((config.rootpath / ORDER).read_text())
    items[:] = [
        item
        for item in items
        if any(covers(name, item.nodeid) for name in order["run"])
        and not any(covers(name, item.nodeid) for name in order["omit"])
    ]
