"""The elastic examples survive a killed rank and admit a replacement."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

EXAMPLES = Path(__file__).parents[3] / "examples" / "elastic"
TIMEOUT = 180
#: For each example, an edit that makes it train until a new rank is admitted.
ENDLESS = {
    "digits.py": ("while sampler.epoch < EPOCHS", "while sampler.epoch < EPOCHS or hvd.size() < 2"),
    "keras_digits.py": ("epochs=EPOCHS,", "epochs=EPOCHS if hvd.size() == 2 else 10**6,"),
}


@pytest.mark.parametrize("name", ENDLESS)
def test_a_lost_rank_is_replaced(name: str, tmp_path: Path) -> None:
    script, (end, endless) = tmp_path / name, ENDLESS[name]
    text = (EXAMPLES / name).read_text()
    assert end in text
    script.write_text(text.replace(end, endless))
    launch = ("launch", "-n", "2", "--elastic", "1:2", "--timeout", str(TIMEOUT - 20))
    faults = ("-m", "hpc_dl.testing.faults", "kill@1:30,slow=3@0:0")
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", *launch, *faults, script, tmp_path / "run"],
        env={**os.environ, "KERAS_BACKEND": "torch"},  # which starts faster
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "rolling back to the last commit on 1 rank" in done.stderr
    assert "ends with world size 1" in done.stdout
    assert float(done.stdout.split()[-1]) > 0.9
