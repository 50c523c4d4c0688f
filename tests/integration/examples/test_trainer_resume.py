"""The Hugging Face Trainer, stopped after every step, against an uninterrupted run."""

from pathlib import Path

import in_turn
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

TIMEOUT = 600


@pytest.mark.timeout(TIMEOUT + 30)
@pytest.mark.parametrize("ranks", [1, 2])
def test_every_feature_resumes_exactly_or_warns(tmp_path: Path, ranks: int) -> None:
    script = in_turn.Script(tmp_path, [Path(__file__).with_name("interrupted_trainer.py")])
    said = in_turn.run({"trainer": script}, ranks, TIMEOUT)["trainer"]
    assert "FAILED" not in said, said
    assert "combined: 8 resumes" in said
