"""Compare the goodput that ``hpc-dl status`` reports with independently recorded times.

An elastic job of two ranks trains a small transformer. At random times one rank is killed, one
hangs, and one computes a NaN loss. Each rank accounts for half of the node.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import click

from hpc_dl.health.goodput import (
    CATEGORIES,
    CHECKPOINTS,
    DATA,
    HANGS,
    REPEATED,
    START_UP,
    TRAINING,
    WAITING,
)

RANKS, FAULTS, TOLERANCE = 2, ("kill", "hang", "nan"), 2.0
HPC_DL = (sys.executable, "-m", "hpc_dl.cli")


class Step(NamedTuple):
    """The times that a rank has recorded for one step."""

    number: int
    begin: float
    loaded: float
    computed: float
    stepped: float
    end: float


def read_times(folder: Path) -> tuple[list[list[Step]], dict[str, float]]:
    """Return the steps of each process, and the time of each fault."""
    processes, faults = [], {}
    for path in folder.glob("*.times"):
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        faults |= {line["fault"]: line["time"] for line in lines if "fault" in line}
        processes.append([Step(line["step"], *line["times"]) for line in lines if "step" in line])
    return [steps for steps in processes if steps], faults


def true_fractions(processes: list[list[Step]], hang: float, seconds: float) -> dict[str, float]:
    """Divide the time of both ranks' slots, from the recorded times alone.

    Args:
        hang: The time at which a rank began to hang.
        seconds: The duration of the launch.
    """
    totals = dict.fromkeys(CATEGORIES, 0.0)
    by_number: dict[int, list[Step]] = {}
    for steps in processes:
        for step in steps:
            by_number.setdefault(step.number, []).append(step)
    for steps in processes:
        for before, step in pairwise(steps):  # The first step belongs to start-up.
            same = by_number[step.number]
            together = [x for x in same if x.begin < step.stepped and step.begin < x.stepped]
            parts = {
                DATA: step.loaded - step.begin,
                WAITING: max(x.computed for x in together) - step.computed,
                # A rollback happens between two recorded steps.
                CHECKPOINTS: step.end - step.stepped + step.begin - before.end,
            }
            parts[TRAINING] = step.end - before.end - sum(parts.values())
            if before.end <= hang + 1 and step.end > hang + 5:
                # The survivor has waited for the eviction, and the hung rank has done nothing.
                totals[HANGS] += RANKS * (step.end - max(hang, before.end))
                continue
            is_repeated = any(x.begin > step.end for x in same)
            for name, part in parts.items():
                totals[REPEATED if is_repeated and name != CHECKPOINTS else name] += part
    totals[START_UP] = RANKS * seconds - sum(totals.values())  # No rank was training in the slot.
    return {name: total / (RANKS * seconds) for name, total in totals.items()}


def run(folder: Path, seconds: float, seed: int, timeout: int, save: float) -> bool:
    """Run the job, print the comparison, and return whether all categories agree."""
    generator, begin = random.Random(seed), time.time()
    # One fault falls into each third of the middle of the run.
    plan: dict[str, object] = {"seed": seed, "end": begin + seconds, "save": save}
    for number, fault in enumerate(generator.sample(FAULTS, len(FAULTS))):
        at = seconds * (0.15 + 0.25 * number + generator.uniform(0, 0.15))
        plan[fault] = begin + at, generator.randrange(RANKS)
    (folder / "plan.json").write_text(json.dumps(plan))
    script = Path(__file__).parents[1] / "workloads" / "goodput_training.py"
    options = (
        f"-n {RANKS} --elastic 1:{RANKS} --hang-timeout {timeout} --timeout {2 * seconds + 300}"
    )
    command = [*HPC_DL, "launch", *options.split(), "--run-dir", folder / "run", script, folder]
    with (folder / "log").open("w") as log:
        code = subprocess.run(command, stdout=log, stderr=log, check=False).returncode
    elapsed = time.time() - begin
    processes, faults = read_times(folder)
    if code or faults.keys() != set(FAULTS):
        log_end = (folder / "log").read_text()[-3000:]
        raise click.ClickException(f"exit code {code}, faults {sorted(faults)}:\n{log_end}")
    status = subprocess.check_output([*HPC_DL, "status", folder / "run", "--json"], timeout=300)
    reported = json.loads(status)[0]["goodput"]
    truth = true_fractions(processes, faults["hang"], elapsed)
    print(f"{elapsed:.0f} s, of which {3600 * reported['node_hours']:.0f} s are accounted for")
    print(", ".join(f"{name} at {at - begin:.0f} s" for name, at in faults.items()))
    print(f"load average {os.getloadavg()[2]:.1f}; {reported['steps_per_second']:.1f} steps/s")
    print(f"{'':16}{'reported':>10}{'truth':>10}{'difference':>12}")
    errors = []
    for name in CATEGORIES:
        found, true = 100 * reported["categories"][name] / reported["node_hours"], 100 * truth[name]
        errors.append(abs(found - true))
        print(f"{name:16}{found:8.2f} %{true:8.2f} %{found - true:+12.2f}")
    return max(errors) <= TOLERANCE


@click.command(help=__doc__)
@click.option("--seconds", default=900.0, show_default=True, help="Duration of the run.")
@click.option("--seed", default=0, show_default=True, help="Chooses the faults' times and ranks.")
@click.option("--hang-timeout", default=15, show_default=True, help="Seconds until an eviction.")
@click.option("--save-every", default=10.0, show_default=True, help="Seconds between checkpoints.")
@click.option("--keep", type=click.Path(path_type=Path), help="A new directory for the run.")
def main(
    seconds: float, seed: int, hang_timeout: int, save_every: float, keep: Path | None
) -> None:
    """Run the benchmark."""
    with tempfile.TemporaryDirectory() as temporary:
        if keep is not None:
            keep.mkdir(parents=True)
        if not run((keep or Path(temporary)).absolute(), seconds, seed, hang_timeout, save_every):
            raise click.ClickException(f"a category is off by more than {TOLERANCE:g} points")


if __name__ == "__main__":
    main()
