"""A test that hangs ends its process and shows where it was, also without a terminal."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

TESTS = Path(__file__).parents[1]
HANGING = """
import time

def wait_for_ever():
    time.sleep(1000)

def test_that_hangs():
    wait_for_ever()
"""
#: As tests/parallel/conftest.py does on all ranks but the first.
WITHOUT_TERMINAL = """
import pytest

@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    config.pluginmanager.unregister(name="terminalreporter")
"""


@pytest.mark.parametrize("option", ["-n1", "-pwithout_terminal"], ids=["worker", "rank"])
def test_a_timeout_shows_the_stack(tmp_path: Path, option: str) -> None:
    (tmp_path / "test_it.py").write_text(HANGING)
    (tmp_path / "without_terminal.py").write_text(WITHOUT_TERMINAL)
    options = ["-pconftest", option, "--timeout=1", "--timeout-method=thread"]
    folders = os.pathsep.join(map(str, (TESTS, TESTS / "support")))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "test_it.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": folders},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 1, done
    assert "test_it.py::test_that_hangs has timed out after 1 s" in done.stderr
    assert "in wait_for_ever" in done.stderr
