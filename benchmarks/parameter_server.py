"""Benchmark the throughput of a parameter server, against plain MPI and against a copy.

    hpc-dl launch -n 2 benchmarks/parameter_server.py

The server is a thread on rank 0, and rank 1 is the only worker. It pushes a gradient, which the
server adds to the weights, and then pulls the weights. The mpi4py baseline is a Send, an addition
and a Send back. A copy within one rank is the bound for any transfer through memory.

Unlike the baseline, a worker copies the gradient out of its model and the weights into it. A server
copies the weights out of a Keras optimizer, and views those of a PyTorch optimizer; both are timed.
The variants take turns, and each ratio is paired with the baseline of the same round.
"""

import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial

import click
import numpy as np
from printing import Results, show

from hpc_dl import world
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Segment, Unit, policy_of
from hpc_dl.strategies import Piece, Setting, make

SERVER, WORKER = 0, 1
BASELINE, COPIES = "Send, add, Send back", "two copies"


class Adder:
    """A minimal ``ServerOptimizer``, which adds the gradient to the weights."""

    def __init__(self, weights: Array, copies: bool):
        self._weights, self._copies = weights.copy(), copies

    def step(self, gradient: Array, rates: Array, scale: float, touched: Array | None) -> None:
        """Add the gradient."""
        self._weights += gradient

    def weights(self) -> Array:
        """Return the weights, or a copy of them."""
        return self._weights.copy() if self._copies else self._weights


class Parameters:
    """A ``Model`` with weights and a constant gradient."""

    dtype, whole = np.dtype(np.float32), False

    def __init__(self, count: int, server_copies: bool):
        self._server_copies = server_copies
        self.unit = Unit((Segment("weights", (count // 1024, 1024), 0),), count)
        self._weights, self._gradient = np.zeros(count, "f4"), np.ones(count, "f4")

    def gradient(self) -> Array:
        """Return a copy of the gradient."""
        return self._gradient.copy()

    def touched(self) -> Array:
        """Return that the only parameter has a gradient."""
        return np.ones(1, bool)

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
        return Adder(weights, self._server_copies)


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
@click.option("--repeats", default=10, show_default=True, help="Steps per round.")
@click.option("--rounds", default=12, show_default=True)
def main(megabytes: int, repeats: int, rounds: int) -> None:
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

    runners = {}
    for mode in ("async", "sync"):
        for copies in (True, False):
            name = f"{mode}, weights {'copied' if copies else 'viewed'}"
            setting = Setting(Parameters(count, copies), group, policy_of("none"), name)
            runners[name] = make(f"parameter_server:mode={mode}").begin(setting)
    seconds: dict[str, list[float]] = {name: [] for name in (BASELINE, *runners, COPIES)}
    for _ in range(rounds):
        seconds[BASELINE].append(median(by_hand, repeats))
        for name, runner in runners.items():
            if comm.rank == WORKER:
                seconds[name].append(median(partial(runner.step, 1.0), repeats))
            runner.finish()
        if comm.rank == WORKER:
            seconds[COPIES].append(
                median(lambda: (np.copyto(mine, other), np.copyto(other, mine)), repeats)
            )
    if comm.rank == WORKER:
        rows = []
        for name, times in seconds.items():
            taken = statistics.median(times)
            low, ratio, high = np.percentile(np.divide(times, seconds[BASELINE]), [25, 50, 75])
            speed = f"{1e3 * taken:.1f}", f"{2 * mine.nbytes / taken / 1e9:.2f}"
            rows.append([name, *speed, f"{ratio:.2f} ({low:.2f} to {high:.2f})"])
        title = f"{megabytes} MiB of gradients pushed, and as many of weights pulled"
        show(Results(title, ("what", "ms", "GB/s", "ratio (quartiles)"), rows))
    comm.barrier()


if __name__ == "__main__":
    main()
