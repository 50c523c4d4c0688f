"""The examples of compression run as their docstrings say."""

import re
from collections.abc import Mapping
from pathlib import Path

import in_turn
import pytest
from in_turn import Script

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

EXAMPLES = Path(__file__).parents[3] / "examples" / "compression"
TIMEOUT = 280


@pytest.fixture(scope="module")
def said(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, str]:
    """Return what the examples say on two ranks."""
    folder = tmp_path_factory.mktemp("compression")
    scripts = {
        "1-bit Adam": Script(folder, [EXAMPLES / "onebit_adam.py"]),
        "auto": Script(folder, [EXAMPLES / "rules.py", "auto"]),
    }
    return in_turn.run(scripts, 2, TIMEOUT)


def number(pattern: str, output: str) -> float:
    found = re.findall(pattern, output)
    assert found, output
    return float(found[-1])


def test_onebit_adam(said: Mapping[str, str]) -> None:
    output = said["1-bit Adam"]
    assert number(r"test accuracy (\d\.\d+)", output) >= 0.94
    # A quarter of the steps is the warm-up.
    assert number(r"(\d+\.\d) times fewer", output) >= 3.5


def test_auto_says_what_it_measured(said: Mapping[str, str]) -> None:
    output = said["auto"]
    # What it chooses depends on the machine; the slowest to learn are at 0.73 after so few epochs.
    assert number(r"test accuracy (\d\.\d+)", output) >= 0.6
    assert len(re.findall(r"compression=auto: a step takes", output)) == 1
    assert len(re.findall(r"\w <- ", output)) == 1
    assert number(r"sent (\d+\.\d+) MB", output) > 0
