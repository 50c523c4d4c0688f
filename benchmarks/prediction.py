"""Measure the error of ``hpc-dl plan --from``: predicted step times against real ones.

    python benchmarks/prediction.py [--hosts 2,4,8] [--rate 25mbit] [--side 256] [--delay 0.02,1]
                                    [--peer PEER ...] [--markdown FILE]

Hosts are network namespaces of this machine (as root; network_hosts.py), one rank on each.
A run on the first number of hosts is recorded. The record predicts the step times for all numbers
of hosts and all peers. A peer is a strategy and a compression, such as ``local_sgd:every=4 fp16``.

The hosts share the cores of this machine, so a step mostly sleeps to simulate an
accelerator: before each layer in forward, and twice as long in backward. With
a larger model on faster links, as ``--side 512 --rate 100mbit``, ranks also wait for a core, which
those of real hosts do not.

The default packet delays are that of a cluster, and 1 ms. With ``--delay 0`` the hosts use
a bridge instead, whose token buckets let 256 kB pass at once after each pause.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import printing

from hpc_dl.cli.plan_layouts import kept_bytes
from hpc_dl.launch.driver.request import Request, launch
from hpc_dl.planning.measured import predict_ranks
from hpc_dl.sync.auto.step_recorder import FILE, STEPS, VARIABLE, WARMUP, MeasuredStep

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

#: The number of layers and their width: 0.8 million parameters.
LAYERS, SIDE = 12, 256
#: A layer's forward time in seconds; backward takes twice as long.
FORWARD = 0.008
PEERS = (
    "allreduce none",
    "allreduce fp16",
    "allreduce int8",
    "local_sgd:every=4 none",
)
#: The timed steps per peer. Occasional work, such as timing the links, would distort a shorter run.
#: These steps include three averages of local SGD.
MEASURED = 12
#: The warm-up steps, which allocate memory and plan buckets: for all-reduce, and for other
#: strategies.
UNMEASURED, PERIOD = 2, 4
#: The seconds per step, by number of hosts and peer.
Results = Mapping[int, Mapping[str, float]]


def network(side: int) -> Any:
    """Build the model, whose layers sleep."""
    import torch

    class Sleep(torch.autograd.Function):
        @staticmethod
        def forward(context: Any, x: Any) -> Any:
            time.sleep(FORWARD)
            return x.view_as(x)

        @staticmethod
        def backward(context: Any, gradient: Any) -> Any:
            time.sleep(2 * FORWARD)
            return gradient

    class Layer(torch.nn.Linear):
        def forward(self, x: Any) -> Any:
            return Sleep.apply(super().forward(x))

    torch.manual_seed(0)
    return torch.nn.Sequential(*(Layer(side, side, bias=False) for _ in range(LAYERS)))


def train(compression: str, strategy: str, before: int, comm: Any, side: int) -> float:
    """Train on the ranks of ``comm``; return the seconds per step after a warm-up."""
    import torch
    from mpi4py import MPI

    import hpc_dl.torch as hvd

    model = network(side)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=1e-4),
        named_parameters=model.named_parameters(),
        compression=compression,
        strategy=strategy,
    )
    x = torch.randn(2, side)
    ends = []
    for _ in range(before + MEASURED):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        ends.append(time.perf_counter())
    optimizer.finish()
    return float(comm.allreduce(ends[-1] - ends[before - 1], MPI.MAX)) / MEASURED


def rank_main(counts: Sequence[int], peers: Sequence[str], side: int, result: Path) -> None:
    """Train with each peer on growing subsets of the hosts; rank 0 writes the times."""
    import torch
    from mpi4py import MPI

    import hpc_dl.torch as hvd

    torch.set_num_threads(1)
    world = MPI.COMM_WORLD
    found: dict[int, dict[str, float]] = {}
    for count in counts:
        comm = world.Split(0 if world.rank < count else MPI.UNDEFINED, world.rank)
        if comm != MPI.COMM_NULL:
            hvd.init(comm)
            if count == counts[0]:
                os.environ[VARIABLE] = "1"
                train("none", "allreduce", WARMUP + STEPS - MEASURED, comm, side)
                del os.environ[VARIABLE]
            found[count] = {}
            for peer in peers:
                strategy, _, compression = peer.partition(" ")
                before = UNMEASURED if strategy == "allreduce" else PERIOD
                found[count][peer] = train(compression, strategy, before, comm, side)
            hvd.shutdown()
        # The idle hosts share the cores, and an MPI barrier would keep one busy.
        done = world.Ibarrier()
        while not done.Test():
            time.sleep(0.02)
    if world.rank == 0:
        result.write_text(json.dumps(found))


def run(
    hosts: Hosts, counts: Sequence[int], peers: Sequence[str], side: int, folder: Path
) -> Results:
    """Run this program on the hosts; return the seconds per step, by number of hosts and peer."""
    result = folder / "result.json"
    arguments = [word for peer in peers for word in ("--peer", peer)]
    arguments += ["--hosts", ",".join(map(str, counts)), "--side", str(side)]
    arguments += ["--result", str(result)]
    request = Request(
        script=__file__,
        arguments=arguments,
        ranks=len(hosts.names),
        mpirun_options=hosts.mpirun_options(1),
        timeout=600,
        environment={
            "OMP_NUM_THREADS": "1",
            "OMPI_MCA_mpi_yield_when_idle": "1",
            "HPC_DL_RUN_DIR": str(folder),
        },
    )
    code = launch(request, sys.stdout.buffer, sys.stderr.buffer).code
    if code:
        sys.exit(code)
    found = json.loads(result.read_text())
    return {int(count): times for count, times in found.items()}


@contextmanager
def ahead_of_ranks() -> Iterator[None]:
    """Give the processes that start in this context priority over the ranks.

    One of them forwards the packets. Unlike a switch, it would otherwise wait for polling ranks.
    """
    before = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, before - 15)
    try:
        yield
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, before)


def main() -> None:
    """Measure, predict, and print a table for each delay."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--hosts", default="2,4,8", help="numbers of hosts; the first is used for the recorded run"
    )
    parser.add_argument("--rate", default="25mbit", help="link rate")
    parser.add_argument("--side", type=int, default=SIDE, help="layer width")
    parser.add_argument("--delay", default="0.02,1", help="packet delays in milliseconds")
    parser.add_argument("--peer", action="append", help="may be repeated (default: several)")
    parser.add_argument("--markdown", type=Path)
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    peers, counts = options.peer or PEERS, [*map(int, options.hosts.split(","))]
    if options.result:
        rank_main(counts, peers, options.side, options.result)
        return
    tables = []
    for delay in map(float, options.delay.split(",")):
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            with ahead_of_ranks():
                hosts = stack.enter_context(Hosts(max(counts), options.rate, delay / 1e3))
            real = run(hosts, counts, peers, options.side, Path(folder))
            measured = MeasuredStep.read(Path(folder, FILE))
        tables.append(table(options.rate, delay, measured, real))
        printing.show(tables[-1], width=150)
    if options.markdown:
        options.markdown.write_text("\n".join(map(printing.markdown, tables)))


def table(rate: str, delay: float, measured: MeasuredStep, real: Results) -> printing.Results:
    """Predict the step times, and return the table for one delay."""
    peers = [*next(iter(real.values()))]
    pairs = [(strategy, spec) for strategy, _, spec in (peer.partition(" ") for peer in peers)]
    outlooks = predict_ranks(measured, [*real], pairs, kept_bytes)
    predicted = {(f"{o.strategy} {o.compression}", o.ranks): o.step for o in outlooks}
    rows = []
    for peer in peers:
        row = [peer]
        for count, found in real.items():
            taken, expected = found[peer], predicted[peer, count]
            row += [f"{taken * 1e3:.0f}", f"{expected * 1e3:.0f}", f"{expected / taken - 1:+.1%}"]
        rows.append(row)
    links = measured.links
    title = (
        f"{rate}, packets take {delay:g} ms; measured {links.bandwidth * 8e-6:.0f} Mbit/s, "
        f"{links.latency * 1e3:.2f} ms, {measured.compute * 1e3:.0f} ms/step without waiting"
    )
    columns = [f"{n} hosts: {what}" for n in real for what in ("ms", "predicted", "error")]
    return printing.Results(title, ("strategy, compression", *columns), rows)


if __name__ == "__main__":
    main()
