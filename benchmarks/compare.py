"""Time ``hpc-dl compare`` of many runs, beside reading only their metrics with ``json``.

    python benchmarks/compare.py [--runs N] [--records N ...]

One real run is launched and copied, with other arguments and metrics in each copy.
"""

import argparse
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SCRIPT = """
import os
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

world.init_framework()
with Checkpointer(os.environ["HPC_DL_RUN_DIR"] + "/checkpoints", every_steps=1) as checkpoint:
    checkpoint.track(state={"a": 1}).restore()
    for step in range(1, 4):
        world.report(loss=1 / step, step=step, of=3)
        checkpoint.step()
"""
PLAIN = (
    "import glob, json\nfor p in glob.glob('runs/*/metrics.jsonl'): list(map(json.loads, open(p)))"
)
HPC_DL = [sys.executable, "-m", "hpc_dl.cli"]
RANKED = ["--metric", "val_f1", "--highest"]
COMMANDS = {
    "json.loads of the metrics": [sys.executable, "-c", PLAIN],
    "compare": [*HPC_DL, "compare", "runs"],
    "compare --metric --csv": [*HPC_DL, "compare", "runs", *RANKED, "--csv", "runs.csv"],
    "compare --over --plot": [*HPC_DL, "compare", "runs", *RANKED, "--over=seed", "--plot=a.png"],
}


def write_run(run: Path, number: int, records: int) -> None:
    start = json.loads((run / "starts.jsonl").read_text())
    start["command"] = ["train.py", f"--lr={number // 10}", f"--seed={number % 10}"]
    (run / "starts.jsonl").write_text(json.dumps(start) + "\n")
    with (run / "metrics.jsonl").open("w") as file:
        for step in range(1, records + 1):
            name = "loss" if step % 10 else "val_f1"
            values = {"step": step, name: random.random(), "seconds": step + random.random()}
            print(json.dumps(values | {"steps_per_second": random.random()}), file=file)


def copy_runs(folder: Path, count: int) -> list[Path]:
    """Launch one run, and return its copies in ``folder / "runs"``."""
    (folder / "train.py").write_text(SCRIPT)
    launch = [*HPC_DL, "launch", "-n", "2", "--run-dir", "first", "train.py"]
    subprocess.run(launch, cwd=folder, check=True, stdout=subprocess.DEVNULL, timeout=120)
    runs = [folder / "runs" / f"train-{number}" for number in range(count)]
    for run in runs:
        shutil.copytree(folder / "first", run)
    return runs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--records", type=int, nargs="+", default=[100, 1000])
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        runs = copy_runs(folder, options.runs)
        for records in options.records:
            for number, run in enumerate(runs):
                write_run(run, number, records)
            times = {title: [] for title in COMMANDS}
            for _ in range(3):
                for title, command in COMMANDS.items():
                    begin = time.perf_counter()
                    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
                    times[title].append(time.perf_counter() - begin)
            print(f"{options.runs:,} runs of {records:,} records, median of three:")
            for title, seconds in times.items():
                print(f"  {title:28}{sorted(seconds)[1]:6.2f} s")


if __name__ == "__main__":
    main()
