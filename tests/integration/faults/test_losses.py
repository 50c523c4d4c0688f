"""Ranks of elastic jobs are lost at chosen and at random moments."""

import random
from pathlib import Path

import pytest
from losses import LEAST_ACCURACY, TIMEOUT, check, choose_faults, run

pytestmark = pytest.mark.system


@pytest.mark.timeout(TIMEOUT)
@pytest.mark.promise("In an elastic job, no step is lost or counted twice")
def test_the_second_rank_ends_the_training(tmp_path: Path) -> None:
    """The first is lost when it has the result of a step."""
    folder = tmp_path / "run"
    text = run(folder, ["kill@0:12:confirm"], epochs=1, step_seconds=0, ranks=2)
    assert text.count("fault: kill") == 1
    assert check(folder, epochs=1) >= 0.5


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT + 60)
@pytest.mark.parametrize("job", range(1, 21))
def test_five_random_losses(tmp_path: Path, job: int) -> None:
    faults = choose_faults(random.Random(f"1.{job}"), losses=5)
    print(faults)
    print(run(tmp_path / "run", faults))
    assert check(tmp_path / "run") >= LEAST_ACCURACY
