"""The examples of strategies run as their docstrings say."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

EXAMPLES = Path(__file__).parents[3] / "examples" / "strategies"
TIMEOUT = 180


def run(*command: str) -> str:
    done = subprocess.run(
        [sys.executable, *command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", [(), pytest.param(("parameter_server:mode=async",), marks=pytest.mark.slow)]
)
def test_uneven_batches_end_with_one_model(strategy: tuple[str, ...]) -> None:
    script = str(EXAMPLES / "uneven_batches.py")
    output = run("-m", "hpc_dl.cli", "launch", "-n", "2", script, *strategy)
    found = re.findall(r"rank (\d): (\d+) batches, \d+ bytes, (\[.*\])", output)
    assert sorted((rank, batches) for rank, batches, _ in found) == [("0", "10"), ("1", "16")]
    assert len({weights for *_, weights in found}) == 1


@pytest.mark.slow
def test_a_strategy_of_ones_own_learns() -> None:
    output = run(str(EXAMPLES / "own_strategy.py"))
    assert float(output.split()[-1]) < 0.01


@pytest.mark.slow
def test_an_epoch_goes_on_without_a_rank_that_is_lost() -> None:
    launch = ("-m", "hpc_dl.cli", "launch", "-n", "3", "--servers", "2")
    faults = ("-m", "hpc_dl.testing.faults", "kill@1:5")
    output = run(*launch, *faults, str(EXAMPLES / "lost_ranks.py"))
    assert len(re.findall(r"epoch \d: loss \d\.\d+ on 2 ranks", output)) == 3
