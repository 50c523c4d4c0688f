"""Time a three-step training script from command to exit, under hpc-dl launch and torchrun.

    python benchmarks/startup.py --ranks 2 --rounds 10

Both scripts run under both launchers. They take turns, in alternating order, so that changes in the
machine's load affect all. Each ratio is paired within a round, and is given with its quartiles.
"""

import argparse
import itertools
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from printing import Results, markdown

TRAIN = """
for _ in range(3):
    optimizer.zero_grad()
    model(torch.randn(16, 64)).square().mean().backward()
    optimizer.step()
"""
SCRIPTS = {
    "DDP": f"""
import torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
{TRAIN}
torch.distributed.barrier()
torch.distributed.destroy_process_group()
""",
    "hpc_dl.torch": f"""
import torch
import hpc_dl.torch as hvd
hvd.init()
model = torch.nn.Linear(64, 64)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
{TRAIN}
""",
}


def measure(command: list[str], folder: str) -> tuple[float, float]:
    """Run a command, and return its wall time and the CPU time of all its processes."""
    before, start = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    done = subprocess.run(command, cwd=folder, capture_output=True, timeout=600, check=False)
    wall, after = time.perf_counter() - start, resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        sys.exit(f"{' '.join(command)} failed:\n{done.stderr.decode(errors='replace')}")
    return wall, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def quartiles(ratios: np.ndarray) -> str:
    low, median, high = np.percentile(ratios, [25, 50, 75])
    return f"{median:.2f} ({low:.2f} to {high:.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    programs, ranks = Path(sys.executable).parent, str(options.ranks)
    launchers = {
        "hpc-dl launch": [str(programs / "hpc-dl"), "launch", "-n", ranks],
        "torchrun": [str(programs / "torchrun"), "--standalone", "--nproc-per-node", ranks],
    }
    cases = list(itertools.product(SCRIPTS, launchers))
    times: dict[tuple[str, str], list[tuple[float, float]]] = {case: [] for case in cases}
    with tempfile.TemporaryDirectory() as folder:
        for number in range(options.rounds + 1):
            for script, launcher in reversed(cases) if number % 2 else cases:
                Path(folder, "train.py").write_text(SCRIPTS[script])
                taken = measure([*launchers[launcher], "train.py"], folder)
                if number:  # The first round fills the caches.
                    times[script, launcher].append(taken)
    rows = []
    for (script, launcher), own in times.items():
        seconds = [f"{median:.2f}" for median in np.median(own, axis=0)]
        ratios = [np.divide(own, times[other, "torchrun"])[:, 0] for other in ("DDP", script)]
        rows.append([f"{script}, {launcher}", *seconds, *map(quartiles, ratios)])
    columns = ("Job", "s", "CPU s", "To DDP under torchrun", "To this script under torchrun")
    print(markdown(Results(f"From command to exit, on {ranks} ranks", columns, rows)))


if __name__ == "__main__":
    main()
