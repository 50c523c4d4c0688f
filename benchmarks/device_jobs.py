"""Train ResNet-50 and DistilGPT-2 on two ranks of an accelerator, beside the same runs on CPUs.

    python benchmarks/device_jobs.py [--device sim|gpu] [--job ResNet-50|DistilGPT-2]

Prints the losses, also of runs that were killed and resumed. On the simulated accelerator of the
tests it also counts host synchronizations and copied bytes. ResNet-50 trains on packed crops of
scikit-learn's two photographs, and DistilGPT-2, which is downloaded, on Python's help texts.
"""

import argparse
import sys
import tempfile
from pathlib import Path
from statistics import mean, median

from printing import Results, markdown

TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "integration" / "jobs")]

import simulator  # noqa: E402
from device_runs import (  # noqa: E402
    EPOCHS,
    SAVED,
    STEPS,
    Command,
    accelerator_environment,
    interrupt,
    losses,
    pack_photographs,
    run,
    steady_steps,
)

SIDE, BATCH, CONTEXT = 32, 4, 16


def measure(
    folder: Path, job: str, command: Command, device: str
) -> tuple[list[list[str]], list[list[str]]]:
    """Run a job in every configuration; return its rows of the loss table and the count table."""
    environment, unsaved = accelerator_environment(device), (*command, "--checkpoint-every", 0)
    finished = run(folder, {"CPU, fp32": unsaved}, accelerator_environment(None))
    killed = f"{device}, bf16, killed in step {SAVED + 1} and resumed"
    interrupt(folder, killed, command, environment)
    commands = {
        f"{device}, fp32": (*unsaved, "--precision", "fp32"),
        f"{device}, bf16": (*unsaved, "--precision", "bf16"),
        killed: command,
    }
    finished |= run(folder, commands, {**environment, simulator.REPORTS: str(folder / "counts")})
    loss_rows = [
        [f"{job}: {name}", *(f"{x:.4f}" for x in losses(each)), each.summary["weights_digest"][:8]]
        for name, each in finished.items()
    ]
    count_rows = []
    for report in simulator.read_reports(folder / "counts"):
        steps = steady_steps(report, position=1)
        count_rows.append(
            [
                f"{job}, rank {report.rank}",
                str(max(step.syncs for step in steps)),
                f"{mean(step.to_host for step in steps):.1f}",
                # Batches are copied ahead, so the last steps of an epoch copy none.
                f"{median(step.to_device for step in steps if step.to_device):,.0f}",
                f"{mean(step.collectives.total() for step in steps):g}",
            ]
        )
    return loss_rows, count_rows


def main() -> None:
    """Run both jobs and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--device", choices=["sim", "gpu"], default="sim")
    parser.add_argument("--job", choices=["ResNet-50", "DistilGPT-2"], help="default: both")
    args = parser.parse_args()
    names = [f"{split} loss {n + 1}" for n in range(EPOCHS) for split in ("train", "test")]
    loss_table = Results(
        f"Losses in {EPOCHS} epochs of {STEPS} steps", ("run", *names, "weights"), []
    )
    columns = ("job", "synchronizations", "bytes to the host", "bytes to the device", "collectives")
    count_table = Results("A steady-state step in bf16", columns, [])
    with tempfile.TemporaryDirectory() as scratch:
        images = ("--data", pack_photographs(Path(scratch), 2 * SIDE), "--image-size", SIDE)
        text = ("--pretrained", "distilbert/distilgpt2", "--context", CONTEXT)
        commands = {
            "ResNet-50": ("resnet50", *images, "--batch-size", BATCH, "--lr", 2e-4),
            "DistilGPT-2": ("language", *text, "--batch-size", 2, "--generate-tokens", 0),
        }
        for job in [args.job] if args.job else commands:
            (folder := Path(scratch, job)).mkdir()
            loss_rows, count_rows = measure(folder, job, commands[job], args.device)
            loss_table.rows.extend(loss_rows)
            count_table.rows.extend(count_rows)
    for table in (loss_table, count_table):
        if table.rows:
            print(markdown(table))


if __name__ == "__main__":
    main()
