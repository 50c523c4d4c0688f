"""Time a three-step training script from command to exit, under hpc-dl launch and torchrun.

    python benchmarks/startup.py --ranks 2 --rounds 10

The launchers take turns, in alternating order, so that changes in the machine's load affect both.
"""

import argparse
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    programs, ranks = Path(sys.executable).parent, str(options.ranks)
    launchers = [
        [str(programs / "hpc-dl"), "launch", "-n", ranks, "train.py"],
        [str(programs / "torchrun"), "--standalone", "--nproc-per-node", ranks, "train.py"],
    ]
    print("| Script | `hpc-dl launch`, s | `torchrun`, s | Ratio | Range | Ratio of CPU time |")
    print("|---|---:|---:|---:|---:|---:|")
    for name, text in SCRIPTS.items():
        walls: tuple[list[float], ...] = [], []
        cpus: tuple[list[float], ...] = [], []
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "train.py").write_text(text)
            for number in range(options.rounds + 1):
                for which in (number % 2, 1 - number % 2):
                    wall, cpu = measure(launchers[which], folder)
                    if number:  # The first round fills the caches.
                        walls[which].append(wall)
                        cpus[which].append(cpu)
        ours, theirs = map(statistics.median, walls)
        ratios = [a / b for a, b in zip(*walls, strict=True)]
        cpu_ratio = statistics.median(cpus[0]) / statistics.median(cpus[1])
        print(
            f"| {name} | {ours:.2f} | {theirs:.2f} | {ours / theirs:.2f} "
            f"| {min(ratios):.2f} to {max(ratios):.2f} | {cpu_ratio:.2f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
