"""Count the bytes that compressors and strategies send on 8, 64 and 512 workers.

    python benchmarks/traffic.py [--workers N ...] [--method "[STRATEGY] COMPRESSION" ...]
                                 [--most-threads 64]

The workers exchange one 512 x 1024 matrix of independent normal values, for one step or round. Each
figure is the bytes of a float32 all-reduce in every step, divided by the mean of the workers'
counters, which exclude control messages, network headers and any warm-up.

The workers are threads. Above ``--most-threads``, only the first one runs, and a simulated
communicator answers as if the others had sent the same. That requires equal shards, which 128, 256
and 512 workers have.
"""

import argparse
import runpy
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import torch
from printing import Results, markdown

from hpc_dl import strategies
from hpc_dl.comm import Communicator
from hpc_dl.compress import Scheme, Unit, make, policy_of
from hpc_dl.compress.policy import without_default_warmups
from hpc_dl.compress.scheme import scheme_of
from hpc_dl.strategies.base import Setting
from hpc_dl.sync.auto.cost import SimulatedCommunicator
from hpc_dl.sync.auto.measure import LATE
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.testing import run_threads
from hpc_dl.world import Group

PLUGIN = Path(__file__).parents[1] / "examples/plugin/hpc_dl_ternary/__init__.py"
UNIT = Unit.single("matrix", (512, 1024))
METHODS = (
    *("eden", "int4", "topk", "dgc:ratio=0.001", "terngrad", "ternary"),
    *("diloco none", "diloco int4", "sparseloco none"),
)


def noise(rank: int) -> np.ndarray:
    """Return a worker's gradient or weight update."""
    return np.random.default_rng(rank).standard_normal(UNIT.size, np.float32)


class RandomModel:
    """A model for DiLoCo and SparseLoCo, whose weights start at zero, and then are random."""

    unit, dtype = UNIT, np.dtype(np.float32)

    def __init__(self, rank: int):
        self._rank, self._trained = rank, False

    def apply(self) -> None:
        """Take a local step."""
        self._trained = True

    def weights(self) -> np.ndarray:
        """Return the flat weights."""
        return noise(self._rank) if self._trained else np.zeros(UNIT.size, np.float32)

    def assign(self, weights: np.ndarray) -> None:
        """Discard the result of the round, to save memory."""


def bytes_per_step(strategy: str, scheme: Scheme, comm: Communicator) -> float:
    """Run one exchange, or one round of a strategy, and return this worker's bytes per step."""
    if not strategy:
        return make_exchange(comm, UNIT, scheme).run(noise(comm.rank), LATE)
    options = strategies.make(strategy)
    policy = without_default_warmups(policy_of(scheme))
    runner = options.begin(Setting(RandomModel(comm.rank), Group(comm), policy, "bytes"))
    for _ in range(options.every):
        runner.step(1.0)
    return runner.traffic().bytes_sent / options.every


def ratio(method: str, workers: int, most_threads: int) -> float:
    """Return how many times fewer bytes a method sends than an all-reduce."""
    strategy, _, spec = method.rpartition(" ")
    is_plugin = spec == "ternary"  # It need not be installed.
    scheme = scheme_of(runpy.run_path(str(PLUGIN))["Ternary"]()) if is_plugin else make(spec)
    count = partial(bytes_per_step, strategy, scheme)
    if workers <= most_threads:
        sent = run_threads(workers, count)
    else:
        with closing(SimulatedCommunicator(workers)) as comm:
            sent = [count(comm)]
    return allreduce_bytes(4 * UNIT.size, workers) / np.mean(sent)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--workers", type=int, nargs="+", default=(8, 64, 512))
    parser.add_argument("--method", nargs="+", default=METHODS, help="such as 'diloco int4'")
    parser.add_argument("--most-threads", type=int, default=64)
    options = parser.parse_args()
    if any(n < 2 or (n > options.most_threads and 512 % n) for n in options.workers):
        parser.error("--workers must be at least 2, and divide 512 if it is above --most-threads")
    torch.set_num_threads(1)
    rows = [
        [
            method.removesuffix(" none"),
            *(f"{ratio(method, n, options.most_threads):.1f}" for n in options.workers),
        ]
        for method in options.method
    ]
    columns = ("method", *(f"{n} workers" for n in options.workers))
    print(markdown(Results("Times fewer bytes than an all-reduce", columns, rows)))


if __name__ == "__main__":
    main()
