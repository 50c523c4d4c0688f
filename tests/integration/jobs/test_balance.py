"""With ``--balance`` a faster rank has more of each step, and the job learns the same."""

import re
from collections.abc import Sequence
from pathlib import Path

import in_turn
import pytest
from click.testing import CliRunner
from job_runs import FRAMEWORKS, ROOT, TIMEOUT, Finished

from hpc_dl.jobs import digits
from hpc_dl.observe import read_metrics

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

UNEVEN = Path(__file__).with_name("uneven.py")


def train_both(
    job: str, options: Sequence[object], folder: Path
) -> tuple[Finished, Finished, list[tuple[int, ...]]]:
    """Return a run with equal shares, one with unequal ones, and those in each of its steps."""
    runs = {"equal": [ROOT / "jobs" / f"{job}.py"], "balanced": [UNEVEN, job, "--balance"]}
    scripts = {
        name: in_turn.Script(folder, [*words, *options, "--run-dir", folder / name])
        for name, words in runs.items()
    }
    said = in_turn.run(scripts, 2, TIMEOUT)
    assert not any("FAILED" in output for output in said.values()), said
    equal, balanced = (Finished(0, said[name], "", folder / name) for name in runs)
    lines = sorted(re.findall(r"\[(\d)\] samples in each step: (.*)", balanced.out))
    return equal, balanced, [*zip(*(map(int, sizes.split()) for _, sizes in lines), strict=True)]


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_unequal_shares_learn_what_equal_ones_do(framework: str, tmp_path: Path) -> None:
    # Keras may have read all of the first epoch before the shares change. A low learning rate
    # keeps differences of rounding small.
    options = ("--framework", framework, "--epochs", 2, "--lr", 0.005)
    equal, balanced, steps = train_both("digits", options, tmp_path)
    # In Keras, they switch one filter's ReLU or pooling in the sixth step, and grow from there.
    rel = 1e-3 if framework == "keras" else 1e-5
    assert balanced.summary["test_loss"] == pytest.approx(equal.summary["test_loss"], rel=rel)
    assert (steps[0], steps[-2]) == ((32, 32), (48, 16))
    assert [sum(step) for step in steps] == 2 * ([64] * 22 + [28])  # of 1437 images, one waits
    records = (read_metrics(run.folder / "metrics.jsonl") for run in (balanced, equal))
    for one, other in zip(*records, strict=True):
        assert one["loss"] == pytest.approx(other["loss"], rel=rel)
        assert one["lr"] == other["lr"]


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT)
def test_the_language_job_learns_the_same_from_unequal_shares(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    text = tmp_path / "text.txt"
    text.write_text("She sells sea shells by the sea shore. " * 120)
    model = ("--context", 16, "--layers", 1, "--width", 32, "--heads", 2)
    options = ("--data", text, *model, "--batch-size", 8, "--epochs", 1, "--steps", 12)
    equal, balanced, steps = train_both("language", options, tmp_path)
    assert (steps[0], steps[-1]) == ((8, 8), (12, 4))
    assert [sum(step) for step in steps] == [16] * 12
    assert balanced.summary["test_loss"] == pytest.approx(equal.summary["test_loss"], rel=1e-5)


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT)
def test_resnet50_leaves_a_slow_rank_two_images_to_normalise(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    # The weights all but stay: on such batches training would multiply differences of rounding.
    noise = ("--image-size", 32, "--batch-size", 3, "--steps", 7, "--lr", 1e-12)
    options = ("--framework", "torch", *noise, "--sync-batch-norm")
    equal, balanced, steps = train_both("resnet50", options, tmp_path)
    assert (steps[0], steps[-1]) == ((3, 3), (4, 2))  # by speed alone: 5 and 1
    assert [sum(step) for step in steps] == [6] * 7
    (one,), (other,) = (read_metrics(run.folder / "metrics.jsonl") for run in (balanced, equal))
    assert one["loss"] == pytest.approx(other["loss"], rel=1e-3)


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
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(digits.main, [*options, "--comm", "serial"])
    assert result.exit_code == 2
    assert said in " ".join(result.output.split())
    assert not Path("runs").exists()
