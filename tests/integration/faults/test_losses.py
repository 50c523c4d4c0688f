"""Ranks of elastic jobs are lost at chosen moments; ``losses.py`` chooses a hundred by chance."""

from pathlib import Path

import pytest
from losses import TIMEOUT, check, run

pytestmark = pytest.mark.system


@pytest.mark.timeout(TIMEOUT)
def test_the_second_rank_ends_the_training(tmp_path: Path) -> None:
    """The first is lost when it has the result of a step."""
    folder = tmp_path / "run"
    text = run(folder, ["kill@0:12:confirm"], epochs=1, step_seconds=0, ranks=2)
    assert text.count("fault: kill") == 1
    assert check(folder, epochs=1) >= 0.5
