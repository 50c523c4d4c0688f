"""Run on real GPUs what `make test-system` runs on the simulator, and time steps beside DDP's.

    python tools/run_on_gpus.py [--all] [options of pytest]

The environment needs this package with its extras for the tests, and a GPU build of torch. The
summary at the end names every part that has failed, or that this machine cannot run.
With --all the tests that are marked as slow run, too.
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
NOTHING_SELECTED = 5

_ASK_TORCH = """
import torch
module = torch.get_device_module()
for index in range(torch.accelerator.device_count() if torch.accelerator.is_available() else 0):
    print(module.get_device_name(index))
"""
_ASK_TENSORFLOW = """
import tensorflow as tf
for gpu in tf.config.list_physical_devices("GPU"):
    print(gpu.name)
"""


class Part(NamedTuple):
    """Arguments of Python, and why they cannot run here, if so."""

    name: str
    arguments: list[str]
    obstacle: str = ""


def visible_gpus(question: str) -> list[str]:
    """Ask a framework for its GPUs, in another process so that this one holds none of them."""
    command = [sys.executable, "-c", question]
    answer = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    if answer.returncode:
        print(answer.stderr.strip().rpartition("\n")[2], file=sys.stderr)
    return answer.stdout.splitlines()


def parts(gpus: int, tensorflow_has_gpus: bool, options: list[str]) -> list[Part]:
    """Return what there is to run."""
    on_ranks = ["tools/run_parallel.py", "--device=gpu", f"--sizes={min(gpus, 2)}", *options]
    slow, options = "--all" in options, [word for word in options if word != "--all"]
    launches = ["-m", "pytest", "tests/integration", *options]
    no_tensorflow = "TensorFlow sees no GPU; use an environment with hpc_dl[tensorflow-cuda]"
    # Times on mock GPUs mean nothing, and their kernels run on the CPU.
    benchmark = [
        "benchmarks/gpu.py",
        *(["--tiny"] if "MOCK_GPU_SOCKETS" in os.environ else []),
    ]
    return [
        Part("torch and Keras on torch", [*on_ranks, "--backend=torch"]),
        Part(
            "TensorFlow and Keras on TensorFlow",
            [*on_ranks, "--backend=tensorflow"],
            "" if tensorflow_has_gpus else no_tensorflow,
        ),
        Part(
            "jobs and launches",
            [*launches, "-m", "accelerator" if slow else "accelerator and not slow"],
            "" if gpus > 1 else "these tests need two GPUs",
        ),
        Part(
            "step times beside DDP",
            ["-m", "hpc_dl.cli", "launch", "-n", str(gpus), *benchmark],
        ),
    ]


def run(part: Part) -> str:
    """Run a part, and return its outcome."""
    if part.obstacle:
        return f"NOT RUN: {part.obstacle}"
    print(f"\n== {part.name}", flush=True)
    start = time.monotonic()
    environment = {**os.environ, "HPC_DL_TEST_DEVICE": "gpu"}
    code = subprocess.call([sys.executable, *part.arguments], cwd=ROOT, env=environment)
    known = {0: "passed", NOTHING_SELECTED: "NOT RUN: no test was selected"}
    return f"{known.get(code, f'FAILED with exit code {code}')} ({time.monotonic() - start:.0f} s)"


def main(options: list[str]) -> int:
    """Run all parts, and return the exit code."""
    gpus = visible_gpus(_ASK_TORCH)
    if not gpus:
        print(
            f"torch in {sys.prefix} sees no GPU. Run this on a GPU node, with a GPU build of torch "
            "(make test-gpu GPU_PYTHON=/path/to/bin/python). Without a GPU, `make test-device` "
            "runs the device tests on the simulator.",
            file=sys.stderr,
        )
        return 1
    plan = parts(len(gpus), bool(visible_gpus(_ASK_TENSORFLOW)), options)
    outcomes = {part.name: run(part) for part in plan}
    print(f"\n{len(gpus)} GPU(s): {', '.join(gpus)}")
    for name, outcome in outcomes.items():
        print(f"{name:<36}{outcome}")
    return int(any(outcome.startswith("FAILED") for outcome in outcomes.values()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
