"""Train ResNet-50 and a GPT on two ranks: on the CPU, on an accelerator, and with a kill between.

Shared by test_devices.py and benchmarks/device_jobs.py.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import in_turn
import numpy as np
import simulator
from job_runs import ROOT, TIMEOUT, Finished
from PIL import Image
from simulator import build

from hpc_dl.observe import read_metrics
from hpc_dl.sync.replica_guard import is_due

EPOCHS, STEPS = 2, 6
#: The step of the checkpoint from which a killed run resumes; it is killed one step later.
SAVED = 4
#: A job's name, followed by its options.
Command = Sequence[object]


def accelerator_environment(device: str | None) -> dict[str, str]:
    """Return the variables with which ranks compute on ``"sim"``, ``"gpu"`` or (None) the CPU."""
    if device == "sim":
        build.library()
        path = [
            str(ROOT / "tests" / "support" / "simulator" / "startup"),
            os.environ.get("PYTHONPATH", ""),
        ]
        return {simulator.DEVICE: device, "PYTHONPATH": os.pathsep.join(filter(None, path))}
    hidden = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES") if device is None else ()
    return {simulator.DEVICE: device or "", **dict.fromkeys(hidden, "")}


def pack_photographs(folder: Path, side: int) -> Path:
    """Pack random crops of the two photographs that scikit-learn ships, labelled by photograph."""
    from sklearn.datasets import load_sample_image

    generator = np.random.default_rng(0)
    for name in ("china", "flower"):
        photograph = load_sample_image(f"{name}.jpg")
        # Training and test crops come from different halves.
        halves = zip(("train", "val"), np.array_split(photograph, 2, axis=1), (48, 8), strict=True)
        for split, half, count in halves:
            (crops := folder / "crops" / split / name).mkdir(parents=True)
            for number in range(count):
                top, left = generator.integers(0, np.array(half.shape[:2]) - side)
                crop = half[top : top + side, left : left + side]
                Image.fromarray(crop).save(crops / f"{number}.jpg")
    pack = [sys.executable, "-m", "hpc_dl.cli", "data", "pack", folder / "crops", folder / "packed"]
    subprocess.run(pack, check=True, capture_output=True, timeout=TIMEOUT)
    return folder / "packed"


def run(
    folder: Path,
    commands: Mapping[str, Command],
    environment: Mapping[str, str],
    kill: bool = False,
) -> dict[str, Finished]:
    """Run jobs in one launch, each in the run directory of its name, where it may resume.

    Args:
        kill: the last rank gets SIGKILL one step after the checkpoint of step `SAVED`.
    """
    by = [Path(__file__).with_name("signalled.py"), SAVED + 1, int(signal.SIGKILL)] if kill else []
    length = ("--epochs", EPOCHS, "--steps", STEPS)
    scripts = {
        name: in_turn.Script(
            folder,
            [*by, ROOT / "jobs" / f"{job}.py", *length, *options, "--run-dir", folder / name],
        )
        for name, (job, *options) in commands.items()
    }
    # The CPU computes for a simulated device, and without AVX-512 is some 30 times slower in bf16.
    said = in_turn.run(scripts, 2, 2 * len(scripts) * TIMEOUT, **environment)
    return {name: Finished("FAILED" in out, out, "", folder / name) for name, out in said.items()}


def interrupt(folder: Path, name: str, command: Command, environment: Mapping[str, str]) -> None:
    """Start a job, and kill one of its ranks in the first epoch."""
    saving = [*command, "--checkpoint-every", SAVED]
    (killed,) = run(folder, {name: saving}, environment, kill=True).values()
    assert f"exit code {128 + signal.SIGKILL}" in killed.out, killed.out


def losses(finished: Finished) -> list[float]:
    """Return the training loss and the test loss of each epoch."""
    assert finished.code == 0, finished.out
    records = read_metrics(finished.folder / "metrics.jsonl")
    return [record[name] for record in records for name in ("loss", "test_loss")]


def steady_steps(report: simulator.Report, position: int = 0) -> list[simulator.Counts]:
    """Return the counts of a run's steps, except those after an epoch or a check of the replicas.

    Args:
        position: the number of runs that came before it in the launch.
    """
    first = position * EPOCHS * STEPS
    after = [done for done in range(1, EPOCHS * STEPS) if done % STEPS and not is_due(done)]
    return [report.steps[first + done - 1] for done in after]


def batch_bytes(report: simulator.Report) -> int:
    """Return the bytes of all batches that a rank has copied to its device."""
    rows = (row for row in report.total.rows if row.kind == "h2d")
    return sum(row.bytes for row in rows if "device_batches" in row.place)
