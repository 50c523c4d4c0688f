"""The speed at which the compression kernels encode and decode float32 gradients."""

import statistics

import torch

import hpc_dl.torch as hvd
from gpu_rows.report import Report
from gpu_rows.timing import seconds_per_call
from hpc_dl.compress import make
from hpc_dl.compress.device import Shard, kernels_of


def gigabytes_per_second(name: str, tiny: bool) -> float:
    """Return the median speed of a codec's round trip, or of a plain ``copy``."""
    x = torch.randn(1 << (16 if tiny else 25), device=hvd.device())
    codec = None if name == "copy" else kernels_of(make(name).compressor)

    def round_trip() -> None:
        if codec is None:
            x.clone()
        else:
            codec.decode_records(codec.encode_records(x, None, [Shard(0, len(x), 1)]))

    round_trip()
    times = [seconds_per_call(round_trip, 1 if tiny else 10) for _ in range(1 if tiny else 5)]
    return x.nbytes / statistics.median(times) / 1e9


def run(report: Report, tiny: bool) -> None:
    """Print the speed of each codec."""
    for name in ("copy", "int8", "onebit", "fp8", "natural"):
        with report.attempt(name):
            report.row(name, f"{gigabytes_per_second(name, tiny):7.2f} GB/s")
