"""Run elastic jobs that lose ranks, and check their results.

Each job must end with the accuracy of one that nobody disturbed, have used each sample of an epoch
once, and have written the metrics of each epoch once.
"""

import json
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

RANKS, EPOCHS, STEP_SECONDS = 4, 16, 0.03
#: Seconds for any job.
TIMEOUT = 300
#: What an undisturbed job reaches, less than by which it varies between seeds.
LEAST_ACCURACY = 0.96
#: Where a rank may be lost; "": before the gradients are combined.
POINTS = ("", "", "confirm", "save", "regroup")


def choose_faults(chooser: random.Random, losses: int) -> list[str]:
    """Return the faults of one job: one of the first ranks stays, others and new ones are lost."""
    first = chooser.sample(range(RANKS), RANKS - 1)
    faults, at = [], 0
    for number in range(losses):
        rank = first[number] if number < len(first) else RANKS + number - len(first)
        kind = chooser.choices(("kill", "stop"), (5, 1))[0]
        if rank < RANKS:
            at += chooser.choice((0, 1, 5, 20, 40))  # also two at once
            place = f"{at + 3}:{chooser.choice(POINTS)}"
        else:
            place = chooser.choice(("0:join", "0:", "1:confirm", f"{chooser.randrange(40)}:"))
        faults.append(f"{kind}@{rank}:{place}".rstrip(":"))
    stays = next(rank for rank in range(RANKS) if rank not in first)
    return [*faults, f"full=0.5@{stays}:{chooser.randrange(60)}"]


def run(
    folder: Path,
    faults: list[str],
    epochs: int = EPOCHS,
    step_seconds: float = STEP_SECONDS,
    ranks: int = RANKS,
) -> str:
    """Run a job with faults; return what it printed.

    Raises:
        AssertionError: it has failed.
    """
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(ranks)]
    launch += ["--elastic", f"1:{ranks}", "--timeout", str(TIMEOUT)]
    injected = ["-m", "hpc_dl.testing.faults", ",".join(faults)] if faults else []
    script = Path(__file__).with_name("elastic_digits.py")
    done = subprocess.run(
        [*launch, *injected, str(script), str(folder), str(epochs), str(step_seconds)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT + 30,
        check=False,
    )
    assert done.returncode == 0, f"exit code {done.returncode}\n{done.stdout}"
    return done.stdout


def check(folder: Path, epochs: int = EPOCHS) -> float:
    """Check the result of a job; return its accuracy."""
    lines = (folder / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["epoch"] for line in lines] == [*range(1, epochs + 1)]
    summary = json.loads((folder / "summary.json").read_text())
    for epoch, times in enumerate(samples_by_epoch(folder, epochs)):
        twice = [sample for sample, count in times.items() if count > 1]
        assert not twice, f"epoch {epoch + 1}: trained on more than once: {twice}"
        # The last few cannot be divided among the ranks.
        assert times.total() > 1437 - RANKS, f"epoch {epoch + 1} had {times.total()} samples"
    return float(summary["test_accuracy"])


def samples_by_epoch(folder: Path, epochs: int) -> list[Counter[int]]:
    """Return how often the optimizer has used each sample in each epoch."""
    in_hand: dict[tuple[int, int], tuple[int, list[int]]] = {}
    contributors: dict[int, set[int]] = {}
    for path in folder.glob("samples-*"):
        member = int(path.name.partition("-")[2])
        for entry in _read(path):
            step = entry["step"]
            if "samples" in entry:
                in_hand[step, member] = entry["epoch"], entry["samples"]
            else:
                found = set(entry["contributors"])
                assert contributors.setdefault(step, found) == found, f"step {step}"
    assert sorted(contributors) == [*range(len(contributors))], "steps are missing"
    used = [Counter[int]() for _ in range(epochs)]
    for step, members in contributors.items():
        for member in members:
            epoch, samples = in_hand[step, member]
            used[epoch].update(samples)
    return used


def _read(path: Path) -> Iterator[dict]:
    for line in path.read_text().splitlines(keepends=True):
        if line.endswith("\n"):  # else the rank was lost while it wrote
            yield json.loads(line)
