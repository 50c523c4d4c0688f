"""Trainers of other libraries, on two ranks: they resume after a stop, and agree with a loop."""

import re
from collections.abc import Mapping
from pathlib import Path

import in_turn
import pytest
from in_turn import Script

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun", "lightning", "transformers")]

HERE = Path(__file__).parent
DISTILGPT2 = HERE.parents[2] / "examples" / "torch" / "distilgpt2.py"
DIFFERENTIAL = HERE.parents[1] / "support" / "lightning_differential.py"
TIMEOUT = 280
ON_OTHER_STRATEGIES = ("metrics", "weighted sampler", "accumulation")
WAYS = ("loop", "ddp", "trainer")


@pytest.fixture(scope="module")
def said(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, str]:
    """Return what scripts say; they share a launch, as the libraries take seconds to import."""
    folder = tmp_path_factory.mktemp("trainers")
    names = ("transformers", "lightning")
    scripts = {name: Script(folder, [HERE / f"resumed_{name}.py"]) for name in names}
    return in_turn.run(scripts, 2, TIMEOUT)


@pytest.mark.parametrize("library", ["transformers", "lightning"])
@pytest.mark.promise("Lightning and Transformers")
def test_resumes_with_the_next_batch(said: Mapping[str, str], library: str) -> None:
    assert library in said, "one before it has failed"
    assert "FAILED" not in said[library], said[library]
    assert "; run the same command again to resume" in said[library]


def check_differential(output: str) -> None:
    assert "FAILED" not in output, output
    assert "passed: " in output, output


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("ranks", "words"),
    [
        (1, ["resume", "auto"]),
        (2, ["chain", "hpc_dl"]),
        (2, ["chain", "ddp", *ON_OTHER_STRATEGIES, "fine-tuning"]),
        (2, ["chain", "topk", *ON_OTHER_STRATEGIES, "fine-tuning"]),
        # Fine-tuning adds a parameter group, which a strategy refuses.
        (2, ["chain", "local_sgd", *ON_OTHER_STRATEGIES]),
        (2, ["ddp"]),
        (2, ["quick"]),
    ],
    ids=lambda value: "-".join(value[:2]) if isinstance(value, list) else None,
)
def test_lightning_with_every_feature(tmp_path: Path, ranks: int, words: list[str]) -> None:
    said = in_turn.run({"all": Script(tmp_path, [DIFFERENTIAL, *words])}, ranks, 1100)
    check_differential("".join(said.values()))


@pytest.mark.slow
def test_lightning_resumes_with_another_world_size(tmp_path: Path) -> None:
    for ranks in (2, 1):
        said = in_turn.run({"all": Script(tmp_path, [DIFFERENTIAL, "resize"])}, ranks, TIMEOUT)
        check_differential("".join(said.values()))
    assert "on 2 ranks, and the job now has 1" in said["all"]


def losses(output: str) -> list[float]:
    return [float(loss) for loss in re.findall(r"step \d+ loss (\S+)", output)]


@pytest.mark.slow
def test_a_loop_ddp_and_the_trainer_compute_the_same_losses(tmp_path: Path) -> None:
    tiny = ("--model", "tiny", "--steps", 4, "--length", 16)
    scripts = {way: Script(tmp_path, [DISTILGPT2, "--how", way, *tiny]) for way in WAYS}
    said = in_turn.run(scripts, 2, TIMEOUT)
    assert set(WAYS) <= set(said), said
    expected = losses(said["loop"])
    assert len(expected) == 4, said["loop"]
    for way in WAYS[1:]:
        assert losses(said[way]) == pytest.approx(expected, abs=2e-4), said[way]


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_they_do_with_the_pretrained_model(tmp_path: Path) -> None:
    scripts = {way: Script(tmp_path, [DISTILGPT2, "--how", way, "--steps", 4]) for way in WAYS}
    said = in_turn.run(scripts, 2, 4 * TIMEOUT)
    expected = losses(said["loop"])
    assert max(expected) < 7  # Random weights would give 10.8.
    for way in WAYS[1:]:
        assert losses(said[way]) == pytest.approx(expected, abs=2e-3), said[way]
