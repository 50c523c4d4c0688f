"""Measure straggler detection: inject faults, and check that the rank and the cause are reported.

    python benchmarks/slow_ranks.py [--runs 30] [--seed 1]

The four hosts are network namespaces (as root; network_hosts.py) with one rank each, and
links of 1 Gbit/s. In each faulty run, one rank's loader, forward pass or link is slower by a random
amount. An equal number of runs have no fault. A run ends when a straggler is reported, or after a
few seconds. The ranks share cores, so loading and computing are sleeps of varying length.
"""

import json
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click
from printing import Results, show

from hpc_dl.launch.driver.request import Request, launch

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import BURST, Hosts

HOSTS, RATE = 4, 1000
CAUSES = ("data", "processor", "network")
#: Mean seconds of loading and of computing a batch, and how much they vary.
DATA, COMPUTE, SPREAD = 0.002, 0.010, 0.2
#: The seconds between two comparisons of the ranks (10 in real jobs), and the limit of a run.
INTERVAL, LONGEST = 0.4, 6.0
#: The ranges of the faults: extra seconds per batch, and Mbit/s.
SECONDS, RATES = (0.012, 0.060), (60, 250)


class Fault(NamedTuple):
    """The slowdown that is injected into a run."""

    cause: str
    """``data``, ``processor``, ``network``, or nothing."""
    rank: int = -1
    amount: float = 0.0


def draw(runs: int, seed: int, causes: tuple[str, ...]) -> list[Fault]:
    """Return the faults of all runs; every second run has none."""
    chance, faults = random.Random(seed), list[Fault]()
    for number in range(runs):
        cause = causes[number % len(causes)]
        amount = chance.uniform(*(RATES if cause == "network" else SECONDS))
        faults += [Fault(cause, chance.randrange(HOSTS), amount), Fault("")]
    return faults


def rank_main(faults: list[Fault], folder: Path) -> None:
    """Perform all runs on this rank; rank 0 writes the straggler reported in each."""
    import torch

    import hpc_dl.torch as hvd
    from hpc_dl.observe import step_times as record

    torch.set_num_threads(1)
    found = []
    for number, fault in enumerate(faults):
        hvd.init("mpi")
        mine = fault if fault.rank == hvd.rank() else Fault("")
        _limit_link(mine.amount if mine.cause == "network" else RATE)
        run = folder / str(number)
        run.mkdir(exist_ok=True)
        record.record_into(run, hvd.size())
        named = _train(mine, run)
        if hvd.rank() == 0:
            slow = None if named is None else [named.cause, named.rank, named.factor]
            found.append(slow)
            print(number, fault, slow, file=sys.stderr, flush=True)
        hvd.shutdown()
    if found:
        (folder / "found.json").write_text(json.dumps(found))


def _train(fault: Fault, run: Path) -> Any:
    """Train until a straggler is reported, or for ``LONGEST`` seconds; return the report."""
    import torch

    import hpc_dl.torch as hvd
    from hpc_dl.observe import step_times as record
    from hpc_dl.tracing import timed

    torch.manual_seed(0)
    model = torch.nn.Linear(512, 512)  # gradients of 1 MB
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    x, end = torch.randn(8, 512), time.monotonic() + LONGEST

    def load() -> Iterator[Any]:
        while True:
            _spend(DATA + (fault.amount if fault.cause == "data" else 0.0))
            yield x

    named = None
    for step, batch in enumerate(timed(load())):
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        _spend(COMPUTE + (fault.amount if fault.cause == "processor" else 0.0))
        loss.backward()
        optimizer.step()
        if step % 10 == 0:
            line = record.read_last(run) if hvd.rank() == 0 else None
            named = None if line is None else line.slow
            if hvd.broadcast_object(named is not None or time.monotonic() > end):
                return named
    return None


def _spend(mean: float) -> None:
    time.sleep(mean * random.uniform(1 - SPREAD, 1 + SPREAD))


def _limit_link(rate: float) -> None:
    """Limit this host's outgoing bandwidth, in Mbit/s."""
    limits = ("tbf", "rate", f"{rate:.0f}mbit", "burst", BURST, "latency", "50ms")
    command = ("tc", "qdisc", "replace", "dev", "eth0", "root", *limits)
    subprocess.run(command, check=True, timeout=10)


def table(faults: list[Fault], found: list[Any]) -> Results:
    """Count the reports by cause."""
    counts = Counter[tuple[str, str]]()
    for fault, named in zip(faults, found, strict=True):
        right = named is not None and named[:2] == [fault.cause, fault.rank]
        counts[fault.cause, "right" if right else "none" if named is None else "wrong"] += 1
    rows = [
        [cause or "no fault", *(str(counts[cause, name]) for name in ("right", "wrong", "none"))]
        for cause in (*CAUSES, "")
    ]
    columns = ("slow", "rank and cause right", "wrong", "none reported")
    return Results(f"{len(faults)} runs on {HOSTS} hosts", columns, rows)


@click.command()
@click.option(
    "--runs",
    default=30,
    show_default=True,
    help="The number of runs with a fault, and of runs without.",
)
@click.option(
    "--seed", default=1, show_default=True, help="The seed for the ranks and the amounts."
)
@click.option(
    "--cause",
    "causes",
    type=click.Choice(CAUSES),
    multiple=True,
    default=CAUSES,
    help="Inject only this cause.",
)
@click.option("--folder", type=click.Path(path_type=Path), hidden=True)
def main(runs: int, seed: int, causes: tuple[str, ...], folder: Path | None) -> None:
    """Print the reports; exit with 1 if more than one run in 30 is wrong."""
    faults = draw(runs, seed, causes)
    if folder is not None:
        rank_main(faults, folder)
        return
    with tempfile.TemporaryDirectory() as name, Hosts(HOSTS, f"{RATE}mbit") as hosts:
        request = Request(
            script=__file__,
            arguments=[
                *("--runs", str(runs), "--seed", str(seed), "--folder", name),
                *(word for cause in causes for word in ("--cause", cause)),
            ],
            ranks=HOSTS,
            mpirun_options=hosts.mpirun_options(),
            environment={
                "HPC_DL_STEP_TIMES_SECONDS": str(INTERVAL),
                "OMP_NUM_THREADS": "1",
                "OMPI_MCA_mpi_yield_when_idle": "1",
            },
        )
        if code := launch(request, sys.stdout.buffer, sys.stderr.buffer).code:
            sys.exit(code)
        found = json.loads(Path(name, "found.json").read_text())
    show(table(faults, found))
    pairs = [*zip(faults, found, strict=True)]
    missed = sum(named is None or named[:2] != [f.cause, f.rank] for f, named in pairs if f.cause)
    false = sum(named is not None for fault, named in pairs if not fault.cause)
    sys.exit(bool(false) or missed > runs / 30)


if __name__ == "__main__":
    main()
