"""Step times on GPUs beside DistributedDataParallel's, and the speed of the compression kernels.

    hpc-dl launch -n GPUS benchmarks/gpu.py [--tiny]

With --tiny the models are small enough for the simulator, whose times mean nothing.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import hpc_dl.torch as hvd
from hpc_dl.compress import make
from hpc_dl.compress.device import Shard, kernels_of
from hpc_dl.jobs.models.resnet50_torch import resnet50

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from character_transformer import CharacterTransformer

Workload = tuple[nn.Module, Tensor, Tensor]

#: Options of ``DistributedOptimizer``; None: it is not used.
VARIANTS: dict[str, dict[str, Any] | None] = {
    "no communication": None,
    "DDP": None,
    "hpc_dl": {},
    "hpc_dl fp8": {"compression": "fp8"},
    "hpc_dl eden": {"compression": "eden:warmup=0"},  # as after the warm-up
    "hpc_dl ZeRO-2": {"shard": "gradients"},
}


def images(tiny: bool) -> Workload:
    """Return ResNet-50 and a batch of 64 images."""
    count, side = (2, 1) if tiny else (64, 224)
    model = nn.Sequential(nn.Conv2d(3, 1000, 1), nn.Flatten()) if tiny else resnet50()
    return model, torch.randn(count, 3, side, side), torch.randint(1000, (count,))


def text(tiny: bool) -> Workload:
    """Return a transformer of the size of GPT-2, and a batch of 8 x 512 tokens."""
    size = {"context": 16} if tiny else {"context": 512, "width": 768, "layers": 12, "heads": 12}
    words = 100 if tiny else 50257
    tokens = torch.randint(words, (8, size["context"] + 1))
    return CharacterTransformer(words, **size), tokens[:, :-1], tokens[:, 1:]


def milliseconds(call: Callable[[], Any], tiny: bool) -> float:
    """Return the time of a call: the median of several rounds, after one to warm up.

    The host waits only between rounds, so that a call which stalls the device is slower.
    """
    rounds, calls = (1, 1) if tiny else (5, 10)
    times = []
    for _ in range(1 + rounds):
        torch.get_device_module().synchronize()
        start = time.perf_counter()
        for _ in range(calls):
            call()
        torch.get_device_module().synchronize()
        times.append((time.perf_counter() - start) / calls)
    return 1000 * statistics.median(times[1:])


def step_time(workload: Callable[[bool], Workload], variant: str, tiny: bool) -> float:
    """Return the milliseconds of a training step in mixed precision."""
    torch.manual_seed(1)  # the same model on all ranks
    model, x, target = (each.to(hvd.device()) for each in workload(tiny))
    x = x.roll(hvd.rank(), -1)  # Equal batches on all ranks would draw a warning.
    if variant == "DDP":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    if (options := VARIANTS[variant]) is not None:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    dtype = torch.bfloat16 if torch.get_device_module().is_bf16_supported() else torch.float16

    def step() -> None:
        with torch.autocast(x.device.type, dtype):
            loss = nn.functional.cross_entropy(model(x).flatten(0, -2), target.flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    return milliseconds(step, tiny)


def kernel_speed(name: str, tiny: bool) -> float:
    """Return the GB/s at which float32 gradients are encoded and decoded, or copied."""
    x = torch.randn(1 << (16 if tiny else 25), device=hvd.device())
    codec = None if name == "copy" else kernels_of(make(name).compressor)

    def both_ways() -> None:
        codec.decode_records(codec.encode_records(x, None, [Shard(0, len(x), 1)]))

    return x.nbytes / milliseconds(both_ways if codec else x.clone, tiny) / 1e6


def report(title: str, values: dict[str, float]) -> None:
    """Print one line on rank 0."""
    if hvd.rank() == 0:
        print(f"{title}: {', '.join(f'{k} {v:.2f}' for k, v in values.items())}", flush=True)


def main() -> None:
    """Run all benchmarks."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tiny", action="store_true", help="only check that everything runs")
    tiny = parser.parse_args().tiny
    hvd.init()
    dist.init_process_group(dist.get_default_backend_for_device(hvd.device()))
    for name, workload in (("ResNet-50", images), ("GPT-2 size", text)):
        report(f"{name}, ms/step", {each: step_time(workload, each, tiny) for each in VARIANTS})
    codecs = ("copy", "int8", "onebit", "fp8", "natural")
    report("encode and decode, GB/s", {name: kernel_speed(name, tiny) for name in codecs})
    dist.destroy_process_group()
    hvd.shutdown()


if __name__ == "__main__":
    main()
