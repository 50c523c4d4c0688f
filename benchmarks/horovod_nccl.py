"""Step times over Horovod's NCCL on mock GPUs, against horovod.torch and torch's NCCL.

Sleeps in the streams stand for compute and for the link, so this measures scheduling and the host's
cost, not a GPU. Each variant has its own jobs, because hpc_dl changes Horovod's settings, and the
variants take turns. All figures are means, so that stalls count. It needs two idle cores.
"""

import argparse
import ctypes
import gc
import importlib
import json
import os
import re
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

from plain_horovod import YIELD


class Model(NamedTuple):
    """Layers whose gradients fill one bucket each, and the link that they cross."""

    layers: int
    mebibytes: int
    forward_microseconds: int
    backward_microseconds: int
    link: dict[str, str]
    steps: int
    shard: str | None = None


ONE_MILLISECOND = {"MOCK_NCCL_DELAY_MS": "1", "MOCK_NCCL_GB_PER_SECOND": "0"}
INFINIBAND = {"MOCK_NCCL_DELAY_MS": "0", "MOCK_NCCL_GB_PER_SECOND": "25"}
NVLINK = {"MOCK_NCCL_DELAY_MS": "0", "MOCK_NCCL_GB_PER_SECOND": "120"}
MODELS = {
    "40 small buckets": Model(40, 25, 0, 1000, ONE_MILLISECOND, 40),
    "1B, 120 GB/s": Model(96, 40, 521, 1042, NVLINK, 5),
    "1B, 25 GB/s": Model(96, 40, 521, 1042, INFINIBAND, 5),
    "1B, 25 GB/s, ZeRO-1": Model(96, 40, 521, 1042, INFINIBAND, 5, "optimizer"),
}
WARMUP = 3
SETTINGS = {
    "MOCK_GPU_COMPUTE": "0",
    "MOCK_GPU_LARGEST_COPY": "65536",
    "MOCK_GPU_MEGABYTES": "65536",
    # With a delay per call, fused buckets would travel for free.
    "HOROVOD_FUSION_THRESHOLD": "0",
}
#: The fastest settings that we have found for horovod.torch. Other cycle times gain nothing.
TUNED = YIELD | {"HOROVOD_ENABLE_ASYNC_COMPLETION": "1"}


class Variant(NamedTuple):
    """The library that a job imports, its communicator, and the directory of its Horovod."""

    library: str
    comm: str
    horovod: Path


def step_milliseconds(hvd: Any, model: Model) -> float:
    """Train a model on this rank, and return the mean time of a step."""
    import torch

    mock = ctypes.PyDLL(None)

    def compute(microseconds: int) -> None:
        if microseconds:
            stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
            mock.cudaLaunchHostFunc(stream, mock.usleep, ctypes.c_void_p(microseconds))

    class Layer(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
            compute(model.forward_microseconds)
            ctx.weight = weight
            return torch.empty_like(x)

        @staticmethod
        def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            compute(model.backward_microseconds)
            return gradient, torch.empty_like(ctx.weight)

    os.environ.update(model.link)
    weights = torch.nn.ParameterList(
        torch.empty(model.mebibytes << 18, device="cuda") for _ in range(model.layers)
    )
    options = {}
    if hvd.__name__ == "hpc_dl.torch":
        options = {"guard": False, "shard": model.shard}  # The weights are arbitrary.
    optimizer = torch.optim.SGD(weights, 0.1, fused=True)
    optimizer = hvd.DistributedOptimizer(optimizer, weights.named_parameters(), **options)
    # The imports leave a full collection due, which takes 0.1 s and would fall into any one step.
    gc.collect()
    for step in range(WARMUP + model.steps):
        if step == WARMUP:
            begin = time.perf_counter()
        optimizer.zero_grad()
        x = torch.empty((), device="cuda")
        for weight in weights:
            x = Layer.apply(x, weight)
        x.backward()
        optimizer.step()
        torch.cuda.synchronize()
    return 1e3 * (time.perf_counter() - begin) / model.steps


def bind_threads(cores: list[int]) -> None:
    """Restrict all threads of this process to some cores."""
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), cores)


def run_rank(library: str, cores: list[int]) -> None:
    """Measure every model with both ranks on all cores, and with one core for each."""
    import torch

    hvd = importlib.import_module(library)
    hvd.init()
    torch.cuda.set_device(hvd.local_rank())
    times = {}
    for binding, own in ("unbound", cores), ("bound", [cores[hvd.local_rank()]]):
        bind_threads(own)
        for name, model in MODELS.items():
            if model.shard is None or library == "hpc_dl.torch":
                times[f"{name}, {binding}"] = step_milliseconds(hvd, model)
    if hvd.rank() == 0:
        print("TIMES", json.dumps(times))


def run_job(variant: Variant) -> dict[str, float]:
    """Run a variant on two ranks, and return its step times by row."""
    command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", __file__]
    command += ["--library", variant.library, "--cores", *map(str, sorted(os.sched_getaffinity(0)))]
    own = {"HPC_DL_COMM": variant.comm, "PYTHONPATH": str(variant.horovod.resolve())}
    if variant.library == "horovod.torch":
        own |= TUNED
    output = subprocess.check_output(
        command, env=os.environ | SETTINGS | own, text=True, timeout=600
    )
    return json.loads(re.findall(r"TIMES (.*)", output)[0])


def main() -> None:
    """Print the mean and the range of each variant's jobs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--unpatched", type=Path, help="directory of another Horovod to measure")
    parser.add_argument("--library", help=argparse.SUPPRESS)
    parser.add_argument("--cores", type=int, nargs="+", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.library:
        run_rank(args.library, args.cores)
        return

    patched = Path(sys.prefix, "lib/horovod-nccl/site-packages")
    variants = {
        "horovod.torch": Variant("horovod.torch", "horovod", patched),
        "over Horovod": Variant("hpc_dl.torch", "horovod", patched),
        "over torch's NCCL": Variant("hpc_dl.torch", "torch", patched),
    }
    if args.unpatched:
        variants["over an unpatched Horovod"] = Variant("hpc_dl.torch", "horovod", args.unpatched)
    rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(args.rounds):
        for name, variant in variants.items():
            for row, milliseconds in run_job(variant).items():
                rows[row][name].append(milliseconds)

    print("| ms/step |", " | ".join(variants), "| Ratio |")
    for row, times in sorted(rows.items()):
        means = {name: statistics.mean(values) for name, values in times.items()}
        cells = dict.fromkeys(variants, "")
        for name, values in times.items():
            cells[name] = f"{means[name]:.1f} ({min(values):.0f}-{max(values):.0f})"
        peer = means.get("horovod.torch", means["over torch's NCCL"])
        print(f"| {row} |", " | ".join(cells.values()), f"| {means['over Horovod'] / peer:.2f} |")


if __name__ == "__main__":
    main()
