"""Benchmark the throughput of a parameter server, against plain MPI and against a copy.

    hpc-dl launch -n 2 benchmarks/parameter_server.py

The server is a thread on rank 0, and rank 1 is the only worker. It pushes a gradient, which the
server adds to the weights, and then pulls the weights. The mpi4py baseline is a Send, an addition
and a Send back. A copy within one rank is the bound for any transfer through memory.
"""

import statistics
import time
from collections.abc import Callable, Sequence

import click
import numpy as np
from printing import Results, show

from hpc_dl import world
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Segment, Unit, policy_of
from hpc_dl.strategies import Piece, Setting, make

SERVER, WORKER = 0, 1


class Adder:
    """A minimal ``ServerOptimizer``, which adds the gradient to the weights."""

    def __init__(self, weights: Array):
        self._weights = weights.copy()

    def step(self, gradient: Array, rates: Array, scale: float) -> None:
        """Add the gradient."""
        self._weights += gradient

    def weights(self) -> Array:
        """Return a copy of the weights."""
        return self._weights.copy()


class Parameters:
    """A ``Model`` with weights and a constant gradient."""

    dtype, whole = np.dtype(np.float32), False

    def __init__(self, count: int):
        self.unit = Unit((Segment("weights", (count // 1024, 1024), 0),), count)
        self._weights, self._gradient = np.zeros(count, "f4"), np.ones(count, "f4")

    def gradient(self) -> Array:
        """Return a copy of the gradient."""
        return self._gradient.copy()

    def weights(self) -> Array:
        """Return a copy of the weights."""
        return self._weights.copy()

    def assign(self, weights: Array) -> None:
        """Replace the weights."""
        self._weights[:] = weights

    def skip(self) -> None:
        """Do nothing: there is no schedule."""

    def rates(self) -> Array:
        """Return a learning rate."""
        return np.ones(1)

    def server(self, pieces: Sequence[Piece], weights: Array) -> Adder:
        """Return the server's optimizer."""
        return Adder(weights)


def median(call: Callable[[], object], repeats: int) -> float:
    """Return the median duration of a call, after one warm-up call."""
    seconds = []
    for _ in range(repeats + 1):
        begin = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - begin)
    return statistics.median(seconds[1:])


@click.command()
@click.option(
    "--megabytes", default=16, show_default=True, help="The size of the float32 parameters."
)
@click.option("--repeats", default=20, show_default=True)
def main(megabytes: int, repeats: int) -> None:
    """Measure on two ranks."""
    world.init_framework("mpi")
    group = world.current().group
    comm = group.comm
    if comm.size != 2:
        raise click.UsageError(f"this is for 2 ranks, not {comm.size}: hpc-dl launch -n 2")
    from mpi4py import MPI

    count = (megabytes << 20) // 4
    mine, other = np.zeros(count, "f4"), np.ones(count, "f4")
    ranks, peer = MPI.COMM_WORLD, 1 - comm.rank

    def by_hand() -> None:
        if comm.rank == WORKER:
            ranks.Send(mine, peer)
            ranks.Recv(mine, peer)
        else:
            ranks.Recv(other, peer)
            np.add(mine, other, out=mine)
            ranks.Send(mine, peer)

    seconds = {"Send, add, Send back": median(by_hand, repeats)}
    setting = Setting(Parameters(count), group, policy_of("none"), "benchmark")
    replica = make("parameter_server:mode=async").begin(setting)
    if comm.rank == WORKER:
        seconds["push, step, pull"] = median(lambda: replica.step(1.0), repeats)
    replica.finish()
    if comm.rank == WORKER:
        seconds["two copies"] = median(
            lambda: (np.copyto(mine, other), np.copyto(other, mine)), repeats
        )
        rows = [
            [what, f"{1e3 * taken:.1f}", f"{2 * mine.nbytes / taken / 1e9:.2f}"]
            for what, taken in seconds.items()
        ]
        title = f"{megabytes} MiB of gradients pushed, and as many of weights pulled"
        show(Results(title, ("what", "ms", "GB/s"), rows))
    comm.barrier()


if __name__ == "__main__":
    main()
