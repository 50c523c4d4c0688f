"""With ``--balance`` a faster rank has more of each step, and the job learns the same."""

import re
from pathlib import Path

import in_turn
import pytest
from click.testing import CliRunner
from job_runs import FRAMEWORKS, ROOT, TIMEOUT, Finished

from hpc_dl.jobs import digits
from hpc_dl.observe import read_metrics

UNEVEN = Path(__file__).with_name("uneven.py")


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_unequal_shares_learn_what_equal_ones_do(framework: str, tmp_path: Path) -> None:
    # Keras may have read all of the first epoch before the shares change. A low learning rate
    # keeps differences of rounding small.
    options = ("--framework", framework, "--epochs", 2, "--lr", 0.005)
    runs = {"equal": [ROOT / "jobs" / "digits.py"], "balanced": [UNEVEN, "--balance"]}
    scripts = {
        name: in_turn.Script(tmp_path, [*words, *options, "--run-dir", tmp_path / name])
        for name, words in runs.items()
    }
    said = in_turn.run(scripts, 2, TIMEOUT)
    equal, balanced = (Finished("FAILED" in said[n], said[n], "", tmp_path / n) for n in said)
    assert balanced.summary["test_loss"] == pytest.approx(equal.summary["test_loss"], rel=1e-5)

    lines = sorted(re.findall(r"\[(\d)\] samples in each step: (.*)", balanced.out))
    steps = list(zip(*(map(int, sizes.split()) for _, sizes in lines), strict=True))
    assert (steps[0], steps[-2]) == ((32, 32), (48, 16))
    assert [sum(step) for step in steps] == 2 * ([64] * 22 + [28])  # of 1437 images, one waits
    records = (read_metrics(run.folder / "metrics.jsonl") for run in (balanced, equal))
    for one, other in zip(*records, strict=True):
        assert one["loss"] == pytest.approx(other["loss"], rel=1e-5)
        assert one["lr"] == other["lr"]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (
            ["--balance", "speed", "--strategy", "local_sgd:every=2"],
            "--balance speed and --strategy local_sgd:every=2: only allreduce weights gradients",
        ),
        (["--balance", "sped"], "unknown balance 'sped'; valid: speed"),
    ],
)
def test_a_balance_that_cannot_be_is_refused_before_training(
    options: list[str], said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(digits.main, [*options, "--comm", "serial"])
    assert result.exit_code == 2
    assert said in " ".join(result.output.split())
    assert not Path("runs").exists()
